"""`sipherd health` and `GET /health` for frozen, starting and partitioned servers."""

from __future__ import annotations

import signal
import socket
import time

import pytest

from loadtests.machine.ports import find_free_port
from proxy.errors import ExitStatus
from proxy.shm.arena import Arena
from proxy.shm.worker_table import WorkerPhase, WorkerTable
from tests.process.cluster_harness import start_both
from tests.support.servers.health import wait_for_health
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, frozen, wait_for
from workers.control import health
from workers.control.client import ServerNotResponding, send_command
from workers.control.health import HealthStatus, check_health


def test_any_frozen_process_makes_server_unhealthy(make_server, monkeypatch):
    server = make_server(SETTINGS, "sip").start()
    wait_for_health(server, HealthStatus.SERVING, "serving")
    worker, all_pids = server.workers()[1], [server.pid, *server.children().values()]
    table = WorkerTable.from_shared_memory(Arena.open_shared(str(server.runtime_dir / "workers.table")))
    wait_for(lambda: table.lifecycle_phase(1) is WorkerPhase.SERVING)  # the check ignores a worker that is starting
    with frozen(worker):
        wait_for_health(server, HealthStatus.NOT_SERVING, "no heartbeat from udp worker 2")
    wait_for_health(server, HealthStatus.SERVING, "serving")
    with frozen(*all_pids):
        wait_for_health(server, HealthStatus.NOT_SERVING, "no heartbeat from any process")
        started_at = time.monotonic()
        with pytest.raises(ServerNotResponding, match="the server is frozen") as refused:
            send_command(server.runtime_dir, "ps", {})
        assert refused.value.exit_status is ExitStatus.SERVER_UNRESPONSIVE
        assert time.monotonic() - started_at < WAIT_TIMEOUT_S
    wait_for_health(server, HealthStatus.SERVING, "serving")
    monkeypatch.setattr(health, "SUPERVISOR_HUNG_AFTER_MS", 2_000)
    with frozen(server.pid):
        wait_for_health(server, HealthStatus.NOT_SERVING, "the supervisor is frozen")
    wait_for_health(server, HealthStatus.SERVING, "serving")
    server.signal(signal.SIGKILL)
    wait_for_health(server, HealthStatus.NOT_SERVING, "no server is running in")


def test_unreachable_database_reports_not_synced(make_server):
    port = find_free_port()
    text = f'[storage]\nurls = ["mysql://u:p@127.0.0.1:{port}/x"]\n'
    mode = 'mode = "single-instance-sql-write-back"\n'
    server = make_server(SETTINGS + text + mode, "sip").start()
    wait_for_health(server, HealthStatus.NOT_SYNCED, "no database is reachable")
    assert server.ctl("uptime")


def test_unreachable_peer_reports_not_synced(pair):
    first, other = start_both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
    wait_for_health(first, HealthStatus.SERVING, "serving")
    with frozen(other.children()["clusterer"]):
        wait_for_health(first, HealthStatus.NOT_SYNCED, "node 2 is unreachable")
    wait_for_health(first, HealthStatus.SERVING, "serving")
    other.stop()
    # the peer shut down cleanly and no data is missing
    assert check_health(first.runtime_dir).status is HealthStatus.SERVING


def test_http_health_endpoint_returns_200_or_503(make_server):
    port = find_free_port()
    server = make_server(SETTINGS + f'[metrics]\nlisten = "127.0.0.1:{port}"\n', "sip").start()
    wait_for(lambda: "metrics endpoint listening" in server.log)

    def get_health() -> bytes:
        with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as client:
            client.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
            return b"".join(iter(lambda: client.recv(4_096), b""))

    wait_for(lambda: not get_health().endswith(b"the server is starting\n"))
    assert get_health().startswith(b"HTTP/1.1 200 OK\r\n")
    with frozen(*server.workers()):
        wait_for(lambda: get_health().startswith(b"HTTP/1.1 503 Service Unavailable\r\n"))
        assert get_health().endswith(b" s\n")
