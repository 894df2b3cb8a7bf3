"""The offer/answer rules for the m= lines of an SDP (RFC 3264): their order, mids and directions.

After a transfer, an SDP comes from a user agent that knows nothing of the receiver's session. These
functions fit it into that session. They return an SDP that already fits unchanged.
"""

from __future__ import annotations

import re
from itertools import count
from typing import Final

# media type, port, and the protocol with the first format
_MEDIA_LINE_PATTERN: Final = re.compile(rb"m=(\S{1,20}) +(\d+)\S* +(\S{1,40} +\S{1,40})")
_MID_PATTERN: Final = re.compile(rb"(?m)^a=mid:(\S{1,64})\r?\n")
_BUNDLE_PATTERN: Final = re.compile(rb"(?m)^a=group:BUNDLE .*\n")
_DIRECTION_PATTERN: Final = re.compile(rb"(?m)^a=(sendrecv|sendonly|recvonly|inactive)\r?\n")
_TRANSPORT_ATTRIBUTE_PATTERN: Final = re.compile(
    rb"(?m)^a=(?:crypto|fingerprint|setup|tls-id|ice-[a-z]+|candidate|end-of-candidates|rtcp-mux)\b.*\n"
)
_SECURE_PROTOCOL_PATTERN: Final = re.compile(rb"(?m)^(m=\S+ \S+ )(?:UDP/TLS/)?RTP/SAVPF?")
_SOURCE_ATTRIBUTE_PATTERN: Final = re.compile(rb"(?m)^a=(?:ssrc|msid|extmap:\S+ \S+:sdes:mid)\b.*\n")
# (offered direction, direction that the answerer wants) -> the direction that §6.1 allows instead
_CORRECTED_ANSWER_DIRECTIONS: Final = {
    (b"sendonly", b"sendrecv"): b"recvonly",
    (b"sendonly", b"sendonly"): b"inactive",
    (b"recvonly", b"sendrecv"): b"sendonly",
    (b"recvonly", b"recvonly"): b"inactive",
    (b"inactive", b"sendrecv"): b"inactive",
    (b"inactive", b"sendonly"): b"inactive",
    (b"inactive", b"recvonly"): b"inactive",
}
_HELD_DIRECTIONS: Final = (b"recvonly", b"sendonly")  # of the held party and of the one that holds it
MAX_STREAMS: Final = 16  # an SDP with more m= lines is left as it is


class _Stream:
    """One media section of an SDP, as text and with the values that offer/answer depends on."""

    def __init__(self, media_line: re.Match[bytes], session_part: bytes) -> None:
        self.text = media_line.string if media_line.string.endswith(b"\n") else media_line.string + b"\r\n"
        self.kind, port, self.protocol_and_format = media_line.groups()
        self.is_rejected = port == b"0" and b"a=bundle-only" not in self.text  # RFC 8843 §6
        mid = _MID_PATTERN.search(self.text)
        self.mid = mid[1] if mid else b""
        direction = _DIRECTION_PATTERN.search(self.text) or _DIRECTION_PATTERN.search(session_part)
        self.direction = direction[1] if direction else b"sendrecv"

    def outline(self, port: int, line: bytes) -> bytes:
        """Return a section with only this stream's m= line, one more `line`, and its mid."""
        return _with_mid(b"m=%b %d %b\r\n%b\r\n" % (self.kind, port, self.protocol_and_format, line), self.mid)


def split_sections(sdp: bytes) -> list[bytes]:
    """Return the session part of an SDP, followed by its media sections."""
    sections = [b""] if sdp.startswith(b"m=") else []
    start = 0
    while end := sdp.find(b"\nm=", start) + 1:
        sections.append(sdp[start:end])
        start = end
    return [*sections, sdp[start:]]


def _parse_streams(sdp: bytes) -> tuple[bytes, list[_Stream]]:
    """Return the session part and the streams of an SDP; no streams if any is malformed."""
    head, *sections = split_sections(sdp)
    streams = [_Stream(line, head) for line in map(_MEDIA_LINE_PATTERN.match, sections[:MAX_STREAMS]) if line]
    return head, streams if len(streams) == len(sections) else []


def outline_streams(sdp: bytes) -> bytes:
    """Return the few lines of a party's SDP that `fit_streams` needs as its `receiver_sdp`."""
    return b"".join(item.outline(int(not item.is_rejected), b"a=" + item.direction) for item in _parse_streams(sdp)[1])


def fit_streams(sdp: bytes, receiver_sdp: bytes, is_answer: bool) -> bytes:
    """Return `sdp` with the m= lines of its receiver's session, in their order (§6, §8).

    `receiver_sdp` is the receiver's own latest SDP; for an answer, that is the offer. A stream that
    `sdp` lacks gets port 0. Additional streams are appended to an offer and dropped from an answer.
    """
    (head, streams), (_, slots) = _parse_streams(sdp), _parse_streams(receiver_sdp)
    if not streams or not slots:
        return sdp
    matches = _match_streams(streams, slots, is_answer)
    sections = [_fit_stream(stream, slot, is_answer) for stream, slot in zip(matches, slots, strict=True)]
    if not is_answer:
        sections += [stream.text for stream in streams if stream not in matches]
    if sections == [stream.text for stream in streams] and all(
        slot.mid in (b"", stream.mid) for slot, stream in zip(slots, streams, strict=False)
    ):
        return sdp
    fitted = head + b"".join(sections)
    return _update_bundle_group(assign_mids(fitted, receiver_sdp) if slots[0].mid else fitted)


def _match_streams(streams: list[_Stream], slots: list[_Stream], is_answer: bool) -> list[_Stream | None]:
    """Return for each of the receiver's m= lines the stream that takes its position, if any."""
    if [stream.kind for stream in streams] == [slot.kind for slot in slots]:
        return [*streams]
    matches: list[_Stream | None] = [None] * len(slots)
    # Active streams first, because a phone with optional SRTP leaves a rejected m= line of the same type.
    candidates = sorted(streams, key=lambda stream: stream.is_rejected)
    for index, slot in sorted(enumerate(slots), key=lambda item: item[1].is_rejected):
        matches[index] = next((item for item in candidates if item.kind == slot.kind and item not in matches), None)
    if not is_answer:  # T.38 takes the position of the audio stream, and back (§8.3.3)
        for index, stream in enumerate(streams[: len(slots)]):
            if matches[index] is None and stream not in matches and b"image" in (stream.kind, slots[index].kind):
                matches[index] = stream
    return matches


def _fit_stream(stream: _Stream | None, slot: _Stream, is_answer: bool) -> bytes:
    if stream is None or (is_answer and slot.is_rejected and not stream.is_rejected):
        return slot.outline(0, b"c=IN IP4 0.0.0.0")
    direction = _CORRECTED_ANSWER_DIRECTIONS.get((slot.direction, stream.direction))
    if is_answer and direction and not stream.is_rejected:
        return b"%ba=%b\r\n" % (without_direction(stream.text), direction)
    return stream.text


def assign_mids(sdp: bytes, receiver_sdp: bytes) -> bytes:
    """Return `sdp` with a unique mid in each stream: the one that the receiver knows, if any (RFC 8829 §5.2.2)."""
    head, streams = _parse_streams(sdp)
    known = [slot.mid for slot in _parse_streams(receiver_sdp)[1]]
    used = {b"", *known}
    for index, stream in enumerate(streams):
        mid = known[index] if index < len(known) else b""
        if not mid:
            mid = stream.mid if stream.mid not in used else next(b"%d" % n for n in count() if b"%d" % n not in used)
        used.add(mid)
        head += stream.text if mid == stream.mid else _with_mid(stream.text, mid)
    return head if streams else sdp


def _with_mid(section: bytes, mid: bytes) -> bytes:
    return b"%ba=mid:%b\r\n" % (_MID_PATTERN.sub(b"", section), mid) if mid else section


def _update_bundle_group(sdp: bytes) -> bytes:
    """Return an SDP whose BUNDLE group, if it has one, names its accepted streams (RFC 8843 §7.3.3)."""
    mids = [stream.mid for stream in _parse_streams(sdp)[1] if stream.mid and not stream.is_rejected]
    return _BUNDLE_PATTERN.sub(lambda _: b"a=group:BUNDLE %b\r\n" % b" ".join(mids) if mids else b"", sdp)


def without_direction(sdp: bytes) -> bytes:
    """Return an SDP without direction attributes, which means `sendrecv`."""
    return _DIRECTION_PATTERN.sub(b"", sdp)


def as_offer_to_holder(sdp: bytes, receiver_sdp: bytes) -> bytes:
    """Return a held party's SDP as that party would offer it; any other SDP unchanged.

    Its `recvonly` only answers the hold. In an offer, it would ask the receiver never to receive (RFC 6337 §5.3).
    """
    if b"a=recvonly" not in sdp:
        return sdp
    (head, streams), (_, slots) = _parse_streams(sdp), _parse_streams(receiver_sdp)
    held = [x for x, slot in zip(streams, slots, strict=False) if (x.direction, slot.direction) == _HELD_DIRECTIONS]
    if not any(stream.kind == b"audio" for stream in held):
        return sdp
    return head + b"".join(without_direction(x.text) + b"a=sendrecv\r\n" if x in held else x.text for x in streams)


def without_sources(sdp: bytes) -> bytes:
    """Return an SDP without the attributes that tie its streams to particular RTP sources."""
    return _SOURCE_ATTRIBUTE_PATTERN.sub(b"", sdp)


def as_plain_rtp(sdp: bytes) -> bytes:
    """Return an SDP with the same addresses and codecs, but without encryption, ICE and rtcp-mux."""
    return _SECURE_PROTOCOL_PATTERN.sub(rb"\1RTP/AVP", _TRANSPORT_ATTRIBUTE_PATTERN.sub(b"", without_sources(sdp)))
