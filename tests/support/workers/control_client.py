"""Calls the command line and the HTTP endpoint of the control process."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from sipherd import cli
from workers.control.connections import BufferedSocketStream
from workers.control.metrics import MetricsEndpoint
from workers.control.operators import Operator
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


def raw_http_response(endpoint: MetricsEndpoint, request: bytes, source: str = "") -> bytes:
    """Send `request` to `endpoint` and return the raw HTTP response."""

    async def exchange() -> bytes:
        server, client = socket.socketpair()
        with server, client:
            client.sendall(request)
            stream = BufferedSocketStream(server)
            stream.peer_ip = source
            await endpoint.handle_connection(stream)
            return client.recv(1 << 20)

    return asyncio.run(exchange())
