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
from proxy.shm.event_ring import EventRing, bucket_for_name

ID_BYTES: Final = 32
_LAST_AT: Final = layout.KIND_WORDS_AT + 16  # maintained by the ring
_ACCEPTED_AT: Final = layout.KIND_WORDS_AT + 24
_TIME_AT: Final = layout.KIND_WORDS_AT + 32
_NEWEST_AT: Final = layout.KIND_WORDS_AT + 40
_NUMBER: Final = 8


class PendingEvent(NamedTuple):
    """An outbox event that the receiver has not accepted yet."""

    sequence_number: int
    id: bytes
    text: bytes


class EventOutbox(EventFile):
    """A queue in a file that keeps outgoing events until their receiver has accepted them.

    One process appends events and another delivers them; each opens the file itself.
    """

    def __init__(self, ring: EventRing) -> None:
        super().__init__(ring)
        self._read_at = 0  # position of the last event read; 0: start at the oldest
        self.newest_number = 0  # number of the newest event; valid only in the writer

    @classmethod
    def open_exclusive(cls, path: str) -> Self:
        """Open the outbox for writing; raise ShmError if it is invalid or has a writer."""
        outbox = super().open_exclusive(path)
        outbox.newest_number = outbox.last_accepted_sequence
        for _, event in outbox._events(outbox.ring.oldest_position()):
            outbox.newest_number = max(outbox.newest_number, event.sequence_number)
        return outbox

    @property
    def last_accepted_sequence(self) -> int:
        """The sequence number of the last event that the receiver has accepted."""
        return self.ring.arena.u64(_ACCEPTED_AT)

    @last_accepted_sequence.setter
    def last_accepted_sequence(self, number: int) -> None:
        self.ring.arena.put_u64(_ACCEPTED_AT, number)

    @property
    def pending_event_count(self) -> int:
        """The number of events that have not been accepted yet."""
        return max(0, self.ring.arena.u64(_NEWEST_AT) - self.last_accepted_sequence)

    @property
    def processed_until_ms(self) -> int:
        """The wall-clock time in ms up to which the writing process has handled all events.

        It is stored in the file, so that it survives a restart of that process.
        """
        return self.ring.arena.u64(_TIME_AT)

    @processed_until_ms.setter
    def processed_until_ms(self, wall_ms: int) -> None:
        self.ring.arena.put_u64(_TIME_AT, wall_ms)

    def add(self, event_id: bytes, text: bytes) -> bool:
        """Append an event; return False if the outbox already has one with this ID."""
        ring, bucket = self.ring, bucket_for_name(event_id)
        position = ring.newest_in_bucket(bucket)
        while ring.has_event(position):
            if ring.read_body(position)[_NUMBER : _NUMBER + ID_BYTES] == event_id:
                return False
            position = ring.previous_in_bucket(position, bucket)
        self._append(PendingEvent(self.newest_number + 1, event_id, text))
        return True

    def copy_from(self, before: Self) -> None:
        """Copy the pending events and the delivery state from the outbox that this one replaces."""
        self.newest_number = self.last_accepted_sequence = before.last_accepted_sequence
        self.processed_until_ms = before.processed_until_ms
        for event in before.pending_events(before.newest_number):
            self._append(event)

    def _append(self, event: PendingEvent) -> None:
        bucket = bucket_for_name(event.id)
        body = event.sequence_number.to_bytes(_NUMBER, "little") + event.id + event.text
        self.ring.append(body, bucket, bucket, bucket, bucket)
        self.newest_number = event.sequence_number
        self.ring.arena.put_u64(_NEWEST_AT, event.sequence_number)

    def pending_events(self, most: int) -> list[PendingEvent]:
        """Return up to `most` of the events not yet accepted, oldest first."""
        accepted = self.last_accepted_sequence
        at = self._read_at if self.ring.has_event(self._read_at) else self.ring.oldest_position()
        found: list[PendingEvent] = []
        for position, event in self._events(at):
            if event.sequence_number <= accepted:
                self._read_at = position
            elif len(found) == most:
                break
            else:
                found.append(event)
        return found

    def newest_event_as_list(self) -> list[PendingEvent]:
        """Return the most recently appended event as a list of one element.

        The list is empty if no event can be read, as happens while one is being appended.
        """
        return [event for _, event in islice(self._events(self.ring.arena.u64(_LAST_AT)), 1)]

    def _events(self, position: int) -> Iterator[tuple[int, PendingEvent]]:
        """Yield (position, event) from `position` on, stopping if the writer overwrites them."""
        ring = self.ring
        while position and (body := ring.read_body(position)):
            number = int.from_bytes(body[:_NUMBER], "little")
            text_at = _NUMBER + ID_BYTES
            yield (
                position,
                PendingEvent(number, body[_NUMBER:text_at], body[text_at:].rstrip(b"\0")),
            )
            following = ring.next_position(position)
            position = following if ring.has_event(position) else 0
