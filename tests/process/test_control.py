"""The control socket with idle and misbehaving clients."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket

from proxy.errors import SipherdError
from tests.support.servers.process_harness import WAIT_TIMEOUT_S, Server, wait_for


def connection(server: Server) -> socket.socket:
    client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    client.settimeout(WAIT_TIMEOUT_S)
    client.connect(str(server.runtime_dir / "control.sock"))
    return client


def responds(server: Server) -> bool:
    with contextlib.suppress(SipherdError):
        return bool(server.ctl("uptime"))
    return False


def test_idle_connections_do_not_block_other_clients(server):
    silent = [connection(server) for _ in range(100)]
    for client in silent[-50:]:
        client.send(b'{"jsonrpc"')
    assert server.ctl("uptime")
    for client in silent:
        client.close()


def test_clients_that_never_read_do_not_block_others(server):
    for number in range(200):
        contact = f"sip:{'x' * 400}@192.0.2.1"
        server.ctl("ul_add", "location", f"u{number}@x.example", contact, 3_600)
    line = b'{"jsonrpc":"2.0","id":1,"method":"ul_dump"}\n'
    deaf = [connection(server) for _ in range(70)]
    for client in deaf:
        client.sendall(line * 20)
    for _ in range(20):  # while their responses are being built
        assert server.ctl("uptime")
    for client in deaf:
        client.close()


def test_active_connection_outlives_idle_ones(server):
    with connection(server) as used, used.makefile("rb") as lines:
        idle = []
        for _ in range(150):
            idle.append(connection(server))
            used.sendall(b'{"jsonrpc":"2.0","id":1,"method":"version"}\n')
            assert lines.readline()
    for client in idle:
        client.close()


def test_missing_runtime_dir_is_logged_and_not_fatal(server):
    control = server.children()["control"]
    workers = server.workers()
    shutil.move(server.runtime_dir, server.directory / "moved")
    os.kill(control, signal.SIGKILL)
    wait_for(lambda: "cannot start" in server.log)
    assert "Traceback" not in server.log
    assert "unexpected error" not in server.log
    shutil.move(server.directory / "moved", server.runtime_dir)
    wait_for(lambda: responds(server))
    assert server.poll_exit_status() is None
    assert server.workers() == workers
