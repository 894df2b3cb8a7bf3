"""Storage of traced SIP messages for the ladder diagrams on the status page."""

from __future__ import annotations

from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import ShmError
from proxy.shm.event_file import EventFile, texts_in
from proxy.shm.event_ring import bucket_of, stem

FIXED: Final = Struct("<QBBHI")
LONGEST_ID: Final = 255
LONGEST: Final = 8_192  # longer messages are truncated
LOOKED_AT: Final = 10_000  # maximum entries searched per bucket


class KeptMessage(NamedTuple):
    """A traced SIP message with its timestamp, source and destination."""

    at_us: int
    source: bytes  # host and port
    to: bytes
    call_id: bytes
    data: bytes

    def encode(self) -> bytes:
        """Serialize the message for storage."""
        texts = (self.source, self.to, self.call_id[:LONGEST_ID], self.data[:LONGEST])
        return b"".join((FIXED.pack(self.at_us, *map(len, texts)), *texts))

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Parse a stored message; raise ShmError if it is truncated."""
        if len(body) < FIXED.size:
            raise ShmError("truncated message")
        at_us, *sizes = FIXED.unpack_from(body)
        return cls(at_us, *texts_in(body, FIXED.size, sizes))


class KeptMessages(EventFile):
    """The file of traced messages, written by the tracer and read by the status page."""

    def keep(self, message: KeptMessage) -> None:
        """Store a traced message, overwriting the oldest ones if the file is full."""
        bucket = bucket_of(stem(message.call_id))
        self.ring.append(message.encode(), bucket, bucket, bucket, bucket)

    def of_call(self, call_id: bytes, most: int) -> list[KeptMessage]:
        """Return the last `most` messages with this Call-ID, oldest first."""
        found = [each for each in self._chain(call_id) if each.call_id == call_id[:LONGEST_ID]]
        return found[:most][::-1]

    def _chain(self, call_id: bytes) -> list[KeptMessage]:
        bucket = bucket_of(stem(call_id))
        return [KeptMessage.decode(body) for _, body in islice(self.bodies(bucket), LOOKED_AT)]

    def forget(self, before_us: int, most: int) -> None:
        """Delete up to `most` messages that are older than `before_us`."""
        self.drop(lambda body: KeptMessage.decode(body).at_us < before_us, most)
