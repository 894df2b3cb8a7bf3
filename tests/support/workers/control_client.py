"""Calls the command line and the HTTP endpoint of the control process."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from workers import cli
from workers.control.connections import BufferedSocketStream
from workers.control.metrics import MetricsEndpoint
from workers.settings.value_types import Endpoint

UNUSED_PID = 1 << 23  # no process has this PID


def called(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *words: str) -> Any:
    monkeypatch.setattr("sys.argv", ["sipherd", *words])
    monkeypatch.setattr(
        "workers.cli.quick_commands.raise_priority", lambda: None
    )  # the raised priority would outlast the test
    with pytest.raises(SystemExit) as ended:
        cli.main()
    out, err = capsys.readouterr()
    return ended.value.code or 0, out, err


ADDRESS = Endpoint(host="127.0.0.1", port=9100)


def raw_http_response(endpoint: MetricsEndpoint, request: bytes, source: str = "") -> bytes:
    """Send `request` to `endpoint` and return the raw HTTP response."""

    async def talk() -> bytes:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.sendall(request)
            stream = BufferedSocketStream(ours)
            stream.peer_ip = source
            await endpoint.handle_connection(stream)
            return theirs.recv(1 << 20)

    return asyncio.run(talk())
