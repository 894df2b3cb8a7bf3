"""Text, headers, SDP, targets and responses in the `sipherd` API."""

import pytest

import sipherd
from tests.support.decorated_policies import BOB, BOBS_PHONE, CARRIERS, invite_handler, kit_for, lines, logged

TO_PHONES = "request.relay(request.lookup())"
SDP_TYPE = {"Content-Type": "application/sdp"}
SESSION = "v=0\r\no=- 1 1 IN IP4 192.0.2.1\r\ns=-\r\nc=IN IP4 192.0.2.1\r\nt=0 0\r\n"
OPUS = "a=rtpmap:111 opus/48000/2\r\na=fmtp:111 useinbandfec=1\r\na=rtcp-fb:111 nack\r\n"
DTMF = "a=rtpmap:11 telephone-event/8000\r\na=fmtp:11 0-16\r\n"
VP8 = "a=rtpmap:96 VP8/90000\r\na=rtpmap:97 rtx/90000\r\na=fmtp:97 apt=96\r\n"
H264 = "a=rtpmap:98 H264/90000\r\n"
AUDIO = f"m=audio 4000 RTP/AVP 111 8 0 11\r\n{OPUS}{DTMF}"
VIDEO = f"m=video 4002 RTP/AVP 96 97 98\r\n{VP8}{H264}"
OFFER = SESSION + AUDIO + VIDEO


def evaluate(tmp_path, expression, before="", **request):
    """Return the value of an expression in the INVITE handler."""
    body = f"{before}\nrequest.log('seen', value={expression})\nrequest.reply(404)"
    kit = kit_for(tmp_path, invite_handler(body))
    kit.request("INVITE", request.pop("uri", BOB), **request)
    return logged(kit)[0]["value"]


def test_values_from_the_network_are_str(tmp_path):
    names = "uri.user uri.host from_uri.user from_name from_tag to_uri.host call_id source.host"
    expression = "[" + ", ".join(f"request.{name}" for name in f"{names} socket".split()) + "]"
    headers = {"From": '"Zoë" <sip:zoe@example.com>;tag=t', "Call-ID": "c"}
    assert evaluate(tmp_path, expression, headers=headers) == [
        *("bob", "example.com", "zoe", "Zoë", "t", "example.com", "c"),
        *("192.0.2.1", "192.0.2.100:5060"),
    ]


def test_uri_has_parts_and_a_text():
    uri = sipherd.Uri("sip:*21%23%31@Example.com:5070;User=phone;lr")
    assert (uri.scheme, uri.user, uri.host, uri.port) == ("sip", "*21%231", "example.com", 5070)
    assert uri.params == {"user": "phone", "lr": ""}
    assert uri.replace(user="7", host="b") == "sip:7@b;User=phone;lr"
    assert sipherd.Uri("tel:+49") in {"tel:+49"}
    assert sipherd.Uri("sip:b").port is None


def test_headers_ignore_case_know_compact_forms_and_show_changes(tmp_path):
    changes = """
h = request.headers
h.add("x-a", "0")
h["Subject"] = "new"
del h["USER-AGENT"], h["X-Absent"]
request.change_from(user="7")"""
    expression = """(
h.get_all("X-A"), h.get_all("Supported", split=True), h["s"], h.get("User-Agent"), "k" in h,
request.from_uri.user, h["f"][:7], [name for name in h if name[0] in "xXU"], h.pop("k"),
"k" in h)"""
    headers = {"X-A": "1", "k": "path, 100rel", "s": "old", "User-Agent": "phone"}
    assert evaluate(tmp_path, expression, changes, headers=headers) == (
        *(["0", "1"], ["path", "100rel"], "new", None, True),
        *("7", "<sip:7@", ["x-a"], "path, 100rel", False),
    )


def test_bytes_that_are_not_utf8_pass_through(tmp_path):
    body = f'request.headers["X-Copy"] = request.headers["Subject"]\n{TO_PHONES}'
    kit = kit_for(tmp_path, invite_handler(body))
    invite = kit.request("INVITE", BOB, headers={"Subject": "caf\udce9\r\n au lait"})[-1]
    assert b"\r\nX-Copy: caf\xe9 au lait\r\n" in invite.data


@pytest.mark.parametrize(
    "statement",
    [
        'request.headers["X-A"] = TEXT',
        'request.headers.add(TEXT, "a")',
        "request.reply(404, TEXT)",
        'request.reply(404, headers={"X-A": TEXT})',
        'request.reply(404, headers="X-A: a\\r\\n")',
        "request.change_from(name=TEXT)",
        "request.change_uri(user=TEXT)",
        'request.uri = f"sip:{TEXT}@example.com"',
        'request.relay(f"sip:{TEXT}@example.com", next_hop="sip:192.0.2.7")',
        'request.relay(next_hop=f"sip:{TEXT}")',
        'request.lookup()[0].add_header("X-A", TEXT)',
        'request.replace_body("a", TEXT)',
        'request.send_request("MESSAGE", request.uri, headers={"X-A": TEXT})',
        'request.headers["Via"] = "SIP/2.0/UDP 192.0.2.7"',
        'request.headers[b"X-A"]',
        'request.relay("pbx.example.com:5060")',
        'request.source == "192.0.2.1"',
    ],
)
def test_line_breaks_and_wrong_types_fail_at_the_policys_line(tmp_path, statement):
    body = f'TEXT = "a\\r\\nX-Injected: 1"\n{statement}\n{TO_PHONES}'
    kit = kit_for(tmp_path, invite_handler(body))
    assert [datagram.message.status for datagram in kit.request("INVITE", BOB)] == [500]
    (failure,) = logged(kit, "policy failed")
    assert failure["at"].endswith("routing.py:5")
    assert failure["error"].startswith(("ValueError", "TypeError"))


@pytest.mark.parametrize(
    ("edit", "result", "forwarded"),
    [
        ("keep_codecs('pcma')", True, f"{SESSION}m=audio 4000 RTP/AVP 8 11\r\n{DTMF}{VIDEO}"),
        ("keep_codecs('G729')", False, OFFER),
        ("remove_codecs('VP8')", True, f"{SESSION}{AUDIO}m=video 4002 RTP/AVP 98\r\n{H264}"),
        ("remove_codecs('OPUS', 'PCMA', 'PCMU')", False, OFFER),
        ("disable_media('video')", None, OFFER.replace("video 4002", "video 0")),
    ],
)
@pytest.mark.parametrize("is_multipart", [False, True])
def test_sdp_edits_change_only_the_sdp(tmp_path, edit, result, forwarded, is_multipart):
    body = f"request.log('seen', result=request.sdp.{edit})\n{TO_PHONES}"
    kit = kit_for(tmp_path, invite_handler(body))
    frame, headers = "{}", SDP_TYPE
    if is_multipart:
        frame = "--b\r\nContent-Type: application/sdp\r\n\r\n{}\r\n--b\r\n\r\nm=video 1\r\n--b--\r\n"
        headers = {"Content-Type": "multipart/mixed;boundary=b"}
    invite = kit.request("INVITE", BOB, headers=headers, body=frame.format(OFFER))[-1]
    assert invite.body.decode() == frame.format(forwarded)
    assert invite.header("Content-Type") == headers["Content-Type"]
    assert logged(kit) == [{"result": result}]


def test_sdp_reads_see_earlier_edits(tmp_path):
    edits = "request.sdp.disable_media('video')\nrequest.sdp.keep_codecs('PCMU', 'PCMA')"
    expression = "(request.sdp.has_video, request.sdp.streams[0].codecs, b'opus' in request.body)"
    values = evaluate(tmp_path, expression, edits, headers=SDP_TYPE, body=OFFER)
    assert values == (False, ["PCMA", "PCMU", "TELEPHONE-EVENT"], False)
    assert evaluate(tmp_path, "(bool(request.sdp), request.sdp.keep_codecs('x'))") == (False, True)


def test_empty_target_list_is_480_unless_the_handler_continues(tmp_path):
    body = """
        result = await request.relay(request.lookup())
        if request.uri.user == "carol" and result.status == 480:
            request.relay("sip:box@192.0.2.20")
    """
    kit = kit_for(tmp_path, invite_handler(body))
    assert kit.request("INVITE", "sip:carol@example.com")[-1].line == "INVITE sip:box@192.0.2.20"
    assert lines(kit.request("INVITE", "sip:dave@example.com")) == ["480 Temporarily Unavailable"]


def test_lower_q_is_tried_after_higher(tmp_path):
    body = """
        later = sipherd.Target("sip:box@192.0.2.20")
        later.q = 0.1
        request.relay([later, *request.lookup()])
    """
    kit = kit_for(tmp_path, invite_handler(body))
    _, invite = kit.request("INVITE", BOB)
    assert kit.answer(invite, 486)[-1].destination == "192.0.2.20:5060"


def test_next_hop_and_socket_can_be_read_and_set(tmp_path):
    body = """
        request.log("seen", hop=request.next_hop)
        request.relay(next_hop="sip:192.0.2.7:5070", socket="192.0.2.101:5060")
    """
    listeners = ["192.0.2.100:5060", "192.0.2.101:5060"]
    kit = kit_for(tmp_path, invite_handler(body), listeners=listeners)
    invite = kit.request("INVITE", "sip:7@far.example")[-1]
    assert (str(invite), invite.listener) == ("192.0.2.7:5070 INVITE sip:7@far.example", 1)
    assert logged(kit) == [{"hop": "sip:7@far.example"}]


def test_branch_handler_changes_each_gateways_request_once(tmp_path):
    handler = """
        @sipherd.on_branch
        def per_carrier(request, branch):
            branch.add_header("X-Gateway", branch.gateway)
            if branch.gateway == "south":
                branch.uri = branch.uri.replace(user="0" + branch.uri.user)
    """
    north = {"uri": "sip:192.0.2.50", "username": "trunk", "password": "secret"}
    members = {**CARRIERS["carriers"]["members"], "north": north}
    gateways = {"carriers": {"order": "listed", "members": members}}
    calls = invite_handler('await request.relay_to("carriers")')
    kit = kit_for(tmp_path, calls, handler, gateways=gateways)
    first = kit.request("INVITE", "sip:30@example.com")[-1]
    challenge = {"Proxy-Authenticate": 'Digest realm="north", nonce="1"'}
    again = kit.answer(first, 407, headers=challenge)[-1]
    assert again.header("Proxy-Authorization")
    assert first.message.named(b"X-Gateway") == again.message.named(b"X-Gateway") == [b"north"]
    second = kit.answer(again, 503)[-1]
    assert (second.line, second.header("X-Gateway")) == ("INVITE sip:030@192.0.2.51", "south")


def test_free_gateway_is_known_before_relaying(tmp_path):
    body = 'request.reply(200 if request.has_free_gateway("pbx") else 486)'
    members = {"a": {"uri": "sip:192.0.2.30", "calls": 1}, "b": {"uri": "sip:192.0.2.31"}}
    kit = kit_for(tmp_path, invite_handler(body), gateways={"pbx": {"members": members}})
    statuses = []
    for name, state in (("a", {}), ("a", {"calls": 1}), ("b", {"up": False})):
        kit.gateway(name, **state)
        statuses.append(kit.request("INVITE", BOB)[-1].message.status)
    assert statuses == [200, 200, 486]


def test_result_has_the_failure_response_and_the_gateways(tmp_path):
    body = """
        result = await request.relay_to("carriers")
        response = result.response
        request.log("seen", ok=result.ok, gateway=result.gateway, source=response.source,
                    tried=[each.name for each in result.tried], why=response.headers["Reason"])
    """
    kit = kit_for(tmp_path, invite_handler(body), gateways=CARRIERS)
    second = kit.answer(kit.request("INVITE", "sip:30@example.com")[-1], 503)[-1]
    assert kit.answer(second, 486, headers={"Reason": "Q.850;cause=17"})[-1].message.status == 486
    assert logged(kit) == [
        {"ok": False, "gateway": None, "source": "192.0.2.51:5060"}
        | {"tried": ["north", "south"], "why": "Q.850;cause=17"}
    ]


REPLY_HANDLER = """
    @sipherd.on_reply
    def rewrite(request, reply):
        reply.headers["X-From"] = str(reply.source)
        reply.headers["X-Same-Socket"] = str(reply.socket == request.socket)
        if reply.status == 183:
            reply.change_status(180)
            reply.replace_body(b"")
        elif reply.status == 200:
            reply.sdp.remove_codecs("opus")
        else:
            reply.change_status(486 if reply.status == 603 else 200, "Changed")
"""


@pytest.mark.parametrize("mode", ["", "request.hide_topology(call_id=True)", "request.b2bua()"])
def test_reply_handler_sees_the_source_and_changes_status_and_sdp(tmp_path, mode):
    kit = kit_for(tmp_path, invite_handler(f"{mode}\n{TO_PHONES}"), REPLY_HANDLER, profiles=[])
    assert kit.world.script.uses_topology_hiding == bool(mode)
    invite = kit.request("INVITE", BOB)[-1]
    (ringing,) = kit.answer(invite, 183, headers=SDP_TYPE, body=OFFER)
    assert (ringing.line, ringing.body, ringing.header("Content-Type")) == ("180 Ringing", b"", None)
    (answer,) = kit.answer(invite, 200, headers=SDP_TYPE, body=OFFER)
    assert b"RTP/AVP 8 0 11\r\n" in answer.body
    declined = kit.answer(kit.request("INVITE", BOB)[-1], 603)[-1]
    assert declined.line == "486 Changed"
    assert {datagram.header("X-From") for datagram in (ringing, answer, declined)} == {BOBS_PHONE}
    assert answer.header("X-Same-Socket") == "True"


def test_failure_cannot_be_changed_into_a_success(tmp_path):
    kit = kit_for(tmp_path, invite_handler(TO_PHONES), REPLY_HANDLER)
    assert kit.answer(kit.request("INVITE", BOB)[-1], 404)[-1].message.status == 404
    assert "can only become 300 to 699" in logged(kit, "policy failed")[0]["error"]


def test_dialog_and_table_values_are_str(tmp_path):
    body = """
        request.join_profile("caller", "alice")
        dialog, table = request.dialog, request.table("notes")
        dialog.set_variable("tariff", "flät")
        table.set("a", "ä")
        request.log("seen", value=(dialog.variable("tariff"), dialog.profiles, dialog.state,
                    dialog.caller, dialog.answered_at, table.get("a"), table.increment("n")))
        request.reply(404)
    """
    kit = kit_for(tmp_path, invite_handler(body), profiles=["caller"])
    kit.request("INVITE", BOB)
    expected = ("flät", [("caller", "alice")], "trying", "sip:alice@example.com", None, "ä", 1)
    assert logged(kit) == [{"value": expected}]


def test_start_timer_event_and_password_handlers_get_a_server(tmp_path):
    handlers = """
        @sipherd.on_start
        async def start(server):
            server.log("seen", row=(await server.sql_query("SELECT * FROM t")).first)

        @sipherd.every(60)
        async def tick(server):
            server.log("seen", contacts=[each.aor for each in server.lookup("sip:bob@example.com")])

        @sipherd.on_event("registered", "moved")
        async def welcome(server, event):
            text = {"Content-Type": "text/plain"}
            uri = "sip:" + event.data["aor"]
            server.send_request("MESSAGE", uri, headers=text, body=event.type)

        @sipherd.password_source
        async def password(server, username, realm):
            return {("alice", "example.com"): "pw"}.get((username, realm))
    """
    calls = invite_handler("if await request.authorize():\n    request.reply(404)")
    kit = kit_for(tmp_path, handlers, calls)
    kit.database.script("CREATE TABLE t (a, b, c, d, e); INSERT INTO t VALUES ('7', 7, .5, x'ff', NULL)")
    kit.advance(2)
    assert logged(kit) == [
        {"row": {"a": "7", "b": 7, "c": 0.5, "d": b"\xff", "e": None}},
        {"contacts": ["bob@example.com"]},
    ]
    (message,) = kit.event("moved", aor="bob@example.com")
    assert (message.destination, message.body) == (BOBS_PHONE, b"moved")
    assert kit.event("expired", aor="bob@example.com") == []
    assert kit.request("INVITE", BOB, password="pw")[-1].message.status == 404


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("(r.headers.get('X-A', 'a'), r.headers.get('X-A'), len(r.headers))", ("a", None, 8)),
        ("(r.to_name, r.to_tag, r.cseq, r.transport, r.in_dialog)", ("", "", 2, "udp", False)),
        ("(r.source.port, r.source.transport, r.source == r.source)", (5060, "udp", True)),
        ("(r.behind_nat, r.is_anonymous, r.certificate_names)", (False, False, ())),
        ("(r.is_registered, r.is_method_unsupported, r.has_route)", (True, False, False)),
        ("(r.source_group, r.check_source_address(3).context_info)", (3, "pbx")),
        ("(r.change_uri(user='7'), r.uri.user, r.original_uri.user)", (None, "7", "bob")),
        ("(r.change_to(name='Ä'), r.to_name)", (None, "Ä")),
        ("(r.replace_body('a', 'text/plain'), r.body, r.headers['c'])", (None, b"a", "text/plain")),
        ("(tuple(r.translate('030')), r.translate('1'))", (("+4930", "city"), None)),
        ("[r.rate_limit('a', 1, 'TAILDROP') for _ in range(200)][::199]", [True, False]),
        ("(r.ban('198.51.100.1', 9), r.count('n'))", (True, None)),
        ("(r.create_dialog('B', timeout=9), r.dialog.call_id)", (True, "kit-2")),
        ("(r.join_profile('p', 'v'), r.profile_size('p'))", (True, 1)),
        ("(r.leave_profile('p', 'v'), r.fix_route(), r.peer_supports('INFO'))", (False, False, True)),
        ("(await r.sql_execute('INSERT INTO t VALUES (:a)', a='ä')).count", 1),
        ("(await r.http_post('http://192.0.2.80/', 'a')).status", 204),
        ("(await r.send_request('MESSAGE', 'sip:carol@example.com')).status", 480),
        ("(r.has_free_gateway(r.routes('49')), bool(r.routes('1')))", (True, False)),
        (
            "[(t.q, t.aor, t.path, t.next_hop, t.supports('BYE')) for t in r.lookup()]",
            [(1.0, "bob@example.com", None, None, True)],
        ),
    ],
)
def test_view_returns_the_value_of_its_feature(tmp_path, expression, expected):
    body = f"r = request\nr.log('seen', value={expression})\nr.reply(404)"
    options = {"profiles": ["p"], "gateways": CARRIERS, "routes": {"49": ["north"]}}
    kit = kit_for(tmp_path, invite_handler(body), **options)
    kit.add_address(3, "192.0.2.1", info="pbx")
    kit.add_rule("^0(.*)", r"+49\1", attrs="city")
    kit.database.script("CREATE TABLE t (a)")
    kit.web.answers["http://192.0.2.80/"] = (204, b"")
    kit.request("INVITE", BOB)
    assert logged(kit) == [{"value": expected}]


def test_sent_request_has_its_own_to_contact_and_next_hop(tmp_path):
    options = 'to_uri="sip:7@example.com", next_hop="sip:192.0.2.20"'
    options += ', headers={"Contact": "<sip:7@192.0.2.100>"}'
    body = f'request.send_request("REGISTER", "sip:example.com", {options})\nrequest.drop()'
    *_, sent = kit_for(tmp_path, invite_handler(body)).request("INVITE", BOB)
    assert str(sent) == "192.0.2.20:5060 REGISTER sip:example.com"
    assert sent.header("To") == "<sip:7@example.com>"
    assert sent.message.named(b"Contact") == [b"<sip:7@192.0.2.100>"]


def test_lookup_can_include_contacts_that_do_not_allow_the_method(tmp_path):
    body = "request.reply(404, f'{len(request.lookup())} {len(request.lookup(any_method=True))}')"
    register = '@sipherd.on_request("REGISTER")\nasync def save(request):\n    request.save()\n'
    kit, carol = kit_for(tmp_path, register, invite_handler(body)), "sip:carol@example.com"
    headers = {"Contact": "<sip:carol@192.0.2.1>", "Allow": "MESSAGE"}
    kit.request("REGISTER", "sip:example.com", to=carol, headers=headers)
    assert [sent.line for sent in kit.request("INVITE", carol)] == ["404 0 1"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("user='030'", "404 tel:030"),
        ("host='192.0.2.20', port=5070", "404 sip:+4930@192.0.2.20:5070;user=phone"),
        ("user='030', host='pbx'", "404 sip:030@pbx;user=phone"),
        ("user='0 30'", "500 Server Internal Error"),
        ("user='0\\r\\nX: 1'", "500 Server Internal Error"),
        ("port=5070", "500 Server Internal Error"),
    ],
)
def test_parts_of_a_tel_uri_can_be_changed(tmp_path, change, expected):
    body = f"request.change_uri({change})\nrequest.reply(404, str(request.uri))"
    kit = kit_for(tmp_path, invite_handler(body))
    assert [sent.line for sent in kit.request("INVITE", "tel:+4930")] == [expected]


def test_drop_after_a_response_keeps_the_transaction(tmp_path):
    body = "await request.sleep(0.01)\nrequest.reply(200)\nrequest.drop()"
    kit = kit_for(tmp_path, invite_handler(body))
    kit.request("INVITE", BOB)
    assert lines(kit.advance(0.1)) == ["200 OK"]
    assert kit.world.worker.transaction_layer.server_transactions.transaction_count == 1


def request_from_another_port(method: str, via_host: str = "192.0.2.1") -> str:
    """Return a request without `rport` whose Via and Contact name port 5060."""
    uri = "sip:example.com" if method == "REGISTER" else BOB
    return (
        f"{method} {uri} SIP/2.0\nVia: SIP/2.0/UDP {via_host};branch=z9hG4bK{method}\n"
        "From: <sip:alice@example.com>;tag=a\nTo: <sip:alice@example.com>\n"
        f"Call-ID: {method}\nCSeq: 1 {method}\nContact: <sip:alice@192.0.2.1>\n"
    )


@pytest.mark.parametrize(("statement", "port"), [("", 5060), ("request.force_rport()", 7000)])
def test_force_rport_sends_responses_and_requests_to_the_source_port(tmp_path, statement, port):
    register = f"""
        @sipherd.on_request("REGISTER")
        async def register(request):
            {statement}
            request.save()
    """
    kit = kit_for(tmp_path, invite_handler(f"{statement}\n{TO_PHONES}"), register)
    sent = kit.receive(request_from_another_port("REGISTER"), source="192.0.2.1:7000")
    invite = kit.receive(request_from_another_port("INVITE"), source="192.0.2.1:7000")[-1]
    assert (b";rport=7000" in invite.data) == (port == 7000)
    sent += kit.answer(invite, 200)
    sent.append(kit.request("INVITE", "sip:alice@example.com", source="192.0.2.9:5060")[-1])
    assert {datagram.destination for datagram in sent} == {f"192.0.2.1:{port}"}


def test_force_rport_applies_to_an_existing_transaction(tmp_path):
    body = "await request.relay(request.lookup())\nrequest.force_rport()\nrequest.reply(480)"
    kit = kit_for(tmp_path, invite_handler(body))
    invite = kit.receive(request_from_another_port("INVITE"), source="192.0.2.1:7000")[-1]
    response = kit.answer(invite, 486)[-1]
    assert (response.message.status, response.destination) == (480, "192.0.2.1:7000")


@pytest.mark.parametrize(
    ("written", "host"), [("Phone.Example:5070", "phone.example"), ("[2001:DB8::1]", "2001:db8::1")]
)
def test_via_host_is_normalized(tmp_path, written, host):
    body = "request.log('seen', host=request.received.via_host, nat=request.behind_nat)"
    kit = kit_for(tmp_path, invite_handler(f"{body}\nrequest.reply(404)"))
    kit.receive(request_from_another_port("INVITE", written))
    assert logged(kit) == [{"host": host, "nat": True}]
