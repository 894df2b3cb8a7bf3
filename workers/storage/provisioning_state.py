"""Replicates provisioned data, such as users and gateways, to and from one local database.

It keeps a version for each record, scans the tables for local changes, and merges the newer records
of other cluster nodes.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce
from itertools import chain
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import ColumnElement, Connection, delete, inspect, or_, select, update

from proxy.errors import SipherdError
from proxy.storage import schema
from proxy.storage.provisioned import (
    DIALPLAN_TABLE,
    ERASED_RECORD_KEY,
    NODE_ID_BITS_IN_VERSION,
    OWN_REPLICATED_TABLES,
    SYNC_BUCKET_COUNT,
    ProvisionedRecordVersionAndChecksums,
    ProvisioningChecksumIndex,
    combine_checksums,
    initial_record_version,
    is_mass_deletion,
    next_record_version,
    record_bucket_index,
    record_id_for_key,
    record_id_range_of_bucket,
    row_checksum,
)
from proxy.storage.row_messages import (
    SYNC_RESPONSE_TARGET_BYTES,
    DatabaseSyncResponse,
    ProvisionedRecord,
    provisioned_record_size,
)
from proxy.storage.statements import build_upsert_for_row_version
from proxy.storage.user_fields import CREATION, FieldVersions
from workers.runtime.logs import Log
from workers.storage import field_versions
from workers.storage.change_token import read_change_token
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.field_versions import MERGED_TABLE, MergedUser
from workers.storage.provisioned_table import (
    ROWS_PER_PAGE,
    ProvisionedRow,
    ReplicatedSqlTable,
    ScannedRowRange,
    TableScanResult,
)
from workers.storage.row_writer import dialect_family, execute_for_rows, split_into_write_chunks

# For nodes that are down, a deletion is remembered until it is this old and its table has this many later ones.
_MIN_TOMBSTONE_AGE_MS: Final = 90 * 86_400_000
_RETAINED_TOMBSTONES_PER_TABLE: Final = 100_000
# a mass deletion is replicated only after it has lasted this long
_MASS_DELETE_REPLICATION_DELAY_MS: Final = 60_000
RECORDS_PER_QUERY: Final = 128
_MAX_RECORD_BYTES: Final = 131_072  # per record, because its message must pass between processes
# Changes to existing records, such as a new password, overtake a bulk transfer if they are few and small.
_MAX_URGENT_RECORDS: Final = 32
_MAX_URGENT_RECORD_BYTES: Final = 1_024
_TABLES_WITH_ERASURES: Final = (schema.subscriber_table.name, schema.dbaliases_table.name)
_STATE_OF_UNKNOWN_RECORD: Final = ProvisionedRecordVersionAndChecksums(0, 0, 0)

KeyColumnValuesPerRecord = list[list[str]]
ChangedKeysByTable = dict[str, KeyColumnValuesPerRecord]
_replication_state_table = schema.provisioned_row_versions_table
_replication_state_columns = _replication_state_table.c


class _StoredState(NamedTuple):
    """A row of the replication state table."""

    record_id: int
    key: list[str]
    state: ProvisionedRecordVersionAndChecksums


class NamedChanges(NamedTuple):
    """The messages with the records that a write has changed. If they are not complete, a scan must find the rest."""

    responses: list[DatabaseSyncResponse]
    is_complete: bool


class ProvisioningSyncState:
    """Replication of provisioned rows, such as users and gateways, for one local database.

    It detects local changes, builds responses for peers and applies their records. Each record's
    version and checksums are stored in a side table, in the same transaction as its rows. A
    restored backup therefore has matching state, and a killed process resumes where it stopped.
    """

    def __init__(
        self, url: str, node_id: int, provisioned_tables_by_name: Sequence[str], log: Log, is_added_group: bool = False
    ) -> None:
        self._is_added_group = is_added_group
        self.read_only_database = Database(url, log, is_read_only=True)
        self.writable_database = Database(url, log)
        self.node_id, self.log = node_id, log
        self.record_index = ProvisioningChecksumIndex(provisioned_tables_by_name)
        self.provisioned_tables_by_name: dict[str, ReplicatedSqlTable] = {}
        self._never_scanned_tables: set[str] = set()  # tables that have never been scanned
        self._mass_delete_time_by_table: dict[str, int] = {}
        # why a table (record ID 0) or a record is not replicated, by table name and record ID
        self.replication_errors: dict[tuple[str, int], str] = {}
        # from the last scan
        self._scanned_row_ranges_by_table: dict[str, dict[int, ScannedRowRange]] = {}
        # records to recheck even if their pages are unchanged
        self._record_ids_to_recheck: dict[str, set[int]] = {}
        # database-specific value that changes on every write
        self._last_database_change_token: Any = None
        self._change_token_by_table: dict[str, Any] = {}  # from before its last scan, if that found nothing
        # changes not yet reported; kept across failures
        self._changed_keys_not_yet_returned: ChangedKeysByTable = {}
        self._urgent_record_ids: deque[int] = deque(maxlen=_MAX_URGENT_RECORDS)
        self._has_all_field_versions = False

    # -- Replication state -------------------------------------------------------------------------

    def load_replication_state(self, now_ms: int) -> None:
        """Load the version and checksums of every provisioned record from the database's
        replication state table. That table is created if it is missing.
        """
        self.writable_database.run_in_transaction(
            lambda connection: _prepare_replication_state_table(connection, now_ms)
        )
        last_id: int | None = -1
        while last_id is not None:
            last_id = self.read_only_database.run_in_transaction(
                partial(self._load_replication_state_batch, after_id=last_id)
            )
        self._never_scanned_tables = {
            name for name, states in self.record_index.record_states_by_table.items() if not states
        }

    def _load_replication_state_batch(self, connection: Connection, after_id: int) -> int | None:
        query = select(
            _replication_state_columns.id,
            _replication_state_columns.table_name,
            _replication_state_columns.version,
            _replication_state_columns.told,
            _replication_state_columns.here,
        )
        query = (
            query.where(_replication_state_columns.id > after_id)
            .order_by(_replication_state_columns.id)
            .limit(10 * ROWS_PER_PAGE)
        )
        rows = connection.execute(query).all()
        for record_id, table, *state in rows:
            if table in self.record_index.record_states_by_table:
                self.record_index.set_record_version_and_checksums(
                    table, record_id, ProvisionedRecordVersionAndChecksums(*state)
                )
        return rows[-1].id if len(rows) == 10 * ROWS_PER_PAGE else None

    def _store_record_replication_states(
        self, connection: Connection, table: str, states: Sequence[_StoredState]
    ) -> None:
        """Write the replication version and checksums of the given provisioned records to the
        replication state table.
        """
        rows = [
            {
                "id": record_id,
                "table_name": table,
                "row_key": orjson.dumps(key).decode(),
                "version": state.version,
                "told": state.origin_node_checksum,
                "here": state.local_database_checksum,
            }
            for record_id, key, state in states
        ]
        execute_for_rows(connection, build_upsert_for_row_version(dialect_family(connection.dialect)), rows)

    # -- Local changes -----------------------------------------------------------------------------

    def scan_for_changes(self, now_ms: int) -> dict[str, KeyColumnValuesPerRecord]:
        """Find the provisioned records that have changed in the local database since the last scan,
        and return their keys by table.
        """
        if (
            not self.read_only_database.run_in_transaction(self._tables_may_have_changed)
            and not self._mass_delete_time_by_table
        ):
            return {}
        # if this scan fails, the next one runs unconditionally
        marker, self._last_database_change_token = self._last_database_change_token, None
        for name in self.record_index.record_states_by_table:
            try:
                self._scan_table(name, now_ms)
            except (SqlStatementRejected, SipherdError) as error:
                # otherwise every sync response would fail on this table
                self.provisioned_tables_by_name.pop(name, None)
                # Few use a dial plan, so its table is missed only once a peer sends rows for it.
                if name != DIALPLAN_TABLE or self.read_only_database.run_in_transaction(_has_dialplan_table):
                    self._log_not_replicated(name, 0, error)
            else:
                self.replication_errors.pop((name, 0), None)
        # changes may be newer than the token, and undoing them would then go unnoticed
        if not self._changed_keys_not_yet_returned:
            self._last_database_change_token = marker
        return self._pop_changed_keys()

    def record_named_changes(self, candidates: Sequence[Mapping[str, list[str]]], now_ms: int) -> NamedChanges:
        """Do the work of a scan for some written records, each of which has its key in one of several tables."""
        states, records = self.record_index.record_states_by_table, list[ProvisionedRecord]()
        names = {name for each in candidates for name in each if name in states}
        if not names <= self._scanned_row_ranges_by_table.keys():
            return NamedChanges([], False)
        for name in names:
            table = self.provisioned_tables_by_name[name]
            keys = table.index_keys(each[name] for each in candidates if name in each)
            records += self._record_changes_of_keys(table, keys, now_ms)
        # Another tool may have stored a domain in capitals, which gives the record another key.
        is_complete = all(
            names.isdisjoint(each) or any(record_id_for_key(x, key) in states.get(x, ()) for x, key in each.items())
            for each in candidates
        )
        return NamedChanges([self._build_response(each, 0) for each in _split_by_size(records)], is_complete)

    def _record_changes_of_keys(
        self, table: ReplicatedSqlTable, keys: dict[int, list[str]], now_ms: int
    ) -> list[ProvisionedRecord]:
        """Give new versions to those of some records that have changed, and return them."""
        rows = self.read_only_database.run_in_transaction(partial(table.fetch_records, key_by_id=keys))
        checksums = {record_id: table.checksum_of_rows(each) for record_id, each in rows.items()}
        if not (changed := self.record_index.changed_record_ids(table.name, keys, checksums)):
            return []
        # If this write is undone before the next scan, pages and checksums would look unchanged.
        self._record_ids_to_recheck.setdefault(table.name, set()).update(changed)
        self._last_database_change_token = None
        self._record_local_changes(table.name, [(keys[x], x, checksums.get(x, 0)) for x in changed], now_ms)
        states = self.record_index.record_states_by_table[table.name]
        values = {each: [list(row.values) for row in rows.get(each, ())] for each in changed}
        return [
            ProvisionedRecord(table.name, keys[x], states[x].version, checksums.get(x, 0), values[x]) for x in changed
        ]

    def _pop_changed_keys(self) -> ChangedKeysByTable:
        changes, self._changed_keys_not_yet_returned = self._changed_keys_not_yet_returned, {}
        return changes

    def _tables_may_have_changed(self, connection: Connection) -> bool:
        """Return True if any replicated database table may have changed since the previous call.

        This runs every second and must be cheap.
        """
        marker = read_change_token(connection, list(self.record_index.record_states_by_table))
        has_changed = bool(marker != self._last_database_change_token)
        self._last_database_change_token = marker
        return has_changed

    def _scan_table(self, name: str, now_ms: int) -> None:
        token = self.read_only_database.run_in_transaction(lambda item: read_change_token(item, [name]))
        if self._change_token_by_table.get(name) == token and name not in self._record_ids_to_recheck:
            return
        self._change_token_by_table.pop(name, None)
        previous_pages = self._scanned_row_ranges_by_table.pop(name, {})
        ids_to_recheck = self._record_ids_to_recheck.pop(name, set())
        if not previous_pages:
            ids_to_recheck.update(self.record_index.record_states_by_table[name])
        self.provisioned_tables_by_name[name], (pages, scan_result) = self.read_only_database.run_in_transaction(
            partial(
                _scan_table_for_changes,
                name=name,
                previous_pages=previous_pages,
                ids_to_recheck=ids_to_recheck,
                is_added=self._is_added_group,
            )
        )
        changed = self.record_index.changed_record_ids(name, scan_result.record_ids, scan_result.checksum_by_record_id)
        deleted_ids = {record_id for record_id in changed if record_id not in scan_result.checksum_by_record_id}
        if self._is_deletion_deferred(
            name, len(deleted_ids), sum(len(page.record_ids) for page in pages.values()), now_ms
        ):
            if name == schema.dr_rules_table.name:  # the peers must not route by a mix of two rate decks meanwhile
                return
            self._record_ids_to_recheck[name] = deleted_ids
            changed = [record_id for record_id in changed if record_id in scan_result.checksum_by_record_id]
        for chunk in split_into_write_chunks(changed):
            keys = self._update_record_replication_states(name, chunk, scan_result, now_ms)
            self._changed_keys_not_yet_returned.setdefault(name, []).extend(keys)
        self._never_scanned_tables.discard(name)
        if name == MERGED_TABLE and not self._has_all_field_versions:
            self._add_missing_field_versions(self.provisioned_tables_by_name[name])
        # stored last, so that a failed scan is repeated
        self._scanned_row_ranges_by_table[name] = pages
        if not changed:
            self._change_token_by_table[name] = token

    def _add_missing_field_versions(self, table: ReplicatedSqlTable) -> None:
        """Store the fields of the users that release 1.4 has replicated, so that their next change can be merged."""
        states = self.record_index.record_states_by_table[table.name]

        def add(connection: Connection, record_ids: Sequence[int]) -> None:
            query = select(_replication_state_columns.row_key).where(_replication_state_columns.id.in_(record_ids))
            records = table.fetch_records(connection, table.index_keys(map(orjson.loads, connection.scalars(query))))
            fields = {x: field_versions.describe_user(table, rows, states[x].version) for x, rows in records.items()}
            field_versions.write_fields(connection, fields)

        find = partial(field_versions.list_users_without_fields, states=states)
        for chunk in split_into_write_chunks(sorted(self.read_only_database.run_in_transaction(find))):
            self.writable_database.run_in_transaction(partial(add, record_ids=chunk))
        self._has_all_field_versions = True

    def _is_deletion_deferred(self, name: str, deleted_count: int, remaining_count: int, now_ms: int) -> bool:
        """Return True if the deletion of many records from the table `name` must not be replicated yet.

        Such a deletion is held back for a while, because the operator may have emptied the table
        only to import it again. `deleted_count` is the number of deleted records and
        `remaining_count` is the number that remain.
        """
        if not is_mass_deletion(deleted_count, remaining_count):
            self._mass_delete_time_by_table.pop(name, None)
            return False
        if name not in self._mass_delete_time_by_table:
            self.log.notice("many rows are gone", table=name, rows=deleted_count)
        if now_ms < self._mass_delete_time_by_table.setdefault(name, now_ms) + _MASS_DELETE_REPLICATION_DELAY_MS:
            return True
        del self._mass_delete_time_by_table[name]
        return False

    def _update_record_replication_states(
        self, table: str, record_ids: Sequence[int], scan_result: TableScanResult, now_ms: int
    ) -> KeyColumnValuesPerRecord:
        """Update the replication versions of records that a scan found changed in the local database.

        A record normally gets a new version. The exception is a record whose rows match the
        checksum in the database's replication state table. Both were then restored from the same
        backup, so the stored version is kept.

        Return the values of the key columns for each of `record_ids`, or [] where the key is
        unknown.
        """
        query = select(
            _replication_state_columns.id,
            _replication_state_columns.row_key,
            _replication_state_columns.version,
            _replication_state_columns.told,
            _replication_state_columns.here,
        )
        stored_states = {
            record_id: (orjson.loads(key), ProvisionedRecordVersionAndChecksums(*state))
            for record_id, key, *state in self.read_only_database.fetch_rows(
                query.where(_replication_state_columns.id.in_(record_ids))
            )
        }
        keys: KeyColumnValuesPerRecord = []
        changed_records: list[tuple[list[str], int, int]] = []
        restored: dict[int, ProvisionedRecordVersionAndChecksums] = {}
        for record_id in record_ids:
            key, state = stored_states.get(record_id, ([], _STATE_OF_UNKNOWN_RECORD))
            key = scan_result.keys_by_record_id.get(record_id, key)
            local_checksum = scan_result.checksum_by_record_id.get(record_id, 0)
            keys.append(key)
            if table == DIALPLAN_TABLE and key and local_checksum:
                state = self._migrate_unordered_checksum(key, state, local_checksum)
            if key and local_checksum != state.local_database_checksum:
                changed_records.append((key, record_id, local_checksum))
            else:
                restored[record_id] = state
        if changed_records:
            self._record_local_changes(table, changed_records, now_ms)
        for record_id, state in restored.items():
            self.record_index.set_record_version_and_checksums(table, record_id, state)
        return keys

    def _migrate_unordered_checksum(
        self, key: list[str], state: ProvisionedRecordVersionAndChecksums, checksum: int
    ) -> ProvisionedRecordVersionAndChecksums:
        """Replace the stored checksum of unchanged dial plan rules if it ignores their order, as in release 1.4.

        The record keeps its version, because a new one would overwrite what a peer has changed meanwhile.
        """
        table = self.provisioned_tables_by_name[DIALPLAN_TABLE]
        record_id = record_id_for_key(table.name, key)
        records = self.read_only_database.run_in_transaction(partial(table.fetch_records, key_by_id={record_id: key}))
        checksums = [row_checksum(table.columns, row.values) for rows in records.values() for row in rows]
        if not checksums or reduce(combine_checksums, checksums) != state.local_database_checksum:
            return state
        state = state._replace(local_database_checksum=checksum)
        store = partial(
            self._store_record_replication_states, table=table.name, states=[_StoredState(record_id, key, state)]
        )
        self.writable_database.run_in_transaction(store)
        return state

    def _record_local_changes(
        self, table: str, changed_records: Sequence[tuple[list[str], int, int]], now_ms: int
    ) -> None:
        """Give new replication versions to provisioned records that changed in the local database.

        The versions are stored in the replication state table and in memory. `changed_records`
        holds the key, ID and new checksum of each record.
        """
        states = self.record_index.record_states_by_table[table]
        new_states = []
        for key, record_id, checksum in changed_records:
            version = initial_record_version(self.node_id)
            if table not in self._never_scanned_tables:
                if previous := states.get(record_id):
                    self._urgent_record_ids.append(record_id)
                version = next_record_version(now_ms, self.node_id, previous.version if previous else 0)
            new_states.append(
                _StoredState(record_id, key, ProvisionedRecordVersionAndChecksums(version, checksum, checksum))
            )

        def store(connection: Connection) -> None:
            self._store_record_replication_states(connection, table, new_states)
            if table == MERGED_TABLE:
                users = self.provisioned_tables_by_name[table]
                rows = users.fetch_records(connection, {each.record_id: each.key for each in new_states})
                previous, fields = field_versions.read_fields(connection, rows, states), {}
                for record_id, _, state in new_states:
                    current = field_versions.describe_user(users, rows.get(record_id, ()), state.version)
                    fields[record_id] = field_versions.date_local_change(previous.get(record_id), current)
                field_versions.write_fields(connection, fields)

        self.writable_database.run_in_transaction(store)
        for record_id, _, state in new_states:
            self.record_index.set_record_version_and_checksums(table, record_id, state)

    # -- Synchronization with peers ----------------------------------------------------------------

    def build_sync_response(self, first_bucket: int, peer_checksums: Sequence[int]) -> DatabaseSyncResponse:
        """Build the response to a peer's request to synchronize provisioned rows.

        Records are grouped into hash buckets, and `peer_checksums` holds the peer's checksum of
        each bucket. The response contains the records of the buckets whose checksums differ,
        starting at `first_bucket`. If it reaches its size limit, it names the bucket at which to
        continue.
        """
        records, next_bucket = self._read_differing_records(first_bucket, peer_checksums)
        urgent_ids = [
            record_id
            for record_id in self._urgent_record_ids
            if not first_bucket <= (bucket := record_bucket_index(record_id)) < (next_bucket or len(peer_checksums))
            and peer_checksums[bucket] != self.record_index.bucket_checksums[bucket]
        ]
        if urgent_ids:
            read = partial(self._read_records, condition=_replication_state_columns.id.in_(urgent_ids))
            for urgent in self.read_only_database.run_in_transaction(read).values():
                records += [record for record in urgent if provisioned_record_size(record) <= _MAX_URGENT_RECORD_BYTES]
        return self._build_response(records, next_bucket)

    def _build_response(self, records: list[ProvisionedRecord], next_bucket: int) -> DatabaseSyncResponse:
        columns = {item: self.provisioned_tables_by_name[item].columns for item in {r.table for r in records}}
        return DatabaseSyncResponse(columns, records, next_bucket, self._read_field_versions(records))

    def _read_field_versions(self, records: Sequence[ProvisionedRecord]) -> dict[int, FieldVersions]:
        """Return the field versions of those users among `records` who have been edited since their creation."""
        record_ids = [record_id_for_key(each.table, each.key) for each in records if each.table == MERGED_TABLE]
        states = self.record_index.record_states_by_table.get(MERGED_TABLE, {})
        versions: dict[int, FieldVersions] = {}
        for chunk in split_into_write_chunks(record_ids):
            read = partial(field_versions.read_fields, record_ids=chunk, states=states)
            fields = self.read_only_database.run_in_transaction(read)
            versions |= {
                x: each.versions for x, each in fields.items() if each.versions[CREATION] != each.record_version
            }
        return versions

    def _select_differing_records(
        self, first_bucket: int, peer_checksums: Sequence[int]
    ) -> Iterator[ColumnElement[bool]]:
        """Yield SQL conditions, in bucket order, that each select some of the records in which a peer may differ."""
        index, id_column = self.record_index, _replication_state_columns.id
        records_per_bucket = 2 + sum(map(len, index.record_states_by_table.values())) // SYNC_BUCKET_COUNT
        record_ids: list[int] = []
        whole_buckets: list[ColumnElement[bool]] = []
        for bucket in index.differing_buckets(peer_checksums, first_bucket):
            if changed := index.records_changed_since(bucket, peer_checksums[bucket]):
                record_ids += changed
            else:
                whole_buckets.append(id_column.between(*record_id_range_of_bucket(bucket)))
            if len(record_ids) + len(whole_buckets) * records_per_bucket >= RECORDS_PER_QUERY:
                yield or_(id_column.in_(record_ids or [0]), *whole_buckets)
                record_ids, whole_buckets = [], []
        if record_ids or whole_buckets:
            yield or_(id_column.in_(record_ids or [0]), *whole_buckets)

    def _read_differing_records(
        self, first_bucket: int, peer_checksums: Sequence[int]
    ) -> tuple[list[ProvisionedRecord], int]:
        """Return the records for one sync response, and the bucket to continue with, which is 0 at the end."""
        records: list[ProvisionedRecord] = []
        size = 0
        for condition in self._select_differing_records(first_bucket, peer_checksums):
            bucket_records = self.read_only_database.run_in_transaction(
                partial(self._read_records, condition=condition)
            )
            for bucket in sorted(bucket_records):
                if size >= SYNC_RESPONSE_TARGET_BYTES:
                    return records, bucket
                for record in bucket_records[bucket]:
                    if (length := provisioned_record_size(record)) > _MAX_RECORD_BYTES:
                        reason = f"the rows of {record.key} are too large to replicate"
                        self._log_not_replicated(record.table, record_id_for_key(record.table, record.key), reason)
                        continue
                    size += length
                    records.append(record)
        return records, 0

    def _read_records(
        self, connection: Connection, condition: ColumnElement[bool]
    ) -> dict[int, list[ProvisionedRecord]]:
        """Read provisioned records, such as users or gateways, to send them to a peer node.

        `condition` selects the records, and the result is keyed by bucket. A bucket is a range of
        record IDs that nodes compare by one checksum. Records that have changed since the last scan
        of the tables are skipped.
        """
        query = select(_replication_state_columns.table_name, _replication_state_columns.row_key).where(condition)
        keys: dict[str, KeyColumnValuesPerRecord] = defaultdict(list)
        for name, key in connection.execute(query):
            if name in self.provisioned_tables_by_name:
                keys[name].append(orjson.loads(key))
        records_by_bucket: dict[int, list[ProvisionedRecord]] = defaultdict(list)
        for name, table_keys in keys.items():
            table = self.provisioned_tables_by_name[name]
            rows = table.fetch_records(connection, key_by_id := table.index_keys(table_keys))
            for record_id, key in key_by_id.items():
                state = self.record_index.record_states_by_table[name].get(record_id)
                record_rows = rows.get(record_id, [])
                if state is not None and state.local_database_checksum == table.checksum_of_rows(record_rows):
                    values = [list(row.values) for row in record_rows]
                    record = ProvisionedRecord(name, key, state.version, state.origin_node_checksum, values)
                    records_by_bucket[record_bucket_index(record_id)].append(record)
        return records_by_bucket

    def apply_sync_response(self, response: DatabaseSyncResponse) -> dict[str, KeyColumnValuesPerRecord]:
        """Write the records that another node has sent, such as users, to the local database.

        Only records that are newer than the local ones are written. Return the keys of the changed
        records by table.
        """
        records_by_table: dict[str, list[ProvisionedRecord]] = defaultdict(list)
        for record in response.records:
            record_id = record_id_for_key(record.table, record.key)
            if record.table == DIALPLAN_TABLE and record.rows and record.table not in self.provisioned_tables_by_name:
                self._log_not_replicated(record.table, 0, "it is missing: run `sipherd db create`")
            if record.table in self.provisioned_tables_by_name and self.record_index.should_accept_peer_record(
                record.table, record_id, record.version, record.checksum
            ):
                records_by_table[record.table].append(record)
        for name, records in records_by_table.items():
            for chunk in split_into_write_chunks(records, ROWS_PER_PAGE // 2):
                self._apply_records(self.provisioned_tables_by_name[name], response, chunk)
        return self._pop_changed_keys()

    def restore_erased_keys(self, records: Sequence[ProvisionedRecord]) -> Iterator[DatabaseSyncResponse]:
        """Put the keys back into the tombstones of erased users whom a peer still has, as after a restore.

        Yield the messages with these tombstones, because the peer has just found nothing to fetch, and so will wait.
        """
        keys = {}
        for record in records:
            if record.rows and record.table in _TABLES_WITH_ERASURES:
                record_id = record_id_for_key(record.table, record.key)
                state = self.record_index.record_states_by_table.get(record.table, {}).get(record_id)
                if state is not None and not state.origin_node_checksum:
                    keys[record_id] = orjson.dumps(record.key).decode()
        columns = _replication_state_columns

        def restore(connection: Connection, record_ids: Sequence[int]) -> list[ProvisionedRecord]:
            query = select(columns.id).where(columns.id.in_(record_ids), columns.row_key == ERASED_RECORD_KEY)
            erased = connection.scalars(query).all()
            for each in erased:
                connection.execute(update(_replication_state_table).where(columns.id == each), {"row_key": keys[each]})
            return [*chain(*self._read_records(connection, columns.id.in_(erased)).values())]

        for chunk in split_into_write_chunks([*keys]):
            if tombstones := self.writable_database.run_in_transaction(partial(restore, record_ids=chunk)):
                yield self._build_response(tombstones, 0)

    def _apply_records(
        self, table: ReplicatedSqlTable, response: DatabaseSyncResponse, records: Sequence[ProvisionedRecord]
    ) -> None:
        """Write provisioned records from another node to a local table, in one transaction.

        If the database rejects the transaction, each record is tried separately, and those that
        still fail are logged. `records` are a part of `response`.
        """
        try:
            states = self.writable_database.run_in_transaction(
                lambda connection: self._write_records(connection, table, response, records)
            )
        except SqlStatementRejected as error:
            if len(records) > 1:
                for record in records:
                    self._apply_records(table, response, [record])
            else:
                self._log_not_replicated(table.name, record_id_for_key(table.name, records[0].key), error)
            return
        for record_id, key, state in states:
            self.record_index.set_record_version_and_checksums(table.name, record_id, state)
            self.replication_errors.pop((table.name, record_id), None)
            self._changed_keys_not_yet_returned.setdefault(table.name, []).append(key)
            # If this write is undone before the next scan, pages and checksums would look
            # unchanged.
            self._record_ids_to_recheck.setdefault(table.name, set()).add(record_id)
            self._last_database_change_token = None

    def _write_records(
        self,
        connection: Connection,
        table: ReplicatedSqlTable,
        response: DatabaseSyncResponse,
        records: Sequence[ProvisionedRecord],
    ) -> list[_StoredState]:
        record_by_id = {record_id_for_key(table.name, record.key): record for record in records}
        keys, columns = {x: record.key for x, record in record_by_id.items()}, response.columns[table.name]
        local_rows, states = table.fetch_records(connection, keys), self.record_index.record_states_by_table[table.name]
        accepted = {}
        for record_id, record in record_by_id.items():
            # otherwise it was just changed locally
            checksum = table.checksum_of_rows(local_rows.get(record_id, []))
            if checksum == states.get(record_id, _STATE_OF_UNKNOWN_RECORD).local_database_checksum:
                accepted[record_id] = record
        merged = self._merge_users(connection, response, accepted, local_rows) if table.name == MERGED_TABLE else {}
        pairs = [(local_rows.get(x, []), merged.get(x, record).rows) for x, record in accepted.items()]
        table.replace_records(connection, columns, pairs)
        # Read the rows back, because the database may truncate text or run triggers.
        stored = table.fetch_records(connection, keys)
        new_states, fields = [], {}
        for record_id, record in accepted.items():
            rows, user = stored.get(record_id, []), merged.get(record_id)
            local_checksum = table.checksum_of_rows(rows)
            state = ProvisionedRecordVersionAndChecksums(record.version, record.checksum, local_checksum)
            if user is not None and user.has_local_changes:
                version = next_record_version(0, self.node_id, record.version)
                state = ProvisionedRecordVersionAndChecksums(version, local_checksum, local_checksum)
            elif _loses_user_columns(table, columns, record):  # a lower record version fetches it again
                state = ProvisionedRecordVersionAndChecksums(record.version - 1, local_checksum, local_checksum)
            if user is not None:
                fields[record_id] = field_versions.describe_user(table, rows, state.version, user.versions)
            new_states.append(_StoredState(record_id, record.key, state))
        if new_states:
            self._store_record_replication_states(connection, table.name, new_states)
        if fields:
            field_versions.write_fields(connection, fields)
        return new_states

    def _merge_users(
        self,
        connection: Connection,
        response: DatabaseSyncResponse,
        records: Mapping[int, ProvisionedRecord],
        local_rows: Mapping[int, list[ProvisionedRow]],
    ) -> dict[int, MergedUser]:
        """Return what to store for each of a peer's users, by record ID."""
        table, states = (
            self.provisioned_tables_by_name[MERGED_TABLE],
            self.record_index.record_states_by_table[MERGED_TABLE],
        )
        fields, merged = field_versions.read_fields(connection, records, states), {}
        for record_id, record in records.items():
            rows = [dict(zip(table.columns, row.values, strict=True)) for row in local_rows.get(record_id, ())]
            local = {CREATION: states.get(record_id, _STATE_OF_UNKNOWN_RECORD).version}
            local = fields[record_id].versions if record_id in fields else local
            peer = response.field_versions.get(record_id, {CREATION: record.version})
            merged[record_id] = field_versions.merge_user(rows, local, response.columns[MERGED_TABLE], record, peer)
        return merged

    def _log_not_replicated(self, table: str, record_id: int, reason: object) -> None:
        """Log a table or record that cannot be replicated, once only."""
        if (table, record_id) not in self.replication_errors:
            self.replication_errors[table, record_id] = f"table {table}: {reason}"
            self.log.error("row not replicated", table=table, reason=reason)

    def clear_record_errors(self) -> None:
        """Forget why individual records could not be replicated, but keep the errors of whole
        tables. Called once this node and a peer have identical data.
        """
        self.replication_errors = {key: reason for key, reason in self.replication_errors.items() if not key[1]}

    def close(self) -> None:
        """Close the database connections."""
        self.read_only_database.close()
        self.writable_database.close()


def _scan_table_for_changes(
    connection: Connection,
    name: str,
    previous_pages: dict[int, ScannedRowRange],
    ids_to_recheck: set[int],
    is_added: bool,
) -> tuple[ReplicatedSqlTable, tuple[dict[int, ScannedRowRange], TableScanResult]]:
    table = ReplicatedSqlTable(connection, name, is_added)
    return table, table.scan_for_changed_records(connection, previous_pages, ids_to_recheck)


def _split_by_size(records: Sequence[ProvisionedRecord]) -> Iterator[list[ProvisionedRecord]]:
    """Yield the records in portions that fit into a message. One that is too large is left to the regular sync."""
    portion, size = list[ProvisionedRecord](), 0
    for record in records:
        if (length := provisioned_record_size(record)) <= _MAX_RECORD_BYTES:
            portion.append(record)
            size += length
        if size >= SYNC_RESPONSE_TARGET_BYTES:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion


def _has_dialplan_table(connection: Connection) -> bool:
    return inspect(connection).has_table(DIALPLAN_TABLE)


def _loses_user_columns(table: ReplicatedSqlTable, columns: list[str], record: ProvisionedRecord) -> bool:
    """Return True if a peer's user has values for which the local table has no column yet."""
    dropped = field_versions.LATE_COLUMNS.intersection(columns) - {*table.columns} if table.name == MERGED_TABLE else ()
    return any(row[columns.index(column)] for row in record.rows for column in dropped)


def _prepare_replication_state_table(connection: Connection, now_ms: int) -> None:
    """Create the tables that store the replication versions, and sipherd's own replicated ones, if they are missing.

    Also remove the entries for records that were deleted long ago, in tables that have too many of them.
    """
    own_tables = schema.provisioned_field_versions_table, *(schema.METADATA.tables[x] for x in OWN_REPLICATED_TABLES)
    for table in (_replication_state_table, *own_tables, schema.change_log_table, schema.change_log_cursors_table):
        if not inspect(connection).has_table(table.name):
            table.create(connection)
    field_versions.refetch_incomplete_users(connection)
    columns = _replication_state_columns
    purge_version = max(now_ms - _MIN_TOMBSTONE_AGE_MS, 0) << NODE_ID_BITS_IN_VERSION
    for name in connection.scalars(select(columns.table_name).where(columns.told == 0).distinct()).all():
        is_tombstone = (columns.told == 0) & (columns.table_name == name)
        newest_first = select(columns.version).where(is_tombstone).order_by(columns.version.desc())
        oldest_retained = connection.scalar(newest_first.offset(_RETAINED_TOMBSTONES_PER_TABLE - 1).limit(1))
        if oldest_retained is not None:
            is_expired = columns.version < min(purge_version, oldest_retained)
            connection.execute(delete(_replication_state_table).where(is_tombstone, is_expired))
