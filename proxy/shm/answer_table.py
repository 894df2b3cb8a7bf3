"""Shared cache of database query results, each with an expiry time."""

from __future__ import annotations

from proxy.shm.attach import FileTable


class QueryCacheTable(FileTable):
    """Shared table that caches database query results.

    Expiry times are in Unix seconds. The table's gauge counts the negative results.
    """

    KIND = b"answers"
