"""Placeholder SDP that this server sends on behalf of a party that has no media endpoint.

The SDP accepts every audio codec, although no RTP is sent. The other party still hears music on
hold if a media relay plays it.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.address import Address
from proxy.sip.sdp import parse_sdp

_DISCARD_PORT: Final = 9  # the discard port (RFC 863): nothing sends or listens there
_MEDIA_SECTION_PATTERN: Final = re.compile(rb"(?m)^(?=m=)")
_ATTRIBUTES_COPIED_FROM_OFFER: Final = (b"a=rtpmap:", b"a=fmtp:", b"a=mid:")
_DEFAULT_AUDIO_SECTION: Final = (
    b"m=audio 9 RTP/AVP 8 0 9 101\r\na=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\n"
)


def build_placeholder_sdp(offer: bytes, local_address: Address, version: int, plays_audio: bool) -> bytes:
    """Build SDP on behalf of a party that has no media endpoint.

    The result is an answer to `offer`, or an offer if `offer` is empty. `plays_audio` is True if
    audio, such as music on hold, will be played on that party's behalf. Return b"" if the offer has
    no audio stream.
    """
    sections = _MEDIA_SECTION_PATTERN.split(offer)
    media_sections = (
        [_DEFAULT_AUDIO_SECTION] if not offer else [_answer_media_section(section) for section in sections[1:]]
    )
    if not any(section.startswith(b"m=audio 9 ") for section in media_sections):
        return b""
    # Avoid sendonly: some softphones then play no audio, and never resume.
    is_active = plays_audio and not parse_sdp(offer).is_hold
    direction = b"a=sendrecv\r\n" if is_active else b"a=inactive\r\n"
    address_type = b"IP6" if local_address.is_v6 else b"IP4"
    head = b"v=0\r\no=- 1 %d IN %b %b\r\ns=-\r\nc=IN %b %b\r\nt=0 0\r\n%b" % (
        *(version, address_type, local_address.host),
        *(address_type, local_address.host, direction),
    )
    return head + b"".join(media_sections)


def _answer_media_section(section: bytes) -> bytes:
    """Answer one SDP media section: accept audio and reject anything else (RFC 3264 §6)."""
    media_line, *lines = section.splitlines()
    kind, _, media_fields = media_line.partition(b" ")
    port, *rest = media_fields.split(b" ")
    if kind != b"m=audio" or port == b"0" or len(rest) < 2:
        return b" ".join([kind, b"0", *rest]) + b"\r\n"
    keys = [line for line in lines if line.startswith(b"a=crypto:")]
    attributes = [line for line in lines if line.startswith(_ATTRIBUTES_COPIED_FROM_OFFER)] + keys[:1]
    return b"\r\n".join([b" ".join([kind, b"%d" % _DISCARD_PORT, *rest]), *attributes, b""])
