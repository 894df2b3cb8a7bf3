"""Media profiles (RTP, SRTP, WebRTC) and codec options as rtpengine command flags."""

from __future__ import annotations

from typing import Final

from proxy.constants import WS, WSS
from proxy.features.media.bencode import BencodeValue
from proxy.sip.sdp import parse_sdp

_WEBRTC_PROFILE: Final = "webrtc"
_DTMF_CODEC: Final = "telephone-event"
# Pad SDES keys with base64 "=": some phones need it, and all must accept it (RFC 4568 §6.1).
_SDES_FLAGS: Final[BencodeValue] = ["pad"]
MEDIA_PROFILES: Final[dict[str, dict[str, BencodeValue]]] = {
    "rtp": {"transport-protocol": "RTP/AVP", "ICE": "remove", "rtcp-mux": ["demux"]},
    "srtp": {
        "transport-protocol": "RTP/SAVP",
        "ICE": "remove",
        "rtcp-mux": ["demux"],
        "DTLS": "off",
        "SDES": _SDES_FLAGS,
    },
    # rtpengine 10.5 lacks the WebRTC shorthand flag for these options
    _WEBRTC_PROFILE: {
        "transport-protocol": "UDP/TLS/RTP/SAVPF",
        "ICE": "force",
        "rtcp-mux": ["offer", "require"],
        "SDES": ["off"],
    },
}
# A replaced party may keep sending RTP briefly. rtpengine 10.5 accepts the value only as a list.
ENDPOINT_LEARNING_OFF_OPTION: Final[dict[str, BencodeValue]] = {"endpoint-learning": ["off"]}
_PASSTHROUGH_PROFILE: Final[dict[str, BencodeValue]] = {  # keeps the sender's RTP or SRTP
    "ICE": "remove",
    "SDES": _SDES_FLAGS,
}


def is_websocket(transport: int) -> bool:
    """Return True for the transports of browsers, WS and WSS."""
    return transport in (WS, WSS)


def uses_sdes(sdp: bytes) -> bool:
    """Return True if an SDP requires SRTP and carries its keys (SDES, RFC 4568). Browsers never
    use SDES (RFC 8827 §6.5).
    """
    return b"RTP/SAVP" in sdp and b"a=crypto:" in sdp


def callee_codec_options(codecs: str) -> dict[str, BencodeValue]:
    """Return relay options that offer the callee only `codecs`, plus unchanged DTMF events."""
    codec_options: BencodeValue = {"mask": ["all"], "except": [_DTMF_CODEC], "transcode": codecs.split()}
    return {"codec": codec_options}


def caller_codec_options(codecs: str, caller_sdp: bytes) -> dict[str, BencodeValue]:
    """Return the rtpengine transcoding options for an SDP offer from the callee to the caller.

    `codecs` are the codecs that the policy has chosen for the callee. If the caller's SDP,
    `caller_sdp`, has none of them, the caller's first codec is added to the offer by transcoding.
    Otherwise the result is empty.
    """
    offered = [name for name in parse_sdp(caller_sdp).codecs if name != _DTMF_CODEC.upper()]
    is_supported = not offered or any(name.upper() in offered for name in codecs.split())
    return {} if is_supported else {"codec": {"transcode": offered[:1]}}


def rtpengine_options_for_media_profile(profile: str, sip_transport: int, sdp: bytes) -> dict[str, BencodeValue]:
    """Return the rtpengine options that adapt an SDP to its receiver: RTP, SRTP or WebRTC.

    The receiver's media `profile` decides, or else its SIP transport. Only browsers use SIP over
    WebSocket, and only they need the WebRTC options.
    """
    if not profile and is_websocket(sip_transport):
        profile = _WEBRTC_PROFILE
    elif not profile and b"RTP/SAVPF" in sdp and not uses_sdes(sdp):
        profile = "rtp"
    return MEDIA_PROFILES.get(profile, _PASSTHROUGH_PROFILE)
