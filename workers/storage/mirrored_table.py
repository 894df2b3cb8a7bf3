"""A shared table as a database is told of it: what that holds, and has yet to be told."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar, Final, Generic, TypeVar

from proxy.limits import counters as ids
from proxy.shm.in_parts import in_parts
from proxy.shm.table import Table
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Reachable

BATCH: Final = 2_000  # records gone through at a time
SPARE_NOTES: Final = 20_000  # beyond those that can matter, before the others are forgotten

Knowledge = TypeVar("Knowledge")  # what is known of a record in the database


class FollowedTable(Generic[Knowledge]):
    """What has changed in one table, and what one database has of it as far as this node knows."""

    title: str  # for the log
    is_vital = True  # a database in which this table cannot be used is none
    hears_every_s: ClassVar[float] = 1.0

    def __init__(self, child: Child, database: Reachable, table_id: int, table: Table) -> None:
        self.child = child
        self.name = database.name
        self.table_id = table_id
        self.table = table
        self.counters = child.tables.slots.counters(child.slot)
        self.known: dict[bytes, Knowledge] = {}
        self.pending: dict[bytes, None] = {}
        self.current = False  # whether `known` is what the database holds
        self.looks: Iterator[bool] = iter(())  # what has become of it while it was away
        self.refused: set[int] = (
            set()
        )  # marks of what it does not take (proxy/storage/rejected_writes.py)
        self.whole_at = 0  # when it last had everything, in wall seconds
        self.retry_at = 0.0
        self.hear_at = 0.0

    # -- what the kinds of databases say ---------------------------------------------------------

    def flush(self) -> None:
        """Write all that is pending; raises Unavailable."""
        raise NotImplementedError

    def compare(self) -> int:
        """Take over what only the database has; afterwards every difference is pending.

        How many records of the table have changed.
        """
        raise NotImplementedError

    def hear(self) -> None:
        """Learn what other nodes have done since the last time."""

    def look_again(self) -> None:
        """The database was away: find out beside the work what has become of what it held."""

    def begin_anew(self) -> None:
        """Go by the settings that a reload has brought."""

    # -- what is to be told ----------------------------------------------------------------------

    def note(self, keys: Iterable[bytes]) -> None:
        """These records have changed."""
        self.pending.update(dict.fromkeys(keys))
        if len(self.pending) > self.table.count + len(self.known) + SPARE_NOTES:
            self._forget()

    def _forget(self) -> None:
        """Drop notes of records that have come and gone without the database."""
        table = self.table
        self.pending = {
            key: None
            for key in self.pending
            if key in self.known or table.snapshot(key)[0] is not None
        }

    def note_stripe(self, stripe: int) -> None:
        """Any record of a stripe may have changed."""
        table = self.table
        self.note(key for key, _ in table.scan_stripe(stripe))
        self.note([key for key in self.known if table.hash_of(key) & table.stripe_mask == stripe])

    def note_all(self) -> None:
        """Compare every record."""
        self.counters.add(ids.STORAGE_COMPARISONS)
        for keys in self._every_key():
            self.note(keys)
        self.note(list(self.known))

    def _every_key(self) -> Iterator[list[bytes]]:
        for records in in_parts(self.table.scan, BATCH):
            yield [key for key, _ in records]

    def refuse(self, event: str, key: bytes, reason: Exception) -> None:
        """Count and log what cannot be written, or not be read."""
        self.counters.add(ids.STORAGE_ROWS_REFUSED)
        self.child.log.error(event, table=self.title, key=key, error=reason)

    # -- what is known ---------------------------------------------------------------------------

    def forget(self) -> None:
        """Others are told what this one will not hear of."""
        self.current = False
        self.known, self.pending, self.looks = {}, {}, iter(())

    def set_aside(self) -> None:
        """Another database is told from now on; this one may have to take its place."""
        self.forget()

    def has_all_until(self, moment: int) -> None:
        """All that was changed until then, in wall seconds, has been written."""
        self.whole_at = moment

    def look_on(self) -> bool:
        """The next step of looking again; False when there is none."""
        return next(self.looks, False)
