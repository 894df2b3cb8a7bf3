import pytest

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip import header_ids as h
from proxy.sip.message import parse
from proxy.sip.patching import build_cancel
from tests.support.sip.samples import INVITE, REGISTER, RESPONSE, SDP
from tests.support.sip.wire import wire

FIELDS = """
is_request method status reason request_uri call_id cseq cseq_method from_tag to_tag from_uri to_uri
branch max_forwards content_length start via_count header_count
"""
CALL = b"7f3d9a2b1c4e5f60@192.0.2.10"
ALICE, BOB = b"sip:alice@example.com", b"sip:bob@example.com"


@pytest.mark.parametrize(
    ("data", "fields", "via"),
    [
        (
            b"\r\n" + REGISTER,
            [
                *(True, "REGISTER", 0, b"", b"sip:example.com", CALL, 42, "REGISTER"),
                *(b"8a7b6c5d", b"", ALICE, ALICE, b"z9hG4bK-524287-1---abcdef12", 70, 0, 2, 1, 12),
            ],
            (b"192.0.2.10:5060", 5060, True),
        ),
        (
            INVITE.replace(b"Via: SIP/2.0/UDP 192.0.2.10:5060;", b"v: SIP/2.0/UDP pc;x;", 1),
            [
                *(True, "INVITE", 0, b"", BOB, CALL, 1, "INVITE"),
                *(b"8a7b6c5d", b"", ALICE, BOB, b"z9hG4bK-first", 70, len(SDP), 0, 3, 16),
            ],
            (b"pc", 0, False),
        ),
        (
            b"\r\n\r\n" + RESPONSE.replace(b"SIP", b"sip", 1).replace(b"ours", b"ours;rport=1"),
            [
                *(False, "INVITE", 180, b"Ringing", b"", CALL, 1, "INVITE"),
                *(b"8a7b6c5d", b"bob1", ALICE, BOB, b"z9hG4bKours", -1, 0, 4, 2, 8),
            ],
            (b"192.0.2.1", 0, True),
        ),
    ],
)
def test_message_fields_are_parsed(data, fields, via):
    m = parse(data)
    assert [getattr(m, name) for name in FIELDS.split()] == fields
    assert (m.sent_by(), m.sent_by_port(), m.wants_rport()) == via
    assert m.sent_by_and_branch() == m.sent_by() + b";branch=" + m.branch
    assert m.data is data


def test_offsets_cover_the_message_without_a_gap():
    data = INVITE.replace(b"Timestamp: 54", b"Timestamp: 54  ")
    m = parse(data)
    at = m.first_line_end
    for index in range(m.header_count):
        number, name_start, value_start, value_end, line_end = m.header_line_offsets(index)
        assert name_start == at
        assert name_start < value_start <= value_end < line_end
        name = data[name_start:value_start].rstrip(b": \t")
        assert h.header_id(name) == number
        at = line_end
    assert at == m.headers_end
    assert data[m.headers_end : m.body_start] == b"\r\n"
    assert data[m.body_start : m.body_end] == SDP


def test_header_order_does_not_matter():
    first, *lines = REGISTER.replace(b"k: gruu\r\n", b"").split(b"\r\n")[:-2]
    results = []
    for at in range(len(lines)):
        m = parse(b"\r\n".join([first, *lines[at:], *lines[:at], b"", b""]))
        values = [getattr(m, name) for name in FIELDS.split()]
        values += [(m.header(number), m.headers(number)) for number in range(len(h.HEADER_NAMES))]
        results.append([*values, m.from_addr.raw, m.to_addr.raw, m.via.raw, build_cancel(m)])
    assert all(result == results[0] for result in results)


@pytest.mark.parametrize("number", [-1, 64, 1000])
def test_header_numbers_out_of_range(number):
    m = parse(INVITE)
    assert m.first_header_index(number) == -1
    assert m.next_header_index(number) == -1
    assert m.header(number) is None
    assert m.headers(number) == []
    assert not m.has(number)


@pytest.mark.parametrize("index", [-1, 12, 500])
def test_indexes_out_of_range(index):
    m = parse(REGISTER)
    with pytest.raises(IndexError):
        m.header_line_offsets(index)
    with pytest.raises(IndexError):
        m.value(index)


def test_accessors():
    m = parse(INVITE)
    assert m.header(h.SUBJECT) == b"a folded line"
    assert m.headers(h.ROUTE) == [b"<sip:p1.example.com;lr>, <sip:p2.example.com;lr>", b"<sip:p3.example.com;lr>"]
    assert (m.header(h.PATH), m.headers(h.PATH), m.has(h.PATH)) == (None, [], False)
    assert len(m.values(h.ROUTE)) == 3
    assert len(m.values(h.VIA)) == 3
    assert m.named(b"x-UNKNOWN") == [b"Kept, as it is"]
    assert m.named(b"x-unknow") == []
    assert m.named(b"subject") == m.named(b"s") == [b"a folded line"]
    assert parse(REGISTER).values(h.SUPPORTED) == [b"path", b"outbound", b"gruu"]


def test_structured_fields_are_parsed_lazily():
    m = parse(INVITE)
    assert m.uri.user == b"bob"
    assert m.uri is m.uri
    assert m.via.port == 5060
    assert m.from_addr.display == b"Alice"
    assert m.to_addr.uri == b"sip:bob@example.com"


def test_methods_are_recognised():
    methods = "INVITE ACK BYE CANCEL REGISTER OPTIONS PRACK UPDATE INFO REFER SUBSCRIBE NOTIFY MESSAGE"
    for method in [*methods.split(), "PUBLISH", "INVITED", "SIP2", "invite", "X", "OPTION%"]:
        data = REGISTER.replace(b"REGISTER", method.encode())
        m = parse(data)
        assert m.method == m.cseq_method == method
    with pytest.raises(BadMessage, match="does not match the request"):
        parse(REGISTER.replace(b"42 REGISTER", b"42 register"))


def test_compact_forms_map_to_their_headers():
    forms = (
        b"a accept-contact b referred-by c content-type d request-disposition e content-encoding "
        b"f from i call-id j reject-contact k supported l content-length m contact o event "
        b"r refer-to s subject t to u allow-events v via x session-expires y identity"
    ).split()
    short = dict(zip(forms[::2], forms[1::2], strict=True))
    assert {form: h.HEADER_NAMES[h.header_id(form)].lower() for form in short} == short


def test_every_name_is_found_in_any_case():
    numbers = {name: each for name, each in vars(h).items() if name.isupper() and type(each) is int}
    for name in ("UNKNOWN", "SINGLE_VALUE_HEADER_BITS", "REQUIRED_HEADER_BITS", "MAX_FORWARDS", "CONTENT_LENGTH"):
        del numbers[name]
    others = {name: each for name, each in numbers.items() if each not in h.REQUIRED_HEADERS}
    text = REGISTER[:200].split(b"\r\n")[0].decode() + "\n"
    text += "Via: SIP/2.0/UDP h\nFrom: <sip:a@b>\nTo: <sip:c@d>\nCall-ID: a\nCSeq: 1 REGISTER\n"
    m = parse(wire(text + "".join(f"{name.replace('_', '-')}: x\n" for name in others)))
    header_ids = [m.header_line_offsets(index)[0] for index in range(5, m.header_count)]
    assert header_ids == list(others.values())
    assert len({*numbers.values()}) == len(numbers) == len(h.HEADER_NAMES) - 2
    for name, number in numbers.items():
        assert h.HEADER_NAMES[number].upper().replace(b"-", b"_") == name.encode()
        assert m.has(number)


def test_lookalike_header_names_are_unknown_headers():
    for name in ("Vib", "Vi!", "FrOn", "CSea", "Call_ID", "X", "q", "Contact-"):
        m = parse(REGISTER.replace(b"User-Agent", name.encode()))
        assert m.named(name.encode()) == [b"phone 1.0"]
        assert not m.has(h.USER_AGENT)


def test_leading_blank_lines_are_skipped():
    m = parse(b"\r\n\r\n" + REGISTER)
    assert m.start == 4
    assert m.call_id == parse(REGISTER).call_id
    for malformed in (b"\rX" + REGISTER, REGISTER[:-1] + b"X"):
        with pytest.raises(BadMessage):
            parse(malformed)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"Ringing\r\n", b"Ringing\n"),
        (b"Ringing\r\n", b"Ringing \t\n"),
        (b"\r\n", b"\n"),
        (b"Contact:", b"Contact \t:"),
        (b"Contact:", b"CSeq\t:  1 INVITE \r\nContact:"),
    ],
)
def test_unambiguous_syntax_deviations_are_normalized(old, new):
    for before in (b"", b"\r\n\r\n"):
        assert parse(before + RESPONSE.replace(old, new)).data == RESPONSE


def test_a_tab_or_a_fold_is_white_space_around_a_value():
    m = parse(build_request(lines=b"Z:\t a\tb \t\r\nZ:\r\n\tc\r\nZ: \t\r\n"))
    assert m.named(b"z") == [b"a\tb", b"c", b""]
    assert parse(build_request().replace(b"branch=", b"branch= ")).sent_by_and_branch() == b"h;branch=z9hG4bK1"
    assert parse(RESPONSE.replace(b"Ringing", b"It\trings")).reason == b"It\trings"


def test_a_control_byte_is_escaped_only_within_quotes():
    assert parse(build_request(lines=b'X: "a" "\\\x07"\r\n')).named(b"x") == [b'"a" "\\\x07"']
    with pytest.raises(BadMessage, match="control"):
        parse(build_request(lines=b'X: "a" \\\x07\r\n'))


def test_uri_headers_are_stripped_only_from_sip_uris():
    for scheme in (b"sip", b"SIPS"):
        assert parse(build_request(scheme + b":h?a=b")).request_uri == scheme + b":h"
    for scheme in (b"xip", b"sxp", b"six"):
        assert parse(build_request(scheme + b":h?a=b")).request_uri == scheme + b":h?a=b"


def test_body_is_content_length_bytes():
    assert parse(INVITE + b"trailing").body == SDP
    assert parse(build_request(lines=b"l: 60000\r\n") + bytes(60_001)).body == bytes(60_000)
    assert parse(build_request(lines=b"l : 3\r\n") + b"a\nb").body == b"a\nb"
    without = INVITE.replace(b"Content-Length: %d\r\n" % len(SDP), b"")
    assert parse(without).body == SDP
    assert parse(without).content_length == -1
    for more in (INVITE[:-1], RESPONSE.replace(b"Length: 0", b"Length: 1")):
        with pytest.raises(BadMessage, match="larger than the body"):
            parse(more)


@pytest.mark.parametrize("name", [b"Via", b"From", b"To", b"Call-ID", b"CSeq"])
def test_missing_mandatory_header_is_named_in_the_error(name):
    with pytest.raises(BadMessage, match=name.decode() + " is missing"):
        parse(REGISTER.replace(b"\r\n" + name + b":", b"\r\nX-" + name + b":"))


def test_every_truncated_message_is_rejected():
    whole = INVITE.index(b"\r\n\r\n") + 4
    for end in range(whole):
        with pytest.raises(BadMessage):
            parse(INVITE[:end])


def test_folds_are_white_space_everywhere():
    folded = (
        REGISTER.replace(b"CSeq: 42 REGISTER", b"CSeq: 42\r\n\tREGISTER")
        .replace(b"Call-ID: ", b"Call-ID:\r\n ")
        .replace(b"SIP/2.0/UDP ", b"SIP/2.0/UDP\r\n  ")
        .replace(b";tag=", b"\r\n ;tag\r\n =\r\n ")
    )
    m, plain = parse(folded), parse(REGISTER)
    assert (m.cseq, m.call_id, m.from_tag) == (plain.cseq, plain.call_id, plain.from_tag)
    assert m.via.host == plain.via.host


def test_fold_with_a_bare_lf_is_normalized():
    """Otherwise a downstream element would read the rest as a new header."""
    for value in (b"phone\n 1.0\n\tbeta", b'"\\\x07\xc3\xa4\n 1.0\n\tbeta"'):
        right = REGISTER.replace(b"phone 1.0", value.replace(b"\n", b"\r\n"))
        assert parse(REGISTER.replace(b"phone 1.0", value)).data == right


@pytest.mark.parametrize(
    "lower", [b"", b"SIP/2.0/UDP ", b'SIP/2.0/UDP h;x="', b"SIP/2.0/UDP h,", b"SIP/2.0/UDP h :1xSIP/2.0/UDP i"]
)
def test_malformed_lower_vias_are_rejected(lower):
    with pytest.raises(BadMessage, match=r"Via|quoted|host|parameter"):
        parse(REGISTER.replace(b"Max-Forwards", b"Via: " + lower + b"\r\nMax-Forwards"))


@pytest.mark.parametrize("bad", [0, 1, 8, 11, 13, 27, 31, 127])
@pytest.mark.parametrize("at", range(20))
def test_control_byte_is_rejected_at_any_position(bad, at):
    value = bytearray(b"~ value of 20 bytes!")
    value[at] = bad
    with pytest.raises(BadMessage):
        parse(INVITE.replace(b"Via:", b"X: a" + bytes(value) + b"z\r\nVia:", 1))


@pytest.mark.parametrize("good", [32, 33, 9, 126, 128, 200, 255])
@pytest.mark.parametrize("at", range(20))
def test_other_bytes_are_accepted_at_any_position(good, at):
    value = bytearray(b"~ value of 20 bytes!")
    value[at] = good
    line = b"X: a" + bytes(value) + b"z\r\n"
    assert parse(INVITE.replace(b"Via:", line + b"Via:", 1)).named(b"x") == [line[3:-2]]


@pytest.mark.parametrize(
    ("shortest", "overlong"),
    [(b"\xc2\x80", b"\xc1\xbf"), (b"\xe0\xa0\x80", b"\xe0\x9f\xbf"), (b"\xf0\x90", b"\xf0\x8f")],
)
def test_overlong_utf8_is_rejected(shortest, overlong):
    assert parse(REGISTER.replace(b"phone 1.0", shortest)).named(b"User-Agent") == [shortest]
    with pytest.raises(BadMessage, match="Overlong"):
        parse(REGISTER.replace(b"phone 1.0", overlong))


@pytest.mark.parametrize(
    "name",
    [
        *(b"From", b"To", b"Call-ID", b"CSeq", b"Max-Forwards", b"Content-Length"),
        *(b"Expires", b"Content-Type", b"Event", b"Max-Breadth", b"Replaces", b"Refer-To"),
    ],
)
def test_duplicate_singleton_header_is_rejected(name):
    lines = b"%b: a\r\n%b: A\r\n" % (name, name)
    with pytest.raises(BadMessage, match="Conflicting"):
        parse(b"ACK sip:h SIP/2.0\r\n" + lines + b"\r\n")


def test_status_line_length_is_limited():
    headers = RESPONSE[RESPONSE.index(b"\r\n") :]
    limit = bounds.MAX_REQUEST_LINE_BYTES - len(b"SIP/2.0 200 ")
    assert parse(b"SIP/2.0 200 " + b"x" * limit + headers).status == 200
    with pytest.raises(BadMessage, match="too long"):
        parse(b"SIP/2.0 200 " + b"x" * (limit + 1) + headers)


def build_request(
    uri: bytes = b"sip:h", method: bytes = b"OPTIONS", tag: bytes = b"1", call_id: bytes = b"1", lines: bytes = b""
) -> bytes:
    return b"".join(
        (
            b"%b %b SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n" % (method, uri),
            b"From: <sip:a@b>;tag=%b\r\nTo: <sip:a@b>\r\n" % tag,
            b"Call-ID: %b\r\nCSeq: 1 %b\r\n%b\r\n" % (call_id, method, lines),
        )
    )


SIZE_LIMITS = {
    "URI": (bounds.MAX_SIP_URI_BYTES, lambda n: build_request(b"sip:" + b"h" * (n - 4)), 414),
    "parameters": (bounds.MAX_HEADER_OR_URI_PARAMS, lambda n: build_request(b"sip:h" + b";a" * n), 400),
    "method": (64, lambda n: build_request(method=b"M" * n), 400),
    "tag": (bounds.MAX_FROM_TO_TAG_BYTES, lambda n: build_request(tag=b"1" * n), 400),
    "Call-ID": (bounds.MAX_CALL_ID_BYTES, lambda n: build_request(call_id=b"1" * n), 400),
    "name": (bounds.MAX_HEADER_NAME_BYTES, lambda n: build_request(lines=b"X" * n + b": 1\r\n"), 400),
    "line": (bounds.MAX_HEADER_LINE_BYTES, lambda n: build_request(lines=b"X:" + b"1" * (n - 4) + b"\r\n"), 400),
    "lines": (bounds.MAX_HEADER_LINES, lambda n: build_request(lines=b"X: 1\r\n" * (n - 5)), 400),
    "hops": (bounds.MAX_VIA_HOPS, lambda n: build_request(lines=b"Via: SIP/2.0/UDP h\r\n" * (n - 1)), 483),
    "Max-Forwards": (bounds.MAX_FORWARDS, lambda n: build_request(lines=b"Max-Forwards: %d\r\n" % n), 400),
    "datagram": (bounds.MAX_DATAGRAM_BYTES, lambda n: build_request() + b"x" * (n - len(build_request())), 513),
}


@pytest.mark.parametrize(("params", "branch"), [(b"", b""), (b";branch=1", b"1")])
def test_rfc_2543_branch_is_accepted(params, branch):
    assert parse(build_request().replace(b";branch=z9hG4bK1", params)).branch == branch


@pytest.mark.parametrize("name", [b"From", b"To"])
@pytest.mark.parametrize("value", [b"<sip:a>, <sip:b>", b"<sip:a>;tag=" + b"1" * 256])
def test_from_and_to_need_one_address_and_a_tag_within_the_limit(name, value):
    other = b"To" if name == b"From" else b"From"
    lines = b"v: SIP/2.0/UDP h\r\ni: 1\r\nCSeq: 1 ACK\r\n%b: <sip:c>\r\n" % other
    with pytest.raises(BadMessage, match=f"^{name.decode()}: "):
        parse(b"ACK sip:h SIP/2.0\r\n%b%b: %b\r\n\r\n" % (lines, name, value))


@pytest.mark.parametrize("name", SIZE_LIMITS)
def test_size_limits_are_exact(name):
    limit, message, status = SIZE_LIMITS[name]
    assert parse(message(limit)).uri.host.startswith(b"h")
    with pytest.raises(BadMessage) as caught:
        assert parse(message(limit + 1)).uri
    assert caught.value.status == status
