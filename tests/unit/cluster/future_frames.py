"""Frames as a future minor version may write them: with extra fields, or of new kinds."""

from __future__ import annotations

import struct
from zlib import crc32

from proxy.cluster.frames import FRAME_HEADER_BYTES, FRAME_HEADER_STRUCT, PROTOCOL_VERSION
from proxy.cluster.messages import CHANGE_BATCH_HEADER_STRUCT, FrameKind

EXTRA_HEADER_BYTES = b"later fields"
EXTRA_BYTES = b"and what they mean, of any length"
LATER_KIND = 99


def with_extra_fields(data: bytes) -> bytes:
    """Return the frame with extra fields in its header, body and records."""
    fields = list(FRAME_HEADER_STRUCT.unpack_from(data))
    body = data[FRAME_HEADER_BYTES:]
    if fields[2] in (FrameKind.DATA, FrameKind.SNAPSHOT):
        body = body[: CHANGE_BATCH_HEADER_STRUCT.size] + longer_records(body, CHANGE_BATCH_HEADER_STRUCT.size)
    body += EXTRA_BYTES
    fields[1] = PROTOCOL_VERSION + 1
    fields[3] = FRAME_HEADER_BYTES + len(EXTRA_HEADER_BYTES)
    fields[10] = len(body)
    fields[13] = crc32(body)
    head = FRAME_HEADER_STRUCT.pack(*fields)[: FRAME_HEADER_BYTES - 4]
    return head + crc32(head).to_bytes(4, "little") + EXTRA_HEADER_BYTES + body


def longer_records(body: bytes, at: int) -> bytes:
    """Return the records, each followed by extra bytes that this version skips."""
    (count,) = struct.unpack_from("<I", body, at)
    pieces = [body[at : at + 4]]
    at += 4
    for _ in range(count):
        (length,) = struct.unpack_from("<I", body, at)
        pieces += [struct.pack("<I", length + len(EXTRA_BYTES)), body[at + 4 : at + length], EXTRA_BYTES]
        at += length
    return b"".join(pieces)


def with_unknown_kind(data: bytes) -> bytes:
    """Return a frame of a kind that this version does not know."""
    fields = list(FRAME_HEADER_STRUCT.unpack_from(data))
    fields[2] = LATER_KIND
    head = FRAME_HEADER_STRUCT.pack(*fields[:10], 0, *fields[11:13], 0, 0)[: FRAME_HEADER_BYTES - 4]
    return head + crc32(head).to_bytes(4, "little")


def future_variants(data: bytes) -> list[bytes]:
    """Return the frames that a future version might send instead of `data`."""
    return [with_unknown_kind(data), with_extra_fields(data)]
