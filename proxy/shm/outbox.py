"""A persistent queue of webhook events, for in-order delivery to a server that may be down.

The queue is a ring buffer in a file. One process numbers and appends the events. Another delivers
them and stores the last accepted number in the same file, so either process can be killed at any
time. An event that is overwritten before it is accepted is lost, and the gap in the numbers shows
how many were lost.

Header fields: at byte 600, the last accepted number; at 608, `queueing_watermark_ms`; at 616, the
newest number (all u64). An event consists of its u64 number, its ID and its text.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple, Self

from proxy.shm import layout
from proxy.shm.event_file import EventRingFile
from proxy.shm.event_ring import EventRing, hash_search_term_to_bucket

EVENT_ID_BYTES: Final = 32
# maintained by the ring
_NEWEST_EVENT_POSITION_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 16
_LAST_DELIVERED_SEQUENCE_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 24
_EVENTS_QUEUED_UNTIL_MS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 32
_NEWEST_SEQUENCE_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 40
_SEQUENCE_NUMBER_BYTES: Final = 8


class UndeliveredEvent(NamedTuple):
    """A queued webhook event that the receiving server has not accepted yet."""

    sequence_number: int
    id: bytes
    text: bytes


class EventOutbox(EventRingFile):
    """A queue in a file that keeps outgoing events until their receiver has accepted them.

    One process appends events and another delivers them; each opens the file itself.
    """

    def __init__(self, ring: EventRing) -> None:
        super().__init__(ring)
        self._last_read_position = 0  # position of the last event read; 0: start at the oldest
        self.newest_sequence_number = 0  # number of the newest event; valid only in the writer

    @classmethod
    def open_exclusive(cls, path: str) -> Self:
        """Open the outbox as its only writer. Raise ShmError if the file is invalid or another
        process has it open for writing.
        """
        outbox = super().open_exclusive(path)
        outbox.newest_sequence_number = outbox.last_delivered_sequence
        for _, event in outbox._iter_events_from(outbox.ring_buffer.oldest_position()):
            outbox.newest_sequence_number = max(outbox.newest_sequence_number, event.sequence_number)
        return outbox

    @property
    def last_delivered_sequence(self) -> int:
        """The sequence number of the last event that the receiver has accepted."""
        return self.ring_buffer.arena.u64(_LAST_DELIVERED_SEQUENCE_OFFSET)

    @last_delivered_sequence.setter
    def last_delivered_sequence(self, sequence_number: int) -> None:
        self.ring_buffer.arena.put_u64(_LAST_DELIVERED_SEQUENCE_OFFSET, sequence_number)

    @property
    def pending_event_count(self) -> int:
        """The number of queued events that the webhook's server has not accepted yet."""
        return max(0, self.ring_buffer.arena.u64(_NEWEST_SEQUENCE_OFFSET) - self.last_delivered_sequence)

    @property
    def queueing_watermark_ms(self) -> int:
        """The wall-clock time in ms up to which events for answered calls have been queued.

        The process that appends the events stores this time in the file, so that the time survives
        a restart of that process.
        """
        return self.ring_buffer.arena.u64(_EVENTS_QUEUED_UNTIL_MS_OFFSET)

    @queueing_watermark_ms.setter
    def queueing_watermark_ms(self, wall_ms: int) -> None:
        self.ring_buffer.arena.put_u64(_EVENTS_QUEUED_UNTIL_MS_OFFSET, wall_ms)

    def add(self, event_id: bytes, text: bytes) -> bool:
        """Queue an event for delivery; return False if one with the same ID is already stored.

        `text` is the event's content.
        """
        ring, bucket = self.ring_buffer, hash_search_term_to_bucket(event_id)
        position = ring.newest_position_in_bucket(bucket)
        while ring.has_event(position):
            if (
                ring.read_event_body(position)[_SEQUENCE_NUMBER_BYTES : _SEQUENCE_NUMBER_BYTES + EVENT_ID_BYTES]
                == event_id
            ):
                return False
            position = ring.previous_event_in_hash_chain(position, bucket)
        self._append(UndeliveredEvent(self.newest_sequence_number + 1, event_id, text))
        return True

    def copy_events_from(self, old_history: Self) -> None:
        """Copy the pending events and the delivery state from the outbox that this one replaces."""
        self.newest_sequence_number = self.last_delivered_sequence = old_history.last_delivered_sequence
        self.queueing_watermark_ms = old_history.queueing_watermark_ms
        for event in old_history.pending_events(old_history.newest_sequence_number):
            self._append(event)

    def _append(self, event: UndeliveredEvent) -> None:
        bucket = hash_search_term_to_bucket(event.id)
        body = event.sequence_number.to_bytes(_SEQUENCE_NUMBER_BYTES, "little") + event.id + event.text
        self.ring_buffer.append(body, bucket, bucket, bucket, bucket)
        self.newest_sequence_number = event.sequence_number
        self.ring_buffer.arena.put_u64(_NEWEST_SEQUENCE_OFFSET, event.sequence_number)

    def pending_events(self, max_events: int) -> list[UndeliveredEvent]:
        """Return up to `max_events` of the queued events that have not been delivered to their
        receiver yet, oldest first.
        """
        last_delivered = self.last_delivered_sequence
        offset = (
            self._last_read_position
            if self.ring_buffer.has_event(self._last_read_position)
            else self.ring_buffer.oldest_position()
        )
        events: list[UndeliveredEvent] = []
        for position, event in self._iter_events_from(offset):
            if event.sequence_number <= last_delivered:
                self._last_read_position = position
            elif len(events) == max_events:
                break
            else:
                events.append(event)
        return events

    def peek_newest_event_as_list(self) -> list[UndeliveredEvent]:
        """Return the most recently appended event as a list of one element.

        The list is empty if no event can be read, as happens while one is being appended.
        """
        return [
            event
            for _, event in islice(self._iter_events_from(self.ring_buffer.arena.u64(_NEWEST_EVENT_POSITION_OFFSET)), 1)
        ]

    def _iter_events_from(self, position: int) -> Iterator[tuple[int, UndeliveredEvent]]:
        """Yield (position, event) for the stored events, starting at the ring buffer's `position`.

        Iteration stops early if the writing process overwrites the event that is being read.
        """
        ring = self.ring_buffer
        while position and (body := ring.read_event_body(position)):
            number = int.from_bytes(body[:_SEQUENCE_NUMBER_BYTES], "little")
            text_at = _SEQUENCE_NUMBER_BYTES + EVENT_ID_BYTES
            yield (
                position,
                UndeliveredEvent(number, body[_SEQUENCE_NUMBER_BYTES:text_at], body[text_at:].rstrip(b"\0")),
            )
            next_position = ring.position_of_next_event(position)
            position = next_position if ring.has_event(position) else 0
