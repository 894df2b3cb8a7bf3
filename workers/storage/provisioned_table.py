"""Reads and writes one database table of provisioned data, such as users or gateways. The columns
are found by inspecting the database, not taken from a fixed schema.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import groupby
from typing import Any, Final, NamedTuple

from sqlalchemy import (
    Connection,
    Insert,
    Integer,
    TableClause,
    and_,
    bindparam,
    column,
    func,
    insert,
    inspect,
    select,
    update,
)
from sqlalchemy import delete as delete_from
from sqlalchemy import table as table_clause

from proxy.errors import SipherdError
from proxy.storage.provisioned import (
    ADDED_DIALPLAN_KEY_COLUMNS,
    DIALPLAN_TABLE,
    MAX_BIGINT,
    RECORD_KEY_COLUMNS,
    append_checksum,
    combine_checksums,
    record_id_for_key,
    row_checksum,
)
from proxy.storage.schema import BINDING_URI_COLUMN_NAME
from workers.storage.row_writer import execute_for_rows

ROWS_PER_PAGE: Final = 1_000  # rows read per query
# prefix of bind parameters that hold a column's current value, not its new one
_CURRENT_VALUE_BIND_PARAM_PREFIX: Final = "row "
_DOMAIN_KEY_COLUMNS: Final = (["domain"], ["alias_domain"])

ColumnValues = tuple[Any, ...]
PageToScan = tuple[int, int, Callable[[], Sequence[Sequence[Any]]]]  # number, content hash, a function for its rows


class ProvisionedRow(NamedTuple):
    """A table row: its primary key and its replicated column values."""

    primary_key: ColumnValues
    values: ColumnValues


class ScannedRowRange(NamedTuple):
    """The checksums of one range of table rows, remembered from the previous scan for changes.

    The next scan skips the range if its content hash is the same.
    """

    content_hash: int  # hash of the rows' contents
    record_ids: array[int]  # record id of each row
    record_checksums: array[int]
    row_hashes: array[int]  # cheaper than a checksum, so that only the changed rows of a page need one


class TableScanResult(NamedTuple):
    """The records that may have changed since the previous scan of a replicated database table.

    A record is one provisioned item, such as a user or a gateway, and may consist of several rows.
    """

    record_ids: set[int]
    checksum_by_record_id: dict[int, int]  # checksums of the records that exist
    keys_by_record_id: dict[int, list[str]]  # keys of the records whose rows were re-read

    def add_checksums(self, page: ScannedRowRange, add_checksum: Callable[[int, int], int]) -> None:
        """Add the checksums of those rows of a page that belong to the records in `record_ids`."""
        if self.record_ids.isdisjoint(page.record_ids):
            return
        for record_id, checksum in zip(page.record_ids, page.record_checksums, strict=True):
            if record_id in self.record_ids:
                total = self.checksum_by_record_id.get(record_id, 0)
                self.checksum_by_record_id[record_id] = add_checksum(total, checksum)


class ReplicatedSqlTable:
    """A database table of provisioned data, such as users or gateways, that nodes replicate.

    Its columns, and the key that groups rows into records, are found by inspecting the database. `is_added` is True for
    a table in the second group of `group_replicated_tables`.
    """

    def __init__(self, connection: Connection, name: str, is_added: bool = False) -> None:
        inspector = inspect(connection)
        columns = [_canonical_column_name(item["name"]) for item in inspector.get_columns(name)]
        identity = list(inspector.get_pk_constraint(name)["constrained_columns"])
        unique_keys = [
            [_canonical_column_name(column) for column in item["column_names"] if column]
            for item in inspector.get_unique_constraints(name)
        ]
        key = RECORD_KEY_COLUMNS.get(name) or next(iter(unique_keys), None) or identity
        if name == DIALPLAN_TABLE and is_added:
            key = ADDED_DIALPLAN_KEY_COLUMNS
        if name == "address" and "ip_addr" in columns:  # Kamailio's table
            key = ("ip_addr", "grp", "mask", "port")
        if not key or not set(key) <= set(columns) or not identity:
            raise SipherdError(f"table {name} has no unique key that identifies a row across databases")
        self.name = name
        # The order of the rows decides between dial plan rules with the same priority.
        self.add_checksum = append_checksum if name == DIALPLAN_TABLE else combine_checksums
        self.key_columns = list(key)
        self.primary_key = identity
        key_types = [item["type"] for item in inspector.get_columns(name) if item["name"] in identity]
        integers = {item["name"] for item in inspector.get_columns(name) if isinstance(item["type"], Integer)}
        self._is_first_key_column_integer = key[0] in integers
        self._has_integer_key = len(key_types) == 1 and isinstance(key_types[0], Integer)
        # An auto-increment id differs between databases, so it is not replicated.
        self.columns = [item for item in columns if item in key or item not in identity or not self._has_integer_key]
        self._key_column_indexes = [self.columns.index(item) for item in self.key_columns]
        self._table: TableClause = table_clause(name, *map(column, columns))
        self._insert = _build_insert(name, tuple(columns))
        c = self._table.c
        self._all_rows_query = select(*(c[item] for item in (*identity, *self.columns)))
        self._named_rows_query = self._all_rows_query.where(c[key[0]].in_(bindparam("names", expanding=True)))
        self._named_rows_query = self._named_rows_query.order_by(c[identity[0]])
        self._row_match_condition = and_(
            *(c[item] == bindparam(f"{_CURRENT_VALUE_BIND_PARAM_PREFIX}{item}") for item in identity)
        )

    def record_key_of_row(self, values: Sequence[Any]) -> list[str]:
        """Return the values of a row's key columns as strings. They identify the record that the
        row belongs to, and are the same on all cluster nodes.
        """
        return [str(values[index]) for index in self._key_column_indexes]

    def scan_for_changed_records(
        self, connection: Connection, previous_page_checksums: Mapping[int, ScannedRowRange], ids_to_recheck: set[int]
    ) -> tuple[dict[int, ScannedRowRange], TableScanResult]:
        """Read a provisioned table to find the records that may have changed since the last scan.

        The table is read in ranges of rows, called pages. `previous_page_checksums` holds the page
        checksums from the previous scan.

        Return a pair: the new page checksums, and the records that may have changed. The records in
        `ids_to_recheck` are always included.
        """
        pages: dict[int, ScannedRowRange] = {}
        result = TableScanResult(set(ids_to_recheck), {}, {})
        # skip decoding text, since most pages are unchanged
        if connection.dialect.name == "sqlite":
            driver: Any = connection.connection.driver_connection
            decode, driver.text_factory = driver.text_factory, bytes
            try:
                self._scan_pages_for_changes(connection, previous_page_checksums, pages, result)
            finally:
                driver.text_factory = decode
        else:
            self._scan_pages_for_changes(connection, previous_page_checksums, pages, result)
        return pages, result

    def _scan_pages_for_changes(
        self,
        connection: Connection,
        previous_pages: Mapping[int, ScannedRowRange],
        pages: dict[int, ScannedRowRange],
        result: TableScanResult,
    ) -> None:
        for page_number, content_hash, read_rows in self.iter_pages(connection):
            page = previous_pages.get(page_number)
            if page is None or page.content_hash != content_hash:
                page = self._checksum_row_range(content_hash, read_rows(), page, result.keys_by_record_id)
                result.record_ids.update(page.record_ids)
            pages[page_number] = page
        for page_number, page in previous_pages.items():
            if pages.get(page_number) is not page:
                result.record_ids.update(page.record_ids)
        for page in pages.values():  # without a unique key, a changed record may have rows in unchanged pages
            result.add_checksums(page, self.add_checksum)

    def iter_pages(self, connection: Connection) -> Iterator[PageToScan]:
        """Yield the table in ranges of rows. A range's hash is comparable only within one process."""
        if connection.dialect.name == "sqlite" and self._has_integer_key:
            yield from self._iter_sqlite_pages(connection)
            return
        for page_number, page_rows in groupby(self._iter_raw_rows(connection), self._page_number_of_row):
            rows = list(page_rows)
            # Hash the repr, because -1 and -2 have the same hash and PostgreSQL arrays and JSON
            # have none.
            yield page_number, hash(repr([*map(tuple, rows)])), rows.copy

    def _iter_sqlite_pages(self, connection: Connection) -> Iterator[PageToScan]:
        """Yield the pages as SQLite serializes them. This must be cheap, because any write causes a scan."""
        key = self._table.c[self.primary_key[0]]
        in_page = key.between(bindparam("first"), bindparam("last"))
        contents = select(*(func.group_concat(func.quote(item)) for item in self._table.c)).where(in_page)
        next_key = select(func.min(key)).where(key > bindparam("last"))

        def read_rows(bounds: dict[str, int]) -> Sequence[Sequence[Any]]:
            return connection.execute(self._all_rows_query.where(in_page).order_by(key), bounds).all()

        first = connection.scalar(select(func.min(key)))
        while isinstance(first, int):
            page_number = first // ROWS_PER_PAGE
            bounds = {"first": first, "last": min((page_number + 1) * ROWS_PER_PAGE - 1, MAX_BIGINT)}
            yield page_number, hash(tuple(connection.execute(contents, bounds).one())), partial(read_rows, bounds)
            first = connection.scalar(next_key, bounds)

    def _checksum_row_range(
        self,
        content_hash: int,
        rows: Sequence[Sequence[Any]],
        previous: ScannedRowRange | None,
        keys: dict[int, list[str]],
    ) -> ScannedRowRange:
        page = ScannedRowRange(content_hash, array("Q"), array("Q"), hash_rows(rows))
        old = previous or ScannedRowRange(0, array("Q"), array("Q"), array("q"))
        known = dict(zip(old.row_hashes, zip(old.record_ids, old.record_checksums, strict=True), strict=True))
        for row, row_hash in zip(rows, page.row_hashes, strict=True):
            if (entry := known.get(row_hash)) is None:
                values = self.parse_row(row).values
                key = self.record_key_of_row(values)
                entry = record_id_for_key(self.name, key), row_checksum(self.columns, values)
                keys[entry[0]] = key
            page.record_ids.append(entry[0])
            page.record_checksums.append(entry[1])
        return page

    def iter_rows(self, connection: Connection) -> Iterator[ProvisionedRow]:
        """Iterate over all rows of the table."""
        return map(self.parse_row, self._iter_raw_rows(connection))

    def _page_number_of_row(self, row: Sequence[Any]) -> int:
        return row[0] // ROWS_PER_PAGE if isinstance(row[0], int) else 0

    def _iter_raw_rows(self, connection: Connection) -> Iterator[Sequence[Any]]:
        """Yield all raw rows in primary key order, paged if the key is a single column."""
        key_column = self._table.c[self.primary_key[0]]
        if len(self.primary_key) > 1:
            yield from connection.execute(self._all_rows_query.order_by(key_column)).all()
            return
        rows = connection.execute(self._all_rows_query.order_by(key_column).limit(ROWS_PER_PAGE)).all()
        next_page_query = (
            self._all_rows_query.where(key_column > bindparam("after")).order_by(key_column).limit(ROWS_PER_PAGE)
        )
        while rows:
            yield from rows
            if len(rows) < ROWS_PER_PAGE:
                return
            rows = connection.execute(next_page_query, {"after": _decode_if_bytes(rows[-1][0])}).all()

    def parse_row(self, row: Sequence[Any]) -> ProvisionedRow:
        """Convert a row of `iter_pages`."""
        width = len(self.primary_key)
        values = tuple(row)
        if bytes in map(type, values):
            values = tuple(map(_decode_if_bytes, values))
        return ProvisionedRow(values[:width], values[width:])

    def index_keys(self, keys: Iterable[list[str]]) -> dict[int, list[str]]:
        """Return these keys by the IDs of their records."""
        return {record_id_for_key(self.name, key): key for key in keys}

    def fetch_records(
        self, connection: Connection, key_by_id: Mapping[int, list[str]]
    ) -> dict[int, list[ProvisionedRow]]:
        """Read the database rows of the provisioned records with these keys, and return them grouped by record ID."""
        record_id_by_key = {tuple(map(str, key)): record_id for record_id, key in key_by_id.items()}
        keys = key_by_id.values()
        # PostgreSQL does not compare an integer with text.
        is_number = self._is_first_key_column_integer and all(key[0].removeprefix("-").isdecimal() for key in keys)
        values = sorted({int(key[0]) if is_number else key[0] for key in keys})
        query = self._named_rows_query
        if self.key_columns[1:] in _DOMAIN_KEY_COLUMNS and str(None) not in (domains := {key[1] for key in keys}):
            query = query.where(self._table.c[self.key_columns[1]].in_(sorted(domains)))  # every tenant may have a name
        rows_by_record_id: dict[int, list[ProvisionedRow]] = defaultdict(list)
        for row in map(self.parse_row, connection.execute(query, {"names": values}).all()):
            if record_id := record_id_by_key.get(tuple(self.record_key_of_row(row.values))):
                rows_by_record_id[record_id].append(row)
        return rows_by_record_id

    def checksum_of_rows(self, rows: Sequence[ProvisionedRow]) -> int:
        """Return one checksum over all database rows of a provisioned record, such as a user. Nodes
        compare these checksums to find differences. The result is 0 if there are no rows.
        """
        total = 0
        for row in rows:
            total = self.add_checksum(total, row_checksum(self.columns, row.values))
        return total

    def replace_records(
        self,
        connection: Connection,
        columns: Sequence[str],
        records: Sequence[tuple[Sequence[ProvisionedRow], Sequence[Sequence[Any]]]],
    ) -> None:
        """Overwrite records in the local database with a peer's version of them. `records` holds a
        (local rows, peer's rows) pair for each. `columns` names the columns of the peer's rows;
        those that the local table lacks are ignored.
        """
        common_columns = [(index, name) for index, name in enumerate(columns) if name in self.columns]
        old_rows: list[dict[str, Any]] = []
        changed: list[dict[str, Any]] = []
        new_rows: list[dict[str, Any]] = []
        for local_rows, peer_rows in records:
            inserts = [{name: row[index] for index, name in common_columns} for row in peer_rows]
            names = [
                {
                    _CURRENT_VALUE_BIND_PARAM_PREFIX + name: value
                    for name, value in zip(self.primary_key, item.primary_key, strict=True)
                }
                for item in local_rows
            ]
            changed += [name | row for name, row in zip(names, inserts, strict=False)]
            old_rows += names[len(inserts) :]
            new_rows += inserts[len(names) :]
        if old_rows:  # delete first, to free unique values
            connection.execute(delete_from(self._table).where(self._row_match_condition), old_rows)
        if changed:
            connection.execute(update(self._table).where(self._row_match_condition), changed)
        if new_rows:
            execute_for_rows(connection, self._insert, new_rows)


@lru_cache
def _build_insert(name: str, columns: tuple[str, ...]) -> Insert:
    """Return the same statement for each scan of a table, so that it is compiled once."""
    return insert(table_clause(name, *map(column, columns)))


def hash_rows(rows: Sequence[Sequence[Any]]) -> array[int]:
    """Return a hash of each row of a page, which is comparable only within one process."""
    return array("q", map(hash, map(repr, map(tuple, rows))))


def _canonical_column_name(name: str) -> str:
    """Return a column name in the spelling that all cluster nodes use. PostgreSQL reports names in
    lower case, so the one mixed-case name is restored here.
    """
    return BINDING_URI_COLUMN_NAME if name == BINDING_URI_COLUMN_NAME.lower() else name


def _decode_if_bytes(value: Any) -> Any:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value
