"""The API with which policies and control commands use shared key-value tables (script tables). A
write is retried if another process has changed the record at the same time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

from proxy.errors import CorruptRecord, LockTimeout, TableError, TableFull
from proxy.limits.bounds import MAX_SCRIPT_TABLE_INTEGER, MAX_SCRIPT_TABLE_KEY_BYTES, MAX_SCRIPT_TABLE_VALUE_BYTES
from proxy.limits.counters import LOCK_TIMEOUTS, SCRIPT_TABLE_EVICTIONS
from proxy.script_tables.codec import KeyValueRecordCodec
from proxy.script_tables.record import (
    NEVER_EXPIRES,
    NodeShareOfTableValue,
    ScriptTableRecord,
    TableValue,
    VersionAndNodeId,
    decode_script_table_record,
    encode_script_table_record,
)
from proxy.shm.batch_scan import iter_batches
from proxy.shm.process_table import Counters
from proxy.shm.script_records import SharedKeyValueStore
from proxy.sip.grammar import as_bytes
from proxy.versions.hlc import HybridClock, version_timestamp_ms

MAX_COMMIT_ATTEMPTS: Final = 64  # retries when another process changes the record concurrently
_MAX_EVICTIONS_PER_WRITE: Final = 16  # maximum evictions to make a large record fit
_SWEEP_BATCH_SIZE: Final = 64
_BUCKETS_PER_TOMBSTONE_BATCH: Final = 256
_MAX_TOMBSTONE_SHARE: Final = 0.25  # of a table's capacity
_MAX_FILL_LEVEL_WITH_TOMBSTONES: Final = 0.75
_ANY_VERSION: Final = 0xFFFF_FFFF_FFFF_FFFF
# delay before checking whether a permanent value's tombstone can be dropped
_TOMBSTONE_PURGE_CHECK_DELAY_MS: Final = 600_000
_MAX_TTL_S: Final = 10**16  # maximum TTL, so that the expiry fits in 64 bits of milliseconds
_SCRIPT_RECORD_CODEC: Final = KeyValueRecordCodec()
_KEY_HASH_BYTES: Final = 16

StrOrBytes = str | bytes
RecordUpdateFunction = Callable[[ScriptTableRecord, VersionAndNodeId], ScriptTableRecord]


class KeyValueTableContext(NamedTuple):
    """A process's node ID, clocks and counters, for its use of the policy's key-value tables."""

    node_id: int
    clock: HybridClock
    now_ms: Callable[[], int]  # wall clock
    counters: Counters


class ScriptTable:
    """A named key-value table for policies, shared by all workers and nodes.

    A full cache evicts other records, and a locked one drops the write. Any other table raises TableError instead,
    except to an emergency call, whose write it drops.
    """

    def __init__(
        self,
        name: str,
        records: SharedKeyValueStore,
        default_ttl_s: int,
        writer: KeyValueTableContext,
        is_cache: bool = True,
    ) -> None:
        self.records = records
        self._is_cache = is_cache
        self._request: object = None
        self._before_write_hook: Callable[[], object] | None = None
        self._key_prefix = name.encode() + b"\0"
        self._default_ttl_s = default_ttl_s
        self._context = writer

    def with_write_hook(self, before_write: Callable[[], object], request: object) -> ScriptTable:
        """Return a view of this table for a request or a job, which calls `before_write` ahead of each write."""
        view = ScriptTable.__new__(ScriptTable)
        view.records = self.records
        view._key_prefix = self._key_prefix
        view._context = self._context
        view._is_cache = self._is_cache
        view._request = request
        view._default_ttl_s, view._before_write_hook = self._default_ttl_s, before_write
        return view

    def get(self, key: StrOrBytes, default: TableValue | None = None) -> TableValue | None:
        """Return the bytes or integer stored under `key`, or `default` if there is none."""
        body = self.records.read(self._storage_key(key))
        value = None if body is None else decode_record_or_default(body).value(self._context.now_ms())
        return default if value is None else value

    def get_with_expiry(self, key: StrOrBytes) -> tuple[TableValue, int] | None:
        """Return the value of `key` and its expiry in wall-clock ms, or None if absent."""
        record = decode_record_or_default(self.records.read(self._storage_key(key)))
        now_ms = self._context.now_ms()
        value = record.value(now_ms)
        return None if value is None else (value, record.unexpired_per_node_values(now_ms)[-1].expires_at_ms)

    def set(self, key: StrOrBytes, value: StrOrBytes | int, seconds: float | None = None) -> bool:
        """Store a text or an integer, and return False if the write was dropped.

        `seconds` overrides the table's default lifetime.
        """
        now_ms = self._context.now_ms()
        stored_value, expires_at_ms = validate_value(value), self._expiry_ms(seconds, now_ms)
        _, is_stored = self._update_record(
            key, lambda record, version: record.with_value(stored_value, expires_at_ms, version, now_ms)
        )
        return is_stored

    def setdefault(self, key: StrOrBytes, value: StrOrBytes | int, seconds: float | None = None) -> TableValue:
        """Return the value of `key`, first storing `value` if absent; atomic across workers."""
        now_ms = self._context.now_ms()
        stored_value, expires_at_ms = validate_value(value), self._expiry_ms(seconds, now_ms)

        def set_if_missing(record: ScriptTableRecord, version: VersionAndNodeId) -> ScriptTableRecord:
            exists = record.value(now_ms) is not None
            return record if exists else record.with_value(stored_value, expires_at_ms, version, now_ms)

        stored = self._update_record(key, set_if_missing)[0].value(now_ms)
        return stored_value if stored is None else stored

    def increment(self, key: StrOrBytes, by: int = 1, seconds: float | None = None) -> int:
        """Add `by` to the counter under `key`, and return the new value.

        Without `seconds`, an existing counter keeps its expiry time. With `seconds`, the amount
        that this cluster node has added expires that long from now; the amounts added by other
        nodes keep their own expiry times.
        """
        by, reset_expiry = _validate_number(by), seconds is not None
        now_ms = self._context.now_ms()
        expires_at_ms = self._expiry_ms(seconds, now_ms)

        def add(record: ScriptTableRecord, version: VersionAndNodeId) -> ScriptTableRecord:
            return record.with_counter_incremented(by, expires_at_ms, version, now_ms, reset_expiry)

        updated: ScriptTableRecord = self._update_record(key, add)[0]
        value = updated.value(now_ms)
        return value if isinstance(value, int) else by

    def remove(self, key: StrOrBytes) -> bool:
        """Remove a key; return True if it had a value."""
        now_ms = self._context.now_ms()
        record_parts: list[NodeShareOfTableValue] = []

        def to_tombstone(record: ScriptTableRecord, version: VersionAndNodeId) -> ScriptTableRecord:
            record_parts[:] = record.unexpired_per_node_values(now_ms)
            return record.as_tombstone(version, now_ms) if record_parts else record

        self._update_record(key, to_tombstone)
        return len(record_parts) > 0

    def _expiry_ms(self, seconds: float | None, now_ms: int) -> int:
        """Return the expiry time, in wall-clock ms, of a value written now."""
        lifetime_s = self._default_ttl_s if seconds is None else seconds
        if not 0 <= lifetime_s <= _MAX_TTL_S:
            raise ValueError(f"invalid lifetime of {seconds} seconds")
        return now_ms + max(int(1_000 * lifetime_s), 1) if lifetime_s else NEVER_EXPIRES

    def _storage_key(self, key: StrOrBytes) -> bytes:
        """Return the key in shared memory for a policy's `key`. It starts with this table's prefix,
        and a key that is too long is shortened with a hash.
        """
        if not isinstance(key, (str, bytes)):
            raise TypeError(f"a table key must be str or bytes, not {key!r}")
        name = as_bytes(key)
        if len(name) > MAX_SCRIPT_TABLE_KEY_BYTES:
            digest = blake2b(name, digest_size=_KEY_HASH_BYTES).digest()
            name = name[: MAX_SCRIPT_TABLE_KEY_BYTES - _KEY_HASH_BYTES] + digest
        return self._key_prefix + name

    def _update_record(self, key: StrOrBytes, update: RecordUpdateFunction) -> tuple[ScriptTableRecord, bool]:
        """Atomically replace the record of `key` with the result of the callback `update`.

        Return the new record, and whether the table has it.
        """
        writer, storage_key = self._context, self._storage_key(key)
        clock = writer.clock
        if self._before_write_hook is not None:
            self._before_write_hook()
        for _ in range(MAX_COMMIT_ATTEMPTS):
            body = self.records.read(storage_key)
            cas_token = self.records.cas_token_of_last_read_record
            old_record = decode_record_or_default(body)
            version = clock.next_version(writer.now_ms(), old_record.newest_version)
            new_record = update(old_record, (version, writer.node_id))
            if new_record is old_record:
                return old_record, True
            body = encode_script_table_record(new_record)
            try:
                if _commit_decoded_record(
                    self.records, storage_key, cas_token, new_record, body, writer.counters, self._is_cache
                ):
                    return new_record, True
            except TableFull:
                self._on_write_dropped("is full: raise its capacity, or let its records expire")
                return new_record, False
            except LockTimeout:
                break
        writer.counters.add(LOCK_TIMEOUTS, 1)
        self._on_write_dropped("is locked by another process")
        return new_record, False

    def _on_write_dropped(self, reason: str) -> None:
        if not self._is_cache and not getattr(self._request, "is_emergency", False):
            raise TableError(f"[tables.{self._key_prefix[:-1].decode()}] {reason}") from None


def decode_record_or_default(body: bytes | None) -> ScriptTableRecord:
    """Decode a stored record; return an empty record if it is missing or corrupt."""
    try:
        return ScriptTableRecord() if body is None else decode_script_table_record(body)
    except CorruptRecord:
        return ScriptTableRecord()


def validate_value(value: StrOrBytes | int) -> TableValue:
    """Return `value` as bytes or int for storage; raise TypeError or ValueError if invalid."""
    if isinstance(value, int):
        return _validate_number(value)
    if not isinstance(value, (str, bytes)):
        raise TypeError(f"a table value must be str, bytes or int, not {value!r}")
    text = as_bytes(value)
    if len(text) > MAX_SCRIPT_TABLE_VALUE_BYTES:
        raise ValueError(f"a string in a table must not exceed {MAX_SCRIPT_TABLE_VALUE_BYTES} bytes")
    return text


def _validate_number(value: int) -> int:
    """Return `value` if it is an integer between -`MAX_SCRIPT_TABLE_INTEGER` and
    `MAX_SCRIPT_TABLE_INTEGER`. Raise TypeError for another type and ValueError for an integer
    outside that range.
    """
    if not isinstance(value, int):
        raise TypeError(f"a table increment must be an integer, not {value!r}")
    if abs(value) > MAX_SCRIPT_TABLE_INTEGER:
        raise ValueError(f"a number in a table must not exceed {MAX_SCRIPT_TABLE_INTEGER}")
    return int(value)


def write_replicated_record(
    table: SharedKeyValueStore,
    key: bytes,
    cas_token: int,
    record_data: bytes | None,
    counters: Counters,
    is_cache: bool,
) -> bool:
    """Write or delete one record of a policy's key-value table (script table).

    Return False if another process has changed the record since it was read. If there is no room, the new record is
    dropped and the result is still True.

    Args:
        table: The table in shared memory.
        key: The record's key.
        cas_token: The token returned when the record was read (see `SharedHashTable.commit`).
        record_data: The encoded record, or None to delete it.
        counters: The statistics in which evictions are counted.
        is_cache: Whether other values may be evicted to make room.
    """
    if record_data is None:
        return table.commit(key, cas_token, None, 0, 0)
    record = decode_script_table_record(record_data)
    try:
        return _commit_decoded_record(table, key, cas_token, record, record_data, counters, is_cache)
    except TableFull:
        return True


def _commit_decoded_record(
    records: SharedKeyValueStore,
    name: bytes,
    cas_token: int,
    record: ScriptTableRecord,
    body: bytes,
    counters: Counters,
    is_cache: bool,
) -> bool:
    """Write a script table record. A full table evicts tombstones, and a cache also the value that expires first.

    `body` is the encoded form of `record`. Return False if another process has changed the record
    since it was read. Raise TableFull if there is no room.
    """
    due_ms = record.latest_expiry_ms(record.tombstone_expires_at_ms)
    if due_ms == NEVER_EXPIRES:
        check_at_ms = version_timestamp_ms(record.newest_version) + _TOMBSTONE_PURGE_CHECK_DELAY_MS
        due_ms = record.latest_expiry_ms(check_at_ms)
    for _ in range(_MAX_EVICTIONS_PER_WRITE):
        try:
            return records.commit(name, cas_token, body, due_ms, 1 if record.node_values else 0)
        except TableFull:
            bucket = records.find_tombstone_bucket(name)
            if bucket >= 0:
                _delete_tombstones(records, bucket, _ANY_VERSION)
            elif is_cache:
                counters.add(SCRIPT_TABLE_EVICTIONS, 1)
                records.evict_soonest_expiring(name)
            else:
                break
    if bucket >= 0 or not is_cache:  # no eviction has counted this loss
        counters.add(SCRIPT_TABLE_EVICTIONS, 1)
    raise TableFull("no room for the record")


def _delete_tombstones(records: SharedKeyValueStore, bucket: int, below_version: int) -> None:
    for name, _ in records.scan_bucket(bucket):
        body, cas_token = records.read_with_cas_token(name)
        record = decode_record_or_default(body)
        if not record.node_values and record.newest_version < below_version:
            records.commit(name, cas_token, None, 0, 0)


def delete_excess_tombstones(
    records: SharedKeyValueStore, replicated_version: int, on_batch_done: Callable[[], object]
) -> None:
    """Delete the tombstones of removed keys before they expire, if they take space that values may need.

    Only those below `replicated_version` are deleted, because every node has them.
    """
    tombstone_count, capacity = records.count - records.live_record_count, records.usable_capacity
    is_crowded = records.count > _MAX_FILL_LEVEL_WITH_TOMBSTONES * capacity
    if tombstone_count <= (0 if is_crowded else _MAX_TOMBSTONE_SHARE * capacity):
        return
    bucket_count = records.bucket_mask + 1
    for start in range(0, bucket_count, _BUCKETS_PER_TOMBSTONE_BATCH):
        end = min(start + _BUCKETS_PER_TOMBSTONE_BATCH, bucket_count)
        bucket = records.next_tombstone_bucket(start, end - start)
        while bucket >= 0:
            _delete_tombstones(records, bucket, replicated_version)
            bucket = records.next_tombstone_bucket(bucket + 1, end - bucket - 1)
        on_batch_done()


def delete_expired_records(
    records: SharedKeyValueStore, expiry_cutoffs: tuple[int, int, int], now_ms: int, on_batch_done: Callable[[], object]
) -> None:
    """Delete the expired and corrupt records of a script table.

    `expiry_cutoffs` is the result of `SharedClusterState.expiry_cutoffs`, which says how long other
    nodes' records and tombstones are kept. The callback `on_batch_done` is called after each batch
    of records.
    """
    local_node, grace_s, tombstone_cutoff = expiry_cutoffs
    for names in iter_batches(partial(records.scan_expired, now_ms - 1_000 * grace_s), _SWEEP_BATCH_SIZE):
        for name in names:
            body, cas_token = records.read_with_cas_token(name)
            if body is None:
                continue
            if not _SCRIPT_RECORD_CODEC.is_valid_body(body) or not _SCRIPT_RECORD_CODEC.copy_without_expired_entries(
                body, local_node, now_ms // 1_000, grace_s, tombstone_cutoff
            ):
                records.commit(name, cas_token, None, 0, 0)
        on_batch_done()
