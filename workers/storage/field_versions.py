"""Stores the versions of the users' fields, and merges a peer's users by them (proxy/storage/user_fields.py)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, bindparam, delete, insert, inspect, select, update

from proxy.storage import schema
from proxy.storage.provisioned import ProvisionedRecordVersionAndChecksums
from proxy.storage.row_messages import ProvisionedRecord
from proxy.storage.user_fields import (
    CREATION,
    FieldChecksums,
    FieldVersions,
    compute_field_checksums,
    keep_newer_fields,
    list_differing_fields,
    merge_versions,
)
from workers.storage.provisioned_table import ProvisionedRow, ReplicatedSqlTable
from workers.storage.row_writer import execute_for_rows

MERGED_TABLE: Final = schema.subscriber_table.name
# A node lacks these until `db upgrade`. Meanwhile it must not erase their values, and afterwards it must get them.
LATE_COLUMNS: Final = frozenset({"settings", "display_name", "public_number", "created_ms"})
_table: Final = schema.provisioned_field_versions_table
_HAS_ID: Final = _table.c.id.in_(bindparam("ids", expanding=True))
_SELECT: Final = select(_table).where(_HAS_ID)
_DELETE: Final = delete(_table).where(_HAS_ID)
_INSERT: Final = insert(_table)

RecordStates = Mapping[int, ProvisionedRecordVersionAndChecksums]


class UserFields(NamedTuple):
    """A user's fields at one version of the record."""

    record_version: int
    versions: FieldVersions
    checksums: FieldChecksums


class MergedUser(NamedTuple):
    """The rows to store for a peer's user. `has_local_changes` is True if they are not the peer's."""

    rows: list[list[Any]]
    versions: FieldVersions
    has_local_changes: bool


def read_fields(connection: Connection, record_ids: Collection[int], states: RecordStates) -> dict[int, UserFields]:
    """Return the fields of these users, unless they belong to another version, as after a node has run release 1.4."""
    known_ids = [each for each in record_ids if each in states]
    rows = connection.execute(_SELECT, {"ids": known_ids}).all() if known_ids else ()
    return {
        record_id: UserFields(version, *orjson.loads(fields))
        for record_id, version, fields in rows
        if states[record_id].version == version
    }


def list_users_without_fields(connection: Connection, states: RecordStates) -> set[int]:
    """Return the existing users for whom `read_fields` has nothing."""
    stored = {row.id: row.version for row in connection.execute(select(_table.c.id, _table.c.version))}
    return {
        each for each, state in states.items() if state.local_database_checksum and stored.get(each) != state.version
    }


def write_fields(connection: Connection, fields: Mapping[int, UserFields | None]) -> None:
    """Store the fields of users, or with None remove them."""
    connection.execute(_DELETE, {"ids": [*fields]})
    rows = [
        {"id": record_id, "version": each.record_version, "fields": orjson.dumps(each[1:]).decode()}
        for record_id, each in fields.items()
        if each is not None
    ]
    if rows:
        execute_for_rows(connection, _INSERT, rows)


def describe_user(
    table: ReplicatedSqlTable, rows: Sequence[ProvisionedRow], version: int, versions: FieldVersions | None = None
) -> UserFields | None:
    """Return the fields of a stored user, by default all with the record's version. None unless it has one row."""
    if len(rows) != 1:
        return None
    checksums = compute_field_checksums(dict(zip(table.columns, rows[0].values, strict=True)))
    return UserFields(version, versions or {CREATION: version}, checksums)


def date_local_change(previous: UserFields | None, current: UserFields | None) -> UserFields | None:
    """Return `current`, in which only the fields that differ from `previous` have its version."""
    if previous is None or current is None:
        return current
    changed = list_differing_fields(previous.checksums, current.checksums)
    return current._replace(versions=previous.versions | dict.fromkeys(changed, current.record_version))


def merge_user(
    local_rows: Sequence[Mapping[str, Any]],
    local: FieldVersions,
    columns: Sequence[str],
    record: ProvisionedRecord,
    peer: FieldVersions,
) -> MergedUser:
    """Merge a peer's newer record into this node's. `local` and `peer` are their field versions."""
    if record.rows and not local_rows and peer[CREATION] < local[CREATION]:
        return MergedUser([], local, True)  # the peer has only edited the user that was deleted here
    if len(record.rows) != 1 or len(local_rows) != 1:
        return MergedUser(record.rows, peer, False)
    peer_row = dict(zip(columns, record.rows[0], strict=True))
    if any(value for column, value in peer_row.items() if column not in local_rows[0]):
        return MergedUser(record.rows, peer, False)  # the result would lack these columns on all nodes
    merged = keep_newer_fields(local_rows[0], local, peer_row, peer)
    rows = record.rows if merged is None else [[merged[column] for column in columns]]
    has_more_columns = any(local_rows[0].get(column) for column in LATE_COLUMNS.difference(columns))
    return MergedUser(rows, merge_versions(local, peer), merged is not None or has_more_columns)


def refetch_incomplete_users(connection: Connection) -> None:
    """If `subscriber` lacks a column, give the lowest version to each user that differs from what a peer has sent.

    Release 1.4 drops the columns that it lacks, and considers such a user up to date.
    """
    inspector, states = inspect(connection), schema.provisioned_row_versions_table
    if not (inspector.has_table(states.name) and inspector.has_table(MERGED_TABLE)):
        return
    if LATE_COLUMNS - {column["name"] for column in inspector.get_columns(MERGED_TABLE)}:
        is_incomplete = (states.c.table_name == MERGED_TABLE) & (states.c.told != states.c.here)
        connection.execute(update(states).where(is_incomplete).values(version=1, told=states.c.here))
