"""WebSocket framing, checked against wsproto, another implementation of RFC 6455."""

from __future__ import annotations

import random
import tracemalloc
from itertools import pairwise

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, TextMessage

from proxy.limits.bounds import MAX_DATAGRAM_BYTES
from workers.streams.websocket_framing import WebSocketFraming

CLOSE_PROTOCOL_ERROR, CLOSE_MESSAGE_TOO_BIG = 1002, 1009
SIZES = [0, 1, 125, 126, 127, 400, 65_535]


class Server:
    """The framing under test, and what a client reads from it."""

    def __init__(self):
        self.framing, self._peer = WebSocketFraming(self), client()
        self.feed = self.framing.feed

    def queue_bytes(self, data):
        self._peer.receive_data(data)

    def sent(self):
        return list(self._peer.events())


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
        reader, peer = Server(), client()
        payload = rng.randbytes(size)
        stream = b""
        pieces = split(payload, rng)
        for piece in pieces[:-1]:
            stream += peer.send(BytesMessage(piece, message_finished=False))
            stream += peer.send(Pong(b"in between"))
        stream += peer.send(BytesMessage(pieces[-1]))
        messages = [message for part in split(stream, rng) for message in reader.feed(part)]
        assert (messages, reader.framing.close_code) == ([payload], 0)


def test_pings_get_pongs():
    server = Server()
    assert server.feed(b"".join(client().send(Ping(bytes(size))) for size in (1, 125))) == []
    assert server.sent() == [Pong(bytes(1)), Pong(bytes(125))]


def test_only_valid_utf8_is_sent_as_text():
    server = Server()
    for message in (b"Bob", "Böb".encode(), b"B\xf6b"):
        server.framing.send_message(message)
    assert server.sent() == [TextMessage("Bob"), TextMessage("Böb"), BytesMessage(b"B\xf6b")]


@pytest.mark.parametrize("is_closed_by_client", [False, True])
def test_nothing_is_sent_after_the_close_frame(is_closed_by_client):
    server = Server()
    if is_closed_by_client:
        server.feed(client().send(CloseConnection(1000)))
    server.framing.send_close()
    server.framing.send_message(b"late")
    server.framing.send_ping()
    assert [event.code for event in server.sent()] == [1000 if is_closed_by_client else 1001]
    assert server.framing.is_closed_by_client == is_closed_by_client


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
        reader = Server()
        assert [message for piece in pieces for message in reader.feed(piece)] == []
        assert [event.code for event in reader.sent()] == [reader.framing.close_code] == [fault]


def test_fragmented_message_has_the_same_size_limit():
    reader = Server().framing
    first = b"\x02\xfe\xff\xff\0\0\0\0" + bytes(MAX_DATAGRAM_BYTES)
    for _ in range(2):
        assert reader.feed(first + b"\x80\x80\0\0\0\0") == [bytes(MAX_DATAGRAM_BYTES)]
    reader.feed(first)
    assert reader.buffered_bytes == MAX_DATAGRAM_BYTES
    reader.feed(b"\x80\x81\0\0\0\0x")
    assert reader.close_code == CLOSE_MESSAGE_TOO_BIG


def test_empty_fragments_use_no_memory():
    reader, peer = Server().framing, client()
    reader.feed(peer.send(BytesMessage(b"", message_finished=False)))
    pieces = peer.send(BytesMessage(b"", message_finished=False)) * 1_000
    tracemalloc.start()
    try:
        for _ in range(5):
            reader.feed(pieces)
        assert tracemalloc.get_traced_memory()[0] < 5 * 1_000 * 8  # less than a pointer for each
    finally:
        tracemalloc.stop()
