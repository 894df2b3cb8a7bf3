"""A ring buffer of registration and call events in a file, indexed by participant.

One process writes and holds the file lock. All other processes read without a lock.

Layout, by byte offset:

- 576: u64 write position, where the next event will be stored
- 584: u64 position of the oldest event that has not been overwritten
- 592: u64 position of the newest event
- 4096: one u64 per hash bucket, the position of its newest event
- then the ring itself

An event has u32 size (0: continue at the start of the ring), u32 0, four u16 buckets (user, other
party, source, Call-ID), four u32 distances to the previous event in each bucket (in units of 8
bytes; 0: none), and the body.

Positions count bytes and never wrap. Advancing the write position commits an event. A new writer
indexes the newest event again, in case of a crash. Positions before the oldest event are invalid.
"""

from __future__ import annotations

import cython

from proxy.constants import FNV_OFFSET_BASIS, FNV_PRIME
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.hash_functions import mix64

if not cython.compiled:
    from proxy.shm.little_endian import immutable_copy, put_u16, put_u32, zeroed_buffer

FILE_TYPE_TAG = b"events"
FILE_LAYOUT_DESCRIPTION = "head floor last | buckets | size 0 buckets*4 before*4 body"
EVENT_HEADER_BYTES = 32
_INDEX_BUCKET_COUNT = 65_536
_INDEX_BUCKETS_OFFSET = layout.HEADER_BYTES
_RING_DATA_OFFSET = _INDEX_BUCKETS_OFFSET + 8 * _INDEX_BUCKET_COUNT
_WRITE_POSITION_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET
_OLDEST_EVENT_POSITION_OFFSET = _WRITE_POSITION_OFFSET + 8
_NEWEST_EVENT_POSITION_OFFSET = _WRITE_POSITION_OFFSET + 16
_EVENT_HEADER_BYTES = EVENT_HEADER_BYTES
_BUCKET_INDEX_MASK = _INDEX_BUCKET_COUNT - 1
_MASK64 = 0xFFFFFFFFFFFFFFFF
_FNV_OFFSET_BASIS = FNV_OFFSET_BASIS
_FNV_PRIME = FNV_PRIME
_PLUS_SIGN = ord("+")
_AT_SIGN = ord("@")


class EventRing:
    """A ring buffer of events in a memory-mapped file. A hash index finds the events of a user,
    number, host or Call-ID.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.capacity_bytes = (arena.size - _RING_DATA_OFFSET) & ~7

    @staticmethod
    def create(path: str | None, size: int) -> EventRing:
        """Create an empty ring buffer for events in a file of `size` bytes.

        It is in anonymous shared memory if `path` is None.
        """
        ring = EventRing(layout.allocate_shared_file(path, size))
        ring.arena.cache_as_single_pages()
        ring.arena.put_u64(_WRITE_POSITION_OFFSET, ring.capacity_bytes)  # position 0 is reserved to mean "none"
        ring.arena.put_u64(_OLDEST_EVENT_POSITION_OFFSET, ring.capacity_bytes)
        layout.write_file_header(ring.arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, ())
        return ring

    @staticmethod
    def from_shared_memory(arena: Arena) -> EventRing:
        """Return the event ring in an existing mapping."""
        layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        return EventRing(arena)

    def repair_index_after_crash(self) -> None:
        """Add the newest event to the search index again, in case its writer crashed before doing so."""
        newest = self.arena.u64(_NEWEST_EVENT_POSITION_OFFSET)
        if self.has_event(newest):
            self._add_to_index(newest)

    # -- writing ----------------------------------------------------------------------------------

    def append(self, body: bytes, user_bucket: int, peer_bucket: int, source_bucket: int, call_id_bucket: int) -> None:
        """Append an event to the ring, overwriting the oldest events if space is needed.

        The event is added to four hash index buckets, so that it can be found later: `user_bucket`
        is the bucket of its user, `peer_bucket` of the other party, `source_bucket` of the source
        address and `call_id_bucket` of the Call-ID.
        """
        arena = self.arena
        head = arena.u64(_WRITE_POSITION_OFFSET)
        size = (_EVENT_HEADER_BYTES + len(body) + 7) & ~7
        bytes_to_end = self.capacity_bytes - head % self.capacity_bytes
        position = head + bytes_to_end if bytes_to_end < size else head
        self.discard_events_before(position + size - self.capacity_bytes)
        if position > head:
            arena.put_u32(self.file_offset(head), 0)
        header = zeroed_buffer(_EVENT_HEADER_BYTES)
        p = header
        put_u32(p, 0, size)
        put_u16(p, 8, user_bucket)
        put_u16(p, 10, peer_bucket)
        put_u16(p, 12, source_bucket)
        put_u16(p, 14, call_id_bucket)
        put_u32(p, 16, self._distance_to_previous_event(user_bucket, position))
        put_u32(p, 20, self._distance_to_previous_event(peer_bucket, position))
        put_u32(p, 24, self._distance_to_previous_event(source_bucket, position))
        put_u32(p, 28, self._distance_to_previous_event(call_id_bucket, position))
        arena.put(self.file_offset(position), immutable_copy(header) + body)
        arena.put_u64(_NEWEST_EVENT_POSITION_OFFSET, position)
        arena.put_u64(_WRITE_POSITION_OFFSET, position + size)  # commit point
        self._add_to_index(position)

    def discard_events_before(self, min_position: int) -> None:
        """Discard all events that start before the ring position `min_position`."""
        oldest = self.arena.u64(_OLDEST_EVENT_POSITION_OFFSET)
        while oldest < min_position:
            oldest += self.event_size(oldest)
        self.arena.put_u64(_OLDEST_EVENT_POSITION_OFFSET, oldest)

    def _distance_to_previous_event(self, bucket: int, position: int) -> int:
        previous = self.newest_position_in_bucket(bucket)
        return (position - previous) // 8 if self.has_event(previous) else 0

    def _add_to_index(self, position: int) -> None:
        for field in range(4):
            bucket = self.arena.u16(self.file_offset(position) + 8 + 2 * field)
            self.arena.put_u64(_INDEX_BUCKETS_OFFSET + 8 * bucket, position)

    # -- reading ----------------------------------------------------------------------------------

    def has_event(self, position: int) -> bool:
        """Return True if the event at `position` is committed and not yet overwritten."""
        return self.arena.u64(_OLDEST_EVENT_POSITION_OFFSET) <= position < self.arena.u64(_WRITE_POSITION_OFFSET)

    def newest_position_in_bucket(self, bucket: int) -> int:
        """Return the ring position of the newest event in a bucket of the search index. That event
        may have been overwritten since.
        """
        return self.arena.u64(_INDEX_BUCKETS_OFFSET + 8 * bucket)

    def previous_event_in_hash_chain(self, position: int, bucket: int) -> int:
        """Return the position of the next older event in the same index bucket; 0 if none.

        That event may already have been overwritten.
        """
        offset = self.file_offset(position)
        for field in range(4):
            if self.arena.u16(offset + 8 + 2 * field) == bucket:
                distance = self.arena.u32(offset + 16 + 4 * field)
                return position - 8 * distance if distance else 0
        return 0

    def read_event_body(self, position: int) -> bytes:
        """Return the body of the event at `position`, or b"" if it has been overwritten."""
        size = self.event_size(position)
        body = (
            self.arena.copy(self.file_offset(position) + _EVENT_HEADER_BYTES, size - _EVENT_HEADER_BYTES)
            if size > _EVENT_HEADER_BYTES
            else b""
        )
        return body if self.has_event(position) else b""

    def oldest_position(self) -> int:
        """Return the position of the oldest event, or 0 if the ring is empty."""
        return self._skip_padding(self.arena.u64(_OLDEST_EVENT_POSITION_OFFSET))

    def position_of_next_event(self, position: int) -> int:
        """Return the position of the event after `position`, or 0 if there is none."""
        return self._skip_padding(position + self.event_size(position))

    def _skip_padding(self, position: int) -> int:
        if self.has_event(position) and self.arena.u32(self.file_offset(position)) == 0:
            position += self.capacity_bytes - position % self.capacity_bytes
        return position if self.has_event(position) else 0

    def event_size(self, position: int) -> int:
        """Return the size of the event at `position`, or of the padding at the end of the ring."""
        bytes_to_end = self.capacity_bytes - position % self.capacity_bytes
        size = self.arena.u32(self.file_offset(position))
        return size if 0 < size < bytes_to_end else bytes_to_end

    def file_offset(self, position: int) -> int:
        """Convert an event's position in the ring buffer, which only ever increases, to its byte offset in the file."""
        return _RING_DATA_OFFSET + position % self.capacity_bytes


def hash_search_term_to_bucket(search_term: bytes) -> int:
    """Return the bucket of the event history's search index in which a user, number, host or Call-ID is listed."""
    return hash_byte_range_to_bucket(search_term, 0, len(search_term))


def hash_byte_range_to_bucket(data: bytes, offset: int, end: int) -> int:
    """Return the search index bucket for the user, number, host or Call-ID in `data[offset:end]`.

    Letter case, the domain and a leading "+" are ignored, as in `normalize_search_term`.
    """
    value = _FNV_OFFSET_BASIS
    if offset < end and data[offset] == _PLUS_SIGN:
        offset += 1
    while offset < end and data[offset] != _AT_SIGN:
        byte = data[offset] | 32 if 65 <= data[offset] <= 90 else data[offset]
        value = (value ^ byte) * _FNV_PRIME & _MASK64
        offset += 1
    return mix64(value) & _BUCKET_INDEX_MASK


def normalize_search_term(search_term: bytes) -> bytes:
    """Normalise a user, number, host or Call-ID for searching the event history. The result is in
    lower case, without a domain or a leading "+".
    """
    return search_term.partition(b"@")[0].removeprefix(b"+").lower()


def strip_port(source: bytes) -> bytes:
    """Return the host of a host:port string, without IPv6 brackets."""
    return (source.rpartition(b":")[0] or source).strip(b"[]")
