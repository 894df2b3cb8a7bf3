"""Hides Chromium's ICE restarts from the media relay, because the two cannot complete one.

On a restart, rtpengine changes its credentials but keeps its port. Chromium has by then connected to
that port with the old credentials, keeps using them, and stops sending when its checks fail.
rtpengine 12.5 also drops the DTLS connection, which the browser keeps. The callee of a video call
restarts ICE on the video stream with its first offer, so a mere hold has the same effect.

Without a restart, the relay still responds to checks from the browser's new address, and sends its
RTP to where the browser's comes from.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.sdp_streams import split_sections

CHROMIUM_CANDIDATE_MARK: Final = b" generation "
_CREDENTIAL_PATTERN: Final = re.compile(rb"(?m)^a=ice-(?:ufrag|pwd):\S+")
_FINGERPRINT_PATTERN: Final = re.compile(rb"a=fingerprint:[^\r\n]+")


def with_previous_ice_credentials(sdp: bytes, previous_sdp: bytes) -> bytes:
    """Return a browser's SDP with the ICE credentials of its previous one, in each stream that continues."""
    sections = split_sections(sdp)
    for index, (section, previous) in enumerate(zip(sections, split_sections(previous_sdp), strict=False)):
        fingerprints = _FINGERPRINT_PATTERN.findall(section)
        if fingerprints and fingerprints == _FINGERPRINT_PATTERN.findall(previous) and b"a=candidate:" in previous:
            for new, old in zip(
                _CREDENTIAL_PATTERN.findall(section), _CREDENTIAL_PATTERN.findall(previous), strict=False
            ):
                sections[index] = sections[index].replace(new, old)
    return b"".join(sections)
