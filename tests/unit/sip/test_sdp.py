"""Finding, replacing and parsing the SDP in a message body."""

from __future__ import annotations

import pytest

from proxy.sip.message import parse
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp, parse_message_sdp

SDP = (
    b"v=0\r\no=- 1 1 IN IP4 10.0.0.1\r\ns=-\r\nc=IN IP4 10.0.0.1\r\nt=0 0\r\na=sendonly\r\n"
    b"m=audio 40000 RTP/AVP 8 96 101\r\na=rtpmap:96 opus/48000/2\r\n"
    b"a=rtpmap:101 telephone-event/8000\r\n"
    b"m=video 4002 RTP/AVP 97\r\nc=IN IP4 10.0.0.2/127\r\na=rtpmap:97 H264/90000\r\na=inactive\r\n"
)
MIXED = (
    b"--x1\r\nContent-Type: message/sipfrag\r\n\r\nContent-Type: application/sdp\r\n\r\n"
    b"--x1\r\nContent-Type: application/pidf+xml\r\n\r\n<here/>\r\n"
    b"--x1\r\nContent-ID: <a>\r\ncontent-type:application/sdp\r\n\r\n%b\r\n--x1--\r\n"
)


def message(kind: bytes, body: bytes, length: bytes = b"Content-Length"):
    lines = [
        b"SIP/2.0 200 OK",
        b"Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1",
        b"From: <sip:a@b>;tag=1",
        b"To: <sip:a@b>;tag=2",
        b"Call-ID: 1",
        b"CSeq: 1 INVITE",
        b"%b: %d" % (length, len(body)),
        b"Content-Type: " + kind,
    ]
    return parse(b"\r\n".join([*lines, b"", body]))


@pytest.mark.parametrize(
    ("kind", "frame"),
    [
        (b"application/sdp", b"%b"),
        (b"", b"%b"),
        (b"Application/SDP ; charset=utf-8", b"%b"),
        (b"multipart/mixed;boundary=x1", MIXED),
        (b'multipart/mixed; boundary="x1"', MIXED),
    ],
)
@pytest.mark.parametrize("length", [b"Content-Length", b"l"])
def test_sdp_is_replaced_in_place(kind, frame, length):
    original = message(kind, frame % SDP, length)
    assert extract_sdp(original) == SDP
    other = copy_message_with_sdp(parse(original.data + b"beyond its length"), b"v=0\r\n")
    assert extract_sdp(other) == b"v=0\r\n"
    assert other.data[other.body_start : other.body_end] == frame % b"v=0\r\n"
    assert other.content_length == len(frame % b"v=0\r\n")
    assert copy_message_with_sdp(other, SDP).data == original.data


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (b"text/plain", SDP),
        (b"", b"hello"),
        (b"multipart/mixed", MIXED % SDP),
        (b"multipart/mixed;boundary=y", MIXED % SDP),
        (b'multipart/mixed;boundary="x1', MIXED % SDP),
        (b"multipart/mixed;boundary=x1", b"--x1\r\nContent-Type: application/sdp\r\n\r\nv=0"),
        (b"multipart/mixed;boundary=x1", MIXED.replace(b"sdp", b"sdpx") % SDP),
        (b"application/sdp", b""),
    ],
)
def test_body_without_sdp_gives_nothing(kind, body):
    assert extract_sdp(message(kind, body)) == b""


def test_sdp_codecs_addresses_and_directions_are_parsed():
    parsed = parse_message_sdp(message(b"application/sdp", SDP))
    assert parsed.codecs == ["PCMA", "OPUS", "TELEPHONE-EVENT", "H264"]
    assert parsed.addresses == ["10.0.0.1", "10.0.0.2"]
    assert parsed.has_video
    assert parsed.is_hold
    assert [stream.direction for stream in parsed.streams] == ["sendonly", "inactive"]


def test_each_stream_has_codecs_of_its_own():
    """Payload types are per stream, and an m= line may include a port count."""
    text = b"m=audio 4/2 RTP/AVP 96 0 3 4 8 9 18\r\na=rtpmap:96 opus/48000/2\r\n"
    text += b"m=video 100000 RTP/AVP 96 97 9\r\na=rtpmap:9 vp8/90000\r\n"
    audio, video = parse_message_sdp(message(b"application/sdp", text)).streams
    assert audio.codecs == ["OPUS", "PCMU", "GSM", "G723", "PCMA", "G722", "G729"]
    assert audio.port == 4
    assert (video.port, video.codecs) == (0, ["96", "97", "VP8"])


@pytest.mark.parametrize(
    ("text", "is_held"),
    [
        (b"m=audio 4 RTP/AVP 0\r\na=sendonly\r\nm=video 6 RTP/AVP 96\r\n", True),
        (b"m=audio 4 RTP/AVP 0\r\nm=video 6 RTP/AVP 96\r\na=inactive\r\n", False),
        (b"m=audio 4 RTP/AVP 0\r\na=inactive\r\nm=audio 6 RTP/AVP 0\r\n", False),
        (b"m=audio 4 RTP/AVP 0\r\na=inactive\r\nm=audio 0 RTP/AVP 0\r\n", True),
        (b"m=video 6 RTP/AVP 96\r\na=inactive\r\n", False),
        (b"c=IN IP4 0.0.0.0\r\nm=audio 4 RTP/AVP 0\r\n", True),
        (b"m=audio 4 RTP/AVP 0\r\na=recvonly\r\n", False),
        (b"m=audio 0 RTP/AVP 0\r\na=inactive\r\n", False),
        (b"m=audio x RTP/AVP\r\nc=IN\r\na=rtpmap:\r\n=\r\n\xff\xfe", False),
        (b"", False),
    ],
)
def test_hold_is_detected(text, is_held):
    assert parse_message_sdp(message(b"application/sdp", text)).is_hold == is_held


@pytest.mark.parametrize(("port", "has"), [(0, False), (4, True)])
def test_rejected_video_stream_does_not_count_as_video(port, has):
    text = b"m=video %d RTP/AVP 96\r\nm=audio 4 RTP/AVP 0\r\nc=IN IP6 ::\r\n" % port
    parsed = parse_message_sdp(message(b"application/sdp", text))
    assert (parsed.has_video, len(parsed.addresses), parsed.is_hold) == (has, 1 + has, True)
