"""Prevents duplicate rows for one call in the CDR tables `acc` and `missed_calls`.

Several nodes may write a CDR for the same call, and a file may be read twice. Those tables have no column for the
dialog ID. The extra table `sipherd_cdr_index` therefore records how to find the row of each recent call.

It also records a precedence value for the CDR, which decides which of two CDRs for one call is kept
(see proxy/dialog/billing/duplicate_cdrs.py).

An entry's ID is a hash of the call's key. A caller can repeat that key (proxy/dialog/replication/call_identity.py), so
each further call with it has half the hash plus the second of its start as its ID.

If two nodes insert the same call at the same moment, one transaction violates the index's primary
key and is retried.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import ColumnElement, Connection, Table, delete, insert, literal, select, update

from proxy.dialog.billing.duplicate_cdrs import CdrFields, CdrSummary, end_ms_of_rank, select_best_cdrs, summarize_cdr
from proxy.dialog.replication.call_identity import MAX_START_DIFFERENCE_MS, is_same_call
from proxy.storage import schema

CDR_INDEX_RETENTION_S: Final = 7 * 86_400
_COLUMNS_IDENTIFYING_A_CDR: Final = ("callid", "from_tag", "to_tag", "sip_code", "time")
_START_FIELD: Final = "start_ms"  # in `row_key`, beside the columns; earlier versions did not write it
_cdr_index_table: Final = schema.cdr_index_table
_RowIdentity = tuple[str, ...]


class DuplicateCheck(enum.Enum):
    """The evidence that a database already has a call."""

    NONE = 0
    INDEX = 1  # for new calls
    INDEX_AND_ROWS = 2  # either; the index may have expired, or an earlier version did not write it
    ROWS = 3  # for a replay, because rows may have been lost without their index entries


class CdrRow(NamedTuple):
    """A CDR, and the row that it becomes in `acc` or `missed_calls`."""

    cdr: CdrFields
    table_name: str
    values: dict[str, Any]


class _Entry(NamedTuple):
    """An entry of the index."""

    id: int
    rank: int
    start_ms: int | None
    table_name: str
    values: dict[str, Any]  # those that identify the row

    def has_call_of(self, cdr: CdrSummary) -> bool:
        """Return True if a CDR with this entry's key is of the same call. An unknown start is assumed to fit."""
        start_ms = min(cdr.start_ms, end_ms_of_rank(self.rank)) if self.start_ms is None else self.start_ms
        return is_same_call(cdr.times, CdrSummary(cdr.call_key, self.rank, start_ms).times)


def select_new_rows(
    connection: Connection, tables: Mapping[str, Table], rows: list[CdrRow], check: DuplicateCheck
) -> list[CdrRow]:
    """Deduplicate CDR rows by call: return those that must be inserted, and delete from the
    database any earlier rows that they supersede.
    """
    if check is DuplicateCheck.NONE or not rows:
        return rows
    _cdr_index_table.create(connection, checkfirst=True)
    row_by_id, entries = _assign_index_ids(connection, [rows[i] for i in select_best_cdrs(row.cdr for row in rows)])
    existing = Counter[_RowIdentity]() if check is DuplicateCheck.INDEX else _count_rows(connection, tables, rows)
    unindexed = existing - _count_indexed_rows(connection, row_by_id) if existing else existing.copy()
    for stored in entries:
        table_name, values = stored.table_name, stored.values
        is_lost = check is DuplicateCheck.ROWS and "callid" in values and not _take_row(existing, table_name, values)
        if not is_lost and summarize_cdr(row_by_id[stored.id].cdr).rank <= stored.rank:
            del row_by_id[stored.id]
            continue
        if not is_lost:
            _delete_one_row(connection, tables[table_name], values)
        connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.id == stored.id))
    if row_by_id:
        new_entries = [_index_entry(entry_id, row) for entry_id, row in row_by_id.items()]
        connection.execute(insert(_cdr_index_table), new_entries)
        # by the oldest of the batch, because one node's clock may have been far ahead
        cutoff = min(entry["ended_at"] for entry in new_entries) - CDR_INDEX_RETENTION_S
        connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.ended_at < max(cutoff, 0)))
    return [row for row in row_by_id.values() if not (unindexed and _take_row(unindexed, row.table_name, row.values))]


def _assign_index_ids(connection: Connection, rows: list[CdrRow]) -> tuple[dict[int, CdrRow], list[_Entry]]:
    """Return rows of different calls by their IDs in the index, and the entries that already have those calls."""
    cdrs = [summarize_cdr(row.cdr) for row in rows]
    first_entries = _read_entries(connection, _cdr_index_table.c.id.in_({_hash_call_key(cdr) for cdr in cdrs}))
    first_by_id = {entry.id: entry for entry in first_entries}
    row_by_id: dict[int, CdrRow] = {}
    matches: list[_Entry] = []
    for row, cdr in zip(rows, cdrs, strict=True):
        entry_id = _hash_call_key(cdr)
        match = first_by_id.get(entry_id)
        if entry_id in row_by_id or (match is not None and not match.has_call_of(cdr)):
            _postpone_expiry(connection, entry_id, int(row.cdr["end"]))
            entry_id, match = _locate_repeated_key(connection, cdr, row_by_id)
        row_by_id[entry_id] = row
        if match is not None:
            matches.append(match)
    return row_by_id, matches


def _locate_repeated_key(connection: Connection, cdr: CdrSummary, taken: Container[int]) -> tuple[int, _Entry | None]:
    """Return the ID of a call whose key an earlier call has used, and its entry if the index has one."""
    entry_id, span_s = _hash_call_key(cdr) // 2 + cdr.start_ms // 1_000, MAX_START_DIFFERENCE_MS // 1_000 + 1
    nearby = _read_entries(connection, _cdr_index_table.c.id.between(entry_id - span_s, entry_id + span_s))
    match = next((entry for entry in nearby if entry.id not in taken and entry.has_call_of(cdr)), None)
    return entry_id if match is None else match.id, match


def _postpone_expiry(connection: Connection, entry_id: int, ended_at: int) -> None:
    """Keep the first entry of a key as long as the later ones, because only it leads to them."""
    columns = _cdr_index_table.c
    is_older = (columns.id == entry_id) & (columns.ended_at < ended_at)
    connection.execute(update(_cdr_index_table).where(is_older).values(ended_at=ended_at))


def _read_entries(connection: Connection, condition: ColumnElement[bool]) -> list[_Entry]:
    entries = []
    for stored in connection.execute(select(_cdr_index_table).where(condition)):
        table_name, values = orjson.loads(stored.row_key)
        entries.append(_Entry(stored.id, stored.cdr_rank, values.pop(_START_FIELD, None), table_name, values))
    return entries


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


def _hash_call_key(cdr: CdrSummary) -> int:
    digest = blake2b(cdr.call_key.encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


def _index_entry(entry_id: int, row: CdrRow) -> dict[str, Any]:
    cdr = summarize_cdr(row.cdr)
    key = {name: row.values[name] for name in _COLUMNS_IDENTIFYING_A_CDR if name in row.values}
    return {
        "id": entry_id,
        "cdr_rank": cdr.rank,
        "row_key": orjson.dumps([row.table_name, {**key, _START_FIELD: cdr.start_ms}]).decode(),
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
