"""Mirrors the registrations to a key-value store that several nodes share.

The store is treated like another node: the newer state of a contact wins, and a removal leaves a
tombstone in the record. Every node holds all registrations and writes only what the store lacks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, TypeVar

from proxy.errors import ShmError, TableFull
from proxy.limits import counters as ids
from proxy.registrar.commit import commit_record
from proxy.registrar.expire import ExpiryHorizon
from proxy.registrar.record import binding_count
from proxy.shm.layout import NOBODY
from proxy.shm.table_ids import LOCATION
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Reachable, Unavailable
from workers.storage.documents import (
    CODEC,
    document_of,
    is_later,
    record_in,
    version_in,
    version_of,
)
from workers.storage.mirror import version_at
from workers.storage.mirrored_table import FollowedTable
from workers.storage.record_store import RecordStore, Replacement
from workers.storage.store_group import FollowedStore, StoreGroup

AT_ONCE: Final = 500  # documents per request
ROUNDS: Final = 50  # write conflicts before the rest is left for the next flush
NEWS_ROUNDS: Final = 10
WRONG_CLOCK_S: Final = 86_400  # documents further in the future are ignored

Answer = TypeVar("Answer")


class SharedRecords(FollowedTable[bytes]):
    """The mirror of the location table in one key-value store, with each document's version."""

    hears_every_s = 0.1
    title = "location"

    def __init__(self, child: Child, store: RecordStore) -> None:
        super().__init__(child, store, LOCATION, child.tables.location)
        self.store = store
        self.node = child.config.node.id
        self.lives = 0  # the store's generation at the last full scan
        self.place = ""  # position in the store's change feed
        self.no_room = 0
        self.is_aside = False

    @property
    def longest_s(self) -> int:
        """The maximum lifetime of a contact, in seconds."""
        return self.child.config.longest_registration

    def _ask(self, work: Callable[..., Answer], *values: Any) -> Answer:
        """Run one store operation, updating the heartbeat so that slow ones are not fatal."""
        self.child.breathe()
        return self.store.ask(work, *values)

    # -- Writing to the store --------------------------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes. Raise Unavailable if the store is down."""
        while self.pending:
            keys = list(islice(self.pending, AT_ONCE))
            self._write(keys)
            for key in keys:
                self.pending.pop(key, None)
            self.child.beat()

    def _write(self, keys: list[bytes]) -> None:
        """Write some records, merging and retrying those that another node changed first."""
        is_wanted = False  # whether the store is known to lack something of each record
        beside: dict[bytes, bytes] = {}  # other nodes' records that do not fit into the local table
        try:
            for _ in range(ROUNDS):
                changes, unclear = self._changes(keys, is_wanted, beside)
                found = self._replace(changes) if changes else {}
                if unclear:
                    found |= zip(unclear, self._ask(self.store.read, unclear), strict=True)
                keys = [key for key, text in found.items() if self._is_lacking(key, text, beside)]
                if not keys:
                    return
                is_wanted = True
                self.store.repeated += len(keys)
        finally:
            for key in beside:
                self.known.pop(key, None)  # so that the next write reads them again
        raise Unavailable("too many concurrent writes to the same records")

    def _is_lacking(self, key: bytes, document: bytes, beside: dict[bytes, bytes]) -> bool:
        """Merge a stored document into the table. Return True if the store may lack local data."""
        try:
            return self.take_over(key, document)
        except ShmError:
            theirs = CODEC.prune(record_in(document) or b"", *self._horizon(int(time.time())))
            self.known[key], beside[key] = version_in(document), theirs or b""
            return True

    def _changes(
        self, keys: list[bytes], is_wanted: bool, beside: dict[bytes, bytes]
    ) -> tuple[list[Replacement], list[bytes]]:
        """Return the documents to write, and the AoRs whose documents must be read first.

        A changed record with no newer contact has either lost an expired contact or has something
        that another node has yet to write.
        """
        changes, unclear = [], []
        for key in keys:
            record = self.table.snapshot(key)[0]
            if record is None or binding_count(record) < 0:
                self.known.pop(key, None)  # the document expires in the store by itself
                continue
            if beside.get(key):
                record = CODEC.merge(beside[key], record)
            version, known = version_of(record), self.known.get(key, b"")
            if version == known:
                continue
            if is_wanted or is_later(version, known):
                changes.append(
                    Replacement(key, known, document_of(record, version, self.longest_s))
                )
            else:
                unclear.append(key)
        return changes, unclear

    def _replace(self, changes: list[Replacement]) -> dict[bytes, bytes]:
        try:
            others = self._ask(self.store.replace, changes)
        except Unavailable:
            self.counters.add(ids.STORAGE_FAILURES)
            raise
        for change in changes:
            if change.aor not in others:
                self.known[change.aor] = change.document.version
        self.counters.add(ids.STORAGE_TRANSACTIONS)
        self.counters.add(ids.STORAGE_ROWS_WRITTEN, len(changes) - len(others))
        return others

    # -- Reading from the store ------------------------------------------------------------------

    def take_over(self, key: bytes, document: bytes) -> bool:
        """Merge a document into the table. Return True if the store lacks local data.

        If the table cannot hold it, raise ShmError without recording its version, so that it is not
        overwritten.
        """
        theirs = record_in(document)
        now = int(time.time())
        if theirs is not None and CODEC.newest(theirs) >= version_at(now + WRONG_CLOCK_S):
            self.refuse(
                "row not loaded",
                key,
                ValueError("its version is from the future: check the clocks"),
            )
            theirs = None
        ours = self.table.snapshot(key)[0] if theirs is None else self._merge(key, theirs, now)
        if document:
            self.known[key] = version_in(document)
        else:
            self.known.pop(key, None)
        return ours is not None and (theirs is None or CODEC.merge(theirs, ours) is not theirs)

    def _merge(self, key: bytes, theirs: bytes, now: int) -> bytes | None:
        """Merge a stored record into the table and return the result, or None if it is empty.

        The newer state of each contact wins, and expired contacts are dropped.
        """
        horizon = self._horizon(now)
        while True:
            ours, stamp = self.table.snapshot(key)
            if ours is not None and binding_count(ours) < 0:
                ours = None
            merged = theirs if ours is None else CODEC.merge(ours, theirs)
            if merged is ours:
                return ours
            kept = CODEC.prune(merged, *horizon)
            if kept is None and ours is None:
                return None
            if kept is not None and ours is not None and version_of(kept) == version_of(ours):
                return ours
            if commit_record(self.table, key, stamp, kept):
                return kept

    def _horizon(self, now: int) -> ExpiryHorizon:
        return ExpiryHorizon(self.node, now, 0, version_at(now - self.longest_s))

    def hear(self) -> None:
        """Apply other nodes' writes, with a full rescan if the store may have lost data."""
        if self.lives != self.store.lives:
            self.look_again()
        for _ in range(NEWS_ROUNDS if self.place else 0):
            versions, self.place, has_all = self._ask(self.store.news, self.place)
            if not has_all:
                self.look_again()
                return
            self._read([key for key, version in versions.items() if version != self.known.get(key)])
            if len(versions) < AT_ONCE:
                return

    def _read(self, keys: Sequence[bytes]) -> None:
        for start in range(0, len(keys), AT_ONCE):
            some = keys[start : start + AT_ONCE]
            for key, document in zip(some, self._ask(self.store.read, some), strict=True):
                try:
                    if self.take_over(key, document):
                        self.note([key])
                except TableFull:
                    self.no_room += 1
                except ShmError as error:
                    self.refuse("row not loaded", key, error)

    def compare(self) -> int:
        """Load the whole store, and return by how much the number of contacts changed.

        After a failover from another store, the scan runs in the background instead.
        """
        takes_over = self.is_aside
        self.forget()
        before = self.table.units % NOBODY  # number of contacts
        self.look_again()
        while not takes_over and self.look_on():
            self.child.beat()
        self.current = True
        return abs(self.table.units % NOBODY - before)

    def set_aside(self) -> None:
        """Enter standby. The contacts are already in memory, so a later failover need not wait."""
        self.forget()
        self.is_aside = True

    def forget(self) -> None:
        """Discard the known state and pending changes, and leave standby."""
        super().forget()
        self.is_aside = False

    def look_again(self) -> None:
        """Start an incremental rescan of the store."""
        self.place = ""
        self.looks = self._look()

    def _look(self) -> Iterator[bool]:
        """Scan the store in steps: load other nodes' writes, then queue all local records."""
        self.no_room = 0
        self.known = {}
        self.place = self._ask(self.store.place)
        self.lives = self.store.lives
        cursor = ""
        while True:
            keys, cursor = self._ask(self.store.scan, cursor)
            self._read(keys)
            yield True
            if not cursor:
                break
        if self.no_room:
            room = {"rows": self.no_room, "capacity": self.table.capacity}
            self.child.log.error("row not loaded", reason="location table full", **room)
        self.counters.add(ids.STORAGE_COMPARISONS)
        for keys in self._every_key():
            self.note(keys)
            yield True

    def has_all_until(self, moment: int) -> None:
        """Do nothing: the table must keep its tombstones, as the store has them only in records."""


class SharedGroup(StoreGroup):
    """A group of key-value servers, of which one is the master and the others are replicas.

    A former master that comes back unchanged is not used again, because it is about to become a
    replica or was started by mistake. All nodes choose the server with the most recent write.
    """

    def order(self) -> list[FollowedStore]:
        """Return the stores with the active one first or, at startup, the last written one."""
        if self.active:
            return sorted(self.stores, key=lambda store: store not in self.active)
        return sorted(self.stores, key=lambda store: -_written_at(store.database))


def _written_at(store: Reachable) -> int:
    """Return the time of a store's last write, or 0 if it is down or not a master."""
    assert isinstance(store, RecordStore)
    try:
        return store.ask(store.written_at)
    except Unavailable:
        return 0
