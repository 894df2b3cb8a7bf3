"""The sql-only storage mode, which keeps no registrations in memory.

Each REGISTER is one SQL transaction, and each location lookup is one query. For a REGISTER, the
AoR's rows are loaded into a scratch location table in this process's memory. The normal registrar
processes the request on that table, and the changes are written back to the database. The rows stay
locked from the first read until the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection

from proxy.constants import reason_phrase
from proxy.errors import BadMessage, CorruptRecord
from proxy.limits.counters import ROWS_REJECTED_BY_DATABASE
from proxy.registrar.binding import Binding, LocationErrorCounts, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.history_events import RegistrationEventLogger, expiry_event
from proxy.registrar.opensips_fields import OpensipsColumnCache
from proxy.registrar.row_differences import CachedRowVersionsOfAor, compute_row_changes, make_cached_row_versions
from proxy.registrar.rows import COLUMN_WIDTHS, LocationRowReader, ascii_only_row, split_aor
from proxy.registrar.save import RegisterResult, Registrar
from proxy.shm.location_table import LocationTable
from proxy.sip.address import address_from_sockaddr
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri
from proxy.storage import statements
from proxy.storage.queries import QueryStatus, StorageQuery
from proxy.storage.schema import location_table
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.settings.registrar_rules import build_registrar_rules
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlSchemaMismatch, SqlStatementRejected, UnsupportedCharacters
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_set import DatabaseSet
from workers.storage.mirror import default_domain_for_location_rows, default_sip_domain, unix_time_to_record_version
from workers.storage.query_handlers import StorageQueryHandler
from workers.storage.row_writer import dialect_family, upsert_rows
from workers.system.clocks import wall_ms
from workers.tables.location import create_process_local_location_table
from workers.tables.users import DOMAIN_CACHED_TABLE_ID

_CONTACT_EXPIRY_SWEEP_INTERVAL_S: Final = 10.0
_MAX_DOMAINS_PER_LOOKUP: Final = 32
BindingRow = tuple[bytes, Binding, dict[str, Any]]


class SqlOnlyRegistrar:
    """The registrar and location lookup of sql-only mode, working directly on the database."""

    def __init__(
        self, process_context: ChildProcessContext, database_set: DatabaseSet, worker_query_handler: StorageQueryHandler
    ) -> None:
        self.process_context = process_context
        self.database_set = database_set
        self.worker_query_handler = worker_query_handler
        self.counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.matches_contacts_by_call_id = process_context.config.registrar.match_call_id
        self.location_table_for_current_aor: LocationTable = create_process_local_location_table(
            process_context.config, f"storage-{process_context.process_table_row}"
        )
        self.apply_settings()
        self.contacts_query = statements.select_user_contacts(for_update=False)
        self.contacts_query_with_row_lock = statements.select_user_contacts(for_update=True)
        self.time_converter_by_sql_dialect: dict[str, DatabaseClock] = {}
        # for the rows that were read last
        self.preserved_opensips_column_values = OpensipsColumnCache()
        self.next_expiry_sweep_at = 0.0

    def apply_settings(self) -> None:
        """Rebuild the registrar from the current configuration, at startup and after a reload."""
        self.domain, self.omitted_domain = (
            default_sip_domain(self.process_context),
            default_domain_for_location_rows(self.process_context),
        )
        rules = build_registrar_rules(self.process_context)
        event_logger = RegistrationEventLogger(self.process_context.log).log_change
        self.registrar = Registrar(
            self.location_table_for_current_aor, rules, HybridClock(), LocationErrorCounts(), event_logger
        )
        self.domains_generation = 0  # generation of the `domain` list in use

    def handle_register(self, query: StorageQuery) -> None:
        """Process a REGISTER in one SQL transaction, and send the worker the SIP response to use.

        `query` is the worker's message, which holds the REGISTER, its source address and its
        listener.
        """
        datagram, source, listener = (field or b"" for field in query.fields)
        self._refresh_domains()
        try:
            message = parse(datagram)
            aor = self.registrar.rules.domains.aor_key_for_uri(parse_uri(message.to_addr.uri))
            result = self._save_with_ascii_fallback(message, aor, source, listener)
        except DatabaseUnavailable:
            self.worker_query_handler.send_result(query, QueryStatus.UNAVAILABLE, [])
        except (SqlSchemaMismatch, BadMessage) as error:
            self.process_context.log.error("register failed", error=error)
            self.worker_query_handler.send_result(query, QueryStatus.FAILED, [])
        except SqlStatementRejected as error:
            self.counters.add(ROWS_REJECTED_BY_DATABASE)
            self.process_context.log.error("row refused", table=location_table.name, key=aor, error=error)
            self.worker_query_handler.send_result(query, QueryStatus.ANSWERED, [[b"500", reason_phrase(500), b""]])
        else:
            row: list[bytes | None] = [b"%d" % result.status, result.reason, result.headers]
            self.worker_query_handler.send_result(query, QueryStatus.ANSWERED, [row])

    def _refresh_domains(self) -> None:
        """Reload the registrar's local domains from the shared-memory copy of the `domain` table,
        if that has changed.
        """
        access_tables = self.process_context.tables.access_control_tables
        if (
            access_tables is None
            or access_tables.domain_and_address_rows.table_version(DOMAIN_CACHED_TABLE_ID) == self.domains_generation
        ):
            return
        domain_rows = access_tables.domain_and_address_rows.read_rows(DOMAIN_CACHED_TABLE_ID)
        if domain_rows is not None:
            self.domains_generation, rows = domain_rows
            self.registrar.rules.domains.load_rows(rows)

    def _save_with_ascii_fallback(self, message: Message, aor: bytes, source: bytes, listener: bytes) -> RegisterResult:
        """Process a REGISTER in one SQL transaction and return the registrar's result.

        If the database rejects the rows, they are written again with non-ASCII characters escaped.
        """
        save = partial(self._save, message=message, aor=aor, source=source, listener=listener)
        try:
            return self.database_set.run_in_transaction(save)
        except SqlSchemaMismatch:
            raise
        except SqlStatementRejected:
            return self.database_set.run_in_transaction(partial(save, ascii_only=True))

    def _save(
        self,
        connection: Connection,
        message: Message,
        aor: bytes,
        source: bytes,
        listener: bytes,
        ascii_only: bool = False,
    ) -> RegisterResult:
        stored, known_rows = self._lock_bindings(connection, aor)
        self._store_in_table_for_current_aor(aor, stored)
        now_ms = wall_ms()
        result = self.registrar.save(message, address_from_sockaddr(source), listener, now_ms)
        payload, _ = self.location_table_for_current_aor.read_with_cas_token(aor)
        self._store_in_table_for_current_aor(aor, [])
        if result.is_record_changed:
            bindings = decode_bindings(payload) if payload is not None else []
            self._write_changes(connection, aor, known_rows, bindings, ascii_only)
        return result

    def _read_rows_of_user(self, connection: Connection, aor: bytes, lock_rows: bool) -> Iterator[BindingRow]:
        """Yield the bindings that have the user name of `aor` in any domain, each with its AoR and its row."""
        user, _ = split_aor(aor)
        username = user.decode("utf-8", "replace")[: COLUMN_WIDTHS["username"]]
        query = self.contacts_query_with_row_lock if lock_rows else self.contacts_query
        reader = LocationRowReader(
            self.domain, self._get_time_converter(connection).to_unix_time, not self.omitted_domain
        )
        for result_row in connection.execute(query, {"username": username}).all():
            row = dict(result_row._mapping)
            key, binding = reader.read_binding(row)
            binding.replication_version = binding.replication_version or unix_time_to_record_version(
                binding.modified_at
            )
            yield key, binding, row

    def _lock_bindings(self, connection: Connection, aor: bytes) -> tuple[list[Binding], CachedRowVersionsOfAor]:
        bindings, versions = [], {}
        self.preserved_opensips_column_values = OpensipsColumnCache()
        for key, binding, row in self._read_rows_of_user(connection, aor, lock_rows=True):
            if key == aor:
                bindings.append(binding)
                versions[int(row["contact_id"])] = binding.replication_version
                self.preserved_opensips_column_values.cache_opensips_only_columns(aor, row)
        return bindings, make_cached_row_versions(versions.items())

    def _store_in_table_for_current_aor(self, aor: bytes, bindings: list[Binding]) -> None:
        commit_bindings(
            self.location_table_for_current_aor,
            aor,
            self.location_table_for_current_aor.read_with_cas_token(aor)[1],
            bindings,
        )

    def _write_changes(
        self,
        connection: Connection,
        aor: bytes,
        stored_rows: CachedRowVersionsOfAor,
        bindings: list[Binding],
        ascii_only: bool,
    ) -> None:
        as_time = self._get_time_converter(connection).to_datetime_string
        change = compute_row_changes(
            aor, stored_rows, bindings, as_time, self.matches_contacts_by_call_id, self.omitted_domain
        )
        if change is None:
            return
        self.preserved_opensips_column_values.restore_rows(aor, change.rows_to_write)
        if change.rows_to_delete:
            deletions = [
                {"identity": identity, "known": f"{version:016x}"}
                for identity, version in change.rows_to_delete.items()
            ]
            kind = dialect_family(connection.dialect)
            connection.execute(statements.delete_row_unless_newer(statements.LOCATION_VERSION_COLUMN, kind), deletions)
        if change.rows_to_write:
            rows = [ascii_only_row(row) for row in change.rows_to_write] if ascii_only else change.rows_to_write
            upsert_rows(connection, statements.LOCATION_VERSION_COLUMN, rows)

    def remove_bindings(self, aor: bytes, is_selected: Callable[[Binding], bool], now_ms: int) -> bool:
        """Delete the rows of an AoR's selected live bindings; return False if there is none."""

        def remove(connection: Connection) -> bool:
            stored, known_rows = self._lock_bindings(connection, aor)
            remaining = [each for each in stored if not (each.is_live(now_ms // 1_000) and is_selected(each))]
            self._write_changes(connection, aor, known_rows, remaining, False)
            return len(remaining) < len(stored)

        return self.database_set.run_in_transaction(remove)

    def handle_location_lookup(self, query: StorageQuery) -> None:
        """Send the worker an AoR's location record, then those of the same user name in other domains."""
        aor = query.fields[0] or b""
        try:
            found: dict[bytes, list[Binding]] = {aor: []}
            for key, binding, _ in self.database_set.run_in_transaction(
                lambda connection: list(self._read_rows_of_user(connection, aor, lock_rows=False)), writes=False
            ):
                if key in found or len(found) < _MAX_DOMAINS_PER_LOOKUP:
                    found.setdefault(key, []).append(binding)
            own = found.pop(aor)
            rows: list[list[bytes | None]] = [[encode_bindings(own) if own else None]] if own or found else []
            rows += [[encode_bindings(bindings), key] for key, bindings in found.items()]
        except DatabaseUnavailable:
            self.worker_query_handler.send_result(query, QueryStatus.UNAVAILABLE, [])
        # a caller can dial such characters, but no row can contain them
        except UnsupportedCharacters:
            self.worker_query_handler.send_result(query, QueryStatus.ANSWERED, [])
        except (SqlStatementRejected, CorruptRecord) as error:
            self.process_context.log.error("lookup failed", error=error)
            self.worker_query_handler.send_result(query, QueryStatus.FAILED, [])
        else:
            self.worker_query_handler.send_result(query, QueryStatus.ANSWERED, rows)

    def delete_expired_contacts(self, now: float) -> None:
        """Delete expired rows periodically. Any number of servers may do this concurrently."""
        if now < self.next_expiry_sweep_at:
            return
        self.next_expiry_sweep_at = now + _CONTACT_EXPIRY_SWEEP_INTERVAL_S
        try:
            for aor, binding in self.database_set.run_in_transaction(self._delete_expired):
                self.process_context.log.add_to_event_history(expiry_event(aor, binding))
        except (DatabaseUnavailable, SqlStatementRejected) as error:
            self.process_context.log.debug("expired rows not deleted", error=error)

    def _delete_expired(self, connection: Connection) -> list[tuple[bytes, Binding]]:
        clock = self._get_time_converter(connection)
        now = clock.fetch_server_time(connection)
        reader = LocationRowReader(self.domain, clock.to_unix_time, not self.omitted_domain)
        expired_rows = connection.execute(statements.select_expired_contacts(), {"now": now}).all()
        delete = statements.build_delete_for_expired_contact()
        return [  # skip rows that were just refreshed, or deleted by another server
            reader.read_binding(dict(row._mapping))
            for row in expired_rows
            if connection.execute(delete, {"identity": row.contact_id, "now": now}).rowcount
        ]

    def _get_time_converter(self, connection: Connection) -> DatabaseClock:
        """Return the converter between Unix time and DATETIME for a connection's SQL dialect.

        There is one per dialect, because the configured databases may be of different types.
        """
        name = connection.dialect.name
        if name not in self.time_converter_by_sql_dialect:
            clock = DatabaseClock(connection.dialect)
            clock.fetch_server_time(connection)
            self.time_converter_by_sql_dialect[name] = clock
        return self.time_converter_by_sql_dialect[name]
