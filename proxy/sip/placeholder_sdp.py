"""Placeholder SDP that this server sends on behalf of a party that has no media endpoint.

The SDP accepts every audio codec, although no RTP is sent. The other party still hears music on
hold if a media relay plays it.
"""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import shake_128
from typing import Final

from proxy.sip.address import Address
from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_streams import split_sections

_DISCARD_PORT: Final = 9  # the discard port (RFC 863): nothing sends or listens there
# an SDES attribute up to its key, and the key without padding
_SDES_KEY_PATTERN: Final = re.compile(rb"(?m)^(a=crypto:\S+ \S+ inline:)([A-Za-z0-9+/]+)")
# Without candidates, these cause neither connectivity checks nor a handshake.
_ICE_ATTRIBUTES: Final = (b"a=ice-ufrag:none", b"a=ice-pwd:" + b"0" * 24)
_DTLS_FINGERPRINT: Final = b"a=fingerprint:sha-256 " + b":".join([b"00"] * 32)
_ATTRIBUTES_COPIED_FROM_OFFER: Final = (b"a=rtpmap:", b"a=fmtp:", b"a=mid:", b"a=rtcp-mux")
_DEFAULT_AUDIO_SECTION: Final = (
    b"m=audio 9 RTP/AVP 8 0 9 101\r\na=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\n"
)


def build_placeholder_sdp(offer: bytes, local_address: Address, version: int, plays_audio: bool) -> bytes:
    """Build SDP on behalf of a party that has no media endpoint.

    The result is an answer to `offer`, or an offer if `offer` is empty. `plays_audio` is True if
    audio, such as music on hold, will be played on that party's behalf. Return b"" if the offer has
    no audio stream.
    """
    media_sections = _answer_media_sections(offer, (b"m=audio",)) if offer else [_DEFAULT_AUDIO_SECTION]
    if not any(section.startswith(b"m=audio 9 ") for section in media_sections):
        return b""
    # Avoid sendonly: some softphones then play no audio, and never resume.
    is_active = plays_audio and not parse_sdp(offer).is_hold
    direction = b"a=sendrecv\r\n" if is_active else b"a=inactive\r\n"
    return _session_part(local_address, version) + direction + b"".join(media_sections)


def build_hold_sdp(party_sdp: bytes, local_address: Address) -> bytes:
    """Build an offer or answer that puts the sender of `party_sdp` on hold; without streams, return that."""
    sections = _answer_media_sections(party_sdp, (b"m=audio", b"m=video"))
    if not sections:
        return party_sdp
    return _session_part(local_address, 1) + b"".join(item + b"a=inactive\r\n" for item in sections)


def _session_part(local_address: Address, version: int) -> bytes:
    address = b"IN %b %b" % (b"IP6" if local_address.is_v6 else b"IP4", local_address.host)
    return b"v=0\r\no=- 1 %d %b\r\ns=-\r\nc=%b\r\nt=0 0\r\n" % (version, address, address)


def _answer_media_sections(offer: bytes, accepted_kinds: tuple[bytes, ...]) -> list[bytes]:
    transport = list(_ICE_ATTRIBUTES) if b"a=fingerprint:" in offer and b"a=ice-ufrag:" in offer else []
    if b"a=fingerprint:" in offer:
        transport += [_DTLS_FINGERPRINT, b"a=setup:passive" if b"a=setup:active" in offer else b"a=setup:active"]
    return [_answer_media_section(section, accepted_kinds, transport) for section in split_sections(offer)[1:]]


def _answer_media_section(section: bytes, accepted_kinds: tuple[bytes, ...], dtls_and_ice: list[bytes]) -> bytes:
    """Accept or reject one SDP media section (RFC 3264 §6)."""
    media_line, *lines = section.splitlines()
    kind, _, media_fields = media_line.partition(b" ")
    port, *rest = media_fields.split(b" ")
    if kind not in accepted_kinds or port == b"0" or len(rest) < 2:
        mids = [line for line in lines if line.startswith(b"a=mid:")]
        return b"\r\n".join([b" ".join([kind, b"0", *rest]), *mids, b""])
    attributes = [line for line in lines if line.startswith(_ATTRIBUTES_COPIED_FROM_OFFER)]
    if key := _SDES_KEY_PATTERN.search(section):  # the two directions need different keys (RFC 4568 §7.1.2)
        attributes.append(key[1] + b64encode(shake_128(key[2]).digest(len(key[2]) * 3 // 4)))
    else:
        attributes += dtls_and_ice
    return b"\r\n".join([b" ".join([kind, b"%d" % _DISCARD_PORT, *rest]), *attributes, b""])
