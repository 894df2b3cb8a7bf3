"""Status that the storage process publishes as JSON in shared memory for other processes."""

from __future__ import annotations

import orjson

from proxy.shm.table_ids import LOCATION_TABLE_ID

JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS = "removals_written"


def is_location_loaded(storage_status: bytes) -> bool:
    """Return True if the storage process has loaded all registrations since the server's start."""
    return LOCATION_TABLE_ID in orjson.loads(storage_status or b"{}").get("tables", ())


def is_database_away(storage_status: bytes) -> bool:
    """Return True if the storage process reports that no database is available, not even for loading."""
    status = orjson.loads(storage_status or b"{}")
    return bool(status.get("away")) and not status.get("loading")


def persisted_deletions_watermark(storage_status: bytes, table_id: int) -> int:
    """Return how far the deletions from a shared table have been written to the databases. The
    result is a record version: all deletions with a lower version are written.

    `storage_status` is the JSON status that the storage process publishes. The result is 0 until
    that process has published a version for the table.
    """
    versions = orjson.loads(storage_status).get(JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS, {}) if storage_status else {}
    return int(versions.get(str(table_id), 0))
