"""The SDP offer/answer state of one call at its media relay.

It is stored in the dialog record, so any worker or node can continue the call. Whether an SDP is an
offer or an answer (RFC 3264) depends on the previous exchange, not on the message alone.
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass, field, replace
from typing import Final

from proxy.errors import CorruptRecord
from proxy.limits.bounds import CALL_SDP_BYTES, MAX_MEDIA_PARTIES, MEDIA_RECORD_BYTES
from proxy.shm.named_values import NameValuePairs, decode_pairs, encode_pairs
from proxy.sip.address import Address
from proxy.sip.message import Message

STR_FIELDS: Final = (
    *("engine", "number", "former", "group", "caller", "callee", "networks"),
    *("codecs", "records", "recording"),
)
BYTES_FIELDS: Final = ("offerer", "answerer", "before", "branches")
FAX_MEDIA_LINE: Final = b"m=image "
CONNECTION_FAMILY: Final = re.compile(rb"(?m)^c=IN (IP4|IP6) (?!0\.0\.0\.0|::\s)")


@dataclass(slots=True)
class PartySdp:
    """One party's SDP, as received and as rewritten by the media relay."""

    received: bytes = b""
    sent: bytes = b""


@dataclass(slots=True)
class MediaSession:
    """The media relay session of one call; parties are identified by their tags."""

    engine: str = ""
    number: str = ""  # suffix of the call's ID at the relay, if the session has moved
    former: str = ""  # previous relay and number, kept while the last offer may still be rejected
    group: str = ""  # number of the relay set, unless it is 0
    caller: str = ""  # media profiles of both parties, if set by the policy
    callee: str = ""
    networks: str = ""  # the relay's interface names for caller and callee, space-separated
    codecs: str = ""  # the only codecs offered to the callee, space-separated
    records: str = ""  # "yes": the relay records the call
    recording: str = ""  # the recording files, space-separated
    offerer: bytes = b""  # tag of the party that made the last offer
    answerer: bytes = b""  # tag of the party that answered it; b"": no answer yet
    before: bytes = b""  # the offerer's previous SDP, for rollback
    branches: bytes = b""  # Via branches of the INVITE that have their own offer
    sides: dict[bytes, PartySdp] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Encode the session for the dialog record, compressed because the SDPs are similar."""
        found: NameValuePairs = [
            (name.encode(), getattr(self, name).encode()) for name in STR_FIELDS
        ]
        found += [(name.encode(), getattr(self, name)) for name in BYTES_FIELDS]
        for tag, side in self.sides.items():
            found += [(b"side", tag), (b"received", side.received), (b"sent", side.sent)]
        text = encode_pairs([each for each in found if each[1]])
        packed = zlib.compress(text, 1)
        if self.sides and (len(text) > CALL_SDP_BYTES or len(packed) > MEDIA_RECORD_BYTES):
            return replace(self, sides={}, before=b"").encode()
        return packed

    @classmethod
    def decode(cls, data: bytes) -> MediaSession:
        """Decode a stored session; unreadable data gives an empty session."""
        made, side = cls(), PartySdp()
        try:
            found = (
                decode_pairs(zlib.decompressobj().decompress(data, CALL_SDP_BYTES)) if data else []
            )
        except (zlib.error, CorruptRecord):
            found = []
        for key, value in found:
            name = key.decode("ascii", "replace")
            if name == "side":
                side = made.sides[value] = PartySdp()
            elif name in ("received", "sent"):
                setattr(side, name, value)
            elif name in STR_FIELDS:
                setattr(made, name, value.decode("utf-8", "replace"))
            elif name in BYTES_FIELDS:
                setattr(made, name, value)
        return made

    @property
    def relay_set(self) -> int:
        """The number of the relay set that this call may use."""
        return int(self.group) if self.group.isdecimal() else 0

    def has_sdp_for_tags(self, *tags: bytes) -> bool:
        """Return True if an SDP is stored for each of the tags."""
        return all(tag in self.sides for tag in tags)

    def media_address_family(self, tag: bytes, receiver: Address | None) -> str:
        """Return "IP4" or "IP6" for a party's media, from its SDP or else its signalling
        address.
        """
        found = CONNECTION_FAMILY.search(self.sides[tag].received) if tag in self.sides else None
        if found:
            return found[1].decode()
        return "" if receiver is None else "IP6" if receiver.is_v6 else "IP4"

    def would_lose_srtp_keys(self, message: Message, text: bytes) -> bool:
        """Return True if this T.38 offer would make the relay drop the receiver's SRTP keys.

        The phone keeps using those keys if the offer is rejected.
        """
        by, to = sender_receiver_tags(message)
        encrypts = b"RTP/SAVP" in self.sides[to].received
        return encrypts and FAX_MEDIA_LINE in text and FAX_MEDIA_LINE not in self.sides[by].received

    def move_to_relay(self, engine: str, number: int) -> None:
        """Move the call to a new session on the media relay `engine` when a new SDP offer is made.

        The previous session is remembered and keeps running until the offer is answered.
        """
        self.former = self.former or f"{self.engine} {self.number}"
        self.engine, self.number = engine, str(number)

    def revert_to_previous_relay(self) -> None:
        """Switch back to the previous relay session after an offer has failed."""
        self.engine, _, self.number = self.former.partition(" ")
        self.former = ""

    def carries_sdp_answer(self, message: Message) -> bool:
        """Return True if a message's SDP is the answer to the other party's offer."""
        by, to = sender_receiver_tags(message)
        if self.offerer != to or not to:
            return False
        if message.method == "PRACK" and message.is_request:
            return self.answerer in (b"", by)
        return not message.is_request or message.method == "ACK"

    def cached_answer(self, message: Message, text: bytes) -> bytes:
        """Return the relay's rewritten SDP for an SDP answer that it has already processed.

        The result is empty if the SDP `text` is new or is not an answer.
        """
        by, _ = sender_receiver_tags(message)
        side = self.sides.get(by)
        if side is None or self.answerer != by or side.received != text:
            return b""
        return side.sent if self.carries_sdp_answer(message) else b""

    def record_sdp(self, message: Message, received: bytes, sent: bytes) -> None:
        """Update the offer/answer state with an SDP as `received` and as rewritten (`sent`)."""
        by, to = sender_receiver_tags(message)
        if self.carries_sdp_answer(message):
            self.answerer = by
            self.before = b""
            if message.status >= 200:  # drop the other early dialogs
                self.sides = {tag: self.sides[tag] for tag in (by, to) if tag in self.sides}
        else:
            crosses = self.offerer == to and self.before != b"" and self.has_sdp_for_tags(by, to)
            if crosses:  # glare: both offers will be rejected (RFC 3261 §14.2)
                self.sides[to].received = self.before
            if crosses or (self.answerer and by in self.sides):
                self.before = self.sides[by].received
            self.offerer, self.answerer = by, b""
        if by in self.sides or len(self.sides) < MAX_MEDIA_PARTIES:
            self.sides[by] = PartySdp(received, sent)


def sender_receiver_tags(message: Message) -> tuple[bytes, bytes]:
    """Return the tags of a message's sender and receiver."""
    if message.is_request:
        return message.from_tag, message.to_tag
    return message.to_tag, message.from_tag
