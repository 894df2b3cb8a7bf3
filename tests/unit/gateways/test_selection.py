"""Tests for gateway selection, failover order and up/down detection."""

from __future__ import annotations

import random
from collections import Counter
from itertools import permutations, product

import pytest

from proxy.errors import ShmError, TableFull
from proxy.gateways import health
from proxy.gateways.gateway import Gateway, GatewayEntry, GatewaySet
from proxy.gateways.selection import ORDER_AS_LISTED, ORDER_BY_FREE_CAPACITY, ORDER_BY_WEIGHT, GatewaySelector
from proxy.shm.gateway_table import (
    CALLS_ATTEMPTED_COUNTER,
    IS_DISABLED_FIELD,
    IS_DOWN_FIELD,
    OTHER_STATUS_FAILURES_COUNTER,
    STATE_CHANGED_AT_FIELD,
    GatewayTable,
)

NOW = 1_700_000_000_000


@pytest.fixture
def table() -> GatewayTable:
    return GatewayTable.create(None, 64)


def gateway(table: GatewayTable, name: str, **more: int) -> Gateway:
    return Gateway(GatewayEntry(name, "sip:192.0.2.1", **more), table.find_or_allocate_row(name.encode(), 1))


def gateways(table: GatewayTable, **weights: int) -> list[Gateway]:
    return [gateway(table, name, weight=weight, calls=100) for name, weight in weights.items()]


def first_choice(
    table: GatewayTable,
    members: list[Gateway],
    order: int,
    load: dict[str, int] | None = None,
    key: bytes | None = None,
) -> str:
    calls = load or {}
    selection = GatewaySelector(
        GatewaySet(members, order), table, random.random, lambda gateway: calls.get(gateway.name, 0), NOW, key
    )
    chosen = selection.next_gateway(NOW)
    assert chosen is not None
    return chosen.name


def test_traffic_follows_weights_also_when_a_gateway_is_down(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=2, c=1)
    counts = Counter(first_choice(table, members, ORDER_BY_WEIGHT) for _ in range(4_000))
    assert 1_800 < counts["b"] < 2_200
    assert 850 < counts["c"] < 1_150
    health.set_gateway_health(table, members[2].state_table_row, True, b"", NOW)
    counts = Counter(first_choice(table, members, ORDER_BY_WEIGHT) for _ in range(3_000))
    assert 1_850 < counts["b"] < 2_150
    assert "c" not in counts


def test_least_loaded_gateway_is_first_and_ties_are_spread(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=1, c=1)
    assert first_choice(table, members, ORDER_BY_FREE_CAPACITY, {"a": 50, "b": 10, "c": 70}) == "b"
    assert len({first_choice(table, members, ORDER_BY_FREE_CAPACITY) for _ in range(100)}) == 3
    members.append(gateway(table, "small", calls=10))
    for calls, chosen in ((8, "a"), (1, "small")):
        assert (
            first_choice(table, members, ORDER_BY_FREE_CAPACITY, {"a": 50, "b": 60, "c": 70, "small": calls}) == chosen
        )
    members.append(gateway(table, "single", calls=1))
    assert first_choice(table, members[::4], ORDER_BY_FREE_CAPACITY, {"a": 1}) == "single"


def test_failover_picks_least_loaded_remaining_gateway(table: GatewayTable) -> None:
    members, load = (GatewaySet(gateways(table, a=1, b=1, c=1), ORDER_BY_FREE_CAPACITY), {"a": 70, "b": 10, "c": 50})
    selection = GatewaySelector(members, table, lambda: 0.0, lambda gateway: load[gateway.name], NOW)
    assert [each.name for _ in load if (each := selection.next_gateway(NOW))] == ["b", "c", "a"]


def test_weight_scales_load_of_gateway_without_capacity(table: GatewayTable) -> None:
    members = [gateway(table, f"w{weight}", weight=weight) for weight in (0, 1, 3)]
    assert first_choice(table, members, ORDER_BY_FREE_CAPACITY, {"w0": 2, "w1": 2, "w3": 3}) == "w3"


def test_removing_a_gateway_remaps_only_its_own_keys(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=1, c=1, d=1)
    keys = [b"user%d" % number for number in range(2_000)]
    before = {key: first_choice(table, members, ORDER_BY_WEIGHT, key=key) for key in keys}
    assert "".join(before.values())[:12] == "dbcbdcbdadac", "all versions must choose the same gateways"
    shares = Counter(before.values())
    assert all(400 < share < 600 for share in shares.values())
    after = {key: first_choice(table, members[:3], ORDER_BY_WEIGHT, key=key) for key in keys}
    assert all(after[key] == name for key, name in before.items() if name != "d")
    moved = Counter(after[key] for key, name in before.items() if name == "d")
    assert set(moved) == {"a", "b", "c"}


def test_each_gateway_is_tried_once_lowest_priority_value_first(table: GatewayTable) -> None:
    members = [gateway(table, "spare", priority=2), *gateways(table, a=1, b=1, c=1)]
    selection = GatewaySelector(GatewaySet(members, ORDER_AS_LISTED), table, random.random, lambda gateway: 0, NOW)
    chosen = [selection.next_gateway(NOW) for _ in range(5)]
    assert [member and member.name for member in chosen] == ["a", "b", "c", "spare", None]


def test_priority_sets_failover_order_when_all_gateways_share_traffic(table: GatewayTable) -> None:
    members = [
        gateway(table, name, weight=weight, priority=rank)
        for name, weight, rank in (("a", 0, -9), ("b", 1, -9), ("c", 1, -5))
    ]
    counts = Counter[str]()
    for _ in range(100):
        gateway_set = GatewaySet(members, ORDER_BY_WEIGHT, balances_across_priorities=True)
        selection = GatewaySelector(gateway_set, table, random.random, lambda gateway: 0, NOW)
        chosen = [selection.next_gateway(NOW) for _ in members]
        counts["".join(member.name for member in chosen if member)] += 1
    assert set(counts) == {"bac", "cba"}
    assert min(counts.values()) > 20


def test_all_priorities_share_traffic_also_when_a_gateway_is_down(table: GatewayTable) -> None:
    members = [gateway(table, name, priority=rank) for rank, name in enumerate("abc")]
    health.set_gateway_health(table, members[0].state_table_row, True, b"", NOW)
    gateway_set = GatewaySet(members, ORDER_BY_WEIGHT, balances_across_priorities=True)
    draws = iter([0.0, 0.99])
    chosen = GatewaySelector(gateway_set, table, lambda: next(draws), lambda gateway: 0, NOW).next_gateway(NOW)
    assert chosen is not None
    assert chosen.name == "c"  # although by priority it comes after b


@pytest.mark.parametrize(("is_down", "chosen"), [(False, "a"), (True, "b")])
def test_gateway_with_zero_weight_gets_no_calls(table: GatewayTable, is_down: bool, chosen: str) -> None:
    members = gateways(table, none=0, a=1, b=1)
    if is_down:
        health.set_gateway_health(table, members[1].state_table_row, True, b"", NOW)
    selector = GatewaySelector(GatewaySet(members, ORDER_BY_WEIGHT), table, lambda: 0.0, lambda gateway: 0, NOW)
    member = selector.next_gateway(NOW)
    assert member is not None
    assert member.name == chosen


def test_failover_skips_gateway_disabled_in_the_meantime(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=1, c=1)
    selection = GatewaySelector(GatewaySet(members, ORDER_AS_LISTED), table, random.random, lambda gateway: 0, NOW)
    selection.next_gateway(NOW)
    table.write_u32(members[1].state_table_row, IS_DISABLED_FIELD, 1)
    chosen = selection.next_gateway(NOW)
    assert chosen is not None
    assert chosen.name == "c"


def test_down_gateway_is_tried_when_all_others_are_disabled(table: GatewayTable) -> None:
    members = gateways(table, off=1, down=1)
    table.write_u32(members[0].state_table_row, IS_DISABLED_FIELD, 1)
    health.set_gateway_health(table, members[1].state_table_row, True, b"", NOW)
    assert first_choice(table, members, ORDER_AS_LISTED) == "down"


def test_load_is_balanced_across_100_gateways() -> None:
    table = GatewayTable.create(None, 256)
    members = gateways(table, **{f"g{at}": 1 for at in range(100)})
    load = Counter[str]()
    for _ in range(2_000):
        load[first_choice(table, members, ORDER_BY_FREE_CAPACITY, load)] += 1
    assert len(load) == 100
    assert max(load.values()) < 27


def test_two_random_choices_cover_all_pairs_of_distinct_gateways(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=1, c=1, d=1, e=1, f=1)
    pairs = []
    for one, other in product(range(6), range(5)):
        draws = iter([(one + 0.5) / 6, (other + 0.5) / 5])
        free = GatewaySet(members, ORDER_BY_FREE_CAPACITY)
        selector = GatewaySelector(free, table, lambda draws=draws: next(draws), lambda gateway: 0, NOW)
        pairs.append(tuple(member.name for member in selector.pick_two_random_gateways(members)))
    assert sorted(pairs) == sorted(permutations("abcdef", 2))


def test_keys_are_distributed_by_weight(table: GatewayTable) -> None:
    members = gateways(table, a=1, none=0, b=3)
    shares = Counter(first_choice(table, members, ORDER_BY_WEIGHT, key=b"%d" % n) for n in range(2_000))
    assert 1_400 < shares["b"] < 1_600
    assert "none" not in shares


def test_failures_are_counted_per_status_code_until_slots_run_out(health_table: GatewayTable) -> None:
    row = health_table.find_or_allocate_row(b"many", 1)
    for code in range(400, 440):
        health_table.count_failure(row, code)
        health_table.count_failure(row, 400)
    codes = health_table.failures_by_code(row)
    assert (codes[400], codes[401]) == (41, 1)
    assert sum(codes.values()) + health_table.read_counter(row, OTHER_STATUS_FAILURES_COUNTER) == 80
    with pytest.raises(ShmError, match="no row"):
        health_table.count_failure(10_000, 400)


@pytest.mark.parametrize(
    ("resource", "limits", "resources"),
    [
        ("calls", {"calls": 9}, {}),
        ("pstn;fax", {"pstn": 9, "fax": 9}, {}),
        ("pstn; fax =2; ", {"pstn": 9, "fax": 2}, {b"north pstn": 9, b"north fax": 2}),
    ],
)
def test_resource_string_is_parsed_into_call_limits(
    resource: str, limits: dict[str, int], resources: dict[bytes, int]
) -> None:
    entry = GatewayEntry("north", "sip:192.0.2.1", calls=9, resource=resource)
    assert (entry.call_limits_by_resource, entry.resource_limits) == (limits, resources)


@pytest.mark.parametrize("host", ["192.0.2.50", "trunk.example.net:5071;Transport=tcp;x=1"])
def test_gateway_with_sips_uri_is_reached_over_tls(host: str) -> None:
    hostport, _, more = host.partition(";Transport=tcp")
    by_tls = f"{hostport}{more};transport=tls".encode()
    for keeps_uri in (False, True):
        gateway = Gateway(GatewayEntry("north", f"SIPs:{host}"), 0, keeps_uri)
        target = gateway.build_target(b"sip:49@example.com", b"49")
        next_hop = target.received if keeps_uri else target.uri.removeprefix(b"sip:49@")
        assert next_hop == by_tls


def test_request_uri_without_user_stays_without_user() -> None:
    gateway = Gateway(GatewayEntry("north", "sip:us@192.0.2.50"), 0)
    assert gateway.build_target(b"sip:example.com", b"").uri == b"sip:192.0.2.50"


def test_fast_path_selection_skips_disabled_gateway(table: GatewayTable) -> None:
    members = gateways(table, a=1, b=1, c=1)
    for order, key in (
        (ORDER_BY_WEIGHT, None),
        (ORDER_BY_FREE_CAPACITY, None),
        (ORDER_AS_LISTED, None),
        (ORDER_BY_WEIGHT, b"room-1"),
    ):
        default_choice = first_choice(table, members, order, key=key)
        row = table.find_row(default_choice.encode())
        table.write_u32(row, IS_DISABLED_FIELD, 1)
        assert default_choice not in {first_choice(table, members, order, key=key) for _ in range(20)}
        table.write_u32(row, IS_DISABLED_FIELD, 0)


# -- Health checks: when a gateway is marked down, and up again -----------------------------------


WALL = 1_700_000_000_000


@pytest.fixture
def health_table() -> GatewayTable:
    health_table = GatewayTable.create(None, 4)
    health_table.find_or_allocate_row(b"north", 1)
    return health_table


@pytest.fixture
def row(health_table: GatewayTable) -> int:
    return health_table.find_row(b"north")


def test_gateway_goes_down_after_3_misses_and_up_after_2_responses(health_table: GatewayTable, row: int) -> None:
    def missed() -> bool:
        return health.record_gateway_failure(health_table, row, b"no answer", WALL)

    def record_success() -> bool:
        return health.record_gateway_success(health_table, row, 5, WALL)

    assert [missed(), missed(), record_success(), missed(), missed(), missed()] == [False] * 5 + [True]
    assert health_table.down_reason(row) == b"no answer"
    assert not health_table.is_gateway_available(row, WALL)
    assert health_table.read_u64(row, STATE_CHANGED_AT_FIELD) == WALL // 1_000
    assert [record_success(), missed(), record_success(), record_success()] == [False, False, False, True]
    assert health_table.is_gateway_available(row, WALL)
    assert [missed(), missed(), missed(), record_success(), record_success()] == [False, False, True, False, True]


@pytest.mark.parametrize(
    ("events", "missed", "turned_by"),  # c: a call, P: an OPTIONS ping
    [("", "PPPPP", 3), ("c", "PPPPP", 0), ("cP", "PPPPP", 3), ("c", "PPccc", 5), ("c", "cPcPc", 5)],
)
def test_ping_timeouts_are_ignored_for_gateway_that_responds_only_to_calls(
    health_table: GatewayTable, row: int, events: str, missed: str, turned_by: int
) -> None:
    for kind in events:
        health.record_gateway_success(health_table, row, 5, WALL, kind == "P")
    turned = [health.record_gateway_failure(health_table, row, b"", WALL, kind == "P") for kind in missed]
    assert turned == [at == turned_by for at in range(1, 6)]


def test_one_response_allows_trial_call_to_down_gateway(health_table: GatewayTable, row: int) -> None:
    health.set_gateway_health(health_table, row, True, b"", WALL)
    assert not health.record_gateway_success(health_table, row, 5, WALL + 1)
    assert health_table.is_gateway_available(row, WALL + 1)


def test_down_gateway_gets_periodic_trial_call(health_table: GatewayTable, row: int) -> None:
    health.set_gateway_health(health_table, row, True, b"", WALL)
    later = WALL + 30_000
    assert not health_table.is_gateway_available(row, later - 1)
    assert health_table.is_gateway_available(row, later)
    health.postpone_next_probe_call(health_table, row, later)
    assert not health_table.is_gateway_available(row, later)


def test_retry_after_pause_is_capped(health_table: GatewayTable, row: int) -> None:
    health.suspend_gateway(health_table, row, 1_000_000, WALL)
    assert not health_table.is_gateway_available(row, WALL + 299_000)
    assert health_table.is_gateway_available(row, WALL + 300_000)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [(b"120", 120), (b"18000;duration=3600", 18_000), (b"5 (in a meeting)", 5), (b"soon", 0), (b"9" * 10, 0)],
)
def test_retry_after_is_parsed(value: bytes, seconds: int) -> None:
    assert health.parse_retry_after(value) == seconds


def test_health_row_is_stable_and_reused_only_when_unclaimed(health_table: GatewayTable, row: int) -> None:
    health_table.write_u32(row, IS_DOWN_FIELD, 1)
    health_table.increment_counter(row, CALLS_ATTEMPTED_COUNTER, 3)
    for code in (486, 486, 500):
        health_table.count_failure(row, code)
    assert health_table.find_or_allocate_row(b"north", 100) == row
    assert (health_table.read_u32(row, IS_DOWN_FIELD), health_table.read_counter(row, CALLS_ATTEMPTED_COUNTER)) == (
        1,
        3,
    )
    assert health_table.failures_by_code(row) == {486: 2, 500: 1}
    others = [health_table.find_or_allocate_row(*claim) for claim in ((b"a", 50), (b"b", 40), (b"c", 60))]
    assert sorted([row, *others]) == [0, 1, 2, 3]
    for other in others:
        health_table.increment_counter(other, CALLS_ATTEMPTED_COUNTER, 5)
        for reason in (b"no answer for a minute", b"500"):
            health_table.set_down_reason(other, reason)
            assert health_table.down_reason(other) == reason
    new_row = health_table.find_or_allocate_row(b"new", 100)
    assert new_row == others[1]
    assert (health_table.gateway_name(new_row), health_table.read_counter(new_row, CALLS_ATTEMPTED_COUNTER)) == (
        b"new",
        0,
    )
    assert health_table.down_reason(new_row) == b""
    assert health_table.find_row(b"north") == row
    with pytest.raises(TableFull):
        health_table.find_or_allocate_row(b"more", 50)
    with pytest.raises(ShmError):
        health_table.find_or_allocate_row(b"x" * 65, 50)
