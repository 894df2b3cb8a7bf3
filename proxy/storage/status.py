"""Status that the storage process publishes for other processes on a shared JSON page."""

from __future__ import annotations

import orjson

REMOVALS_WRITTEN_KEY = "removals_written"


def persisted_removal_version(page: bytes, table_id: int) -> int:
    """Return the version below which all deletions from a table have been written to the databases.

    `page` is the JSON status that the storage process publishes. The result is 0 until that process
    has published a version for the table.
    """
    said = orjson.loads(page).get(REMOVALS_WRITTEN_KEY, {}) if page else {}
    return int(said.get(str(table_id), 0))
