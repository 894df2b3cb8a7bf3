"""Tests for topology hiding between two networks: each party sees only its local listener."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.sip.header_ids import CONTACT, RECORD_ROUTE, ROUTE
from proxy.sip.headers import contact_uri
from tests.support.calls.flow import Flow

LISTENERS = "listeners=10.0.0.5:5060,198.51.100.5:5060=203.0.113.5:5060"


@pytest.mark.parametrize("before", [[], ["crash"]])
@pytest.mark.parametrize("dialogs", ["", "dialogs=99"])
@pytest.mark.parametrize("policy", ["hide_topology", "hide_call_id", "hide_in_user_part"])
def test_each_party_sees_only_proxy_address_of_its_own_network(
    tmp_path: Path, policy: str, dialogs: str, before: list[str]
) -> None:
    flow = Flow(tmp_path)
    flow.run([f"world {LISTENERS} policy={policy} {dialogs}"])
    flow.run(["registered alice 10.0.0.9:5060"])
    flow.run(["phone carrier 198.51.100.50:5060 to=198.51.100.5:5060"])
    inside, outside = "alice@10.0.0.9:5060", "carrier@198.51.100.50:5060"
    for command, expected in (
        ("request alice INVITE sip:49301@198.51.100.50", "carrier <- INVITE sip:49301@"),
        ("reply carrier 200", "alice <- 200"),
        ("ack alice", f"carrier <- ACK sip:{outside} "),
        ("dialog carrier INFO", f"alice <- INFO sip:{inside} "),
        ("reply alice 200 INFO", "carrier <- 200"),
        ("dialog alice INFO", f"carrier <- INFO sip:{outside} "),
        ("reply carrier 200 INFO", "alice <- 200"),
        ("bye carrier", f"alice <- BYE sip:{inside} "),
    ):
        flow.run(before)
        line = flow.run([command])[-1]
        assert line.startswith(expected), command
        assert line.endswith("10.0.0.5:5060" if line.startswith("alice") else "198.51.100.5:5060")
    for name, network in (("alice", b"10.0.0.5"), ("carrier", b"203.0.113.5")):
        other = b"203.0.113.5" if name == "alice" else b"10.0.0."
        messages = [message for message in flow.phones[name].received if message.method != "REGISTER"]
        assert not [message for message in messages if other in message.data]
        assert [message for message in messages if network in message.data]


@pytest.mark.parametrize(
    ("options", "routes"),
    [
        ("", [b"<sip:192.0.2.2:5060;lr>"]),
        ("Record-Route: <sip:p@192.0.2.2;lr>, <sip:q@10.0.0.1;lr>", [b"<sip:p@192.0.2.2;lr>", b"<sip:q@10.0.0.1;lr>"]),
    ],
)
def test_callee_behind_proxy_stays_reachable_after_target_refresh(
    tmp_path: Path, options: str, routes: list[bytes]
) -> None:
    """No dialog record has the route, and the caller's Contact was built before it was known."""
    flow, alice_routes = Flow(tmp_path), [b"<sip:192.0.2.1;lr>", b"<sip:10.0.0.9;lr>"]
    flow.run(["world policy=hide_topology", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run([f'invite alice bob headers="Record-Route: {b",".join(alice_routes).decode()}"'])
    flow.run(["reply bob 200", "ack alice"])
    vias = "SIP/2.0/UDP 192.0.2.2:5060;branch=z9hG4bKp, SIP/2.0/UDP 10.0.0.2;branch=z9hG4bKb"
    flow.run([f'dialog bob INVITE contact=sip:bob@10.0.0.2 via="{vias}" headers="{options}"'])
    alice = flow.phones["alice"]
    alice.peer = contact_uri(alice.last("INVITE").headers(CONTACT)[0]).decode()
    alice.routes = []  # the caller's proxies have removed their Routes
    flow.run(["reply alice 200", "ack bob", "dialog alice INFO"])
    message = flow.phones["bob"].last("INFO")
    assert (message.request_uri, message.values(ROUTE)) == (b"sip:bob@10.0.0.2", routes)
    moved = contact_uri(flow.phones["bob"].final_response().header(CONTACT)).decode()
    flow.run([f"dialog bob INFO uri={moved}"])
    assert alice.last("INFO").values(ROUTE) == alice_routes


def hidden_call(directory: Path, world: str) -> Flow:
    flow = Flow(directory)
    flow.run([f"world policy={world}", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "invite alice bob", "reply bob 200", "ack alice"])
    return flow


@pytest.mark.parametrize("world", ["hide_topology", "b2bua dialogs=99"])
def test_unusual_message_leaks_no_topology(tmp_path: Path, world: str) -> None:
    """The message has leading empty lines, trailing bytes, two Contacts and extra Routes."""
    flow = hidden_call(tmp_path, world)
    alice, bob = flow.phones["alice"], flow.phones["bob"]
    lines = "Route: <sip:192.0.2.77;lr>|Route: <sip:192.0.2.78;lr>|Contact: <sip:alice@192.0.2.1:5070>"
    flow.deliver(alice, b"\r\n" + alice.in_dialog("INFO", headers=lines, body="1") + b"192.0.2.1:")
    message = bob.last("INFO")
    assert (message.request_uri, message.values(ROUTE)) == (b"sip:bob@192.0.2.2:5060", [])
    assert b"192.0.2.1:" not in message.data
    flow.deliver(bob, b"\r\n" + bob.reply(200, "INFO", body="2") + b"192.0.2.2")
    answer = alice.received[-1].data
    assert (answer[:11], answer[-5:]) == (b"SIP/2.0 200", b"\r\n\r\n2")


@pytest.mark.parametrize(
    ("world", "swap"), [("hide_topology", "th=2 -> th=1"), ("hide_topology dialogs=99", "192.0.2.100 -> 192.0.2.77")]
)
def test_tampered_contact_is_not_routed(tmp_path: Path, world: str, swap: str) -> None:
    flow = hidden_call(tmp_path, world)
    assert not [line for line in flow.run([f'dialog alice INFO swap="{swap}"']) if "bob@" in line]


def test_local_rejection_has_no_contact(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "b2bua dialogs=99")
    flow.run(['dialog alice INVITE headers="Session-Expires: 1"'])
    rejection = flow.phones["alice"].received[-1]
    assert (rejection.status, rejection.has(CONTACT)) == (422, False)


@pytest.mark.parametrize("status", [180, 300])
def test_target_refresh_takes_effect_only_on_2xx(tmp_path: Path, status: int) -> None:
    flow = hidden_call(tmp_path, "hide_topology dialogs=99")
    flow.run(["dialog alice INVITE contact=sip:new@192.0.2.9", "crash", f"reply bob {status}"])
    assert flow.run(["dialog bob INFO"])[-1].startswith("alice <- INFO")


def test_redirect_keeps_its_contact_and_has_no_record_route(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "hide_topology")
    flow.run(["registered desk 192.0.2.3:5060 user=bob"])
    flow.run(['invite alice bob headers="Max-Breadth: 8|Record-Route: <sip:192.0.2.1;lr>"'])
    assert flow.phones["bob"].last("INVITE").named(b"Max-Breadth") == [b"4"]
    flow.run(["reply desk 486", "reply bob 300 contact=sip:carol@example.com"])
    redirect = flow.phones["alice"].final_response()
    assert (redirect.values(CONTACT), redirect.has(RECORD_ROUTE)) == ([b"<sip:carol@example.com>"], False)


def test_each_join_header_is_translated_for_its_receiver(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "hide_call_id dialogs=99")
    alice, bob = flow.phones.values()
    other, call = "other;to-tag=1;from-tag=2", "%s;to-tag=alice1;from-tag=bob"
    lines = f"Join: {other}|Join: {call % bob.call_id}"
    flow.run([f'request bob INVITE {bob.peer} headers="{lines}"'])
    assert alice.last("INVITE").named(b"Join") == [other.encode(), (call % "alice-1").encode()]


def test_caller_may_reuse_call_id_generated_by_proxy(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "hide_call_id")
    alice, bob = flow.phones.values()
    flow.run([f"invite alice bob call_id={bob.call_id}", "reply bob 200", "ack alice", "bye alice"])
    assert bob.last("BYE").call_id == bob.last("INVITE").call_id != alice.call_id.encode()


def test_target_refresh_in_second_call_with_same_key_survives_crash(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "hide_topology dialogs=99")
    names = 'call_id=alice-1 from="<sip:alice@example.com>;tag=alice1"'
    flow.run([f"invite alice bob {names}", "reply bob 200 tag=second", "ack alice"])
    flow.run(["dialog alice UPDATE contact=sip:new@192.0.2.1", "crash", "reply bob 200 UPDATE"])
    assert flow.run(["dialog bob INFO"])[-1].startswith("alice <- INFO sip:new@")


def test_replaces_must_match_both_tags(tmp_path: Path) -> None:
    flow = hidden_call(tmp_path, "hide_topology dialogs=99")
    replaces = "Replaces: alice-1;to-tag=%s;from-tag=alice1"
    for tag in ("guessed", "bob"):
        sent = flow.run([f'request alice INVITE {flow.phones["alice"].peer} headers="{replaces % tag}"'])
        assert sent[-1].startswith("bob <- INVITE") == (tag == "bob")


@pytest.mark.parametrize("first", [0, 26, 123_456])
def test_b2bua_cseq_starts_at_1_for_any_initial_value(tmp_path: Path, first: int) -> None:
    """RFC 3261 §8.1.1.5 allows CSeq 0. Each party gets responses with its own CSeq."""
    flow = Flow(tmp_path)
    flow.run(["world policy=b2bua dialogs=99", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", f"invite alice bob cseq={first}", "reply bob 200"])
    flow.run(["ack alice", f"dialog bob INFO cseq={first}", "reply alice 200 INFO"])
    alice, bob = flow.phones.values()
    assert [bob.last("INVITE").cseq, bob.last("ACK").cseq, alice.last("INFO").cseq] == [1, 1, 1]
    assert (alice.final_response().cseq, bob.received[-1].cseq) == (first, first)


@pytest.mark.parametrize(("side", "other"), [("alice", "bob"), ("bob", "alice")])
def test_request_with_cseq_too_low_to_map_is_rejected(tmp_path: Path, side, other) -> None:
    """The other leg would get a negative CSeq (RFC 3261 §12.2.2)."""
    flow = Flow(tmp_path)
    flow.run(["world policy=b2bua dialogs=99", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "invite alice bob cseq=70", "reply bob 200"])
    flow.run(["ack alice", "dialog bob INFO cseq=70"])
    assert flow.run([f"dialog {side} INFO cseq=69"])[-1].startswith(f"{other} <- INFO")
    assert flow.run([f"dialog {side} INFO cseq=68"])[-1].startswith(f"{side} <- 500")
    assert flow.phones[side].received[-1].cseq == 68
