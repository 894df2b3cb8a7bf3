"""Tests for prefix routing: user groups, carrier order and carriers disabled by command."""

from __future__ import annotations

import random

import pytest

from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.gateways.route_table import MAX_PREFIX_DIGITS, RouteTable
from proxy.gateways.routes import (
    NO_TIME_RECURRENCE,
    SORT_ALGORITHM_BY_WEIGHT,
    Carrier,
    DynamicRouter,
    DynamicRoutingRule,
    order_destinations,
)


@pytest.mark.parametrize("is_enabled", [False, True])
def test_command_overrides_carrier_state(is_enabled: bool) -> None:
    route_table = RouteTable.create_table_file(None, {(0, b"49"): b""}, 0, b"")
    rules = [DynamicRoutingRule(1, 0, NO_TIME_RECURRENCE, "", [("gone", 1), ("#gone", 1), ("#c1", 1)])]
    gateways = {"gw1": Gateway(GatewayEntry("gw1", "sip:192.0.2.1"), 0)}
    carriers = {"c1": Carrier(not is_enabled, False, "", [("gone", 1), ("gw1", 1)])}
    router = DynamicRouter(route_table, gateways, carriers, {}, lambda value: rules, lambda name: is_enabled)
    assert bool(router.select_gateways("4930", 0, random.random)) is is_enabled


def test_domain_specific_group_0_overrides_group_for_all_domains() -> None:
    groups = {"bob@a.example": 0, "bob": 3}
    router = DynamicRouter(RouteTable.create_table_file(None, {}, 0, b""), {}, {}, groups, lambda value: [])
    assert [router.find_caller_group("bob", domain) for domain in ("a.example", "b.example")] == [0, 3]


@pytest.mark.parametrize(("order", "names"), [("", ["a", "b"]), (SORT_ALGORITHM_BY_WEIGHT, ["b", "a"])])
def test_carrier_has_its_own_gateway_order(order: str, names: list[str]) -> None:
    route_table, rule = (
        RouteTable.create_table_file(None, {(0, b""): b""}, 0, b""),
        DynamicRoutingRule(1, 0, NO_TIME_RECURRENCE, "", [("#c", 1)]),
    )
    gateways = {name: Gateway(GatewayEntry(name, "sip:192.0.2.1"), 0) for name in "ab"}
    carriers = {"c": Carrier(True, False, order, [("a", 1), ("b", 9)])}
    router = DynamicRouter(route_table, gateways, carriers, {}, lambda value: [rule])
    assert [member.name for member in router.select_gateways("1", 0, lambda: 0.5).members] == names


def test_maximum_length_prefix_is_found_at_end_of_large_route_table() -> None:
    longest = b"4" * MAX_PREFIX_DIGITS
    route_table = RouteTable.create_table_file(None, {(0, b"1"): bytes(1 << 20), (0, longest): b"last"}, 0, b"")
    assert [*route_table.matching_prefixes(0, longest + b"4")] == [(longest, b"last")]


def test_zero_weight_is_ordered_last() -> None:
    assert order_destinations([("none", 0), ("some", 1)], SORT_ALGORITHM_BY_WEIGHT, lambda: 0.0) == ["some", "none"]


def test_second_choice_is_drawn_by_remaining_weights() -> None:
    for first, names in ((0.79, ["a", "b", "c"]), (0.81, ["b", "a", "c"])):
        draws = iter([first, 0.4, 0.0])
        listed = [("a", 8), ("b", 1), ("c", 1)]
        assert order_destinations(listed, SORT_ALGORITHM_BY_WEIGHT, lambda draws=draws: next(draws)) == names


def test_leading_plus_signs_are_ignored_in_lookup() -> None:
    route_table, rule = (
        RouteTable.create_table_file(None, {(7, b"49"): b""}, 0, b""),
        DynamicRoutingRule(1, 0, NO_TIME_RECURRENCE, "", []),
    )
    router = DynamicRouter(route_table, {}, {}, {}, lambda value: [rule])
    assert [router.find_rule("+" * many + "4930", 7) for many in (0, 1, 2_000)] == [("49", rule)] * 3
