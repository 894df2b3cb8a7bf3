"""Storage of traced SIP messages for the ladder diagrams on the status page."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import BadMessage, ShmError
from proxy.shm.event_file import EventRingFile, split_text_fields
from proxy.shm.event_ring import hash_search_term_to_bucket, normalize_search_term
from proxy.sip.message import Message, parse

_MESSAGE_RECORD_HEADER_STRUCT: Final = Struct("<QBBHI")
MAX_CALL_ID_BYTES: Final = 255
MAX_MESSAGE_BYTES: Final = 8_192  # longer messages are truncated
_MAX_MESSAGES_SEARCHED_PER_BUCKET: Final = 10_000  # maximum entries searched per bucket


class TracedMessage(NamedTuple):
    """A traced SIP message with its timestamp, source and destination."""

    timestamp_us: int
    source: bytes  # host and port
    destination: bytes
    call_id: bytes
    data: bytes

    def encode(self) -> bytes:
        """Serialize the message for storage."""
        texts = (self.source, self.destination, self.call_id[:MAX_CALL_ID_BYTES], self.data[:MAX_MESSAGE_BYTES])
        return b"".join((_MESSAGE_RECORD_HEADER_STRUCT.pack(self.timestamp_us, *map(len, texts)), *texts))

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Parse a stored message; raise ShmError if it is truncated."""
        if len(body) < _MESSAGE_RECORD_HEADER_STRUCT.size:
            raise ShmError("truncated message")
        at_us, *sizes = _MESSAGE_RECORD_HEADER_STRUCT.unpack_from(body)
        return cls(at_us, *split_text_fields(body, _MESSAGE_RECORD_HEADER_STRUCT.size, sizes))


class TracedMessageStore(EventRingFile):
    """The file of traced messages, written by the tracer and read by the status page."""

    def store(self, message: TracedMessage) -> None:
        """Store a traced message, overwriting the oldest ones if the file is full."""
        bucket = hash_search_term_to_bucket(normalize_search_term(message.call_id))
        self.ring_buffer.append(message.encode(), bucket, bucket, bucket, bucket)

    def messages_for_call(self, call_id: bytes, max_messages: int) -> list[TracedMessage]:
        """Return the last `max_messages` messages with this Call-ID, oldest first."""
        traced_messages = [
            message
            for message in self._messages_in_hash_bucket(call_id)
            if message.call_id == call_id[:MAX_CALL_ID_BYTES]
        ]
        return traced_messages[:max_messages][::-1]

    def initial_invites(self) -> list[tuple[TracedMessage, Message]]:
        """Return the first INVITE of each traced call, newest first. Each item is a pair of the
        stored `TracedMessage` and the SIP `Message` parsed from it.
        """
        invites: dict[bytes, tuple[TracedMessage, Message]] = {}
        position = self.ring_buffer.oldest_position()
        while position and (body := self.ring_buffer.read_event_body(position)):
            position = self.ring_buffer.position_of_next_event(position)
            if b"INVITE " not in body:
                continue
            traced = TracedMessage.decode(body)
            if traced.call_id not in invites and traced.data.startswith(b"INVITE "):
                with suppress(BadMessage):
                    invites[traced.call_id] = traced, parse(traced.data)
        return [*reversed(invites.values())]

    def _messages_in_hash_bucket(self, call_id: bytes) -> list[TracedMessage]:
        bucket = hash_search_term_to_bucket(normalize_search_term(call_id))
        return [
            TracedMessage.decode(body)
            for _, body in islice(self.events_in_index_bucket(bucket), _MAX_MESSAGES_SEARCHED_PER_BUCKET)
        ]

    def delete_older_than(self, before_us: int, max_messages: int) -> None:
        """Delete up to `max_messages` messages that are older than `before_us`."""
        self.delete_oldest_events(lambda body: TracedMessage.decode(body).timestamp_us < before_us, max_messages)
