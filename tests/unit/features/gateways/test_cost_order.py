"""With rate decks, `relay_to` tries the cheapest carrier first."""

from __future__ import annotations

import pytest

from proxy.features.gateways.gateway_sets import Gateways
from sipherd.testing import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.decorated_policies import logged
from tests.support.features.service_site import list_invites

HOSTS = {"north": "192.0.2.50", "south": "192.0.2.51", "west": "192.0.2.52"}
NAMES = {host.encode(): name for name, host in HOSTS.items()}


def build_sets(order: str = "listed", **settings) -> dict:
    members = {name: {"uri": f"sip:{host}", **settings.get(name, {})} for name, host in HOSTS.items()}
    return {"carriers": {"order": order, "members": members}}


def build_service(**options) -> PolicyKit:
    users, service = {"alice": "secret"}, {"country": "DE"}
    return PolicyKit(domains=["example.com"], users=users, gateways=build_sets(**options), service=service)


@pytest.fixture
def kit() -> PolicyKit:
    kit = build_service(north={"calls": 2}, south={"priority": 2})
    kit.set_rates("north", {"49": "0.010", "4915": "0.090", "33": "0.02", "3361": None})
    kit.set_rates("south", {"49": "0.020", "491": "0.050", "44": "0.03"})
    kit.set_rates("west", {"4": "0.060", "4930": "0.001"})
    return kit


def try_all(kit: PolicyKit, number: str) -> str | int:
    """Return the carriers that get a call which each rejects; the status if none does."""
    sent, names = kit.request("INVITE", f"sip:{number}@example.com", password="secret"), []
    while invites := list_invites(sent):
        names.append(NAMES[invites[0].to.host])
        sent = kit.answer(invites[0], 500)
    return " ".join(names) or sent[-1].message.status


@pytest.mark.parametrize(
    ("number", "carriers"),
    [
        ("04012345678", "north south west"),
        ("03012345678", "west north south"),
        ("015112345678", "south west north"),
        ("+442079460123", "south west"),
        ("+33199001234", "north"),
        ("+33612345678", 404),
        ("+12025550123", 404),
        *((number, "north west south") for number in ("112", "116117", "+18005550123")),
    ],
)
def test_each_carriers_longest_prefix_decides(kit, number, carriers):
    assert try_all(kit, number) == carriers


@pytest.mark.parametrize("state", [{"up": False}, {"enabled": False}, {"calls": 2}])
def test_cheapest_carrier_is_skipped_if_it_cannot_take_the_call(kit, state):
    kit.gateway("north", **state)
    assert try_all(kit, "04012345678") == "south west"


def test_carrier_without_a_deck_comes_last_and_takes_unlisted_numbers():
    kit = build_service()
    kit.set_rates("west", {"49": "0.04"})
    assert (try_all(kit, "04012345678"), try_all(kit, "+33199001234")) == ("west north south", "north south")


def test_fee_and_increments_count():
    kit = build_service()
    kit.set_rates("north", {"49": "0.01"}, connection_fee="0.04")
    kit.set_rates("south", {"49": "0.02"})
    kit.set_rates("west", {"49": "0.02"}, increments=(1, 1))
    assert try_all(kit, "04012345678") == "west south north"


@pytest.mark.parametrize(("draw", "carriers"), [(0.2, "south west north"), (0.3, "west south north")])
def test_equal_prices_are_balanced_by_weight(draw, carriers):
    kit = build_service(order="weight", west={"weight": 3})
    kit.world.worker.features[Gateways].random_float_function = lambda: draw
    for name, price in (("north", "0.02"), ("south", "0.01"), ("west", "0.01")):
        kit.set_rates(name, {"49": price})
    assert try_all(kit, "04012345678") == carriers


def test_routing_rule_keeps_its_order_and_the_policy_sees_the_prices(tmp_path):
    body = """
        rates = {each.name: request.rate(each) for each in request.select_gateways("carriers")}
        request.log("rates", "debug", rates=[f"{name}:{rate and rate.per_minute}" for name, rate in rates.items()])
        request.log("cost", "debug", cost=rates["south"].cost(61), prefix=rates["south"].prefix)
        await request.relay_to(request.routes())
    """
    kit = with_policy(tmp_path, body, gateways=build_sets(), routes={"49": ["south", "north"]})
    kit.set_rates("north", {"49": "0.02"})
    kit.set_rates("south", {"4": "0.0125"}, connection_fee="0.1", increments=(30, 6))
    assert try_all(kit, "+494012345678") == "south north"
    assert logged(kit, "rates") == [{"rates": ["north:0.02", "south:0.0125", "west:None"]}]
    assert logged(kit, "cost") == [{"cost": "0.11375", "prefix": "4"}]
