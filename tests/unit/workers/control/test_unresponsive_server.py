"""Tests for when a command gives up on an unresponsive server."""

import os
import signal
import subprocess

from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from tests.support.workers.control_client import UNUSED_PID
from workers.control import health
from workers.control.health import FIRST_WORKER_PROCESS_TABLE_ROW, collect_health_check_inputs

NOW = 5_000_000  # monotonic milliseconds


def test_server_is_not_frozen_while_supervisor_is_alive(context, monkeypatch):
    """Workers may be dead or in a slow policy, and the supervisor may wait for CPU or disk."""

    def is_frozen(pid: int, silent_ms: int, workers_ms: int = 60_000) -> bool:
        pages.process_table.claim_row(0, pid, "supervisor", 1_001)
        pages.process_table.record_heartbeat(0, NOW - silent_ms)
        for index in (0, 1):
            pages.process_table.record_heartbeat(FIRST_WORKER_PROCESS_TABLE_ROW + index, NOW - workers_ms)
        return health.is_server_frozen(context.config.node.runtime_dir)

    pages = collect_health_check_inputs(context.tables)
    for index in (0, 1):
        pages.worker_table.init_slot(index, 1, WorkerCommand.SERVE)
        pages.worker_table.report_phase(index, WorkerPhase.SERVING)
        pages.process_table.claim_row(FIRST_WORKER_PROCESS_TABLE_ROW + index, UNUSED_PID, "udp worker", 1_001)
    monkeypatch.setattr(health, "monotonic_ms", lambda: NOW)
    assert not is_frozen(os.getpid(), 60_000)  # a running process
    assert [is_frozen(UNUSED_PID, now_ms) for now_ms in (0, 9_999, 10_000)] == [False, False, True]
    with subprocess.Popen(["sleep", "60"]) as stopped:
        try:
            stopped.send_signal(signal.SIGSTOP)
            os.waitpid(stopped.pid, os.WUNTRACED)
            assert [is_frozen(stopped.pid, 700, now_ms) for now_ms in (699, 700)] == [False, True]
        finally:
            stopped.kill()
