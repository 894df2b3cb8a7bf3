"""The set of calls that a draining worker keeps, which must survive writer crashes."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import ShmError
from proxy.shm.draining_calls import HASH_SLOT_COUNT, MAX_DRAINING_CALLS, CallIdsOfDrainingWorker
from tests.support.shm.processes import crash_points

CALLS = st.sampled_from([0, 1, 4, 7, 2**31, 2**32 - 1, *range(5_000, 5_010)])  # few values, so that they recur


@given(st.lists(st.tuples(st.booleans(), CALLS), max_size=60))
def test_behaves_like_a_set(steps):
    draining_calls = CallIdsOfDrainingWorker.create()
    expected: set[int] = set()
    for add, call in steps:
        if add:
            assert draining_calls.add(call)
            expected.add(call)
        else:
            draining_calls.remove(call)
            expected.discard(call)
        assert draining_calls.contains_call(call) == add
    assert {call for call in range(5_000, 5_010) if draining_calls.contains_call(call)} == expected & set(
        range(5_000, 5_010)
    )


def test_many_calls_can_be_added_and_removed():
    draining_calls = CallIdsOfDrainingWorker.create()
    numbers = random.Random(7)
    calls = [numbers.getrandbits(32) for _ in range(100_000)]
    assert all(draining_calls.add(call) for call in calls)
    assert all(draining_calls.contains_call(call) for call in calls)
    others = [numbers.getrandbits(32) for _ in range(10_000)]
    assert sum(draining_calls.contains_call(call) for call in others) <= 5
    for call in calls[::2]:
        draining_calls.remove(call)
    assert all(draining_calls.contains_call(call) for call in {*calls[1::2]} - {*calls[::2]})
    for call in calls:
        draining_calls.remove(call)
    assert not any(draining_calls.contains_call(call) for call in calls)
    draining_calls.clear()
    assert (draining_calls.used_slot_count, draining_calls.contains_call(calls[0])) == (0, False)


def test_full_set_rejects_new_calls_and_lookups_terminate():
    draining_calls = CallIdsOfDrainingWorker.create()
    assert [
        draining_calls.add(1),
        draining_calls.contains_call(1),
        draining_calls.remove(1),
        draining_calls.contains_call(1),
    ] == [True, True, None, False]
    draining_calls.clear()
    added = sum(draining_calls.add(call) for call in range(10, 10 + HASH_SLOT_COUNT))
    assert added == MAX_DRAINING_CALLS
    assert draining_calls.contains_call(10)
    assert not draining_calls.contains_call(10 + HASH_SLOT_COUNT)
    assert draining_calls.add(10), "an existing entry needs no free slot"


def test_set_is_joined_by_path_and_a_foreign_file_is_rejected(tmp_path):
    path = str(tmp_path / "kept")
    draining_calls = CallIdsOfDrainingWorker.create(path)
    draining_calls.add(77)
    joined = CallIdsOfDrainingWorker.open_shared(path)
    assert joined.contains_call(77)
    draining_calls.add(78)
    assert joined.contains_call(78)
    draining_calls.arena.put_u64(0, 5)
    with pytest.raises(ShmError):
        CallIdsOfDrainingWorker.open_shared(path)


def test_crash_at_any_store_does_not_affect_other_calls():
    draining_calls = CallIdsOfDrainingWorker.create()
    for call in range(100, 110):
        draining_calls.add(call)
    for kill in crash_points(1):
        kill(lambda: (draining_calls.add(200), draining_calls.remove(105), draining_calls.add(105)))
        assert all(draining_calls.contains_call(call) for call in range(100, 110) if call != 105)
    assert draining_calls.contains_call(200)
    assert draining_calls.contains_call(105)
