"""Tests for the media relay options chosen for the receiver of an SDP."""

from __future__ import annotations

import pytest

from proxy.constants import TLS, UDP, WS, WSS
from proxy.features.media.bencode import bencode_loads
from proxy.features.media.profiles import caller_codec_options, default_profile, profile_of_sdp, relay_options

KEY, FINGERPRINT, ICE = "a=crypto:1 x\r\n", "a=fingerprint:sha-256 00\r\n", "a=ice-ufrag:x\r\n"


def audio(protocol: str, attributes: str = "", port: int = 4000) -> bytes:
    return f"\r\nm=audio {port} {protocol} 0\r\n{attributes}".encode()


def text_options(profile):
    options = bencode_loads(b"d%be" % relay_options(profile, False, False, False, False))
    return {name.decode(): value.decode() for name, value in options.items() if isinstance(value, bytes)}


@pytest.mark.parametrize(
    ("sdp", "own_protocol", "ice", "protocol_for_phone"),
    [
        (audio("RTP/AVP"), "RTP/AVP", "remove", None),
        (audio("RTP/AVPF", ICE), "RTP/AVPF", "remove", None),
        (audio("RTP/SAVPF", KEY + ICE), "RTP/SAVPF", "remove", "RTP/SAVPF"),
        (audio("UDP/TLS/RTP/SAVPF", FINGERPRINT), "UDP/TLS/RTP/SAVPF", "remove", "UDP/TLS/RTP/SAVPF"),
        (audio("UDP/TLS/RTP/SAVPF", FINGERPRINT + ICE), "UDP/TLS/RTP/SAVPF", "force", "RTP/AVP"),
        (audio("RTP/SAVPF", FINGERPRINT + ICE), "RTP/SAVPF", "force", "RTP/AVP"),  # an old browser
        (audio("RTP/AVP", KEY), None, "remove", None),  # optional SRTP passes unchanged
        (audio("RTP/SAVP", KEY) + audio("RTP/AVP"), None, "remove", None),
        (audio("RTP/AVP", port=0) + audio("RTP/SAVP", KEY), "RTP/SAVP", "remove", "RTP/SAVP"),
    ],
)
def test_profile_of_a_party_and_of_its_new_peer(sdp, own_protocol, ice, protocol_for_phone):
    options = text_options(profile_of_sdp(sdp))
    assert (options.get("transport-protocol"), options["ICE"]) == (own_protocol, ice)
    protocols = [text_options(default_profile(item, sdp)).get("transport-protocol") for item in (UDP, TLS, WS, WSS)]
    assert protocols == [protocol_for_phone] * 2 + ["UDP/TLS/RTP/SAVPF"] * 2


@pytest.mark.parametrize(
    ("codecs", "offer", "added"),
    [
        ("PCMA", b"m=audio 4 RTP/AVP 111\r\na=rtpmap:111 opus/48000/2", ["OPUS"]),
        ("PCMA", b"m=audio 4 RTP/AVP 101 9\r\na=rtpmap:101 telephone-event/8000", ["G722"]),
        ("PCMA", b"m=audio 4 RTP/AVP 9 111\r\na=rtpmap:111 opus/48000/2", ["G722"]),
        ("PCMA pcmu", b"m=audio 4 RTP/AVP 9 0", None),  # the caller supports one of them
        ("PCMA", b"", None),
    ],
)
def test_caller_is_offered_a_codec_it_supports(codecs, offer, added):
    assert caller_codec_options(codecs, offer) == ({"codec": {"transcode": added}} if added else {})
