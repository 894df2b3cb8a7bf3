"""Loads the gateway, route and media relay tables and publishes them to all processes.

Loading runs in its own thread with its own connection, because 100,000 rules take seconds and
registrations must not wait. The previous snapshot stays in effect until the next is complete, even
while the database is down.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Connection, inspect, text

from proxy.errors import ShmError
from proxy.features.auth.address_groups import entry_of
from proxy.features.policy_tools.dialplan import COLUMNS as DIALPLAN
from proxy.features.policy_tools.dialplan import rule_of
from proxy.gateways.gateway import GatewayEntry
from proxy.gateways.route_table import RouteBook
from proxy.gateways.routes import Carrier
from proxy.shm.arena import Arena
from proxy.storage.queries import StorageQuery
from workers.runtime.child import Child, Commit
from workers.runtime.gateways import ROUTING, book_file
from workers.runtime.media_relays import PUBLISHED
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadStatement, Database
from workers.storage.gateway_rows import Listeners, Reader, Row, RowMistake, words
from workers.storage.setup import with_database

ADDRESS: Final = ("grp", "ip", "mask", "port", "proto", "pattern", "context_info")
AGAIN_S: Final = 5.0
ADDED_S: Final = 5.0  # how long a reload waits for the tables that it adds
ROWS_AT_ONCE: Final = 1_000
TOLD: Final = 20  # row errors that are logged individually
KEPT: Final = 2  # a process that has just read the generation may still open the previous snapshot


class Described(NamedTuple):
    """The gateway and media relay tables that a configuration uses."""

    sets: Mapping[str, GatewaySetSettings]
    has_engines: bool  # whether the `rtpengine` table is used

    @property
    def is_any(self) -> bool:
        """True if at least one table has to be loaded."""
        return self.has_engines or any(each.table for each in self.sets.values())


def described_in(config: Config) -> Described:
    """Return the gateway and media relay tables that a configuration uses."""
    return Described(config.gateways, config.media.table != "")


class GatewayTables:
    """Loads the gateway tables on a configuration change or a command, retrying on outages."""

    def __init__(self, child: Child, databases: Sequence[Database]) -> None:
        self._child = child
        # owned by the main loop; used only to check whether they are allowed
        self._databases = databases
        self._table = child.tables.gateways
        self._sets: Mapping[str, GatewaySetSettings] | None = None
        self._offered: Mapping[str, GatewaySetSettings] | None = None
        self._coming: Described | None = None  # includes the tables that a pending reload adds
        self._coming_until = 0.0
        self._was_read: Described | None = None
        self._again_at = 0.0
        self._thread: threading.Thread | None = None
        self._wanted = False
        # snapshots kept open so that other processes can open them
        self._books: list[RouteBook] = []
        self._table.note_reading(False)  # any previous loader has exited
        self._begin()

    def _begin(self) -> None:
        """Publish the last snapshot on disk, because the database may be down at startup."""
        folder: Path = self._child.config.node.runtime_dir
        found = sorted(filter(None, map(number_of, folder.glob("gateways-*.book"))))
        for generation in reversed(found):
            with suppress(ShmError):  # incomplete after a crash or power failure
                self._books.append(RouteBook(Arena.own(str(book_file(folder, generation)))))
                self._table.publish(generation)
                return

    def ask(self, _question: StorageQuery) -> None:
        """Schedule a reload of the tables, as requested by a management command."""
        self._wanted = True

    def look(self, now: float) -> None:
        """Start the loader thread if a load is due and none is running."""
        described = described_in(self._child.config)
        if described.sets is not self._sets:
            self._sets = described.sets
            self._wanted |= described.is_any
        if not self._wanted or now < self._again_at:
            return
        if self._thread is None or not self._thread.is_alive():
            self._wanted = False
            self._table.note_reading(True)
            args = (self._coming or described,)
            self._thread = threading.Thread(target=self._read, args=args, daemon=True)
            self._thread.start()

    def prepare(self, child: Child) -> Commit | None:
        """Load the tables that a reload adds before it takes effect, as calls may need them.

        Return None while the load is running, until `ADDED_S` has passed; then return the commit
        function.
        """
        now = time.monotonic()
        held, offered = described_in(self._child.config), described_in(child.config)
        if offered.sets is not self._offered:
            self._offered, self._coming_until = offered.sets, now + ADDED_S
            added = {
                title: each
                for title, each in offered.sets.items()
                if is_new(each, held.sets.get(title))
            }
            has_more = bool(added) or offered.has_engines > held.has_engines
            both = Described({**held.sets, **added}, held.has_engines or offered.has_engines)
            self._coming = both if has_more else None
            self._wanted |= has_more
        coming = self._coming
        if coming and self._was_read is not coming and now < self._coming_until:
            return None
        self._coming = None

        def commit() -> None:
            if coming == offered:
                self._sets = offered.sets

        return commit

    def _read(self, described: Described) -> None:
        try:
            self._load(described)
        finally:
            self._was_read = described
            self._table.note_reading(False)

    def _load(self, described: Described) -> None:
        for own in self._databases:
            if not own.breaker.allowed:
                continue
            url = own.url.render_as_string(hide_password=False)
            database = Database(url, self._child.log, reading=True)
            try:
                self._publish(database.transaction(self._read_from(described)))
                break
            except Unavailable:
                continue
            except (BadStatement, ShmError) as error:
                self._child.log.error("cannot load gateways", reason=error)
                break
            finally:
                database.close()
        else:
            self._again_at = time.monotonic() + AGAIN_S
            self._wanted = True
        self._table.note_load()

    def _read_from(self, described: Described) -> Callable[[Connection], ReadTables]:
        listeners = self._child.config.listen.by_transport
        return lambda connection: read_tables(connection, described, listeners)

    def _publish(self, read: ReadTables) -> None:
        self._write(read.rules, read.said)
        reader = read.reader
        for mistake in reader.mistakes[:TOLD]:
            self._child.log.error("gateway row ignored", **mistake._asdict())
        for loss in reader.losses[:TOLD]:
            self._child.log.warning("gateway row used in part", **loss._asdict())
        self._child.log.info(
            "gateways loaded",
            gateways=read.gateways,
            prefixes=len(read.rules),
            ignored=len(reader.mistakes),
        )

    def _write(self, rules: dict[tuple[int, bytes], bytes], said: dict[str, Any]) -> None:
        folder: Path = self._child.config.node.runtime_dir
        generation = self._table.generation + 1
        path = book_file(folder, generation)
        path.unlink(missing_ok=True)
        shown = orjson.dumps(said, default=as_published, option=orjson.OPT_NON_STR_KEYS)
        self._books.append(RouteBook.write(str(path), rules, len(said["times"]), shown))
        self._table.publish(generation)
        del self._books[:-KEPT]
        book_file(folder, generation - KEPT).unlink(missing_ok=True)


def is_new(each: GatewaySetSettings, held: GatewaySetSettings | None) -> bool:
    """Return True if a gateway set uses a table that it did not use before."""
    return bool(each.table) and (held is None or held.table != each.table)


def as_published(each: GatewayEntry | Carrier) -> tuple[Any, ...]:
    """Convert a gateway or carrier to the tuple that is stored in a snapshot."""
    return each.row if isinstance(each, GatewayEntry) else tuple(each)


def number_of(book: Path) -> int:
    """Return the generation in a snapshot's file name, or 0 for any other file."""
    number = book.stem.partition("-")[2]
    return int(number) if number.isdigit() else 0


class ReadTables(NamedTuple):
    """The result of loading the gateway tables: parser, gateway count, rules and metadata."""

    reader: Reader
    gateways: int
    rules: dict[tuple[int, bytes], bytes]
    said: dict[str, Any]


def read_tables(connection: Connection, described: Described, listeners: Listeners) -> ReadTables:
    """Read and parse all configured gateway tables, streaming the rules in batches."""
    sets = described.sets
    own = [name for each in sets.values() for name in each.members]
    is_routed = any(each.table == ROUTING for each in sets.values())
    carriers = [*rows_of(connection, "dr_carriers")] if is_routed else []
    reader = Reader(listeners, [*own, *(f"#{words(row, 'carrierid')}" for row in carriers)])
    groups: dict[str, dict[int, Any]] = {}
    said: dict[str, Any] = {"groups": groups, "carriers": {}, "users": {}}
    rules: dict[tuple[int, bytes], bytes] = {}
    if described.has_engines:
        said[PUBLISHED] = reader.engines(rows_of(connection, "rtpengine"))
    for title, group in sets.items():
        if not group.table:
            continue
        groups[title] = reader.groups(group.table, rows_of(connection, group.table))
        if group.table == ROUTING:
            names = {entry.name for each in groups[title].values() for entry in each}
            said["carriers"] = reader.carriers(carriers, names)
            said["users"] = reader.users(rows_of(connection, "dr_groups"))
            rules = reader.rules(rows_of(connection, "dr_rules"), names, said["carriers"])
    read = [entry for found in groups.values() for each in found.values() for entry in each]
    said["later"] = {entry.name: entry.later for entry in read if entry.later}
    said |= {"times": reader.times, "read_at": int(time.time())}
    return ReadTables(reader, len(read), rules, said)


def faulty_rows(url: str, config: Config) -> list[str]:
    """Return a message for each unusable or partly usable address, dialplan or gateway row."""

    def look(connection: Connection) -> list[str]:
        left_out, losses = [*mistakes_of(rows_of(connection, "address"))], []
        if inspect(connection).has_table("dialplan"):
            left_out += dialplan_mistakes(rows_of(connection, "dialplan"))
        described = described_in(config)
        if described.is_any:
            reader = read_tables(connection, described, config.listen.by_transport).reader
            left_out += reader.mistakes
            losses = reader.losses
        said = [f"{table} {row} is ignored: {reason}" for table, row, reason in left_out]
        return said + [f"{table} {row}: {reason}" for table, row, reason in losses]

    return with_database(url, look)


def mistakes_of(rows: Iterable[Row]) -> Iterator[RowMistake]:
    """Yield an error for each invalid `address` row."""
    for row in rows:
        try:
            entry_of([words(row, column).encode() for column in ADDRESS])
        except ValueError as error:
            yield RowMistake("address", row["id"], str(error))


def dialplan_mistakes(rows: Iterable[Row]) -> Iterator[RowMistake]:
    """Yield an error for each invalid `dialplan` row."""
    for row in rows:
        try:
            rule_of([words(row, column).encode() for column in DIALPLAN], 0)
        except ValueError as error:
            yield RowMistake("dialplan", row["id"], str(error))


def rows_of(connection: Connection, table: str) -> Iterator[Row]:
    """Yield all rows of a table as dicts, whichever columns the table has."""
    found = connection.execute(
        text(f"SELECT * FROM {table}"), execution_options={"yield_per": ROWS_AT_ONCE}
    )
    columns = tuple(found.keys())
    for row in found:
        yield dict(zip(columns, row, strict=True))
