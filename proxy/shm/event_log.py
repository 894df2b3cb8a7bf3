"""An append-only log of events in a series of files, the segments, each with a hash index of any number of keys.

One process appends. Any process may read without a lock, or erase an event. A segment is never reused, so the log
shrinks only by losing its oldest segment (workers/tables/log_files.py).

Layout of a segment, by byte offset:

- 576: u32 end of the last event. Advancing it commits an event.
- 580: u32 offset of the oldest event that has not expired
- 584: u32 offset of the newest event, which a new writer indexes again in case of a crash
- 588: u32 1 if the log has lost unexpired events to make room for this segment
- 4096: one u32 per hash bucket, the offset of its newest event
- then the events

An event has a u32 with the size of its body and, in the top byte, the number of its keys. Each key has a u32 hash and
the u32 offset of the previous event in that hash's bucket. The body follows, padded to four bytes.

An event's position is the number of its segment times 2**32, plus its offset.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import cython

from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

if not cython.compiled:
    from proxy.shm.little_endian import immutable_copy, put_u32, zeroed_buffer
    from proxy.sip.grammar import contains_text

_FILE_TYPE_TAG = b"log"
_FILE_LAYOUT_DESCRIPTION = "end oldest newest displaced | buckets | size+count (hash previous)* body"
_END_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET
_OLDEST_OFFSET = _END_OFFSET + 4
_NEWEST_OFFSET = _END_OFFSET + 8
_HAS_DISPLACED_OFFSET = _END_OFFSET + 12
_BUCKETS_OFFSET = layout.HEADER_BYTES
_BYTES_PER_BUCKET = 128
_BODY_SIZE_MASK = 0xFFFFFF
_MASK32 = 0xFFFFFFFF


class LogSegment:
    """One file of an `EventLog`. Its number also seeds the hashes, so that a collision affects no other segment."""

    def __init__(self, arena: Arena, number: int) -> None:
        layout.read_shared_file_header(arena, _FILE_TYPE_TAG, _FILE_LAYOUT_DESCRIPTION)
        self.arena = arena
        self.number = number
        self.bucket_mask = _count_buckets(arena.size) - 1

    @staticmethod
    def create(path: str | None, size: int, number: int, has_displaced: bool = False) -> LogSegment:
        """Create an empty segment, in anonymous memory if `path` is None."""
        arena = layout.allocate_shared_file(path, size)
        arena.cache_as_single_pages()
        for offset in (_END_OFFSET, _OLDEST_OFFSET):
            arena.put_u32(offset, _BUCKETS_OFFSET + 4 * _count_buckets(size))
        arena.put_u32(_HAS_DISPLACED_OFFSET, 1 if has_displaced else 0)
        layout.write_file_header(arena, _FILE_TYPE_TAG, _FILE_LAYOUT_DESCRIPTION, ())
        return LogSegment(arena, number)

    @property
    def has_displaced(self) -> bool:
        """True if the log has lost unexpired events to make room for this segment."""
        return self.arena.u32(_HAS_DISPLACED_OFFSET) != 0

    def append(self, body: bytes, keys: list[bytes]) -> bool:
        """Add an event. Return False if it does not fit."""
        arena = self.arena
        offset = arena.u32(_END_OFFSET)
        end = offset + 4 + 8 * len(keys) + ((len(body) + 3) & ~3)
        if end > arena.size:
            return False
        header = zeroed_buffer(4 + 8 * len(keys))
        p = header
        put_u32(p, 0, len(body) | len(keys) << 24)
        for index in range(len(keys)):
            key_hash = self.hash_key(keys[index])
            put_u32(p, 4 + 8 * index, key_hash)
            put_u32(p, 8 + 8 * index, arena.u32(_BUCKETS_OFFSET + 4 * (key_hash & self.bucket_mask)))
        arena.put(offset, immutable_copy(header))
        arena.put(offset + len(header), body)
        arena.put_u32(_NEWEST_OFFSET, offset)
        arena.put_u32(_END_OFFSET, end)  # commit point
        self.index_newest_event()
        return True

    def index_newest_event(self) -> None:
        """Link the newest event into its buckets. Repeating this has no effect."""
        arena = self.arena
        offset = arena.u32(_NEWEST_OFFSET)
        if self.has_event(offset):
            for index in range(arena.u32(offset) >> 24):
                arena.put_u32(_BUCKETS_OFFSET + 4 * (arena.u32(offset + 4 + 8 * index) & self.bucket_mask), offset)

    def hash_key(self, key: bytes) -> int:
        """Return the hash under which this segment lists a key."""
        return hash64(key, self.number) & _MASK32

    def has_event(self, offset: int) -> bool:
        """Return True if a whole event that has not expired is at `offset`. A power cut can leave parts of others."""
        end = self.arena.u32(_END_OFFSET)
        if offset & 3 or not self.arena.u32(_OLDEST_OFFSET) <= offset < end <= self.arena.size:
            return False
        return self.end_of_event(offset) <= end

    def end_of_event(self, offset: int) -> int:
        """Return the offset that follows an event."""
        word = self.arena.u32(offset)
        return offset + 4 + 8 * (word >> 24) + (((word & _BODY_SIZE_MASK) + 3) & ~3)

    def body_offset(self, offset: int) -> int:
        """Return where an event's body begins."""
        return offset + 4 + 8 * (self.arena.u32(offset) >> 24)

    def read_body(self, offset: int) -> bytes:
        """Return an event's body, or b"" if it has expired."""
        word = self.arena.u32(offset)
        body = self.arena.copy(offset + 4 + 8 * (word >> 24), word & _BODY_SIZE_MASK)
        return body if offset >= self.arena.u32(_OLDEST_OFFSET) else b""

    def find_previous(self, key_hash: int, start: int) -> int:
        """Return the newest event with a key, or with a `start` the one before that event. 0 means none."""
        offset = start or self.arena.u32(_BUCKETS_OFFSET + 4 * (key_hash & self.bucket_mask))
        while self.has_event(offset):
            previous = 0
            for index in range(self.arena.u32(offset) >> 24):
                stored_hash = self.arena.u32(offset + 4 + 8 * index)
                if stored_hash == key_hash and offset != start:
                    return offset
                if not (stored_hash ^ key_hash) & self.bucket_mask:
                    previous = self.arena.u32(offset + 8 + 8 * index)
            offset = previous if previous < offset else 0
        return 0

    def oldest_offset(self) -> int:
        """Return the offset of the oldest event, or 0 if there is none."""
        offset = self.arena.u32(_OLDEST_OFFSET)
        return offset if self.has_event(offset) else 0

    def erase_oldest_event(self) -> None:
        """Remove and overwrite the oldest event, which must exist."""
        offset = self.arena.u32(_OLDEST_OFFSET)
        end = self.end_of_event(offset)
        self.arena.put_u32(_OLDEST_OFFSET, end)
        self.arena.zero(offset, end - offset)

    def replace_body(self, offset: int, body: bytes, keys: list[bytes]) -> None:
        """Overwrite an event with a body that is padded with zeros, or only with zeros if it is too long.

        Of each key that is not among `keys`, only the bucket remains.
        """
        size = self.arena.u32(offset) & _BODY_SIZE_MASK
        self.arena.put(self.body_offset(offset), (body if len(body) <= size else b"").ljust(size, b"\0"))
        kept = [self.hash_key(key) for key in keys]
        for link in range(offset + 4, self.body_offset(offset), 8):
            if self.arena.u32(link) not in kept:
                self.arena.put_u32(link, self.arena.u32(link) & self.bucket_mask)


class EventLog:
    """The segments of a log, the oldest first. A writer sets `add_segment`, which returns False if it has failed."""

    def __init__(self, segments: list[LogSegment]) -> None:
        self.segments = segments
        self.add_segment: Callable[[], bool] | None = None

    def append(self, body: bytes, keys: list[bytes]) -> bool:
        """Add an event of at most 64 KiB, which each of up to 255 keys will find. Return False if there is no room."""
        segment = self.segments[-1]
        if segment.append(body, keys):
            return True
        return self.add_segment is not None and self.add_segment() and self.segments[-1].append(body, keys)

    def list_recent(self, key: bytes, max_events: int, max_segments: int) -> list[tuple[int, bytes]]:
        """Return the position and body of a key's newest events in the newest segments."""
        events: list[tuple[int, bytes]] = []
        for index in range(min(max_segments, len(self.segments))):
            segment = self.segments[len(self.segments) - 1 - index]
            key_hash = segment.hash_key(key)
            offset = segment.find_previous(key_hash, 0)
            while offset:
                events.append((segment.number << 32 | offset, segment.read_body(offset)))
                if len(events) == max_events:
                    return events
                offset = segment.find_previous(key_hash, offset)
        return events

    def find(self, key: bytes, text: bytes = b"", before: int = 0) -> Iterator[tuple[int, bytes]]:
        """Yield the position and body of a key's events that contain `text`, newest first.

        With `before`, start after the event at that position. Another key with the same hash may add events.
        """
        segment = cython.declare(LogSegment)
        key_hash = cython.declare(cython.uint)
        offset = cython.declare(cython.size_t)
        position = cython.declare(cython.ulonglong)
        for segment in self.segments[::-1]:
            if before and segment.number > before >> 32:
                continue
            key_hash = segment.hash_key(key)
            offset = segment.find_previous(key_hash, 0)
            while offset:
                position = segment.number << 32 | offset
                if not before or position < before:
                    body = segment.read_body(offset)
                    if not text or contains_text(body, text):
                        yield position, body
                offset = segment.find_previous(key_hash, offset)

    def scan(self, text: bytes = b"") -> Iterator[tuple[int, bytes]]:
        """Yield the position and body of all events that contain `text`, oldest first."""
        segment = cython.declare(LogSegment)
        offset = cython.declare(cython.size_t)
        for segment in self.segments[:]:
            offset = segment.oldest_offset()
            while segment.has_event(offset):
                body = segment.read_body(offset)
                if not text or contains_text(body, text):
                    yield segment.number << 32 | offset, body
                offset = segment.end_of_event(offset)

    def put_u32(self, position: int, offset_in_body: int, value: int) -> None:
        """Change a word of an event's body, unless the event is gone."""
        segment = self._find_segment(position)
        if segment is not None:
            segment.arena.put_u32(segment.body_offset(position & _MASK32) + offset_in_body, value)

    def replace(self, position: int, body: bytes, keys: list[bytes]) -> None:
        """Overwrite an event as `LogSegment.replace_body` does, unless it is gone."""
        segment = self._find_segment(position)
        if segment is not None:
            segment.replace_body(position & _MASK32, body, keys)

    def erase_oldest(self, is_old: Callable[[bytes], bool], max_events: int) -> None:
        """Erase up to `max_events` of the oldest events, until `is_old` returns False for one."""
        for segment in self.segments:
            while offset := segment.oldest_offset():
                if max_events <= 0 or not is_old(segment.read_body(offset)):
                    return
                segment.erase_oldest_event()
                max_events -= 1

    def close(self) -> None:
        """Unmap all segments."""
        for segment in self.segments:
            segment.arena.close()
        self.segments = []
        self.add_segment = None

    def _find_segment(self, position: int) -> LogSegment | None:
        for segment in reversed(self.segments):
            if segment.number == position >> 32:
                return segment if segment.has_event(position & _MASK32) else None
        return None


def _count_buckets(segment_bytes: int) -> int:
    return 1 << ((segment_bytes // _BYTES_PER_BUCKET).bit_length() - 1)
