"""Shared cache of database query results, each with an expiry time."""

from __future__ import annotations

from proxy.shm.attach import FileTable


class QueryCacheTable(FileTable):
    """Cache of database results. Units count negative results; expiry is in Unix seconds."""

    KIND = b"answers"
