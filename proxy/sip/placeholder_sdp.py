"""What a server says of its media that has none: a party that takes every codec and is not heard.

Whoever waits there gets music all the same if a media engine plays it on this side's behalf.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.address import Address
from proxy.sip.sdp import parse_description

DISCARD: Final = 9  # the port that nothing comes from, and where nobody listens (RFC 863)
SECTION: Final = re.compile(rb"(?m)^(?=m=)")
KEPT: Final = (b"a=rtpmap:", b"a=fmtp:", b"a=mid:")
USUAL: Final = (
    b"m=audio 9 RTP/AVP 8 0 9 101\r\na=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\n"
)


def silence(offer: bytes, here: Address, version: int, is_heard: bool) -> bytes:
    """The answer to an offer, or an offer if that is empty; `is_heard`: there will be sound.

    Empty: the offer has no sound.
    """
    sections = SECTION.split(offer)
    said = [USUAL] if not offer else [answer_to(section) for section in sections[1:]]
    if not any(section.startswith(b"m=audio 9 ") for section in said):
        return b""
    # Not sendonly: there are softphones that play nothing then, or ever again.
    is_open = is_heard and not parse_description(offer).is_hold
    direction = b"a=sendrecv\r\n" if is_open else b"a=inactive\r\n"
    kind = b"IP6" if here.is_v6 else b"IP4"
    head = b"v=0\r\no=- 1 %d IN %b %b\r\ns=-\r\nc=IN %b %b\r\nt=0 0\r\n%b" % (
        *(version, kind, here.host),
        *(kind, here.host, direction),
    )
    return head + b"".join(said)


def answer_to(section: bytes) -> bytes:
    """Take a stream of sound, and refuse any other (RFC 3264 §6)."""
    first, *lines = section.splitlines()
    kind, _, more = first.partition(b" ")
    port, *rest = more.split(b" ")
    if kind != b"m=audio" or port == b"0" or len(rest) < 2:
        return b" ".join([kind, b"0", *rest]) + b"\r\n"
    keys = [line for line in lines if line.startswith(b"a=crypto:")]
    kept = [line for line in lines if line.startswith(KEPT)] + keys[:1]
    return b"\r\n".join([b" ".join([kind, b"%d" % DISCARD, *rest]), *kept, b""])
