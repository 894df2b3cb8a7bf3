"""The SDP offer/answer state of one call at its media relay.

It is stored in the dialog record, so any worker or node can continue the call. Whether an SDP is an
offer or an answer (RFC 3264) depends on the previous exchange, not on the message alone.
"""

from __future__ import annotations

import re
import zlib
from typing import Final

import cython

from proxy.errors import CorruptRecord
from proxy.limits.bounds import CALL_SDP_BYTES, MAX_MEDIA_PARTIES, MEDIA_RECORD_BYTES
from proxy.shm.named_values import NameValuePairs, decode_pairs, encode_pairs
from proxy.sip.address import Address
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.shm.words import frozen_copy, put_u16, zeroed_buffer
    from proxy.sip.draft import put_bytes

# Attributes of `MediaSession`, by their names in the record.
TEXT_FIELDS: Final = {
    name.encode(): name
    for name in (
        *("engine", "number", "former", "group", "caller", "callee", "networks"),
        *("codecs", "records", "recording"),
    )
}
BYTES_FIELDS: Final = {
    name.encode(): name for name in ("offerer", "answerer", "before", "branches")
}
FAX_MEDIA_LINE: Final = b"m=image "
ADDRESS_FAMILY_PATTERN: Final = re.compile(rb"(?m)^c=IN (IP4|IP6) (?!0\.0\.0\.0|::\s)")
# A session is stored in zlib format. Up to this size it is not worth compressing, and is written as
# one stored block (RFC 1951 §3.2.4), which needs no compressor.
MAX_UNCOMPRESSED_BYTES: Final = 768
ZLIB_STORED_BLOCK_START: Final = b"\x78\x01\x01"  # the zlib header, and the flags of a final block
ZLIB_STORED_BLOCK_HEADER_BYTES: Final = 7  # the start, the length, and its complement
ADLER_MODULUS: Final = 65_521
CHECKSUM_BYTES: Final = 4
ZLIB_HEADER: Final = b"\x78\x01"
EMPTY_FINAL_BLOCK: Final = b"\x03\x00"
# Shared by all sessions, because creating a compressor costs more than compressing one. Its hash
# table is small (memory level 5), because each flush clears it.
_compressor = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS, 5, zlib.Z_FIXED)


class PartySdp:
    """One party's SDP, as received and as rewritten by the media relay."""

    def __init__(self, received: bytes = b"", sent: bytes = b"") -> None:
        self.received = received
        self.sent = sent


class MediaSession:
    """The media relay session of one call; parties are identified by their tags."""

    def __init__(self) -> None:
        self.engine = ""  # the media relay
        self.number = ""  # suffix of the call's ID at the relay, if the session has moved
        self.former = ""  # previous relay and number, kept while the last offer may be rejected
        self.group = ""  # number of the relay set, unless it is 0
        self.caller = ""  # media profiles of both parties, if set by the policy
        self.callee = ""
        self.networks = ""  # the relay's interface names for caller and callee, space-separated
        self.codecs = ""  # the only codecs offered to the callee, space-separated
        self.records = ""  # "yes": the relay records the call
        self.recording = ""  # the recording files, space-separated
        self.offerer = b""  # tag of the party that made the last offer
        self.answerer = b""  # tag of the party that answered it; b"": no answer yet
        self.before = b""  # the offerer's previous SDP, for rollback
        self.branches = b""  # Via branches of the INVITE that have their own offer
        self.sides: dict[bytes, PartySdp] = {}

    def encode(self) -> bytes:
        """Encode the session for the dialog record, without the SDPs if they are too large."""
        pairs: NameValuePairs = []
        _add_text(pairs, b"engine", self.engine)
        _add_text(pairs, b"number", self.number)
        _add_text(pairs, b"former", self.former)
        _add_text(pairs, b"group", self.group)
        _add_text(pairs, b"caller", self.caller)
        _add_text(pairs, b"callee", self.callee)
        _add_text(pairs, b"networks", self.networks)
        _add_text(pairs, b"codecs", self.codecs)
        _add_text(pairs, b"records", self.records)
        _add_text(pairs, b"recording", self.recording)
        _add_bytes(pairs, b"offerer", self.offerer)
        _add_bytes(pairs, b"answerer", self.answerer)
        _add_bytes(pairs, b"branches", self.branches)
        without_sdp = len(pairs)
        _add_bytes(pairs, b"before", self.before)
        for tag, side in self.sides.items():
            _add_bytes(pairs, b"side", tag)
            _add_bytes(pairs, b"received", side.received)
            _add_bytes(pairs, b"sent", side.sent)
        text = encode_pairs(pairs)
        packed = _compress(text)
        if len(text) > CALL_SDP_BYTES or len(packed) > MEDIA_RECORD_BYTES:
            return _compress(encode_pairs(pairs[:without_sdp]))
        return packed

    @property
    def relay_set(self) -> int:
        """The number of the relay set that this call may use."""
        return int(self.group) if self.group.isdecimal() else 0

    def has_sdp_of_both(self, tag: bytes, other_tag: bytes) -> bool:
        """Return True if an SDP is stored for both parties."""
        return tag in self.sides and other_tag in self.sides

    def media_address_family(self, tag: bytes, receiver: Address | None) -> str:
        """Return "IP4" or "IP6" for a party's media, from its SDP or else its signalling
        address.
        """
        found = (
            ADDRESS_FAMILY_PATTERN.search(self.sides[tag].received) if tag in self.sides else None
        )
        if found:
            return found[1].decode()
        return "" if receiver is None else "IP6" if receiver.is_v6 else "IP4"

    def would_lose_srtp_keys(self, message: Message, sdp: bytes) -> bool:
        """Return True if this T.38 offer would make the relay drop the receiver's SRTP keys.

        The phone keeps using those keys if the offer is rejected.
        """
        by, to = sender_receiver_tags(message)
        encrypts = b"RTP/SAVP" in self.sides[to].received
        return encrypts and FAX_MEDIA_LINE in sdp and FAX_MEDIA_LINE not in self.sides[by].received

    def move_to_relay(self, relay_name: str, session_number: int) -> None:
        """Move the call to a new session on the media relay `relay_name` when a new SDP offer is
        made.

        The previous session is remembered and keeps running until the offer is answered.
        """
        self.former = self.former or f"{self.engine} {self.number}"
        self.engine, self.number = relay_name, str(session_number)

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

    def cached_answer(self, message: Message, sdp: bytes) -> bytes:
        """Return the relay's rewritten SDP for an SDP answer that it has already processed.

        The result is empty if the SDP `sdp` is new or is not an answer.
        """
        by, _ = sender_receiver_tags(message)
        side = self.sides.get(by)
        if side is None or self.answerer != by or side.received != sdp:
            return b""
        return side.sent if self.carries_sdp_answer(message) else b""

    def record_sdp(self, message: Message, received: bytes, sent: bytes) -> None:
        """Update the offer/answer state with an SDP as `received` and as rewritten (`sent`)."""
        by, to = sender_receiver_tags(message)
        if self.carries_sdp_answer(message):
            self.answerer = by
            self.before = b""
            if message.status >= 200:  # drop the other early dialogs
                for tag in list(self.sides):
                    if tag != by and tag != to:
                        del self.sides[tag]
        else:
            crosses = self.offerer == to and self.before != b"" and self.has_sdp_of_both(by, to)
            if crosses:  # glare: both offers will be rejected (RFC 3261 §14.2)
                self.sides[to].received = self.before
            if crosses or (self.answerer and by in self.sides):
                self.before = self.sides[by].received
            self.offerer, self.answerer = by, b""
        if by in self.sides or len(self.sides) < MAX_MEDIA_PARTIES:
            self.sides[by] = PartySdp(received, sent)


def decode_media_session(data: bytes) -> MediaSession:
    """Decode a stored session; unreadable data gives an empty session."""
    session, side = MediaSession(), PartySdp()
    try:
        pairs = decode_pairs(_decompress(data))
    except (zlib.error, CorruptRecord):
        return session
    for name, value in pairs:
        if name == b"side":
            side = session.sides[value] = PartySdp()
        elif name == b"received":
            side.received = value
        elif name == b"sent":
            side.sent = value
        elif name in BYTES_FIELDS:
            setattr(session, BYTES_FIELDS[name], value)
        elif name in TEXT_FIELDS:
            setattr(session, TEXT_FIELDS[name], value.decode("utf-8", "replace"))
    return session


def _add_text(pairs: NameValuePairs, name: bytes, value: str) -> None:
    if value:
        pairs.append((name, value.encode()))


def _add_bytes(pairs: NameValuePairs, name: bytes, value: bytes) -> None:
    if value:
        pairs.append((name, value))


def _compress(text: bytes) -> bytes:
    """Return `text` in zlib format. It compresses well, because a call's SDPs are similar."""
    if len(text) <= MAX_UNCOMPRESSED_BYTES:
        return _stored_block(text)
    # A full flush makes the next output independent of this text.
    blocks = _compressor.compress(text) + _compressor.flush(zlib.Z_FULL_FLUSH)
    checksum = zlib.adler32(text).to_bytes(CHECKSUM_BYTES, "big")
    return b"".join([ZLIB_HEADER, blocks, EMPTY_FINAL_BLOCK, checksum])


def _stored_block(text: bytes) -> bytes:
    """Return a short text in zlib format, uncompressed, with its Adler-32 checksum (RFC 1950)."""
    size = len(text)
    end = ZLIB_STORED_BLOCK_HEADER_BYTES + size
    block = zeroed_buffer(end + CHECKSUM_BYTES)
    p, q = text, block
    put_bytes(q, 0, ZLIB_STORED_BLOCK_START, 0, 3)
    put_u16(q, 3, size)
    put_u16(q, 5, size ^ 0xFFFF)
    put_bytes(q, ZLIB_STORED_BLOCK_HEADER_BYTES, text, 0, size)
    low, high = 1, 0
    for at in range(size):
        low += p[at]
        high += low
    low, high = low % ADLER_MODULUS, high % ADLER_MODULUS
    q[end], q[end + 1], q[end + 2], q[end + 3] = high >> 8, high & 0xFF, low >> 8, low & 0xFF
    return frozen_copy(block)


def _decompress(data: bytes) -> bytes:
    if not data or data.startswith(ZLIB_STORED_BLOCK_START):
        return data[ZLIB_STORED_BLOCK_HEADER_BYTES:-CHECKSUM_BYTES]
    return zlib.decompressobj(0).decompress(data, CALL_SDP_BYTES)


def sender_receiver_tags(message: Message) -> tuple[bytes, bytes]:
    """Return the tags of a message's sender and receiver."""
    if message.is_request:
        return message.from_tag, message.to_tag
    return message.to_tag, message.from_tag
