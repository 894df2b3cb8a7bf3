"""Tests for systemd integration: notifications, watchdog and the file descriptor store."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.sockets import free_port, is_open
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor.resources import SupervisorResources, _open_reuseport_socket_groups
from workers.supervisor.sockets import ReuseportSocketGroup
from workers.supervisor.systemd import MAX_FDS_PER_MESSAGE, SystemdNotifier, take_systemd_fds

NotifierFactory = Callable[[dict[str, str]], SystemdNotifier]


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.setblocking(False)
        yield sock


@pytest.fixture
def make_notifier() -> Iterator[NotifierFactory]:
    """Yield a factory that creates a `SystemdNotifier` from environment variables."""
    notifiers: list[SystemdNotifier] = []

    def manager(environment: dict[str, str]) -> SystemdNotifier:
        notifiers.append(SystemdNotifier.from_environment(environment))
        return notifiers[-1]

    yield manager
    for notifier in notifiers:
        if notifier._socket is not None:
            notifier._socket.close()


@pytest.mark.parametrize(
    ("pid", "period", "seconds"),
    [("", "3000000", 1.5), ("ours", "3000000", 1.5), ("1", "3000000", 0.0), ("", "x", 0.0)],
)
def test_watchdog_interval_is_half_of_period_if_pid_matches(pid, period, seconds, listener, make_notifier):
    address, pid = listener.getsockname(), pid.replace("ours", str(os.getpid()))
    environment = {"NOTIFY_SOCKET": address, "WATCHDOG_PID": pid, "WATCHDOG_USEC": period, "HOME": "/"}
    manager = make_notifier(environment)
    assert manager.watchdog_ping_interval_s == seconds
    assert environment == {"HOME": "/"}, "children do not inherit the systemd variables"
    again = make_notifier(dict(manager.environment))
    assert again.watchdog_ping_interval_s == seconds, "an upgraded server keeps the watchdog interval"


@pytest.mark.parametrize(
    ("notify", "expected"),
    [
        (lambda manager: manager.notify_ready("up"), "READY=1\nSTATUS=up"),
        (lambda manager: manager.notify_reloading(), "RELOADING=1\nMONOTONIC_USEC="),
        (lambda manager: manager.notify_stopping(), "STOPPING=1"),
        (lambda manager: manager.notify_watchdog(), "WATCHDOG=1"),
        (lambda manager: manager.remove_stored_fds("a"), "FDSTOREREMOVE=1\nFDNAME=a"),
    ],
)
def test_notification_messages(notify, expected, listener, make_notifier):
    notify(make_notifier({"NOTIFY_SOCKET": listener.getsockname()}))
    assert listener.recv(999).decode().startswith(expected)


def test_abstract_notify_socket_works_and_never_blocks(make_notifier):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("")
        manager = make_notifier({"NOTIFY_SOCKET": "@" + listener.getsockname()[1:].decode()})
        manager.notify_watchdog()
        assert listener.recv(99, socket.MSG_DONTWAIT) == b"WATCHDOG=1"
        assert not manager._socket.getblocking()


def test_missing_or_closed_notify_socket_is_ignored(listener, make_notifier, tmp_path):
    managers = [make_notifier({"NOTIFY_SOCKET": str(tmp_path / name)}) for name in ("notify", "nowhere")]
    listener.close()
    for manager in managers:
        manager.notify_ready("up")


def test_reloading_notification_has_time_in_microseconds(listener, make_notifier):
    before_us = time.monotonic_ns() // 1_000
    make_notifier({"NOTIFY_SOCKET": listener.getsockname()}).notify_reloading()
    reported_us = int(listener.recv(999).rpartition(b"=")[2])
    assert before_us <= reported_us <= time.monotonic_ns() // 1_000


def test_fd_store_is_cleared_before_sockets_are_stored(listener, make_notifier):
    endpoints = [Endpoint("127.0.0.1", port) for port in (5060, 5070)]
    groups = {endpoint: ReuseportSocketGroup(endpoint, [listener.fileno()] * 2, 0, 2) for endpoint in endpoints}
    manager = make_notifier({"NOTIFY_SOCKET": listener.getsockname()})
    holdings: Any = SimpleNamespace(reuseport_groups_by_endpoint=groups, systemd_notifier=manager)
    SupervisorResources.store_sockets_in_systemd(holdings)
    messages = []
    for _ in range(4):
        text, fds, _, _ = socket.recv_fds(listener, 999, 9)
        messages.append((text.decode(), len(fds)))
        for fd in fds:
            os.close(fd)
    assert messages == [
        (f"{word}=1\nFDNAME=udp-127.0.0.1-{port}", count)
        for port in (5060, 5070)
        for word, count in (("FDSTOREREMOVE", 0), ("FDSTORE", 2))
    ]


def test_more_sockets_than_fit_into_a_message_are_kept(listener, make_notifier):
    manager = make_notifier({"NOTIFY_SOCKET": listener.getsockname()})
    manager.store_fds("a", [listener.fileno()] * (MAX_FDS_PER_MESSAGE + 2))
    stored = []
    for _ in range(2):
        text, fds, _, _ = socket.recv_fds(listener, 999, MAX_FDS_PER_MESSAGE + 2)
        assert text == b"FDSTORE=1\nFDNAME=a"
        stored.append(len(fds))
        for fd in fds:
            os.close(fd)
    assert stored == [MAX_FDS_PER_MESSAGE, 2]


def test_descriptors_passed_to_another_pid_are_ignored():
    environment = {"LISTEN_PID": "1", "LISTEN_FDS": "2", "LISTEN_FDNAMES": "a:b", "HOME": "/"}
    assert take_systemd_fds(environment) == {}
    assert environment == {"HOME": "/"}


def test_passed_descriptors_are_grouped_by_name(listener, monkeypatch):
    first = max(map(int, os.listdir("/proc/self/fd"))) + 1
    fds = [os.dup2(listener.fileno(), first + number) for number in range(4)]
    monkeypatch.setattr("workers.supervisor.systemd.SD_LISTEN_FDS_START", first)
    environment = {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": "4", "LISTEN_FDNAMES": "a:b:a"}
    assert take_systemd_fds({**environment, "LISTEN_FDS": ""}) == {}
    assert take_systemd_fds(environment) == {"a": [first, first + 2], "b": [first + 1], "": [first + 3]}
    for fd in fds:
        assert not os.get_inheritable(fd)
        os.close(fd)


def test_nonlocal_address_and_small_receive_buffer_are_logged(log, lines):
    rmem_max = int(Path("/proc/sys/net/core/rmem_max").read_text())
    addresses = [f"{host}:{free_port()}" for host in ("127.0.0.1", "192.0.2.77")]
    config = Config.model_validate({"listen": {"udp": addresses, "receive_buffer": rmem_max + 8}})
    with without_root_privileges():
        groups = _open_reuseport_socket_groups(config, log, {})
    for endpoint in config.listen.udp:
        groups[endpoint].close()
    remedy = f'remedy="sysctl -w net.core.rmem_max={rmem_max + 8}"'
    assert [line.partition("]: ")[2].strip() for line in lines] == [
        "address is not on this machine yet address=192.0.2.77",
        f"small receive buffer wanted={rmem_max + 8} granted={rmem_max} {remedy}",
    ]


def test_kept_sockets_of_another_address_are_closed(log, lines):
    listen = {"udp": [f"127.0.0.1:{free_port()}"], "receive_buffer": 65_536}
    fds = [os.eventfd(0) for _ in range(3)]
    stored = {"a": fds[:2], "b": fds[2:]}
    (group,) = _open_reuseport_socket_groups(Config.model_validate({"listen": listen}), log, stored).values()
    assert (any(map(is_open, fds)), lines) == (False, [])
    for fd in group.fds:
        os.close(fd)
