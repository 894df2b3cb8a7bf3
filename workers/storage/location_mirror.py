"""Mirrors the registrations to the `location` table of one database."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import Connection, inspect, select
from sqlalchemy.exc import NoSuchTableError, SQLAlchemyError

from proxy.errors import CorruptRecord, ShmError, TableFull
from proxy.registrar.binding import Binding, decode, encode
from proxy.registrar.commit import commit_bindings, commit_record
from proxy.registrar.contact_id import former_id
from proxy.registrar.layout import REMOVED
from proxy.registrar.opensips_fields import KeptParts
from proxy.registrar.record import binding_count
from proxy.registrar.replica import BindingsCodec
from proxy.registrar.row_differences import (
    IN_DOUBT,
    NOTHING,
    Difference,
    difference,
    is_removed_by,
    known_of,
    merge_loaded,
)
from proxy.registrar.row_refreshes import rest_of, sort_out
from proxy.registrar.rows import (
    WIDTHS,
    Row,
    RowReader,
    identities,
    plain_row,
    split_aor,
    version_of,
)
from proxy.registrar.tombstones import name_of, stands_for_all
from proxy.shm.table_ids import LOCATION
from proxy.storage import schema, statements
from proxy.storage.rejected_writes import mark_of
from workers.runtime.child import Child
from workers.storage.database import BadSchema, BadStatement, Database
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_errors import Fault, fault_of, sentence
from workers.storage.mirror import (
    CommitGroup,
    Mirror,
    NotAsKnown,
    default_domain,
    home_left_out,
    version_at,
)
from workers.storage.row_writer import DELETED, Refresher, kind_of, parts

CODEC: Final = BindingsCodec()
WRONG_CLOCK_S: Final = 60  # tombstones further in the future are ignored
DISTRUST_S: Final = 15.0  # how long whole rows are written after another writer was detected
CLOCK_LEAD_S: Final = 86_400  # a row further in the future comes from a wrong clock
Loaded = tuple[int, int, Binding]  # row id, version and binding
UNDER_WAY_S: Final = 30  # a tombstone is timestamped before its commit makes it visible
TIDY_S: Final = 60
RETRY_S: Final = 60.0

Tombstone = tuple[bytes, Binding]  # AoR and removed binding


class Removals:
    """The tombstones of removed contacts in one database, if it can hold that table.

    A node that was disconnected or stopped may still have a contact in memory that another node has
    since removed, perhaps with an update that no other node has seen. The tombstone tells it that
    the contact is gone. Tombstones are kept for as long as the removed contact could have lived.
    """

    def __init__(self, child: Child, database: Database, clock: DatabaseClock) -> None:
        self.child, self.database, self.clock = child, database, clock
        self.is_usable = False
        kind = kind_of(database.engine.dialect)
        self._note = statements.note_removal(kind)
        self._read_until = 0  # in database time
        self._tidy_at = 0
        self._retry_at = 0.0
        self._reason = ""  # why the table is unusable
        self._seen: set[tuple[int, int]] = set()

    def prepare(self) -> None:
        """Find or create the tombstone table. On failure, mirroring continues without it."""
        self._read_until = 0
        self._seen.clear()
        try:
            with self.database.engine.begin() as connection:
                _make_table(connection)
        except SQLAlchemyError as error:
            self._give_up(sentence(error))
        else:
            self.is_usable = True
            self._reason = ""

    def _give_up(self, reason: str) -> None:
        self.is_usable = False
        self._retry_at = time.monotonic() + RETRY_S
        if reason != self._reason:
            self._reason = reason
            self.child.log.warning(
                "cannot share deleted registrations", reason=reason, remedy="sipherd db upgrade"
            )

    def write(self, connection: Connection, removed: list[Tombstone]) -> None:
        """Write tombstones in the transaction that deletes their `location` rows."""
        if removed and self.is_usable:
            try:
                self._write(connection, removed)
            except SQLAlchemyError as error:
                if fault_of(error) is not Fault.SCHEMA:
                    raise
                self._give_up(sentence(error))

    def _write(self, connection: Connection, removed: list[Tombstone]) -> None:
        now = self.clock.read(connection)
        rows: list[dict[str, Any]] = [
            {
                "id": former_id(aor, name_of(tombstone)),
                "aor": aor,
                "record": encode([tombstone]),
                "version": tombstone.version,
                "noted_at": now,
            }
            for aor, tombstone in removed
        ]
        connection.execute(self._note, sorted(rows, key=itemgetter("id")))

    def news(self) -> list[tuple[bytes, bytes]]:
        """Return the tombstones written since the last call, as (AoR, record) pairs."""
        if not self.is_usable and time.monotonic() >= self._retry_at:
            self.prepare()
        if not self.is_usable:
            return []
        try:
            now, rows = self.database.transaction(self._read)
        except BadStatement as error:
            self._give_up(str(error))
            return []
        found = [row for row in rows if (row.id, row.version) not in self._seen]
        self._seen = {(row.id, row.version) for row in rows}
        self._read_until = now
        return [(bytes(row.aor), bytes(row.record)) for row in found]

    def _read(self, connection: Connection) -> tuple[int, Any]:
        now = self.clock.read(connection)
        if now >= self._tidy_at:
            before = now - self.child.config.longest_registration
            connection.execute(statements.drop_notes(), {"before": before})
            self._tidy_at = now + TIDY_S
        since = max(self._read_until - UNDER_WAY_S, 0)
        return now, connection.execute(statements.noted_removals(), {"since": since}).all()


def _make_table(connection: Connection) -> None:
    if not inspect(connection).has_table(schema.removed.name):
        schema.removed.create(connection)
    connection.execute(select(schema.removed.c.id).limit(1)).all()


class LocationMirror(Mirror):
    """The mirror of the location table in one SQL database."""

    rows = statements.LOCATION
    page_rows = statements.PAGE

    def __init__(self, child: Child, database: Database) -> None:
        super().__init__(child, database, LOCATION, child.tables.location)
        self.by_call_id = child.config.registrar.match_call_id
        self.node = child.config.node.id
        self.clock = DatabaseClock(database.engine.dialect)
        self.go_by_domains()
        replicated = child.config.replicates("location")
        # With replication, a loaded row must not get a version that beats a peer's later change.
        self.clock_lead_s = 0 if replicated else CLOCK_LEAD_S
        self.refresh_at = 0.0  # until then, whole rows are written instead of refreshes
        self._refresher = Refresher(database.engine.dialect)
        self.removals = Removals(child, database, self.clock)
        self.finds_users = False  # whether `username` has an index
        self.no_room = 0  # rows that did not fit into the in-memory table
        self.kept = KeptParts()
        self.started = version_at(int(child.tables.slots.row(0).started_at))

    def go_by_domains(self) -> None:
        """Update from the configuration which domain is omitted from rows."""
        self.home = home_left_out(self.child)
        self.reader = RowReader(default_domain(self.child), self.clock.as_seconds, not self.home)

    def begin_anew(self) -> None:
        """Apply a reload, rewriting the affected rows if the omitted domain has changed."""
        before = self.home
        self.go_by_domains()
        if self.home != before:
            concerned = [key for key in self.known if split_aor(key)[1] in (before, self.home)]
            for key in concerned:
                self.known[key] = self.known[key]._replace(rest=IN_DOUBT)
            self.note(concerned)

    def difference(self, key: bytes, payload: bytes | None) -> Difference | None:
        """Return the row changes for an AoR, or None. Each binding except a tombstone is a row."""
        try:
            stored = [] if payload is None else decode(payload)
            if self.left and stored:
                stored = self._without_gone(key, stored)
        except CorruptRecord:
            return None
        known, as_time = self.known.get(key), self.clock.as_time
        found = difference(key, known, stored, as_time, self.by_call_id, self.home)
        if found is None:
            return None
        self.kept.restore(key, found.rows)
        if found.known is None or payload is None or not found.known.rows:
            self.kept.forget(key)
            return found
        return found._replace(known=found.known._replace(rest=rest_of(payload)))

    def _without_gone(self, key: bytes, stored: list[Binding]) -> list[Binding]:
        """Drop the contacts that another writer deleted since this node's clean shutdown."""
        rows = self.known.get(key, NOTHING).versions
        name = split_aor(key)[0] if self.home else key
        while True:
            there = [
                binding
                for identity, binding in zip(
                    identities(name, stored, self.by_call_id), stored, strict=True
                )
                if binding.version >= self.left
                or binding.flags & REMOVED
                or identity in rows
                or binding.version in rows.values()
            ]
            payload, stamp = self.table.snapshot(key)
            if len(there) == len(stored) or payload is None:
                return there
            if stored == decode(payload) and commit_bindings(self.table, key, stamp, there):
                return there
            stored = decode(payload)

    def group_of(self, keys: list[bytes]) -> CommitGroup:
        """Build a write batch that separates plain refreshes from whole-row writes."""
        if time.monotonic() < self.refresh_at:
            return super().group_of(keys)
        refreshed, known, others = sort_out(
            keys, self.table, self.known, self.node, self.clock.as_time
        )
        group = CommitGroup()
        group.refreshed = refreshed
        group.known.update(known)
        for key, payload in others:
            self.add_to(group, key, payload)
        return group

    def execute(self, connection: Connection, group: CommitGroup) -> None:
        """Write a batch, starting with the refreshes, which are all that most batches have."""
        if group.refreshed and not self._refresher.write(connection, group.refreshed):
            self.refresh_at = time.monotonic() + DISTRUST_S
            raise NotAsKnown
        if group.removed:
            self._delete_unknown(connection, group.removed)
            self.removals.write(connection, group.removed)
        super().execute(connection, group)

    def _delete_unknown(self, connection: Connection, removed: list[Tombstone]) -> None:
        """Delete rows that another node wrote for removed contacts, if their ids are unknown."""
        vague = [(key, each) for key, each in removed if each.reg_id or stands_for_all(each)]
        if not vague or not self.finds_users:
            return
        names = {
            split_aor(key)[0].decode("utf-8", "replace")[: WIDTHS["username"]] for key, _ in vague
        }
        gone = []
        for found in connection.execute(statements.of_users(names)).all():
            row = dict(found._mapping)
            aor, binding = self.reader.binding(row)
            for key, each in vague:
                if key == aor and is_removed_by(each, binding):
                    known = self._digits(each.version)
                    gone.append({"identity": row["contact_id"], "known": known})
        for some in parts(gone, DELETED):
            connection.execute(self._delete, some)

    def _write(self, keys: list[bytes]) -> None:
        with suppress(NotAsKnown):
            super()._write(keys)
            return
        super()._write(keys)

    def refuse_piece(self, key: bytes, piece: CommitGroup, error: BadStatement) -> None:
        """Handle a rejected write and record it, so that the waiting REGISTER fails."""
        super().refuse_piece(key, piece, error)
        versions = [version_of(row["kv_store"]) for row in piece.rows]
        versions += [tombstone.version for _, tombstone in piece.removed]
        self.refused.update(mark_of(key, version) for version in versions)

    def replaced(self, group: CommitGroup) -> dict[int, Row]:
        """Map the id of each row being deleted to the new row for the same contact.

        The rows are compared by content, because OpenSIPS assigns ids differently.
        """
        if not group.rows or not group.deleted:
            return {}
        statement = statements.of_numbers(each["identity"] for each in group.deleted)
        new = [(self.reader.binding(row)[1], row) for row in group.rows]
        old = [dict(row._mapping) for row in self.database.fetch(statement)]
        return {
            each["contact_id"]: row
            for each in old
            for binding, row in new
            if self._same(binding, self.reader.binding(each)[1])
        }

    def plain_row(self, row: Row) -> Row:
        """Return the row with its text escaped to ASCII."""
        return plain_row(row)

    def compare(self) -> int:
        """Compare the table with the database, after inspecting it and preparing the tombstones."""
        try:
            self.finds_users = self.database.transaction(self._look)
        except BadStatement as error:
            raise self.unusable(BadSchema(str(error))) from None
        self.child.beat()
        self.removals.prepare()
        self.child.beat()
        self.no_room = 0
        return super().compare()

    def look_again(self) -> None:
        """Start a rescan and reset the count of rows that did not fit."""
        self.no_room = 0
        super().look_again()

    def all_read(self) -> None:
        """Log how many rows did not fit into the in-memory location table."""
        if self.no_room:
            room = {"rows": self.no_room, "capacity": self.table.capacity}
            self.child.log.error("row not loaded", reason="location table full", **room)

    def _look(self, connection: Connection) -> bool:
        """Detect the time zone that rows use. Return True if `username` has an index."""
        self.clock.read(connection)
        try:
            indexes = inspect(connection).get_indexes(schema.location.name)
        except NoSuchTableError:
            return False  # reading the rows will report the missing table
        self.clock.is_local = connection.execute(statements.of_others()).first() is not None
        return any(index["column_names"][:1] == ["username"] for index in indexes)

    def hear(self) -> None:
        """Remove contacts that other nodes have removed, unless they re-registered since."""
        latest = version_at(int(time.time()) + WRONG_CLOCK_S)
        for key, record in self.removals.news():
            if CODEC.sound(record) and CODEC.newest(record) < latest:
                with suppress(ShmError):
                    self._remove(key, record)

    def _remove(self, key: bytes, record: bytes) -> None:
        while True:
            payload, stamp = self.table.snapshot(key)
            if payload is None:
                return
            merged = CODEC.merge(payload, record)
            if merged is payload or commit_record(self.table, key, stamp, merged):
                return

    def take_over(self, rows: list[Row]) -> int:
        """Merge loaded rows into each AoR's record. Return the number of changed records."""
        if rows and isinstance(rows[0]["expires"], datetime):  # OpenSIPS 2.2, version 1011
            raise self.unusable(
                BadSchema("location.expires is a date column: run `sipherd db check`")
            )
        found: dict[bytes, list[Loaded]] = {}
        for row in rows:
            key, binding = self.reader.binding(row)
            self.kept.note(key, row)
            binding.version = binding.version or self._version_of_others(key, binding)
            binding.origin = binding.origin or self.node
            found.setdefault(key, []).append((int(row["contact_id"]), binding.version, binding))
        return sum(self._take_over_one(key, loaded) for key, loaded in found.items())

    def _version_of_others(self, key: bytes, binding: Binding) -> int:
        """Return the version for a row that OpenSIPS wrote, above any from before this start.

        Only one of the two servers runs at a time, and OpenSIPS may use another time zone.
        """
        version = version_at(binding.modified) or 1
        payload = self.table.snapshot(key)[0]
        stored = [] if payload is None or binding_count(payload) < 0 else decode(payload)
        for each in stored:
            if self._same(each, binding) and version != each.version < self.started:
                return max(version, self.started)
        return version

    def _take_over_one(self, key: bytes, loaded: list[Loaded]) -> bool:
        """Merge one AoR's rows into its record. Return True if the record changed.

        Rows that the table cannot hold are not recorded as known, so that they are not deleted.
        """
        before = self.known.get(key, NOTHING)
        rows = before.versions
        if all(rows.get(identity) == version for identity, version, _ in loaded):
            return False
        now = int(time.time())
        highest = version_at(now + self.clock_lead_s)
        bindings = [binding for _, _, binding in loaded]
        for binding in bindings:
            binding.version = min(binding.version, highest)
        try:
            changed = self._merge(key, bindings, now)
        except TableFull:
            self.no_room += len(loaded)
            return False
        except (CorruptRecord, ShmError) as error:
            self.refuse("row not loaded", key, error)
            return False
        rows.update({identity: version for identity, version, _ in loaded})
        self.known[key] = known_of(rows.items(), told=before.told)
        self.pending[key] = None  # the in-memory record may be newer
        return changed

    def _merge(self, key: bytes, loaded: list[Binding], now: int) -> bool:
        while True:
            payload, stamp = self.table.snapshot(key)
            stored = [] if payload is None or binding_count(payload) < 0 else decode(payload)
            merged = merge_loaded(stored, loaded, now, self._same)
            if merged is None:
                return False
            if commit_bindings(self.table, key, stamp, merged):
                return True

    def _same(self, one: Binding, other: Binding) -> bool:
        if self.by_call_id and one.call_id != other.call_id and not one.flags & REMOVED:
            return False
        return name_of(one) == name_of(other)
