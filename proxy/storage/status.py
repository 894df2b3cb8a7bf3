"""Status that the storage process publishes for other processes on a shared JSON page."""

from __future__ import annotations

import orjson

SETTLED = "removals_written"


def settled(page: bytes, table_id: int) -> int:
    """Return the version below which a table's removals are all in the databases.

    The result is 0 until the storage process has published one.
    """
    said = orjson.loads(page).get(SETTLED, {}) if page else {}
    return int(said.get(str(table_id), 0))
