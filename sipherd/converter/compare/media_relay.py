"""A stand-in for rtpengine. Without one, both servers would spend the comparison waiting for their relay."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from socketserver import DatagramRequestHandler, UDPServer
from threading import Thread
from typing import Any, Final

from proxy.features.media.bencode import BencodeValue, bencode_dumps, bencode_loads

_HOST, _PORT = "127.77.0.1", 22_230  # unusual, because the addresses in the script belong to simulated peers
RELAY_ADDRESS: Final = f"{_HOST}:{_PORT}"


class _CommandHandler(DatagramRequestHandler):
    def handle(self) -> None:
        cookie, _, text = self.rfile.read().partition(b" ")
        command: Any = bencode_loads(text)
        reply: dict[str, BencodeValue] = {"result": b"pong" if command[b"command"] == b"ping" else b"ok"}
        if b"sdp" in command:  # the new address shows which SDPs have passed the relay
            reply["sdp"] = re.sub(rb"(?m)^c=IN IP. \S+", b"c=IN IP4 192.0.2.200", command[b"sdp"])
        self.wfile.write(cookie + b" " + bencode_dumps(reply))


@contextmanager
def running_media_relay() -> Iterator[None]:
    """Accept every rtpengine command at `RELAY_ADDRESS`."""
    with UDPServer((_HOST, _PORT), _CommandHandler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
