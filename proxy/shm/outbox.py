"""Events on their way to somebody who may be away: a ring in a file, read in its order.

The writer numbers them. Who delivers them notes the last number that was accepted, in the file as
well, so either of them may be killed at any time. An event that is overwritten before it was
accepted is lost, and the numbers say how many are.

    600 u64 the last number that was accepted · 608 u64 a time, for the writer · 616 u64 the last
            number that there is
    an event: u64 its number · its id · its text
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple, Self

from proxy.shm import layout
from proxy.shm.event_file import EventFile
from proxy.shm.event_ring import EventRing, bucket_of

ID_BYTES: Final = 32
_LAST_AT: Final = layout.OWN_WORDS + 16  # the ring's own word
_ACCEPTED_AT: Final = layout.OWN_WORDS + 24
_TIME_AT: Final = layout.OWN_WORDS + 32
_NEWEST_AT: Final = layout.OWN_WORDS + 40
_NUMBER: Final = 8


class Waiting(NamedTuple):
    """An event that has not been accepted yet."""

    number: int
    id: bytes
    text: bytes


class Outbox(EventFile):
    """The file, for its writer or for who delivers."""

    def __init__(self, ring: EventRing) -> None:
        super().__init__(ring)
        self._read_at = 0  # where the event is that was read last; 0: from the oldest on
        self.last = 0  # the number of the newest event; known to the writer

    @classmethod
    def own(cls, path: str) -> Self:
        """To write to; ShmError while somebody else does, or if it is none."""
        outbox = super().own(path)
        outbox.last = outbox.accepted
        for _, event in outbox._events(outbox.ring.oldest()):
            outbox.last = max(outbox.last, event.number)
        return outbox

    @property
    def accepted(self) -> int:
        """The number of the last event that somebody has taken."""
        return self.ring.arena.u64(_ACCEPTED_AT)

    @accepted.setter
    def accepted(self, number: int) -> None:
        self.ring.arena.put_u64(_ACCEPTED_AT, number)

    @property
    def backlog(self) -> int:
        """How many events have not been accepted yet."""
        return max(0, self.ring.arena.u64(_NEWEST_AT) - self.accepted)

    @property
    def time_ms(self) -> int:
        """Up to when its writer has seen everything."""
        return self.ring.arena.u64(_TIME_AT)

    @time_ms.setter
    def time_ms(self, wall_ms: int) -> None:
        self.ring.arena.put_u64(_TIME_AT, wall_ms)

    def add(self, event_id: bytes, text: bytes) -> bool:
        """Append an event; False if one with its id is there."""
        ring, bucket = self.ring, bucket_of(event_id)
        position = ring.newest(bucket)
        while ring.has(position):
            if ring.body(position)[_NUMBER : _NUMBER + ID_BYTES] == event_id:
                return False
            position = ring.before(position, bucket)
        self._append(Waiting(self.last + 1, event_id, text))
        return True

    def take_over(self, before: Self) -> None:
        """Go on where another file ended."""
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
        """The next events that nobody has accepted, in their order."""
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
        """The newest event; none while another is just being added."""
        return [event for _, event in islice(self._events(self.ring.arena.u64(_LAST_AT)), 1)]

    def _events(self, position: int) -> Iterator[tuple[int, Waiting]]:
        """The events from there on; none any more as soon as the writer has overtaken."""
        ring = self.ring
        while position and (body := ring.body(position)):
            number = int.from_bytes(body[:_NUMBER], "little")
            text_at = _NUMBER + ID_BYTES
            yield position, Waiting(number, body[_NUMBER:text_at], body[text_at:].rstrip(b"\0"))
            following = ring.after(position)
            position = following if ring.has(position) else 0
