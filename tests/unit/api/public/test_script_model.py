"""The parts of the API that reproduce a Kamailio or OpenSIPS script."""

import gc
import hashlib

import pytest

from proxy.api.public.message_snapshot import snapshot_from_message
from proxy.errors import ConfigError
from proxy.sip.message import parse
from tests.support.decorated_policies import (
    BOB,
    BOBS_PHONE,
    CARRIERS,
    invite_handler,
    kit_for,
    lines,
    logged,
    write_policy,
)
from workers.policy.policy_script import load_policy

EVERY_REQUEST = """
    @sipherd.on_every_request
    async def route(request):
        request.log("seen", routed=request.came_by_our_route, caller=request.from_caller)
        if request.method == "INVITE":
            if "Subject" not in request.headers:
                request.record_route()
            request.relay(request.lookup())
        else:
            request.reply(486)
"""


@pytest.mark.parametrize(
    ("method", "uri", "headers"),
    [
        ("OPTIONS", "sip:example.com", {}),
        ("MESSAGE", BOB, {"Route": "<sip:203.0.113.66;lr>"}),
        ("MESSAGE", BOB, {"Max-Forwards": "0"}),
        ("BYE", BOB, {"To": f"<{BOB}>;tag=unknown"}),
    ],
)
def test_on_every_request_gets_what_the_defaults_would_handle(tmp_path, method, uri, headers):
    kit = kit_for(tmp_path, EVERY_REQUEST)
    assert lines(kit.request(method, uri, headers=headers)) == ["486 Busy Here"]
    assert logged(kit)[-1]["routed"] is False


def test_on_every_request_adds_record_route_only_when_asked(tmp_path):
    kit = kit_for(tmp_path, EVERY_REQUEST)
    assert not kit.request("INVITE", BOB, headers={"Subject": "x"})[-1].header("Record-Route")
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    assert lines(kit.follow_up(answer, "BYE")) == ["486 Busy Here"]
    assert logged(kit)[-1] == {"routed": True, "caller": True}


def test_on_every_request_excludes_the_other_request_handlers(tmp_path):
    path = write_policy(tmp_path, EVERY_REQUEST)
    path.write_text(path.read_text() + invite_handler("request.reply(404)"))
    with pytest.raises(ConfigError, match="on_request would never run"):
        load_policy(path)


def test_received_and_snapshot_ignore_later_changes(tmp_path):
    body = """
        request.headers["Subject"] = "second"
        request.change_from(user="carol")
        request.replace_body("new", "text/plain")
        middle = request.snapshot()
        request.headers["Subject"] = "third"
        for each in (request.received, middle):
            request.log("seen", all=(each.headers["Subject"], each.from_uri.user, each.body))
            request.log("text", all=each.text.partition(" ")[0])
        request.reply(404)
    """
    kit = kit_for(tmp_path, invite_handler(body))
    kit.request("INVITE", BOB, headers={"Subject": "first", "Content-Type": "a/b"}, body="earlier")
    seen = [fields["all"] for fields in logged(kit)]
    assert seen == [("first", "alice", b"earlier"), ("second", "carol", b"new")]
    assert logged(kit, "text") == [{"all": "INVITE"}] * 2


def test_header_that_one_branch_removes_reaches_the_next_gateway(tmp_path):
    branch = """
        @sipherd.on_branch
        def per_carrier(request, branch):
            if not request.values:
                request.values["tried"] = True
                branch.add_header("s", "dropped")
                branch.remove_header("Subject")
                branch.add_header("Subject", "own")
    """
    members = {name: {"uri": f"sip:192.0.2.{50 + n}"} for n, name in enumerate("ab")}
    gateways = {"carriers": {**CARRIERS["carriers"], "members": members}}
    relay = invite_handler('await request.relay_to("carriers")')
    kit = kit_for(tmp_path, relay, branch, gateways=gateways)
    first = kit.request("INVITE", BOB, headers={"Subject": "original"})[-1]
    assert first.header("Subject") == "own"
    assert b"original" not in first.data
    assert b"dropped" not in first.data
    assert kit.answer(first, 503)[-1].header("Subject") == "original"


def test_is_local_knows_domains_and_ports(tmp_path):
    body = """
        uris = ["sip:EXAMPLE.com", "sip:example.com:5999", "sip:example.org"]
        request.log("seen", uris=[request.is_local(each) for each in uris])
        request.log("seen", hosts=[request.is_local_domain(each[4:]) for each in uris])
        request.reply(404)
    """
    kit = kit_for(tmp_path, invite_handler(body))
    kit.request("INVITE", BOB)
    assert logged(kit) == [{"uris": [True, False, False]}, {"hosts": [True, False, False]}]


def test_is_listener_compares_the_transport(tmp_path):
    body = """
        sockets = [request.socket, request.socket + ";transport=tls", "192.0.2.77:5060"]
        request.log("seen", sockets=[request.is_listener(each) for each in sockets])
        request.reply(404)
    """
    kit = kit_for(tmp_path, invite_handler(body))
    kit.request("INVITE", BOB)
    assert logged(kit) == [{"sockets": [True, False, False]}]


HA1 = "0x" + hashlib.md5(b"alice:example.com:given").hexdigest()


@pytest.mark.parametrize(
    ("expected", "typed", "status"),
    [("given", "given", 486), ("given", "stored", 407), ("", "stored", 407), (HA1, "given", 486)],
)
def test_authorize_with_a_password_ignores_the_subscriber_table(tmp_path, expected, typed, status):
    body = f"if await request.authorize(password={expected!r}):\n    request.reply(486)"
    kit = kit_for(tmp_path, invite_handler(body), users={"alice": "stored"})
    assert kit.request("INVITE", BOB, password=typed)[-1].line.startswith(str(status))


TWO_GATEWAYS = {
    "carriers": {"order": "listed", "members": {"a": {"uri": "sip:192.0.2.50"}, "b": {"uri": "sip:192.0.2.51:5070"}}}
}


def test_policy_runs_between_selected_gateways_and_undoes_its_changes(tmp_path):
    body = """
        saved = request.save_changes()
        if not await request.authorize():
            return
        for gateway in request.select_gateways("carriers"):
            if gateway.name == "a":
                request.change_from(user="main")
                request.change_uri(user="0123")
                request.headers["Subject"] = "for a"
                request.replace_body("for a", "text/plain")
            if (await request.relay_to(gateway)).ok:
                return
            request.restore_changes(saved)
    """
    kit = kit_for(tmp_path, invite_handler(body), gateways=TWO_GATEWAYS, users={"alice": "pw"})
    first = kit.request("INVITE", BOB, password="pw")[-1]
    assert (first.line, first.body) == ("INVITE sip:0123@192.0.2.50", b"for a")
    assert "main@" in first.header("From")
    second = kit.answer(first, 503)[-1]
    assert (second.line, second.body) == ("INVITE sip:bob@192.0.2.51:5070", b"")
    assert "alice@" in second.header("From")
    assert not second.header("Subject")
    assert not second.header("Proxy-Authorization")
    assert kit.answer(second, 200)[-1].line.startswith("200")


def test_selected_gateways_leave_out_one_that_is_down(tmp_path):
    body = """
        request.log("seen", names=[each.name for each in request.select_gateways("carriers")])
        asked = [("192.0.2.51", None, ""), ("192.0.2.51", 5070, "carriers")]
        asked += [("192.0.2.51", 5060, ""), ("192.0.2.51", None, "other"), ("192.0.2.9", None, "")]
        request.log("seen", names=[str(request.find_gateway(*each)) for each in asked])
        request.reply(404)
    """
    kit = kit_for(tmp_path, invite_handler(body), gateways=TWO_GATEWAYS)
    kit.gateway("a", up=False)
    kit.request("INVITE", BOB)
    assert [fields["names"] for fields in logged(kit)] == [["b"], ["b", "b", "None", "None", "None"]]


def test_undone_header_changes_move_to_one_target(tmp_path):
    body = """
        targets = [sipherd.Target("sip:192.0.2.7"), sipherd.Target("sip:192.0.2.8")]
        saved = request.save_changes()
        del request.headers["Subject"]
        request.headers.append("Accept", "b/b")
        request.restore_changes(saved, targets[0])
        request.relay(targets)
    """
    kit = kit_for(tmp_path, invite_handler(body))
    *_, changed, plain = kit.request("INVITE", BOB, headers={"Subject": "x", "Accept": "a/a"})
    assert b"Accept: a/a\r\nAccept: b/b\r\n" in changed.data
    assert (changed.data.count(b"Accept:"), plain.data.count(b"Accept:")) == (2, 1)
    assert (bool(changed.header("Subject")), plain.header("Subject")) == (False, "x")


def test_removed_routes_are_not_followed_or_forwarded(tmp_path):
    source = """
        @sipherd.on_every_request
        async def route(request):
            request.remove_routes()
            request.relay(request.lookup())
    """
    sent = kit_for(tmp_path, source).request("MESSAGE", BOB, headers={"Route": "<sip:192.0.2.9;lr>"})
    assert sent[-1].destination == BOBS_PHONE
    assert not sent[-1].header("Route")


def test_timeout_counts_from_the_answer_or_from_now(tmp_path):
    prepaid = """
        @sipherd.on_in_dialog
        async def top_up(request):
            request.dialog.set_timeout(100)
    """
    body = "request.create_dialog()\nrequest.dialog.set_timeout(30)\nrequest.relay(request.lookup())"
    kit = kit_for(tmp_path, invite_handler(body), prepaid, profiles=["caller"])
    invite = kit.request("INVITE", BOB)[-1]
    kit.answer(invite, 180)
    kit.advance(5)
    (answer,) = kit.answer(invite, 200)
    kit.follow_up(answer, "ACK")
    worker = kit.world.worker
    table = worker.dialog_tracker.store.table
    ((key, _),), _ = table.scan(0, 1_000_000)
    assert worker.dialog_tracker.get_dialog(key).record().next_check_at == worker.wall + 30
    kit.advance(10)
    kit.follow_up(answer, "INFO")
    record = worker.dialog_tracker.get_dialog(key).record()
    assert (record.timeout_at, record.lifetime_s) == (worker.wall + 100, 110)


@pytest.mark.parametrize("is_trying", [False, True])
def test_timeout_tells_whether_the_next_hop_responded_at_all(tmp_path, is_trying):
    body = """
        result = await request.relay(request.lookup(), timeout=5)
        request.log("seen", status=result.status, alive=result.had_response)
    """
    kit = kit_for(tmp_path, invite_handler(body))
    invite = kit.request("INVITE", BOB)[-1]
    if is_trying:
        kit.answer(invite, 100)
    kit.advance(6)
    assert logged(kit) == [{"status": 408, "alive": is_trying}]


@pytest.mark.parametrize(("statement", "status"), [("pass", "404"), ("request.discard_failures()", "500")])
def test_caller_gets_the_last_failure_once_earlier_ones_are_discarded(tmp_path, statement, status):
    body = f'await request.relay("sip:192.0.2.7")\n{statement}\nawait request.relay("sip:192.0.2.8")'
    kit = kit_for(tmp_path, invite_handler(body))
    second = kit.answer(kit.request("INVITE", BOB)[-1], 404)[-1]
    assert kit.answer(second, 500)[-1].line.startswith(status)


def test_register_that_was_challenged_is_not_saved(tmp_path):
    source = """
        @sipherd.on_request("REGISTER")
        async def register(request):
            request.challenge()
            request.log("seen", saved=request.save(), contacts=len(request.lookup(request.to_uri)))
    """
    kit = kit_for(tmp_path, source, users={"carol": "pw"})
    headers = {"Contact": "<sip:carol@192.0.2.9>"}
    carol = "sip:carol@example.com"
    kit.request("REGISTER", "sip:example.com", caller=carol, to=carol, headers=headers)
    assert logged(kit)[-1] == {"saved": False, "contacts": 0}


def test_result_that_is_stored_in_values_does_not_leak_its_request(tmp_path):
    source = """
        class Marker:
            alive = 0

            def __init__(self):
                Marker.alive += 1

            def __del__(self):
                Marker.alive -= 1

        @sipherd.on_request("INVITE")
        async def call(request):
            request.log("seen", alive=Marker.alive)
            request.values["marker"] = Marker()
            result = request.values["result"] = await request.relay(request.lookup())
            request.values["response"] = result.response
    """
    kit = kit_for(tmp_path, source)
    gc.disable()
    try:
        for _ in range(2):
            kit.answer(kit.request("INVITE", BOB)[-1], 486)
            kit.advance(200)
    finally:
        gc.enable()
    assert logged(kit) == [{"alive": 0}] * 2


@pytest.mark.parametrize(
    ("via", "contact", "expected"),
    [
        ("Phone.Example:5070", '"A, B" <sip:a@10.0.0.7:5062>;q=1', ("phone.example", 5070, 5062)),
        ("[2001:DB8::1]", "sip:a@10.0.0.7:5062;expires=9, <sip:b>", ("2001:db8::1", None, 5062)),
        ("192.0.2.1", "*", ("192.0.2.1", None, None)),
        ("192.0.2.1", "<sip:a@10.0.0.7:port>", ("192.0.2.1", None, None)),
        ("192.0.2.1", "<sip:a@10.0.0.7", ("192.0.2.1", None, None)),
    ],
)
def test_snapshot_has_the_via_and_contact_addresses(via, contact, expected):
    text = (
        f"OPTIONS sip:b SIP/2.0\r\nVia: SIP/2.0/UDP {via};branch=z9hG4bK1\r\nContact: {contact}\r\n"
        "From: <sip:a@b>;tag=1\r\nTo: <sip:b>\r\nCall-ID: 1\r\nCSeq: 1 OPTIONS\r\n\r\n"
    )
    message = snapshot_from_message(parse(text.encode()))
    port = message.contact_uri and message.contact_uri.port
    assert (message.via_host, message.via_port, port) == expected
