"""The shared table of the user directory."""

from __future__ import annotations

from proxy.shm.attach import FileBackedHashTable


class DirectoryTable(FileBackedHashTable):
    """A copy of the users and aliases in the database. Its records do not expire."""

    FILE_TYPE_TAG = b"users"
    EXPECTED_BYTES_PER_RECORD = 200
