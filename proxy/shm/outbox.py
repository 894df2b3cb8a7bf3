"""A persistent ring of events that await in-order delivery to a receiver that may be down.

The writer numbers the events. The delivering process stores the last accepted number in the same
file, so either process can be killed at any time. An event that is overwritten before it is
accepted is lost, and the gap in the numbers shows how many were lost.

Header words: at 600, the last accepted number; at 608, a timestamp for the writer; at 616, the
newest number (all u64). An event consists of its u64 number, its ID and its text.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple, Self

from proxy.shm import layout
from proxy.shm.event_file import EventFile
from proxy.shm.event_ring import EventRing, bucket_of

ID_BYTES: Final = 32
_LAST_AT: Final = layout.OWN_WORDS + 16  # maintained by the ring
_ACCEPTED_AT: Final = layout.OWN_WORDS + 24
_TIME_AT: Final = layout.OWN_WORDS + 32
_NEWEST_AT: Final = layout.OWN_WORDS + 40
_NUMBER: Final = 8


class Waiting(NamedTuple):
    """An outbox event that the receiver has not accepted yet."""

    number: int
    id: bytes
    text: bytes


class Outbox(EventFile):
    """A persistent queue of outgoing events, opened by its writer or the delivering process."""

    def __init__(self, ring: EventRing) -> None:
        super().__init__(ring)
        self._read_at = 0  # position of the last event read; 0: start at the oldest
        self.last = 0  # number of the newest event; valid only in the writer

    @classmethod
    def own(cls, path: str) -> Self:
        """Open the outbox for writing; raise ShmError if it is invalid or has a writer."""
        outbox = super().own(path)
        outbox.last = outbox.accepted
        for _, event in outbox._events(outbox.ring.oldest()):
            outbox.last = max(outbox.last, event.number)
        return outbox

    @property
    def accepted(self) -> int:
        """The number of the last event that the receiver accepted."""
        return self.ring.arena.u64(_ACCEPTED_AT)

    @accepted.setter
    def accepted(self, number: int) -> None:
        self.ring.arena.put_u64(_ACCEPTED_AT, number)

    @property
    def backlog(self) -> int:
        """The number of events that have not been accepted yet."""
        return max(0, self.ring.arena.u64(_NEWEST_AT) - self.accepted)

    @property
    def time_ms(self) -> int:
        """The wall-clock time in ms up to which the writer has processed all events."""
        return self.ring.arena.u64(_TIME_AT)

    @time_ms.setter
    def time_ms(self, wall_ms: int) -> None:
        self.ring.arena.put_u64(_TIME_AT, wall_ms)

    def add(self, event_id: bytes, text: bytes) -> bool:
        """Append an event; return False if the outbox already has one with this ID."""
        ring, bucket = self.ring, bucket_of(event_id)
        position = ring.newest(bucket)
        while ring.has(position):
            if ring.body(position)[_NUMBER : _NUMBER + ID_BYTES] == event_id:
                return False
            position = ring.before(position, bucket)
        self._append(Waiting(self.last + 1, event_id, text))
        return True

    def take_over(self, before: Self) -> None:
        """Copy the pending events and the delivery state from the outbox that this one replaces."""
        self.last = self.accepted = before.accepted
        self.time_ms = before.time_ms
        for event in before.waiting(before.last):
            self._append(event)

    def _append(self, event: Waiting) -> None:
        bucket = bucket_of(event.id)
        body = event.number.to_bytes(_NUMBER, "little") + event.id + event.text
        self.ring.append(body, bucket, bucket, bucket, bucket)
        self.last = event.number
        self.ring.arena.put_u64(_NEWEST_AT, event.number)

    def waiting(self, most: int) -> list[Waiting]:
        """Return up to `most` of the events not yet accepted, oldest first."""
        accepted = self.accepted
        at = self._read_at if self.ring.has(self._read_at) else self.ring.oldest()
        found: list[Waiting] = []
        for position, event in self._events(at):
            if event.number <= accepted:
                self._read_at = position
            elif len(found) == most:
                break
            else:
                found.append(event)
        return found

    def newest(self) -> list[Waiting]:
        """Return a list with the newest event, or an empty list while one is being appended."""
        return [event for _, event in islice(self._events(self.ring.arena.u64(_LAST_AT)), 1)]

    def _events(self, position: int) -> Iterator[tuple[int, Waiting]]:
        """Yield (position, event) from `position` on, stopping if the writer overwrites them."""
        ring = self.ring
        while position and (body := ring.body(position)):
            number = int.from_bytes(body[:_NUMBER], "little")
            text_at = _NUMBER + ID_BYTES
            yield position, Waiting(number, body[_NUMBER:text_at], body[text_at:].rstrip(b"\0"))
            following = ring.after(position)
            position = following if ring.has(position) else 0
