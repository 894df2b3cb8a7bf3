"""Prevents duplicate rows for one call in the CDR tables `acc` and `missed_calls`.

Several nodes may write a CDR for the same call, and a file may be read twice. Those tables have no column for the
dialog ID. The extra table `sipherd_cdr_index` therefore records how to find the row of each recent call.

It also records a precedence value for the CDR, which decides which of two CDRs for one call is kept
(see proxy/dialog/duplicate_cdrs.py).

If two nodes insert the same call at the same moment, one transaction violates the index's primary
key and is retried.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, Table, delete, insert, literal, select

from proxy.dialog.duplicate_cdrs import CdrFields, call_key_of_cdr, rank_duplicate_cdr
from proxy.storage import schema

CDR_INDEX_RETENTION_S: Final = 7 * 86_400
_COLUMNS_IDENTIFYING_A_CDR: Final = ("callid", "from_tag", "to_tag", "sip_code", "time")
_cdr_index_table: Final = schema.cdr_index_table
_RowIdentity = tuple[str, ...]


class DuplicateCheck(enum.Enum):
    """What shows that a database already has a call."""

    NONE = 0
    INDEX = 1  # for new calls
    INDEX_AND_ROWS = 2  # either; the index may have expired, or an earlier version did not write it
    ROWS = 3  # for a replay, because rows may have been lost without their index entries


class CdrRow(NamedTuple):
    """A CDR, and the row that it becomes in `acc` or `missed_calls`."""

    cdr: CdrFields
    table_name: str
    values: dict[str, Any]


def select_new_rows(
    connection: Connection, tables: Mapping[str, Table], rows: list[CdrRow], check: DuplicateCheck
) -> list[CdrRow]:
    """Deduplicate CDR rows by call: return those that must be inserted, and delete from the
    database any earlier rows that they supersede.
    """
    if check is DuplicateCheck.NONE or not rows:
        return rows
    best_by_call: dict[int, CdrRow] = {}
    for row in rows:
        call = _call_identity_hash(row.cdr)
        if call not in best_by_call or rank_duplicate_cdr(row.cdr) > rank_duplicate_cdr(best_by_call[call].cdr):
            best_by_call[call] = row
    _cdr_index_table.create(connection, checkfirst=True)
    existing = Counter[_RowIdentity]() if check is DuplicateCheck.INDEX else _count_rows(connection, tables, rows)
    unindexed = existing - _count_indexed_rows(connection, best_by_call) if existing else existing.copy()
    for stored in connection.execute(select(_cdr_index_table).where(_cdr_index_table.c.id.in_(best_by_call))).all():
        table_name, values = orjson.loads(stored.row_key)
        is_lost = check is DuplicateCheck.ROWS and "callid" in values and not _take_row(existing, table_name, values)
        if not is_lost and rank_duplicate_cdr(best_by_call[stored.id].cdr) <= stored.cdr_rank:
            del best_by_call[stored.id]
            continue
        if not is_lost:
            _delete_one_row(connection, tables[table_name], values)
        connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.id == stored.id))
    if best_by_call:
        entries = [_index_entry(call, row) for call, row in best_by_call.items()]
        connection.execute(insert(_cdr_index_table), entries)
        # by the oldest of the batch, because one node's clock may have been far ahead
        cutoff = min(entry["ended_at"] for entry in entries) - CDR_INDEX_RETENTION_S
        connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.ended_at < max(cutoff, 0)))
    return [
        row for row in best_by_call.values() if not (unindexed and _take_row(unindexed, row.table_name, row.values))
    ]


def _row_identity(table_name: str, values: Mapping[Any, Any]) -> _RowIdentity:
    """Return what identifies a row. Its time counts modulo 15 minutes, because the time zone may have changed."""
    *texts, time = (str(values.get(name, "")).rstrip() for name in _COLUMNS_IDENTIFYING_A_CDR)
    minutes, seconds = time[14:16], time[17:19]
    return table_name, *texts, f"{int(minutes) % 15}:{seconds}" if minutes.isdigit() else time


def _take_row(counts: Counter[_RowIdentity], table_name: str, values: Mapping[str, Any]) -> bool:
    """Remove one row with these values from `counts`; return False if there is none."""
    identity = _row_identity(table_name, values)
    counts[identity] -= 1
    return counts[identity] >= 0


def _count_rows(connection: Connection, tables: Mapping[str, Table], rows: Iterable[CdrRow]) -> Counter[_RowIdentity]:
    """Count the stored rows that have the Call-ID of one of `rows`."""
    call_ids = {row.values["callid"] for row in rows if "callid" in row.values}
    counts = Counter[_RowIdentity]()
    for name, table in tables.items():
        if "callid" in table.c:
            columns = [table.c[column] for column in _COLUMNS_IDENTIFYING_A_CDR if column in table.c]
            stored = connection.execute(select(*columns).where(table.c.callid.in_(call_ids))).mappings()
            counts.update(_row_identity(name, values) for values in stored)
    return counts


def _count_indexed_rows(connection: Connection, row_by_call: Mapping[int, CdrRow]) -> Counter[_RowIdentity]:
    """Count the indexed rows of these calls, and of those that ended in the same second, as a redialled one may."""
    columns, end_times = _cdr_index_table.c, {int(row.cdr["end"]) for row in row_by_call.values()}
    query = select(columns.row_key).where(columns.id.in_(row_by_call) | columns.ended_at.in_(end_times))
    return Counter(_row_identity(*orjson.loads(key)) for key in connection.execute(query).scalars())


def _call_identity_hash(cdr: CdrFields) -> int:
    digest = blake2b(call_key_of_cdr(cdr).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


def _index_entry(call_hash: int, row: CdrRow) -> dict[str, Any]:
    key = {name: row.values[name] for name in _COLUMNS_IDENTIFYING_A_CDR if name in row.values}
    return {
        "id": call_hash,
        "cdr_rank": rank_duplicate_cdr(row.cdr),
        "row_key": orjson.dumps([row.table_name, key]).decode(),
        "ended_at": int(row.cdr["end"]),
    }


def _delete_one_row(connection: Connection, table: Table, values: Mapping[str, Any]) -> None:
    """Delete only one CDR row with these values, because a redialled call may have an identical row."""
    if "callid" not in values or not all(name in table.c for name in values):
        return
    matches = [table.c[name] == literal(values[name], table.c[name].type) for name in values]
    if "id" in table.c:
        first_match = connection.execute(select(table.c.id).where(*matches).limit(1)).scalar()
        matches = [table.c.id == first_match]
    connection.execute(delete(table).where(*matches))
