"""Containers for the outstanding NAT keepalives and their responses, which create no object per ping."""

from __future__ import annotations

from collections.abc import Iterable

import cython

from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, get_u64, put_u32, put_u64

_ENTRY_BYTES = 8
_COUNT_OFFSET = 4
_INITIAL_ENTRIES = 64
_EMPTY_ENTRY = bytes(_ENTRY_BYTES)


class PingResponses:
    """A list of results of `parse_ping_response`."""

    def __init__(self, responses: Iterable[int] = ()) -> None:
        self._builder, self.count = BytesBuilder(), 0
        for response in responses:
            self.append(response)

    def append(self, response: int) -> None:
        """Add a response at the end."""
        self._builder.add(_EMPTY_ENTRY)
        put_u64(self._builder.buffer, self.count * _ENTRY_BYTES, response)
        self.count += 1

    def clear(self) -> None:
        """Remove all responses."""
        self._builder.reset()
        self.count = 0

    def response_at(self, index: int) -> int:
        """Return a response; `index` must be below `count`."""
        return get_u64(self._builder.buffer, index * _ENTRY_BYTES)


class PingCounts:
    """Positive counts by ping ID, in a hash table with linear probing. An entry is a u32 ID and a u32 count."""

    def __init__(self) -> None:
        self._entries, self._used = bytearray(_INITIAL_ENTRIES * _ENTRY_BYTES), 0
        # Python randomises this hash, so phones cannot choose contacts whose entries collide.
        self._multiplier = abs(hash(b"ping")) | 1

    def put(self, ping_id: int, count: int) -> None:
        """Set the count of a ping."""
        if 2 * self._used * _ENTRY_BYTES >= len(self._entries):
            self._grow()
        p, offset = self._entries, self._find(ping_id)
        self._used += get_u32(p, offset + _COUNT_OFFSET) == 0
        put_u32(p, offset, ping_id)
        put_u32(p, offset + _COUNT_OFFSET, count)

    def pop(self, ping_id: int) -> int:
        """Remove and return the count of a ping; 0 if it has none."""
        p, offset = self._entries, self._find(ping_id)
        count = get_u32(p, offset + _COUNT_OFFSET)
        if count == 0:
            return 0
        self._used -= 1
        put_u64(p, offset, 0)
        while True:  # a search would stop at the gap, so the entries behind it are placed again
            offset = offset + _ENTRY_BYTES & len(self._entries) - 1
            entry, moved_id = get_u64(p, offset), get_u32(p, offset)
            if entry == 0:
                return count
            put_u64(p, offset, 0)
            put_u64(p, self._find(moved_id), entry)

    def _find(self, ping_id: int) -> int:
        """Return the offset of a ping's entry, or of the free entry that it would get."""
        p, mask = self._entries, len(self._entries) - 1
        offset = (ping_id * self._multiplier >> 32) * _ENTRY_BYTES & mask
        while get_u32(p, offset + _COUNT_OFFSET) and get_u32(p, offset) != ping_id:
            offset = offset + _ENTRY_BYTES & mask
        return offset

    def _grow(self) -> None:
        old, self._entries = self._entries, bytearray(2 * len(self._entries))
        for index in range(len(old) // _ENTRY_BYTES):
            offset = index * _ENTRY_BYTES
            if get_u32(old, offset + _COUNT_OFFSET):
                put_u64(self._entries, self._find(get_u32(old, offset)), get_u64(old, offset))
