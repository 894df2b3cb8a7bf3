"""The `sipherd db` commands that create, upgrade, check and compare database tables."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import orjson
from sqlalchemy import Connection, Engine, Float, Integer, Numeric, String, Table, insert, inspect, select, update
from sqlalchemy.engine import make_url
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.schema import CreateColumn
from sqlalchemy.types import TypeEngine

from proxy.errors import SipherdError
from proxy.registrar.rows import COLUMN_WIDTHS
from proxy.storage import schema
from proxy.storage.provisioned import TableGroups, group_replicated_tables, row_checksum
from workers.settings.storage import StorageSettings
from workers.storage import kamailio_schema
from workers.storage.database import is_read_only_server, make_engine, redact_url
from workers.storage.database_errors import database_error_text
from workers.storage.field_versions import refetch_incomplete_users
from workers.storage.kamailio_schema import KamailioSchemaDetector
from workers.storage.provisioned_table import ReplicatedSqlTable
from workers.storage.record_store import format_store_error, store_class_for_url
from workers.storage.row_writer import dialect_family
from workers.storage.sqlite_write_lock import wait_for_write_lock
from workers.storage.write_targets import ServerState, choose_write_targets, read_server_state

_MIGRATION_TIMEOUT_S: Final = 3_600  # adding a column to millions of rows takes long
_WAITING_TEXT: Final = "sipherd: waiting for another program that is writing to the database."
MIN_TEXT_COLUMN_WIDTH: Final = COLUMN_WIDTHS["contact"]
_version_table_columns: Final = schema.version_table.c

ResultT = TypeVar("ResultT")

_PASSWORD_TRIGGER_NAME: Final = "sipherd_one_password"
_NON_HA1_DIGEST_HASH_COLUMNS: Final = ("ha1_sha256", "ha1_sha512t256", "ha1b")
_TRIGGER_EXISTS_SQL: Final = {
    "sqlite": "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND name = '{name}'",
    "mysql": "SELECT 1 FROM information_schema.triggers WHERE trigger_schema = DATABASE() AND trigger_name = '{name}'",
    "postgresql": "SELECT 1 FROM pg_trigger WHERE tgname = '{name}' AND tgrelid = to_regclass('subscriber')",
}


def _create_password_trigger(connection: Connection) -> list[str]:
    """Create the trigger that clears stale password hashes, and return messages about it.

    opensips-cli and the control panel update only `ha1` (MD5), so the old password would still be
    accepted through the other hashes. The trigger makes the database clear them.
    """
    kamailio = KamailioSchemaDetector(connection)
    # In Kamailio's database, the table is never created if it is missing.
    if kamailio.is_kamailio_database or schema.subscriber_table.name in kamailio.kamailio_table_names:
        return []
    kind = dialect_family(connection.dialect)
    if connection.exec_driver_sql(_TRIGGER_EXISTS_SQL[kind].format(name=_PASSWORD_TRIGGER_NAME)).first():
        return []
    columns = {column["name"].lower() for column in inspect(connection).get_columns("subscriber")}
    # the trigger would make every password change fail
    if missing := [name for name in _NON_HA1_DIGEST_HASH_COLUMNS if name not in columns]:
        return [
            f"trigger {_PASSWORD_TRIGGER_NAME} not created, because subscriber lacks {missing[0]}: "
            "`sipherd db upgrade` adds both"
        ]
    try:
        connection.exec_driver_sql(password_trigger_sql(kind))
    except SQLAlchemyError as error:
        return [
            f"trigger {_PASSWORD_TRIGGER_NAME} not created, so after OpenSIPS' tools change a "
            "password, the old one "
            f"remains valid with the SHA hashes: {database_error_text(error)}"
        ]
    return [f"trigger {_PASSWORD_TRIGGER_NAME} created"]


def password_trigger_sql(dialect_name: str) -> str:
    """Return the SQL that creates the trigger which clears a user's outdated password hashes.

    When `ha1` changes, the trigger clears the other hashes that were not changed with it.
    `dialect_name` is the SQL dialect.
    """
    table = schema.subscriber_table.name
    if dialect_name == "sqlite":
        assignments = ", ".join(
            f"{name} = CASE WHEN NEW.{name} = OLD.{name} THEN '' ELSE {name} END"
            for name in _NON_HA1_DIGEST_HASH_COLUMNS
        )
        return (
            f"CREATE TRIGGER {_PASSWORD_TRIGGER_NAME} AFTER UPDATE OF "
            f"ha1 ON {table} WHEN NEW.ha1 <> OLD.ha1 "
            f"BEGIN UPDATE {table} SET {assignments} WHERE id = NEW.id; END"
        )
    if dialect_name == "postgresql":
        assignments = " ".join(
            f"IF NEW.{name} = OLD.{name} THEN NEW.{name} := ''; END IF;" for name in _NON_HA1_DIGEST_HASH_COLUMNS
        )
        return (
            f"CREATE OR REPLACE FUNCTION {_PASSWORD_TRIGGER_NAME}() "
            "RETURNS trigger LANGUAGE plpgsql AS $$ "
            f"BEGIN IF NEW.ha1 <> OLD.ha1 THEN {assignments} END IF; RETURN NEW; END $$; "
            f"CREATE TRIGGER {_PASSWORD_TRIGGER_NAME} BEFORE UPDATE ON {table} "
            f"FOR EACH ROW EXECUTE FUNCTION {_PASSWORD_TRIGGER_NAME}()"
        )
    assignments = ", ".join(
        f"NEW.{name} = IF(NEW.ha1 <> OLD.ha1 AND NEW.{name} = OLD.{name}, '', NEW.{name})"
        for name in _NON_HA1_DIGEST_HASH_COLUMNS
    )
    return f"CREATE TRIGGER {_PASSWORD_TRIGGER_NAME} BEFORE UPDATE ON {table} FOR EACH ROW SET {assignments}"


def create_tables(url: str) -> list[str]:
    """Create the missing tables and return a message for each action."""
    if store_class_for_url(url):
        return check_database(url)  # a key-value store needs no schema
    return _change_schema(url, _create_missing_tables, _create_password_trigger)


def upgrade_tables(url: str) -> list[str]:
    """Add missing tables and columns, update `version`, and return a message for each action."""
    if store_class_for_url(url):
        return check_database(url)
    return _change_schema(url, _create_missing_tables, _upgrade_schema, _create_password_trigger)


def _change_schema(url: str, *steps: Callable[[Connection], list[str]]) -> list[str]:
    """Run schema migration steps on a database in one transaction; return their messages.

    Each of `steps` is a function that takes the connection and returns messages for the operator. A
    read-only standby is skipped, because it gets the changes from its primary.
    """

    def operation(connection: Connection) -> list[str]:
        if is_read_only_server(connection):
            return ["skipped, because the server is read-only"]
        return [message for step in steps for message in step(connection)]

    return run_in_db_transaction(_ensure_sqlite_file(url), operation)


def list_writable_database_urls(storage: StorageSettings) -> list[str]:
    """Return the URLs to which a command must write. Raise SipherdError if one is down, or all are read-only."""
    states, errors = _probe_servers(storage.sql_urls)
    targets = choose_write_targets(states, storage.policy)
    if targets.missing:
        raise errors[targets.missing[0]]
    if states and not targets.writable:
        raise SipherdError("every database in [storage] urls is read-only")
    return targets.writable


def list_absent_replicas(storage: StorageSettings) -> list[str]:
    """Return the URLs of the servers that are down, but will get a change from another one."""
    states, errors = _probe_servers(storage.sql_urls if len(storage.sql_urls) > 1 else ())
    missing = choose_write_targets(states, storage.policy).missing if errors else ()
    return [url for url in errors if url not in missing]


def find_readable_database_url(urls: Sequence[str]) -> str:
    """Return the first URL whose server is up, or else the first. A standby comes last, because it may lag behind."""
    standbys = []
    for url in urls if len(urls) > 1 else ():
        with suppress(SipherdError):
            if not _probe_server(url).is_read_only:
                return url
            standbys.append(url)
    return (standbys or urls)[0]


def _probe_servers(urls: Sequence[str]) -> tuple[dict[str, ServerState | None], dict[str, SipherdError]]:
    states: dict[str, ServerState | None] = dict.fromkeys(urls)
    errors = {}
    for url in urls:
        try:
            states[url] = _probe_server(url)
        except SipherdError as error:
            errors[url] = error
    return states, errors


def _probe_server(url: str) -> ServerState:
    # A read-only connection needs no write lock on SQLite. On a server, it would hide the role.
    with open_database(url, is_read_only=bool(sqlite_file(url))) as engine, report_database_errors(engine):  # noqa: SIM117
        with engine.begin() as connection:
            state = read_server_state(connection)
    if state is None:
        raise SipherdError(f"{redact_url(engine.url)}: the server is not in sync with its Galera cluster.")
    return state


def check_database(url: str) -> list[str]:
    """Return a message for each problem with a database, or [] if it is usable."""
    if kind := store_class_for_url(url):
        try:
            return kind.find_unsafe_server_settings(url)
        except kind.unavailable_exceptions as error:
            message = format_store_error(error)
            raise SipherdError(f"{redact_url(make_url(url))}: {message}.") from None
    return read_database(url, _schema_problems)


def run_in_db_transaction(url: str, operation: Callable[[Connection], ResultT]) -> ResultT:
    """Run `operation` in one transaction, converting database errors to SipherdError."""
    with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
        return operation(connection)


def read_database(url: str, query: Callable[[Connection], ResultT]) -> ResultT:
    """Run `query` in a read-only transaction, which does not wait for an import. Raise SipherdError if it fails."""
    with open_database(url, is_read_only=True) as engine, report_database_errors(engine), engine.begin() as connection:
        return query(connection)


@contextmanager
def open_database(url: str, is_read_only: bool = False) -> Iterator[Engine]:
    """Yield an engine for a command. Raise SipherdError if an SQLite file is missing."""
    if problem := describe_missing_sqlite_file(url, remedy="create it with `sipherd db create`"):
        raise SipherdError(problem)
    engine = make_engine(make_url(url), is_read_only, timeout_s=_MIGRATION_TIMEOUT_S)
    if sqlite_file(url) and not is_read_only:
        wait_for_write_lock(engine, partial(print, _WAITING_TEXT, file=sys.stderr))
    try:
        yield engine
    finally:
        engine.dispose()


@contextmanager
def report_database_errors(engine: Engine) -> Iterator[None]:
    """Convert database errors to a SipherdError that names the database."""
    try:
        yield
    except SQLAlchemyError as error:
        raise SipherdError(f"{redact_url(engine.url)}: {database_error_text(error)}.") from None


def sqlite_file(url: str) -> Path | None:
    """Return the file of an SQLite URL, or None for a database server."""
    parts = make_url(url)
    return Path(parts.database or "") if parts.get_backend_name() == "sqlite" else None


def describe_missing_sqlite_file(url: str, remedy: str) -> str:
    """Return why this process cannot find an SQLite database; "" if it can, or for a database server.

    `remedy` is the advice for a file that does not exist.
    """
    if file := sqlite_file(url):
        try:
            file.stat()
        except FileNotFoundError:
            return f"{file} does not exist: {remedy}"
        except OSError as error:
            return f"{file} cannot be opened: {error.strerror}. Check [storage] urls and the directory's permissions"
    return ""


def _ensure_sqlite_file(url: str) -> str:
    """Create the file of an SQLite database if it is missing, and return the URL."""
    if file := sqlite_file(url):
        try:
            file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            if not file.exists():
                file.touch(0o640)  # not world-readable, because it holds passwords
                _chown_to_directory_owner(file)
        except OSError as error:
            raise SipherdError(f"{file} cannot be created: {error.strerror}") from None
    return url


def _chown_to_directory_owner(file: Path) -> None:
    """When run as root, give a file to its directory's owner, so the server can write to it."""
    if os.geteuid() == 0:
        directory = file.parent.stat()
        os.chown(file, directory.st_uid, directory.st_gid)


def _create_missing_tables(connection: Connection) -> list[str]:
    kamailio = KamailioSchemaDetector(connection)
    missing_tables = [
        table
        for table in schema.METADATA.sorted_tables
        if table.name not in kamailio.existing_tables and not _is_table_name_used_by_kamailio(table, kamailio)
    ]
    schema.METADATA.create_all(connection, tables=missing_tables, checkfirst=False)
    for table in missing_tables:
        if table in schema.TABLE_VERSIONS and not kamailio.is_kamailio_database:
            _set_table_schema_version(connection, table)
    return [f"table {table.name} created" for table in missing_tables]


def _is_table_name_used_by_kamailio(table: Table, kamailio: KamailioSchemaDetector) -> bool:
    """Return True if sipherd must not create this table because the database is Kamailio's.

    This applies to the tables whose names Kamailio also uses.
    """
    return kamailio.is_kamailio_database and table.name in kamailio_schema.KAMAILIO_TABLE_VERSIONS


def _managed_table_versions(connection: Connection) -> dict[Table, int]:
    """Return the expected schema version of each table that sipherd may check and alter.

    Tables that belong to Kamailio are excluded.
    """
    kamailio = KamailioSchemaDetector(connection)
    return {
        table: number
        for table, number in schema.TABLE_VERSIONS.items()
        if table.name in kamailio.existing_tables - kamailio.kamailio_table_names
        or (table.name not in kamailio.existing_tables and not kamailio.is_kamailio_database)
    }


def _upgrade_schema(connection: Connection) -> list[str]:
    messages = []
    refetch_incomplete_users(connection)
    for table, missing in _missing_columns(connection):
        for column in missing:
            clause = str(CreateColumn(column).compile(dialect=connection.dialect))
            connection.exec_driver_sql(f"ALTER TABLE {table.name} ADD COLUMN {clause}")
            messages.append(f"column {table.name}.{column.name} added")
    messages += _update_table_schema_versions(connection)
    for table in (schema.location_table, schema.dr_rules_table):
        if table in _managed_table_versions(connection):
            names = {index["name"] for index in inspect(connection).get_indexes(table.name)}
            for index in table.indexes:
                if index.name not in names:
                    index.create(connection)
                    messages.append(f"index {index.name} of {table.name} created")
    return messages


def _update_table_schema_versions(connection: Connection) -> list[str]:
    """Update outdated schema versions in the `version` table, and return a message for each.

    A table keeps its old version if one of its columns has the wrong type or is too narrow. Nothing
    is changed in a Kamailio database.
    """
    if KamailioSchemaDetector(connection).is_kamailio_database:
        return []
    existing_tables = set(inspect(connection).get_table_names())
    versions = _read_table_schema_versions(connection)
    incompatible = {table.name for table, _ in _incompatible_columns(connection)}
    messages = []
    for table, version in _managed_table_versions(connection).items():
        min_version = schema.LEGACY_TABLE_VERSIONS.get(table, version)
        if table.name in existing_tables - incompatible and versions.get(table.name, 0) < min_version:
            _set_table_schema_version(connection, table)
            messages.append(f"table {table.name} set to version {version}")
    return messages


def _read_table_schema_versions(connection: Connection) -> dict[str, int]:
    query = select(_version_table_columns.table_name, _version_table_columns.table_version)
    return dict(map(tuple, connection.execute(query).all()))


def _schema_problems(connection: Connection) -> list[str]:
    existing_tables = set(inspect(connection).get_table_names())
    managed_versions = _managed_table_versions(connection)
    faults = [
        f"table {table.name} is missing"
        for table in managed_versions
        if table.name not in existing_tables and not table.info.get("optional")
    ]
    for table, missing in _missing_columns(connection):
        faults += [
            f"column {table.name}.{column.name} is missing" for column in missing if not column.info.get("optional")
        ]
    faults += [problem for _, problem in _incompatible_columns(connection)]
    if schema.version_table.name not in existing_tables:
        return [*faults, "table version is missing"]
    versions, kamailio = _read_table_schema_versions(connection), KamailioSchemaDetector(connection)
    for table, version in () if kamailio.is_kamailio_database else managed_versions.items():
        accepted_versions = {version, schema.LEGACY_TABLE_VERSIONS.get(table, version)}
        if table.name in existing_tables and versions.get(table.name) not in accepted_versions:
            faults.append(f"table {table.name} has version {versions.get(table.name)}, not {version}")
    if repair_sql := "\n    ".join(kamailio.sql_to_restore_original_schema(versions)):
        faults.append(
            "an earlier `sipherd db upgrade` has changed Kamailio's tables. These statements "
            f"repair them:\n    {repair_sql}\nRun them before you start Kamailio"
        )
    return faults


def describe_schema(url: str) -> list[str]:
    """Return messages that say whether a database has OpenSIPS' or Kamailio's schema.

    For a Kamailio database, they also name the tables that sipherd does not read.
    """

    def operation(connection: Connection) -> list[str]:
        kamailio = KamailioSchemaDetector(connection)
        if not kamailio.is_kamailio_database:
            kamailio_note = f", with Kamailio's {', '.join(sorted(kamailio.kamailio_table_names))}"
            is_empty = not any(table.name in kamailio.existing_tables for table in schema.TABLE_VERSIONS)
            return [] if is_empty else [f"OpenSIPS' schema{kamailio_note if kamailio.kamailio_table_names else ''}"]
        return ["Kamailio's schema, which sipherd does not alter"]

    return [] if store_class_for_url(url) else read_database(url, operation)


def _missing_columns(connection: Connection) -> Sequence[tuple[Table, list[Any]]]:
    inspector = inspect(connection)
    existing_tables = set(inspector.get_table_names())
    versions = _read_table_schema_versions(connection) if schema.version_table.name in existing_tables else {}
    missing_columns = []
    for table in _managed_table_versions(connection):
        is_legacy = versions.get(table.name) == schema.LEGACY_TABLE_VERSIONS.get(table, -1)
        if table.name in existing_tables and not is_legacy:
            names = {column["name"].lower() for column in inspector.get_columns(table.name)}
            missing = [column for column in table.columns if column.name.lower() not in names]
            if missing:
                missing_columns.append((table, missing))
    return missing_columns


def _incompatible_columns(connection: Connection) -> list[tuple[Table, str]]:
    """Return the columns whose type is wrong or too narrow. SQLite columns accept anything."""
    if connection.dialect.name == "sqlite":
        return []
    inspector = inspect(connection)
    existing_tables = set(inspector.get_table_names())
    incompatible = []
    for table in _managed_table_versions(connection):
        columns = inspector.get_columns(table.name) if table.name in existing_tables else []
        for name, kind in ((column["name"], column["type"]) for column in columns):
            is_checked = name in table.columns and not table.columns[name].info.get("any_type")
            if is_checked and (reason := _type_mismatch(kind, table.columns[name].type)):
                incompatible.append((table, f"column {table.name}.{name} {reason}"))
    return incompatible


def _type_mismatch(actual_type: TypeEngine[Any], expected_type: TypeEngine[Any]) -> str:
    if isinstance(expected_type, Integer | Float):
        return "" if isinstance(actual_type, Numeric | Integer | Float) else "is not numeric"
    width = getattr(actual_type, "length", None)
    min_length = getattr(expected_type, "length", None) or MIN_TEXT_COLUMN_WIDTH
    if isinstance(expected_type, String) and width is not None and width < min_length:
        return f"holds {width} characters but needs {min_length}"
    return ""


def _set_table_schema_version(connection: Connection, table: Table) -> None:
    version = schema.TABLE_VERSIONS[table]
    result = connection.execute(
        update(schema.version_table)
        .where(_version_table_columns.table_name == table.name)
        .values(table_version=version)
    )
    if not result.rowcount:
        connection.execute(insert(schema.version_table).values(table_name=table.name, table_version=version))


DB_DIFF_USAGE_HINT: Final = "pipe in the other node's rows: ssh NODE sipherd db rows | sipherd db diff"

RecordChecksums = dict[tuple[str, str], str]  # (table, key) -> checksum


def list_record_checksums(url: str, tables: Sequence[str]) -> list[str]:
    """List a database's provisioned records for `sipherd db rows`.

    Each line has a record's table, its key as JSON and a checksum of its rows. It contains no
    passwords or password hashes. `tables` is a value of `[cluster] provisioned`.
    """
    return read_database(url, lambda item: list(_iter_record_checksum_lines(item, group_replicated_tables(tables))))


def _iter_record_checksum_lines(connection: Connection, groups: TableGroups) -> Iterator[str]:
    existing_tables = set(inspect(connection).get_table_names())
    for name in (item for group in groups for item in group if item in existing_tables):
        table = ReplicatedSqlTable(connection, name, name in groups.added)
        checksums: dict[str, int] = {}
        for row in table.iter_rows(connection):
            key = orjson.dumps(table.record_key_of_row(row.values)).decode()
            checksums[key] = table.add_checksum(checksums.get(key, 0), row_checksum(table.columns, row.values))
        yield from (f"{name} {key} {checksum:016x}" for key, checksum in sorted(checksums.items()))


def parse_db_rows_command_output(lines: Iterable[str]) -> RecordChecksums:
    """Parse the output of `sipherd db rows` into checksums by table and key."""
    checksums = {}
    for line in filter(None, map(str.strip, lines)):
        table, _, rest = line.partition(" ")
        key, _, checksum = rest.rpartition(" ")
        if not key.startswith("[") or len(checksum) != 16:
            raise SipherdError(f'"{line[:60]}" is not output of `sipherd db rows`: {DB_DIFF_USAGE_HINT}')
        checksums[table, key] = checksum
    return checksums


def diff_record_listings(local_listing: RecordChecksums, remote_listing: RecordChecksums) -> list[str]:
    """Compare the provisioned data of two nodes, and return a message for each record that differs.

    Each listing is the parsed output of `sipherd db rows`: a checksum per user, gateway or other
    record.
    """
    differences = []
    for record in sorted(local_listing.keys() | remote_listing.keys()):
        table, key = record
        name = " ".join(map(str, orjson.loads(key)))
        if record not in remote_listing:
            differences.append(f"{table} {name}: only on this node")
        elif record not in local_listing:
            differences.append(f"{table} {name}: only on the other node")
        elif local_listing[record] != remote_listing[record]:
            differences.append(f"{table} {name}: differs")
    return differences
