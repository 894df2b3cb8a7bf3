"""The change log: the table `sipherd_changes`, which has an entry for each changed record and each management command.

An entry is written in the transaction of its change. Its ID is the Unix time in nanoseconds, so it is the same on all
nodes and sorts by time. The account that an entry concerns is stored as a hash, by which an erasure finds the entries
on every node without naming the person. workers/storage/change_log_keeper.py replicates and expires the entries.

A database without the table records nothing, and has an empty log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import orjson
from sqlalchemy import ColumnElement, Connection, delete, func, insert, inspect, select, update

from proxy.storage import schema
from proxy.storage.provisioned import MAX_BIGINT, record_id_for_key
from workers.provisioning.edits import GATEWAY_ACCOUNT_PREFIX, Author, Edit
from workers.provisioning.problems import make_invalid_value_error
from workers.provisioning.store import RecordJson, RecordPage
from workers.storage.row_writer import execute_for_rows, split_into_write_chunks

ERASURE_KIND: Final = "erasure"
NS_PER_MS: Final = 1_000_000
_ERASED_COLUMNS: Final = {"record_id": "", "fields": "{}"}
_ENTRIES_PER_STATEMENT: Final = 2_000

_table: Final = schema.change_log_table
_columns: Final = _table.c
_SQLITE_INSERT: Final = insert(_table).prefix_with("OR IGNORE")
_MYSQL_INSERT: Final = insert(_table).prefix_with("IGNORE")
# PostgreSQL's driver would send a statement for each row.
_INSERT_FROM_JSON_SQL: Final = (
    f"INSERT INTO {_table.name} SELECT * FROM json_populate_recordset(NULL::{_table.name}, %s::json) "
    "ON CONFLICT DO NOTHING"
)

EntryRow = dict[str, Any]


def has_change_log(connection: Connection) -> bool:
    """Return True if the database has the table. That is not cached, because a wrong result would fail a change."""
    return inspect(connection).has_table(_table.name)


def list_changes(
    connection: Connection,
    *,
    account: str = "",
    tenant: str = "",
    kind: str = "",
    since_ms: int = 0,
    after: str = "",
    limit: int = 50,
) -> RecordPage:
    """Return a page of entries, the newest first. Raise ApiProblem if `after` is invalid.

    An item has `at_ms`, `operator`, `interface`, `source`, `action`, `kind`, `id`, `tenant` and `fields`. Each field is
    `{"field", "old", "new"}`, where None is no value, or `{"field", "secret": True}`. An entry of the kind "command"
    has the command as its action, and the account that it concerns, if any, as its `id`. The entries of an erased user
    have an empty `id` and no fields.

    Args:
        account: A user's AoR, which includes the user's numbers and the commands that concern the user, or a tenant's
            domain. With the kind "gateway" it is a gateway's name, which includes its rate deck and its commands.
        tenant: Only the entries of this tenant and its users. They name no user of another tenant.
        kind: "user", "alias", "tenant", "domain", "address group", "gateway", "route", "deck", "command" or "erasure".
        since_ms: Only entries from this Unix time on, such as a user's `created_at`.
        after: The `next` of the previous page.
    """
    if after and not (after.isascii() and after.isdecimal() and len(after) <= 19 and int(after) <= MAX_BIGINT):
        raise make_invalid_value_error(("after",), "is not the value of `next` from a previous page")
    if account and kind == "gateway":
        account, kind = GATEWAY_ACCOUNT_PREFIX + account, ""
    if (account and tenant and _tenant_of(account) != tenant) or not has_change_log(connection):
        return RecordPage([], None)
    conditions: list[ColumnElement[bool]] = [_columns.id >= min(max(since_ms, 0) * NS_PER_MS, MAX_BIGINT)]
    if after:
        conditions.append(_columns.id < int(after))
    if account or tenant:
        conditions.append(_columns.account_hash == hash_account(account) if account else _columns.tenant == tenant)
    if kind:  # an expression keeps the planner from preferring the index of kinds, which selects far more rows
        conditions.append((func.lower(_columns.kind) if account or tenant else _columns.kind) == kind)
    query = select(_table).where(*conditions).order_by(_columns.id.desc()).limit(limit + 1)
    rows = connection.execute(query).mappings().all()
    return RecordPage([*map(_render, rows[:limit])], str(rows[limit - 1]["id"]) if len(rows) > limit else None)


def _render(row: Mapping[Any, Any]) -> RecordJson:
    changes = {} if row["kind"] == ERASURE_KIND else orjson.loads(row["fields"])
    return {
        "at_ms": row["id"] // NS_PER_MS,
        **{name: row[name] for name in ("operator", "interface", "source", "action", "kind")},
        "id": row["record_id"],
        "tenant": row["tenant"],
        "fields": [
            {"field": name, "secret": True} if pair is None else {"field": name, "old": pair[0], "new": pair[1]}
            for name, pair in changes.items()
        ],
    }


def hash_account(account: str) -> int:
    """Return the value of the column `account_hash`; 0 for no account."""
    return record_id_for_key(_table.name, [account]) if account else 0


def _tenant_of(account: str) -> str:
    is_gateway = account.startswith(GATEWAY_ACCOUNT_PREFIX) and "@" not in account
    return "" if is_gateway else account.rpartition("@")[2]


def build_entries(author: Author, edits: Iterable[Edit], first_id: int) -> list[EntryRow]:
    """Return the rows for edits, with consecutive IDs."""
    operator = f"{author.name}/{author.sudo_user}" if author.sudo_user else author.name
    texts = {"operator": operator, "interface": author.interface, "source": author.source}
    shared = {column: _fit(text, column) for column, text in texts.items()}
    return [
        {
            "id": entry_id,
            "account_hash": hash_account(edit.account),
            "tenant": _fit(_tenant_of(edit.account), "tenant"),
            "kind": edit.kind,
            "action": edit.action,
            "record_id": _fit(edit.id, "record_id"),
            "fields": edit.values,
            "batch": None,
            **shared,
        }
        for entry_id, edit in enumerate(edits, first_id)
    ]


def _fit(text: str, column: str) -> str:
    """Return a text as every database can store it."""
    if not text.isprintable():
        text = "".join(each if each.isprintable() else "?" for each in text)
    return text[: schema.CHANGE_LOG_TEXT_WIDTHS[column]]


def insert_entries(connection: Connection, rows: Sequence[EntryRow]) -> None:
    """Store those entries that the database does not have yet."""
    for chunk in split_into_write_chunks(rows, _ENTRIES_PER_STATEMENT):
        if connection.dialect.name == schema.POSTGRESQL:
            connection.exec_driver_sql(_INSERT_FROM_JSON_SQL, (orjson.dumps(chunk).decode(),))
        else:
            execute_for_rows(
                connection, _SQLITE_INSERT if connection.dialect.name == "sqlite" else _MYSQL_INSERT, chunk
            )


def record_edits(connection: Connection, author: Author, edits: Sequence[Edit], now_ns: int) -> None:
    """Add an entry for each edit, in the transaction that has made them."""
    if edits and has_change_log(connection):
        insert_entries(connection, build_entries(author, edits, now_ns))


def record_entries(connection: Connection, rows: Sequence[EntryRow]) -> None:
    """Store entries that were built earlier, unless their users have been erased since."""
    if has_change_log(connection):
        insert_entries(connection, rows)
        for chunk in split_into_write_chunks(sorted({row["account_hash"] for row in rows} - {0})):
            apply_erasures(connection, chunk)


def skip_entries(connection: Connection, below_id: int, count: int) -> int:
    """Return the ID of the entry that is `count` entries older than `below_id`; 0 if there are fewer."""
    query = select(_columns.id).where(_columns.id < below_id).order_by(_columns.id.desc())
    return connection.scalar(query.offset(count - 1).limit(1)) or 0


def delete_some_entries(connection: Connection, first_kept_id: int) -> bool:
    """Delete a part of the entries below an ID, so that other writers wait only briefly. False if none was left."""
    query = select(_columns.id).where(_columns.id < first_kept_id).order_by(_columns.id)
    if ids := connection.scalars(query.limit(_ENTRIES_PER_STATEMENT)).all():
        connection.execute(delete(_table).where(_columns.id <= ids[-1]))
    return bool(ids)


def record_erasure(connection: Connection, author: Author, account: str, now_ns: int) -> None:
    """Erase a removed user's entries, and add the entry that makes the other nodes do so.

    In place of fields, that entry has the record IDs of the user and of the aliases that the user has ever had, whose
    replication tombstones would keep their names.
    """
    if not has_change_log(connection):
        return
    query = select(_columns.id, _columns.kind, _columns.record_id)
    entries = connection.execute(query.where(_columns.account_hash == hash_account(account))).all()
    records = {(schema.dbaliases_table.name, each.record_id) for each in entries if each.kind == "alias"}
    records.add((schema.subscriber_table.name, account))
    ids = sorted(record_id_for_key(table, name.rsplit("@", 1)) for table, name in records if name)
    edits = [
        Edit("erase user", "", ERASURE_KIND, account, orjson.dumps(chunk).decode())
        for chunk in split_into_write_chunks(ids)
    ]
    first_id = max([now_ns, *(each.id + 1 for each in entries)])  # another node's clock may be ahead
    insert_entries(connection, build_entries(author, edits, first_id))
    apply_erasures(connection, [hash_account(account)])


def apply_erasures(connection: Connection, account_hashes: Sequence[int]) -> None:
    """Remove the names and values from those entries of these accounts that are older than an erasure."""
    is_erasure = func.lower(_columns.kind) == ERASURE_KIND
    query = select(_columns.account_hash, _columns.id).where(_columns.account_hash.in_(account_hashes), is_erasure)
    for account_hash, erasure_id in connection.execute(query).all():
        is_covered = (_columns.account_hash == account_hash) & (_columns.id < erasure_id) & ~is_erasure
        connection.execute(update(_table).where(is_covered).values(_ERASED_COLUMNS))
