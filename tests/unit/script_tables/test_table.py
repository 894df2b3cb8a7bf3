"""The policy table API, on a real shared-memory file."""

from __future__ import annotations

from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace

import pytest

from proxy.errors import TableError
from proxy.limits import counters as counter_ids
from proxy.limits.bounds import MAX_SCRIPT_TABLE_KEY_BYTES, MAX_SCRIPT_TABLE_VALUE_BYTES
from proxy.script_tables.record import (
    NEVER_EXPIRES,
    NodeShareOfTableValue,
    ScriptTableRecord,
    decode_script_table_record,
    encode_script_table_record,
)
from proxy.script_tables.table import (
    KeyValueTableContext,
    ScriptTable,
    delete_excess_tombstones,
    delete_expired_records,
    write_replicated_record,
)
from proxy.shm.process_table import ProcessTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.versions.hlc import HybridClock


class Bench:
    """A policy table with a manually advanced clock."""

    def __init__(self, directory: Path, capacity: int = 100, seconds: int = 60, is_cache: bool = True) -> None:
        self.now_ms = 1_700_000_000_000
        self.counters = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0)
        self.records = SharedKeyValueStore.create(str(directory / "x.table"), capacity, seed=7)
        writer = KeyValueTableContext(1, HybridClock(), lambda: self.now_ms, self.counters)
        self.table = ScriptTable("x", self.records, seconds, writer, is_cache)

    def sweep(self) -> int:
        delete_expired_records(self.records, (1, 0, 0), self.now_ms, lambda: None)
        return self.records.count


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_get_set_setdefault_and_increment(bench):
    table = bench.table
    assert table.get("a") is None
    assert table.get("a", 0) == 0
    table.set("zero", 0)
    assert table.get("zero", 5) == table.setdefault("zero", 5) == 0
    for text in (b"", b" 7\n"):
        table.set("a ", text)
        assert (table.get("a ", 5), table.get("a")) == (text, None)
    table.set("a", "Zoë")
    assert (table.get(b"a"), table.get("A")) == ("Zoë".encode(), None)
    assert table.setdefault("a", b"other") == "Zoë".encode()
    assert table.setdefault("b", 4) == 4
    assert [table.increment("b"), table.increment("b", -3), table.increment("c")] == [5, 2, 1]
    assert [table.remove("b"), table.remove("b"), table.get("b")] == [True, False, None]
    record_count = bench.records.count
    assert not table.remove("never there")
    assert bench.records.count == record_count
    assert table.increment("b") == 1


def test_entry_lifetimes(bench):
    table = bench.table
    table.set("ever", 1, seconds=0)
    table.set("brief", 1, seconds=0.0001)
    assert table.get("brief") == 1
    table.set("brief", 1, seconds=0.5)
    table.setdefault("given", 1, seconds=0.5)
    table.increment("usual")
    bench.now_ms += 499
    assert table.get("brief") == 1
    bench.now_ms += 1
    values = [table.get(key) for key in ("ever", "brief", "given", "usual")]
    assert values == [1, None, None, 1]
    assert not table.remove("brief"), "the entry has expired, although it is not swept yet"
    bench.now_ms += 59_499
    assert table.increment("usual") == 2
    assert bench.sweep() == 2
    bench.now_ms += 1
    assert table.get("usual") is None
    assert bench.sweep() == 1
    assert (bench.records.total_item_count, bench.records.expires_at(b"x\0ever")) == (1, NEVER_EXPIRES)
    table.remove("ever")
    assert bench.records.total_item_count == 0  # although a record still exists
    assert bench.records.expires_at(b"x\0ever") == bench.now_ms + 600_000, "the tombstone is checked again at that time"
    assert table.increment("usual") == 1
    table.set("replaced", 1, seconds=0)
    table.set("replaced", 1, seconds=5)
    bench.now_ms += 700_000
    assert bench.sweep() == 2  # other nodes may not have the removal yet
    delete_expired_records(bench.records, (1, 0, 2**64 - 1), bench.now_ms, lambda: None)
    assert bench.records.count == 0


def test_incrementing_a_numeric_string_keeps_its_expiry(bench):
    bench.table.set("a", "5", seconds=10)
    assert bench.table.increment("a") == 6
    assert bench.table.get_with_expiry("a") == (6, bench.now_ms + 10_000)
    bench.table.set("a", 0, seconds=5)
    assert (bench.table.get_with_expiry("a"), bench.table.get_with_expiry("b")) == ((0, bench.now_ms + 5_000), None)
    parts = (
        NodeShareOfTableValue((1, 2), 1, bench.now_ms + 9, b"before"),
        NodeShareOfTableValue((2, 3), 1, bench.now_ms + 7, b"last"),
    )
    bench.records.commit(b"x\0b", 0, encode_script_table_record(ScriptTableRecord(node_values=parts)), NEVER_EXPIRES, 1)
    assert bench.table.get_with_expiry("b") == (b"last", bench.now_ms + 7)


def test_number_lives_as_long_as_its_longest_lived_part(bench):
    parts = (NodeShareOfTableValue((1, 2), 1, NEVER_EXPIRES, 4), NodeShareOfTableValue((2, 3), 1, bench.now_ms, 5))
    assert write_replicated_record(
        bench.records,
        b"x\0a",
        0,
        encode_script_table_record(ScriptTableRecord(node_values=parts)),
        bench.counters,
        True,
    )
    assert (bench.table.setdefault("a", 0), bench.records.expires_at(b"x\0a")) == (4, NEVER_EXPIRES)


def test_hook_runs_before_each_write(bench):
    calls = []
    table = bench.table.with_write_hook(lambda: calls.append(bench.table.get("a")), None)
    table.set("a", 1)
    table.increment("a")
    table.get("a")
    assert calls == [None, 1]


def test_numbers_are_limited_to_62_bits(bench):
    for sign in (1, -1):
        bench.table.set("a", sign * (2**62 - 1))
        bench.table.increment("a", sign)
        with pytest.raises(ValueError, match="must not exceed"):
            bench.table.increment("a", sign)
        assert bench.table.get("a") == sign * 2**62
    bench.table.set("a", "9" * 18)
    with pytest.raises(ValueError, match="must not exceed"):
        bench.table.increment("a", 2**62)


def test_latest_write_wins_even_if_the_local_clock_is_behind(bench):
    remote = ScriptTableRecord().with_value(b"theirs", NEVER_EXPIRES, (bench.now_ms + 5_000 << 16, 2), bench.now_ms)
    assert bench.records.commit(b"x\0a", 0, encode_script_table_record(remote), NEVER_EXPIRES, 1)
    bench.table.set("a", "ours")
    local = decode_script_table_record(bench.records.read(b"x\0a"))
    assert local.merged_with(remote).value(bench.now_ms) == b"ours"


def test_write_is_retried_after_a_concurrent_change(bench):
    others = [bench.table] * 9

    def now_ms() -> int:  # another writer increments during each clock read
        return others.pop().increment("a") and bench.now_ms if others else bench.now_ms

    local = ScriptTable("x", bench.records, 60, KeyValueTableContext(2, HybridClock(), now_ms, bench.counters))
    assert (local.increment("a"), bench.table.get("a"), bench.records.total_item_count) == (10, 10, 1)
    parts = decode_script_table_record(bench.records.read(b"x\0a")).node_values
    assert {part.version_at_creation[1]: part.value for part in parts} == {1: 9, 2: 1}, (
        "each node increments its own part"
    )


def test_write_lost_to_a_lock_timeout_is_reported_and_counted(bench):
    records = bench.records
    hashed = records.hash_key(b"x\0a")
    records.lock_stripe(hashed & records.lock_stripe_mask)
    assert bench.table.set("a", 1) is False
    records.arena.unlock(records.stripe_lock_offset(hashed))
    assert (bench.table.get("a"), bench.counters.get(counter_ids.LOCK_TIMEOUTS)) == (None, 1)
    assert bench.table.set("a", 1) is True


def test_corrupt_record_is_swept(bench):
    bench.table.set("whole", 1)
    bench.records.commit(b"x\0torn", 0, b"\xff" * 40, bench.now_ms - 1, 1)
    assert bench.table.get("torn") is None
    assert bench.sweep() == 1
    _, cas_token = bench.records.read_with_cas_token(b"x\0whole")
    assert write_replicated_record(bench.records, b"x\0whole", cas_token, None, bench.counters, True), (
        "replication can still delete a record"
    )
    assert bench.records.count == 0


def test_expired_entry_is_kept_for_the_peer_grace_period(bench):
    bench.table.set("a", 1, seconds=10)
    bench.now_ms += 39_000
    delete_expired_records(bench.records, (1, 30, 2**64 - 1), bench.now_ms, lambda: None)
    assert bench.records.count == 1
    bench.now_ms += 2_000
    delete_expired_records(bench.records, (1, 30, 2**64 - 1), bench.now_ms, lambda: None)
    assert bench.records.count == 0


def test_entry_set_during_the_sweep_is_kept(bench):
    class Overtaken(SharedKeyValueStore):
        def read_with_cas_token(self, key: bytes) -> tuple[bytes | None, int]:
            snapshot = super().read_with_cas_token(key)
            bench.table.setdefault("a", 2)  # by another process
            return snapshot

    bench.table.set("a", 1)
    bench.now_ms += 60_000
    delete_expired_records(Overtaken.from_shared_memory(bench.records.arena), (1, 0, 0), bench.now_ms, lambda: None)
    assert bench.table.get("a") == 2


def test_long_sweep_yields_to_other_work(tmp_path):
    bench, left = Bench(tmp_path, capacity=200), []
    for number in range(200):
        bench.table.set(str(number), 1)
    delete_expired_records(bench.records, (1, 0, 0), bench.now_ms + 60_000, lambda: left.append(bench.records.count))
    assert (len(left) > 2, left[-1]) == (True, 0)


def test_full_table_evicts_the_entry_that_expires_first(tmp_path):
    bench = Bench(tmp_path, capacity=8)
    for number in range(8):
        bench.table.set(str(number), number, seconds=10 + number)
    bench.table.set("new", 1)
    assert bench.records.count == 8
    assert [key for key in map(str, range(8)) if bench.table.get(key) is None] == ["0"]
    assert bench.counters.get(counter_ids.SCRIPT_TABLE_EVICTIONS) == 1
    assert bench.table.get("new") == 1


def test_eviction_searches_after_the_key_and_then_from_the_start(bench):
    records, names = bench.records, [b"%d" % number for number in range(2_000)]
    keys = {records.hash_key(name) & records.bucket_mask: name for name in names}
    ends = {10: 2, 20: 1, 40: 9, 50: 8, 60: 7}
    for bucket, end in ends.items():
        assert records.commit(keys[bucket], 0, b"record", end, 1)
    for evicted in (60, 50, 40, 20, 10):
        assert records.evict_soonest_expiring(keys[30])
        del ends[evicted]
        assert {key for key, _ in records.scan(0, 99)[0]} == {keys[bucket] for bucket in ends}
    assert not records.evict_soonest_expiring(keys[30])


def test_key_value_and_lifetime_limits(bench):
    table, long = bench.table, "k" * MAX_SCRIPT_TABLE_KEY_BYTES
    table.set(long + "1", 1)  # keys may come from the network
    table.set(long + "2", 2)
    assert [table.get(long + "1"), table.get(long + "2"), table.get(long)] == [1, 2, None]
    digest = blake2b(f"{long}1".encode(), digest_size=16).digest()
    assert bench.records.read(b"x\0" + long[:-16].encode() + digest), "all nodes shorten the key in the same way"
    table.set(long, "v" * MAX_SCRIPT_TABLE_VALUE_BYTES)
    assert bench.records.read(b"x\0" + long.encode()), "this key is short enough to be stored unchanged"
    for refused in ("ü" + "v" * (MAX_SCRIPT_TABLE_VALUE_BYTES - 1), 2**62 + 1, -(2**62) - 1):
        with pytest.raises(ValueError, match="in a table"):
            table.set("a", refused)
    for invalid in (None, 1.5, ["a"]):
        with pytest.raises(TypeError):
            table.set("a", invalid)
    for wrong, by in ((TypeError, 1.5), (TypeError, "1"), (ValueError, 2**62 + 1)):
        with pytest.raises(wrong, match="a table"):
            table.increment("b", by)
    with pytest.raises(TypeError):
        table.get(None)
    for seconds in (-1, 2**64 // 1_000, float("nan")):
        with pytest.raises(ValueError, match="invalid lifetime"):
            table.set("a", 1, seconds=seconds)


@pytest.mark.parametrize("live_count", [1, 50, 99])
def test_removed_keys_evict_no_live_one(bench, live_count):
    for number in range(live_count):
        bench.table.increment(f"account{number}")
    for number in range(300):
        bench.now_ms += 1
        bench.table.set(f"call{number}", "north")
        assert bench.table.remove(f"call{number}")
    assert bench.counters.get(counter_ids.SCRIPT_TABLE_EVICTIONS) == 0
    for replicated_version, records in ((0, 100), (1 << 63, live_count)):
        delete_excess_tombstones(bench.records, replicated_version, lambda: None)
        assert bench.records.count == records
    assert {bench.table.get(f"account{number}") for number in range(live_count)} == {1}


def fill(bench: Bench) -> list[str]:
    """Add keys until the table rejects one, and return those that it has acknowledged."""
    keys = []
    with pytest.raises(TableError, match=r"\[tables.x\] is full"):  # noqa: PT012
        for number in range(1_000):
            assert bench.table.set(f"key {number}", number)
            keys.append(f"key {number}")
    return keys


def test_full_table_rejects_new_keys_and_keeps_all_others(tmp_path):
    bench = Bench(tmp_path, is_cache=False)
    keys = fill(bench)
    for write in (bench.table.increment, bench.table.setdefault):
        with pytest.raises(TableError):
            write("new", 1)
    record = encode_script_table_record(
        ScriptTableRecord(node_values=(NodeShareOfTableValue((1, 2), 1, NEVER_EXPIRES, 4),))
    )
    assert write_replicated_record(bench.records, b"x\0of a peer", 0, record, bench.counters, False)
    assert [*map(bench.table.get, keys)] == [*range(100)]
    assert bench.table.increment(keys[1]) == 2, "an existing key needs no room"
    assert bench.table.remove(keys[0])
    assert bench.table.set("new", 1), "a removed key makes room"


def test_emergency_call_gets_no_error_from_a_full_table(tmp_path):
    bench = Bench(tmp_path, is_cache=False)
    keys = fill(bench)
    assert not bench.table.with_write_hook(int, SimpleNamespace(is_emergency=True)).set("callback", 1)
    with pytest.raises(TableError):
        bench.table.with_write_hook(int, SimpleNamespace(is_emergency=False)).set("callback", 1)
    assert None not in map(bench.table.get, keys)
