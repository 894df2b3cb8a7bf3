"""Base class for keeping a database's copy of a shared-memory table up to date."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar, Final, Generic, TypeVar

from proxy.limits import counters as counter_ids
from proxy.registrar.record import binding_count, highest_replication_version
from proxy.registrar.rows import BINDING_VERSION_TICKS_PER_SECOND
from proxy.shm.batch_scan import iter_batches
from proxy.shm.table import SharedHashTable
from proxy.shm.table_integrity import set_lacks_stored_records
from proxy.storage.modes import SYNCHRONOUS_WRITE_MODES
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import MonitoredDatabase
from workers.system.clocks import wall_ms

RECORDS_PER_TABLE_SCAN_BATCH: Final = 2_000  # records scanned at a time
MAX_RECORDS_LOADED_AT_ONCE: Final = 1_000  # a larger table is loaded in the background, if possible
_MAX_AWAITED_CHANGE_AGE_S: Final = 40  # a REGISTER waits, or is retransmitted, for at most 32 s
# surplus pending keys that are tolerated before pruning
MAX_OBSOLETE_KEYS_IN_WRITE_QUEUE: Final = 20_000

# what is known about a record's copy in the database
DatabaseRecordStateT = TypeVar("DatabaseRecordStateT")


class MirroredTable(Generic[DatabaseRecordStateT]):
    """Base class that writes the changes of a shared-memory table to one database.

    It holds the changes that have yet to be written, and what this node knows about the database's
    contents.
    """

    table_name: str  # table name for the log
    # if this table is unusable, the whole database counts as down
    is_required_for_database_health = True
    remote_change_poll_interval_s: ClassVar[float] = 1.0

    def __init__(
        self, process_context: ChildProcessContext, database: MonitoredDatabase, table_id: int, table: SharedHashTable
    ) -> None:
        self.process_context = process_context
        self.database_name = database.name
        self.table_id = table_id
        self.table = table
        self.counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.db_state_by_key: dict[bytes, DatabaseRecordStateT] = {}
        self.keys_to_write: dict[bytes, None] = {}
        self.is_in_sync = False  # whether `db_state_by_key` matches the database
        self._load_steps: Iterator[int] | None = None  # each yields the number of records that it has handled
        self.loaded_record_count = 0  # in-memory records that the last load has changed
        # remaining steps of the rescan after an outage
        self.database_rescan_iterator: Iterator[bool] = iter(())
        # hashes of the changes that the database rejected
        self.hashes_of_rejected_writes: set[int] = set()
        self.last_fully_written_at = 0  # Unix time at which the database last had all changes
        self.next_sync_attempt_at = 0.0
        self.next_remote_change_poll_at = 0.0

    # -- Implemented for each kind of database ---------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes. Raise `DatabaseUnavailable` if the database is down."""
        raise NotImplementedError

    def reconcile_with_database(self) -> int:
        """Synchronize the in-memory table with the database: load the records that only the
        database has, and queue all other differences for writing.

        Return the number of in-memory records that have changed so far. If `is_loading` is True afterwards,
        `continue_load` does the rest, and changes can be written meanwhile.
        """
        raise NotImplementedError

    @property
    def can_load_on_demand(self) -> bool:
        """True if `load_users` is supported, so that the node can serve before the whole table is loaded."""
        return False

    def load_users(self, aors: Sequence[bytes]) -> None:
        """Load the bindings of these AoRs' user names, in any domain, ahead of the rest of the table."""
        raise NotImplementedError

    def poll_remote_changes(self) -> None:
        """Hook in which a subclass loads into memory the changes that other nodes have written to
        the database since the last call. The base class does nothing.
        """

    def start_rescan(self) -> None:
        """Start rereading the database's copy of the table after an outage. `continue_rescan` does
        the work in small steps.
        """

    def on_reload(self) -> None:
        """Hook that is called after a configuration reload, so that a subclass can apply new
        settings. The base class does nothing.
        """

    # -- Loading ---------------------------------------------------------------------------------

    @property
    def is_loading(self) -> bool:
        """True while the table is loaded and compared in the background."""
        return self._load_steps is not None

    def start_load(self, steps: Iterator[int]) -> int:
        """Run the steps of a load, or leave all but the first to `continue_load`. Return `loaded_record_count`."""
        self.loaded_record_count = handled = 0
        if not self.table.count:
            set_lacks_stored_records(self.table, True)
        for count in steps:
            handled += count
            if handled >= MAX_RECORDS_LOADED_AT_ONCE and self.can_load_on_demand:
                self._load_steps = steps
                self._queue_awaited_changes()
                break
        return self.loaded_record_count

    def continue_load(self) -> None:
        """Run the next step of the background load."""
        if self._load_steps is not None and next(self._load_steps, None) is None:
            self._load_steps = None

    def count_loaded_records(self, count: int) -> None:
        """Record that a load has changed `count` in-memory records, which suggests that more are missing."""
        if count:
            self.loaded_record_count += count
            set_lacks_stored_records(self.table, True)

    # -- Pending changes -------------------------------------------------------------------------

    def queue_changed_keys(self, keys: Iterable[bytes]) -> None:
        """Queue the in-memory records with these keys to be written to the database by the next `flush`."""
        self.keys_to_write.update(dict.fromkeys(keys))
        if len(self.keys_to_write) > self.table.count + len(self.db_state_by_key) + MAX_OBSOLETE_KEYS_IN_WRITE_QUEUE:
            self._prune_keys_to_write()

    def _prune_keys_to_write(self) -> None:
        """Remove from the write queue the records that were deleted from memory before they ever
        reached the database.
        """
        table = self.table
        self.keys_to_write = {
            key: None
            for key in self.keys_to_write
            if key in self.db_state_by_key or table.read_with_cas_token(key)[0] is not None
        }

    def queue_all_records_in_lock_stripe(self, stripe: int) -> None:
        """Queue all records of one stripe (a section of the hash table) for writing.

        This is used when any record of the stripe may have changed.
        """
        table = self.table
        self.queue_changed_keys(key for key, _ in table.records_in_lock_stripe(stripe))
        self.queue_changed_keys(
            [key for key in self.db_state_by_key if table.hash_key(key) & table.lock_stripe_mask == stripe]
        )

    def queue_all_records_for_writing(self) -> None:
        """Queue every in-memory record to be written to the database if its stored copy is outdated."""
        for _ in self.queue_all_records_in_steps():
            self.process_context.heartbeat_without_reload()

    def queue_all_records_in_steps(self) -> Iterator[int]:
        """Queue the records in memory, then those that only the database has; yield the size of each batch."""
        self.counters.add(counter_ids.TABLE_COMPARISONS_WITH_DATABASE)
        for records in iter_batches(self.table.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            self.queue_changed_keys([key for key, _ in records])
            yield len(records)
        stored_keys = list(self.db_state_by_key)
        for start in range(0, len(stored_keys), RECORDS_PER_TABLE_SCAN_BATCH):
            keys = stored_keys[start : start + RECORDS_PER_TABLE_SCAN_BATCH]
            self.queue_changed_keys([key for key in keys if self.table.read(key) is None])
            yield len(keys)

    def _queue_awaited_changes(self) -> None:
        """In write-through mode, queue the recent bindings, because the next flush releases their responses."""
        if self.process_context.config.storage.mode not in SYNCHRONOUS_WRITE_MODES:
            return
        since_version = (wall_ms() // 1_000 - _MAX_AWAITED_CHANGE_AGE_S) * BINDING_VERSION_TICKS_PER_SECOND
        for records in iter_batches(self.table.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            self.queue_changed_keys(
                [
                    key
                    for key, record in records
                    if highest_replication_version(record, binding_count(record)) >= since_version
                ]
            )
            self.process_context.heartbeat_without_reload()

    def report_bad_record(self, event: str, key: bytes, reason: Exception) -> None:
        """Count and log a record that cannot be written to the database or loaded from it. `event`
        is the log message, and `key` identifies the record.
        """
        self.counters.add(counter_ids.ROWS_REJECTED_BY_DATABASE)
        self.process_context.log.error(event, table=self.table_name, key=key, error=reason)

    # -- Known database state --------------------------------------------------------------------

    def discard_cached_database_state(self) -> None:
        """Forget what the database is known to contain, and drop the pending writes.

        The next use of this database then starts with a full comparison with the in-memory table.
        """
        self.is_in_sync, self._load_steps = False, None
        self.db_state_by_key, self.keys_to_write, self.database_rescan_iterator = {}, {}, iter(())

    def stop_writing_to_database(self) -> None:
        """Stop writing the table to this database, because another database now receives the
        writes. Discard the pending writes and the cached state of this database's rows.
        """
        self.discard_cached_database_state()

    def mark_changes_persisted_until(self, unix_time: int) -> None:
        """Record that the database has received all changes made to the in-memory table up to `unix_time`."""
        if not self.is_loading:
            self.last_fully_written_at = unix_time

    def continue_rescan(self) -> bool:
        """Run the next step of rereading the database after an outage; False when finished."""
        return next(self.database_rescan_iterator, False)
