"""By default, a call gets past a gateway or a fixed contact that sends only 100 Trying, and a slow one keeps it."""

from __future__ import annotations

import pytest

from sipherd.testing.policy_kit import CALLER, PolicyKit
from tests.support.features.default_trunk import NORTH, POLICY, SOUTH, WEST, default_trunk, summarize
from tests.support.features.gateway_calls import requests

PBX, SPARE = "198.51.100.21:5060", "198.51.100.22:5060"
LCR_POLICY = POLICY.replace('"carriers"', "request.routes(), max_attempts=1")


@pytest.fixture(params=["gateways", "fixed contacts"])
def route(request, tmp_path):
    """Return a function that dials a number, the server, and the addresses of the main and the spare destination."""
    if request.param == "gateways":
        kit = default_trunk(tmp_path)
        return lambda number: kit.request("INVITE", f"sip:{number}@example.com")[-1], kit, NORTH, SOUTH
    kit = default_trunk(tmp_path)
    kit.add_trunk("pbx@example.com", contacts=[f"sip:{PBX}", f"sip:{SPARE}"])

    def dial(number):
        return kit.request("INVITE", "sip:pbx@example.com", to=f"sip:{number}@example.com", source=NORTH)[-1]

    return dial, kit, PBX, SPARE


@pytest.mark.parametrize(("number", "limit_s"), [("+4930123", 20), ("112", 10)])
def test_hanging_destination_is_given_up_for_its_spare(route, number, limit_s):
    dial, kit, main, spare = route
    kit.answer(dial(number), 100)
    assert summarize(kit.advance(limit_s - 0.1)) == []
    sent = kit.advance(0.2)
    assert sorted(summarize(sent)) == [("CANCEL", main), ("INVITE", spare)]
    assert [status for status, _ in summarize(kit.answer(*requests(sent), 200))] == ["200"]


@pytest.mark.parametrize("status", [180, 183])
def test_destination_that_rings_keeps_the_call(route, status):
    dial, kit, _, _ = route
    invite = dial("112")
    kit.answer(invite, 100), kit.advance(9), kit.answer(invite, status)
    assert summarize(kit.advance(60)) == []


def give_up_main(kit: PolicyKit, invite):
    """Let the main destination hang and confirm its CANCEL. Return the INVITE to the spare."""
    kit.answer(invite, 100)
    sent = kit.advance(20.1)
    kit.answer(*requests(sent, "CANCEL"), 200), kit.answer(invite, 487)
    return requests(sent)[0]


def test_slow_last_destination_keeps_the_call(route):
    dial, kit, _, _ = route
    last = give_up_main(kit, dial("+4930123"))
    kit.answer(last, 100)
    assert summarize(kit.advance(60)) == []
    assert [status for status, _ in summarize(kit.answer(last, 200))] == ["200"]


@pytest.mark.parametrize("failure", [503, "silence"])
def test_slow_destination_gets_the_call_back_without_a_limit_if_the_spare_fails(route, failure):
    dial, kit, main, _ = route
    second = give_up_main(kit, dial("+4930123"))
    again = requests(kit.advance(4.1) if failure == "silence" else kit.answer(second, failure))[-1]
    assert again.to.hostport.decode() == main
    kit.answer(again, 100)
    assert ("CANCEL", main) not in summarize(kit.advance(60))
    assert [status for status, _ in summarize(kit.answer(again, 200))] == ["200"]


@pytest.mark.parametrize(("status", "outcome"), [(404, ("INVITE", NORTH)), (486, ("486", CALLER))])
def test_slow_gateway_is_tried_again_unless_the_callee_has_rejected_the_call(tmp_path, status, outcome):
    kit = default_trunk(tmp_path)
    second = give_up_main(kit, kit.request("INVITE", "sip:+4930123@example.com")[-1])
    assert summarize(kit.answer(second, status)) == [outcome]


def test_each_destination_is_tried_again_at_most_once(route):
    dial, kit, _, _ = route
    again = requests(kit.answer(give_up_main(kit, dial("+4930123")), 503))[-1]
    assert requests(kit.answer(again, 503)) == []


def test_without_a_limit_a_hanging_gateway_keeps_the_call(tmp_path):
    kit = default_trunk(tmp_path, "ringing_within = 0\n")
    kit.answer(kit.request("INVITE", "sip:112@example.com")[-1], 100)
    assert summarize(kit.advance(60)) == []


@pytest.mark.parametrize(
    ("number", "rules", "expected"),
    [
        ("112", {"49": ["south"]}, [NORTH, SOUTH, WEST]),
        ("112", {"1": ["west"]}, [WEST, NORTH, SOUTH]),  # the country code of the United States
        ("112", {"112": ["south", "west"]}, [SOUTH, WEST]),
        ("113", {"49": ["south"]}, []),
        ("113", {"1": ["west", "north"]}, [WEST]),
    ],
)
def test_least_cost_routing_offers_an_emergency_call_to_every_gateway(tmp_path, number, rules, expected):
    (tmp_path / "policy.py").write_text(LCR_POLICY)
    members = {name: {"uri": f"sip:{host}"} for name, host in (("north", NORTH), ("south", SOUTH), ("west", WEST))}
    kit = PolicyKit(tmp_path / "policy.py", gateways={"carriers": {"members": members}}, routes=rules)
    sent, tried = kit.request("INVITE", f"sip:{number}@example.com"), []
    while invites := requests(sent):
        tried.append(invites[0].to.hostport.decode())
        sent = kit.answer(invites[0], 404)
    assert (tried, sent[-1].message.status) == (expected, 404)
