"""The flood-detection table: counting, banning and evicting source addresses."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import ShmError
from proxy.limits.source_keys import parse_source_key
from proxy.shm.flood_sources import (
    VERDICT_FLAG_TABLE_ENTRY_EVICTED,
    VERDICT_SOURCE_ALLOWED,
    VERDICT_SOURCE_BANNED,
    VERDICT_SOURCE_OVER_LIMIT,
    FloodSourceTable,
)

START = 1_000_000


def make(capacity: int = 64, density: int = 5) -> FloodSourceTable:
    return FloodSourceTable.create(
        None, capacity, sampling_interval_ms=1_000, max_datagrams_per_interval=density, seed=7
    )


def colliding(sources: FloodSourceTable, count: int) -> list[int]:
    """Return `count` sources that hash to one set and so evict each other when it is full."""
    groups: dict[int, list[int]] = {}
    for number in range(1 << 32, (1 << 32) + 100_000):
        groups.setdefault(bucket_of(sources, number), []).append(number)
        if len(groups[bucket_of(sources, number)]) == count:
            return groups[bucket_of(sources, number)]
    raise AssertionError("no collisions")


def bucket_of(sources: FloodSourceTable, source: int) -> int:
    mixed = ((source ^ sources.seed) * 0x9E3779B97F4A7C15) & (2**64 - 1)
    return (mixed >> 32) & (sources.bucket_count - 1)


@given(st.lists(st.tuples(st.sampled_from(["192.0.2.1", "192.0.2.2", "2001:db8::1"]), st.integers(0, 300))))
def test_source_exceeding_the_density_is_reported_once(steps):
    sources, counts, now = make(), Counter(), START
    for address, wait in steps:
        now += wait
        source = parse_source_key(address)
        counts[source, now // 1_000] += 1
        over = counts[source, now // 1_000] == 6
        assert sources.count_datagram(source, now) == (VERDICT_SOURCE_OVER_LIMIT if over else VERDICT_SOURCE_ALLOWED)


@pytest.mark.parametrize("unit", [1_000, 60_000])
def test_ban_expires_and_resets_the_count(unit):
    """This holds even if the ban ends within the same time unit."""
    sources = FloodSourceTable.create(None, 64, sampling_interval_ms=unit, max_datagrams_per_interval=5)
    source = parse_source_key("192.0.2.1")
    assert [sources.count_datagram(source, START) for _ in range(6)] == [VERDICT_SOURCE_ALLOWED] * 5 + [
        VERDICT_SOURCE_OVER_LIMIT
    ]
    assert sources.ban(source, START + 2_500)
    assert sources.list_bans(START) == [(source, 2_500)]
    assert {sources.count_datagram(source, START + wait) for wait in range(0, 2_500, 7)} == {VERDICT_SOURCE_BANNED}
    assert sources.count_datagram(parse_source_key("192.0.2.2"), START) == VERDICT_SOURCE_ALLOWED
    assert [sources.count_datagram(source, START + 2_500) for _ in range(6)] == [VERDICT_SOURCE_ALLOWED] * 5 + [
        VERDICT_SOURCE_OVER_LIMIT
    ]
    assert sources.list_bans(START + 2_500) == []


def test_a_ban_can_be_lifted():
    sources = make()
    source = parse_source_key("2001:db8::1")
    for _ in range(6):
        sources.count_datagram(source, START)
    assert not sources.lift_ban(source, START)
    sources.ban(source, START + 9_000)
    assert sources.lift_ban(source, START)
    assert [sources.count_datagram(source, START) for _ in range(6)] == [VERDICT_SOURCE_ALLOWED] * 5 + [
        VERDICT_SOURCE_OVER_LIMIT
    ]
    assert not sources.ban(parse_source_key("192.0.2.99"), START + 1)  # never seen
    assert not sources.lift_ban(parse_source_key("192.0.2.99"), START)


def test_full_set_evicts_the_least_active_source():
    sources = make()
    banned, busy, quiet, old, *others = colliding(sources, 12)
    sources.count_datagram(old, START - 1_000)
    sources.count_datagram(quiet, START)
    for _ in range(3):
        sources.count_datagram(busy, START)
    sources.count_datagram(banned, START)
    sources.ban(banned, START + 60_000)
    # A source from an earlier time unit is evicted first, at no loss; then always the least active.
    assert sources.count_datagram(others[0], START) == VERDICT_SOURCE_ALLOWED
    assert [sources.count_datagram(source, START) for source in others[1:]] == [VERDICT_FLAG_TABLE_ENTRY_EVICTED] * 7
    assert sources.count_datagram(banned, START) == VERDICT_SOURCE_BANNED
    assert sources.count_datagram(busy, START) == VERDICT_SOURCE_ALLOWED
    assert sources.count_datagram(busy, START) == VERDICT_SOURCE_ALLOWED
    assert sources.count_datagram(busy, START) == VERDICT_SOURCE_OVER_LIMIT


def test_ban_that_expires_first_is_evicted():
    sources = make()
    *four, fifth, sixth = colliding(sources, 6)
    for number, source in enumerate(four):
        sources.count_datagram(source, START)
        sources.ban(source, START + 10_000 - number)
    assert sources.count_datagram(fifth, START) == VERDICT_FLAG_TABLE_ENTRY_EVICTED
    assert {source for source, _ in sources.list_bans(START)} == set(four[:3])
    assert sources.count_datagram(fifth, START) == VERDICT_SOURCE_ALLOWED  # it has not inherited the ban
    assert sources.count_datagram(sixth, START) == VERDICT_FLAG_TABLE_ENTRY_EVICTED
    assert sources.count_datagram(four[3], START) == VERDICT_FLAG_TABLE_ENTRY_EVICTED


def test_spoofed_flood_does_not_hide_a_real_flooder():
    """The flooder is detected among 100,000 addresses that send one datagram each."""
    sources = make(capacity=256, density=50)
    flooder = parse_source_key("192.0.2.1")
    verdicts = Counter()
    for number in range(100_000):
        sources.count_datagram(parse_source_key("10.0.0.0") + number, START)
        if number % 100 == 0:
            verdicts[sources.count_datagram(flooder, START)] += 1
    assert verdicts[VERDICT_SOURCE_OVER_LIMIT] == 1


def test_invalid_table_parameters_are_rejected():
    for wrong in (
        {"sampling_interval_ms": 0, "max_datagrams_per_interval": 1},
        {"sampling_interval_ms": 1, "max_datagrams_per_interval": 0},
    ):
        with pytest.raises(ShmError):
            FloodSourceTable.create(None, 64, **wrong)
    with pytest.raises(ShmError):
        FloodSourceTable.create(None, 0, sampling_interval_ms=1, max_datagrams_per_interval=1)


def test_inherited_table_keeps_its_counts():
    sources = FloodSourceTable.create(
        None, 4_096, sampling_interval_ms=1_000, max_datagrams_per_interval=300, seed=0x1234_5678_9ABC
    )
    source = parse_source_key("192.0.2.1")
    assert {sources.count_datagram(source, START) for _ in range(300)} == {VERDICT_SOURCE_ALLOWED}
    assert FloodSourceTable.from_shared_memory(sources.arena).count_datagram(source, START) == VERDICT_SOURCE_OVER_LIMIT


@pytest.mark.parametrize("step", [1, 1 << 32], ids=["neighbours", "far apart"])
def test_every_slot_can_hold_a_ban(step):
    sources, first = make(capacity=128), parse_source_key("2001:db8::")
    for number in range(1_000):
        assert sources.insert_and_ban(first + step * number, START + 1 + number, START)
    assert len(sources.list_bans(START)) == 128


def test_external_ban_evicts_the_least_active_source_but_no_ban():
    """This holds even right after boot."""
    sources = make(density=999)
    banned, busy, quiet, known, new = colliding(sources, 5)
    sources.insert_and_ban(banned, 150, 0)
    for source, count in ((busy, 256), (quiet, 200), (known, 999)):
        for _ in range(count):
            sources.count_datagram(source, 0)
    for source in (known, new):
        assert sources.insert_and_ban(source, 9_000, 0)
    assert sorted(sources.list_bans(0)) == [(banned, 150), (known, 9_000), (new, 9_000)]
    assert [sources.ban(source, 1) for source in (busy, quiet)] == [True, False]
