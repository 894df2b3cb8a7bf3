"""Parsing and replacement of the SDP (RFC 4566) in a plain or multipart message body."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from proxy.errors import BadMessage
from proxy.sip.body import with_body
from proxy.sip.header_ids import CONTENT_TYPE
from proxy.sip.headers import find_param
from proxy.sip.message import Message

SDP_CONTENT_TYPE: Final = b"application/sdp"
_SDP_FIRST_LINE: Final = b"v=0"  # identifies SDP when Content-Type is missing
STATIC_PAYLOAD_TYPES: Final = {"0": "PCMU", "3": "GSM", "4": "G723", "8": "PCMA", "9": "G722", "18": "G729"}
_DIRECTIONS: Final = ("sendrecv", "sendonly", "recvonly", "inactive")
NULL_ADDRESSES: Final = ("0.0.0.0", "::")
_SDP_PART_TYPE_PATTERN = re.compile(rb"(?im)^content-type[ \t]*:[ \t]*application/sdp[ \t]*(?:;|\r?$)")


@dataclass(slots=True)
class MediaStream:
    """One SDP media section (m= line); `port` 0 means that the stream is rejected or ended."""

    kind: str  # "audio", "video", "image"
    port: int
    protocol: str  # "RTP/AVP"
    codecs: list[str]
    address: str
    direction: str


@dataclass(slots=True)
class SessionDescription:
    """The media streams of a parsed SDP offer or answer."""

    streams: list[MediaStream] = field(default_factory=list)

    @property
    def codecs(self) -> list[str]:
        """The codec names of all streams, in upper case and in order of preference."""
        return [name for stream in self.streams for name in stream.codecs]

    @property
    def addresses(self) -> list[str]:
        """The distinct connection addresses (c=) that the SDP advertises for active streams."""
        return list(dict.fromkeys(stream.address for stream in self.streams if stream.port))

    @property
    def has_video(self) -> bool:
        """True if the SDP has an active video stream."""
        return any(stream.kind == "video" and stream.port for stream in self.streams)

    @property
    def is_hold(self) -> bool:
        """True if the SDP puts all audio streams on hold (RFC 3264 §8.4)."""
        media_streams = [stream for stream in self.streams if stream.kind == "audio" and stream.port]
        return bool(media_streams) and all(
            stream.direction in ("sendonly", "inactive") or stream.address in NULL_ADDRESSES for stream in media_streams
        )


def parse_message_sdp(message: Message) -> SessionDescription:
    """Parse the SDP in a message's body."""
    return parse_sdp(extract_sdp(message))


def parse_sdp(text: bytes) -> SessionDescription:
    """Parse SDP text, skipping malformed lines."""
    streams: list[MediaStream] = []
    stream = None
    address, direction = "", _DIRECTIONS[0]
    names: dict[str, str] = {}  # codec names by payload type, for the current stream
    for line in text.decode("utf-8", "replace").splitlines():
        if line.startswith("m=") and len(fields := line[2:].split()) > 3:
            port = fields[1].partition("/")[0]
            port_number = int(port) if port.isdecimal() and len(port) < 6 else 0
            _resolve_codec_names(stream, names)
            names = {}
            stream = MediaStream(fields[0], port_number, fields[2], fields[3:], address, direction)
            streams.append(stream)
        elif line.startswith("c=") and len(fields := line[2:].split()) == 3:
            connection_address = fields[2].partition("/")[0]
            if stream is None:
                address = connection_address
            else:
                stream.address = connection_address
        elif line.startswith("a=rtpmap:") and len(fields := line.split()) == 2:
            names[fields[0][9:]] = fields[1].partition("/")[0].upper()
        elif len(line) == len("a=sendrecv") and line.startswith("a=") and line[2:] in _DIRECTIONS:
            if stream is None:
                direction = line[2:]
            else:
                stream.direction = line[2:]
    _resolve_codec_names(stream, names)
    return SessionDescription(streams)


def _resolve_codec_names(stream: MediaStream | None, names: dict[str, str]) -> None:
    """Replace the payload type numbers in an SDP media stream's `codecs` with codec names."""
    if stream is not None:
        stream.codecs = [names.get(codec, STATIC_PAYLOAD_TYPES.get(codec, codec)) for codec in stream.codecs]


def extract_sdp(message: Message) -> bytes:
    """Return the SDP in a message's body, or b"" if there is none."""
    start, end = _sdp_span(message)
    return message.data[start:end]


def copy_message_with_sdp(message: Message, sdp: bytes) -> Message:
    """Return a copy of the message with its SDP replaced by `sdp`."""
    start, end = _sdp_span(message)
    data = message.data
    body = data[message.body_start : start] + sdp + data[end : message.body_end]
    return with_body(message, body)


def _sdp_span(message: Message) -> tuple[int, int]:
    """Return the start and end offsets of a message's SDP; they are equal if it has none."""
    start, end = message.body_start, message.body_end
    if start == end:
        return start, end
    content_type = message.header(CONTENT_TYPE) or b""
    if content_type == SDP_CONTENT_TYPE:
        return start, end
    kind, _, params = content_type.partition(b";")
    kind = kind.strip().lower()
    if kind == SDP_CONTENT_TYPE or (not kind and message.data.startswith(_SDP_FIRST_LINE, start, end)):
        return start, end
    if kind.startswith(b"multipart/"):
        try:
            boundary = find_param(params, b"boundary")
        except BadMessage:  # a proxy forwards bodies that it cannot parse (RFC 3261 §16.3)
            boundary = None
        if boundary:
            return _find_sdp_part(message.data, start, end, b"--" + boundary)
    return start, start


def _find_sdp_part(data: bytes, start: int, end: int, boundary: bytes) -> tuple[int, int]:
    """Return the offsets of the SDP part in a multipart body (RFC 2046 §5.1)."""
    offset = data.find(boundary, start, end)
    while offset >= 0:
        head = offset + len(boundary)
        part_end = data.find(b"\r\n" + boundary, head, end)
        if part_end < 0:
            break
        body = data.find(b"\r\n\r\n", head, part_end)
        if body >= 0 and _SDP_PART_TYPE_PATTERN.search(data, head, body + 2):
            return body + 4, part_end
        offset = part_end + 2
    return start, start
