"""Shared table of destination states: which gateways are up and which are down."""

from __future__ import annotations

from proxy.shm.attach import FileBackedHashTable


class DestinationHealthTable(FileBackedHashTable):
    """The shared memory table that records which gateways are up and which are down.

    Only tombstones (markers of deleted records) have an expiry time, which says when they can be
    dropped.
    """

    FILE_TYPE_TAG = b"destinations"
