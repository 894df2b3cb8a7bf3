"""Loads the gateway, route and media relay tables and the rate decks, and publishes them to all processes.

Loading runs in its own thread with its own connection, because 100,000 rules take seconds and
registrations must not wait. The previous snapshot stays in effect until the next is complete, even
while the database is down. A request that names the changed prefixes reads only their rules.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, text

from proxy.errors import ShmError
from proxy.features.auth.address_groups import parse_address_row
from proxy.features.policy_tools.dialplan import DIALPLAN_TABLE_COLUMNS, parse_rule_row
from proxy.gateways.gateway import GatewayEntry
from proxy.gateways.route_table import RouteTable
from proxy.gateways.routes import Carrier
from proxy.shm.arena import Arena
from proxy.storage.queries import StorageQuery
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.runtime.gateway_reloads import DR_RULES_TABLE, TABLE_DATA_KEY_FOR_REQUESTS, GatewayReload, merge_prefixes
from workers.runtime.gateways import DR_GATEWAYS_TABLE, TABLE_DATA_KEY_FOR_ACCOUNTS, gateway_snapshot_path
from workers.runtime.media_relays import TABLE_DATA_KEY_FOR_RTPENGINE_ROWS
from workers.runtime.rate_tables import TABLE_DATA_KEY_FOR_DECKS, may_have_rate_decks
from workers.runtime.recurrence import parse_timerec
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.storage import kamailio_lcr, kamailio_rows
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.gateway_accounts import read_accounts
from workers.storage.gateway_rows import (
    GatewayRowParser,
    GatewayRowProblem,
    Row,
    list_rule_destinations,
    read_text_column,
)
from workers.storage.kamailio_schema import KamailioSchemaDetector
from workers.storage.query_handlers import ADDRESS_COLUMNS
from workers.storage.rate_files import remove_rate_files, update_rate_files
from workers.storage.route_patches import RuleDependencies, RulePatch
from workers.storage.setup import read_database

LOAD_RETRY_DELAY_S: Final = 5.0
# how long a reload waits for the tables
CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S: Final = 5.0
_FETCH_BATCH_ROWS: Final = 1_000
_MAX_LOGGED_ROW_ERRORS: Final = 20  # row errors that are logged individually
# a process that has just read the generation may still open the previous snapshot
MAX_SNAPSHOT_FILES: Final = 2
_REMEMBERED_REQUESTS: Final = 256  # more than can wait at once
_KAMAILIO_ROUTING_TABLES: Final = {
    "dr_gateways": ("dr_gateways", kamailio_rows.convert_dr_gateway),
    "dr_carriers": ("dr_gw_lists", kamailio_rows.convert_dr_gateway_list),
    "dr_rules": ("dr_rules", kamailio_rows.convert_dr_rule),
}


class ConfiguredGatewayTables(NamedTuple):
    """The gateway and media relay tables that a configuration uses."""

    gateway_sets: Mapping[str, GatewaySetSettings]
    uses_rtpengine_table: bool  # whether the `rtpengine` table is used

    @property
    def has_tables(self) -> bool:
        """True if at least one table has to be loaded."""
        return self.uses_rtpengine_table or any(gateway_set.table for gateway_set in self.gateway_sets.values())

    @property
    def load_inputs(self) -> tuple[bool, Mapping[str, tuple[str, set[str]]]]:
        """The settings on which the result of a load depends. A member's name hides a row with the same name."""
        sets = {name: (each.table, {*each.members}) for name, each in self.gateway_sets.items()}
        return self.uses_rtpengine_table, sets


def configured_gateway_tables(config: Config) -> ConfiguredGatewayTables:
    """Return the gateway and media relay tables that a configuration uses."""
    return ConfiguredGatewayTables(config.gateways, config.media.table != "")


class GatewayTableLoader:
    """Loads the gateway and routing tables from the database after a configuration change or a
    management command, and retries while the database is down.
    """

    def __init__(self, process_context: ChildProcessContext, databases: Sequence[Database]) -> None:
        self._process_context = process_context
        # owned by the main loop; used only to check whether they are allowed
        self._databases = databases
        self._gateway_state_table = process_context.tables.gateways
        self._gateway_set_settings: Mapping[str, GatewaySetSettings] | None = None
        self._gateway_sets_in_new_config: Mapping[str, GatewaySetSettings] | None = None
        # includes the tables that a pending reload adds
        self._tables_for_new_config: ConfiguredGatewayTables | None = None
        self._config_reload_deadline = 0.0
        self._last_loaded_tables: ConfiguredGatewayTables | None = None
        self._retry_at = 0.0
        self._thread: threading.Thread | None = None
        self._due_load: GatewayReload | None = None  # all requests since the last load began
        self._request_ids: deque[str] = deque(maxlen=_REMEMBERED_REQUESTS)
        # The database and the dependencies of the published rules, if they can be patched. The thread owns it.
        self._rule_source: tuple[str, RuleDependencies] | None = None
        self._has_had_reload_request = False
        self.load_error = ""  # why the last load was rejected
        # snapshots kept open so that other processes can open them
        self._route_snapshots_kept_open: list[RouteTable] = []
        self._gateway_state_table.set_loading_from_db(False)  # any previous loader has exited
        self._publish_gateways_saved_on_disk()

    def _publish_gateways_saved_on_disk(self) -> None:
        """Make all processes use the gateway data that was last saved on disk.

        Calls can then be routed even if the database is down at startup. The newest intact snapshot
        file in the runtime directory is used.
        """
        directory: Path = self._process_context.config.node.runtime_dir
        generations = sorted(filter(None, map(_snapshot_generation, directory.glob("gateways-*.book"))))
        for generation in reversed(generations):
            with suppress(ShmError):  # incomplete after a crash or power failure
                self._route_snapshots_kept_open.append(
                    RouteTable(Arena.open_exclusive(str(gateway_snapshot_path(directory, generation))))
                )
                self._gateway_state_table.publish_gateway_list_version(generation)
                return

    def on_reload_requested(self, query: StorageQuery) -> None:
        """Schedule a reload of the tables, as requested by a management command or after a change of their rows."""
        request = GatewayReload.from_query(query)
        due_load = self._due_load or GatewayReload(())
        self._due_load = GatewayReload(merge_prefixes(due_load.prefixes, request.prefixes))
        if request.id:
            self._request_ids.append(request.id)
        self._has_had_reload_request = True

    def start_load_if_due(self, now: float) -> None:
        """Start loading the gateway tables from the database in a background thread, if needed.

        A load is needed after a configuration change, a management command or a failed attempt.
        Only one load runs at a time.
        """
        configured_tables = configured_gateway_tables(self._process_context.config)
        if configured_tables.gateway_sets is not self._gateway_set_settings:
            self._gateway_set_settings = configured_tables.gateway_sets
            if configured_tables.has_tables or may_have_rate_decks(self._process_context.config):
                self._due_load = GatewayReload()
        if self._due_load is None or now < self._retry_at:
            return
        if self._thread is None or not self._thread.is_alive():
            self._gateway_state_table.set_loading_from_db(True)
            args = (self._tables_for_new_config or configured_tables, self._due_load.prefixes, [*self._request_ids])
            self._due_load = None
            self._thread = threading.Thread(target=self._run_loader_thread, args=args, daemon=True)
            self._thread.start()

    def prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback | None:
        """Load the gateway tables of the current and a new configuration, before the reload takes effect.

        Calls may need these tables as soon as the reload is committed. Return None while they are
        loading; the caller then calls again later. Return the function that commits the reload once
        they are loaded, or once `CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S` has passed.
        """
        now = time.monotonic()
        current = configured_gateway_tables(self._process_context.config)
        proposed = configured_gateway_tables(process_context.config)
        if proposed.gateway_sets is not self._gateway_sets_in_new_config:
            self._gateway_sets_in_new_config = proposed.gateway_sets
            self._config_reload_deadline = now + CONFIG_RELOAD_TABLE_LOAD_TIMEOUT_S
            added = {
                set_name: gateway_set
                for set_name, gateway_set in proposed.gateway_sets.items()
                if _gateway_set_switches_db_table(gateway_set, current.gateway_sets.get(set_name))
            }
            combined = ConfiguredGatewayTables(
                {**current.gateway_sets, **added}, current.uses_rtpengine_table or proposed.uses_rtpengine_table
            )
            self._tables_for_new_config = combined if proposed.has_tables else None
            if proposed.has_tables:
                self._due_load = GatewayReload()
        pending_tables = self._tables_for_new_config
        if pending_tables and self._last_loaded_tables is not pending_tables and now < self._config_reload_deadline:
            return None
        self._tables_for_new_config = None
        has_same_listeners = process_context.config.listen == self._process_context.config.listen
        is_loaded = has_same_listeners and pending_tables and pending_tables.load_inputs == proposed.load_inputs

        def commit() -> None:
            if is_loaded:
                self._gateway_set_settings = proposed.gateway_sets

        return commit

    def _run_loader_thread(
        self, configured_tables: ConfiguredGatewayTables, prefixes: Collection[str] | None, request_ids: Sequence[str]
    ) -> None:
        try:
            self._load(configured_tables, prefixes, request_ids)
        except Exception as error:  # noqa: BLE001 - a command may be waiting for this load
            self._process_context.log.error("cannot load gateways", reason=repr(error))
            self.load_error = repr(error)
            self._gateway_state_table.count_db_load_attempt()
        finally:
            self._last_loaded_tables = configured_tables
            self._gateway_state_table.set_loading_from_db(False)

    def _load(
        self,
        configured_tables: ConfiguredGatewayTables,
        prefixes: Collection[str] | None = None,
        request_ids: Sequence[str] = (),
    ) -> None:
        source, self._rule_source = self._rule_source, None  # after a failure, the next load reads all rules
        for main_loop_database in self._databases:
            if not main_loop_database.breaker.is_enabled:
                continue
            url = main_loop_database.url.render_as_string(hide_password=False)
            database = Database(url, self._process_context.log, is_read_only=True)
            patch = None
            if source and source[0] == url and prefixes is not None:
                patch = RulePatch(prefixes, source[1])
            try:
                dependencies = self._load_from(database, configured_tables, patch, request_ids)
                self._rule_source = None if dependencies is None else (url, dependencies)
                self.load_error = ""
                break
            except DatabaseUnavailable:
                continue
            except (SqlStatementRejected, ShmError) as error:
                self._process_context.log.error("cannot load gateways", reason=error)
                self.load_error = str(error)
                break
            finally:
                database.close()
        else:
            self._retry_at = time.monotonic() + LOAD_RETRY_DELAY_S
            self._due_load = GatewayReload()
        self._gateway_state_table.count_db_load_attempt()

    def _load_from(
        self,
        database: Database,
        configured_tables: ConfiguredGatewayTables,
        patch: RulePatch | None,
        request_ids: Sequence[str],
    ) -> RuleDependencies | None:
        """Publish a database's tables, and return what a patch of their rules needs; None if there can be none."""
        config, log = self._process_context.config, self._process_context.log
        read = partial(_read_gateway_tables, configured_tables=configured_tables, config=config)
        tables = database.run_in_transaction(partial(read, patch=patch))
        if tables.patch and not self._route_snapshots_kept_open[-1].has_room_for(len(tables.encoded_routing_rules)):
            tables = database.run_in_transaction(read)
        previous = self._read_published_metadata()
        previous_decks = previous.get(TABLE_DATA_KEY_FOR_DECKS, {})
        decks = update_rate_files(database, config.node.runtime_dir, previous_decks, log)
        has_accounts = any(each.get(TABLE_DATA_KEY_FOR_ACCOUNTS) for each in (previous, tables.snapshot_metadata))
        if not (
            configured_tables.has_tables or decks or previous_decks or has_accounts or self._has_had_reload_request
        ):
            return None  # most nodes need no snapshot
        requests = {TABLE_DATA_KEY_FOR_REQUESTS: request_ids} if tables.patch else {}
        self._write_snapshot(tables, tables.snapshot_metadata | {TABLE_DATA_KEY_FOR_DECKS: decks} | requests)
        remove_rate_files(config.node.runtime_dir, {*decks.values(), *previous_decks.values()})
        if configured_tables.has_tables or has_accounts:
            self._log_loaded_tables(tables)
        return tables.rule_dependencies

    def _read_published_metadata(self) -> dict[str, Any]:
        snapshots = self._route_snapshots_kept_open
        return orjson.loads(snapshots[-1].encoded_metadata) if snapshots else {}

    def _log_loaded_tables(self, loaded_tables: LoadedGatewayTables) -> None:
        parser = loaded_tables.row_parser
        for row_error in parser.errors[:_MAX_LOGGED_ROW_ERRORS]:
            self._process_context.log.error("gateway row ignored", **row_error._asdict())
        for row_warning in parser.warnings[:_MAX_LOGGED_ROW_ERRORS]:
            self._process_context.log.warning("gateway row used in part", **row_warning._asdict())
        patch, rules = loaded_tables.patch, loaded_tables.encoded_routing_rules
        counts = {"changed_prefixes": len(patch.prefixes)} if patch else {"prefixes": len(rules)}
        self._process_context.log.info(
            "gateways loaded", gateways=loaded_tables.gateway_count, **counts, ignored=len(parser.errors)
        )

    def _write_snapshot(self, tables: LoadedGatewayTables, metadata: dict[str, Any]) -> None:
        directory: Path = self._process_context.config.node.runtime_dir
        generation = self._gateway_state_table.db_gateway_list_version + 1
        path = gateway_snapshot_path(directory, generation)
        path.unlink(missing_ok=True)
        encoded_metadata = orjson.dumps(metadata, default=_to_snapshot_tuple, option=orjson.OPT_NON_STR_KEYS)
        contents = tables.encoded_routing_rules, len(metadata["times"]), encoded_metadata
        if tables.patch is None:
            table = RouteTable.create_table_file(str(path), *contents)
        else:
            previous = self._route_snapshots_kept_open[-1]
            table = previous.create_patched_file(str(path), tables.patch.list_replaced_keys(), *contents)
        now = datetime.now(UTC)
        for index, timerec in enumerate(metadata["times"]):  # the timekeeper takes over within a second
            table.set_time_window_active(index, parse_timerec(timerec)(now))
        self._route_snapshots_kept_open.append(table)
        self._gateway_state_table.publish_gateway_list_version(generation)
        del self._route_snapshots_kept_open[:-MAX_SNAPSHOT_FILES]
        gateway_snapshot_path(directory, generation - MAX_SNAPSHOT_FILES).unlink(missing_ok=True)


def _gateway_set_switches_db_table(new_set: GatewaySetSettings, old_set: GatewaySetSettings | None) -> bool:
    """Return True if a gateway set's new settings name a database table that its old settings did not."""
    return bool(new_set.table) and (old_set is None or old_set.table != new_set.table)


def _to_snapshot_tuple(gateway_or_carrier: GatewayEntry | Carrier) -> tuple[Any, ...]:
    """Convert a gateway or carrier to a plain tuple, for storing it in the routing snapshot.

    The snapshot is the file from which all processes read the routing data. A gateway's tuple has
    only its positional fields.
    """
    return (
        gateway_or_carrier.positional_fields
        if isinstance(gateway_or_carrier, GatewayEntry)
        else tuple(gateway_or_carrier)
    )


def _snapshot_generation(snapshot_path: Path) -> int:
    """Return the version number in the name of a gateway snapshot file, or 0 for any other file."""
    digits = snapshot_path.stem.partition("-")[2]
    return int(digits) if digits.isdigit() else 0


class LoadedGatewayTables(NamedTuple):
    """The routing data read from the gateway tables, ready to be written to a snapshot file.

    `row_parser` holds the errors and warnings about invalid rows.
    """

    row_parser: GatewayRowParser
    gateway_count: int
    encoded_routing_rules: dict[tuple[int, bytes], bytes]
    snapshot_metadata: dict[str, Any]
    patch: RulePatch | None  # if only the rules of its prefixes were read
    rule_dependencies: RuleDependencies | None  # None if a later change must read all rules again


class _GatewayTableReader:
    """Reads gateway tables by their OpenSIPS names, from Kamailio's tables where those exist."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @cached_property
    def _kamailio_tables(self) -> KamailioSchemaDetector:
        return KamailioSchemaDetector(self._connection)

    @cached_property
    def lcr_tables(self) -> kamailio_lcr.LcrTables | None:
        """Kamailio's `lcr_*` tables if they are used in place of a missing or empty
        `dr_gateways` table; otherwise None.
        """
        if self._has_rows(DR_GATEWAYS_TABLE) or not self._has_rows("lcr_gw"):
            return None
        gateways, rules, targets = (
            [*_iter_table_rows(self._connection, name)] for name in kamailio_lcr.LCR_TABLE_NAMES
        )
        return kamailio_lcr.LcrTables(gateways, rules, targets, int(time.time()))

    @property
    def has_opensips_rules(self) -> bool:
        """True if the routing rules need no conversion from Kamailio's tables."""
        return self.lcr_tables is None and DR_GATEWAYS_TABLE not in self._kamailio_tables.kamailio_table_names

    def _has_rows(self, table: str) -> bool:
        if table not in self._kamailio_tables.existing_tables:
            return False
        return self._connection.execute(text(f"SELECT 1 FROM {table} LIMIT 1")).first() is not None

    def actual_table_name(self, table: str) -> str:
        """Return the name of the database table from which to read a configured gateway table.

        This is normally `table` itself. If `table` is `registrant` and is missing or empty,
        Kamailio's `uacreg` table is used instead, if it exists.
        """
        if table != "registrant" or "uacreg" not in self._kamailio_tables.existing_tables:
            return table
        return table if self._has_rows(table) else "uacreg"

    def rows(self, table: str) -> Iterator[Row]:
        """Yield all rows of a gateway or routing table, converting Kamailio's rows to OpenSIPS'
        columns if necessary.
        """
        if table.startswith("dr_") and self.lcr_tables is not None:
            return iter(self.lcr_tables.converted_rows_by_table[table])
        if table not in _KAMAILIO_ROUTING_TABLES or DR_GATEWAYS_TABLE not in self._kamailio_tables.kamailio_table_names:
            return _iter_table_rows(self._connection, table)
        name, convert = _KAMAILIO_ROUTING_TABLES[table]
        return map(convert, _iter_table_rows(self._connection, name))


def _read_gateway_tables(
    connection: Connection, configured_tables: ConfiguredGatewayTables, config: Config, patch: RulePatch | None = None
) -> LoadedGatewayTables:
    """Read and parse all configured gateway tables. Of the rules, only those of `patch` are read if that suffices."""
    sets, listeners = configured_tables.gateway_sets, config.listen.by_transport
    contact_address = str(config.listen.udp[0].advertised or config.listen.udp[0])
    configured_names = [name for item in sets.values() for name in item.members]
    is_routed = any(item.table == DR_GATEWAYS_TABLE for item in sets.values())
    source = _GatewayTableReader(connection)
    carriers = [*source.rows("dr_carriers")] if is_routed else []
    reader = GatewayRowParser(
        listeners, [*configured_names, *(f"#{read_text_column(row, 'carrierid')}" for row in carriers)], contact_address
    )
    groups: dict[str, dict[int, Any]] = {}
    metadata: dict[str, Any] = {"groups": groups, "carriers": {}, "users": {}}
    names: set[str] = set()
    if configured_tables.uses_rtpengine_table:
        metadata[TABLE_DATA_KEY_FOR_RTPENGINE_ROWS] = reader.parse_media_relays(source.rows("rtpengine"))
    for set_name, group in sets.items():
        if not group.table:
            continue
        table = source.actual_table_name(group.table)
        groups[set_name] = reader.parse_gateway_sets(table, source.rows(table))
        if group.table == DR_GATEWAYS_TABLE:
            names = {entry.name for item in groups[set_name].values() for entry in item}
            metadata["carriers"] = reader.parse_carriers(carriers, names)
            metadata["users"] = reader.parse_user_groups(source.rows("dr_groups"))
    can_patch = is_routed and source.has_opensips_rules
    if patch and can_patch and patch.applies_to(list_rule_destinations(names, metadata["carriers"])):
        reader.keep_time_conditions(patch.dependencies.time_conditions)
        rule_rows, dependencies = patch.read_rows(connection), patch.dependencies
    else:
        patch, dependencies = None, RuleDependencies()
        rule_rows = source.rows(DR_RULES_TABLE) if is_routed else iter(())
    rules = reader.parse_rules(rule_rows, names, metadata["carriers"])
    reader.errors += source.lcr_tables.errors if is_routed and source.lcr_tables else ()
    loaded_entries = [entry for sets_by_id in groups.values() for item in sets_by_id.values() for entry in item]
    metadata["later"] = {
        entry.name: entry.non_empty_optional_fields for entry in loaded_entries if entry.non_empty_optional_fields
    }
    accounts = metadata[TABLE_DATA_KEY_FOR_ACCOUNTS] = _read_accounts(connection, reader, sets, groups)
    metadata |= {"times": reader.routing_rule_time_conditions, "read_at": int(time.time())}
    gateway_count = len(loaded_entries) + (0 if is_routed else len(accounts))
    extended = dependencies.extend(reader, rules) if can_patch and not reader.has_unsearchable_prefix else None
    return LoadedGatewayTables(reader, gateway_count, rules, metadata, patch, extended)


def _read_accounts(
    connection: Connection,
    reader: GatewayRowParser,
    sets: Mapping[str, GatewaySetSettings],
    groups: Mapping[str, Mapping[int, list[GatewayEntry]]],
) -> dict[str, tuple[str, GatewayEntry, dict[str, Any]]]:
    """Return the set, the `dr_gateways` row and the account's fields of each gateway that has an account."""
    if not (accounts := read_accounts(connection)):
        return {}
    parsed = next((groups[name] for name, each in sets.items() if each.table == DR_GATEWAYS_TABLE), None)
    if parsed is None:
        rows = [row for row in _iter_table_rows(connection, DR_GATEWAYS_TABLE) if row.get("gwid") in accounts]
        parsed = reader.parse_gateway_sets(DR_GATEWAYS_TABLE, rows)
    result = {}
    for entry in parsed.get(0, ()):
        if account := accounts.get(entry.name):
            result[entry.name] = account.set, entry, account.list_entry_fields(entry) | {"probing": entry.probing}
            if account.set and (account.set not in sets or sets[account.set].table):
                reason = f"{entry.name} is in no set, because there is no [gateways.{account.set}] with members"
                reader.warnings.append(GatewayRowProblem(DR_GATEWAYS_TABLE, entry.number, reason))
    return result


def describe_invalid_rows(url: str, config: Config) -> list[str]:
    """Return a message for each unusable or partly usable address, dialplan or gateway row.

    Settings that would write to a table of Kamailio are reported too.
    """

    def inspect_tables(connection: Connection) -> list[str]:
        kamailio = KamailioSchemaDetector(connection)
        skipped_rows: list[GatewayRowProblem] = []
        row_warnings = []
        if "address" in kamailio.existing_tables:
            skipped_rows += _address_row_errors(_iter_table_rows(connection, "address"))
        if "dialplan" in kamailio.existing_tables:
            skipped_rows += _dialplan_row_errors(_iter_table_rows(connection, "dialplan"))
        configured_tables = configured_gateway_tables(config)
        if configured_tables.has_tables or config.gateways:
            reader = _read_gateway_tables(connection, configured_tables, config).row_parser
            skipped_rows += reader.errors
            row_warnings = reader.warnings
        messages = [f"{table} {row} is ignored: {reason}" for table, row, reason in skipped_rows]
        messages += kamailio.conflicting_settings(config)
        return messages + [f"{table} {row}: {reason}" for table, row, reason in row_warnings]

    return read_database(url, inspect_tables)


def _address_row_errors(rows: Iterable[Row]) -> Iterator[GatewayRowProblem]:
    """Yield an error for each invalid `address` row."""
    for row in map(kamailio_rows.convert_address_row_to_opensips, rows):
        try:
            parse_address_row([read_text_column(row, column).encode() for column in ADDRESS_COLUMNS])
        except ValueError as error:
            yield GatewayRowProblem("address", row["id"], str(error))


def _dialplan_row_errors(rows: Iterable[Row]) -> Iterator[GatewayRowProblem]:
    """Yield an error for each invalid `dialplan` row."""
    for row in map(kamailio_rows.convert_dialplan, rows):
        try:
            parse_rule_row([read_text_column(row, column).encode() for column in DIALPLAN_TABLE_COLUMNS], 0)
        except ValueError as error:
            yield GatewayRowProblem("dialplan", row["id"], str(error))


def _iter_table_rows(connection: Connection, table: str) -> Iterator[Row]:
    """Yield all rows of a table as dicts, whichever columns the table has."""
    result = connection.execute(text(f"SELECT * FROM {table}"), execution_options={"yield_per": _FETCH_BATCH_ROWS})
    columns = tuple(result.keys())
    for row in result:
        yield dict(zip(columns, row, strict=True))
