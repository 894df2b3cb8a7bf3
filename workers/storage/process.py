"""The storage process: follows the change ring, writes in batches and serves queries.

Each iteration writes the accumulated changes in one transaction and then notifies all waiting
workers. The ring is also read while a database is down, so changes are delayed but not lost.
"""

from __future__ import annotations

import ipaddress
import os
import queue
import select
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import text

from proxy.features.lookups.sql_query import Value, decode_query
from proxy.limits import counters as ids
from proxy.limits.bounds import SQL_ANSWER_BYTES, SQL_ROWS
from proxy.shm.change_reader import ChangeReader
from proxy.shm.continuity import vouch
from proxy.shm.table import Table
from proxy.shm.table_ids import DIALOGS, LOCATION, READER_STORAGE
from proxy.storage.modes import DELAYED, MIRRORED, PROMPT, SHUTDOWN, SQL_ONLY
from proxy.storage.queries import Fields, Kind, Status, StorageQuery, decode_question, field_of
from proxy.storage.rejected_writes import RefusalLog
from proxy.storage.status import SETTLED
from workers.runtime.child import Child, Commit
from workers.runtime.internal_messages import InternalMessage, tell_workers
from workers.settings import contents
from workers.settings.sections import Config
from workers.storage.cdr_tables import CallRecords
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import (
    BadStatement,
    Database,
    TooSlow,
    UnknownLetters,
    count_statements,
)
from workers.storage.database_set import DatabaseSet
from workers.storage.gateway_tables import GatewayTables
from workers.storage.location_mirror import LocationMirror
from workers.storage.mirror import Mirror
from workers.storage.provisioning import Provisioning
from workers.storage.query_handlers import QUERIES, USER_FIELDS, QueryHandler
from workers.storage.row_caches import RowReaders
from workers.storage.shutdown_marker import say_farewell
from workers.storage.sql_only import SqlOnly
from workers.storage.subscriber_preload import UserGroups
from workers.system.kernel_addresses import Address, AddressWatch
from workers.system.wakeups import add_to

NOTES: Final = 5_000  # changes per transaction
QUESTIONS: Final = 50  # queries served between two transactions
IDLE_S: Final = 0.2  # the ring holds only a few seconds of changes
RETRY_S: Final = 0.25
REPEAT_S: Final = 0.005
STATUS_S: Final = 1.0
LAST_WORDS_S: Final = 2.0  # how long to keep writing the changes of stopping workers


LOOK_S: Final = 0.1


class Arrivals:
    """Rescans the databases when one of the listening addresses appears on this machine.

    Servers that share a database but no cluster link learn about each other only through it. After
    a split brain, the server that takes over has been running all along and lacks the registrations
    made on the other one.
    """

    def __init__(self, child: Child, stores: DatabaseSet) -> None:
        config = child.config
        self._child, self._stores = child, stores
        self._look_at = 0.0
        self._here: dict[Address, bool] = {}
        self._watch: AddressWatch | None = None
        if config.storage.mode in MIRRORED and not config.replicates(contents.LOCATION):
            with suppress(OSError):  # without netlink, the operator has to run `ul_sync`
                self._watch = AddressWatch()

    def tick(self, now: float) -> None:
        """Start a background rescan of the databases if a listening address has just appeared."""
        if self._watch is None or now < self._look_at:
            return
        self._look_at = now + LOOK_S
        self._watch.read()
        if not self._watch.table.is_complete:
            return
        has = self._watch.table.has
        hosts = {each.host for each in self._child.config.listen.udp}
        here = {address: has(address) for address in map(ipaddress.ip_address, hosts)}
        came = [str(each) for each, is_here in here.items() if is_here > self._here.get(each, True)]
        self._here = here
        if came:
            self._child.log.info(
                "virtual IP acquired", address=came[0], remedy="reloading from the database"
            )
            self._read_again()

    def _read_again(self) -> None:
        for store in self._stores.active:
            for each in store.followed:
                if isinstance(each, LocationMirror) and each.current:
                    each.look_again()


THREADS: Final = 4
WAITING: Final = 1_000


class Job(NamedTuple):
    """A policy's SQL statement that is waiting for a thread.

    A few threads run these on their own connections, and the database aborts those that take too
    long. Results are passed back to the main loop, which alone communicates with workers.
    """

    question: StorageQuery
    statement: str
    values: dict[str, Value]
    until: float


class Queries:
    """A thread pool for the SQL statements of policies.

    `Queries.take` queues a statement, and `Queries.deliver` sends the results to the workers.
    """

    def __init__(self, child: Child, databases: Sequence[Database], answerer: QueryHandler) -> None:
        self.child = child
        # owned by the main loop; used only to check whether they are allowed
        self.databases = databases
        self.answerer = answerer
        self.jobs: queue.SimpleQueue[Job] = queue.SimpleQueue()
        self.done: queue.SimpleQueue[tuple[StorageQuery, int, list[Fields]]] = queue.SimpleQueue()
        self.threads: list[threading.Thread] = []
        self.wake_fd = -1

    def take(self, question: StorageQuery) -> None:
        """Queue a policy's statement, or fail it at once if it is malformed or the queue is
        full.
        """
        try:
            seconds, statement, values = decode_query(question.fields)
        except ValueError:
            self.answerer.send(question, Status.FAILED, [])
            return
        if self.jobs.qsize() >= WAITING:
            self.answerer.send(question, Status.TOO_MANY, [])
            return
        self.jobs.put(Job(question, statement, values, time.monotonic() + seconds))
        if len(self.threads) < THREADS:
            thread = threading.Thread(target=self.work, daemon=True)
            self.threads.append(thread)
            thread.start()

    def deliver(self) -> None:
        """Send the completed results to the workers."""
        while not self.done.empty():
            self.answerer.send(*self.done.get())

    def work(self) -> None:
        """Run queued statements forever, on this thread's own connections."""
        log = self.child.log
        urls = [each.url.render_as_string(hide_password=False) for each in self.databases]
        readers = [ReadOnlyDatabase(url, log) for url in urls]
        writers = [ChangedDatabase(url, log) for url in urls]
        mine = [each.database for each in readers] + [each.database for each in writers]
        databases = list(zip(mine, 2 * list(self.databases), strict=True))
        while True:
            job = self.next_job(databases)
            left = job.until - time.monotonic()
            if left > 0:  # otherwise the worker has already timed out
                changes = job.question.kind == Kind.CHANGE
                answer = self.change(writers, job, left) if changes else None
                self.done.put((job.question, *(answer or self.answer(readers, job, left))))
                add_to(self.wake_fd)

    def next_job(self, databases: list[tuple[Database, Database]]) -> Job:
        """Wait for the next statement, probing the databases that are down in the meantime.

        Without the probes, the first query after an outage would fail, however much later.
        `databases` pairs each of this thread's databases with the main loop's.
        """
        while True:
            away = [(each, own) for each, own in databases if each.breaker.failures]
            for each, own in away:
                if own.breaker.allowed:
                    each.is_well()
            with suppress(queue.Empty):
                return self.jobs.get(timeout=RETRY_S if away else None)

    def answer(
        self, readers: list[ReadOnlyDatabase], job: Job, seconds: float
    ) -> tuple[int, list[Fields]]:
        """Run a query on the first database that responds, and return (status, rows)."""
        for reader, own in zip(readers, self.databases, strict=True):
            if not own.breaker.allowed:
                continue
            try:
                return reader.read(job.statement, job.values, seconds)
            except Unavailable:
                continue
            except UnknownLetters:  # no row can contain these characters
                return Status.ANSWERED, []
            except BadStatement as error:
                self.child.log.error("query refused", kind="policy", error=error)
                return Status.TOO_LATE if isinstance(error, TooSlow) else Status.FAILED, []
        return Status.UNAVAILABLE, []

    def change(
        self, writers: list[ChangedDatabase], job: Job, seconds: float
    ) -> tuple[int, list[Fields]]:
        """Run a write on the first reachable database, and return its status and row count.

        There is no failover, because it would be unclear which database applied the write.
        """
        for writer, own in zip(writers, self.databases, strict=True):
            if not own.breaker.allowed or not writer.database.is_well():
                continue
            try:
                return writer.change(job.statement, job.values, seconds)
            except Unavailable:
                return Status.UNAVAILABLE, []
            except BadStatement as error:
                self.child.log.error("query refused", kind="policy", error=error)
                return Status.TOO_LATE if isinstance(error, TooSlow) else Status.FAILED, []
        return Status.UNAVAILABLE, []


class ChangedDatabase:
    """One thread's writable database connection for the statements of policies."""

    def __init__(self, url: str, log: Any) -> None:
        self.database = Database(url, log, of_policies=True)

    def change(
        self, statement: str, values: dict[str, Value], seconds: float
    ) -> tuple[int, list[Fields]]:
        """Execute a write within `seconds` and return the number of affected rows as a result."""

        def work(connection: Any) -> int:
            self.database.bound(connection, seconds, 1)
            count: int = connection.execute(text(statement), values).rowcount
            return count

        count = self.database.transaction(work, asks=True)
        return Status.ANSWERED, [[b"count"], [b"%d" % max(count, 0)]]


class ReadOnlyDatabase:
    """One thread's read-only database connection for the queries of policies."""

    def __init__(self, url: str, log: Any) -> None:
        self.database = Database(url, log, reading=True)

    def read(
        self, statement: str, values: dict[str, Value], seconds: float
    ) -> tuple[int, list[Fields]]:
        """Run a query within `seconds`. Return the status and rows, column names first."""

        def work(connection: Any) -> tuple[int, list[Fields]]:
            self.database.bound(connection, seconds, SQL_ROWS + 1)
            result = connection.execute(text(statement), values)
            columns = list(result.keys())
            rows: list[Fields] = [[name.encode() for name in columns]]
            rows += [[field_of(each) for each in row] for row in result.fetchmany(SQL_ROWS + 1)]
            result.close()
            size = sum(len(each or b"") + 4 for row in rows for each in row)
            if len(rows) > SQL_ROWS + 1 or size > SQL_ANSWER_BYTES:
                return Status.TOO_LARGE, []
            return Status.ANSWERED, rows

        return self.database.transaction(work, asks=True)


class StorageProcess:
    """The main loop of the storage process and its periodic tasks."""

    def __init__(self, child: Child) -> None:
        settings = child.config.storage
        self.child = child
        self.ring = child.tables.changes
        self.questions = child.tables.questions
        self.page = child.tables.storage
        self.refusals = RefusalLog(child.tables.refusals)
        self.counters = child.tables.slots.counters(child.slot)
        self.wake_fd = child.reader_eventfds[READER_STORAGE]
        self.prompt = settings.mode in PROMPT
        self.schedule = schedule_of(child.config)
        self.wakes = 0.0 in self.schedule.values()
        self.write_at = dict.fromkeys(self.schedule, 0.0)
        self.tables: dict[int, Table] = {LOCATION: child.tables.location}
        if child.tables.dialogs is not None:
            self.tables[DIALOGS] = child.tables.dialogs
        for table in self.tables.values():
            vouch(table, int(time.time()))
        self.reader = ChangeReader(self.ring)
        self.stores = DatabaseSet(child)
        self.stores.loaded.update(orjson.loads(self.page.read() or b"{}").get("tables", ()))
        self.arrivals = Arrivals(child, self.stores)
        self.answerer = QueryHandler(child, self.stores)
        self.users = UserGroups(child, self.stores)
        self.queries = Queries(child, self.stores.databases, self.answerer)
        self.queries.wake_fd = self.wake_fd
        self.call_records = CallRecords(child, self.stores.databases)
        self.gateways = GatewayTables(child, self.stores.databases)
        child.prepare = self.prepare
        self.provisioning = Provisioning(child, RowReaders(child, self.gateways), self.wake_fd)
        self.handlers: dict[int, Callable[[StorageQuery], None]] = {
            Kind.FLUSH: self.flush_now,
            Kind.SYNC: self.sync,
            Kind.SYNC_DIALOGS: self.sync_dialogs,
            Kind.RESTORE_DIALOGS: self.restore_dialogs,
            Kind.SET_DATABASE: self.set_database,
            Kind.QUERY: self.queries.take,
            Kind.CHANGE: self.queries.take,
            Kind.GATEWAYS: self.gateways.ask,
            Kind.ROWS: self.provisioning.hear,
            **dict.fromkeys(QUERIES, self.answerer.answer),
        }
        self.sql_only: SqlOnly | None = None
        if settings.mode == SQL_ONLY:
            self.sql_only = SqlOnly(child, self.stores, self.answerer)
            self.handlers[Kind.REGISTER] = self.sql_only.register
            self.handlers[Kind.LOOKUP] = self.sql_only.lookup
        self.idle_s = min([IDLE_S, *(each.hears_every_s for each in self.stores.followed)])
        self.choose_at = 0.0
        self.status_at = 0.0
        self.flushes = 0
        self.written = True
        self.report()

    def prepare(self, child: Child) -> Commit | None:
        """Prepare a reload: load added gateway tables and return the commit function, or None.

        The commit also applies the new settings to the mirrors and the sql-only registrar.
        """
        commit = self.gateways.prepare(child)
        if commit is None:
            return None

        def commit_all() -> None:
            commit()
            for each in self.stores.followed:
                each.begin_anew()
            if self.sql_only is not None:
                self.sql_only.begin_anew()

        return commit_all

    def serve(self) -> int:
        """Run the main loop until told to stop, then write the remaining changes."""
        child = self.child
        poll = select.poll()
        for fd in (child.stop_fd, child.parent_fd, self.wake_fd):
            poll.register(fd, select.POLLIN)
        ended = {child.stop_fd, child.parent_fd}
        child.beat()
        while True:
            busy = self.tick(time.monotonic())
            child.beat()
            child.readers.wake()
            if busy or not self._fall_asleep():
                ready = poll.poll(0)
            else:
                ready = poll.poll(self.poll_timeout() * 1_000)
            self.ring.awake(READER_STORAGE)
            self.questions.awake()
            for fd, _ in ready:
                if fd in ended:
                    return self.finish()
                with suppress(BlockingIOError):
                    os.eventfd_read(fd)

    def _fall_asleep(self) -> bool:
        if not self.questions.announce_sleep():
            return False
        return not self.wakes or self.ring.announce_sleep(READER_STORAGE, self.reader.position)

    def poll_timeout(self) -> float:
        """Return how many seconds the main loop may sleep."""
        if self.answerer.deliveries.kept:
            return REPEAT_S
        return RETRY_S if self.wakes and not self.stores.is_served else self.idle_s

    def tick(self, now: float) -> bool:
        """Serve queries, read changes and do due writes. Return True if more work is waiting."""
        self.answerer.deliveries.repeat(now)
        self.queries.deliver()
        self.provisioning.deliver()
        asked = self.questions.pop(QUESTIONS)
        self.handle([data for _, _, _, data in asked])
        took = 0
        if self.schedule:
            took = self.take_notes(now)
            if now >= self.choose_at or not self.stores.is_served:
                self.choose_at = now + RETRY_S
                before = self.stores.active
                self.stores.choose()
                if self.stores.active != before:
                    self.report()
            due = {number for number, at in self.write_at.items() if now >= at}
            if due:
                for number in due:
                    self.write_at[number] = now + self.schedule[number]
                self.write(due)
        if self.sql_only is not None:
            self.sql_only.sweep(now)
        self.stores.hear(now)
        self.arrivals.tick(now)
        self.gateways.look(now)
        if now >= self.status_at:
            self.status_at = now + STATUS_S
            for store in self.stores.stores:
                if store not in self.stores.active:
                    # probe it, so that recovery is noticed without a failed query
                    store.database.is_well()
            self.report()
        more = self.users.tick(int(time.time())) or self.stores.look_on()
        more = self.call_records.tick(now) or more
        return more or len(asked) == QUESTIONS or took == NOTES

    def take_notes(self, now: float) -> int:
        """Queue the new entries of the change ring and return their number."""
        changes = self.reader.take(NOTES, int(now * 1_000))
        self.stores.note(changes)
        if self.reader.overrun:
            self.child.log.notice("change ring overrun", remedy="comparing the whole table")
            self.reader.resume()
            self.stores.note_all()
        if len(changes) < NOTES:
            self.stores.read_at = int(time.time())
        return len(changes)

    def write(self, tables: set[int]) -> bool:
        """Flush the given tables. Return True if all active databases have their changes.

        Workers that wait for registrations to be stored are notified.
        """
        position, has_all = self.reader.position, True
        for table_id in sorted(tables):  # registrations first
            if not self.stores.flush(table_id):
                has_all = False
            elif table_id == LOCATION:
                self.refusals.add(self.stores.take_refused(), position)
                self.ring.set_done(READER_STORAGE, position)
                if self.prompt:
                    tell_workers(self.child, InternalMessage.DURABLE, b"")
        return has_all

    def finish(self) -> int:
        """Shut down: keep writing until the workers have exited, then flush the rest."""
        deadline = time.monotonic() + LAST_WORDS_S
        slots = self.child.tables.slots
        is_alone = False
        while time.monotonic() < deadline and not is_alone:
            self.tick(time.monotonic())
            self.child.beat()
            is_alone = not any(row.role.startswith("udp worker") for row in slots.live())
            if not is_alone:
                select.select([], [], [], 0.01)
        while self.take_notes(time.monotonic()):
            pass
        if self.write(set(self.schedule)):
            if is_alone and self.stores.is_whole:
                followed = [each for store in self.stores.active for each in store.followed]
                mirrors = [each for each in followed if isinstance(each, Mirror)]
                databases = {each.database for each in mirrors}
                tables = [each.table for each in mirrors]
                say_farewell(databases, self.child.config.node.id, tables)
        elif self.stores.pending:
            self.child.log.error("changes not written", records=self.stores.pending)
        self.stores.close()
        return 0

    # -- Queries and commands --------------------------------------------------------------------

    def handle(self, asked: list[bytes]) -> None:
        """Dispatch a batch of queries, combining subscriber lookups and keeping others in order."""
        users: list[StorageQuery] = []
        for data in asked:
            self.counters.add(ids.STORAGE_QUESTIONS)
            try:
                question = decode_question(data)
                handler = self.handlers.get(question.kind)
            except ValueError:
                continue
            if question.kind == Kind.SUBSCRIBER and len(question.fields) == USER_FIELDS:
                users.append(question)
            elif handler is not None:
                handler(question)
        self.answerer.answer_together(users)
        self.users.note(len(users), time.monotonic())

    def flush_now(self, _question: StorageQuery) -> None:
        """Write all pending changes and publish the result (`ul_flush`)."""
        self.write_everything()
        self.flushes += 1  # the waiting command sees this counter change only after the write
        self.report()

    def write_everything(self) -> None:
        """Write all changes made so far, in all mirrored tables."""
        while self.take_notes(time.monotonic()) == NOTES:
            pass
        has_all = self.write(set(self.schedule))
        self.written = has_all and self.stores.is_whole

    def sync(self, question: StorageQuery) -> None:
        """Load other writers' `location` rows and write the missing ones (`ul_sync`)."""
        self.stores.compare(LOCATION)
        self.flush_now(question)

    def sync_dialogs(self, question: StorageQuery) -> None:
        """Load the rows that other writers added to the `dialog` table (`dlg_db_sync`)."""
        self.write_everything()
        self.stores.compare(DIALOGS)
        self.flush_now(question)

    def restore_dialogs(self, question: StorageQuery) -> None:
        """Rewrite all active dialogs and delete all other rows (`dlg_restore_db`)."""
        self.stores.rewrite_dialogs()
        self.stores.choose()
        self.flush_now(question)

    def set_database(self, question: StorageQuery) -> None:
        """Allow or forbid a database, optionally retrying it at once (`db_set`)."""
        index, allowed, again = (int(field or 0) for field in question.fields)
        breaker = self.stores.stores[index].database.breaker
        breaker.allowed = bool(allowed)
        if again:
            breaker.try_again()
        self.choose_at = 0.0
        self.report()

    def report(self) -> None:
        """Publish the storage status on its shared page, for `db_status`."""
        self.page.write(
            orjson.dumps(
                {
                    "mode": self.child.config.storage.mode,
                    "policy": self.stores.policy,
                    "loaded": self.stores.has_loaded(set(self.schedule)),
                    "lists": True,  # this version supports all list queries of workers
                    "away": any(group.is_away for group in self.stores.groups),
                    "tables": sorted(self.stores.loaded),
                    "flushes": self.flushes,
                    "pending": self.stores.pending,
                    "written": self.written,
                    SETTLED: self.stores.settled(int(time.time())),
                    "databases": self.stores.status(),
                }
            )
        )


def schedule_of(config: Config) -> dict[int, float]:
    """Return the write interval in seconds of each mirrored table, by table id."""
    storage, dialog = config.storage, config.dialog
    schedule = {}
    if storage.mode in MIRRORED:
        schedule[LOCATION] = 0.0 if storage.mode in PROMPT else storage.interval_seconds
    if dialog.is_stored:
        periods = {DELAYED: float(dialog.db_update_period), SHUTDOWN: inf}
        schedule[DIALOGS] = periods.get(dialog.db_mode, 0.0)
    return schedule


def serve(child: Child) -> int:
    """Run the storage process until it is told to stop, and return the exit status."""
    count_statements(child.tables.slots.counters(child.slot))
    return StorageProcess(child).serve()
