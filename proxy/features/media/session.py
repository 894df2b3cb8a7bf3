"""What an engine has been told of one call: which side has said what, and what became of it.

It stands in the call's record, so any worker and any node goes on with it. Whether a description is
an offer or an answer (RFC 3264) follows from who spoke last: a message alone does not say it.
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass, field, replace
from typing import Final

from proxy.errors import CorruptRecord
from proxy.limits.bounds import MEDIA_BYTES, MEDIA_RECORD_BYTES, MEDIA_SIDES
from proxy.shm.named_values import Pairs, listed, pairs
from proxy.sip.address import Address
from proxy.sip.message import Message

TEXTS: Final = (
    *("engine", "number", "former", "group", "caller", "callee", "networks"),
    *("codecs", "records", "recording"),
)
TAGS: Final = ("offerer", "answerer", "before", "branches")
FAX: Final = b"m=image "
WHERE: Final = re.compile(rb"(?m)^c=IN (IP4|IP6) (?!0\.0\.0\.0|::\s)")


@dataclass(slots=True)
class Side:
    """One party of the call: its description as it came, and as the engine made it."""

    received: bytes = b""
    sent: bytes = b""


@dataclass(slots=True)
class MediaSession:
    """The media of one call; sides go by their tags."""

    engine: str = ""
    number: str = ""  # by which that knows this call, if it has moved there
    former: str = ""  # engine and number where it was until the last offer, which may be refused
    group: str = ""  # the number of the set that it is one of, if that is not 0
    caller: str = ""  # the profiles of both sides, if the policy has named them
    callee: str = ""
    networks: str = ""  # the engine's names for those of caller and callee, with a space between
    codecs: str = ""  # the only ones that the callee is offered, with a space between
    records: str = ""  # "yes": the engine is to write down what is said
    recording: str = ""  # the files with it, with a space between
    offerer: bytes = b""  # who made the last offer
    answerer: bytes = b""  # who has answered it; b"": nobody yet
    before: bytes = b""  # what the offerer had said before, should the offer be refused
    branches: bytes = b""  # of the INVITE, those with an offer of their own
    sides: dict[bytes, Side] = field(default_factory=dict)

    def encode(self) -> bytes:
        """It as the call's record keeps it; the texts repeat each other, so they are compressed."""
        found: Pairs = [(name.encode(), getattr(self, name).encode()) for name in TEXTS]
        found += [(name.encode(), getattr(self, name)) for name in TAGS]
        for tag, side in self.sides.items():
            found += [(b"side", tag), (b"received", side.received), (b"sent", side.sent)]
        text = listed([each for each in found if each[1]])
        packed = zlib.compress(text, 1)
        if self.sides and (len(text) > MEDIA_BYTES or len(packed) > MEDIA_RECORD_BYTES):
            return replace(self, sides={}, before=b"").encode()
        return packed

    @classmethod
    def decode(cls, data: bytes) -> MediaSession:
        """The reverse; of what cannot be read nothing is known."""
        made, side = cls(), Side()
        try:
            found = pairs(zlib.decompressobj().decompress(data, MEDIA_BYTES)) if data else []
        except (zlib.error, CorruptRecord):
            found = []
        for key, value in found:
            name = key.decode("ascii", "replace")
            if name == "side":
                side = made.sides[value] = Side()
            elif name in ("received", "sent"):
                setattr(side, name, value)
            elif name in TEXTS:
                setattr(made, name, value.decode("utf-8", "replace"))
            elif name in TAGS:
                setattr(made, name, value)
        return made

    @property
    def engines(self) -> int:
        """The number of the set whose engines may carry it."""
        return int(self.group) if self.group.isdecimal() else 0

    def has(self, *tags: bytes) -> bool:
        """Whether each of these has said what it can."""
        return all(tag in self.sides for tag in tags)

    def family_of(self, tag: bytes, receiver: Address | None) -> str:
        """IP4 or IP6, where a side wants media: as it says, else as it is spoken to."""
        found = WHERE.search(self.sides[tag].received) if tag in self.sides else None
        if found:
            return found[1].decode()
        return "" if receiver is None else "IP6" if receiver.is_v6 else "IP4"

    def would_lose_keys(self, message: Message, text: bytes) -> bool:
        """Whether an engine forgets how to encrypt for who gets this offer of a fax.

        If it is refused, the old keys hold on for that phone.
        """
        by, to = parties(message)
        encrypts = b"RTP/SAVP" in self.sides[to].received
        return encrypts and FAX in text and FAX not in self.sides[by].received

    def move(self, engine: str, number: int) -> None:
        """Have an offer tried elsewhere: what there is goes on until somebody answers."""
        self.former = self.former or f"{self.engine} {self.number}"
        self.engine, self.number = engine, str(number)

    def return_home(self) -> None:
        """Nothing has come of the offer."""
        self.engine, _, self.number = self.former.partition(" ")
        self.former = ""

    def answers(self, message: Message) -> bool:
        """Whether the description in a message answers the other side's offer."""
        by, to = parties(message)
        if self.offerer != to or not to:
            return False
        if message.method == "PRACK" and message.is_request:
            return self.answerer in (b"", by)
        return not message.is_request or message.method == "ACK"

    def known(self, message: Message, text: bytes) -> bytes:
        """What an answer became that the engine has seen; empty: it has not."""
        by, _ = parties(message)
        side = self.sides.get(by)
        if side is None or self.answerer != by or side.received != text:
            return b""
        return side.sent if self.answers(message) else b""

    def note(self, message: Message, received: bytes, sent: bytes) -> None:
        """The engine has made `sent` of what a message says."""
        by, to = parties(message)
        if self.answers(message):
            self.answerer = by
            self.before = b""
            if message.status >= 200:  # who else has rung is out of it
                self.sides = {tag: self.sides[tag] for tag in (by, to) if tag in self.sides}
        else:
            crosses = self.offerer == to and self.before != b"" and self.has(by, to)
            if crosses:  # an offer that is open: both will be refused (RFC 3261 §14.2)
                self.sides[to].received = self.before
            if crosses or (self.answerer and by in self.sides):
                self.before = self.sides[by].received
            self.offerer, self.answerer = by, b""
        if by in self.sides or len(self.sides) < MEDIA_SIDES:
            self.sides[by] = Side(received, sent)


def parties(message: Message) -> tuple[bytes, bytes]:
    """The tags of who says it, and to whom."""
    if message.is_request:
        return message.from_tag, message.to_tag
    return message.to_tag, message.from_tag
