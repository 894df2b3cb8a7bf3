"""Copies a table of users or aliases into the user cache, a page at a time."""

from __future__ import annotations

import marshal
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from sqlalchemy import BigInteger, Column, Select, bindparam

from proxy.features.auth.cache_renewal import renew_entries
from proxy.features.auth.result_cache import RESULT_FOUND, UserCache
from workers.storage.database_set import DatabaseSet

ROWS_PER_PAGE: Final = 1_000
BEFORE_FIRST_ROW: Final = -1
AFTER_LAST_ROW: Final = 2**63 - 1
_MAX_SHARE_OF_CACHE: Final = 3 / 4  # the rest is for individual lookups

# Takes the column names and a row. Returns the cache key and the encoded result, or None to skip the row.
RowEncoder = Callable[[Sequence[str], Sequence[Any]], tuple[bytes, bytes | None]]


class _Page(NamedTuple):
    """The rows of a range of IDs, as they were last read. Few pages change, and encoding costs more than reading."""

    last_id: int
    row_count: int
    rows_hash: int
    packed_entries: bytes  # takes half the memory of the lists

    def unpack(self) -> tuple[list[bytes], list[bytes]]:
        """Return the cache keys and their encoded results."""
        keys, results = marshal.loads(self.packed_entries)
        return keys, results


def max_preloaded_entries(cache: UserCache) -> int:
    """Return the number of entries beyond which preloading adds none."""
    return int(cache.table.capacity * _MAX_SHARE_OF_CACHE)


class UserTableCopier:
    """Makes the cache entries of one table's rows agree with the database."""

    def __init__(
        self, databases: DatabaseSet, cache: UserCache, query: Select[Any], id_column: Column[Any], encode: RowEncoder
    ) -> None:
        self._databases, self._cache, self._encode_row = databases, cache, encode
        after, last = (bindparam(name, type_=BigInteger()) for name in ("after", "last"))
        self._query = query.where(id_column > after, id_column <= last).order_by(id_column).limit(ROWS_PER_PAGE)
        self._pages: dict[int, _Page] = {}  # by the ID after which they start

    def copy_page(self, after_id: int, now: int, received_at: int, older_than: int) -> int:
        """Copy the page that follows `after_id`; return its last ID, which is `AFTER_LAST_ROW` for the last page.

        `received_at` and `older_than` are passed to `renew_entries`.
        """
        page = self._read_page(after_id)
        keys, results = page.unpack()
        mismatches = renew_entries(self._cache, keys, results, received_at, older_than)
        if mismatches and self.store_as_expired({keys[index]: results[index] for index in mismatches}, now):
            # A user may have been changed and invalidated since the read, so only a second read makes an entry valid.
            page = self._read_page(after_id)
            renew_entries(self._cache, *page.unpack(), received_at, older_than)
        return page.last_id

    def _read_page(self, after_id: int) -> _Page:
        known = self._pages.get(after_id)
        # A page keeps its range until it is half empty, or one deleted row would change all later pages.
        last_id = known.last_id if known and 2 * known.row_count >= ROWS_PER_PAGE else AFTER_LAST_ROW
        names, rows = self._databases.fetch_driver_rows(self._query, after=after_id, last=last_id)
        if len(rows) == ROWS_PER_PAGE:
            last_id = rows[-1][names.index("id")]
        try:
            rows_hash = hash(tuple(rows))
        except TypeError:  # an operator's column with arrays or JSON
            rows_hash = hash(repr(rows))
        if known and (known.last_id, known.rows_hash) == (last_id, rows_hash):
            return known
        entries = {key: result for key, result in (self._encode_row(names, row) for row in rows) if result}
        for replaced in [start for start in self._pages if after_id <= start < last_id]:
            for deleted_key in self._pages.pop(replaced).unpack()[0] - entries.keys():
                self._cache.invalidate(deleted_key)
        packed = marshal.dumps(([*entries], [*entries.values()]))
        self._pages[after_id] = page = _Page(last_id, len(rows), rows_hash, packed)
        return page

    def store_as_expired(self, entries: dict[bytes, bytes], now: int) -> bool:
        """Store entries so that they serve only during an outage; return True if any was stored."""
        cache, has_stored = self._cache, False
        room = max_preloaded_entries(cache) - cache.table.count
        for key, result in entries.items():
            cached = cache.get_result(key)
            if cached.lookup_status != RESULT_FOUND:
                # A fresh "not found" may stand for a deletion that has not been replicated yet.
                if room <= 0 or cache.is_fresh(cached, now):
                    continue
                room -= 1
            has_stored |= cache.store_result(key, RESULT_FOUND, result, now - cache.ttl)
        return has_stored
