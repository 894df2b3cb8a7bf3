"""Base class for mirroring a shared-memory table to a table in an SQL database."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import Connection

from proxy.limits import counters as ids
from proxy.registrar.binding import Binding
from proxy.registrar.row_differences import Difference, KnownRows, known_of, uncertain
from proxy.registrar.row_refreshes import Refresh
from proxy.registrar.rows import Row
from proxy.shm.table import Table
from proxy.storage.statements import Versioned, delete_known, page
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadSchema, BadStatement, Database
from workers.storage.mirrored_table import BATCH, FollowedTable
from workers.storage.row_writer import DELETED, RowWriter, kind_of, parts
from workers.storage.shutdown_marker import left_since
from workers.system.clocks import wall_ms

COUNTER_BITS: Final = 16
ROWS: Final = 500  # rows read per rescan step
RECORDS: Final = 2_000  # records checked per rescan step


class NotAsKnown(Exception):
    """Another writer changed a row, so the transaction was rolled back."""


class CommitGroup:
    """The row changes of one transaction, and each record's known state after the commit."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.refreshed: list[Refresh] = []
        self.deleted: list[dict[str, Any]] = []
        self.removed: list[tuple[bytes, Binding]] = []  # tombstones to publish for other nodes
        self.known: dict[bytes, KnownRows | None] = {}  # None: the record has no rows left

    def pieces(self, replaced: dict[int, Row]) -> Iterator[CommitGroup]:
        """Split the batch into transactions: deletions, then each row with those it replaces.

        Refreshes are omitted, because none are made for a record after a failed transaction.
        """
        rest = CommitGroup()
        rest.removed = self.removed
        rest.deleted = [each for each in self.deleted if each["identity"] not in replaced]
        if rest.deleted or rest.removed:
            yield rest
        for row in self.rows:
            piece = CommitGroup()
            piece.rows = [row]
            piece.deleted = [each for each in self.deleted if replaced.get(each["identity"]) is row]
            yield piece


def second_look(mirror: Mirror, since: int) -> Iterator[bool]:
    """Rescan a database in steps: load other writers' rows and requeue the missing ones.

    `since` is the version of a change made now. Rows with later versions may be written during the
    scan, so they do not count as missing.

    Other servers may have written to the database, or it may be a lagging replica or a restored
    backup. Each step reads only a few rows, because REGISTER responses wait for the writes between
    steps.
    """
    seen = array("Q")
    for rows in mirror.pages(ROWS):
        seen.extend(int(row[mirror.identity]) for row in rows)
        mirror.take_over(rows)
        yield True
    mirror.all_read()
    mirror.hear()  # rows that other nodes removed do not count as missing
    keys = list(mirror.known)
    for start in range(0, len(keys), RECORDS):
        for key in keys[start : start + RECORDS]:
            known = mirror.known.get(key)
            if known is None:
                continue
            there = [
                (identity, version)
                for identity, version in known.versions.items()
                if version >= since or has(seen, identity)
            ]
            if 2 * len(there) < len(known.rows):
                mirror.known[key] = known_of(there, 0, known.told)
                mirror.note([key])
        yield True


def has(numbers: array[int], wanted: int) -> bool:
    """Return True if a sorted array contains a number."""
    at = bisect_left(numbers, wanted)
    return at < len(numbers) and numbers[at] == wanted


class Mirror(FollowedTable[KnownRows]):
    """This node's view of one table's rows in one SQL database.

    Subclasses compute the row changes for a record and load rows into memory.
    """

    rows: Versioned
    page_rows: int

    def __init__(self, child: Child, database: Database, table_id: int, table: Table) -> None:
        super().__init__(child, database, table_id, table)
        self.database = database
        self.title = self.rows.table.name
        self.left = 0  # lower versions were in the database at the last shutdown; 0 if unknown
        (key,) = self.rows.table.primary_key.columns
        self.identity = key.name
        self._as_bytes = isinstance(self.rows.mark, bytes)
        self._writer = RowWriter(self.rows, database.engine.dialect)
        self._delete = delete_known(self.rows, kind_of(database.engine.dialect))

    # -- Implemented by subclasses ---------------------------------------------------------------

    def difference(self, key: bytes, payload: bytes | None) -> Difference | None:
        """Return the row changes that bring the database in line with a record, or None."""
        raise NotImplementedError

    def plain_row(self, row: Row) -> Row:
        """Return the row in ASCII, for a database that rejects other characters."""
        raise NotImplementedError

    def take_over(self, rows: list[Row]) -> int:
        """Load rows into the in-memory table and return the number of changed records.

        Loaded rows are recorded in `known`. Rows that the table cannot hold are left alone.
        """
        raise NotImplementedError

    def replaced(self, group: CommitGroup) -> dict[int, Row]:
        """Map the id of each of a record's deleted rows to the new row that replaces it."""
        return {each["identity"]: row for each in group.deleted for row in group.rows}

    def unusable(self, error: BadSchema) -> Unavailable:
        """Handle a table with the wrong schema and return the exception to raise."""
        self.database.give_up(str(error))
        return Unavailable(str(error))

    def look_again(self) -> None:
        """Start an incremental rescan, which does not hold up pending writes."""
        self.looks = second_look(self, wall_ms() << COUNTER_BITS)

    # -- Writing to the database -----------------------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes, one transaction per batch. Raise Unavailable if down."""
        while self.pending:
            keys = list(islice(self.pending, BATCH))
            self._write(keys)
            for key in keys:
                self.pending.pop(key, None)
            self.child.beat()
        self.left = 0

    def _write(self, keys: list[bytes]) -> None:
        """Write records in one transaction. If it is rejected, bisect to find the bad record."""
        group = self.group_of(keys)
        if not group.known:
            return
        try:
            self._commit(group)
        except BadStatement:
            middle = len(keys) // 2
            if middle:
                self._write(keys[:middle])
                self._write(keys[middle:])
            else:
                self._write_plainly(keys[0])

    def _write_plainly(self, key: bytes) -> None:
        """Retry a rejected record row by row, in ASCII.

        Rows that are still rejected are retried when the record next changes.
        """
        group = self.group_of([key])
        group.rows = [self.plain_row(row) for row in group.rows]
        is_whole = True
        for piece in group.pieces(self.replaced(group)):
            try:
                self._commit(piece)
            except BadStatement as error:
                is_whole = False
                self.refuse_piece(key, piece, error)
        if is_whole:
            self._learn(group)

    def refuse_piece(self, key: bytes, piece: CommitGroup, error: BadStatement) -> None:
        """Report a part of a record that the database rejected."""
        self.refuse("row refused", key, error)

    def group_of(self, keys: list[bytes]) -> CommitGroup:
        """Build the write batch that brings the database in line with these records."""
        group = CommitGroup()
        for key in keys:
            self.add_to(group, key, self.table.snapshot(key)[0])
        return group

    def add_to(self, group: CommitGroup, key: bytes, payload: bytes | None) -> None:
        """Add one record's row changes to a write batch."""
        found = self.difference(key, payload)
        if found is not None:
            group.rows += found.rows
            group.removed += [(key, tombstone) for tombstone in found.removed]
            group.known[key] = found.known
            for identity, version in found.deleted.items():
                group.deleted.append({"identity": identity, "known": self._digits(version)})

    def _commit(self, group: CommitGroup) -> None:
        """Commit a write batch, with rows in key order so that two nodes cannot deadlock."""
        group.rows.sort(key=itemgetter(self.identity))
        group.refreshed.sort()
        group.deleted.sort(key=itemgetter("identity"))
        try:
            self.database.transaction(lambda connection: self.execute(connection, group))
        except BaseException as error:
            if not isinstance(error, NotAsKnown):
                self.counters.add(ids.STORAGE_FAILURES)
            for key, known in group.known.items():
                self.known[key] = uncertain(self.known.get(key), known)
            if isinstance(error, BadSchema):
                raise self.unusable(error) from None
            raise
        self._learn(group)
        self.counters.add(ids.STORAGE_TRANSACTIONS)
        self.counters.add(ids.STORAGE_ROWS_WRITTEN, len(group.rows) + len(group.refreshed))
        self.counters.add(ids.STORAGE_ROWS_DELETED, len(group.deleted))

    def _learn(self, group: CommitGroup) -> None:
        """Update the known database state after a batch has been written."""
        for key, known in group.known.items():
            if known is None:
                self.known.pop(key, None)
            else:
                self.known[key] = known

    def execute(self, connection: Connection, group: CommitGroup) -> None:
        """Execute a write batch's deletes and upserts inside a transaction."""
        for some in parts(group.deleted, DELETED):
            connection.execute(self._delete, some)
        if group.rows:
            self._writer.write(connection, group.rows)

    def _digits(self, version: int) -> str | bytes:
        digits = f"{version:016x}"
        return digits.encode() if self._as_bytes else digits

    # -- Reading from the database ---------------------------------------------------------------

    def compare(self) -> int:
        """Load the records that only the database has, and queue every other difference.

        Return the number of in-memory records that changed.
        """
        self.forget()
        changed = 0
        for rows in self.pages(self.page_rows):
            changed += self.take_over(rows)
            self.child.beat()
        self.all_read()
        self.hear()
        self.left = left_since(self.database, self.child.config.node.id, self.table)
        self.note_all()
        self.current = True
        return changed

    def all_read(self) -> None:
        """Hook that is called after all rows of the table have been read."""

    def pages(self, limit: int) -> Iterator[list[Row]]:
        """Yield all rows in primary key order, in pages of `limit` rows."""
        statement = page(self.rows.table, limit)
        after = -1
        names = [column.name for column in statement.selected_columns]
        while True:
            found = self._fetch(statement, after)
            rows = [dict(zip(names, row, strict=True)) for row in found]
            yield rows
            if len(rows) < limit:
                return
            after = rows[-1][self.identity]

    def _fetch(self, statement: Any, after: int) -> Any:
        try:
            return self.database.fetch(statement, after=after)
        except BadStatement as error:  # this query can only fail on a wrong schema
            raise self.unusable(BadSchema(str(error))) from None


def version_at(seconds: int) -> int:
    """Return the version that a change made at this Unix time would have."""
    return seconds * 1_000 << COUNTER_BITS


def default_domain(child: Child) -> bytes:
    """Return the domain for rows without one: the first local domain or listener address."""
    config = child.config
    host = config.listen.udp[0].host
    return next(iter(config.node.domains), f"[{host}]" if ":" in host else host).encode()


def home_left_out(child: Child) -> bytes:
    """Return the domain that is omitted from `location` rows, or b"" if none is."""
    return b"" if child.config.storage.use_domain else default_domain(child)
