"""Base class for files that hold an `EventRing`, with one writer and many readers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, Self

from proxy.errors import ShmError
from proxy.shm.arena import Arena
from proxy.shm.event_ring import PREFIX, EventRing

SMALLEST: Final = 1 << 20


def texts_in(body: bytes, at: int, sizes: Iterable[int]) -> list[bytes]:
    """Split consecutive fields of the given sizes out of an event; ShmError if truncated."""
    texts = []
    for size in sizes:
        texts.append(body[at : at + size])
        at += size
    if at > len(body):
        raise ShmError("truncated event")
    return texts


class EventFile:
    """A file that holds a ring of events, opened for writing or reading."""

    def __init__(self, ring: EventRing) -> None:
        self.ring = ring

    @classmethod
    def create(cls, path: str | None, size: int) -> Self:
        """Create an empty event file of `size` bytes."""
        return cls(EventRing.create(path, max(size, SMALLEST)))

    @classmethod
    def own(cls, path: str) -> Self:
        """Open an event file for writing; raise ShmError if it is invalid or has a writer."""
        ring = EventRing.over(Arena.own(path))
        ring.mend()
        return cls(ring)

    @classmethod
    def join(cls, path: str) -> Self:
        """Open an event file for reading."""
        return cls(EventRing.over(Arena.join(path)))

    @property
    def file_bytes(self) -> int:
        """The size of the file in bytes."""
        return self.ring.arena.size

    def bodies(self, bucket: int) -> Iterator[tuple[int, bytes]]:
        """Yield (position, encoded event) for the events in a hash bucket, newest first."""
        position = self.ring.newest(bucket)
        while self.ring.has(position):
            before = self.ring.before(position, bucket)
            body = self.ring.body(position)
            if not body:
                return
            yield position, body
            position = before

    def drop(self, is_old: Callable[[bytes], bool], most: int) -> None:
        """Erase up to `most` of the oldest events, stopping at the first that fails `is_old`."""
        ring = self.ring
        for _ in range(most):
            position = ring.oldest()
            if not position or not is_old(ring.body(position)):
                return
            size = ring.size_at(position)
            ring.give_up(position + 1)
            ring.arena.zero(ring.at(position) + PREFIX, size - PREFIX)

    def take_over(self, before: Self) -> None:
        """Copy the events from the file that this one replaces."""
        raise NotImplementedError

    def close(self) -> None:
        """Unmap and close the file."""
        self.ring.arena.close()
