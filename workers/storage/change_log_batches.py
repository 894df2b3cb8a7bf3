"""Copies the change log between nodes that each have their own database.

The entries never change, except by an erasure, which is an entry too. So the nodes need not compare them. Each database
groups its committed entries into numbered batches, and remembers the last batch that it has copied from each peer.
Copied entries form a batch too, so that a new or restored database gets all entries from any one peer. A batch's number
is the time of its creation, and so keeps growing after a restore.

The messages are JSON objects that follow `CHANGE_LOG_PREFIX`. Release 1.4 ignores them.

| Members | Meaning |
|---|---|
| `last` | The number of the sender's last batch |
| `after` | A request for the batch that follows this one |
| `after`, `batch`, `columns`, `rows`, `last` | The response |
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import orjson
from sqlalchemy import Connection, delete, func, insert, select, update

from proxy.storage import schema
from proxy.storage.row_messages import SYNC_RESPONSE_TARGET_BYTES
from workers.provisioning.change_log import apply_erasures, insert_entries

_MAX_BATCH_ENTRIES: Final = 500

_table: Final = schema.change_log_table
_cursors: Final = schema.change_log_cursors_table
_COPIED_COLUMNS: Final = [str(column.name) for column in _table.c if column is not _table.c.batch]
_ENTRIES: Final = select(*(_table.c[name] for name in _COPIED_COLUMNS))


def read_last_batch(connection: Connection) -> int:
    """Return the number of this database's last batch, or 0."""
    return connection.scalar(select(func.max(_table.c.batch))) or 0


def create_batch(connection: Connection, now_ns: int) -> tuple[bool, bool]:
    """Put some entries without a batch into a new one. Return whether there were any, and whether it is full."""
    query = _ENTRIES.where(_table.c.batch.is_(None)).limit(_MAX_BATCH_ENTRIES)
    ids, size = [], 0
    for row in connection.execute(query).all():
        if size >= SYNC_RESPONSE_TARGET_BYTES:
            break
        ids.append(row.id)
        size += len(orjson.dumps(tuple(row)))
    if ids:
        connection.execute(update(_table).where(_table.c.id.in_(ids)).values(batch=_next_number(connection, now_ns)))
    return bool(ids), size >= SYNC_RESPONSE_TARGET_BYTES or len(ids) == _MAX_BATCH_ENTRIES


def _next_number(connection: Connection, now_ns: int) -> int:
    return max(now_ns, read_last_batch(connection) + 1)


def read_batch(connection: Connection, after: int) -> dict[str, Any]:
    """Return the response to a peer's request. It has no rows if no batch follows."""
    number = connection.scalar(select(func.min(_table.c.batch)).where(_table.c.batch > after)) or after
    rows = connection.execute(_ENTRIES.where(_table.c.batch == number)).all() if number > after else []
    contents = {"columns": _COPIED_COLUMNS, "rows": [*map(tuple, rows)]}
    return {"after": after, "batch": number, **contents, "last": read_last_batch(connection)}


def read_cursor(connection: Connection, node: int) -> int:
    """Return the number of the last batch that this database has copied from a peer, or 0."""
    return connection.scalar(select(_cursors.c.batch).where(_cursors.c.node == node)) or 0


def store_batch(connection: Connection, node: int, response: Mapping[str, Any], now_ns: int) -> list[dict[str, Any]]:
    """Store a peer's response unless it is outdated, and return its entries."""
    if not response["after"] <= read_cursor(connection, node) < response["batch"]:
        return []
    entries = [dict(zip(response["columns"], row, strict=True)) for row in response["rows"]]
    batch = _next_number(connection, now_ns)
    insert_entries(connection, [{name: each[name] for name in _COPIED_COLUMNS} | {"batch": batch} for each in entries])
    # Either side may have erased a user of whom the other still had entries.
    apply_erasures(connection, sorted({each["account_hash"] for each in entries} - {0}))
    connection.execute(delete(_cursors).where(_cursors.c.node == node))
    connection.execute(insert(_cursors).values(node=node, batch=response["batch"]))
    return entries
