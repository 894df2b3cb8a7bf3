"""Status that the storage process publishes as JSON in shared memory for other processes."""

from __future__ import annotations

import orjson

JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS = "removals_written"


def persisted_deletions_watermark(storage_status: bytes, table_id: int) -> int:
    """Return how far the deletions from a shared table have been written to the databases. The
    result is a record version: all deletions with a lower version are written.

    `storage_status` is the JSON status that the storage process publishes. The result is 0 until
    that process has published a version for the table.
    """
    versions = orjson.loads(storage_status).get(JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS, {}) if storage_status else {}
    return int(versions.get(str(table_id), 0))
