import pytest

from proxy.errors import BadMessage
from proxy.sip.headers import (
    contact_uri,
    parse_contacts,
    parse_expires,
    parse_name_addr,
    parse_routes,
    parse_via,
    rewrite_name_addr,
)
from proxy.sip.message import parse
from tests.support.sip.samples import REGISTER


def test_via_is_parsed():
    via = parse_via(
        b'SIP/2.0/udp Host.Example:5070;Branch=z9hG4bKx;received=192.0.2.1;rport=40000;maddr=239.0.0.1;ttl=1;x="a;\\"b"'
    )
    assert (via.protocol, via.transport, via.host, via.port) == (
        b"SIP/2.0", b"UDP", b"host.example", 5070,
    )  # fmt: skip
    assert (via.branch, via.received, via.rport) == (b"z9hG4bKx", b"192.0.2.1", 40000)
    assert (via.maddr, via.ttl) == (b"239.0.0.1", 1)
    assert via.param(b"X") == b'a;"b'
    assert via.param(b"y") is None
    assert via.hostport == b"host.example:5070"


def test_minimal_via():
    via = parse_via(b"SIP/2.0/TCP [2001:DB8::1]")
    assert (via.host, via.host_is_v6, via.port, via.branch) == (b"2001:db8::1", True, 0, b"")
    assert (via.received, via.rport, via.maddr, via.ttl, via.params) == (b"", -1, b"", -1, b"")
    assert via.hostport == b"[2001:db8::1]"
    assert parse_via(b"SIP/2.0/UDP h;rport").rport == 0
    spaced = parse_via(b"sip / 2.0 / UDP h : 5060 ; branch = x ")
    assert (spaced.transport, spaced.port) == (b"UDP", 5060)
    assert parse_via(b"SIP/2.0/ UDP h").transport == b"UDP"


@pytest.mark.parametrize("written", [b"[2001:DB8:::1.2.3.4]", b"[2001:db8::1.2.3.4]"])
def test_via_with_ipv6_addresses_and_maximum_numbers(written):
    value = b"SIP/2.0/UDP %b:65535;received=%b;maddr=%b;rport=65535;ttl=255" % ((written,) * 3)
    via = parse_via(value)
    assert via.host == via.received == via.maddr == b"2001:db8::1.2.3.4"
    assert (via.port, via.rport, via.ttl) == (65535, 65535, 255)


@pytest.mark.parametrize("sent_by", [b"h", b"[::1]", b"h : 5", b"h:5"])
@pytest.mark.parametrize("params", [b"", b" ;x", b";rport ;y = 1"])
def test_via_excludes_trailing_whitespace_and_semicolons(sent_by, params):
    value = b"SIP/2.0/UDP \t" + sent_by + params
    via = parse_via(b" " + value + b" ; ")
    assert (via.raw, via.params) == (value, params.partition(b";")[2])
    assert parse_via(value + b" ").raw == value


@pytest.mark.parametrize("value", [b"h:0;branch=a", b"h:;branch=a", b"h;receiver=1;branch=a", b"h;received_1;branch=a"])
def test_via_with_an_empty_port_or_lookalike_parameters(value):
    via = parse_via(b"SIP/2.0/UDP " + value)
    assert (via.host, via.port, via.branch, via.received) == (b"h", 0, b"a", b"")


@pytest.mark.parametrize(
    ("value", "display", "uri", "params", "tag"),
    [
        (b"sip:a@b;tag=1", b"", b"sip:a@b", b"tag=1", b"1"),
        (b"sip:a@b ; tag = 1", b"", b"sip:a@b", b" tag = 1", b"1"),
        (b'"A \\"B\\"" <sip:a@b;x>;tag=1;y=2', b'A "B"', b"sip:a@b;x", b"tag=1;y=2", b"1"),
        (b'"" <sip:a@b?x=%20>', b"", b"sip:a@b?x=%20", b"", b""),
        (b'"<sip:x@y>" <sip:a@b>', b"<sip:x@y>", b"sip:a@b", b"", b""),
        (b"Ext: 12 [B] <sip:a@b>;tag=1", b"Ext: 12 [B]", b"sip:a@b", b"tag=1", b"1"),
        (b"Smith, John <sip:a@b>;tag=1", b"Smith, John", b"sip:a@b", b"tag=1", b"1"),
        (b"<sip:@b>;;tag=1;", b"", b"sip:@b", b";tag=1", b"1"),
        (b"sip:a@b <sip:c@d>", b"sip:a@b", b"sip:c@d", b"", b""),
        (b'" A " <sip:a@b>;x=1 ;', b" A ", b"sip:a@b", b"x=1", b""),
    ],
)
def test_name_addr_is_parsed(value, display, uri, params, tag):
    name_addr = parse_name_addr(value)
    assert (name_addr.display, name_addr.uri, name_addr.params, name_addr.tag) == (display, uri, params, tag)


@pytest.mark.parametrize("value", [b"sip:a@x, sip:b@y", b"<sip:a@x>, <sip:b@y>"])
def test_name_addr_rejects_two_addresses(value):
    with pytest.raises(BadMessage):
        parse_name_addr(value)


@pytest.mark.parametrize(
    ("value", "display", "uri", "expected"),
    [
        (b"Al  <sip:a@b>;tag=1", None, b"sip:c@d", b"Al <sip:c@d>;tag=1"),
        (b'"A, l"<sip:a@b>', None, None, b'"A, l" <sip:a@b>'),
        (b"Al <sip:a@b>", b"", None, b"<sip:a@b>"),
        (b"sip:a@b;tag=1;x", b'\\"', None, rb'"\\\"" <sip:a@b>;tag=1;x'),
    ],
)
def test_replacing_display_name_or_uri_keeps_the_parameters(value, display, uri, expected):
    assert rewrite_name_addr(parse_name_addr(value), display, uri) == expected


def test_contact_uri_returns_the_first_contact():
    values = (b'"A" <sip:a@b;x>;q=1 , <sip:c@d>', b"sip:a@b;x", b"*", b"<sip:a@b", b"")
    assert [contact_uri(value) for value in values] == [b"sip:a@b;x", b"sip:a@b", b"", b"", b""]


def test_contact_inherits_no_fields_from_the_previous_one():
    first = b'"A" <sip:a@b>;tag=1;q=1;expires=4294967295;+sip.instance=1;reg-id=2147483647'
    for second in (b"<sip:c@d>", b"sip:c@d", b"<sip:c@d>;+sip.instanze=1;reg-id=2147483648"):
        contact_values = parse_contacts([first + b", " + second])
        assert [(c.raw, c.display, c.tag, c.q, c.expires, c.instance, c.reg_id) for c in contact_values] == [
            (first, b"A", b"1", 1000, 4294967295, b"1", 2147483647),
            (second, b"", b"", -1, -1, b"", -1),
        ]


def test_contacts_are_parsed():
    contact_values = parse_contacts(
        [
            b'<sip:a@b>;q=0.7;expires=60;+sip.instance="<urn:uuid:1>";reg-id=2, sip:c@d',
            b'"x, y" <sip:e@f;a=b,c>;q=1.000;expires=bad',
        ]
    )
    assert [c.uri for c in contact_values] == [b"sip:a@b", b"sip:c@d", b"sip:e@f;a=b,c"]
    assert [c.q for c in contact_values] == [700, -1, 1000]
    assert [c.expires for c in contact_values] == [60, -1, 3600]
    assert (contact_values[0].instance, contact_values[0].reg_id) == (b"<urn:uuid:1>", 2)
    assert (contact_values[1].instance, contact_values[1].reg_id) == (b"", -1)
    assert contact_values[0].param(b"Reg-ID") == b"2"
    assert not any(c.is_wildcard for c in contact_values)
    assert len(parse_contacts([b"<sip:a@b>"] * 32)) == 32


def test_wildcard_contact():
    (only,) = parse_contacts([b" * "])
    assert (only.is_wildcard, only.uri, only.q, only.expires) == (True, b"", -1, -1)
    assert (only.raw, only.display, only.params, only.bracketed) == (b"*", b"", b"", False)


@pytest.mark.parametrize(
    "lines",
    [
        [b"*", b"<sip:a@b>"],
        [b"*, *"],
        [b"*;expires=0"],
        [b"<sip:a@b>,"],
        [b"<sip:a@b> x<sip:c@d>"],
        [b""],
        [b"<sip:a@b>;q=0,5"],
        [b"Smith, John <sip:a@b>"],
        [b"<sip:a@b>;expires=1;expires=2"],
        [b"<sip:a@b>"] * 33,
    ],
)
def test_invalid_contacts_are_rejected(lines):
    with pytest.raises(BadMessage):
        parse_contacts(lines)


@pytest.mark.parametrize(
    ("text", "q"),
    [
        (b"0", 0),
        (b"1", 1000),
        (b"0.", 0),
        (b"0.05", 50),
        (b".5", 500),
        (b'"0.5"', 500),
        (b"0.12345", 123),
        *((bad, -1) for bad in (b"", b".", b"1.001", b"2", b"0x", b"-1", b"9" * 5_000)),
    ],
)
def test_q_values_are_parsed(text, q):
    assert parse_contacts([b"<sip:a@b>;q=" + text])[0].q == q


def test_quoted_and_empty_numeric_contact_parameters():
    (contact,) = parse_contacts([b'<sip:a@b>;expires="0";reg-id="2"'])
    assert (contact.expires, contact.reg_id) == (0, 2)
    assert parse_contacts([b"<sip:a@b>;expires"])[0].expires == 3600
    (contact,) = parse_contacts([b'<sip:a@b>;expires="";reg-id=0;q;+sip.instance'])
    assert (contact.expires, contact.reg_id, contact.q, contact.instance) == (3600, 0, -1, b"")


def test_routes_are_parsed():
    name_addrs = parse_routes([b'<sip:a;lr>;x=y , "P" <sip:b>', b"<sip:c>"])
    assert [route.uri for route in name_addrs] == [b"sip:a;lr", b"sip:b", b"sip:c"]
    assert name_addrs[0].param(b"x") == b"y"
    assert len(parse_routes([b"<sip:a;lr>"] * 32)) == 32


@pytest.mark.parametrize("lines", [[b"sip:a;lr"], [b""], [b"<sip:a>,"], [b"<sip:a>"] * 33])
def test_invalid_routes_are_rejected(lines):
    with pytest.raises(BadMessage):
        parse_routes(lines)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(b"0", 0), (b"3600", 3600), (b"4294967295", 4294967295), (b"4294967296", 3600), (b"", 3600),
     (b"-1", 3600), (b"1 2", 3600), (b"1:", 3600), (b"00000000001", 3600), (b"9" * 20, 3600)],
)  # fmt: skip
def test_expires_is_parsed(text, seconds):
    assert parse_expires(text) == seconds


def test_cseq_is_parsed():
    assert parse(REGISTER.replace(b"CSeq: 42", b"CSeq: 2147483647")).cseq == 2147483647
    with pytest.raises(BadMessage, match="CSeq"):
        parse(REGISTER.replace(b"CSeq: 42", b"CSeq: 2147483648"))
