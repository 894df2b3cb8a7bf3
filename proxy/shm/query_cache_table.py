"""Shared cache of database query results, each with an expiry time."""

from __future__ import annotations

from proxy.shm.attach import FileBackedHashTable


class QueryCacheTable(FileBackedHashTable):
    """The shared memory table that caches the results of database queries.

    Expiry times are in Unix seconds. In this table, the inherited statistic `total_item_count` is
    the number of cached "not found" results.
    """

    FILE_TYPE_TAG = b"answers"
