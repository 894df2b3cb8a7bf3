"""Restores the DTMF events (RFC 4733) that a media relay has removed from an SDP answer.

rtpengine removes them if the answer has another payload type than the offer, which RFC 3264 §6.1 allows, although it
forwards the packets of both types. Its flag `allow-asymmetric-codecs` is unknown to 10.5, and stops 12.5's transcoding.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.sdp_streams import split_sections

_EVENT_PATTERN: Final = re.compile(rb"(?mi)^a=rtpmap:(\d+) +telephone-event/(\d+)")


def with_dtmf_of(rewritten: bytes, answer: bytes, offer: bytes) -> bytes:
    """Return the relay's version of `answer` with the events of each clock rate that `offer` has too."""
    sections = split_sections(rewritten)
    originals = zip(split_sections(answer), split_sections(offer), sections, strict=False)
    for index, (answered, offered, kept) in enumerate(list(originals)):
        missing_rates = _list_rates(offered) - _list_rates(kept)
        for payload_type, rate in _EVENT_PATTERN.findall(answered) if index else ():
            media_line, _, rest = sections[index].partition(b"\n")
            fields = media_line.split()
            if rate in missing_rates and fields[1:2] != [b"0"] and payload_type not in fields[3:]:
                lines = re.findall(rb"(?m)^a=(?:rtpmap|fmtp):%b [^\r\n]*" % payload_type, answered)
                sections[index] = b"\r\n".join([b" ".join([*fields, payload_type]), *rest.splitlines(), *lines, b""])
    return b"".join(sections)


def _list_rates(section: bytes) -> set[bytes]:
    return {rate for _, rate in _EVENT_PATTERN.findall(section)}
