"""`sipherd health` and `GET /health` for frozen, starting and partitioned servers."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from loadtests.machine.ports import free_port
from proxy.errors import ExitStatus
from tests.process.cluster_harness import both
from tests.process.process_harness import PATIENCE_S, SETTINGS, Server, wait_for
from workers.control import health
from workers.control.client import NoAnswer, ask
from workers.control.health import HealthStatus, look


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def becomes(server: Server, status: HealthStatus, words: str) -> str:
    """Wait for a health status whose reason contains `words`, and return the reason."""

    def found() -> str:
        seen = look(server.runtime)
        return seen.why if seen.status is status and words in seen.why else ""

    return str(wait_for(found))


def test_any_frozen_process_makes_server_unhealthy(make_server, monkeypatch):
    server = make_server(SETTINGS.replace("hang_seconds = 10", "hang_seconds = 60"), "sip").start()
    becomes(server, HealthStatus.SERVING, "serving")
    worker, everybody = server.workers()[1], [server.pid, *server.children().values()]
    with frozen(worker):
        becomes(server, HealthStatus.NOT_SERVING, "no heartbeat from udp worker 2")
    becomes(server, HealthStatus.SERVING, "serving")
    with frozen(*everybody):
        becomes(server, HealthStatus.NOT_SERVING, "no heartbeat from any process")
        began = time.monotonic()
        with pytest.raises(NoAnswer, match="the server is frozen") as refused:
            ask(server.runtime, "ps", {})
        assert refused.value.exit_status is ExitStatus.NO_ANSWER
        assert time.monotonic() - began < PATIENCE_S
    becomes(server, HealthStatus.SERVING, "serving")
    monkeypatch.setattr(health, "ALONE_MS", 2_000)
    with frozen(server.pid):
        becomes(server, HealthStatus.NOT_SERVING, "the supervisor is frozen")
    becomes(server, HealthStatus.SERVING, "serving")
    server.signal(signal.SIGKILL)
    becomes(server, HealthStatus.NOT_SERVING, "no server is running in")


def test_unreachable_database_reports_not_synced(make_server):
    port = free_port()
    text = f'[storage]\nurls = ["mysql://u:p@127.0.0.1:{port}/x"]\n'
    mode = 'mode = "single-instance-sql-write-back"\n'
    server = make_server(SETTINGS + text + mode, "sip").start()
    becomes(server, HealthStatus.NOT_SYNCED, "no database is reachable")
    assert server.ctl("uptime")


def test_unreachable_peer_reports_not_synced(pair):
    first, other = both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
    becomes(first, HealthStatus.SERVING, "serving")
    with frozen(other.children()["clusterer"]):
        becomes(first, HealthStatus.NOT_SYNCED, "node 2 is unreachable")
    becomes(first, HealthStatus.SERVING, "serving")
    other.stop()
    assert (
        look(first.runtime).status is HealthStatus.SERVING
    )  # the peer shut down cleanly and no data is missing


def test_http_health_endpoint_returns_200_or_503(make_server):
    port = free_port()
    server = make_server(SETTINGS + f'[metrics]\nlisten = "127.0.0.1:{port}"\n', "sip").start()
    wait_for(lambda: "metrics endpoint listening" in server.log)

    def answer() -> bytes:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as client:
            client.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
            return b"".join(iter(lambda: client.recv(4_096), b""))

    assert answer().startswith(b"HTTP/1.1 200 OK\r\n")
    with frozen(*server.workers()):
        wait_for(lambda: answer().startswith(b"HTTP/1.1 503 Service Unavailable\r\n"))
        assert answer().endswith(b" s\n")
