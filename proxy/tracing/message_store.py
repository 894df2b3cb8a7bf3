"""Storage of SIP messages for ladder diagrams: those of traces, and those of failed calls."""

from __future__ import annotations

import re
from collections.abc import Iterable, Set
from contextlib import suppress
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import BadMessage, ShmError
from proxy.shm.event_file import EventRingFile, split_text_fields
from proxy.shm.event_log import EventLog
from proxy.shm.event_ring import EVENT_HEADER_BYTES, hash_search_term_to_bucket, normalize_search_term
from proxy.shm.history_codec import MAX_TEXT_BYTES, concatenate_events, split_events
from proxy.sip.message import Message, parse

_MESSAGE_RECORD_HEADER_STRUCT: Final = Struct("<QBBHI")
MAX_CALL_ID_BYTES: Final = 255
MAX_MESSAGE_BYTES: Final = 8_192  # longer messages are truncated
_MAX_MESSAGES_SEARCHED_PER_BUCKET: Final = 10_000  # maximum entries searched per bucket
_MAX_BATCHES_PER_CALL: Final = 100


class TracedMessage(NamedTuple):
    """A traced SIP message with its timestamp, source and destination."""

    timestamp_us: int
    source: bytes  # host and port
    destination: bytes
    call_id: bytes
    data: bytes

    def encode(self) -> bytes:
        """Serialize the message for storage."""
        at_us, source, destination, call_id, data = self
        call_id, data = call_id[:MAX_CALL_ID_BYTES], data[:MAX_MESSAGE_BYTES]
        header = _MESSAGE_RECORD_HEADER_STRUCT.pack(at_us, len(source), len(destination), len(call_id), len(data))
        return b"".join((header, source, destination, call_id, data))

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

    def erase(self, account: bytes, call_ids: Set[bytes], before_ms: int) -> None:
        """Overwrite the messages up to `before_ms` with one of the Call-IDs, or a URI of user@domain or @domain."""
        ring = self.ring_buffer
        uri = re.compile((b"" if account.startswith(b"@") else b":") + re.escape(account) + rb"(?![\w.-])")
        position = ring.oldest_position()
        while position and (body := ring.read_event_body(position)):
            message = TracedMessage.decode(body)
            is_match = message.call_id in call_ids or (account in body and uri.search(body))
            if is_match and message.timestamp_us // 1_000 <= before_ms and ring.has_event(position):
                ring.arena.zero(ring.file_offset(position) + EVENT_HEADER_BYTES, len(body))
            position = ring.position_of_next_event(position)


class KeptCallStore:
    """The redacted messages of failed calls. Each event of its log is a batch of one call's `TracedMessage`s."""

    def __init__(self, log: EventLog) -> None:
        self._log = log

    def add(self, messages: list[TracedMessage], accounts: Iterable[bytes]) -> None:
        """Store messages of one call. `accounts` are the users whose erasure removes them."""
        keys = [messages[0].call_id[:MAX_TEXT_BYTES]]  # as long as the history has it
        for account in filter(None, accounts):
            keys += [account, account[account.rfind(b"@") :]]
        self._log.append(concatenate_events([message.encode() for message in messages]), keys)

    def messages_for_call(self, call_id: bytes) -> list[TracedMessage]:
        """Return the messages with this Call-ID in the order in which they were stored."""
        batches = [*islice(self._log.find(call_id[:MAX_TEXT_BYTES]), _MAX_BATCHES_PER_CALL)]
        messages = (message for _, body in reversed(batches) for message in _decode_batch(body))
        return [message for message in messages if message.call_id == call_id[:MAX_CALL_ID_BYTES]]

    def erase(self, key: bytes, before_ms: int) -> None:
        """Overwrite the calls of a Call-ID, of user@domain or of @domain that began up to `before_ms`."""
        for position, body in self._log.find(key):
            if _read_start_ms(body) <= before_ms:
                self._log.replace(position, b"", [])

    def delete_older_than(self, before_ms: int, max_calls: int) -> None:
        """Delete up to `max_calls` calls that began before `before_ms`."""
        self._log.erase_oldest(lambda body: _read_start_ms(body) < before_ms, max_calls)


def _read_start_ms(batch: bytes) -> int:
    return int.from_bytes(batch[2:10], "little") // 1_000


def _decode_batch(batch: bytes) -> list[TracedMessage]:
    try:
        return [*map(TracedMessage.decode, split_events(batch))] if _read_start_ms(batch) else []
    except ShmError:  # it is being erased
        return []
