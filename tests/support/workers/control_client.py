"""Calls the command line and the HTTP endpoint of the control process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Any

import pytest

from sipherd import cli
from workers.control.connections import BufferedSocketStream
from workers.control.operators import Operator
from workers.control.web.endpoint import HttpEndpoint
from workers.settings.value_types import Endpoint

UNUSED_PID = 1 << 23  # no process has this PID


def run_cli(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *arguments: str) -> Any:
    monkeypatch.setattr("sys.argv", ["sipherd", *arguments])
    # the raised priority would outlast the test
    monkeypatch.setattr("sipherd.cli.quick_commands.raise_priority", lambda: None)
    with pytest.raises(SystemExit) as exit_info:
        cli.main()
    out, err = capsys.readouterr()
    return exit_info.value.code or 0, out, err


OPERATOR = Operator("root", "pid:1", "socket")
ADDRESS = Endpoint(host="127.0.0.1", port=9100)


async def exchange_http(endpoint: HttpEndpoint, request: bytes, source: str = "") -> bytes:
    """Send `request` to `endpoint` as if from the address `source`, and return the raw HTTP response."""
    loop, (server, client), response = asyncio.get_running_loop(), socket.socketpair(), bytearray()

    async def serve() -> None:
        stream = BufferedSocketStream(server)
        stream.peer_ip = source
        with server.dup() as copy:
            try:
                await endpoint.handle_connection(stream)
            finally:
                copy.shutdown(socket.SHUT_RDWR)  # a fork has a copy too, because no listener knows this connection

    with server, client, suppress(ConnectionResetError):
        client.setblocking(False)
        serving = asyncio.create_task(serve())
        with suppress(BrokenPipeError):
            await loop.sock_sendall(client, request)
        while chunk := await loop.sock_recv(client, 1 << 20):
            response += chunk
    await serving
    return bytes(response)


def raw_http_response(endpoint: HttpEndpoint, request: bytes, source: str = "") -> bytes:
    """Run `exchange_http` in an event loop of its own."""
    return asyncio.run(exchange_http(endpoint, request, source))
