"""Fixtures for a `ChildProcessContext` without a process: real tables and descriptors, an in-memory log."""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.nodes.servers import wait_for
from tests.support.workers.child_fixtures import context, lines, log, tokyo
from workers.runtime.child import ChildProcessContext
from workers.settings.node import NodeSettings
from workers.settings.sections import Config

__all__ = ["context", "lines", "log", "tokyo"]  # fixtures, which pytest finds by name

SO_TIMESTAMPNS = 35  # asm-generic/socket.h


@pytest.fixture(scope="session", autouse=True)
def _wait_for_kernel_timestamps() -> Iterator[None]:
    """Wait until the kernel timestamps datagrams, which starts shortly after first requested."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        sock.bind(("127.0.0.1", 0))

        def are_noted() -> bool:
            sock.sendto(b"", sock.getsockname())
            sent_ns = time.time_ns()
            seconds, nanoseconds = struct.unpack("qq", sock.recvmsg(1, 64)[1][0][2])
            # otherwise the timestamp is the time of the read
            return seconds * 10**9 + nanoseconds <= sent_ns

        wait_for(are_noted)
        yield


@pytest.fixture
def config(tmp_path: Path) -> Config:
    node = NodeSettings(id=7, domains=("example.com", "b.example"), runtime_dir=tmp_path)
    return Config.model_validate({"node": node, "location": {"capacity": 1_000}})


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that gets one entry per heartbeat that a child sends during long work."""
    beats: list[None] = []
    pause = ChildProcessContext.heartbeat_and_yield_cpu
    monkeypatch.setattr(ChildProcessContext, "heartbeat_and_yield_cpu", lambda context: beats.append(pause(context)))
    return beats


@pytest.fixture(autouse=True)
def _restore_scheduling_policy():
    """Undo SCHED_BATCH, which a storage process under test sets on the test's own process."""
    policy = os.sched_getscheduler(0)
    yield
    os.sched_setscheduler(0, policy, os.sched_param(0))
