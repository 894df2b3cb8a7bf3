"""A table of an SQL database as the mirror of a shared one."""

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
ROWS: Final = 500  # read at a time
RECORDS: Final = 2_000  # gone through at a time


class NotAsKnown(Exception):
    """A row is not as this node has left it: the transaction was rolled back."""


class CommitGroup:
    """What one transaction writes, and what is known of each record after it."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.refreshed: list[Refresh] = []
        self.deleted: list[dict[str, Any]] = []
        self.removed: list[tuple[bytes, Binding]] = []  # tombstones that others are to know
        self.known: dict[bytes, KnownRows | None] = {}  # None: nothing is left of it

    def pieces(self, replaced: dict[int, Row]) -> Iterator[CommitGroup]:
        """The same in transactions of their own: what goes, then each row with what it replaces.

        No plain refresh is among them: none is made of a record after a transaction that failed.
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
    """Step by step: take over what others wrote, and have written again what is missing.

    `since` is the version of a change of now: later ones may be written behind our back.

    Other servers may have written to it, and it may be a replica that lacks its last second, or a
    copy of yesterday. A few rows are read at a time, for REGISTERs wait for what is written
    between.
    """
    seen = array("Q")
    for rows in mirror.pages(ROWS):
        seen.extend(int(row[mirror.identity]) for row in rows)
        mirror.take_over(rows)
        yield True
    mirror.all_read()
    mirror.hear()  # what others have removed is not missing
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
    """Whether a number is among some in their order."""
    at = bisect_left(numbers, wanted)
    return at < len(numbers) and numbers[at] == wanted


class Mirror(FollowedTable[KnownRows]):
    """The rows of one table in one database, as far as this node knows them.

    The kinds of rows say what differs, how a row is taken over, and what is known of it.
    """

    rows: Versioned
    page_rows: int

    def __init__(self, child: Child, database: Database, table_id: int, table: Table) -> None:
        super().__init__(child, database, table_id, table)
        self.database = database
        self.title = self.rows.table.name
        self.left = 0  # versions below this one were there when this node left; 0: nobody knows
        (key,) = self.rows.table.primary_key.columns
        self.identity = key.name
        self._as_bytes = isinstance(self.rows.mark, bytes)
        self._writer = RowWriter(self.rows, database.engine.dialect)
        self._delete = delete_known(self.rows, kind_of(database.engine.dialect))

    # -- what the kinds say ----------------------------------------------------------------------

    def difference(self, key: bytes, payload: bytes | None) -> Difference | None:
        """What has to be written so that the database says what the table says."""
        raise NotImplementedError

    def plain_row(self, row: Row) -> Row:
        """The row for a database that refuses other characters than ASCII."""
        raise NotImplementedError

    def take_over(self, rows: list[Row]) -> int:
        """Take over into the table what only the database has; how many records have changed.

        Rows are remembered in `known`, except those that the table could not take: they are let be.
        """
        raise NotImplementedError

    def replaced(self, group: CommitGroup) -> dict[int, Row]:
        """Of the rows of one record that are to be deleted: in which new row each lives on."""
        return {each["identity"]: row for each in group.deleted for row in group.rows}

    def unusable(self, error: BadSchema) -> Unavailable:
        """The table does not fit: what to raise instead."""
        self.database.give_up(str(error))
        return Unavailable(str(error))

    def look_again(self) -> None:
        """As said; nothing holds up what is to be written."""
        self.looks = second_look(self, wall_ms() << COUNTER_BITS)

    # -- telling the database --------------------------------------------------------------------

    def flush(self) -> None:
        """Write all that is pending, a transaction for each batch; raises Unavailable."""
        while self.pending:
            keys = list(islice(self.pending, BATCH))
            self._write(keys)
            for key in keys:
                self.pending.pop(key, None)
            self.child.beat()
        self.left = 0

    def _write(self, keys: list[bytes]) -> None:
        """One transaction; of one that is refused each half by itself, down to what is refused."""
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
        """A record that the database refuses once more: row by row, in letters that it surely has.

        What it still refuses is tried again with the next change of the record.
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
        """Say what of a record is not in the database."""
        self.refuse("row refused", key, error)

    def group_of(self, keys: list[bytes]) -> CommitGroup:
        """What one transaction has to write so that the database says what the table says."""
        group = CommitGroup()
        for key in keys:
            self.add_to(group, key, self.table.snapshot(key)[0])
        return group

    def add_to(self, group: CommitGroup, key: bytes, payload: bytes | None) -> None:
        """What has to be written of one record."""
        found = self.difference(key, payload)
        if found is not None:
            group.rows += found.rows
            group.removed += [(key, tombstone) for tombstone in found.removed]
            group.known[key] = found.known
            for identity, version in found.deleted.items():
                group.deleted.append({"identity": identity, "known": self._digits(version)})

    def _commit(self, group: CommitGroup) -> None:
        """One transaction; the rows in order of their keys, so that two nodes cannot deadlock."""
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
        """All of it is in the database."""
        for key, known in group.known.items():
            if known is None:
                self.known.pop(key, None)
            else:
                self.known[key] = known

    def execute(self, connection: Connection, group: CommitGroup) -> None:
        """The statements of a transaction."""
        for some in parts(group.deleted, DELETED):
            connection.execute(self._delete, some)
        if group.rows:
            self._writer.write(connection, group.rows)

    def _digits(self, version: int) -> str | bytes:
        digits = f"{version:016x}"
        return digits.encode() if self._as_bytes else digits

    # -- learning from the database --------------------------------------------------------------

    def compare(self) -> int:
        """Take over what only the database has; afterwards every difference is pending.

        How many records of the table have changed.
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
        """Every row has been seen."""

    def pages(self, limit: int) -> Iterator[list[Row]]:
        """All rows, so many at a time, in the order of their numbers."""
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
        except BadStatement as error:  # nothing but a table that is not as it should be
            raise self.unusable(BadSchema(str(error))) from None


def version_at(seconds: int) -> int:
    """The version that a change of that moment would have."""
    return seconds * 1_000 << COUNTER_BITS


def default_domain(child: Child) -> bytes:
    """The domain of rows without one."""
    config = child.config
    host = config.listen.udp[0].host
    return next(iter(config.node.domains), f"[{host}]" if ":" in host else host).encode()


def home_left_out(child: Child) -> bytes:
    """The domain that rows do not name; nothing where they name each."""
    return b"" if child.config.storage.use_domain else default_domain(child)
