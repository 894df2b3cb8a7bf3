"""Without a password, `/mi` and the console admit only the users of the control socket."""

from __future__ import annotations

import asyncio
import os
import pwd
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.support.workers.echo_console import use_echo_console
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.connections import BufferedSocketStream
from workers.control.operators import Operator
from workers.control.web.management import ManagementEndpoint
from workers.settings.control import ControlSettings
from workers.settings.value_types import Endpoint
from workers.system.socket_owner import find_peer_uid

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")
NOBODY = pwd.getpwnam("nobody")


@contextmanager
def connecting_as(uid: int, host: str = "127.0.0.1") -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the server's and the client's end of a TCP connection that this user has opened."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    os.seteuid(uid)
    try:
        client = socket.socket(family)
    finally:
        os.seteuid(0)
    with client, socket.create_server((host, 0), family=family) as listener:
        client.connect(listener.getsockname())
        with listener.accept()[0] as server:
            yield server, client


def send_as(context: Any, uid: int, start: str, headers: str = "", **settings: Any) -> tuple[int, list[str]]:
    """Return the status of a request, and the operators for whom a command has run."""
    operators = []

    async def run(_line: bytes, operator: Operator) -> bytes:
        operators.append(operator.name)
        return b"{}"

    async def serve(server: socket.socket) -> None:
        await endpoint.handle_connection(BufferedSocketStream(server))

    control = ControlSettings.model_validate({"http": "127.0.0.1:8888", **settings})
    context.config = context.config.model_copy(update={"control": control})
    address = Endpoint("127.0.0.1", 8888)
    endpoint = ManagementEndpoint(context, address, run, CommandRegistry(context), ForkedProcessRunner(context))
    with connecting_as(uid) as (server, client):
        client.sendall(f"{start} HTTP/1.1\r\n{headers}Content-Length: 2\r\n\r\n{{}}".encode())
        client.shutdown(socket.SHUT_WR)  # as netcat does
        asyncio.run(serve(server))
        return int(client.recv(99).split()[1]), operators


@pytest.mark.parametrize("settings", [{}, {"api_token": "9f3c"}], ids=["no credentials", "a token"])
@pytest.mark.parametrize("start", ["POST /mi", "GET /"])
def test_other_local_user_is_rejected(context, lines, monkeypatch, start, settings):
    use_echo_console(monkeypatch)
    assert send_as(context, NOBODY.pw_uid, start, **settings) == (403, [])
    assert "login refused" in lines[0]
    assert send_as(context, 0, start, **settings)[0] == 200


def test_member_of_the_servers_group_is_admitted_by_name(context, monkeypatch):
    monkeypatch.setattr(os, "getegid", lambda: NOBODY.pw_gid)
    assert send_as(context, NOBODY.pw_uid, "POST /mi") == (200, ["nobody"])


def test_reverse_proxy_that_runs_as_root_opens_nothing(context):
    assert send_as(context, 0, "POST /mi", "X-Forwarded-For: 192.0.2.7\r\n", api_token="9f3c") == (403, [])
    assert send_as(context, 0, "POST /mi", http="0.0.0.0:8888", api_token="9f3c") == (401, [])


def test_password_admits_any_local_user(context):
    header = "Authorization: Basic c2lwaGVyZDpwdw==\r\n"
    assert send_as(context, NOBODY.pw_uid, "POST /mi", header, password="pw") == (200, ["sipherd"])


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_closed_client_is_not_mistaken_for_root(host):
    with connecting_as(NOBODY.pw_uid, host) as (server, client):
        assert find_peer_uid(server) == NOBODY.pw_uid
        client.close()
        assert find_peer_uid(server) is None
