"""Commands that give external programs access to the policy's key-value tables."""

from __future__ import annotations

from typing import Any, Final

from proxy.errors import TableError
from proxy.script_tables.record import NEVER_EXPIRES, TableValue
from proxy.script_tables.table import KeyValueTableContext, ScriptTable, decode_record_or_default, validate_value
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    SERVICE_UNAVAILABLE,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.child import ChildProcessContext
from workers.system.clocks import wall_ms

MAX_LISTED_RECORDS = 10_000

_ENTRY_FIELDS: Final = {"value": "The value.", "seconds": "The seconds until it expires; absent if it never does."}


class ScriptTableCommands(CommandGroup):
    """Management commands for the policy's key-value tables, `[tables.NAME]`."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._clock = HybridClock()

    @command(
        changes=False,
        parameters={"key": "List only the keys that start with this text. At most 10,000 are listed."},
        fields={
            "name": "The table.",
            "records": "Its number of entries.",
            "capacity": "Its maximum number of entries.",
            "key": "The key of an entry.",
            **_ENTRY_FIELDS,
        },
    )
    def table_list(self, table: str = "", key: str = "") -> dict[str, Any]:
        """List the policy's shared tables, or one table's records whose keys start with `key`."""
        if not table:
            tables = self._process_context.tables.script_tables
            return {
                "Tables": [
                    {"name": name, "records": tables[name].total_item_count, "capacity": tables[name].capacity}
                    for name in self._process_context.config.tables
                ]
            }
        listing: list[dict[str, Any]] = []
        records, now_ms = self._open_table(table).records, wall_ms()
        for name, body in self._scan_records(records):
            record, record_key = decode_record_or_default(body), name.partition(b"\0")[2]
            value = record.value(now_ms) if record_key.startswith(_to_bytes(key)) else None
            if value is not None and len(listing) < MAX_LISTED_RECORDS:
                listing.append(
                    {
                        "key": bytes_to_json_safe_str(record_key),
                        **_format_value(value, record.unexpired_per_node_values(now_ms)[-1].expires_at_ms),
                    }
                )
        return {"Records": listing}

    @command(changes=False, is_fast=True, parameters={"key": "The key."}, fields=_ENTRY_FIELDS)
    def table_get(self, table: str, key: str) -> dict[str, Any]:
        """Show the value and remaining lifetime of a key in one of the policy's shared tables."""
        entry = self._open_table(table).get_with_expiry(_to_bytes(key))
        if entry is None:
            raise CommandError(NOT_FOUND, "Key not found")
        return _format_value(*entry)

    @command(
        changes=True,
        scope=Scope.REPLICATED,
        secret="value",
        is_fast=True,
        parameters={
            "key": "The key.",
            "value": "The value.",
            "seconds": "Its lifetime; 0 never expires. By default that of the table.",
        },
    )
    def table_set(self, table: str, key: str, value: str | int, seconds: float | None = None) -> str:
        """Store a string or a JSON integer under a key in a shared table, for `seconds` or for the
        table's default lifetime.
        """
        script_table = self._open_table(table)
        try:
            stored_value = validate_value(value if isinstance(value, int) else _to_bytes(value))
        except ValueError as error:
            raise CommandError(INVALID_PARAMS, f"Invalid params: value: {error}") from None
        try:
            script_table.set(_to_bytes(key), stored_value, seconds)
        except ValueError as error:
            raise CommandError(INVALID_PARAMS, f"Invalid params: seconds: {error}") from None
        except TableError as error:
            raise CommandError(SERVICE_UNAVAILABLE, str(error)) from None
        return "OK"

    @command(changes=True, scope=Scope.REPLICATED, is_fast=True, parameters={"key": "The key."})
    def table_remove(self, table: str, key: str) -> str:
        """Delete a key from one of the policy's shared tables."""
        try:
            is_removed = self._open_table(table).remove(_to_bytes(key))
        except TableError as error:
            raise CommandError(SERVICE_UNAVAILABLE, str(error)) from None
        if not is_removed:
            raise CommandError(NOT_FOUND, "Key not found")
        return "OK"

    def _open_table(self, name: str) -> ScriptTable:
        process_context = self._process_context
        settings = process_context.config.tables.get(name)
        if settings is None:
            raise CommandError(NOT_FOUND, "Table not found", f"There is no [tables.{name}].")
        counters = process_context.tables.process_table.counters(process_context.process_table_row)
        table_context = KeyValueTableContext(process_context.config.node.id, self._clock, wall_ms, counters)
        return ScriptTable(
            name, process_context.tables.script_tables[name], settings.seconds, table_context, settings.cache
        )


def _format_value(value: TableValue, expires_at_ms: int) -> dict[str, Any]:
    lifetime = {} if expires_at_ms == NEVER_EXPIRES else {"seconds": max(0, (expires_at_ms - wall_ms()) // 1_000)}
    return {"value": bytes_to_json_safe_str(value) if isinstance(value, bytes) else value, **lifetime}


def _to_bytes(value: str) -> bytes:
    return value.encode("utf-8", "surrogateescape")
