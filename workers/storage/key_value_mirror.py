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
from proxy.limits import counters as counter_ids
from proxy.registrar.commit import commit_location_record
from proxy.registrar.expire import BindingExpiryCutoffs
from proxy.registrar.record import binding_count
from proxy.registrar.rows import split_aor
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.shm.table_ids import LOCATION_TABLE_ID
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable, MonitoredDatabase
from workers.storage.documents import (
    BINDINGS_CODEC,
    compute_location_document_version,
    decode_location_document,
    encode_location_document,
    has_newer_contact_change,
    read_document_version,
)
from workers.storage.mirror import unix_time_to_record_version
from workers.storage.mirrored_table import MirroredTable
from workers.storage.record_store import ConditionalDocumentWrite, KeyValueLocationStore
from workers.storage.store_group import DatabaseFailoverGroup, MirroredDatabase

DOCUMENTS_PER_REQUEST: Final = 500  # documents per request
MAX_WRITE_ATTEMPTS: Final = 50  # write conflicts before the rest is left for the next flush
_MAX_CHANGE_FEED_BATCHES_PER_POLL: Final = 10
MAX_TIMESTAMP_AHEAD_OF_CLOCK_S: Final = 86_400  # documents further in the future are ignored

ResultT = TypeVar("ResultT")


class LocationKeyValueMirror(MirroredTable[bytes]):
    """Keeps one key-value store in sync with the in-memory location table.

    It remembers the version of each AoR's document in the store.
    """

    remote_change_poll_interval_s = 0.1
    table_name = "location"

    def __init__(self, process_context: ChildProcessContext, store: KeyValueLocationStore) -> None:
        super().__init__(process_context, store, LOCATION_TABLE_ID, process_context.tables.location)
        self.store = store
        self.node_id = process_context.config.node.id
        self.store_generation_at_last_scan = 0  # the store's generation at the last full scan
        self.change_feed_position = ""  # position in the store's change feed
        self.rows_not_fitting_in_memory = 0
        self.is_standby = False
        self._added_record_count = 0  # in the current step of a load

    @property
    def max_contact_lifetime_s(self) -> int:
        """The longest time for which a contact can be registered, in seconds."""
        return self.process_context.config.max_registration_seconds

    def _run_store_operation(self, operation: Callable[..., ResultT], *values: Any) -> ResultT:
        """Run one operation on the key-value store and return its result.

        The process heartbeat is updated first, so that a series of slow operations does not get the
        process killed as hung.
        """
        self.process_context.heartbeat_without_reload()
        return self.store.run_operation(operation, *values)

    # -- Writing to the store --------------------------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes. Raise `DatabaseUnavailable` if the key-value store is down."""
        while self.keys_to_write:
            keys = list(islice(self.keys_to_write, DOCUMENTS_PER_REQUEST))
            self._write_aors_to_store(keys)
            for key in keys:
                self.keys_to_write.pop(key, None)
            self.process_context.heartbeat()

    def _write_aors_to_store(self, keys: list[bytes]) -> None:
        """Write the location records of these AoRs to the key-value store.

        If another node has changed a document first, it is merged with the local record and the
        write is retried.
        """
        is_write_needed = False  # whether the store is known to lack something of each record
        # other nodes' records that do not fit into the local table
        unmerged_records: dict[bytes, bytes] = {}
        try:
            for _ in range(MAX_WRITE_ATTEMPTS):
                changes, keys_to_read = self._plan_writes(keys, is_write_needed, unmerged_records)
                conflicts = self._write_documents(changes) if changes else {}
                if keys_to_read:
                    conflicts |= zip(
                        keys_to_read,
                        self._run_store_operation(self.store.read_location_documents, keys_to_read),
                        strict=True,
                    )
                keys = [
                    key
                    for key, text in conflicts.items()
                    if self._merge_document_and_check_if_stale(key, text, unmerged_records)
                ]
                if not keys:
                    return
                is_write_needed = True
                self.store.conflict_retry_count += len(keys)
        finally:
            for key in unmerged_records:
                self.db_state_by_key.pop(key, None)  # so that the next write reads them again
        raise DatabaseUnavailable("too many concurrent writes to the same records")

    def _merge_document_and_check_if_stale(
        self, key: bytes, document: bytes, unmerged_records: dict[bytes, bytes]
    ) -> bool:
        """Merge an AoR's stored document into memory; return True if it must be written again.

        A write is needed if the document may lack data that this node has.

        If the in-memory table has no room, the document's record is added to `unmerged_records` and
        True is returned. The next write attempt then includes that record's contacts.
        """
        try:
            return self._merge_document(key, document)
        except ShmError:
            stored_record = BINDINGS_CODEC.copy_without_expired_entries(
                decode_location_document(document) or b"", *self._binding_expiry_cutoffs(int(time.time()))
            )
            self.db_state_by_key[key], unmerged_records[key] = (read_document_version(document), stored_record or b"")
            return True

    def _plan_writes(
        self, keys: list[bytes], force_write: bool, unmerged_records: dict[bytes, bytes]
    ) -> tuple[list[ConditionalDocumentWrite], list[bytes]]:
        """Decide which AoRs must be written to the key-value store, which has one document per AoR.

        Return the documents to write, and the AoRs whose stored documents must be read first.

        An AoR is read first if it differs from the stored version but has no newer contact. That
        happens when a contact has expired, or when the change came from another node that has yet
        to write it.

        Args:
            keys: The AoRs to consider.
            force_write: Write every AoR that differs, without reading it first.
            unmerged_records: The stored records that did not fit into the in-memory table, by AoR.
                Their contacts are included in the new documents.
        """
        changes, keys_to_read_first = [], []
        for key in keys:
            record = self.table.read_with_cas_token(key)[0]
            if record is None or binding_count(record) < 0:
                self.db_state_by_key.pop(key, None)  # the document expires in the store by itself
                continue
            if unmerged_records.get(key):
                record = BINDINGS_CODEC.merge(unmerged_records[key], record)
            version = compute_location_document_version(record)
            known_version = self.db_state_by_key.get(key, b"")
            if version == known_version:
                continue
            if force_write or has_newer_contact_change(version, known_version):
                changes.append(
                    ConditionalDocumentWrite(
                        key, known_version, encode_location_document(record, version, self.max_contact_lifetime_s)
                    )
                )
            else:
                keys_to_read_first.append(key)
        return changes, keys_to_read_first

    def _write_documents(self, changes: list[ConditionalDocumentWrite]) -> dict[bytes, bytes]:
        try:
            conflicts = self._run_store_operation(self.store.compare_and_set, changes)
        except DatabaseUnavailable:
            self.counters.add(counter_ids.STORAGE_FAILURES)
            raise
        for change in changes:
            if change.aor not in conflicts:
                self.db_state_by_key[change.aor] = change.document.version
        self.counters.add(counter_ids.STORAGE_TRANSACTIONS)
        self.counters.add(counter_ids.STORAGE_ROWS_WRITTEN, len(changes) - len(conflicts))
        return conflicts

    # -- Reading from the store ------------------------------------------------------------------

    def _merge_document(self, key: bytes, document: bytes) -> bool:
        """Merge an AoR's registrations from the key-value store into the in-memory location table.

        `key` is the AoR, and `document` is its stored JSON. Return True if this node has data that
        the document lacks.

        Raise ShmError if the table cannot hold the record. The document's version is then not
        remembered. A later compare-and-set write therefore fails instead of overwriting contacts
        that this node has not merged.
        """
        stored_record = decode_location_document(document)
        now = int(time.time())
        if stored_record is not None and BINDINGS_CODEC.highest_replication_version(
            stored_record
        ) >= unix_time_to_record_version(now + MAX_TIMESTAMP_AHEAD_OF_CLOCK_S):
            self.report_bad_record(
                "row not loaded", key, ValueError("its version is from the future: check the clocks")
            )
            stored_record = None
        local_record = (
            self.table.read_with_cas_token(key)[0]
            if stored_record is None
            else self._merge_record_into_memory(key, stored_record, now)
        )
        if document:
            self.db_state_by_key[key] = read_document_version(document)
        else:
            self.db_state_by_key.pop(key, None)
        return local_record is not None and (
            stored_record is None or BINDINGS_CODEC.merge(stored_record, local_record) is not stored_record
        )

    def _merge_record_into_memory(self, key: bytes, stored_record: bytes, now: int) -> bytes | None:
        """Merge a location record from the key-value store into the in-memory table.

        The newer state of each contact wins, and expired contacts are dropped. Return the merged
        record, or None if nothing is left of it.
        """
        cutoffs = self._binding_expiry_cutoffs(now)
        while True:
            local_record, cas_token = self.table.read_with_cas_token(key)
            if local_record is not None and binding_count(local_record) < 0:
                local_record = None
            merged = stored_record if local_record is None else BINDINGS_CODEC.merge(local_record, stored_record)
            if merged is local_record:
                return local_record
            remaining = BINDINGS_CODEC.copy_without_expired_entries(merged, *cutoffs)
            if remaining is None and local_record is None:
                return None
            if (
                remaining is not None
                and local_record is not None
                and compute_location_document_version(remaining) == compute_location_document_version(local_record)
            ):
                return local_record
            if commit_location_record(self.table, key, cas_token, remaining):
                self._added_record_count += local_record is None
                return remaining

    def _binding_expiry_cutoffs(self, now: int) -> BindingExpiryCutoffs:
        return BindingExpiryCutoffs(
            self.node_id, now, 0, unix_time_to_record_version(now - self.max_contact_lifetime_s)
        )

    def poll_remote_changes(self) -> None:
        """Load the registrations that other nodes have written to the key-value store.

        If the store may have lost data, a full rescan is started.
        """
        if self.store_generation_at_last_scan != self.store.possible_data_loss_count:
            self.start_rescan()
        for _ in range(_MAX_CHANGE_FEED_BATCHES_PER_POLL if self.change_feed_position else 0):
            versions, self.change_feed_position, is_complete = self._run_store_operation(
                self.store.read_change_feed, self.change_feed_position
            )
            if not is_complete:
                self.start_rescan()
                return
            self._load_documents([key for key, version in versions.items() if version != self.db_state_by_key.get(key)])
            if len(versions) < DOCUMENTS_PER_REQUEST:
                return

    def _load_documents(self, keys: Sequence[bytes]) -> None:
        for start in range(0, len(keys), DOCUMENTS_PER_REQUEST):
            batch = keys[start : start + DOCUMENTS_PER_REQUEST]
            for key, document in zip(
                batch, self._run_store_operation(self.store.read_location_documents, batch), strict=True
            ):
                try:
                    if self._merge_document(key, document):
                        self.queue_changed_keys([key])
                except TableFull:
                    self.rows_not_fitting_in_memory += 1
                except ShmError as error:
                    self.report_bad_record("row not loaded", key, error)

    def reconcile_with_database(self) -> int:
        """Load all registrations from the key-value store into memory.

        Return by how much the number of contacts in memory has changed. If this store was a standby
        and has just become active in a failover, return at once and continue loading in the
        background.
        """
        was_standby = self.is_standby
        self.discard_cached_database_state()
        contacts_before = self.table.total_item_count % COUNT_INCREMENT_PER_UNREGISTERED_AOR
        self.start_rescan()
        if not was_standby:
            self.start_load(self._load_in_steps())
        self.is_in_sync = True
        return abs(self.table.total_item_count % COUNT_INCREMENT_PER_UNREGISTERED_AOR - contacts_before)

    def _load_in_steps(self) -> Iterator[int]:
        while True:
            known_count, self._added_record_count = len(self.db_state_by_key) + len(self.keys_to_write), 0
            if not self.continue_rescan():
                return
            self.count_loaded_records(self._added_record_count)
            self.process_context.heartbeat()
            yield len(self.db_state_by_key) + len(self.keys_to_write) - known_count

    @property
    def can_load_on_demand(self) -> bool:
        """True, because each AoR has its own document."""
        return True

    def load_users(self, aors: Sequence[bytes]) -> None:
        """Load the documents of these AoRs, and of the same user names in the other `[node] domains`."""
        domains = [b"@" + domain.encode() for domain in self.process_context.config.node.domains]
        self._load_documents(sorted({*aors, *(split_aor(aor)[0] + domain for aor in aors for domain in domains)}))

    def stop_writing_to_database(self) -> None:
        """Put this key-value store on standby because another one now receives the writes.

        The contacts are already in memory, so a later failover to this store need not wait for them
        to load.
        """
        self.discard_cached_database_state()
        self.is_standby = True

    def discard_cached_database_state(self) -> None:
        """Reset this mirror, so that the next use of the key-value store starts with a full load.

        This discards the remembered versions of the stored AoRs and the pending writes. The store
        also no longer counts as a standby.
        """
        super().discard_cached_database_state()
        self.is_standby = False

    def start_rescan(self) -> None:
        """Start rereading the whole key-value store in small steps, to bring it in sync with the in-memory table."""
        self.change_feed_position = ""
        self.database_rescan_iterator = self._rescan_store_in_steps()

    def _rescan_store_in_steps(self) -> Iterator[bool]:
        """Read the whole key-value store in steps and bring it in sync with the in-memory table.

        The other nodes' registrations are loaded first, and then all local records are queued for
        writing.
        """
        self.rows_not_fitting_in_memory = 0
        self.db_state_by_key = {}
        self.change_feed_position = self._run_store_operation(self.store.change_feed_end_position)
        self.store_generation_at_last_scan = self.store.possible_data_loss_count
        cursor = ""
        while True:
            keys, cursor = self._run_store_operation(self.store.scan_aors, cursor)
            self._load_documents(keys)
            yield True
            if not cursor:
                break
        if self.rows_not_fitting_in_memory:
            fields = {"rows": self.rows_not_fitting_in_memory, "capacity": self.table.capacity}
            self.process_context.log.error("row not loaded", reason="location table full", **fields)
        for _ in self.queue_all_records_in_steps():
            yield True

    def mark_changes_persisted_until(self, unix_time: int) -> None:
        """Do nothing, so that the in-memory location table keeps its markers of removed contacts.

        The base class records the time up to which all changes were written, which allows older
        markers (tombstones) to be purged from memory. That is safe with an SQL database, which
        stores tombstones in a separate table.

        A key-value store has the tombstones only inside each AoR's JSON document. That document is
        written from memory, so purging them in memory would remove them from the store too.
        """


class KeyValueServerGroup(DatabaseFailoverGroup):
    """A group of key-value servers, of which one is the master and the others are replicas.

    At startup, every node chooses the server with the most recent write. It stays with that server
    until it fails, and there is no failback.

    The reason is that a former master can come back and still accept writes. Such a server is about
    to become a replica or was started by mistake, so it must not be used.
    """

    def databases_by_preference(self) -> list[MirroredDatabase]:
        """Return the key-value servers in the order in which they should be used.

        The active server comes first. At startup, the one with the most recent write comes first.
        """
        if self.active_databases:
            return sorted(self.mirrored_databases, key=lambda store: store not in self.active_databases)
        return sorted(self.mirrored_databases, key=lambda store: -_last_write_time(store.database))


def _last_write_time(store: MonitoredDatabase) -> int:
    """Return the time of the last write to a key-value server, or 0 if it is down or is a replica."""
    assert isinstance(store, KeyValueLocationStore)
    try:
        return store.run_operation(store.last_write_time)
    except DatabaseUnavailable:
        return 0
