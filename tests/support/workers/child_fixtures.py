"""Fixtures for a process context without a process, and descriptor and permission checks."""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from workers.policy.policy_code import PolicyCode
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.runtime.revision import ConfigReloadCoordinator
from workers.settings.sections import Config
from workers.tables.inherited import mapped_files
from workers.tables.shared_files import SharedTables, open_shared_tables


class Lines(list[str]):
    """Log sink that collects the lines in a list."""

    def write(self, line: bytes) -> bool:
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


def close_table_files(tables: SharedTables) -> None:
    """Close the descriptors of all tables, which a worker's reference cycles would keep open."""
    for arena in mapped_files(tables).values():
        arena.close_file()


@pytest.fixture
def lines() -> Lines:
    return Lines()


@pytest.fixture
def log(lines: Lines) -> Iterator[Log]:
    levels = SharedLogLevels("debug")
    yield Log(LoggerSettings("test", 0, False), levels, lines.write)
    os.close(levels.fd)


@pytest.fixture
def context(config: Config, log: Log) -> Iterator[ChildProcessContext]:
    log_levels, reload_state = SharedLogLevels(), ConfigReloadCoordinator()
    wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK)
    tables = open_shared_tables(config, log)
    tables.process_table.claim_row(0, os.getpid(), "supervisor", 1_000)
    tables.process_table.claim_row(3, 4_242, "udp worker 1", 1_001)
    yield ChildProcessContext(
        ready=lambda: None,
        config=config,
        role="control",
        index=0,
        is_first_process_of_role=True,
        listener_ids_by_draining_worker={},
        process_table_row=2,
        sockets=[],
        listeners=[],
        inbox_eventfds=[-1 for _ in tables.inboxes],  # no worker needs a wakeup
        wakeup_fd=wakeup_fd,
        tables=tables,
        stop_fd=-1,
        supervisor_liveness_fd=-1,
        secret=b"s" * 32,
        log=log,
        log_levels=log_levels,
        config_reload_state=reload_state,
        predecessor_last_heartbeat_at=0.0,
        policy_bytecode=PolicyCode(compile("", "routing.py", "exec"), {}, {}).encode(),
        stream_tables=None,
        clusterer_mailbox=None,
    )
    tables.close(is_clean_shutdown=True)
    close_table_files(tables)
    for fd in (log_levels.fd, reload_state.fd, wakeup_fd):
        os.close(fd)


@pytest.fixture
def tokyo(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the time zone to UTC+9, without daylight saving time."""
    monkeypatch.setenv("TZ", "JST-9")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()
