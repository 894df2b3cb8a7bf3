"""Fixtures for a `Child` without a process: real tables and descriptors, an in-memory log."""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadtests.nodes.servers import wait_for
from workers.runtime.child import Child
from workers.runtime.log_levels import LogLevels
from workers.runtime.logs import Log, LogStyle
from workers.runtime.revision import RevisionBoard
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.tables.shared_files import open_tables

SO_TIMESTAMPNS = 35  # asm-generic/socket.h


class Lines(list[str]):
    """Log sink that collects the lines in a list."""

    def take(self, line: bytes) -> bool:
        self.append(line.decode())
        return True


def is_readable(fd: int | socket.socket, within_ms: int = 0) -> bool:
    poll = select.poll()  # select() cannot handle descriptors above 1,023
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(within_ms))


@contextmanager
def without_root_privileges() -> Iterator[None]:
    """Run the block as an unprivileged user if the tests run as root."""
    before = os.geteuid()
    os.seteuid(before or 65_534)
    try:
        yield
    finally:
        os.seteuid(before)


@pytest.fixture(scope="session", autouse=True)
def _times_of_arrival() -> Iterator[None]:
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
def lines() -> Lines:
    return Lines()


@pytest.fixture
def log(lines: Lines) -> Iterator[Log]:
    levels = LogLevels("debug")
    yield Log(LogStyle("test", 0, False), levels, lines.take)
    os.close(levels.fd)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    node = NodeSettings(id=7, domains=("example.com", "b.example"), runtime_dir=tmp_path)
    return Config.model_validate({"node": node, "location": {"capacity": 1_000}})


@pytest.fixture
def child(config: Config, log: Log) -> Iterator[Child]:
    page, board = LogLevels(), RevisionBoard()
    bell = os.eventfd(0, os.EFD_NONBLOCK)
    tables = open_tables(config, log)
    tables.slots.claim_row(0, os.getpid(), "supervisor", 1_000)
    tables.slots.claim_row(3, 4_242, "udp worker 1", 1_001)
    yield Child(
        ready=lambda: None,
        config=config,
        role="control",
        index=0,
        first=True,
        predecessors={},
        slot=2,
        sockets=[],
        neighbours=[],
        listeners=[],
        inbox_eventfds=[-1 for _ in tables.inboxes],  # no worker needs a wakeup
        wakeup_fd=bell,
        tables=tables,
        stop_fd=-1,
        parent_fd=-1,
        secret=b"s" * 32,
        log=log,
        log_levels=page,
        revision_board=board,
        previous_heartbeat_at=0.0,
        script=b"",
        streams=None,
        clusterer=None,
    )
    tables.close(clean=True)
    for fd in (page.fd, board.fd, bell):
        os.close(fd)


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that gets one entry per heartbeat that a child sends during long work."""
    made: list[None] = []
    pause = Child.heartbeat_and_yield
    monkeypatch.setattr(Child, "heartbeat_and_yield", lambda child: made.append(pause(child)))
    return made


@pytest.fixture
def tokyo(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the time zone to UTC+9, without daylight saving time."""
    monkeypatch.setenv("TZ", "JST-9")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()
