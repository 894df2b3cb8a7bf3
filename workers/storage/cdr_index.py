"""Prevents duplicate rows for one call in the CDR tables `acc` and `missed_calls`.

Several nodes may write a CDR for the same call, and those tables have no column for the dialog ID.
The extra table `sipherd_cdr_index` therefore records how to find the row of each recent call.

It also records a precedence value for the CDR, which decides which of two CDRs for one call is kept
(see proxy/dialog/duplicate_cdrs.py).

If two nodes insert the same call at the same moment, one transaction violates the index's primary
key and is retried.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, Table, delete, insert, literal, select

from proxy.dialog.duplicate_cdrs import CdrFields, call_key_of_cdr, rank_duplicate_cdr
from proxy.storage import schema

CDR_INDEX_RETENTION_S: Final = 7 * 86_400
_COLUMNS_IDENTIFYING_A_CDR: Final = ("callid", "from_tag", "to_tag", "sip_code", "time")
_cdr_index_table: Final = schema.cdr_index_table


class CdrRow(NamedTuple):
    """A CDR, and the row that it becomes in `acc` or `missed_calls`."""

    cdr: CdrFields
    table_name: str
    values: dict[str, Any]


def select_new_rows(connection: Connection, tables: Mapping[str, Table], rows: list[CdrRow]) -> list[CdrRow]:
    """Deduplicate CDR rows by call: return those that must be inserted, and delete from the
    database any earlier rows that they supersede.
    """
    best_by_call: dict[int, CdrRow] = {}
    for row in rows:
        call = _call_identity_hash(row.cdr)
        if call not in best_by_call or rank_duplicate_cdr(row.cdr) > rank_duplicate_cdr(best_by_call[call].cdr):
            best_by_call[call] = row
    _cdr_index_table.create(connection, checkfirst=True)
    for stored in connection.execute(select(_cdr_index_table).where(_cdr_index_table.c.id.in_(best_by_call))).all():
        if rank_duplicate_cdr(best_by_call[stored.id].cdr) <= stored.cdr_rank:
            del best_by_call[stored.id]
        else:
            table_name, values = orjson.loads(stored.row_key)
            _delete_one_row(connection, tables[table_name], values)
            connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.id == stored.id))
    if best_by_call:
        entries = [_index_entry(call, row) for call, row in best_by_call.items()]
        connection.execute(insert(_cdr_index_table), entries)
        # by the oldest of the batch, because one node's clock may have been far ahead
        cutoff = min(entry["ended_at"] for entry in entries) - CDR_INDEX_RETENTION_S
        connection.execute(delete(_cdr_index_table).where(_cdr_index_table.c.ended_at < max(cutoff, 0)))
    return list(best_by_call.values())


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
