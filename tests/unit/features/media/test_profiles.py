"""Tests for the media relay options chosen for the receiver of an SDP."""

from __future__ import annotations

import pytest

from proxy.constants import TLS, UDP, WS, WSS
from proxy.features.media.profiles import caller_codec_options, rtpengine_options_for_media_profile

PLAIN, BROWSER = b"m=audio 4000 RTP/AVP 0", b"m=audio 4000 UDP/TLS/RTP/SAVPF 111"


@pytest.mark.parametrize(
    ("profile", "transport", "text", "protocol"),
    [
        ("", WS, PLAIN, "UDP/TLS/RTP/SAVPF"),
        ("", WSS, b"m=audio 4000 RTP/SAVP 0", "UDP/TLS/RTP/SAVPF"),
        ("", UDP, BROWSER, "RTP/AVP"),  # phones do not support DTLS-SRTP
        ("", UDP, b"m=audio 4000 RTP/SAVP 0", None),  # the sender's profile is kept
        ("", UDP, b"m=audio 4000 RTP/SAVPF 0\r\na=crypto:1 x", None),  # a phone, not a browser
        ("", TLS, PLAIN, None),
        ("srtp", WSS, PLAIN, "RTP/SAVP"),
        ("srtp", UDP, BROWSER, "RTP/SAVP"),
        ("webrtc", UDP, PLAIN, "UDP/TLS/RTP/SAVPF"),
    ],
)
def test_each_receiver_gets_a_transport_profile_it_supports(profile, transport, text, protocol):
    options = rtpengine_options_for_media_profile(profile, transport, text)
    assert options.get("transport-protocol") == protocol
    assert options["ICE"] == ("force" if protocol == "UDP/TLS/RTP/SAVPF" else "remove")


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
