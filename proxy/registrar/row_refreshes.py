"""Fast path for writing registration refreshes, which update four columns of one row.

Nearly all registrar writes are such refreshes. To recognise one, a digest of the record's other
fields is compared with the digest remembered for the database row. The UPDATE applies only if the
row still has the version that this node last saw, so it never overwrites another writer's change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import cython

from proxy.registrar.layout import (
    BINDING_VERSION_OFFSET,
    CSEQ_OFFSET,
    EXPIRES_OFFSET,
    HEADER_BYTES,
    MODIFIED_TIME_OFFSET,
    ORIGIN_NODE_OFFSET,
)
from proxy.registrar.record import binding_count
from proxy.registrar.row_differences import CachedRowVersionsOfAor
from proxy.registrar.rows import KV_STORE_PREFIX, DatetimeConverter
from proxy.shm.table import SharedHashTable

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u32, put_u64

# Parameters of the UPDATE. "known" and "now" are the old and new versions with their prefix.
SQL_PARAMETER_NAMES_FOR_REFRESH = ("identity", "known", "expires", "cseq", "modified", "now")
RefreshUpdateParameters = tuple[int, str, int, int, str, str]

_VERSION_PREFIX_IN_KV_STORE_COLUMN = KV_STORE_PREFIX
_MAX_DB_CSEQ = 0x7FFF_FFFF  # cseq is signed in OpenSIPS' table


class LocationWritePlan(NamedTuple):
    """The database writes for a batch of changed location records, split into two kinds.

    Attributes:
        sql_parameters_per_refresh: The parameters of one short UPDATE for each plain registration
            refresh.
        known_rows_after_write: For each refreshed AoR, what the database holds after the UPDATE.
        records_needing_full_write: An (AoR, record) pair for every other change. These records must
            be compared in full with their database rows.
    """

    sql_parameters_per_refresh: list[RefreshUpdateParameters]
    known_rows_after_write: dict[bytes, CachedRowVersionsOfAor]
    records_needing_full_write: list[tuple[bytes, bytes | None]]


def hash_static_binding_fields(payload: bytes) -> int:
    """Return a digest of the location record fields that a refresh leaves unchanged.

    The result is 0 unless the record has exactly one binding. The hash is seeded randomly in each
    process, so a phone cannot craft a collision.
    """
    if binding_count(payload) != 1:
        return 0
    copy = bytearray(payload)
    p = copy
    put_u64(p, HEADER_BYTES + BINDING_VERSION_OFFSET, 0)
    put_u32(p, HEADER_BYTES + EXPIRES_OFFSET, 0)
    put_u32(p, HEADER_BYTES + CSEQ_OFFSET, 0)
    put_u32(p, HEADER_BYTES + MODIFIED_TIME_OFFSET, 0)
    return hash(bytes(copy))


def plan_location_writes(
    changed_aors: Iterable[bytes],
    table: SharedHashTable,
    database_rows_by_aor: Mapping[bytes, CachedRowVersionsOfAor],
    local_node_id: int,
    to_db_time: DatetimeConverter,
) -> LocationWritePlan:
    """Sort changed location records into plain registration refreshes and all other changes.

    A refresh that this node received can be written to the database with a short UPDATE.
    `changed_aors` are the AoRs of the changed records in `table`, and `database_rows_by_aor`
    describes their current database rows. `local_node_id` is this node's ID. `to_db_time` converts
    a Unix time to the database's format.
    """
    refreshes: list[RefreshUpdateParameters] = []
    new_rows: dict[bytes, CachedRowVersionsOfAor] = {}
    full_writes: list[tuple[bytes, bytes | None]] = []
    last_time = -1
    db_time = ""
    for key in changed_aors:
        payload = table.read_with_cas_token(key)[0]
        previous_rows = database_rows_by_aor.get(key)
        if payload is None or previous_rows is None:
            full_writes.append((key, payload))
            continue
        static_digest = previous_rows.static_fields_digest
        if not static_digest or static_digest != hash_static_binding_fields(payload):
            full_writes.append((key, payload))
            continue
        rows = previous_rows.row_ids_and_versions
        version = rows[1]
        p = payload
        new_version = get_u64(p, HEADER_BYTES + BINDING_VERSION_OFFSET)
        if new_version == version:
            continue  # already written
        if get_u16(p, HEADER_BYTES + ORIGIN_NODE_OFFSET) != local_node_id:
            full_writes.append((key, payload))  # another node may have written it first
            continue
        modified = get_u32(p, HEADER_BYTES + MODIFIED_TIME_OFFSET)
        if modified != last_time:
            last_time = modified
            db_time = to_db_time(modified)
        cseq = get_u32(p, HEADER_BYTES + CSEQ_OFFSET)
        refreshes.append(
            (
                rows[0],
                f"{_VERSION_PREFIX_IN_KV_STORE_COLUMN}{version:016x}",
                get_u32(p, HEADER_BYTES + EXPIRES_OFFSET),
                cseq if cseq < _MAX_DB_CSEQ else _MAX_DB_CSEQ,
                db_time,
                f"{_VERSION_PREFIX_IN_KV_STORE_COLUMN}{new_version:016x}",
            )
        )
        new_rows[key] = CachedRowVersionsOfAor(
            (rows[0], new_version), static_digest, previous_rows.newest_tombstone_version
        )
    return LocationWritePlan(refreshes, new_rows, full_writes)
