"""Tests for session timers (RFC 4028) with topology hiding and in B2BUA mode."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.dialog.timers.timer_negotiation import parse_session_timer, store_sent_sdp
from proxy.features.topology_hiding.session_timers import strip_timer_headers
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE, REQUIRE, ROUTE, SESSION_EXPIRES, SUPPORTED, VIA
from proxy.sip.headers import contact_uri
from tests.support.calls.bench import request
from tests.support.calls.call_messages import response
from tests.support.calls.flow import Flow
from tests.support.calls.policies import b2bua, relay_all, with_registrar
from tests.support.calls.world import World
from workers.settings.storage import DialogSettings

REQUESTS_TIMER = "Supported: timer|Session-Expires: 600"
SIDES = ("alice", "bob")


def set_up_call(directory: Path, world: str, answer: str, offer: str = "") -> Flow:
    """Set up a call from Alice, who requests a session timer, to Bob."""
    flow = Flow(directory)
    flow.run([f"world {world}"])
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run([f'invite alice bob headers="{REQUESTS_TIMER}" {offer}', "reply bob 183"])
    assert not flow.phones["alice"].received[-1].has(SESSION_EXPIRES)
    flow.run([f'reply bob 200 headers="{answer}"', "ack alice"])
    return flow


@pytest.mark.parametrize(
    "world",
    [
        *("policy=hide_topology", "policy=hide_call_id", "policy=hide_topology dialogs=99"),
        *("policy=hide_call_id dialogs=99", "policy=b2bua"),
    ],
)
def test_session_timer_is_end_to_end_without_b2bua(tmp_path, world):
    """Each leg has its own session timer only in B2BUA mode with dialog tracking."""
    answer = "Require: timer|Session-Expires: 600;refresher=uac"
    flow = set_up_call(tmp_path, world, answer)
    message, answered = flow.phones["bob"].last("INVITE"), flow.phones["alice"].final_response()
    assert (message.headers(SUPPORTED), message.headers(SESSION_EXPIRES)) == ([b"timer"], [b"600"])
    assert answered.headers(REQUIRE) == [b"timer"]
    assert answered.headers(SESSION_EXPIRES) == [b"600;refresher=uac"]
    flow.run([f'dialog alice UPDATE headers="{REQUESTS_TIMER}"'])
    assert flow.phones["bob"].last("UPDATE").headers(SESSION_EXPIRES) == [b"600"]


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        (f'headers="{REQUESTS_TIMER}"', "alice <- 200"),
        (f'headers="{REQUESTS_TIMER}|Content-Type: application/sdp" body=v=0', "bob <- UPDATE"),
        (f'headers="{REQUESTS_TIMER}|P-Asserted-Identity: <sip:carol@example.com>"', "bob <- UPDATE"),
        (f'headers="{REQUESTS_TIMER}|Remote-Party-ID: <sip:carol@example.com>"', "bob <- UPDATE"),
        ("", "bob <- UPDATE"),
    ],
)
def test_update_that_is_more_than_a_refresh_is_forwarded(tmp_path, more, expected):
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", "")
    assert flow.run([f"dialog alice UPDATE {more}"])[-1].startswith(expected)


def test_refresh_in_ended_call_gets_481(tmp_path):
    """The sender may have missed the BYE."""
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", "")
    flow.run(["end alice-2", "sweep"])
    assert flow.run([f'dialog alice UPDATE headers="{REQUESTS_TIMER}"'])[-1].startswith("alice <- 481")


def test_other_requests_do_not_affect_session_timer(tmp_path):
    answer = "Session-Expires: 600;refresher=uac"
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", answer)
    flow.run(["dialog alice INFO", "reply bob 200 INFO"])
    assert not flow.phones["bob"].last("INFO").has(SESSION_EXPIRES)
    assert not flow.phones["alice"].received[-1].has(SESSION_EXPIRES)
    assert flow.run(["wait 301", "sweep"])[-1].startswith("bob <- "), "Bob's session timer keeps running"


@pytest.mark.parametrize(("allow", "method"), [("", "INVITE"), ("Allow: INVITE, UPDATE|", "UPDATE")])
def test_refresh_by_proxy_does_not_change_session(tmp_path, allow, method):
    answer = f"{allow}Session-Expires: 600;refresher=uac"
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", answer, "body=v=0")
    flow.run(["wait 301", "sweep"])
    sent = flow.phones["bob"].received[-1]
    assert (sent.method, sent.body) == (method, b"v=0" if method == "INVITE" else b"")
    values = [sent.headers(header) for header in (SESSION_EXPIRES, SUPPORTED)]
    assert values == [[b"600;refresher=uac"], [b"timer"]]
    flow.run([f"reply bob 481 {method}", "wait 1"])
    assert f"({'ReINVITE ' * (not allow)}Ping Timeout" in flow.run(["calls"])[0]


@pytest.mark.parametrize(
    ("headers", "method"),
    [
        ("Session-Expires: 600|Supported: timer", b""),
        # a proxy has requested the timer for the UAC
        ("Session-Expires: 600|Supported: 100rel", b"INVITE"),
        ("Session-Expires: 600;refresher=uas|Supported: timer", b"INVITE"),
        ("Session-Expires: 600; Refresher=uas|Supported: TIMER|Allow: ACK, BYE, UPDATE", b"UPDATE"),
        ("Session-Expires: 600 ;refresher=uac|Supported: Timer", b""),
        ("Session-Expires: 600;refresher = uas|Supported: timer", b"INVITE"),
        ("Session-Expires: 600;refresher=uas;more|Supported: timer", b"INVITE"),
        ("Session-Expires: soon", None),
        ("Supported: timer", None),
    ],
)
def test_refresher_is_chosen_from_request(headers, method):
    timer = parse_session_timer(request(headers=headers), b"uas")
    assert (None if timer is None else timer.refresh_method) == method


@pytest.mark.parametrize(("refresher", "method"), [(b"uas", b""), (b"uac", b"INVITE")])
def test_response_may_set_refresher_without_supported_timer(refresher, method):
    """The UAS names the refresher, and the proxy is its UAC (RFC 4028 §9)."""
    line = b"Session-Expires: 600;refresher=%b\r\n" % refresher
    timer = parse_session_timer(response(200, routes=line), b"uac")
    assert timer is not None
    assert timer.refresh_method == method


def test_refresh_only_update_is_a_target_refresh(tmp_path):
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", "")
    flow.run([f'dialog alice UPDATE contact=sip:alice@192.0.2.1:5062 headers="{REQUESTS_TIMER}"'])
    assert flow.run(["dialog bob INFO"])[-1].startswith("192.0.2.1:5062 <- INFO")
    flow.run([f'dialog alice UPDATE contact=sip:alice@10.0.0.1 cseq=70 headers="{REQUESTS_TIMER}"'])
    assert flow.run(["dialog bob INFO"])[-1].startswith("alice <- INFO sip:alice@10.0.0.1 ")
    assert "caller_cseq=70 " in flow.run(["records"])[1]


def test_each_leg_gets_its_own_session_expires(tmp_path):
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", "Session-Expires: 900")
    flow.run(["show Session-Expires"])
    assert flow.run(["dialog bob UPDATE"])[-1].endswith(": 600;refresher=uas")
    assert flow.run(["dialog alice UPDATE"])[-1].endswith(": 900;refresher=uas")
    flow.run(['dialog bob INVITE headers="Supported: timer|Session-Expires: 800"'])
    flow.run(['reply alice 200 headers="Session-Expires: 500;refresher=uac"'])
    assert flow.run(["dialog bob UPDATE"])[-1].endswith(": 500;refresher=uac")
    assert flow.run(["dialog alice UPDATE"])[-1].endswith(": 800;refresher=uas")


@pytest.mark.parametrize(("requester", "other"), [("alice", "bob"), ("bob", "alice")])
def test_local_200_to_update_has_contact_of_other_party(tmp_path, requester, other):
    """The response is a target refresh for the sender of the UPDATE."""
    flow = Flow(tmp_path)
    one, two = "192.0.2.100:5060", "192.0.2.100:5070"
    flow.run([f"world policy=b2bua_keep_user dialogs=99 listeners={one},{two}"])
    flow.run(["registered alice 192.0.2.1:5060", f"registered bob 192.0.2.2:5060 to={two}"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    phone = flow.phones[requester]
    first_message = next(message for message in phone.received[1:] if message.has(CONTACT)).headers(CONTACT)
    flow.run([f'dialog {requester} UPDATE headers="{REQUESTS_TIMER}"'])
    assert phone.received[-1].headers(CONTACT) == first_message
    assert other.encode() in first_message[0]


def test_timer_headers_are_removed_between_legs():
    message = request(headers="x: 600|Session-Expires: 600|Min-SE: 90|Require: timer|Require: timer")
    assert list(strip_timer_headers(message).values()) == [None] * 5


@pytest.mark.parametrize(("value", "left"), [("timer", None), ("path, Timer, 100rel", b"path, 100rel")])
def test_other_supported_options_are_kept(value, left):
    assert list(strip_timer_headers(request(headers=f"Supported: {value}")).values()) == [left]


def test_target_refresh_behind_nat_survives_worker_crash(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world policy=hide_topology dialogs=99", "phone alice 203.0.113.8:5062"])
    flow.run(["registered bob 192.0.2.2:5060", "invite alice bob contact=sip:alice@10.0.0.9:5060"])
    flow.run(["reply bob 200", "ack alice", "dialog alice UPDATE contact=sip:alice@10.0.0.7:5070"])
    flow.run(["crash", "reply bob 200 UPDATE"])
    assert flow.run(["dialog bob INFO"])[-1].startswith("alice <- INFO sip:alice@10.0.0.7:5070 ")


def start_refresh(directory: Path, world: str, side: str, allow: str = "") -> Flow:
    """Set up a call in which `side` has a pending session refresh or ping from the proxy."""
    flow = Flow(directory)
    flow.run([f"world policy={world} dialogs=99"])
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    timer = f'headers="{allow}Session-Expires: 600;refresher=%s" body=v=0'
    flow.run([f"invite alice bob cseq=70 {timer % 'uas'}", f"reply bob 200 {timer % 'uac'}"])
    assert not flow.phones["alice"].final_response().has(REQUIRE), "Alice does not support session timers"
    flow.run(["ack alice", "wait 300", "sweep"])
    flow.run([f"reply {other} 200 {'UPDATE' if allow else 'INVITE'}" for other in {*SIDES} - {side}])
    return flow


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize(
    ("world", "method", "before"),
    [
        ("with_pings", "INVITE", "wait 0"),
        ("b2bua", "INVITE", "wait 0"),
        ("b2bua", "INVITE", "crash"),
        ("b2bua", "UPDATE", "wait 0"),
    ],
)
def test_2xx_to_proxy_refresh_updates_remote_target(tmp_path, side, world, method, before):
    """The ACK and all later requests go to the new Contact (RFC 3261 §12.2.1.2)."""
    flow = start_refresh(tmp_path, world, side, "Allow: UPDATE|" * (method == "UPDATE"))
    number = flow.phones[side].last(method).cseq
    answer = f"reply {side} 200 {method} contact=sip:new@192.0.2.9"
    sent = flow.run([before, "show CSeq", answer, f"retransmit {side} 200"])
    ack = f"192.0.2.9:5060 <- ACK sip:new@192.0.2.9 [vias 1, mf 70] | CSeq: {number} ACK"
    assert sent == [ack, ack] * (method == "INVITE")
    byes = {line.split()[0] for line in flow.run(["end alice-2", "sweep"])[1:]}
    assert byes == {*SIDES, "192.0.2.9:5060"} - {side}


@pytest.mark.parametrize(
    ("before", "response"),
    [
        ("wait 0", "488 contact=sip:new@192.0.2.9"),
        ("wait 0", "200 contact=sip:bob@10.0.0.2"),
        ("crash", '200 contact=sip:new@192.0.2.9 swap="z9hG4bK -> z9hG4bK0"'),
    ],
)
def test_failure_private_contact_or_foreign_branch_keeps_remote_target(tmp_path, before, response):
    flow = start_refresh(tmp_path, "with_pings", "bob")
    sent = flow.run([before, f"reply bob {response}", "end alice-2", "sweep"])
    assert [line.split()[2:4] for line in sent if line.startswith("bob")] == [
        [method, "sip:bob@192.0.2.2:5060"] for method in ("ACK", "BYE")
    ]


def test_retransmitted_2xx_does_not_undo_later_target_refresh(tmp_path):
    flow = start_refresh(tmp_path, "b2bua", "bob")
    flow.run(["reply bob 200 contact=sip:old@192.0.2.9"])
    flow.run([f'dialog bob UPDATE contact=sip:new@192.0.2.2:5060 headers="{REQUESTS_TIMER}"'])
    flow.run(["retransmit bob 200"])
    assert flow.run(["dialog alice INFO"])[-1].startswith("bob <- INFO sip:new@")


@pytest.mark.parametrize(("interval", "seconds"), [(100, 100), (0, 90)])
def test_2xx_to_proxy_refresh_may_shorten_session_interval(tmp_path, interval, seconds):
    """The minimum is 90 seconds (RFC 4028 §9); otherwise every sweep would send a refresh."""
    flow = start_refresh(tmp_path, "b2bua", "bob")
    flow.run([f'reply bob 200 headers="Session-Expires: {interval};refresher=uac"'])
    assert flow.run(["show Session-Expires", f"wait {seconds // 2 - 1}", "sweep"])[1:] == []
    assert flow.run(["wait 1", "sweep"])[-1].endswith(f"Session-Expires: {seconds};refresher=uac")


def test_huge_session_expires_does_not_break_call(tmp_path):
    """It is treated as one hour, like a malformed Expires (RFC 3261 §20.19)."""
    endless = "Session-Expires: " + "9" * 5_000
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", endless)
    sent = flow.run(["show Session-Expires", f'dialog alice UPDATE headers="{endless}"'])
    assert sent == ["alice <- 200 OK (UPDATE) | Session-Expires: 3600;refresher=uas"]


@pytest.mark.parametrize("dialogs", ["", "dialogs=99"])
def test_proxies_on_both_legs_stay_in_route_set_after_refresh(tmp_path, dialogs):
    flow = Flow(tmp_path)
    flow.run([f"world policy=hide_topology {dialogs}", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060"])
    alice, bob = flow.phones.values()
    alice_routes, bob_routes = ([b"<sip:192.0.2.%d;lr>" % n for n in pair] for pair in ((1, 6), (2, 7)))
    vias = [b"SIP/2.0/UDP 192.0.2.%d;branch=z9hG4bK%d" % (n, n) for n in (6, 8)]
    lines = [b"Via: " + via for via in vias] + [b"Record-Route: " + route for route in alice_routes]
    flow.run([f'invite alice bob headers="{b"|".join(lines).decode()}"'])
    lines = [b"Record-Route: " + route for route in bob_routes[::-1]]
    flow.run([f'reply bob 200 headers="{b"|".join(lines).decode()}"', "ack alice"])
    message, answer = bob.last("INVITE"), alice.final_response()
    assert (message.via_count, message.has(RECORD_ROUTE)) == (1, False)
    assert (answer.values(VIA)[1:], answer.values(RECORD_ROUTE)) == (vias, alice_routes)
    alice.routes = bob.routes = []  # their proxies have removed their Routes
    for requester, other, routes in ((alice, bob, bob_routes), (bob, alice, alice_routes), (alice, bob, bob_routes)):
        flow.run([f"dialog {requester.name} UPDATE", f"reply {other.name} 200 UPDATE"])
        assert other.last("UPDATE").values(ROUTE) == routes
        other.peer = contact_uri(other.last("UPDATE").header(CONTACT)).decode()


def test_policy_may_retry_reinvite_and_reply_with_own_contact(tmp_path):
    async def policy(call) -> None:
        if call.in_dialog and call.method == "INVITE":
            await call.relay()
            await call.relay()
            call.reply(200, headers={"Contact": "<sip:own@192.0.2.100>"})
        else:
            await b2bua(call)

    flow, settings = Flow(tmp_path), DialogSettings(enabled=True, capacity=16)
    flow._world = World(tmp_path, with_registrar(policy), dialogs=settings)
    flow.run(["phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060", "invite alice bob"])
    flow.run(["reply bob 200", "ack alice", "dialog alice INVITE"])
    assert flow.run(["reply bob 488"])[-1].startswith("bob <- INVITE")
    flow.run(["reply bob 488"])
    assert flow.phones["alice"].received[-1].headers(CONTACT) == [b"<sip:own@192.0.2.100>"]


def test_session_timer_stays_on_b2bua_leg_bridged_to_plain_call(tmp_path):
    flow = set_up_call(tmp_path, "policy=b2bua_to_bob dialogs=99", "Session-Expires: 900")
    options = 'body=media headers="Content-Type: application/sdp|Supported: timer|Session-Expires: %s"'
    alice, expected = flow.phones["alice"], [b"600;refresher=uas"]
    flow.run(["registered carol 192.0.2.3:5060"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {options % 300}", "wait 0"])
    assert alice.last("INVITE").headers(SESSION_EXPIRES) == expected
    flow.run([f"reply alice 200 {options % '600;refresher=uas'}", "wait 0"])
    flow.run([f"dialog alice UPDATE {options % 600}", "reply carol 200 UPDATE"])
    assert not flow.phones["carol"].last("UPDATE").has(SESSION_EXPIRES)
    flow.run([f"dialog carol UPDATE {options % 300}"])
    assert alice.last("UPDATE").headers(SESSION_EXPIRES) == expected
    flow.run([f"reply alice 200 UPDATE {options % '600;refresher=uas'}"])
    assert not flow.phones["carol"].received[-1].has(SESSION_EXPIRES)


def test_transferred_callee_keeps_its_own_session_expires(tmp_path):
    flow = set_up_call(tmp_path, "policy=b2bua_to_bob dialogs=99", "Session-Expires: 900")
    flow.run(["registered carol 192.0.2.3:5060"])
    flow.run(['dialog alice REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run(['reply carol 200 body=media headers="Content-Type: application/sdp"', "wait 0"])
    assert flow.phones["bob"].last("INVITE").headers(SESSION_EXPIRES) == [b"900;refresher=uas"]
    headers = "Content-Type: application/sdp|Session-Expires: 800;refresher=uas"
    flow.run([f'reply bob 200 body=media headers="{headers}"', "wait 0", "dialog carol UPDATE"])
    assert flow.phones["bob"].last("UPDATE").headers(SESSION_EXPIRES) == [b"800;refresher=uas"]


def test_spiralled_call_may_keep_call_id_generated_by_proxy(tmp_path):
    async def policy(call) -> None:
        call.hide_topology(call_id=call.uri.user == "bob")
        await relay_all(call)

    flow, settings = Flow(tmp_path), DialogSettings(enabled=True, capacity=16)
    flow._world = World(tmp_path, with_registrar(policy), dialogs=settings)
    for number, name in enumerate(("alice", "bob", "carol"), 1):
        flow.run([f"registered {name} 192.0.2.{number}:5060"])
    flow.run(["invite alice bob"])
    call_id = flow.phones["bob"].last("INVITE").call_id.decode()
    flow.run([f'invite bob carol call_id={call_id} from="<sip:alice@example.com>;tag=alice2"'])
    flow.run(["reply carol 200", "ack bob", "bye carol"])
    assert flow.phones["bob"].last("BYE").call_id.decode() == call_id


@pytest.mark.parametrize("size", [0, MAX_DIALOG_SDP_BYTES, MAX_DIALOG_SDP_BYTES + 1])
def test_last_sdp_sent_is_stored_for_refresh_if_it_fits(tmp_path, size):
    """An oversized SDP clears the stored one, which is no longer valid."""
    flow = set_up_call(tmp_path, "policy=b2bua dialogs=99", "", "body=v=0")
    call = flow.world.worker.dialog_tracker.get_dialog(b"alice-2\0alice2")
    store_sent_sdp(call.find_party(b"bob"), b"x" * size)
    assert len(call.record().caller.sdp) == {0: 3, MAX_DIALOG_SDP_BYTES: size}.get(size, 0)
