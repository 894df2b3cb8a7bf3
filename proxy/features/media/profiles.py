"""Media profiles (RTP, SRTP, WebRTC) and codec options as rtpengine command flags."""

from __future__ import annotations

from typing import Final

from proxy.constants import WS, WSS
from proxy.features.media.bencode import Value
from proxy.sip.sdp import parse_description

BROWSERS: Final = frozenset({WS, WSS})
WEBRTC: Final = "webrtc"
KEYS_PRESSED: Final = "telephone-event"
# Pad SDES keys with base64 "=": some phones need it, and all must accept it (RFC 4568 §6.1).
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
    # rtpengine 10.5 lacks the WebRTC shorthand flag for these options
    WEBRTC: {
        "transport-protocol": "UDP/TLS/RTP/SAVPF",
        "ICE": "force",
        "rtcp-mux": ["offer", "require"],
        "SDES": ["off"],
    },
}
# A replaced party may keep sending RTP briefly. rtpengine 10.5 accepts the value only as a list.
EXACT: Final[dict[str, Value]] = {"endpoint-learning": ["off"]}
AS_IT_COMES: Final[dict[str, Value]] = {  # keeps the sender's RTP or SRTP
    "ICE": "remove",
    "SDES": KEYS,
}


def for_callee(codecs: str) -> dict[str, Value]:
    """Return relay options that offer the callee only `codecs`, plus unchanged DTMF events."""
    wanted: Value = {"mask": ["all"], "except": [KEYS_PRESSED], "transcode": codecs.split()}
    return {"codec": wanted}


def for_caller(codecs: str, said: bytes) -> dict[str, Value]:
    """Return relay options for an offer from the callee, whose codecs the caller may lack.

    If it lacks them all, the first codec of the caller's SDP `said` is added by transcoding.
    """
    known = [name for name in parse_description(said).codecs if name != KEYS_PRESSED.upper()]
    is_understood = not known or any(name.upper() in known for name in codecs.split())
    return {} if is_understood else {"codec": {"transcode": known[:1]}}


def wishes(profile: str, transport: int, text: bytes) -> dict[str, Value]:
    """Return the relay options for an SDP's receiver, by its profile or else its transport.

    Only browsers use SIP over WebSocket, and only they need the WebRTC options.
    """
    if not profile and transport in BROWSERS:
        profile = WEBRTC
    elif not profile and b"RTP/SAVPF" in text:
        profile = "rtp"
    return PROFILES.get(profile, AS_IT_COMES)
