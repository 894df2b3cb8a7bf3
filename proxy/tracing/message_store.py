"""Messages that a trace has copied, kept for the ladders of the status page."""

from __future__ import annotations

from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Self

from proxy.errors import ShmError
from proxy.shm.event_file import EventFile, texts_in
from proxy.shm.event_ring import bucket_of, stem

FIXED: Final = Struct("<QBBHI")
LONGEST_ID: Final = 255
LONGEST: Final = 8_192  # of a message
LOOKED_AT: Final = 10_000  # in a bucket


class KeptMessage(NamedTuple):
    """One of them, and which way it went."""

    at_us: int
    source: bytes  # host and port
    to: bytes
    call_id: bytes
    data: bytes

    def encode(self) -> bytes:
        """As it is kept."""
        texts = (self.source, self.to, self.call_id[:LONGEST_ID], self.data[:LONGEST])
        return b"".join((FIXED.pack(self.at_us, *map(len, texts)), *texts))

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """What `encode` made; ShmError for anything else."""
        if len(body) < FIXED.size:
            raise ShmError("a message is cut off")
        at_us, *sizes = FIXED.unpack_from(body)
        return cls(at_us, *texts_in(body, FIXED.size, sizes))


class KeptMessages(EventFile):
    """The file: the tracer writes it, the page reads."""

    def keep(self, message: KeptMessage) -> None:
        """The oldest ones make room for it."""
        bucket = bucket_of(stem(message.call_id))
        self.ring.append(message.encode(), bucket, bucket, bucket, bucket)

    def of_call(self, call_id: bytes, most: int) -> list[KeptMessage]:
        """The last messages of a call, the oldest first."""
        found = [each for each in self._chain(call_id) if each.call_id == call_id[:LONGEST_ID]]
        return found[:most][::-1]

    def _chain(self, call_id: bytes) -> list[KeptMessage]:
        bucket = bucket_of(stem(call_id))
        return [KeptMessage.decode(body) for _, body in islice(self.bodies(bucket), LOOKED_AT)]

    def forget(self, before_us: int, most: int) -> None:
        """Take out what is older than that, at most so many messages at a time."""
        self.drop(lambda body: KeptMessage.decode(body).at_us < before_us, most)
