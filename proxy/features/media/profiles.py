"""Media profiles (RTP, SDES, DTLS, WebRTC) and codec options as rtpengine command flags."""

from __future__ import annotations

import re
from functools import cache
from typing import Final, NamedTuple

from proxy.constants import WS, WSS
from proxy.features.media.bencode import BencodeValue, encode_pairs_once
from proxy.sip.sdp import parse_sdp

_DTMF_CODEC: Final = "telephone-event"
# the protocol of each RTP stream that is not rejected
_RTP_PROTOCOL_PATTERN: Final = re.compile(rb"\nm=\w+ [1-9]\S* ((?:UDP/TLS/)?RTP/S?AVPF?) ")


class MediaProfile(NamedTuple):
    """The kind of media that one leg of a call uses."""

    protocol: str  # that of its m= lines; empty if the relay is not to change the protocol
    uses_sdes: bool = False  # SRTP keys in the SDP (RFC 4568)
    uses_dtls: bool = False  # DTLS-SRTP (RFC 5763)
    uses_ice: bool = False  # only with DTLS; other phones work without ICE, because the relay is public
    uses_rtcp_mux: bool = False

    @property
    def is_encrypted(self) -> bool:
        """True for SRTP with either kind of key exchange."""
        return self.uses_sdes or self.uses_dtls


# by their names in `anchor_media()`
MEDIA_PROFILES: Final = {
    "rtp": MediaProfile("RTP/AVP"),
    "srtp": MediaProfile("RTP/SAVP", uses_sdes=True),
    "dtls": MediaProfile("UDP/TLS/RTP/SAVP", uses_dtls=True),
    "webrtc": MediaProfile("UDP/TLS/RTP/SAVPF", uses_dtls=True, uses_ice=True, uses_rtcp_mux=True),
}
_SAME_AS_SENDER: Final = MediaProfile("")


def is_websocket(transport: int) -> bool:
    """Return True for the transports of browsers, WS and WSS."""
    return transport in (WS, WSS)


def profile_of_sdp(sdp: bytes) -> MediaProfile | None:
    """Return the media profile that a party's own SDP shows; None if it has no RTP stream."""
    if _is_plain_rtp(sdp):
        return MEDIA_PROFILES["rtp"]
    protocols = _RTP_PROTOCOL_PATTERN.findall(sdp) if sdp else []
    if not protocols:
        return None
    protocol, has_keys, has_fingerprint = protocols[0], b"a=crypto:" in sdp, b"a=fingerprint:" in sdp
    uses_rtcp_mux = b"a=rtcp-mux" in sdp
    # optional SRTP: keys with RTP/AVP (RFC 8643), or one m= line of each kind
    if protocols.count(protocol) < len(protocols) or ((has_keys or has_fingerprint) and b"SAVP" not in protocol):
        return MediaProfile("", has_keys, has_fingerprint, False, uses_rtcp_mux)
    uses_dtls = has_fingerprint and (not has_keys or b"TLS" in protocol)
    uses_ice = uses_dtls and b"a=ice-ufrag:" in sdp
    return MediaProfile(protocol.decode(), has_keys and not uses_dtls, uses_dtls, uses_ice, uses_rtcp_mux)


def _is_plain_rtp(sdp: bytes) -> bool:
    """Return True for the SDP of most calls, which is recognised without the cost of a regular expression."""
    if b" RTP/AVP " not in sdp or b" 0 RTP/" in sdp or b"SAVP" in sdp or b"AVPF" in sdp:
        return False
    return not (b"a=crypto:" in sdp or b"a=fingerprint:" in sdp or b"a=rtcp-mux" in sdp)


def default_profile(sip_transport: int, offer: bytes) -> MediaProfile:
    """Return the media profile for a party that has sent no SDP yet and is about to get `offer`.

    A browser gets WebRTC. Any other party gets what the sender offers, but plain RTP instead of WebRTC.
    """
    if is_websocket(sip_transport):
        return MEDIA_PROFILES["webrtc"]
    sender = profile_of_sdp(offer) if b"RTP/SAVP" in offer else None
    if sender is None:
        return _SAME_AS_SENDER
    return MEDIA_PROFILES["rtp"] if sender.uses_ice and sender.protocol.endswith("F") else sender


@cache
def relay_options(
    profile: MediaProfile, keeps_ports: bool, allows_handover: bool, has_strict_source: bool, is_bridged: bool
) -> bytes:
    """Return the encoded rtpengine options for an SDP whose receiver has `profile`."""
    # Pad SDES keys with base64 "=": some phones need it, and all must accept it (RFC 4568 §6.1).
    options: dict[str, BencodeValue] = {"ICE": "force" if profile.uses_ice else "remove", "SDES": ["pad"]}
    # With "accept", the offerer keeps rtcp-mux whatever the answerer does.
    if profile.uses_rtcp_mux:
        options["rtcp-mux"] = ["offer", "require", "accept"] if profile.uses_ice else ["offer", "accept"]
    elif profile != _SAME_AS_SENDER:
        options["rtcp-mux"] = ["demux"]
    if profile.protocol:
        options["transport-protocol"] = profile.protocol
        if profile.uses_dtls:
            options["SDES"] = ["off"]
        elif profile.uses_sdes:
            options["DTLS"] = "off"
    # A party keeps its port when its peer changes, and another DTLS port would need another handshake.
    flags = ["port-latching"] if keeps_ports or (profile.protocol and profile.uses_dtls) else []
    if allows_handover:
        flags.append("media-handover")
    if has_strict_source:
        flags.append("strict-source")
    if flags:
        options["flags"] = flags
    # The address in a party's SDP wins over other senders, such as a party of a call from before the relay's restart.
    if not (allows_handover or is_bridged):
        options["endpoint-learning"] = ["heuristic"]
    return encode_pairs_once(options)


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
