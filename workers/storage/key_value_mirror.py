"""The registered phones in a key-value store that several nodes have in common.

The store is treated as another node: of two states of a contact the later one counts, and what was
removed leaves a tombstone in the record. Each node knows all phones, and tells the store only what
that lacks.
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

AT_ONCE: Final = 500  # documents of one question
ROUNDS: Final = 50  # in which others are faster, before it is left for the next turn
NEWS_ROUNDS: Final = 10
WRONG_CLOCK_S: Final = 86_400  # nobody is believed who is further ahead

Answer = TypeVar("Answer")


class SharedRecords(FollowedTable[bytes]):
    """The table of phones, and the version of each document in one store."""

    hears_every_s = 0.1
    title = "location"

    def __init__(self, child: Child, store: RecordStore) -> None:
        super().__init__(child, store, LOCATION, child.tables.location)
        self.store = store
        self.node = child.config.node.id
        self.lives = 0  # of the store, when it was looked through last
        self.place = ""  # in its news
        self.no_room = 0
        self.is_aside = False

    @property
    def longest_s(self) -> int:
        """How long a contact may last."""
        return self.child.config.longest_registration

    def _ask(self, work: Callable[..., Answer], *values: Any) -> Answer:
        """One question; many slow answers are no reason to end the process."""
        self.child.breathe()
        return self.store.ask(work, *values)

    # -- telling the store -----------------------------------------------------------------------

    def flush(self) -> None:
        """Write all that is pending; raises Unavailable."""
        while self.pending:
            keys = list(islice(self.pending, AT_ONCE))
            self._write(keys)
            for key in keys:
                self.pending.pop(key, None)
            self.child.beat()

    def _write(self, keys: list[bytes]) -> None:
        """Some records; where others were faster, what both have."""
        is_wanted = False  # whether it is known that the store lacks something of each
        beside: dict[bytes, bytes] = {}  # what others have, and the table cannot take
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
                self.known.pop(key, None)  # so that the next write finds them again
        raise Unavailable("others write the same records all the time")

    def _is_lacking(self, key: bytes, document: bytes, beside: dict[bytes, bytes]) -> bool:
        """Take over a document; whether the store may lack something that is here."""
        try:
            return self.take_over(key, document)
        except ShmError:
            theirs = CODEC.prune(record_in(document) or b"", *self._horizon(int(time.time())))
            self.known[key], beside[key] = version_in(document), theirs or b""
            return True

    def _changes(
        self, keys: list[bytes], is_wanted: bool, beside: dict[bytes, bytes]
    ) -> tuple[list[Replacement], list[bytes]]:
        """What to write, and which documents have to be seen first.

        A record in which nothing is newer has lost what ran out, or has something that another
        node has yet to write.
        """
        changes, unclear = [], []
        for key in keys:
            record = self.table.snapshot(key)[0]
            if record is None or binding_count(record) < 0:
                self.known.pop(key, None)  # the store lets it run out as well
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

    # -- learning from the store -----------------------------------------------------------------

    def take_over(self, key: bytes, document: bytes) -> bool:
        """Merge a document into the table; whether the store lacks something that is there.

        Where the table cannot take it, ShmError: it is not known then, so that nobody replaces it.
        """
        theirs = record_in(document)
        now = int(time.time())
        if theirs is not None and CODEC.newest(theirs) >= version_at(now + WRONG_CLOCK_S):
            self.refuse("row not loaded", key, ValueError("it comes from a clock that is wrong"))
            theirs = None
        ours = self.table.snapshot(key)[0] if theirs is None else self._merge(key, theirs, now)
        if document:
            self.known[key] = version_in(document)
        else:
            self.known.pop(key, None)
        return ours is not None and (theirs is None or CODEC.merge(theirs, ours) is not theirs)

    def _merge(self, key: bytes, theirs: bytes, now: int) -> bytes | None:
        """What the table has afterwards: the later state of each contact, unless it ran out."""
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
        """Learn what others have written; all of it if the store may have lost something."""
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
        """Read everything at once, or beside the work when another server has gone."""
        takes_over = self.is_aside
        self.forget()
        before = self.table.units % NOBODY  # the contacts
        self.look_again()
        while not takes_over and self.look_on():
            self.child.beat()
        self.current = True
        return abs(self.table.units % NOBODY - before)

    def set_aside(self) -> None:
        """The phones here are those of the other server: nobody has to wait for them."""
        self.forget()
        self.is_aside = True

    def forget(self) -> None:
        """As said."""
        super().forget()
        self.is_aside = False

    def look_again(self) -> None:
        """Find out what the store holds, beside the work."""
        self.place = ""
        self.looks = self._look()

    def _look(self) -> Iterator[bool]:
        """Step by step: take over what others wrote, and have written again what is missing."""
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
        """The table keeps its tombstones: the store has them only as a part of the record."""


class SharedGroup(StoreGroup):
    """Servers of which one takes writes, and replicas follow it.

    Who served before and has come back, as if nothing had happened, is not used again: it will be
    made a replica, or was started by mistake. All nodes go by who was written to last.
    """

    def order(self) -> list[FollowedStore]:
        """The one in use; at a start the one that was written to last."""
        if self.active:
            return sorted(self.stores, key=lambda store: store not in self.active)
        return sorted(self.stores, key=lambda store: -_written_at(store.database))


def _written_at(store: Reachable) -> int:
    """0 for a store that takes no changes now."""
    assert isinstance(store, RecordStore)
    try:
        return store.ask(store.written_at)
    except Unavailable:
        return 0
