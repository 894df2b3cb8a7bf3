"""Replicated gateway state, in a shared table that survives a server restart.

A record's key is the kind of state, a zero byte and the subject; its body has the format of
merge.py. The last write wins, whichever node made it. Gateway health is stored per site, because a
carrier that is unreachable from one data centre may work from another.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from proxy.cluster import merge
from proxy.errors import LockTimeout
from proxy.limits import bounds
from proxy.shm.destination_table import DestinationTable
from proxy.shm.in_parts import in_parts
from proxy.versions.hlc import HybridClock

# Kinds of state records.
FOUND: Final = b"found"  # per site and gateway: one byte (0 = up), then the reason why it is down
WANTED: Final = b"wanted"  # per gateway: whether the operator enabled it, and the earlier setting
SITE: Final = b"site"  # per node: the name of its site

ATTEMPTS: Final = 64
SCANNED_AT_ONCE: Final = 500
TOMBSTONE_S: Final = 600  # minimum age of a tombstone before it is considered for removal
NEVER: Final = 0xFFFF_FFFF_FFFF_FFFF
FORM: Final = merge.WholeForm()


class Fact(NamedTuple):
    """The latest value of one replicated gateway state record."""

    about: tuple[bytes, ...]
    payload: bytes
    node: int  # the node that wrote it
    version: int

    @property
    def at_ms(self) -> int:
        """The wall clock time of the write, in milliseconds."""
        return self.version >> 16


class Destinations:
    """One process's access to the shared, replicated table of gateway state."""

    def __init__(self, table: DestinationTable, node: int, clock: HybridClock) -> None:
        self.table = table
        self.node = node
        self.clock = clock

    def tell(self, kind: bytes, about: bytes, payload: bytes, now_ms: int) -> bool:
        """Write a state record; return False if it already had this value.

        If `TableFull` is raised, nothing has changed.
        """
        return self._write(key_of(kind, about), payload[: bounds.DESTINATION_REASON_BYTES], now_ms)

    def forget(self, kind: bytes, about: bytes, now_ms: int) -> bool:
        """Replace a state record with a tombstone; return False if there was no record."""
        return self._write(key_of(kind, about), None, now_ms)

    def look(self, kind: bytes, about: bytes) -> Fact | None:
        """Return the state record of one kind for a subject, or None if there is none."""
        key = key_of(kind, about)
        body = self.table.snapshot(key)[0]
        return None if body is None else read(key, body)

    def all(self, kind: bytes) -> Iterator[Fact]:
        """Yield all state records of one kind."""
        for records in in_parts(self.table.scan, SCANNED_AT_ONCE):
            for key, body in records:
                found = read(key, body) if key.startswith(kind + b"\0") else None
                if found is not None:
                    yield found

    def _write(self, key: bytes, payload: bytes | None, now_ms: int) -> bool:
        for _ in range(ATTEMPTS):
            body, stamp = self.table.snapshot(key)
            known = merge.payload_of(body) if body is not None and FORM.sound(body) else None
            if known == payload:
                return False
            floor = FORM.newest(body) if body is not None and FORM.sound(body) else 0
            version = self.clock.tick(now_ms, floor)
            if payload is None:
                made = merge.tombstone(version, self.node)
            else:
                made = merge.make(version, self.node, payload)
            if commit(self.table, key, stamp, made):
                return True
        raise LockTimeout(f"too many concurrent changes to the state of {key!r}")


def key_of(kind: bytes, about: bytes) -> bytes:
    """Return the table key of a gateway state record."""
    return kind + b"\0" + about[: bounds.DESTINATION_URI_BYTES]


def read(key: bytes, body: bytes) -> Fact | None:
    """Decode a gateway state record; return None for a tombstone or a malformed body."""
    payload = merge.payload_of(body) if FORM.sound(body) else None
    if payload is None:
        return None
    version, origin, _, _, _ = merge.HEAD.unpack_from(body)
    return Fact(tuple(key.split(b"\0")[1:]), payload, origin, version)


def commit(table: DestinationTable, key: bytes, stamp: int, body: bytes | None) -> bool:
    """Replace the record that `stamp` identifies with `body`, or delete it if `body` is None.

    Return False if the record has changed in the meantime (see `Table.commit`).
    """
    if body is None:
        return table.commit(key, stamp, None, 0, 0)
    if merge.payload_of(body) is not None:
        return table.commit(key, stamp, body, NEVER, 1)
    due = (FORM.newest(body) >> 16) // 1_000 + TOMBSTONE_S
    return table.commit(key, stamp, body, due, 0)


def sweep(table: DestinationTable, now_s: int, before: int) -> int:
    """Delete the tombstones with versions below `before` and return their number."""
    dropped = 0
    for keys in in_parts(partial(table.due, now_s), SCANNED_AT_ONCE):
        for key in keys:
            body, stamp = table.snapshot(key)
            if body is not None and FORM.prune(body, 0, now_s, 0, before) is None:
                dropped += commit(table, key, stamp, None)
    return dropped
