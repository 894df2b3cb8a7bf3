"""Base class for files that hold an `EventRing`, with one writer and many readers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, Self

from proxy.errors import ShmError
from proxy.shm.arena import Arena
from proxy.shm.event_ring import EVENT_HEADER_BYTES, EventRing

MIN_FILE_BYTES: Final = 1 << 20


def split_text_fields(encoded_event: bytes, offset: int, field_sizes: Iterable[int]) -> list[bytes]:
    """Return consecutive text fields with the given `field_sizes` from an encoded event, starting
    at `offset`. Raise ShmError if the event is truncated.
    """
    texts = []
    for size in field_sizes:
        texts.append(encoded_event[offset : offset + size])
        offset += size
    if offset > len(encoded_event):
        raise ShmError("truncated event")
    return texts


class EventRingFile:
    """Base class for a file that stores recent events in a ring buffer.

    Subclasses hold the traced messages and the queue of webhook events. One
    process writes the file, and others may read it.
    """

    def __init__(self, ring_buffer: EventRing) -> None:
        self.ring_buffer = ring_buffer

    @classmethod
    def create(cls, path: str | None, size: int) -> Self:
        """Create an empty file for a ring buffer of events.

        The file has `size` bytes, but at least `MIN_FILE_BYTES`.
        """
        return cls(EventRing.create(path, max(size, MIN_FILE_BYTES)))

    @classmethod
    def open_exclusive(cls, path: str) -> Self:
        """Open an existing event file as its only writer.

        Raise ShmError if the file is invalid or another process has it open for writing.
        """
        ring = EventRing.from_shared_memory(Arena.open_exclusive(path))
        ring.repair_index_after_crash()
        return cls(ring)

    @classmethod
    def open_shared(cls, path: str) -> Self:
        """Open an event file for reading."""
        return cls(EventRing.from_shared_memory(Arena.open_shared(path)))

    @property
    def file_size_bytes(self) -> int:
        """The size of the file in bytes."""
        return self.ring_buffer.arena.size

    def events_in_index_bucket(self, bucket: int) -> Iterator[tuple[int, bytes]]:
        """Yield (position, encoded event) for each event in one bucket of the file's search index, newest first."""
        position = self.ring_buffer.newest_position_in_bucket(bucket)
        while self.ring_buffer.has_event(position):
            previous = self.ring_buffer.previous_event_in_hash_chain(position, bucket)
            body = self.ring_buffer.read_event_body(position)
            if not body:
                return
            yield position, body
            position = previous

    def delete_oldest_events(self, is_old: Callable[[bytes], bool], max_events: int) -> None:
        """Erase the oldest events for which the function `is_old` returns True, at most `max_events`.

        Erasing stops at the first event that is not old.
        """
        ring = self.ring_buffer
        for _ in range(max_events):
            position = ring.oldest_position()
            if not position or not is_old(ring.read_event_body(position)):
                return
            size = ring.event_size(position)
            ring.discard_events_before(position + 1)
            ring.arena.zero(ring.file_offset(position) + EVENT_HEADER_BYTES, size - EVENT_HEADER_BYTES)

    def copy_events_from(self, old_history: Self) -> None:
        """Copy the events of `old_history`, which this file replaces. Subclasses must implement this."""
        raise NotImplementedError

    def close(self) -> None:
        """Unmap and close the file."""
        self.ring_buffer.arena.close()
