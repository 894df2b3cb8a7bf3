"""Tests for stateless forwarding of messages without a transaction (RFC 3261 §16.11)."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.limits.bounds import MAX_SPIRALS
from proxy.sip.address import Address
from sipherd.testing.fake_worker import START_UNIX_TIME_MS, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import CALLER, records, register_target, request, with_policy, world
from tests.support.calls.flow import Flow
from tests.support.features.gateway_calls import callee_sends

LISTENERS = ("192.0.2.100:5060", "198.51.100.1:5060")
BOB = "sip:bob@198.51.100.2:5060"
BEHIND_NAT = {"Contact": "<sip:bob@10.0.0.7>"}
SPIRAL_VIAS = [f"192.0.2.100;branch=z9hG4bK{number}" for number in range(MAX_SPIRALS + 1)]


def kit_of(directory: Path, profiles: list[str] | None = None) -> PolicyKit:
    """Return a record-routing `PolicyKit` that reaches Bob through its second listener."""
    policy = "request.record_route()\nrequest.relay()"
    return with_policy(directory, policy, listeners=LISTENERS, profiles=profiles)


@pytest.mark.parametrize("crashes", [False, True])
def test_in_dialog_requests_reach_nated_callee_on_second_listener(tmp_path, crashes):
    kit = kit_of(tmp_path)
    invite = kit.request("INVITE", BOB)[-1]
    if crashes:
        kit.world.start_worker()
    (answer,) = kit.answer(invite, 200, headers=BEHIND_NAT)
    sent = kit.follow_up(answer, "ACK") + kit.follow_up(answer, "BYE")
    assert [(datagram.to, datagram.listener) for datagram in sent] == [(invite.to, 1)] * 2


@pytest.mark.parametrize(
    ("method", "status", "profiles", "is_changed"),
    [
        ("UPDATE", 200, None, True),
        ("UPDATE", 200, [], False),  # the dialog record stores the address
        ("UPDATE", 302, None, False),
        ("OPTIONS", 200, None, False),
    ],
)
def test_stateless_response_contact_is_fixed_only_on_target_refresh(tmp_path, method, status, profiles, is_changed):
    kit = kit_of(tmp_path, profiles)
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    datagram = kit.follow_up(answer, method)[-1]
    datagram.data = datagram.data.replace(b"Record-Route", b"Unrecorded")
    kit.world.start_worker()
    (answer,) = kit.answer(datagram, status, headers=BEHIND_NAT)
    assert (answer.header("Contact") != BEHIND_NAT["Contact"]) == is_changed


@pytest.mark.parametrize("profiles", [None, []])
def test_stateful_contact_fix_applies_only_to_untracked_calls(tmp_path, profiles):
    kit = kit_of(tmp_path, profiles)
    invite = kit.request("INVITE", BOB)[-1]
    (answer,) = kit.answer(invite, 200)
    (answer,) = kit.answer(kit.follow_up(answer, "UPDATE")[-1], 200, headers=BEHIND_NAT)
    (update,) = callee_sends(kit, invite, "UPDATE", 1, "Contact: <sip:bob@10.0.0.7>\n")
    changed = [datagram.header("Contact") != BEHIND_NAT["Contact"] for datagram in (answer, update)]
    assert changed == [profiles is None] * 2


@pytest.mark.parametrize(
    ("vias", "headers", "is_forwarded"), [([], "", True), (SPIRAL_VIAS, "", False), ([], "Max-Breadth: 0", False)]
)
def test_ack_to_cached_address_obeys_spiral_and_breadth_limits(tmp_path, vias, headers, is_forwarded):
    node = world(tmp_path)
    cookie = node.worker.branch_and_route_signer.sign_record_route(b"c1", b"a").decode()
    route, via = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>", "192.0.2.1;branch=z9hG4bKb"
    assert node.deliver(request("ACK", headers=route, to_tag="b").data, CALLER)
    ack = request("ACK", headers=f"{route}|{headers}", vias=(via, *vias), to_tag="b")
    assert len(node.deliver(ack.data, CALLER)) == is_forwarded


@pytest.mark.parametrize(("more", "listeners"), [(["[2001:db8::100]:5060"], [1]), ([], [])])
def test_ack_to_cached_address_uses_listener_of_its_family(tmp_path, more, listeners):
    node = world(tmp_path, LISTENERS[0], *more)
    cookie = node.worker.branch_and_route_signer.sign_record_route(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    ack = request("ACK", "sip:bob@[2001:db8::2]", route, to_tag="b").data
    assert [[datagram.listener for datagram in node.deliver(ack, CALLER)] for _ in range(2)] == [listeners] * 2


@pytest.mark.parametrize("paths", [("", ""), ("<sip:192.0.2.70;lr>", "<sip:192.0.2.71;lr>")])
def test_cancel_after_crash_has_right_branch_for_identical_contacts(tmp_path, paths):
    node = world(tmp_path)
    for number, path in enumerate(paths):
        bob = ScriptedPhone("bob", address("192.0.2.70:5060" if path else f"203.0.113.{number}:4000"))
        contact = f'<sip:bob@10.0.0.7>;+sip.instance="<urn:uuid:{number}>";reg-id=1'
        headers = f"Supported: path|Path: {path}" if path else ""
        node.deliver(bob.register(contact=contact, call_id=str(number), headers=headers), bob.at)
    _, *invites = node.deliver(request(uri="sip:bob@example.com").data, CALLER)
    node.start_worker()
    cancels = node.deliver(request("CANCEL", uri="sip:bob@example.com").data, CALLER)
    before, after = ({datagram.to: datagram.message.branch for datagram in sent} for sent in (invites, cancels))
    assert (len(before), before) == (2, after)


def test_ack_for_local_response_is_absorbed(tmp_path):
    node = world(tmp_path)
    cookie = node.worker.branch_and_route_signer.sign_record_route(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    tags = "b", node.worker.branch_and_route_signer.local_to_tag(request()).decode()
    sent = [node.deliver(request("ACK", headers=route, to_tag=tag).data, CALLER) for tag in tags]
    assert [len(datagrams) for datagrams in sent] == [1, 0]


def test_ack_to_host_name_carries_max_breadth(tmp_path):
    node = world(tmp_path)
    node.names = {b"pc.example.org": (address("192.0.2.7:5060"),)}
    bob = ScriptedPhone("bob", address("192.0.2.7:5060"))
    for user in ("one", "two"):
        node.deliver(bob.register(contact=f"<sip:{user}@pc.example.org>"), bob.at)
    sent = node.deliver(request("ACK", uri="sip:bob@example.com").data, CALLER)
    assert [datagram.header("Max-Breadth") for datagram in sent] == ["30", "30"]


def test_cancel_after_crash_reaches_all_branches_within_max_breadth(tmp_path):
    node = world(tmp_path)
    for host in (2, 3, 4):
        register_target(node, f"sip:bob@192.0.2.{host}:5060")
    sent = []
    for method in ("INVITE", "CANCEL"):
        message = request(method, "sip:bob@example.com", "Max-Breadth: 3")
        sent.append({datagram.to: datagram.message.branch for datagram in node.deliver(message.data, CALLER)[-3:]})
        node.start_worker()
    assert (len(sent[0]), sent[0]) == (3, sent[1])


def test_response_after_crash_goes_to_previous_hop_and_updates_dialog(tmp_path):
    kit = kit_of(tmp_path, [])
    vias = "192.0.2.1;branch=z9hG4bKa", "192.0.2.9;branch=z9hG4bKb"
    invite = kit.receive(request("INVITE", BOB, "Contact: <sip:a@192.0.2.9>", vias).data)[-1]
    kit.world.start_worker()
    kit.world.wait(0.25)
    assert [datagram.to for datagram in kit.answer(invite, 200)] == [CALLER]
    (record,) = records(kit.world.dialog_table)
    assert (record.callees[0].socket, record.answered_ms) == (LISTENERS[1].encode(), START_UNIX_TIME_MS + 250)


def test_stateless_cancel_skips_phone_that_does_not_allow_invite(tmp_path):
    node, bob = world(tmp_path, *LISTENERS), ScriptedPhone("bob", address("192.0.2.2:5060"))
    node.deliver(bob.register(headers="Allow: MESSAGE"), bob.at)
    cancel = request("CANCEL", uri="sip:bob@example.com").data
    (sent,) = node.deliver(cancel, address("192.0.2.1:40001"), 1)
    assert (sent.message.status, sent.to, sent.listener) == (481, CALLER, 1)


@pytest.mark.parametrize("host", [b"192.0.2.7", b"192.0.2.8"])
def test_any_registered_phone_of_user_may_cancel_external_call(tmp_path, host):
    node = world(tmp_path)
    for at in ("192.0.2.7:5060", "192.0.2.8:5060"):
        node.deliver(ScriptedPhone("alice", address(at)).register(call_id=at, headers="Allow: INVITE"), address(at))
    cancel = request("CANCEL", uri="sip:eve@198.51.100.9").data
    assert [datagram.line[:6] for datagram in node.deliver(cancel, Address.parse(host, 5060))] == ["CANCEL"]


@pytest.mark.parametrize("status", [180, 200])
def test_late_2xx_from_transfer_target_after_crash_gets_ack_and_bye(tmp_path, status):
    """The server is the UAC (RFC 3261 §13.2.2.4) and gets the 2xx through its own address."""
    flow = Flow(tmp_path)
    flow.run(["world dialogs=100", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["registered carol 192.0.2.3:5060", "registered late 192.0.2.4:5060 user=carol"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    with_sdp = 'headers="Content-Type: application/sdp" body=sound'
    flow.run([f"reply carol 200 {with_sdp}", "wait 0", f"reply alice 200 {with_sdp}", "crash"])
    methods = []
    for name in ("late", "late", "carol"):
        response = flow.phones[name].reply(status, "INVITE")
        for sent in flow.world.deliver(response, flow.phones[name].at):
            is_looped = sent.to != flow.phones[name].at
            methods += [each.line[:3] for each in (flow.world.deliver(sent.data, sent.to) if is_looped else [sent])]
    assert methods == ["ACK", "BYE", "ACK", "ACK"] * (status == 200)
    assert flow.run(["dialog carol INFO"])[0].startswith("alice <- INFO")


HIDING_POLICY = "request.hide_topology(call_id=True)\nrequest.relay()"


def test_cancel_keeps_hidden_call_id_after_policy_stops_hiding(tmp_path):
    kit = with_policy(tmp_path, HIDING_POLICY, profiles=[])
    kit.register("sip:alice@example.com", "sip:alice@192.0.2.1:5060")
    invite = kit.request("INVITE", BOB)[-1]
    kit.answer(invite, 180)
    kit.world.start_worker()
    # the new worker has a different policy
    kit.world.worker.features[TopologyHiding].policy_uses_topology_hiding = False
    assert [datagram.header("Call-ID") for datagram in kit.hang_up()] == [invite.header("Call-ID")]


def test_reinvite_in_topology_hidden_call_is_cancelled_after_crash(tmp_path):
    kit = with_policy(tmp_path, HIDING_POLICY)
    invite = kit.request("INVITE", BOB)[-1]
    kit.follow_up(kit.answer(invite, 200)[-1], "ACK")
    again = callee_sends(kit, invite, "INVITE", 1)[-1]
    kit.world.start_worker()
    (cancel,) = kit.hang_up()
    assert (cancel.to, cancel.message.branch) == (again.to, again.message.branch)


def test_rewritten_contact_reaches_phone_outside_dialog(tmp_path):
    kit = with_policy(tmp_path, HIDING_POLICY)
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    (sent,) = kit.request("OPTIONS", str(answer.header("Contact")).strip("<>"))
    assert str(sent) == f"198.51.100.2:5060 OPTIONS {BOB}"


@pytest.mark.parametrize("first", ["record_route()", "hide_topology(call_id=True)"])
@pytest.mark.parametrize(("method", "seconds"), [("INVITE", 33), ("MESSAGE", 5)])
@pytest.mark.parametrize("status", [300, 503])
def test_late_failure_from_abandoned_address_is_dropped(tmp_path, first, method, seconds, status):
    """The request has failed over to the next address, whose response is the only one forwarded."""
    names = {"gw.example.net": ["192.0.2.50:5060", "192.0.2.51:5060"]}
    kit = with_policy(tmp_path, f"request.{first}\nrequest.relay()", names=names, profiles=[])
    slow, second = kit.request(method, "sip:1@gw.example.net")[-1], kit.advance(4.1)[-1]
    kit.answer(second, 180), kit.advance(seconds - 4)
    assert kit.answer(slow, status) == []
    assert [datagram.line for datagram in kit.answer(second, 200)] == ["200 Answer"]
    assert kit.answer(slow, status) == []
    assert (kit.count("core:drop_replies"), kit.world.dialog_table.count_early_and_active()[1]) == (2, seconds > 5)


def test_topology_hidden_call_keeps_listener_of_each_party(tmp_path):
    kit = with_policy(tmp_path, HIDING_POLICY, listeners=LISTENERS)
    invite = kit.request("INVITE", "sip:bob@192.0.2.2", source="198.51.100.2:5060", listener=1)[-1]
    (answer,) = kit.answer(invite, 200)
    (info,) = kit.follow_up(answer, "UPDATE", listener=1)
    observed = info.header("Contact"), info.listener, kit.answer(info, 200)[0].listener
    assert observed == (None, 0, 1)


def test_host_name_in_dialog_route_is_resolved_once(tmp_path):
    """No extra lookup checks whether the name is local."""
    node, queries = world(tmp_path), []
    node.worker.next_hop_resolver = lambda *arguments: queries.append(arguments[0])
    cookie = node.worker.branch_and_route_signer.sign_record_route(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>, <sip:edge.example.org;lr>"
    node.deliver(request("BYE", headers=route, to_tag="b").data, CALLER)
    node.wait(10)
    assert queries == [b"edge.example.org"]


def test_unforwarded_ack_does_not_confirm_dialog(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200"])
    answered = flow.run(["calls"])
    assert flow.run(['ack alice swap="Max-Forwards: 70 -> Max-Forwards: 0"', "calls"]) == answered
    assert flow.run(["ack alice", "calls"])[1:] != answered
