"""The script table API for policies and control commands. Writes retry on conflict."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

from proxy.errors import CorruptRecord, LockTimeout, TableFull
from proxy.limits.bounds import SCRIPT_KEY_BYTES, SCRIPT_NUMBER, SCRIPT_VALUE_BYTES
from proxy.limits.counters import LOCK_TIMEOUTS, TABLES_FULL
from proxy.script_tables.codec import ScriptCodec
from proxy.script_tables.record import FOR_EVER, Mark, Part, Record, Value, decode, encode
from proxy.shm.in_parts import in_parts
from proxy.shm.process_table import Counters
from proxy.shm.script_records import ScriptRecords
from proxy.sip.grammar import as_bytes
from proxy.versions.hlc import HybridClock, milliseconds

ATTEMPTS: Final = 64  # retries when another process changes the record concurrently
ROOM: Final = 16  # maximum evictions to make a large record fit
SWEPT_AT_ONCE: Final = 64
# delay before checking whether a permanent value's tombstone can be dropped
ASKED_AFTER_MS: Final = 600_000
LONGEST_S: Final = 10**16  # maximum TTL, so that the expiry fits in 64 bits of milliseconds
CODEC: Final = ScriptCodec()
_HASH_BYTES: Final = 16

Text = str | bytes
Change = Callable[[Record, Mark], Record]


class Writer(NamedTuple):
    """The node ID, clocks and counters with which a process accesses script tables."""

    node: int
    clock: HybridClock
    now_ms: Callable[[], int]  # wall clock
    counters: Counters


class ScriptTable:
    """A named key-value table for policies, shared by all workers and nodes."""

    def __init__(
        self,
        name: str,
        records: ScriptRecords,
        seconds: int,
        writer: Writer,
        before: Callable[[], object] | None = None,
    ) -> None:
        self.records = records
        self._before = before  # called before a change
        self._prefix = name.encode() + b"\0"
        self._seconds = seconds
        self._writer = writer

    def used_by(self, before: Callable[[], object]) -> ScriptTable:
        """Return a view of this table that calls `before` ahead of every write."""
        name = self._prefix[:-1].decode()
        return ScriptTable(name, self.records, self._seconds, self._writer, before)

    def get(self, key: Text, default: Value | None = None) -> Value | None:
        """Return the bytes or integer stored under `key`, or `default` if there is none."""
        value = read(self.records.read(self._name(key))).value(self._writer.now_ms())
        return default if value is None else value

    def look(self, key: Text) -> tuple[Value, int] | None:
        """Return the value of `key` and its expiry in wall-clock ms, or None if absent."""
        record, now_ms = read(self.records.read(self._name(key))), self._writer.now_ms()
        value = record.value(now_ms)
        return None if value is None else (value, record.live(now_ms)[-1].ends_ms)

    def set(self, key: Text, value: Text | int, seconds: float | None = None) -> None:
        """Store a text or an integer; `seconds` overrides the table's default lifetime."""
        kept, ends_ms, now_ms = checked(value), self._end(seconds), self._writer.now_ms()
        self._change(key, lambda record, mark: record.set(kept, ends_ms, mark, now_ms))

    def setdefault(self, key: Text, value: Text | int, seconds: float | None = None) -> Value:
        """Return the value of `key`, first storing `value` if absent; atomic across workers."""
        kept, ends_ms, now_ms = checked(value), self._end(seconds), self._writer.now_ms()

        def keep(record: Record, mark: Mark) -> Record:
            is_there = record.value(now_ms) is not None
            return record if is_there else record.set(kept, ends_ms, mark, now_ms)

        found = self._change(key, keep).value(now_ms)
        return kept if found is None else found

    def increment(self, key: Text, by: int = 1) -> int:
        """Add `by` to a counter and return the result. An existing counter keeps its expiry."""
        ends_ms, now_ms = self._end(None), self._writer.now_ms()
        done = self._change(
            key, lambda record, mark: record.increased(checked_number(by), ends_ms, mark, now_ms)
        )
        value = done.value(now_ms)
        return value if isinstance(value, int) else by

    def remove(self, key: Text) -> bool:
        """Remove a key; return True if it had a value."""
        now_ms = self._writer.now_ms()
        found: list[Part] = []

        def without(record: Record, mark: Mark) -> Record:
            found[:] = record.live(now_ms)
            return record.removed(mark, now_ms) if found else record

        self._change(key, without)
        return len(found) > 0

    def _end(self, seconds: float | None) -> int:
        """Return the expiry time, in wall-clock ms, of a value written now."""
        life = self._seconds if seconds is None else seconds
        if not 0 <= life <= LONGEST_S:
            raise ValueError(f"invalid lifetime of {seconds} seconds")
        return self._writer.now_ms() + max(int(1_000 * life), 1) if life else FOR_EVER

    def _name(self, key: Text) -> bytes:
        """Return the storage key: the table prefix plus `key`, shortened by a hash if too long."""
        if not isinstance(key, str | bytes):
            raise TypeError(f"a table key must be str or bytes, not {key!r}")
        name = as_bytes(key)
        if len(name) > SCRIPT_KEY_BYTES:
            digest = blake2b(name, digest_size=_HASH_BYTES).digest()
            name = name[: SCRIPT_KEY_BYTES - _HASH_BYTES] + digest
        return self._prefix + name

    def _change(self, key: Text, change: Change) -> Record:
        """Replace the record of `key` with the result of `change`, and return the new record.

        On a lock timeout the update is lost and counted.
        """
        writer, name = self._writer, self._name(key)
        if self._before is not None:
            self._before()
        for _ in range(ATTEMPTS):
            body = self.records.read(name)
            stamp = self.records.seen
            before = read(body)
            version = writer.clock.tick(writer.now_ms(), before.newest)
            after = change(before, (version, writer.node))
            if after is before:
                return before
            try:
                if commit(self.records, name, stamp, encode(after), writer.counters):
                    return after
            except LockTimeout:
                break
        writer.counters.add(LOCK_TIMEOUTS, 1)
        return after


def read(body: bytes | None) -> Record:
    """Decode a stored record; return an empty record if it is missing or corrupt."""
    try:
        return Record() if body is None else decode(body)
    except CorruptRecord:
        return Record()


def checked(value: Text | int) -> Value:
    """Return `value` as bytes or int for storage; raise TypeError or ValueError if invalid."""
    if isinstance(value, int):
        return checked_number(value)
    if not isinstance(value, str | bytes):
        raise TypeError(f"a table value must be str, bytes or int, not {value!r}")
    text = as_bytes(value)
    if len(text) > SCRIPT_VALUE_BYTES:
        raise ValueError(f"a string in a table must not exceed {SCRIPT_VALUE_BYTES} bytes")
    return text


def checked_number(value: int) -> int:
    """Return `value` if it is an integer in range; raise TypeError or ValueError if not."""
    if not isinstance(value, int):
        raise TypeError(f"a table increment must be an integer, not {value!r}")
    if abs(value) > SCRIPT_NUMBER:
        raise ValueError(f"a number in a table must not exceed {SCRIPT_NUMBER}")
    return int(value)


def commit(
    records: ScriptRecords, name: bytes, stamp: int, body: bytes | None, counters: Counters
) -> bool:
    """Write `body` if the record still has `stamp` (`Table.commit`); False on a conflict.

    If the table is full, evict the nearby record that expires soonest, and count the eviction.
    """
    if body is None:
        return records.commit(name, stamp, None, 0, 0)
    record = decode(body)
    due_ms = record.ends_ms
    if due_ms == FOR_EVER:
        asked_ms = milliseconds(record.newest) + ASKED_AFTER_MS
        due_ms = max((asked_ms, *(part.ends_ms for part in record.parts)))
    for _ in range(ROOM):
        try:
            return records.commit(name, stamp, body, due_ms, int(len(record.parts) > 0))
        except TableFull:
            counters.add(TABLES_FULL, 1)
            records.make_room(name)
    return True  # drop the new record, which would have been evicted next


def sweep(
    records: ScriptRecords, horizon: tuple[int, int, int], now_ms: int, pause: Callable[[], object]
) -> None:
    """Delete expired and corrupt records; `horizon` comes from `ClusterPage`."""
    me, grace_s, before = horizon
    for names in in_parts(partial(records.due, now_ms - 1_000 * grace_s), SWEPT_AT_ONCE):
        for name in names:
            body, stamp = records.snapshot(name)
            if body is None:
                continue
            if not CODEC.sound(body) or not CODEC.prune(body, me, now_ms // 1_000, grace_s, before):
                records.commit(name, stamp, None, 0, 0)
        pause()
