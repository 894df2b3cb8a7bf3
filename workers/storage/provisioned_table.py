"""Reads and writes one table of provisioned rows, using the columns it actually has."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

from sqlalchemy import (
    Connection,
    TableClause,
    and_,
    bindparam,
    column,
    insert,
    inspect,
    select,
    update,
)
from sqlalchemy import delete as delete_from
from sqlalchemy import table as table_clause

from proxy.errors import SipherdError
from proxy.storage.provisioned import KEYS, added, number_of, sum_of
from proxy.storage.schema import BINDING_URI

PAGE: Final = 1_000  # rows read per query
# prefix of bind parameters that hold a column's current value, not its new one
IDENTITY: Final = "row "

Values = tuple[Any, ...]


class Stored(NamedTuple):
    """A table row: its primary key and its replicated column values."""

    identity: Values
    values: Values


class SeenPage(NamedTuple):
    """A cached range of rows from the last scan, used to skip unchanged ranges."""

    seen: int  # hash of the rows' contents
    numbers: array[int]  # record id of each row
    sums: array[int]


class Seen(NamedTuple):
    """The records that a table scan found to have possibly changed."""

    numbers: set[int]
    sums: dict[int, int]  # checksums of the records that exist
    keys: dict[int, list[str]]  # keys of the records whose rows were re-read

    def add(self, page: SeenPage) -> None:
        """Add a page's record ids and row checksums to the scan result."""
        self.numbers.update(page.numbers)
        for number, said in zip(page.numbers, page.sums, strict=True):
            self.sums[number] = added(self.sums.get(number, 0), said)


class ProvisionedTable:
    """A provisioned table, with the columns and record key found by inspecting the database."""

    def __init__(self, connection: Connection, name: str) -> None:
        inspector = inspect(connection)
        columns = [as_spelled(each["name"]) for each in inspector.get_columns(name)]
        identity = list(inspector.get_pk_constraint(name)["constrained_columns"])
        unique = [
            [as_spelled(column) for column in each["column_names"] if column]
            for each in inspector.get_unique_constraints(name)
        ]
        key = KEYS.get(name) or next(iter(unique), None) or identity
        if not key or not set(key) <= set(columns) or not identity:
            raise SipherdError(
                f"table {name} has no unique key that identifies a row across databases"
            )
        self.name = name
        self.key = list(key)
        self.is_unique = name not in KEYS
        self.identity = identity
        # An auto-increment id differs between databases, so it is not replicated.
        self.columns = [each for each in columns if each in key or each not in identity]
        self._key_at = [self.columns.index(each) for each in self.key]
        self._table: TableClause = table_clause(name, *map(column, columns))
        c = self._table.c
        self._rows = select(*(c[each] for each in (*identity, *self.columns)))
        self._is_one = and_(*(c[each] == bindparam(f"{IDENTITY}{each}") for each in identity))

    def key_of(self, values: Sequence[Any]) -> list[str]:
        """Return the record key of a row."""
        return [str(values[at]) for at in self._key_at]

    def look(
        self, connection: Connection, former: Mapping[int, SeenPage], doubtful: set[int]
    ) -> tuple[dict[int, SeenPage], Seen]:
        """Scan the table. Return its pages and the records that may have changed.

        `former` holds the pages of the previous scan. The records in `doubtful` are always
        included.
        """
        pages: dict[int, SeenPage] = {}
        found = Seen(set(doubtful), {}, {})
        # skip decoding text, since most pages are unchanged
        if connection.dialect.name == "sqlite":
            driver: Any = connection.connection.driver_connection
            decode, driver.text_factory = driver.text_factory, bytes
            try:
                self._look(connection, former, pages, found)
            finally:
                driver.text_factory = decode
        else:
            self._look(connection, former, pages, found)
        return pages, found

    def _look(
        self,
        connection: Connection,
        former: Mapping[int, SeenPage],
        pages: dict[int, SeenPage],
        found: Seen,
    ) -> None:
        doubtful = set(found.numbers)
        for place, some in groupby(self._all(connection), self._place_of):
            rows = list(some)
            # Hash the repr, because -1 and -2 have the same hash and PostgreSQL arrays and JSON
            # have none.
            page, seen = former.get(place), hash(repr([*map(tuple, rows)]))
            if page is not None and page.seen == seen:
                pages[place] = page
                # Without a unique key, a record may also have rows in other pages.
                if self.is_unique and (not doubtful or doubtful.isdisjoint(page.numbers)):
                    continue
            else:
                page = pages[place] = self._read(seen, rows, found.keys)
            found.add(page)
        for place, page in former.items():
            if pages.get(place) is not page:
                found.numbers.update(page.numbers)

    def _read(
        self, seen: int, rows: Sequence[Sequence[Any]], keys: dict[int, list[str]]
    ) -> SeenPage:
        values = [self._split(row).values for row in rows]
        names = [self.key_of(each) for each in values]
        numbers = [number_of(self.name, key) for key in names]
        keys.update(zip(numbers, names, strict=True))
        sums = [sum_of(self.columns, each) for each in values]
        return SeenPage(seen, array("Q", numbers), array("Q", sums))

    def rows(self, connection: Connection) -> Iterator[Stored]:
        """Iterate over all rows of the table."""
        return map(self._split, self._all(connection))

    def _place_of(self, row: Sequence[Any]) -> int:
        return row[0] // PAGE if isinstance(row[0], int) else 0

    def _all(self, connection: Connection) -> Iterator[Sequence[Any]]:
        """Yield all raw rows in primary key order, paged if the key is a single column."""
        first = self._table.c[self.identity[0]]
        if len(self.identity) > 1:
            yield from connection.execute(self._rows.order_by(first)).all()
            return
        rows = connection.execute(self._rows.order_by(first).limit(PAGE)).all()
        following = self._rows.where(first > bindparam("after")).order_by(first).limit(PAGE)
        while rows:
            yield from rows
            if len(rows) < PAGE:
                return
            rows = connection.execute(following, {"after": _text(rows[-1][0])}).all()

    def _split(self, row: Sequence[Any]) -> Stored:
        width = len(self.identity)
        values = tuple(map(_text, row))
        return Stored(values[:width], values[width:])

    def fetch(self, connection: Connection, keys: Sequence[list[str]]) -> dict[int, list[Stored]]:
        """Return the rows of the records with these keys, by record id."""
        wanted = {number_of(self.name, key) for key in keys}
        first = self._table.c[self.key[0]]
        query = self._rows.where(first.in_(sorted({key[0] for key in keys})))
        found: dict[int, list[Stored]] = defaultdict(list)
        for row in map(self._split, connection.execute(query)):
            if (number := number_of(self.name, self.key_of(row.values))) in wanted:
                found[number].append(row)
        return found

    def sum_of(self, rows: Sequence[Stored]) -> int:
        """Return the checksum of a record's rows, or 0 if it has none."""
        total = 0
        for row in rows:
            total = added(total, sum_of(self.columns, row.values))
        return total

    def write(
        self,
        connection: Connection,
        columns: Sequence[str],
        records: Sequence[tuple[Sequence[Stored], Sequence[Sequence[Any]]]],
    ) -> None:
        """Replace local rows with a peer's rows, ignoring columns that this table lacks."""
        shared = [(at, name) for at, name in enumerate(columns) if name in self.columns]
        old: list[dict[str, Any]] = []
        changed: list[dict[str, Any]] = []
        new: list[dict[str, Any]] = []
        for here, wanted in records:
            told = [{name: row[at] for at, name in shared} for row in wanted]
            names = [
                {
                    IDENTITY + name: value
                    for name, value in zip(self.identity, each.identity, strict=True)
                }
                for each in here
            ]
            changed += [name | row for name, row in zip(names, told, strict=False)]
            old += names[len(told) :]
            new += told[len(names) :]
        if old:  # delete first, to free unique values
            connection.execute(delete_from(self._table).where(self._is_one), old)
        if changed:
            connection.execute(update(self._table).where(self._is_one), changed)
        if new:
            connection.execute(insert(self._table), new)


def as_spelled(name: str) -> str:
    """Return a column name as all nodes spell it, undoing PostgreSQL's case folding."""
    return BINDING_URI if name == BINDING_URI.lower() else name


def _text(value: Any) -> Any:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value
