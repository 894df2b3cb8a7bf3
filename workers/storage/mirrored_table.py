"""Base class for mirroring a shared table to a database: known state and pending writes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar, Final, Generic, TypeVar

from proxy.limits import counters as ids
from proxy.shm.in_parts import in_parts
from proxy.shm.table import Table
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Reachable

BATCH: Final = 2_000  # records scanned at a time
SPARE_NOTES: Final = 20_000  # surplus pending keys that are tolerated before pruning

Knowledge = TypeVar("Knowledge")  # what is known about a record's copy in the database


class FollowedTable(Generic[Knowledge]):
    """The pending changes of one shared table, and this node's view of one database's copy."""

    title: str  # table name for the log
    is_vital = True  # if this table is unusable, the whole database counts as down
    hears_every_s: ClassVar[float] = 1.0

    def __init__(self, child: Child, database: Reachable, table_id: int, table: Table) -> None:
        self.child = child
        self.name = database.name
        self.table_id = table_id
        self.table = table
        self.counters = child.tables.slots.counters(child.slot)
        self.known: dict[bytes, Knowledge] = {}
        self.pending: dict[bytes, None] = {}
        self.current = False  # whether `known` matches the database
        self.looks: Iterator[bool] = iter(())  # remaining steps of the rescan after an outage
        self.refused: set[int] = set()  # hashes of the changes that the database rejected
        self.whole_at = 0  # Unix time at which the database last had all changes
        self.retry_at = 0.0
        self.hear_at = 0.0

    # -- Implemented for each kind of database ---------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes. Raise Unavailable if the database is down."""
        raise NotImplementedError

    def compare(self) -> int:
        """Load the records that only the database has, and queue every other difference.

        Return the number of in-memory records that changed.
        """
        raise NotImplementedError

    def hear(self) -> None:
        """Apply the changes that other nodes have made since the last poll."""

    def look_again(self) -> None:
        """Start an incremental rescan of the database after an outage."""

    def begin_anew(self) -> None:
        """Apply the settings of a reloaded configuration."""

    # -- Pending changes -------------------------------------------------------------------------

    def note(self, keys: Iterable[bytes]) -> None:
        """Queue changed records for writing."""
        self.pending.update(dict.fromkeys(keys))
        if len(self.pending) > self.table.count + len(self.known) + SPARE_NOTES:
            self._forget()

    def _forget(self) -> None:
        """Drop the pending keys of records that were deleted before ever being written."""
        table = self.table
        self.pending = {
            key: None
            for key in self.pending
            if key in self.known or table.snapshot(key)[0] is not None
        }

    def note_stripe(self, stripe: int) -> None:
        """Queue all records of a stripe, because any of them may have changed."""
        table = self.table
        self.note(key for key, _ in table.scan_stripe(stripe))
        self.note([key for key in self.known if table.hash_of(key) & table.stripe_mask == stripe])

    def note_all(self) -> None:
        """Queue every record for comparison with the database."""
        self.counters.add(ids.STORAGE_COMPARISONS)
        for keys in self._every_key():
            self.note(keys)
        self.note(list(self.known))

    def _every_key(self) -> Iterator[list[bytes]]:
        for records in in_parts(self.table.scan, BATCH):
            yield [key for key, _ in records]

    def refuse(self, event: str, key: bytes, reason: Exception) -> None:
        """Count and log a record that cannot be written or loaded."""
        self.counters.add(ids.STORAGE_ROWS_REFUSED)
        self.child.log.error(event, table=self.title, key=key, error=reason)

    # -- Known database state --------------------------------------------------------------------

    def forget(self) -> None:
        """Discard the known state and pending changes, so the next use needs a full comparison."""
        self.current = False
        self.known, self.pending, self.looks = {}, {}, iter(())

    def set_aside(self) -> None:
        """Put this database on standby because another one now receives the writes."""
        self.forget()

    def has_all_until(self, moment: int) -> None:
        """Record that all changes up to the Unix time `moment` have been written."""
        self.whole_at = moment

    def look_on(self) -> bool:
        """Run the next step of the rescan. Return False when no step is left."""
        return next(self.looks, False)
