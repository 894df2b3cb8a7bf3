"""What belongs to no transaction goes where it would have gone with one (RFC 3261 §16.11)."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.limits.bounds import SPIRALS
from proxy.sip.address import Address
from tests.scenarios.flow import Flow
from tests.scenarios.telephone import Telephone
from tests.unit.gateways.test_logins import by_callee
from tests.unit.routing.bench import CALLER, registered, request, with_policy, world
from tests.unit.routing.test_tracked_calls import records
from workers.testing.fake_worker import WALL_MS, address
from workers.testing.policy_kit import PolicyKit

OURS = ("192.0.2.100:5060", "198.51.100.1:5060")
BOB = "sip:bob@198.51.100.2:5060"
BEHIND_NAT = {"Contact": "<sip:bob@10.0.0.7>"}
WANDERED = [f"192.0.2.100;branch=z9hG4bK{number}" for number in range(SPIRALS + 1)]


def kit_of(folder: Path, profiles: list[str] | None = None) -> PolicyKit:
    """Bob is on the side of the second listener."""
    policy = "request.record_route()\nrequest.relay()"
    return with_policy(folder, policy, listeners=OURS, profiles=profiles)


@pytest.mark.parametrize("dies", [False, True])
def test_a_caller_learns_where_a_callee_behind_a_nat_and_another_listener_is(tmp_path, dies):
    kit = kit_of(tmp_path)
    invite = kit.request("INVITE", BOB)[-1]
    if dies:
        kit.world.start_worker()
    (answer,) = kit.answer(invite, 200, headers=BEHIND_NAT)
    sent = kit.follow_up(answer, "ACK") + kit.follow_up(answer, "BYE")
    assert [(each.to, each.listener) for each in sent] == [(invite.to, 1)] * 2


@pytest.mark.parametrize(
    ("method", "status", "profiles", "is_changed"),
    [
        ("UPDATE", 200, None, True),
        ("UPDATE", 200, [], False),  # the record of the call knows it
        ("UPDATE", 302, None, False),
        ("OPTIONS", 200, None, False),
    ],
)
def test_a_contact_within_a_call_is_changed_where_it_is_the_new_target(
    tmp_path, method, status, profiles, is_changed
):
    kit = kit_of(tmp_path, profiles)
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    asked = kit.follow_up(answer, method)[-1]
    asked.data = asked.data.replace(b"Record-Route", b"Unrecorded")
    kit.world.start_worker()
    (answer,) = kit.answer(asked, status, headers=BEHIND_NAT)
    assert (answer.header("Contact") != BEHIND_NAT["Contact"]) == is_changed


@pytest.mark.parametrize("profiles", [None, []])
def test_a_worker_that_lives_changes_it_for_calls_without_a_record_alone(tmp_path, profiles):
    kit = kit_of(tmp_path, profiles)
    invite = kit.request("INVITE", BOB)[-1]
    (answer,) = kit.answer(invite, 200)
    (answer,) = kit.answer(kit.follow_up(answer, "UPDATE")[-1], 200, headers=BEHIND_NAT)
    (update,) = by_callee(kit, invite, "UPDATE", 1, "Contact: <sip:bob@10.0.0.7>\n")
    changed = [each.header("Contact") != BEHIND_NAT["Contact"] for each in (answer, update)]
    assert changed == [profiles is None] * 2


@pytest.mark.parametrize(
    ("vias", "headers", "goes"),
    [([], "", True), (WANDERED, "", False), ([], "Max-Breadth: 0", False)],
)
def test_an_ack_to_a_known_address_has_its_bounds_as_well(tmp_path, vias, headers, goes):
    here = world(tmp_path)
    cookie = here.worker.signer.route_cookie(b"c1", b"a").decode()
    route, via = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>", "192.0.2.1;branch=z9hG4bKb"
    assert here.deliver(request("ACK", headers=route, to_tag="b").data, CALLER)
    ack = request("ACK", headers=f"{route}|{headers}", vias=(via, *vias), to_tag="b")
    assert len(here.deliver(ack.data, CALLER)) == goes


@pytest.mark.parametrize(("more", "ways"), [(["[2001:db8::100]:5060"], [1]), ([], [])])
def test_an_ack_to_a_known_address_leaves_by_a_listener_of_its_family(tmp_path, more, ways):
    here = world(tmp_path, OURS[0], *more)
    cookie = here.worker.signer.route_cookie(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    ack = request("ACK", "sip:bob@[2001:db8::2]", route, to_tag="b").data
    assert [[one.listener for one in here.deliver(ack, CALLER)] for _ in range(2)] == [ways] * 2


@pytest.mark.parametrize("paths", [("", ""), ("<sip:192.0.2.70;lr>", "<sip:192.0.2.71;lr>")])
def test_phones_with_the_same_contact_know_a_cancel_after_a_death_by_its_branch(tmp_path, paths):
    here = world(tmp_path)
    for number, path in enumerate(paths):
        bob = Telephone("bob", address("192.0.2.70:5060" if path else f"203.0.113.{number}:4000"))
        contact = f'<sip:bob@10.0.0.7>;+sip.instance="<urn:uuid:{number}>";reg-id=1'
        headers = f"Supported: path|Path: {path}" if path else ""
        here.deliver(bob.register(contact=contact, call_id=str(number), headers=headers), bob.at)
    _, *invites = here.deliver(request(uri="sip:bob@example.com").data, CALLER)
    here.start_worker()
    cancels = here.deliver(request("CANCEL", uri="sip:bob@example.com").data, CALLER)
    before, after = ({one.to: one.message.branch for one in sent} for sent in (invites, cancels))
    assert (len(before), before) == (2, after)


def test_the_ack_of_an_answer_of_ours_within_a_call_ends_here(tmp_path):
    here = world(tmp_path)
    cookie = here.worker.signer.route_cookie(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    tags = "b", here.worker.signer.own_tag(request()).decode()
    sent = [here.deliver(request("ACK", headers=route, to_tag=tag).data, CALLER) for tag in tags]
    assert [len(each) for each in sent] == [1, 0]


def test_an_ack_to_a_name_says_its_breadth(tmp_path):
    here = world(tmp_path)
    here.names = {b"pc.example.org": (address("192.0.2.7:5060"),)}
    bob = Telephone("bob", address("192.0.2.7:5060"))
    for user in ("one", "two"):
        here.deliver(bob.register(contact=f"<sip:{user}@pc.example.org>"), bob.at)
    sent = here.deliver(request("ACK", uri="sip:bob@example.com").data, CALLER)
    assert [each.header("Max-Breadth") for each in sent] == ["30", "30"]


def test_each_phone_knows_a_cancel_after_a_death_while_there_is_breadth_for_it(tmp_path):
    here = world(tmp_path)
    for host in (2, 3, 4):
        registered(here, f"sip:bob@192.0.2.{host}:5060")
    sent = []
    for method in ("INVITE", "CANCEL"):
        came = request(method, "sip:bob@example.com", "Max-Breadth: 3")
        sent.append({one.to: one.message.branch for one in here.deliver(came.data, CALLER)[-3:]})
        here.start_worker()
    assert (len(sent[0]), sent[0]) == (3, sent[1])


def test_an_answer_after_a_death_goes_to_the_last_proxy_and_into_the_record(tmp_path):
    kit = kit_of(tmp_path, [])
    vias = "192.0.2.1;branch=z9hG4bKa", "192.0.2.9;branch=z9hG4bKb"
    invite = kit.receive(request("INVITE", BOB, "Contact: <sip:a@192.0.2.9>", vias).data)[-1]
    kit.world.start_worker()
    kit.world.wait(0.25)
    assert [each.to for each in kit.answer(invite, 200)] == [CALLER]
    (record,) = records(kit.world.dialog_table)
    assert (record.callees[0].socket, record.answered_ms) == (OURS[1].encode(), WALL_MS + 250)


def test_a_cancel_goes_to_no_phone_that_takes_no_calls(tmp_path):
    here, bob = world(tmp_path, *OURS), Telephone("bob", address("192.0.2.2:5060"))
    here.deliver(bob.register(headers="Allow: MESSAGE"), bob.at)
    cancel = request("CANCEL", uri="sip:bob@example.com").data
    (sent,) = here.deliver(cancel, address("192.0.2.1:40001"), 1)
    assert (sent.message.status, sent.to, sent.listener) == (481, CALLER, 1)


@pytest.mark.parametrize("host", [b"192.0.2.7", b"192.0.2.8"])
def test_each_phone_of_a_user_may_hang_up_a_call_to_the_world(tmp_path, host):
    here = world(tmp_path)
    for at in ("192.0.2.7:5060", "192.0.2.8:5060"):
        here.deliver(
            Telephone("alice", address(at)).register(call_id=at, headers="Allow: INVITE"),
            address(at),
        )
    cancel = request("CANCEL", uri="sip:eve@198.51.100.9").data
    assert [each.line[:6] for each in here.deliver(cancel, Address.parse(host, 5060))] == ["CANCEL"]


@pytest.mark.parametrize("status", [180, 200])
def test_who_takes_a_transferred_call_late_and_after_a_death_is_hung_up_on(tmp_path, status):
    """RFC 3261 §13.2.2.4: the server is its caller. It hears the answer by its own address."""
    flow = Flow(tmp_path)
    flow.run(["world dialogs=100", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["registered carol 192.0.2.3:5060", "registered late 192.0.2.4:5060 user=carol"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    described = 'headers="Content-Type: application/sdp" body=sound'
    flow.run([f"reply carol 200 {described}", "wait 0", f"reply alice 200 {described}", "forget"])
    heard = []
    for name in ("late", "late", "carol"):
        answer = flow.phones[name].reply(status, "INVITE")
        for back in flow.world.deliver(answer, flow.phones[name].at):
            heard += [each.line[:3] for each in flow.world.deliver(back.data, back.to)]
    assert heard == ["ACK", "BYE", "ACK"] * (status == 200)
    assert flow.run(["dialog carol INFO"])[0].startswith("alice <- INFO")


HIDING = "request.hide(True)\nrequest.relay()"


def test_a_call_that_was_hidden_is_cancelled_as_that_by_a_worker_that_hides_nothing(tmp_path):
    kit = with_policy(tmp_path, HIDING, profiles=[])
    kit.register("sip:alice@example.com", "sip:alice@192.0.2.1:5060")
    invite = kit.request("INVITE", BOB)[-1]
    kit.answer(invite, 180)
    kit.world.start_worker()
    kit.world.worker.features[TopologyHiding].used_by_policy = False  # its policy is another
    assert [each.header("Call-ID") for each in kit.hang_up()] == [invite.header("Call-ID")]


def test_a_change_within_a_hidden_call_is_cancelled_after_a_death(tmp_path):
    kit = with_policy(tmp_path, HIDING)
    invite = kit.request("INVITE", BOB)[-1]
    kit.follow_up(kit.answer(invite, 200)[-1], "ACK")
    again = by_callee(kit, invite, "INVITE", 1)[-1]
    kit.world.start_worker()
    (cancel,) = kit.hang_up()
    assert (cancel.to, cancel.message.branch) == (again.to, again.message.branch)


def test_a_contact_that_we_have_shown_leads_to_its_phone_outside_the_call_as_well(tmp_path):
    kit = with_policy(tmp_path, HIDING)
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    (sent,) = kit.request("OPTIONS", str(answer.header("Contact")).strip("<>"))
    assert str(sent) == f"198.51.100.2:5060 OPTIONS {BOB}"


@pytest.mark.parametrize("first", ["record_route()", "hide(True)"])
@pytest.mark.parametrize(("method", "seconds"), [("INVITE", 33), ("MESSAGE", 5)])
@pytest.mark.parametrize("status", [300, 503])
def test_who_refuses_after_he_was_given_up_ends_nothing(tmp_path, first, method, seconds, status):
    """The next address has the request by then, and its answer is the only one."""
    names = {"gw.example.net": ["192.0.2.50:5060", "192.0.2.51:5060"]}
    kit = with_policy(tmp_path, f"request.{first}\nrequest.relay()", names=names, profiles=[])
    slow, second = kit.request(method, "sip:1@gw.example.net")[-1], kit.advance(4.1)[-1]
    kit.answer(second, 180), kit.advance(seconds - 4)
    assert kit.answer(slow, status) == []
    assert [each.line for each in kit.answer(second, 200)] == ["200 Answer"]
    assert kit.answer(slow, status) == []
    assert (kit.count("core:drop_replies"), kit.world.dialog_table.gauges()[1]) == (2, seconds > 5)


def test_a_hidden_call_stays_with_the_listeners_of_its_sides(tmp_path):
    kit = with_policy(tmp_path, HIDING, listeners=OURS)
    invite = kit.request("INVITE", "sip:bob@192.0.2.2", source="198.51.100.2:5060", listener=1)[-1]
    (answer,) = kit.answer(invite, 200)
    (info,) = kit.follow_up(answer, "UPDATE", listener=1)
    shown = info.header("Contact"), info.listener, kit.answer(info, 200)[0].listener
    assert shown == (None, 0, 1)


def test_a_name_in_the_route_of_a_call_is_resolved_once(tmp_path):
    """Nobody asks first whether it is one of ours."""
    here, asked = world(tmp_path), []
    here.worker.resolve = lambda *question: asked.append(question[0])
    cookie = here.worker.signer.route_cookie(b"c1", b"a").decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>, <sip:edge.example.org;lr>"
    here.deliver(request("BYE", headers=route, to_tag="b").data, CALLER)
    here.wait(10)
    assert asked == [b"edge.example.org"]


def test_an_ack_that_goes_nowhere_confirms_no_call(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200"])
    answered = flow.run(["calls"])
    assert flow.run(['ack alice swap="Max-Forwards: 70 -> Max-Forwards: 0"', "calls"]) == answered
    assert flow.run(["ack alice", "calls"])[1:] != answered
