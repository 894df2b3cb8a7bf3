"""Database commands: the OpenSIPS `ul_flush`, `ul_sync`, `db_get` and `db_set`."""

from __future__ import annotations

from typing import Any, Final

import orjson

from proxy.storage.queries import QueryKind, StorageQuery, encode_storage_query
from workers.control.commands.command import (
    INVALID_PARAMS,
    SERVER_ERROR,
    CommandError,
    CommandGroup,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.storage_client import mailbox_for_storage_queries

FLUSH_TIMEOUT_S: Final = 8.0


class DatabaseCommands(CommandGroup):
    """Management commands that query and control the storage process."""

    @command(
        changes=False,
        is_fast=True,
        fields={
            "mode": "The [storage] mode.",
            "policy": "How several databases are used: the [storage] policy.",
            "loaded": "Whether the registrations and dialogs have been read since the start.",
            "loading": "Whether the registrations are being read in the background.",
            "tables": "The internal numbers of the tables that have been read.",
            "away": "Whether no database is available for some of the data.",
            "pending": "The changes that are not yet written.",
            "written": "Whether the last flush has written everything.",
            "flushes": "The number of completed flushes.",
            "removals_written": "For each table, the version up to which all databases have its removals.",
            "lists": "Always true.",
            "url": "A database, without its password.",
            "state": "up or down.",
            "allowed": "False if db_set has disabled it.",
            "in_use": "Whether it gets the queries and writes at present.",
            "current": "Whether it has all changes.",
            "repeated": "The transactions that had to be retried.",
            "error": "Its last error.",
        },
    )
    def db_status(self) -> dict[str, Any]:
        """Show each database's state, whether it is in use and up to date, and pending writes."""
        text = self._process_context.tables.storage_status.read()
        if not self._process_context.config.needs_storage_process or not text:
            raise CommandError(SERVER_ERROR, "No database is in use")
        status: dict[str, Any] = orjson.loads(text)
        return status

    @command(
        changes=False,
        is_fast=True,
        opensips4_name="db_virtual:get",
        fields={
            "index": "The position of the set, which is always 0, or of a database in [storage] urls.",
            "mode": "The [storage] policy.",
            "name": "The database, without its password.",
            "flags": "1 if it is up.",
            "may_use": "False if db_set has disabled it.",
        },
    )
    def db_get(self) -> dict[str, Any]:
        """Show the databases in the format of OpenSIPS' db_virtual module."""
        status = self.db_status()
        urls = [
            {"index": number, "flags": 1 if row["state"] == "up" else 0, "may_use": row["allowed"]}
            | {"name": row["url"]}
            for number, row in enumerate(status["databases"])
        ]
        return {"SET": [{"index": 0, "mode": status["policy"].upper(), "URLS": urls}]}

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        is_fast=True,
        opensips4_name="db_virtual:set",
        parameters={
            "set_index": "Always 0.",
            "db_url_index": "The position of the database in [storage] urls, from 0.",
            "may_use_db_flag": "0 disables the database, and 1 enables it.",
            "ignore_retries": "1 tries the database at once, without waiting for the retry interval.",
        },
    )
    def db_set(self, set_index: int, db_url_index: int, may_use_db_flag: int, ignore_retries: int = 0) -> str:
        """Disable (may_use_db_flag=0) or enable (1) a database. `ignore_retries=1` retries it immediately."""
        if set_index != 0 or not 0 <= db_url_index < len(self._process_context.config.storage.urls):
            raise CommandError(INVALID_PARAMS, "Invalid params: no such database")
        if may_use_db_flag not in {0, 1} or ignore_retries not in {0, 1}:
            raise CommandError(INVALID_PARAMS, "Invalid params: flags must be 0 or 1")
        self.db_status()
        fields: list[bytes | None] = [
            str(number).encode() for number in (db_url_index, may_use_db_flag, ignore_retries)
        ]
        self._send_to_storage(QueryKind.ENABLE_OR_DISABLE_DATABASE, fields)
        return "OK"

    @command(changes=True, scope=Scope.THIS_NODE)
    def ul_flush(self) -> str:
        """Write pending changes to the database now."""
        return self._flush_to_database_and_wait(QueryKind.FLUSH_PENDING_WRITES)

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        parameters={"aor": "Accepted for compatibility with OpenSIPS. The whole table is compared."},
    )
    def ul_sync(self, table_name: str = "location", aor: str = "") -> str:
        """Compare the database with the in-memory location table and repair any differences."""
        if table_name != "location":
            raise CommandError(404, "Table not found", "The only table is location.")
        return self._flush_to_database_and_wait(QueryKind.COMPARE_TABLE_WITH_DATABASE)

    @command(changes=True, scope=Scope.THIS_NODE)
    def dlg_db_sync(self) -> str:
        """Load the dialogs that exist only in the database."""
        return self._flush_dialogs_and_wait(QueryKind.SYNC_DIALOGS)

    @command(changes=True, scope=Scope.THIS_NODE)
    def dlg_restore_db(self) -> str:
        """Rewrite all established dialogs to the database and delete the remaining rows, except
        those of other nodes.
        """
        return self._flush_dialogs_and_wait(QueryKind.RESTORE_DIALOGS)

    def _flush_dialogs_and_wait(self, kind: QueryKind) -> str:
        if not self._process_context.config.dialog.is_stored_in_database:
            raise CommandError(SERVER_ERROR, "Dialogs are not stored: [dialog] db_mode is none")
        return self._flush_to_database_and_wait(kind)

    def _flush_to_database_and_wait(self, kind: QueryKind) -> str:
        flushes_before = self.db_status()["flushes"]
        self._send_to_storage(kind, [])

        def flushed() -> dict[str, Any] | None:
            status = self.db_status()
            return status if status["flushes"] != flushes_before else None

        status = self._poll_until(flushed, FLUSH_TIMEOUT_S)
        if status is None:
            raise CommandError(SERVER_ERROR, "The storage process is not responding")
        if status["pending"] or not status["written"]:
            unwritten = f"{status['pending']} records not written"
            raise CommandError(SERVER_ERROR, f"No database is available: {unwritten}")
        return "OK"

    def _send_to_storage(self, kind: QueryKind, fields: list[bytes | None]) -> None:
        if not mailbox_for_storage_queries(self._process_context).put(
            encode_storage_query(StorageQuery(kind, 0, 0, fields))
        ):
            raise CommandError(SERVER_ERROR, "The storage process is busy: try again")
