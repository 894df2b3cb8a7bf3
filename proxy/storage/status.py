"""Status that the storage process publishes for other processes on a shared JSON page."""

from __future__ import annotations

import orjson

REMOVALS_WRITTEN_KEY = "removals_written"


def persisted_removal_version(page: bytes, table_id: int) -> int:
    """Return the version below which a table's removals are all in the databases.

    The result is 0 until the storage process has published one.
    """
    said = orjson.loads(page).get(REMOVALS_WRITTEN_KEY, {}) if page else {}
    return int(said.get(str(table_id), 0))
