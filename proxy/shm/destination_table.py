"""Shared table of destination states: which gateways are up and which are down."""

from __future__ import annotations

from proxy.shm.attach import FileTable


class DestinationTable(FileTable):
    """Shared table of destination states. A record expires when a tombstone can be dropped."""

    KIND = b"destinations"
