"""Replicates provisioned rows between the databases of cluster nodes.

A thread scans for local changes and exchanges messages with its peers through the clusterer. The
storage process's main loop forwards these messages and reloads whatever depends on the changed
rows.
"""

from __future__ import annotations

import queue
import threading
import time
from array import array
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import orjson
from sqlalchemy import Connection, bindparam, delete, inspect, or_, select, text

from proxy.errors import SipherdError
from proxy.storage import schema
from proxy.storage.provisioned import (
    BUCKETS,
    NODE_BITS,
    KnownRecord,
    KnownRecords,
    bounds_of,
    bucket_of,
    first_version,
    is_sudden,
    next_version,
    number_of,
)
from proxy.storage.queries import StorageQuery
from proxy.storage.row_messages import (
    ASK,
    MESSAGE_BYTES,
    TOLD,
    Answer,
    Record,
    decode,
    encode_answer,
    encode_ask,
    encode_root,
    mark_of,
    size_of,
)
from proxy.storage.statements import keep_notes
from workers.runtime.child import Child
from workers.runtime.internal_messages import CLUSTERER, InternalMessage, send_internal
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadStatement, Database
from workers.storage.provisioned_table import PAGE, ProvisionedTable, Seen, SeenPage, Stored
from workers.storage.row_caches import RowReaders
from workers.storage.row_writer import kind_of, parts
from workers.system.clocks import wall_ms
from workers.system.wakeups import add_to

LOOK_S: Final = 1.0  # minimum interval between table scans
SHARE: Final = 4  # the interval is at least this multiple of the last scan's duration
TELL_S: Final = 2.0
PATIENCE_S: Final = 3.0  # time allowed for a sync response
FUTILE_S: Final = 60.0  # delay before querying a peer again that had nothing new
RETRY_S: Final = 5.0
WAITING: Final = 64  # further messages are dropped and requested again later
EVERYBODY: Final = 0

REMEMBERED_MS: Final = 90 * 86_400_000  # how long a deletion is remembered for nodes that are down
SETTLED_MS: Final = 60_000  # a mass deletion is replicated only after it has lasted this long
RECORDS_AT_ONCE: Final = 128
LONGEST_BYTES: Final = 131_072  # per record, because its message must pass between processes
UNHEARD_OF: Final = KnownRecord(0, 0, 0)

_WRITTEN: Final = text(
    "SELECT table_name, update_time, update_time > NOW() - INTERVAL 2 SECOND AS is_new"
    " FROM information_schema.tables"
    " WHERE table_schema = DATABASE() AND table_name IN :tables ORDER BY table_name"
).bindparams(bindparam("tables", expanding=True))
Keys = list[list[str]]
Changes = dict[str, Keys]
_notes = schema.provisioned
_note = _notes.c


class ProvisionedRows:
    """The replication state of this node's provisioned rows, and the database that holds them.

    Each record's version and checksums are stored in a side table, in the same transaction as its
    rows. A restored backup therefore has matching state, and a killed process resumes where it
    stopped.
    """

    def __init__(self, url: str, node: int, tables: Sequence[str], log: Log) -> None:
        self.reading = Database(url, log, reading=True)
        self.writing = Database(url, log)
        self.node, self.log = node, log
        self.known = KnownRecords(tables)
        self.tables: dict[str, ProvisionedTable] = {}
        self._is_first: set[str] = set()  # tables that have never been scanned
        self._emptied_at: dict[str, int] = {}
        self._refused: set[tuple[str, int]] = set()
        self._pages: dict[str, dict[int, SeenPage]] = {}  # from the last scan
        # records to recheck even if their pages are unchanged
        self._doubtful: dict[str, set[int]] = {}
        self._traces: Any = None  # database-specific value that changes on every write
        self._changes: Changes = {}  # changes not yet reported; kept across failures

    # -- Replication state -------------------------------------------------------------------------

    def load(self, now_ms: int) -> None:
        """Load the stored replication state from the database."""
        self.writing.transaction(lambda found: _make_notes(found, now_ms))
        after: int | None = -1
        while after is not None:
            after = self.reading.transaction(partial(self._load, after=after))
        self._is_first = {name for name, states in self.known.tables.items() if not states}

    def _load(self, connection: Connection, after: int) -> int | None:
        query = select(_note.id, _note.table_name, _note.version, _note.told, _note.here)
        query = query.where(_note.id > after).order_by(_note.id).limit(10 * PAGE)
        rows = connection.execute(query).all()
        for number, table, *state in rows:
            if table in self.known.tables:
                self.known.put(table, number, KnownRecord(*state))
        return rows[-1].id if len(rows) == 10 * PAGE else None

    def _keep(
        self, connection: Connection, notes: Sequence[tuple[str, list[str], KnownRecord]]
    ) -> None:
        """Store the new version and checksums of the given records."""
        rows = [
            {
                "id": number_of(table, key),
                "table_name": table,
                "row_key": orjson.dumps(key).decode(),
            }
            | state._asdict()
            for table, key, state in notes
        ]
        connection.execute(keep_notes(kind_of(connection.dialect)), rows)

    # -- Local changes -----------------------------------------------------------------------------

    def look(self, now_ms: int) -> dict[str, Keys]:
        """Scan for local writes since the last scan. Return the changed keys by table."""
        if not self.reading.transaction(self._is_touched) and not self._emptied_at:
            return {}
        # if this scan fails, the next one runs unconditionally
        traces, self._traces = self._traces, None
        for name in self.known.tables:
            try:
                self._look_at(name, now_ms)
            except (BadStatement, SipherdError) as error:
                # otherwise every sync response would fail on this table
                self.tables.pop(name, None)
                self._refuse(name, 0, error)
            else:
                self._refused.discard((name, 0))
        # changes may be newer than the token, and undoing them would then go unnoticed
        if not self._changes:
            self._traces = traces
        return self._pop_changes()

    def _pop_changes(self) -> Changes:
        changes, self._changes = self._changes, {}
        return changes

    def _is_touched(self, connection: Connection) -> bool:
        """Return True if any table may have changed. This runs every second and must be cheap."""
        traces = _traces(connection, list(self.known.tables))
        is_touched = bool(traces != self._traces)
        self._traces = traces
        return is_touched

    def _look_at(self, name: str, now_ms: int) -> None:
        former, numbers = self._pages.pop(name, {}), self._doubtful.pop(name, set())
        if not former:
            numbers.update(self.known.tables[name])
        self.tables[name], (pages, seen) = self.reading.transaction(
            partial(_look, name=name, former=former, doubtful=numbers)
        )
        changed = self.known.changed(name, seen.numbers, seen.sums)
        gone = {number for number in changed if number not in seen.sums}
        if self._is_doubtful(
            name, len(gone), sum(len(page.numbers) for page in pages.values()), now_ms
        ):
            self._doubtful[name] = gone
            changed = [number for number in changed if number in seen.sums]
        for some in parts(changed):
            keys = self._learn(name, some, seen, now_ms)
            self._changes.setdefault(name, []).extend(keys)
        self._is_first.discard(name)
        self._pages[name] = pages  # stored last, so that a failed scan is repeated

    def _is_doubtful(self, name: str, gone: int, left: int, now_ms: int) -> bool:
        """Return True while a mass deletion is held back because a re-import may follow."""
        if not is_sudden(gone, left):
            self._emptied_at.pop(name, None)
            return False
        if name not in self._emptied_at:
            self.log.notice("many rows are gone", table=name, rows=gone)
        if now_ms < self._emptied_at.setdefault(name, now_ms) + SETTLED_MS:
            return True
        del self._emptied_at[name]
        return False

    def _learn(self, table: str, numbers: Sequence[int], seen: Seen, now_ms: int) -> Keys:
        """Update the state of changed records and return their keys ([] if no key is known).

        A record that matches its stored state was not written locally: the database was restored
        from a backup.
        """
        query = select(_note.id, _note.row_key, _note.version, _note.told, _note.here)
        notes = {
            number: (orjson.loads(key), KnownRecord(*state))
            for number, key, *state in self.reading.fetch(query.where(_note.id.in_(numbers)))
        }
        keys: Keys = []
        written: list[tuple[list[str], int, int]] = []
        restored: dict[int, KnownRecord] = {}
        for number in numbers:
            key, state = notes.get(number, ([], UNHEARD_OF))
            key, here = seen.keys.get(number, key), seen.sums.get(number, 0)
            keys.append(key)
            if key and here != state.here:
                written.append((key, number, here))
            else:
                restored[number] = state
        if written:
            self._note(table, written, now_ms)
        for number, state in restored.items():
            self.known.put(table, number, state)
        return keys

    def _note(self, table: str, found: Sequence[tuple[list[str], int, int]], now_ms: int) -> None:
        """Assign new versions to records that were changed locally, and store them."""
        states = self.known.tables[table]
        notes = []
        for key, number, here in found:
            version = first_version(self.node)
            if table not in self._is_first:
                former = states.get(number)
                version = next_version(now_ms, self.node, former.version if former else 0)
            notes.append((table, key, KnownRecord(version, here, here)))
        self.writing.transaction(lambda connection: self._keep(connection, notes))
        for (_, number, _), (_, _, state) in zip(found, notes, strict=True):
            self.known.put(table, number, state)

    # -- Synchronization with peers ----------------------------------------------------------------

    def answer(self, first: int, theirs: Sequence[int]) -> Answer:
        """Build a sync response with as many records of the differing buckets as fit."""
        records: list[Record] = []
        size = 0
        # records in an average bucket
        full = 1 + sum(map(len, self.known.tables.values())) // BUCKETS
        at_once = min(max(RECORDS_AT_ONCE // full, 1), RECORDS_AT_ONCE // 2)
        for some in parts(list(self.known.differing(theirs, first)), at_once):
            found = self.reading.transaction(partial(self._records, buckets=some))
            for bucket in sorted(found):
                if size >= MESSAGE_BYTES:
                    return self._answer(records, bucket)
                for record in found[bucket]:
                    if (length := size_of(record)) > LONGEST_BYTES:
                        reason = f"the rows of {record.key} are too large to replicate"
                        self._refuse(record.table, number_of(record.table, record.key), reason)
                        continue
                    size += length
                    records.append(record)
        return self._answer(records, 0)

    def _answer(self, records: list[Record], following: int) -> Answer:
        columns = {each: self.tables[each].columns for each in {r.table for r in records}}
        return Answer(columns, records, following)

    def _records(self, connection: Connection, buckets: Sequence[int]) -> dict[int, list[Record]]:
        """Return the records of some buckets, skipping those changed since the last scan."""
        inside = or_(*(_note.id.between(*bounds_of(bucket)) for bucket in buckets))
        query = select(_note.table_name, _note.row_key).where(inside)
        keys: dict[str, Keys] = defaultdict(list)
        for name, key in connection.execute(query):
            if name in self.tables:
                keys[name].append(orjson.loads(key))
        found: dict[int, list[Record]] = defaultdict(list)
        for name, some in keys.items():
            table = self.tables[name]
            rows = table.fetch(connection, some)
            for key in some:
                number = number_of(name, key)
                state = self.known.tables[name].get(number)
                here = rows.get(number, [])
                if state is not None and state.here == table.sum_of(here):
                    values = [list(row.values) for row in here]
                    record = Record(name, key, state.version, state.told, values)
                    found[bucket_of(number)].append(record)
        return found

    def take(self, answer: Answer) -> dict[str, Keys]:
        """Write the records that are newer on a peer. Return the changed keys by table."""
        wanted: dict[str, list[Record]] = defaultdict(list)
        for record in answer.records:
            number = number_of(record.table, record.key)
            if record.table in self.tables and self.known.lacks(
                record.table, number, record.version, record.told
            ):
                wanted[record.table].append(record)
        for name, records in wanted.items():
            for some in parts(records, PAGE // 2):
                self._take(self.tables[name], answer.columns[name], some)
        return self._pop_changes()

    def _take(self, table: ProvisionedTable, columns: list[str], some: Sequence[Record]) -> None:
        """Write a peer's records in one transaction, or one by one if that is rejected."""
        try:
            states = self.writing.transaction(
                lambda connection: self._write(connection, table, columns, some)
            )
        except BadStatement as error:
            if len(some) > 1:
                for each in some:
                    self._take(table, columns, [each])
            else:
                self._refuse(table.name, number_of(table.name, some[0].key), error)
            return
        for _, key, state in states:
            number = number_of(table.name, key)
            self.known.put(table.name, number, state)
            self._changes.setdefault(table.name, []).append(key)
            # If this write is undone before the next scan, pages and checksums would look
            # unchanged.
            self._doubtful.setdefault(table.name, set()).add(number)
            self._traces = None

    def _write(
        self,
        connection: Connection,
        table: ProvisionedTable,
        columns: list[str],
        records: Sequence[Record],
    ) -> list[tuple[str, list[str], KnownRecord]]:
        keys = [record.key for record in records]
        here = table.fetch(connection, keys)
        pairs: list[tuple[list[Stored], list[list[Any]]]] = []
        taken = []
        for record in records:
            number = number_of(table.name, record.key)
            rows, state = here.get(number, []), self.known.tables[table.name].get(number)
            # otherwise it was just changed locally
            if table.sum_of(rows) == (state.here if state else 0):
                pairs.append((rows, record.rows))
                taken.append(record)
        table.write(connection, columns, pairs)
        # Read the rows back, because the database may truncate text or run triggers.
        stored = table.fetch(connection, keys)
        notes = []
        for record in taken:
            sum_here = table.sum_of(stored.get(number_of(table.name, record.key), []))
            notes.append(
                (table.name, record.key, KnownRecord(record.version, record.told, sum_here))
            )
        if notes:
            self._keep(connection, notes)
        return notes

    def _refuse(self, table: str, number: int, reason: object) -> None:
        """Log a table or record that cannot be replicated, once only."""
        if (table, number) not in self._refused:
            self._refused.add((table, number))
            self.log.error("row not replicated", table=table, reason=reason)

    def close(self) -> None:
        """Close the database connections."""
        self.reading.close()
        self.writing.close()


def _look(
    connection: Connection, name: str, former: dict[int, SeenPage], doubtful: set[int]
) -> tuple[ProvisionedTable, tuple[dict[int, SeenPage], Seen]]:
    table = ProvisionedTable(connection, name)
    return table, table.look(connection, former, doubtful)


def _traces(connection: Connection, tables: list[str]) -> Any:
    """Return a value that changes whenever one of the tables is written to."""
    if connection.dialect.name == "sqlite":
        # data_version is comparable only within one connection.
        driver = connection.connection.driver_connection
        return driver, connection.exec_driver_sql("PRAGMA data_version").scalar()
    if getattr(connection.dialect, "is_mariadb", False):
        # update_time has one-second resolution, so a recent value may hide further writes.
        rows = connection.execute(_WRITTEN, {"tables": tables}).all()
        return rows if not any(row.is_new for row in rows) else time.monotonic()
    if kind_of(connection.dialect) == "postgresql":
        there = inspect(connection).get_table_names()
        sums = [
            f"SELECT '{name}', sum(hashtextextended(row::text, 0)) FROM \"{name}\" AS row"
            for name in tables
            if name in there
        ]
        return connection.exec_driver_sql(" UNION ALL ".join(sums)).all() if sums else []
    names = ", ".join(f"`{name}`" for name in tables)
    return connection.exec_driver_sql(f"CHECKSUM TABLE {names}").all()


def _make_notes(connection: Connection, now_ms: int) -> None:
    """Create the replication state table if it is missing, and purge old deletions."""
    if not inspect(connection).has_table(_notes.name):
        _notes.create(connection)
    forgotten = max(now_ms - REMEMBERED_MS, 0) << NODE_BITS
    connection.execute(delete(_notes).where(_note.told == 0, _note.version < forgotten))


class Provisioning:
    """Connects the row replication thread to the storage process's main loop."""

    def __init__(self, child: Child, readers: RowReaders, wake_fd: int) -> None:
        config = child.config
        self._child, self._readers, self._wake_fd = child, readers, wake_fd
        self._heard: queue.SimpleQueue[tuple[int, bytes]] = queue.SimpleQueue()
        self._done: queue.SimpleQueue[tuple[int, bytes] | Changes] = queue.SimpleQueue()
        tables = config.cluster.provisioned if config.cluster.is_used else ()
        if tables:
            thread = RowThread(child, tables, self._heard, self._hand_over)
            threading.Thread(target=thread.work, daemon=True).start()

    def hear(self, question: StorageQuery) -> None:
        """Queue a peer's message for the thread. The query id holds the peer's node id."""
        if self._heard.qsize() < WAITING:
            self._heard.put((question.number, question.fields[0] or b""))

    def _hand_over(self, done: tuple[int, bytes] | Changes) -> None:
        self._done.put(done)
        add_to(self._wake_fd)

    def deliver(self) -> None:
        """Send the thread's outgoing messages and report changed rows to their consumers."""
        while not self._done.empty():
            done = self._done.get()
            if isinstance(done, dict):
                self._readers.changed(done)
            else:
                node, message = done
                data = node.to_bytes(2, "little") + message
                send_internal(self._child, CLUSTERER, InternalMessage.ROWS, data)


class RowThread:
    """The thread that scans for local row changes and synchronizes them with peers."""

    def __init__(
        self,
        child: Child,
        tables: tuple[str, ...],
        heard: queue.SimpleQueue[tuple[int, bytes]],
        hand_over: Any,
    ) -> None:
        self._log = child.log
        self._heard, self._hand_over = heard, hand_over
        self._rows = ProvisionedRows(
            child.config.storage.sql_urls[0], child.config.node.id, tables, child.log
        )
        self._mark = mark_of(tables)
        self._look_at = self._tell_at = 0.0
        self._asked: dict[int, float] = {}
        # By node: both root hashes when the peer had nothing new, and the time until which it is
        # not queried.
        self._futile: dict[int, tuple[int, int, float]] = {}
        self._roots: dict[int, int] = {}
        self._strangers: set[int] = set()

    def work(self) -> None:
        """Run the replication loop for the lifetime of the process."""
        is_loaded = False
        while True:
            try:
                if not is_loaded:
                    self._rows.load(wall_ms())
                    is_loaded = True
                self._turn()
            except Unavailable:
                self._rest(RETRY_S)
            except BadStatement as error:
                self._log.error("table replication failed", reason=error)
                self._rest(FUTILE_S)

    def _rest(self, seconds: float) -> None:
        """Pause without using the database, discarding messages, which peers will resend."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            with suppress(queue.Empty):
                self._heard.get(timeout=left)

    def _turn(self) -> None:
        now = time.monotonic()
        if now >= self._look_at:
            if changes := self._rows.look(wall_ms()):
                self._say("local row changes detected", changes)
                self._tell_at = 0.0
            took = time.monotonic() - now
            self._look_at = now + max(LOOK_S, SHARE * took)
        if now >= self._tell_at:
            self._tell_at = now + TELL_S
            self._hand_over((EVERYBODY, encode_root(self._mark, self._rows.known.root)))
        wait = min(self._look_at, self._tell_at) - time.monotonic()
        with suppress(queue.Empty):
            self._answer(*self._heard.get(timeout=max(wait, 0.0)))

    def _answer(self, node: int, message: bytes) -> None:
        try:
            kind, mark, said = decode(message)
        except ValueError as error:
            self._log.debug("invalid table replication message", node=node, reason=error)
            return
        if mark != self._mark:
            if node not in self._strangers:
                self._strangers.add(node)
                self._log.error("node replicates different tables", node=node)
            return
        self._strangers.discard(node)
        if kind == TOLD and isinstance(said, int):
            self._roots[node] = said
            self._compare(node)
        elif kind == ASK and isinstance(said, tuple):
            self._hand_over((node, encode_answer(self._mark, self._rows.answer(*said))))
        elif isinstance(said, Answer):
            self._take(node, said)

    def _compare(self, node: int) -> None:
        """Start a sync if a peer's root hash differs, unless it recently had nothing new."""
        now, roots = time.monotonic(), (self._roots[node], self._rows.known.root)
        if roots[0] == roots[1] or now < self._asked.get(node, 0.0) + PATIENCE_S:
            return
        if self._futile.get(node, ())[:2] != roots or now >= self._futile[node][2]:
            self._ask(node, 0)

    def _ask(self, node: int, first: int) -> None:
        self._asked[node] = time.monotonic()
        sums: array[int] = self._rows.known.sums
        self._hand_over((node, encode_ask(self._mark, first, sums)))

    def _take(self, node: int, answer: Answer) -> None:
        self._asked.pop(node, None)
        if answer.following:  # the peer prepares the next batch meanwhile
            self._ask(node, answer.following)
        if changes := self._rows.take(answer):
            self._say("rows received from node", changes, node=node)
        if answer.following:
            return
        # Any remaining difference is for the peer to fetch, or was rejected here.
        until = time.monotonic() + FUTILE_S
        self._futile[node] = (self._roots.get(node, 0), self._rows.known.root, until)
        if changes:
            self._tell_at = 0.0

    def _say(self, event: str, changes: Changes, **more: Any) -> None:
        counts = {table: len(keys) for table, keys in changes.items()}
        self._log.info(event, **more, **counts)
        self._hand_over(changes)
