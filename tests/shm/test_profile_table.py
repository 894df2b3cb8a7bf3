"""Dialog profile members: atomic updates, exact under races, consistent after any crash."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain

import pytest

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.shm.arena import hash64
from proxy.shm.batch_scan import iter_batches
from proxy.shm.layout import HEADER_BYTES
from proxy.shm.profile_counts import DialogProfileCountChangeDetector
from proxy.shm.profile_table import DIALOG_COUNT_OFFSET, PROFILE_ENTRY_BYTES, DialogProfileTable
from tests.support.shm.processes import crash_points, killed_at, spawn, sum_in_parallel, wait

KEY = b"caller\0alice25"  # hashes to the last stripe and the last of 256 groups
NOW = 1000


def did(number: int) -> bytes:
    return number.to_bytes(8, "little") + bytes(8)


def until_full(action: Callable[[int], bool]) -> int:
    """Call `action` until the table is full; return the number of successful calls."""
    for number in range(1_000):
        try:
            assert action(number)
        except TableFull:
            return number
    raise AssertionError("the table never became full")


def retry_on_lock_timeout(action: Callable[..., bool], *arguments: object) -> bool:
    """Call `action`, retrying on lock timeouts caused by a busy machine."""
    while True:
        with suppress(LockTimeout):
            return action(*arguments)


def run_sweep(table: DialogProfileTable) -> list[bytes]:
    """Run the sweep without checking that dialogs exist; return the keys of all members."""
    keys = []
    cursor = -1
    while cursor:
        rows, cursor = table.scan_members(max(cursor, 0), 1_000)
        for member, key, _, _, _ in rows:
            if key:
                keys.append(key)
            else:
                table.reclaim_slot_leaked_by_crash(member)
    table.free_empty_entries(0, table.profile_entry_capacity, NOW)
    return keys


def groups(table: DialogProfileTable) -> list[tuple[bytes, int, int]]:
    return table.dialog_counts_by_key_prefix(b"", NOW)


def test_join_and_leave_change_the_size():
    table = DialogProfileTable.create(None, 10, 10)
    for number in range(5):
        assert table.add_dialog_within_limit(KEY, did(number), 7, 5, NOW)
    for may_be_in in (False, True):
        assert not table.add_dialog_within_limit(KEY, did(5), 7, 5, NOW, may_be_in)
    assert table.add_dialog_within_limit(KEY, did(4), 7, 5, NOW, True), "it is already a member"
    assert [table.dialog_counts_by_key_prefix(prefix, NOW) for prefix in (b"caller\0", b"alice")] == [[(KEY, 5, 0)], []]
    assert table.member_count(KEY, NOW) == 5
    assert table.member_count(b"caller\0bob", NOW) == 0
    assert sorted(table.list_members(KEY)) == [did(number) for number in range(5)]
    assert table.list_dialog_hashes(KEY) == [7] * 5
    assert table.remove_dialog_from_profile(KEY, did(0), NOW)
    assert not table.remove_dialog_from_profile(KEY, did(0), NOW)
    assert not table.remove_dialog_from_profile(b"caller\0bob", did(1), NOW)
    assert table.add_dialog_within_limit(KEY, did(5), 7, 5, NOW)
    parts = list(iter_batches(table.scan_members, 2))
    assert max(map(len, parts)) == 2
    assert {row[1:] for row in chain(*parts)} == {(KEY, did(n), 7, NOW) for n in range(1, 6)}


def test_corrupt_count_does_not_underflow():
    table = DialogProfileTable.create(None, 10, 10)
    for number in range(2):
        assert table.add_dialog_within_limit(KEY, did(number), 7, 2, NOW)
    counts = range(table.profile_entries_offset + DIALOG_COUNT_OFFSET, table.member_slots_offset, PROFILE_ENTRY_BYTES)
    (at,) = [at for at in counts if table.arena.u32(at)]
    table.arena.put_u32(at, 0)
    for number in range(2):
        table.remove_dialog_from_profile(KEY, did(number), NOW)
    assert table.member_count(KEY, NOW) == 0
    assert table.add_dialog_within_limit(KEY, did(2), 7, 2, NOW)


def test_scan_over_empty_slots_is_incremental():
    table = DialogProfileTable.create(None, 10, 5_000)
    assert table.add_dialog_within_limit(KEY, did(1), 7, 0, NOW)
    keys, cursor, parts = [], 0, 0
    while parts == 0 or cursor:
        rows, cursor = table.scan_members(cursor, 20)
        keys += rows
        parts += 1
    assert [row[2] for row in keys] == [did(1)]
    assert parts == 9


def test_rejected_first_member_creates_no_group():
    table = DialogProfileTable.create(None, 10, 10)
    assert table.store_peer_dialog_count(KEY, 2, 1, 3, NOW + 10, NOW)
    assert not table.add_dialog_within_limit(KEY, did(1), 0, 3, NOW)
    assert groups(table) == [(KEY, 0, 3)]
    assert table.add_dialog_within_limit(KEY, did(1), 0, 4, NOW)
    assert table.member_count(KEY, NOW) == 4
    assert table.member_count(KEY, NOW + 10) == 1, "the peer's count has expired"


@pytest.mark.parametrize("silent", [2, 3])
def test_peer_is_counted_once_after_another_peer_count_expires(silent):
    table = DialogProfileTable.create(None, 10, 10)
    for node in (2, 3):
        assert table.store_peer_dialog_count(KEY, node, 1, 4, NOW + (10 if node == silent else 30), NOW)
    assert table.store_peer_dialog_count(KEY, 5 - silent, 1, 6, NOW + 40, NOW + 20)
    assert table.member_count(KEY, NOW + 20) == 6


def test_counts_of_other_nodes():
    table = DialogProfileTable.create(None, 10, 10)
    assert table.add_dialog_within_limit(KEY, did(1), 0, 0, NOW)
    for node in range(2, 9):
        for count in (99, node):  # the last count wins
            assert table.store_peer_dialog_count(KEY, node, 5, count, NOW + 10, NOW)
    assert table.member_count(KEY, NOW) == 1 + sum(range(2, 9))
    assert not table.store_peer_dialog_count(KEY, 9, 1, 1, NOW + 10, NOW), "counts of at most seven peers are stored"
    assert table.store_peer_dialog_count(KEY, 2, 6, 0, NOW + 10, NOW)
    assert not table.store_peer_dialog_count(KEY, 2, 5, 100, NOW + 10, NOW), (
        "a count from before the peer's restart is ignored"
    )
    assert table.store_peer_dialog_count(KEY, 9, 1, 2, NOW + 10, NOW), "reuses the slot of a peer whose count is 0"
    table.remove_dialog_from_profile(KEY, did(1), NOW)
    assert table.member_count(KEY, NOW) == 2 + sum(range(3, 9))
    assert table.store_peer_dialog_count(KEY, 10, 1, 1, NOW + 11, NOW + 10), "the other peers' counts have expired"
    table.free_empty_entries(0, table.profile_entry_capacity, NOW + 11)
    assert groups(table) == []


def test_full_table_rejects_additions_and_keeps_its_contents():
    table = DialogProfileTable.create(None, 10, 10)
    members = until_full(lambda number: table.add_dialog_within_limit(b"all\0", did(number), 0, 0, NOW))
    assert table.member_count(b"all\0", NOW) == members == len(table.list_members(b"all\0"))
    for number in range(members):
        table.remove_dialog_from_profile(b"all\0", did(number), NOW)
    values = until_full(lambda number: table.store_peer_dialog_count(b"v\0%d" % number, 2, 1, 1, NOW + 10, NOW))
    assert len(groups(table)) == values


def test_colliding_keys_are_distinct_and_keys_have_1_to_128_bytes():
    table = DialogProfileTable.create(None, 256, 128, hash_seed=7)
    assert (table.profile_entry_capacity, table.member_slot_count) == (256, 128)
    keys = [b"p\x00026765", b"p\x00047747", b"x" * 128]
    assert table.hash_profile_key(keys[0]) == table.hash_profile_key(keys[1])
    for key in keys:
        assert table.add_dialog_within_limit(key, did(1), 0, 1, NOW)
    taken_over = DialogProfileTable.from_shared_memory(table.arena)
    assert sorted(groups(taken_over)) == [(key, 1, 0) for key in keys]
    assert taken_over.add_dialog_within_limit(keys[0], did(2), 0, 0, NOW)
    assert [table.remove_dialog_from_profile(key, did(2), NOW) for key in keys[::-1]] == [False, False, True]
    for key, member in ((b"x" * 129, did(1)), (b"", did(1)), (KEY, b"short")):
        with pytest.raises(ShmError, match="bytes"):
            table.add_dialog_within_limit(key, member, 0, 0, NOW)


def names_by_slot(names: Iterable[bytes], hash_of: Callable[[bytes], int], slot_count: int) -> list[bytes]:
    """Return a name for each slot but the last, and one that probes from the first to the last."""
    names_per_slot = [[] for _ in range(slot_count)]
    for name in names:
        names_per_slot[hash_of(name) % slot_count].append(name)
    return [*(names[0] for names in names_per_slot[:-1]), names_per_slot[0][1]]


def test_every_group_slot_is_usable_and_swept():
    table = DialogProfileTable.create(None, 10, 512)
    keys = names_by_slot((b"p\0%d" % number for number in range(4_000)), table.hash_profile_key, 256)
    for key in keys:
        assert table.add_dialog_within_limit(key, did(1), 0, 0, NOW)
        assert table.store_peer_dialog_count(key, 2, 1, 2, NOW + 1, NOW)
    assert run_sweep(table).count(keys[-1]) == 1
    for key in keys[0], keys[-1]:
        assert (table.has_profile_entry(key), table.member_count(key, NOW), table.list_members(key)) == (1, 3, [did(1)])
    assert all(table.remove_dialog_from_profile(key, did(1), NOW) for key in keys)
    swept = [(table.free_empty_entries(at, 100, NOW + 1), len(groups(table))) for at in (0, 100, 200)]
    assert swept == [(100, 156), (200, 56), (0, 0)]


def test_every_member_slot_is_usable():
    table, hash32, now = DialogProfileTable.create(None, 10, 10), 0xFFFF_FFFF, 1_800_000_000
    dids = names_by_slot(map(did, range(2_000)), lambda each: hash64(each, 255), 128)
    for each in dids * 2:
        assert table.add_dialog_within_limit(KEY, each, hash32, 0, now, True)
    assert [*chain(*iter_batches(table.scan_members, 1))] == [
        (slot, KEY, each, hash32, now) for slot, each in enumerate(dids)
    ]
    assert not any(map(table.reclaim_slot_leaked_by_crash, range(128))), "slots of live members are not freed"
    assert table.remove_dialog_from_profile(KEY, dids[0], now)
    assert table.add_dialog_within_limit(b"other", dids[0], 0, 0, now)  # in the same slot
    assert [table.remove_dialog_from_profile(KEY, each, now) for each in dids] == [False] + [True] * 127


def test_group_is_removed_when_its_last_peer_count_drops_to_zero():
    table = DialogProfileTable.create(None, 10, 10)
    results = []
    for incarnation, count in ((6, 0), (6, 3), (6, 0), (1, 2)):
        assert table.store_peer_dialog_count(KEY, 2, incarnation, count, NOW + 10, NOW)
        results.append(groups(table))
    assert results == [[], [(KEY, 0, 3)], [], [(KEY, 0, 2)]]
    for count in (4, 5):  # another peer reuses the entry
        assert table.store_peer_dialog_count(KEY, 3, 1, count, NOW + 20, NOW + 10)
    assert table.member_count(KEY, NOW + 10) == 5


OPERATIONS: dict[str, tuple[int, Callable[[DialogProfileTable], object]]] = {
    "the first joins": (0, lambda table: table.add_dialog_within_limit(KEY, did(9), 1, 3, NOW)),
    "one more joins": (2, lambda table: table.add_dialog_within_limit(KEY, did(9), 1, 3, NOW)),
    "one too many": (3, lambda table: table.add_dialog_within_limit(KEY, did(9), 1, 3, NOW)),
    "one of two leaves": (2, lambda table: table.remove_dialog_from_profile(KEY, did(0), NOW)),
    "the last leaves": (1, lambda table: table.remove_dialog_from_profile(KEY, did(0), NOW)),
    "a peer speaks": (1, lambda table: table.store_peer_dialog_count(KEY, 3, 1, 4, NOW + 5, NOW)),
    "a peer speaks first": (0, lambda table: table.store_peer_dialog_count(KEY, 3, 1, 4, NOW + 5, NOW)),
    "a peer count drops to zero": (0, lambda table: table.store_peer_dialog_count(KEY, 2, 1, 0, NOW + 5, NOW)),
}


@pytest.mark.parametrize("swept", [False, True])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_crash_at_any_store_leaves_members_and_counts_consistent(operation, swept):
    before, action = OPERATIONS[operation]
    sizes = []
    for kill in crash_points(2):
        table = DialogProfileTable.create(None, 10, 10)
        for number in range(before):
            table.add_dialog_within_limit(KEY, did(number), 1, 0, NOW)
        if operation == "a peer count drops to zero":
            table.store_peer_dialog_count(KEY, 2, 1, 4, NOW + 5, NOW)
        kill(action, table)
        # The sweep completes an interrupted change even if no other process touches the group.
        if swept:
            run_sweep(table)
            sizes_by_key = {key: count for key, count, _ in groups(table)}
            assert sizes_by_key.get(KEY, 0) == len(table.list_members(KEY))
        # Any later user of the group finds it consistent.
        table.add_dialog_within_limit(KEY, did(50), 1, 0, NOW)
        own = {key: count for key, count, _ in groups(table)}
        assert own.get(KEY, 0) == len(table.list_members(KEY))
        assert run_sweep(table) == [KEY] * len(table.list_members(KEY))
        rows, _ = table.scan_members(0, 1_000)
        assert all(row[1] for row in rows), "an unowned slot is still claimed"
        table.remove_dialog_from_profile(KEY, did(50), NOW)
        sizes.append(len(table.list_members(KEY)))
        for member in table.list_members(KEY):
            assert table.remove_dialog_from_profile(KEY, member, NOW)
        table.free_empty_entries(0, table.profile_entry_capacity, NOW + 100)
        assert groups(table) == []
        owners = range(table.member_slots_offset, table.member_slots_offset + 32 * table.member_slot_count, 32)
        assert not any(map(table.arena.u32, owners)), "a member slot leaked"
    assert sizes[0] == before
    assert sizes in (sorted(sizes), sorted(sizes, reverse=True)), "a change was undone"


def test_crash_during_crash_repair_is_repaired_too():
    for first in range(3, 16, 4):
        for kill in crash_points(2):
            table = DialogProfileTable.create(None, 10, 10)
            table.add_dialog_within_limit(KEY, did(0), 1, 0, NOW)
            killed_at(first, table.add_dialog_within_limit, KEY, did(1), 1, 0, NOW)
            kill(table.add_dialog_within_limit, KEY, did(2), 1, 0, NOW)
            table.add_dialog_within_limit(KEY, did(3), 1, 0, NOW)
            run_sweep(table)
            assert table.member_count(KEY, NOW) == len(table.list_members(KEY))


@pytest.mark.parametrize("limit", [1, 3, 10])
def test_limit_is_exact_under_a_race(limit):
    """Four concurrent processes offer ten times the limit, for each of 100 keys."""
    table, keys = (DialogProfileTable.create(None, 1_000, 4_000), [b"trunk\0%d" % n for n in range(100)])

    def contend(index: int) -> int:
        return sum(
            retry_on_lock_timeout(
                table.add_dialog_within_limit, key, did(index << 32 | at << 16 | number), 1, limit, NOW
            )
            for at, key in enumerate(keys)
            for number in range(10 * limit // 4 + 1)
        )

    assert sum_in_parallel(4, contend) == 100 * limit
    assert {table.member_count(key, NOW) for key in keys} == {limit}


# -- Member counts that changed since the last poll -----------------------------------------------


STARTED_AT = 1_000


def dialog_id(number: int) -> bytes:
    return number.to_bytes(16, "little")


def test_only_changed_counts_are_reported():
    table = DialogProfileTable.create(None, 256, 256)
    counts = DialogProfileCountChangeDetector(table)
    table.store_peer_dialog_count(b"p\0c", 2, 1, 7, STARTED_AT + 10, STARTED_AT)
    assert (counts.changed_dialog_counts(), counts.used_profile_entry_count) == ({}, 1), (
        "a peer's members are not counted as local"
    )
    table.add_dialog_within_limit(b"p\0a", dialog_id(1), 1, 0, STARTED_AT)
    table.add_dialog_within_limit(b"p\0a", dialog_id(2), 1, 0, STARTED_AT)
    table.add_dialog_within_limit(b"p\0b", dialog_id(3), 1, 0, STARTED_AT)
    assert counts.changed_dialog_counts() == {b"p\0a": 2, b"p\0b": 1}
    assert (counts.changed_dialog_counts(), counts.used_profile_entry_count) == ({}, 3)
    table.remove_dialog_from_profile(b"p\0a", dialog_id(1), STARTED_AT)
    table.remove_dialog_from_profile(b"p\0b", dialog_id(3), STARTED_AT)
    assert counts.changed_dialog_counts() == {b"p\0a": 1, b"p\0b": 0}
    assert counts.used_profile_entry_count == 2
    slot = table.hash_profile_key(b"p\0a") & 255
    alike = next(key for n in range(9_999) if table.hash_profile_key(key := b"%d" % n) & 255 == slot)
    table.remove_dialog_from_profile(b"p\0a", dialog_id(2), STARTED_AT)
    table.add_dialog_within_limit(alike, dialog_id(2), 1, 0, STARTED_AT)
    assert counts.changed_dialog_counts() == {b"p\0a": 0, alike: 1}, "the same count, but for another group"


def test_changes_in_first_and_last_group_slot_are_reported():
    table, keys = DialogProfileTable.create(None, 16, 256), [b"p\0%d" % n for n in range(4_000)]
    key_by_slot = {table.hash_profile_key(key) % table.profile_entry_capacity: key for key in keys}
    for slot in (0, table.profile_entry_capacity - 1):
        assert table.add_dialog_within_limit(key_by_slot[slot], dialog_id(slot), 1, 0, STARTED_AT)
    assert DialogProfileCountChangeDetector(table).changed_dialog_counts() == {
        key_by_slot[0]: 1,
        key_by_slot[table.profile_entry_capacity - 1]: 1,
    }


def test_reported_changes_match_a_model_under_random_operations():
    rng = random.Random(5)
    table = DialogProfileTable.create(None, 256, 1_024, hash_seed=1)
    counts = DialogProfileCountChangeDetector(table)
    members: dict[bytes, set[int]] = {}
    reported: dict[bytes, int] = {}
    for number in range(4_000):
        key = b"p\0%d" % rng.randrange(60)
        inside = members.setdefault(key, set())
        if inside and rng.random() < 0.55:
            assert table.remove_dialog_from_profile(key, dialog_id(inside.pop()), STARTED_AT)
        elif sum(map(len, members.values())) < 400:
            assert table.add_dialog_within_limit(key, dialog_id(number), 1, 0, STARTED_AT)
            inside.add(number)
        if rng.random() < 0.1:
            reported.update(counts.changed_dialog_counts())
            assert {k: n for k, n in reported.items() if n} == {
                k: len(inside) for k, inside in members.items() if inside
            }


def test_call_is_counted_although_the_lock_holder_was_descheduled(monkeypatch):
    def hold_lock() -> None:
        table.arena.lock(last_stripe)
        os.eventfd_write(is_held, 1)
        os.eventfd_read(may_continue)
        time.sleep(0.1)
        table.arena.unlock(last_stripe)

    monkeypatch.setattr("proxy.shm.profile_table.LONG_LOCK_WAIT_NS", 30_000_000_000)
    table, is_held, may_continue = DialogProfileTable.create(None, 256, 256), os.eventfd(0), os.eventfd(0)
    last_stripe = HEADER_BYTES + (256 - 1) * 64
    holder = spawn(hold_lock)
    os.eventfd_read(is_held)
    with pytest.raises(LockTimeout):
        table.add_dialog_within_limit(KEY, did(1), 1, 5, NOW)
    table.allow_long_lock_wait()
    os.eventfd_write(may_continue, 1)
    assert table.add_dialog_within_limit(KEY, did(1), 1, 5, NOW)
    assert wait(holder) == 0
    os.close(is_held), os.close(may_continue)
