"""Restarts the TTL of many entries of the user cache at once. result_cache.py describes the records."""

from __future__ import annotations

import cython

from proxy.errors import ShmError
from proxy.features.auth.result_cache import RESULT_FOUND, UserCache

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

_KEYS_PER_PREFETCH = 32


def renew_entries(
    cache: UserCache, keys: list[bytes], results: list[bytes], received_at: int, older_than: int
) -> list[int]:
    """Renew the entries that the database has confirmed; return the indexes of those that are missing or differ.

    No entry is added, so a concurrent invalidation is never undone.

    Args:
        results: The encoded rows that the database has for each of `keys`.
        received_at: The new start of the TTL.
        older_than: An entry that was received at this time or later is not written.
    """
    table = cache.table
    header = bytes((RESULT_FOUND,)) + 2 * int.to_bytes(received_at, 4, "little")
    mismatches = []
    for index in range(len(keys)):
        if index % _KEYS_PER_PREFETCH == 0:
            table.prefetch(keys[index : index + _KEYS_PER_PREFETCH])
        key, result = keys[index], results[index]
        try:
            record = table.read(key)
            if record is None or record[len(header) :] != result or record[0] != header[0]:
                mismatches.append(index)
            elif get_u32(record, 1) < older_than:
                expires_at = received_at + cache.max_age_while_db_down_s
                table.commit(key, table.cas_token_of_last_read_record, header + result, expires_at, 0)
        except ShmError:
            continue  # the entry expires as usual
    return mismatches
