"""SDP offers and answers for a leg that sends no media."""

import pytest

from proxy.sip.address import parse_address
from proxy.sip.placeholder_sdp import build_placeholder_sdp
from proxy.sip.sdp import parse_sdp

LOCAL_ADDRESS = parse_address(b"192.0.2.1", 5060)
OFFER = (
    b"v=0\r\no=- 7 7 IN IP4 198.51.100.7\r\ns=-\r\nc=IN IP4 198.51.100.7\r\nt=0 0\r\n"
    b"m=audio 4000 RTP/SAVP 111 8\r\na=rtpmap:111 opus/48000/2\r\na=crypto:1 first inline:AAAA\r\n"
    b"a=crypto:2 second\r\na=ssrc:1 cname:x\r\na=fmtp:111 stereo=1\r\n%b"
    b"m=video 4002 RTP/AVP 96\r\na=rtpmap:96 VP8/90000\r\na=inactive\r\n"  # a disabled camera
)


@pytest.mark.parametrize(
    ("direction", "sends_media", "answered"),
    [
        (b"", True, "sendrecv"),
        (b"", False, "inactive"),
        (b"a=sendonly\r\n", True, "inactive"),  # the peer has put the call on hold
        (b"a=inactive\r\n", False, "inactive"),
    ],
)
def test_audio_is_accepted_and_other_streams_are_rejected(direction, sends_media, answered):
    text = build_placeholder_sdp(OFFER % direction, LOCAL_ADDRESS, 3, sends_media)
    assert text.startswith(b"v=0\r\no=- 1 3 IN IP4 192.0.2.1\r\n")
    audio, video = parse_sdp(text).streams
    assert (audio.port, audio.protocol, audio.codecs) == (9, "RTP/SAVP", ["OPUS", "PCMA"])
    assert (audio.address, audio.direction, video.port) == ("192.0.2.1", answered, 0)
    assert text.count(b"a=crypto:1 first inline:") == text.count(b"a=crypto:") == 1
    assert b"AAAA" not in text
    assert b"ssrc" not in text
    assert b"\r\na=fmtp:111 stereo=1\r\n" in text


def test_offer_has_the_common_codecs():
    text = build_placeholder_sdp(b"", parse_address(b"2001:db8::1", 5060), 1, False)
    assert text.count(b" IN IP6 2001:db8::1\r\n") == 1
    (audio,) = parse_sdp(text).streams
    codecs = ["PCMA", "PCMU", "G722", "TELEPHONE-EVENT"]
    assert (audio.address, audio.codecs) == ("2001:db8::1", codecs)


@pytest.mark.parametrize("line", [b"image 4 udptl t38", b"audio 0 RTP/AVP 0", b"audio 4 RTP/AVP"])
def test_offer_without_usable_audio_gets_no_answer(line):
    assert build_placeholder_sdp(b"v=0\r\nm=" + line + b"\r\nm=x\r\n", LOCAL_ADDRESS, 1, True) == b""


def test_disabled_stream_stays_disabled():
    offer = b"v=0\r\nm=audio 0 RTP/AVP 0\r\nm=audio 4 RTP/AVP 0\r\na=mid:2\r\n"
    text = build_placeholder_sdp(offer, LOCAL_ADDRESS, 1, True)
    assert [stream.port for stream in parse_sdp(text).streams] == [0, 9]
    assert b"a=mid:2" in text
