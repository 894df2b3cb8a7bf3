"""What a side of a call speaks, and what an engine has to be told so that it can."""

from __future__ import annotations

from typing import Final

from proxy.constants import WS, WSS
from proxy.features.media.bencode import Value
from proxy.sip.sdp import parse_description

BROWSERS: Final = frozenset({WS, WSS})
WEBRTC: Final = "webrtc"
KEYS_PRESSED: Final = "telephone-event"
# Keys end in the "=" of base64: some phones take no others, and all have to (RFC 4568 §6.1).
KEYS: Final[Value] = ["pad"]
PROFILES: Final[dict[str, dict[str, Value]]] = {
    "rtp": {"transport-protocol": "RTP/AVP", "ICE": "remove", "rtcp-mux": ["demux"]},
    "srtp": {
        "transport-protocol": "RTP/SAVP",
        "ICE": "remove",
        "rtcp-mux": ["demux"],
        "DTLS": "off",
        "SDES": KEYS,
    },
    # rtpengine 10.5 does not know the flag WebRTC that stands for these
    WEBRTC: {
        "transport-protocol": "UDP/TLS/RTP/SAVPF",
        "ICE": "force",
        "rtcp-mux": ["offer", "require"],
        "SDES": ["off"],
    },
}
# Who has been there before may talk on for a moment; rtpengine 10.5 takes the word in a list alone.
EXACT: Final[dict[str, Value]] = {"endpoint-learning": ["off"]}
AS_IT_COMES: Final[dict[str, Value]] = {  # plain or not, as the other side has it
    "ICE": "remove",
    "SDES": KEYS,
}


def for_callee(codecs: str) -> dict[str, Value]:
    """What the engine is told so that the callee is offered these alone, and keys as they are."""
    wanted: Value = {"mask": ["all"], "except": [KEYS_PRESSED], "transcode": codecs.split()}
    return {"codec": wanted}


def for_caller(codecs: str, said: bytes) -> dict[str, Value]:
    """What it is told of an offer of the callee, whose codecs the caller may not know.

    Then the first one is added that the caller has named in what it `said`.
    """
    known = [name for name in parse_description(said).codecs if name != KEYS_PRESSED.upper()]
    is_understood = not known or any(name.upper() in known for name in codecs.split())
    return {} if is_understood else {"codec": {"transcode": known[:1]}}


def wishes(profile: str, transport: int, text: bytes) -> dict[str, Value]:
    """How the receiver of a description wants it; without a profile, as its transport says.

    Only browsers speak SIP by WebSocket, and only they want all that WebRTC needs.
    """
    if not profile and transport in BROWSERS:
        profile = WEBRTC
    elif not profile and b"RTP/SAVPF" in text:
        profile = "rtp"
    return PROFILES.get(profile, AS_IT_COMES)
