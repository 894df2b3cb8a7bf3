"""The sql-only mode: each REGISTER is one transaction and each lookup one query.

The AoR's rows are loaded into a private table, the normal registrar processes the request, and the
difference is written back. The rows stay locked from the first read until the commit.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from sqlalchemy import Connection

from proxy.constants import reason_phrase
from proxy.errors import BadMessage, CorruptRecord
from proxy.limits.counters import STORAGE_ROWS_REFUSED
from proxy.registrar.binding import Binding, Faults, decode, encode
from proxy.registrar.commit import commit_bindings
from proxy.registrar.history_events import Witness, expired
from proxy.registrar.opensips_fields import KeptParts
from proxy.registrar.row_differences import KnownRows, difference, known_of
from proxy.registrar.rows import WIDTHS, RowReader, plain_row, split_aor
from proxy.registrar.save import RegisterResult, Registrar
from proxy.shm.location_table import LocationTable
from proxy.sip.address import address_from
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri
from proxy.storage import statements
from proxy.storage.queries import Status, StorageQuery
from proxy.storage.schema import location
from proxy.versions.hlc import HybridClock
from workers.runtime.child import Child
from workers.settings.registrar_rules import rules_of
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadSchema, BadStatement, UnknownLetters
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_set import DatabaseSet
from workers.storage.mirror import default_domain, home_left_out, version_at
from workers.storage.query_handlers import QueryHandler
from workers.storage.row_writer import RowWriter, kind_of
from workers.system.clocks import wall_ms
from workers.tables.location import private_location
from workers.tables.users import DOMAINS

SWEEP_S: Final = 10.0


class SqlOnly:
    """The registrar and location lookup of sql-only mode, working directly on the database."""

    def __init__(self, child: Child, stores: DatabaseSet, answerer: QueryHandler) -> None:
        self.child = child
        self.stores = stores
        self.answerer = answerer
        self.counters = child.tables.slots.counters(child.slot)
        self.by_call_id = child.config.registrar.match_call_id
        self.table: LocationTable = private_location(child.config, f"storage-{child.slot}")
        self.begin_anew()
        self.select = statements.of_aor(lock=False)
        self.select_locked = statements.of_aor(lock=True)
        self.writers: dict[str, RowWriter] = {}
        self.clocks: dict[str, DatabaseClock] = {}
        self.kept = KeptParts()  # for the rows that were read last
        self.sweep_at = 0.0

    def begin_anew(self) -> None:
        """Rebuild the registrar from the current configuration, at startup and after a reload."""
        self.domain, self.home = default_domain(self.child), home_left_out(self.child)
        rules, witness = rules_of(self.child), Witness(self.child.log).tell
        self.registrar = Registrar(self.table, rules, HybridClock(), Faults(), witness)
        self.domains_seen = 0  # generation of the `domain` list in use

    def register(self, question: StorageQuery) -> None:
        """Process a REGISTER in one transaction and send the result to the worker."""
        datagram, source, listener = (field or b"" for field in question.fields)
        self._use_domains()
        try:
            message = parse(datagram)
            aor = self.registrar.rules.domains.aor(parse_uri(message.to_addr.uri))
            result = self._saved(message, aor, source, listener)
        except Unavailable:
            self.answerer.send(question, Status.UNAVAILABLE, [])
        except (BadSchema, BadMessage) as error:
            self.child.log.error("register failed", error=error)
            self.answerer.send(question, Status.FAILED, [])
        except BadStatement as error:
            self.counters.add(STORAGE_ROWS_REFUSED)
            self.child.log.error("row refused", table=location.name, key=aor, error=error)
            self.answerer.send(question, Status.ANSWERED, [[b"500", reason_phrase(500), b""]])
        else:
            row: list[bytes | None] = [b"%d" % result.status, result.reason, result.headers]
            self.answerer.send(question, Status.ANSWERED, [row])

    def _use_domains(self) -> None:
        """Update the registrar's domains from the `domain` list that the workers use."""
        access = self.child.tables.access
        if access is None or access.lists.generation(DOMAINS) == self.domains_seen:
            return
        found = access.lists.read(DOMAINS)
        if found is not None:
            self.domains_seen, rows = found
            self.registrar.rules.domains.replace(rows)

    def _saved(
        self, message: Message, aor: bytes, source: bytes, listener: bytes
    ) -> RegisterResult:
        """Save a registration, retrying in ASCII if the database rejects it."""
        save = partial(self._save, message=message, aor=aor, source=source, listener=listener)
        try:
            return self.stores.transaction(save)
        except BadSchema:
            raise
        except BadStatement:
            return self.stores.transaction(partial(save, plainly=True))

    def _save(
        self,
        connection: Connection,
        message: Message,
        aor: bytes,
        source: bytes,
        listener: bytes,
        plainly: bool = False,
    ) -> RegisterResult:
        stored, known = self._read(connection, aor, locked=True)
        self._put(aor, stored)
        now_ms = wall_ms()
        result = self.registrar.save(message, address_from(source), listener, now_ms)
        payload, _ = self.table.snapshot(aor)
        self._put(aor, [])
        if result.changed:
            bindings = decode(payload) if payload is not None else []
            self._write(connection, aor, known, bindings, plainly)
        return result

    def _read(
        self, connection: Connection, aor: bytes, locked: bool
    ) -> tuple[list[Binding], KnownRows]:
        user, _ = split_aor(aor)
        username = user.decode("utf-8", "replace")[: WIDTHS["username"]]
        chosen = self.select_locked if locked else self.select
        reader = RowReader(self.domain, self._clock_of(connection).as_seconds, not self.home)
        bindings, versions = [], {}
        self.kept = KeptParts()
        for found in connection.execute(chosen, {"username": username}).all():
            row = dict(found._mapping)
            key, binding = reader.binding(row)
            if key == aor:
                binding.version = binding.version or version_at(binding.modified)
                bindings.append(binding)
                versions[int(row["contact_id"])] = binding.version
                self.kept.note(aor, row)
        return bindings, known_of(versions.items())

    def _put(self, aor: bytes, bindings: list[Binding]) -> None:
        commit_bindings(self.table, aor, self.table.snapshot(aor)[1], bindings)

    def _write(
        self,
        connection: Connection,
        aor: bytes,
        known: KnownRows,
        bindings: list[Binding],
        plainly: bool,
    ) -> None:
        as_time = self._clock_of(connection).as_time
        change = difference(aor, known, bindings, as_time, self.by_call_id, self.home)
        if change is None:
            return
        self.kept.restore(aor, change.rows)
        if change.deleted:
            gone = [
                {"identity": identity, "known": f"{version:016x}"}
                for identity, version in change.deleted.items()
            ]
            kind = kind_of(connection.dialect)
            connection.execute(statements.delete_known(statements.LOCATION, kind), gone)
        if change.rows:
            dialect = connection.dialect
            if dialect.name not in self.writers:
                self.writers[dialect.name] = RowWriter(statements.LOCATION, dialect)
            rows = [plain_row(row) for row in change.rows] if plainly else change.rows
            self.writers[dialect.name].write(connection, rows)

    def lookup(self, question: StorageQuery) -> None:
        """Send the worker an AoR's bindings, encoded as a location table record."""
        aor = question.fields[0] or b""
        try:
            bindings, _ = self.stores.transaction(
                lambda connection: self._read(connection, aor, locked=False)
            )
            rows: list[list[bytes | None]] = [[encode(bindings)]] if bindings else []
        except Unavailable:
            self.answerer.send(question, Status.UNAVAILABLE, [])
        except UnknownLetters:  # a caller can dial such characters, but no row can contain them
            self.answerer.send(question, Status.ANSWERED, [])
        except (BadStatement, CorruptRecord) as error:
            self.child.log.error("lookup failed", error=error)
            self.answerer.send(question, Status.FAILED, [])
        else:
            self.answerer.send(question, Status.ANSWERED, rows)

    def sweep(self, now: float) -> None:
        """Delete expired rows periodically. Any number of servers may do this concurrently."""
        if now < self.sweep_at:
            return
        self.sweep_at = now + SWEEP_S
        try:
            for aor, binding in self.stores.transaction(self._delete_run_out):
                self.child.log.keep(expired(aor, binding))
        except (Unavailable, BadStatement) as error:
            self.child.log.debug("expired rows not deleted", error=error)

    def _delete_run_out(self, connection: Connection) -> list[tuple[bytes, Binding]]:
        clock = self._clock_of(connection)
        now = clock.read(connection)
        reader = RowReader(self.domain, clock.as_seconds, not self.home)
        found = connection.execute(statements.run_out(), {"now": now}).all()
        delete = statements.delete_run_out()
        return [  # skip rows that were just refreshed, or deleted by another server
            reader.binding(dict(row._mapping))
            for row in found
            if connection.execute(delete, {"identity": row.contact_id, "now": now}).rowcount
        ]

    def _clock_of(self, connection: Connection) -> DatabaseClock:
        """Return the clock for a connection's dialect. The URL list may mix dialects."""
        name = connection.dialect.name
        if name not in self.clocks:
            clock = DatabaseClock(connection.dialect)
            clock.read(connection)
            self.clocks[name] = clock
        return self.clocks[name]
