"""WebSocket framing, checked against wsproto, a full implementation of RFC 6455."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Message, Ping, Pong, TextMessage

from proxy.limits.bounds import MAX_DATAGRAM_BYTES
from proxy.streams.websocket import (
    CLOSE_MESSAGE_TOO_BIG,
    CLOSE_PROTOCOL_ERROR,
    OPCODE_BINARY,
    OPCODE_CLOSE,
    OPCODE_PING,
    OPCODE_PONG,
    OPCODE_TEXT,
    WebSocketFrameReader,
    build_frame,
    choose_frame_opcode,
)

SIZES = [0, 1, 125, 126, 127, 400, 65_535]


def client() -> Connection:
    return Connection(ConnectionType.CLIENT)


def split(data: bytes, rng: random.Random) -> list[bytes]:
    edges = sorted(rng.sample(range(len(data) + 1), min(len(data), rng.randint(0, 9))))
    edges = [0, *edges, len(data)]
    return [data[a:b] for a, b in pairwise(edges)]


@pytest.mark.parametrize("size", SIZES)
def test_fragmented_client_messages_are_reassembled(size):
    rng = random.Random(size)
    for _ in range(20):
        reader, peer = WebSocketFrameReader(), client()
        payload = rng.randbytes(size)
        stream = b""
        pieces = split(payload, rng)
        for piece in pieces[:-1]:
            stream += peer.send(BytesMessage(piece, message_finished=False))
            stream += peer.send(Pong(b"in between"))
        stream += peer.send(BytesMessage(pieces[-1]))
        messages = [message for part in split(stream, rng) for message in reader.feed(part)]
        assert reader.close_code == 0
        assert messages == [(OPCODE_PONG, b"in between")] * (len(pieces) - 1) + [(OPCODE_BINARY, payload)]


def test_ping_size_extremes_and_non_minimal_length_encoding():
    pings = [(OPCODE_PING, bytes(size)) for size in (1, 125)]
    data = b"".join(client().send(Ping(payload)) for _, payload in pings)
    data += b"\x81\xff" + (258).to_bytes(8, "big") + b"\0\0\0\0" + b"x" * 258
    assert WebSocketFrameReader().feed(data) == [*pings, (OPCODE_TEXT, b"x" * 258)]


def test_only_valid_utf8_is_sent_as_text():
    kinds = [choose_frame_opcode(payload) for payload in (b"", b"Bob", "Böb".encode(), b"B\xf6b")]
    assert kinds == [OPCODE_TEXT, OPCODE_TEXT, OPCODE_TEXT, OPCODE_BINARY]


@pytest.mark.parametrize("size", [*SIZES, 65_536])
def test_wsproto_accepts_our_frames(size):
    peer = client()
    peer.receive_data(
        build_frame(OPCODE_TEXT, b"x" * size)
        + build_frame(OPCODE_PING, b"ping")
        + build_frame(OPCODE_CLOSE, b"\x03\xe8")
    )
    events = list(peer.events())
    text = "".join(event.data for event in events if isinstance(event, TextMessage))
    assert text == "x" * size
    assert any(isinstance(event, Message) and event.message_finished for event in events)
    assert [type(event) for event in events[-2:]] == [Ping, CloseConnection]


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"\x82\x05hello", CLOSE_PROTOCOL_ERROR),  # unmasked
        (b"\xc2\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),  # an extension that was not negotiated
        (b"\xa2\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),
        (b"\x92\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),
        (b"\x80\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),  # a continuation without a start
        (b"\x02\x80\0\0\0\0\x82\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),  # a message within a message
        (b"\x09\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),  # a fragmented ping
        (b"\x89\xfe\0\x7e" + bytes(4 + 126), CLOSE_PROTOCOL_ERROR),  # an oversized ping
        (b"\x83\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),
        (b"\x8b\x80\0\0\0\0", CLOSE_PROTOCOL_ERROR),
        (b"\x88\x81\0\0\0\0x", CLOSE_PROTOCOL_ERROR),  # a truncated close code
        # a ping too large to buffer
        (b"\x89\xff" + bytes(5) + b"\1" + bytes(6), CLOSE_MESSAGE_TOO_BIG),
        *((b"\x82\xff" + bytes(n) + b"\1" + bytes(11 - n), CLOSE_MESSAGE_TOO_BIG) for n in range(6)),
    ],
)
def test_invalid_client_frames_are_rejected(data, fault):
    for pieces in ([data], [data[i : i + 1] for i in range(len(data))]):
        reader = WebSocketFrameReader()
        assert [message for piece in pieces for message in reader.feed(piece)] == []
        assert reader.close_code == fault


def test_fragmented_message_has_the_same_size_limit():
    reader = WebSocketFrameReader()
    first = b"\x02\xfe\xff\xff\0\0\0\0" + bytes(MAX_DATAGRAM_BYTES)
    for _ in range(2):
        assert reader.feed(first + b"\x80\x80\0\0\0\0") == [(OPCODE_BINARY, bytes(MAX_DATAGRAM_BYTES))]
    reader.feed(first)
    assert reader.buffered_bytes == MAX_DATAGRAM_BYTES
    reader.feed(b"\x80\x81\0")
    assert reader.buffered_bytes == MAX_DATAGRAM_BYTES + 3
    reader.feed(b"\0\0\0x")
    assert reader.close_code == CLOSE_MESSAGE_TOO_BIG


def test_endless_empty_fragments_are_rejected():
    """Each fragment uses memory although its length is zero."""
    reader, peer = WebSocketFrameReader(), client()
    first = peer.send(BytesMessage(b"", message_finished=False))
    reader.feed(first)
    piece = peer.send(BytesMessage(b"", message_finished=False))
    for _ in range(MAX_DATAGRAM_BYTES // 1_000 + 2):
        reader.feed(piece * 1_000)
    assert reader.close_code == CLOSE_MESSAGE_TOO_BIG
