"""Writes JSON records to the user directory, which has a single writer."""

from __future__ import annotations

from typing import Final

import orjson

from proxy.errors import LockTimeout, ShmError
from proxy.shm.directory_table import DirectoryTable

FULL_READ_INTERVAL_SHARE: Final = 0.8  # of `cache_ttl`
_NEVER_EXPIRES: Final = 0xFFFF_FFFF
_MAX_WRITE_ATTEMPTS: Final = 5  # a compaction can make a commit fail


def try_write_record(table: DirectoryTable, key: bytes, content: object) -> bool:
    """Write a record, or with None remove it. Return False if it does not fit, or if the table stays locked."""
    payload = None if content is None else orjson.dumps(content)
    for _ in range(_MAX_WRITE_ATTEMPTS):
        try:
            stored, cas_token = table.read_with_cas_token(key)
            if stored == payload or table.commit(key, cas_token, payload, _NEVER_EXPIRES, 0):
                return True
        except LockTimeout:
            continue
        except (ShmError, ValueError):
            return False
    return False
