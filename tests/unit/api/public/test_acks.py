"""A policy that routes ACKs, with `on_every_request(acks=True)`."""

import pytest

from proxy.limits.bounds import MAX_EXPECTED_FAILURE_ACKS
from proxy.sip.patching import build_ack, build_response
from sipherd.testing.policy_kit import credentials
from tests.support.calls.bench import CALLER, request
from tests.support.decorated_policies import BOB, CARRIERS, kit_for, logged

POLICY = """
    @sipherd.on_every_request(acks={acks}, default_checks=False)
    async def route(request):
        if request.method == "ACK":
            request.log("ack")
            {on_ack}
        else:
            {on_invite}
            request.relay(request.lookup())
"""
BOBS_ADDRESS, PBX = "192.0.2.2:5060", "192.0.2.60:5060"


def make_kit(directory, on_ack="request.relay()", on_invite="request.record_route()", acks=True, **options):
    policy = POLICY.format(acks=acks, on_ack=on_ack, on_invite=on_invite)
    return kit_for(directory, policy, **options)


def acknowledge_call(kit):
    """Let bob answer a call, and return what the server sends for the caller's ACK."""
    (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
    return kit.follow_up(answer, "ACK")


def send_ack(kit, **headers):
    return kit.request("ACK", BOB, headers={"To": f"<{BOB}>;tag=b", **headers})


@pytest.mark.parametrize(
    ("on_ack", "destinations"),
    [
        ("request.relay()", [BOBS_ADDRESS]),
        (f"request.relay(next_hop='sip:{PBX}')", [PBX]),
        ("request.relay('sip:pbx.example')", [PBX]),
        (f"request.relay([request.uri, 'sip:{PBX}'])", [BOBS_ADDRESS, PBX]),
        ("assert (await request.relay(timeout=5)).ok", [BOBS_ADDRESS]),
        ("assert (await request.relay_to('carriers')).ok", [BOBS_ADDRESS]),
        ("await request.sleep(1); request.relay()", [BOBS_ADDRESS]),
        ("request.reply(403); request.relay()", [BOBS_ADDRESS]),
        ("request.drop(); assert not request.relay().ok", []),
        ("assert request.relay([]).status == 480", []),
        ("assert not request.save()", []),
        ("pass", []),
    ],
)
def test_ack_goes_only_where_the_policy_relays_it(tmp_path, on_ack, destinations):
    kit = make_kit(tmp_path, on_ack, names={"pbx.example": [PBX]}, gateways=CARRIERS)
    sent = acknowledge_call(kit) + kit.advance(5)
    assert [(each.line[:3], each.destination) for each in sent] == [("ACK", each) for each in destinations]
    assert kit.count("sipherd:policy_errors") == 0
    assert kit.count("core:drop_requests") == (not destinations)


@pytest.mark.parametrize("profiles", [None, ["calls"]])
@pytest.mark.parametrize(
    "on_invite",
    [
        "request.record_route(); request.change_from(user='x'); request.change_to(user='y')",
        "request.hide_topology(call_id=True)",
        "request.b2bua()",
    ],
)
def test_plain_relay_sends_the_same_ack_as_the_core(tmp_path, on_invite, profiles):
    kits = [make_kit(tmp_path, on_invite=on_invite, acks=acks, profiles=profiles) for acks in (False, True)]
    (by_core,), (by_policy,) = map(acknowledge_call, kits)
    assert (by_policy.data, by_policy.to) == (by_core.data, by_core.to)
    assert ["ack {" in " ".join(kit.log) for kit in kits] == [False, True]


def test_relayed_ack_confirms_the_dialog(tmp_path):
    log = "request.log('seen', state=request.dialog.state)"
    kit = make_kit(tmp_path, f"{log}; request.relay(); {log}", profiles=["calls"])
    acknowledge_call(kit)
    before, after = logged(kit)[-2:]
    assert before["state"] != after["state"]


def test_ack_without_route_gets_the_changes_of_the_policy(tmp_path):
    changes = "request.headers['X-Leg'] = 'b'; request.change_uri(user='7'); request.relay()"
    (ack,) = acknowledge_call(make_kit(tmp_path, changes, on_invite="pass"))
    assert (ack.line[:10], ack.header("X-Leg")) == ("ACK sip:7@", "b")


@pytest.mark.parametrize("on_invite", ["return request.reply(486)", "pass"])
def test_ack_for_a_failure_is_absorbed(tmp_path, on_invite):
    kit = make_kit(tmp_path, on_invite=on_invite)
    sent = kit.request("INVITE", BOB)[-1]  # the kit acknowledges each failure
    if sent.message.is_request:
        kit.answer(sent, 486)
    assert "ack {" not in " ".join(kit.log)


def test_ack_for_a_failure_follows_its_invite_after_a_crash(tmp_path):
    world, invite = make_kit(tmp_path, "pass").world, request("INVITE", BOB)
    branch = world.deliver(invite.data, CALLER)[-1]
    world.start_worker()
    (failure,) = world.deliver(build_response(branch.message, 486, b"Busy", b"b"), branch.to)
    ack = build_ack(invite, failure.message)
    (sent,) = world.deliver(ack, CALLER)
    assert (sent.to, sent.message.branch) == (branch.to, branch.message.branch)

    for number in range(MAX_EXPECTED_FAILURE_ACKS):
        world.core.ack_router.on_stateless_response(failure.message, b"%d" % number)
    assert world.deliver(ack, CALLER) == []


def test_ack_without_to_tag_never_looks_like_an_initial_request(tmp_path):
    kit = make_kit(tmp_path)
    assert kit.request("ACK", f"sip:{PBX}") == []
    assert "ack {" not in " ".join(kit.log)


@pytest.mark.parametrize("header", ["Max-Forwards: 0", "Max-Breadth: 0", "Max-Breadth: many"])
def test_ack_that_must_not_be_forwarded_gets_no_response(tmp_path, header):
    kit = make_kit(tmp_path, "request.relay(request.lookup())")
    assert len(send_ack(kit)) == 1
    assert send_ack(kit, **dict([header.split(": ")])) == []


def test_credentials_in_an_ack_are_not_a_failed_login(tmp_path):
    on_invite = "await request.authorize()"
    kit = make_kit(tmp_path, f"assert {on_invite} is None", on_invite, users={"alice": "secret"})
    challenge = kit.request("INVITE", BOB)[-1].message
    name, value = credentials(challenge, "INVITE", BOB, "alice", "secret").split(": ", 1)
    kit.world.log.events.clear()
    assert send_ack(kit, **{name: value}) == []
    assert [event for _, event, _ in kit.world.log.events] == ["ack"]
    assert kit.world.transaction_and_timer_counts()[0] == 0


def test_request_sent_for_an_ack_differs_from_that_for_its_invite(tmp_path):
    notify = f"request.send_request('MESSAGE', 'sip:{PBX}')"
    kit = make_kit(tmp_path, notify, notify)
    first, *_, invite = kit.request("INVITE", BOB)
    (second,) = kit.follow_up(kit.answer(invite, 200)[0], "ACK")
    assert first.message.branch != second.message.branch
