"""The hybrid logical clock: versions always increase, whatever the wall clock does."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import VersionClockOverflowError
from proxy.versions.hlc import HybridClock, version_timestamp_ms

LAST = 2**64 - 1
WALLS = st.integers(0, 2**48 - 2)


def test_version_consists_of_milliseconds_and_a_counter():
    clock = HybridClock()
    first, second, third = (clock.next_version(1000), clock.next_version(1000), clock.next_version(1001))
    assert (version_timestamp_ms(first), first & 0xFFFF) == (1000, 0)
    assert (version_timestamp_ms(second), second & 0xFFFF) == (1000, 1)
    assert (version_timestamp_ms(third), third & 0xFFFF) == (1001, 0)


def test_wall_clock_going_back_only_increments_the_counter():
    clock = HybridClock()
    before = clock.next_version(5_000)
    assert clock.next_version(10) == before + 1


def test_a_full_counter_carries_into_the_milliseconds():
    clock = HybridClock()
    clock.observe_peer_version(7 << 16 | 0xFFFF, 7)
    assert clock.last_version & 0xFFFF == 0xFFFF
    version = clock.next_version(7)
    assert (version_timestamp_ms(version), version & 0xFFFF) == (8, 0)


def test_tick_exceeds_the_floor_even_with_a_slow_clock():
    clock = HybridClock()
    floor = 9_000 << 16 | 5
    assert clock.next_version(1_000, floor) == floor + 1
    assert clock.next_version(1_000) == floor + 2


@pytest.mark.parametrize(("lead", "adopted"), [(0, True), (60_000, True), (60_001, False), (10**9, False)])
def test_peer_version_is_adopted_only_within_max_lead(lead, adopted):
    clock = HybridClock(max_peer_clock_lead_ms=60_000)
    local_version = clock.next_version(1_000)
    peer_version = (1_000 + lead) << 16 | 3
    assert clock.observe_peer_version(peer_version, 1_000) is adopted
    assert clock.last_version == (max(local_version, peer_version) if adopted else local_version)


def test_an_older_version_changes_nothing():
    clock = HybridClock()
    local_version = clock.next_version(1_000)
    assert clock.observe_peer_version(5, 1_000)
    assert clock.last_version == local_version


def test_tick_after_the_last_version_raises():
    clock = HybridClock()
    assert clock.next_version(1, LAST - 1) == LAST
    with pytest.raises(VersionClockOverflowError):
        clock.next_version(1)


def test_negative_max_lead_is_rejected():
    with pytest.raises((ValueError, OverflowError)):
        HybridClock(max_peer_clock_lead_ms=-1)
    assert HybridClock(max_peer_clock_lead_ms=0).observe_peer_version(7 << 16, 7)


@given(st.lists(st.tuples(WALLS, st.integers(0, 2**63)), min_size=1, max_size=50))
def test_tick_exceeds_previous_version_floor_and_wall_clock(steps):
    clock = HybridClock()
    previous = 0
    for wall, floor in steps:
        version = clock.next_version(wall, floor)
        assert version > previous
        assert version > floor
        assert version >= wall << 16
        previous = version


@given(st.lists(st.tuples(st.booleans(), WALLS, WALLS), max_size=50))
def test_tick_exceeds_every_observed_version(steps):
    clock = HybridClock()
    seen = 0
    for observes, wall, peer_version in steps:
        if observes:
            if clock.observe_peer_version(peer_version << 16, wall):
                seen = max(seen, peer_version << 16)
                assert peer_version <= wall + clock.max_peer_clock_lead_ms
        else:
            version = clock.next_version(wall)
            assert version > seen
            seen = version
