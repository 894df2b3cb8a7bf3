"""Recognizes Kamailio's tables by their columns, so that they are read but never altered.

Kamailio does not start if a table's number in `version` differs from the one it expects.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from sqlalchemy import Connection, inspect

from proxy.storage import schema
from proxy.storage.modes import DIALOG_MODE_NONE, NO_DB
from workers.settings.sections import Config

# Kamailio 5's version of each table whose name sipherd also uses.
KAMAILIO_TABLE_VERSIONS: Final = {
    "acc": 5,
    "address": 6,
    "dbaliases": 1,
    "dialog": 7,
    "dialplan": 2,
    "dispatcher": 4,
    "domain": 2,
    "dr_gateways": 3,
    "dr_groups": 2,
    "dr_rules": 3,
    "location": 9,
    "missed_calls": 4,
    "rtpengine": 1,
    "subscriber": 7,
    "uri": 1,
}
# A column that only Kamailio's form of a table has.
_KAMAILIO_ONLY_COLUMN_BY_TABLE: Final = {
    "address": "ip_addr",
    "dialog": "iflags",
    "dialplan": "match_len",
    "dispatcher": "flags",
    "domain": "did",
    "location": "ruid",
    "rtpengine": "url",
}
# Tables that Kamailio can use in OpenSIPS' form too. They belong to the owner of the database.
_TABLES_SHARED_WITH_OPENSIPS: Final = frozenset({"acc", "dbaliases", "dr_groups", "missed_calls", "uri"})
_KAMAILIO_ONLY_TABLES: Final = frozenset({"acc_cdrs", "domain_attrs", "lcr_gw", "location_attrs", "trusted", "uacreg"})
_OPENSIPS_PASSWORD_COLUMN_WIDTH: Final = 25


class KamailioSchemaDetector:
    """Detector of the tables in a database that have Kamailio's schema rather than OpenSIPS'.

    sipherd reads such tables but must not alter them. `kamailio_table_names` holds their names.
    """

    def __init__(self, connection: Connection) -> None:
        inspector = inspect(connection)
        self.existing_tables = set(inspector.get_table_names())
        self._columns_by_table = {
            name: inspector.get_columns(name) for name in self.existing_tables & {*KAMAILIO_TABLE_VERSIONS}
        }
        self.kamailio_table_names = {
            name for name, marker in _KAMAILIO_ONLY_COLUMN_BY_TABLE.items() if self._has_column(name, marker)
        }
        if self._column_names("dr_gateways")[:1] == ["gwid"]:  # OpenSIPS starts with `id`
            self.kamailio_table_names |= self.existing_tables & {"dr_gateways", "dr_rules"}
        # A database of OpenSIPS may have borrowed a table, such as `dispatcher`.
        self.is_kamailio_database = self._detect_kamailio_database(
            has_other_kamailio_tables=bool(
                self.kamailio_table_names - {"dispatcher"} or self.existing_tables & _KAMAILIO_ONLY_TABLES
            )
        )
        if self.is_kamailio_database:
            self.kamailio_table_names |= self.existing_tables & {"subscriber", *_TABLES_SHARED_WITH_OPENSIPS}

    def _detect_kamailio_database(self, has_other_kamailio_tables: bool) -> bool:
        """Return True if the database belongs to Kamailio, judging by its `subscriber` table.

        If there is no such table, the result is True if any other table has Kamailio's schema.
        """
        columns = self._column_names("subscriber")
        if "ha1b" not in columns:
            return not columns and (has_other_kamailio_tables or bool(self.kamailio_table_names))
        # In a table that `db upgrade` has extended, the new columns come last.
        if "ha1_sha256" in columns[: columns.index("ha1b")]:
            return False
        # OpenSIPS may have `ha1b` too, but its `password` is narrower.
        widths = {item["name"]: getattr(item["type"], "length", None) for item in self._columns_by_table["subscriber"]}
        is_narrow = widths.get("password") == _OPENSIPS_PASSWORD_COLUMN_WIDTH
        return has_other_kamailio_tables or not (is_narrow or "rpid" in columns)

    def _column_names(self, table: str) -> list[str]:
        return [item["name"].lower() for item in self._columns_by_table.get(table, ())]

    def _has_column(self, table: str, column: str) -> bool:
        return column in self._column_names(table)

    def conflicting_settings(self, config: Config) -> Iterator[str]:
        """Yield a message for each setting that would make sipherd write to a Kamailio table.

        Each message names the setting to change.
        """
        storage = config.storage
        writes_location = storage.mode != NO_DB and not storage.uses_key_value_store
        for table, is_written, remedy in (
            ("location", writes_location, f'[storage] mode = "{NO_DB}"'),
            ("dialog", config.dialog.is_stored_in_database, f'[dialog] db_mode = "{DIALOG_MODE_NONE}"'),
        ):
            is_missing = self.is_kamailio_database and table not in self.existing_tables
            if is_written and (table in self.kamailio_table_names or is_missing):
                yield f"sipherd does not write Kamailio's table {table}: set {remedy}"

    def sql_to_restore_original_schema(self, version_by_table: Mapping[str, int]) -> Iterator[str]:
        """Yield SQL statements that repair Kamailio's tables after an earlier sipherd release altered them.

        `sipherd db upgrade` of that release changed table versions and added columns. The
        statements restore Kamailio's versions, and drop those added columns that make Kamailio's
        inserts fail.

        `version_by_table` maps each table name to its current number in the `version` table.
        """
        for table, version in schema.TABLE_VERSIONS.items():
            name = table.name
            if name not in self.kamailio_table_names:
                continue
            if version_by_table.get(name) == version != KAMAILIO_TABLE_VERSIONS[name]:
                yield (
                    f"UPDATE version SET table_version = {KAMAILIO_TABLE_VERSIONS[name]} WHERE table_name = '{name}';"
                )
            for column in self._columns_by_table[name]:
                is_required = not column["nullable"] and column["default"] is None
                if is_required and column["name"] in _COLUMNS_REQUIRED_ONLY_BY_OPENSIPS.get(name, ()):
                    yield f"ALTER TABLE {name} DROP COLUMN {column['name']};"


_COLUMNS_REQUIRED_ONLY_BY_OPENSIPS: Final = {
    "address": ("ip",),
    "dialog": ("dlg_id", "caller_ping_cseq", "callee_ping_cseq"),
    "rtpengine": ("socket", "set_id"),
}


def has_kamailio_location_table(connection: Connection) -> bool:
    """Return True if the `location` table exists and is Kamailio's."""
    inspector = inspect(connection)
    return inspector.has_table("location") and any(
        column["name"] == _KAMAILIO_ONLY_COLUMN_BY_TABLE["location"] for column in inspector.get_columns("location")
    )
