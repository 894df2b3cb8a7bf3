"""sd_notify messages and the file descriptor store, tested with a fake service manager."""

from __future__ import annotations

import array
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.nodes.servers import pass_stored_fds
from tests.support.servers.process_harness import HERE, SETTINGS, SOURCES, Server, ask_pid, wait_for

UNIT = SOURCES / "conf" / "sipherd.service"


class Manager:
    """The receiving end of sd_notify."""

    def __init__(self, directory: Path) -> None:
        self.path = str(directory / "notify")
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(self.path)
        self.socket.setblocking(False)
        self.received: list[str] = []
        self.stored_fds: dict[str, list[int]] = {}

    def listen(self) -> list[str]:
        """Read pending notifications and return all received so far."""
        while True:
            try:
                text, ancillary, _, _ = self.socket.recvmsg(4_096, 4_096)
            except BlockingIOError:
                return self.received
            self.received.append(text.decode())
            name = text.decode().rpartition("FDNAME=")[2]
            for _, _, data in ancillary:
                fds = array.array("i")
                fds.frombytes(data)
                self.stored_fds.setdefault(name, []).extend(fds)

    def has_received(self, notification: str) -> bool:
        return any(notification in message for message in self.listen())

    def close(self) -> None:
        self.socket.close()
        for fds in self.stored_fds.values():
            for fd in fds:
                os.close(fd)


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Manager]:
    fake = Manager(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", fake.path)
    monkeypatch.setenv("WATCHDOG_USEC", "1000000")
    yield fake
    fake.close()


def test_ready_reloading_and_stopping_are_notified(make_server, manager):
    server = make_server(SETTINGS, "sip").launch()
    wait_for(lambda: manager.has_received("READY=1\nSTATUS=running"))
    assert " running " in server.log
    server.signal(signal.SIGHUP)
    wait_for(lambda: manager.has_received("RELOADING=1\nMONOTONIC_USEC="))
    wait_for(lambda: manager.listen()[-1].startswith(("READY=1", "WATCHDOG")))
    wait_for(lambda: manager.has_received("STATUS=running, edition 2"))
    assert server.stop() == 0
    assert manager.has_received("STOPPING=1")


def test_watchdog_is_notified_only_while_all_processes_run(make_server, manager):
    server = make_server().launch()
    wait_for(lambda: manager.has_received("WATCHDOG=1"))
    os.kill(server.workers()[0], signal.SIGSTOP)
    # Notifications from before the stop may still arrive; after that there are none.
    wait_for(lambda: not is_watchdog_notified_within(manager, 1.5))
    os.kill(server.workers()[0], signal.SIGCONT)
    wait_for(lambda: is_watchdog_notified_within(manager, 1.5))


def test_watchdog_is_notified_before_and_after_an_upgrade_loads(make_server, manager, monkeypatch):
    monkeypatch.setenv("WATCHDOG_USEC", "3600000000")  # so that no periodic ping is due
    server = make_server(SETTINGS, "sip").launch()
    wait_for(lambda: manager.has_received("READY=1"))
    server.signal(signal.SIGUSR2)
    wait_for(lambda: manager.has_received("STATUS=running, version"))
    assert manager.received.count("WATCHDOG=1") == 2


def is_watchdog_notified_within(manager: Manager, seconds: float) -> bool:
    before = manager.listen().count("WATCHDOG=1")
    try:
        wait_for(lambda: manager.listen().count("WATCHDOG=1") > before, seconds)
    except AssertionError:
        return False
    return True


def test_datagram_sent_while_server_is_down_is_handled_later(make_server, manager):
    server = make_server().launch()
    wait_for(lambda: manager.has_received("READY=1"))
    with server.client() as client:
        before = ask_pid(client)
        server.signal(signal.SIGKILL)
        server.wait()
        client.send(b"is anybody there")
        restart(server, manager)
        after = int(client.recv(100))  # the reply to the datagram sent in between
    assert after != before
    assert after in server.workers()
    assert server.stop() == 0


def restart(server: Server, manager: Manager) -> None:
    """Restart the server as systemd does, passing the stored sockets from descriptor 3 on."""
    ((name, fds),) = manager.stored_fds.items()
    manager.received.clear()
    command = [sys.executable, str(HERE / "echo_server.py"), str(server.config_path), "echo"]
    with server.log_path.open("ab") as log:
        server.process = subprocess.Popen(
            pass_stored_fds(command, dict.fromkeys(fds, name)),
            stderr=log,
            pass_fds=fds,
            env={**os.environ, "PYTHONPATH": str(SOURCES)},
        )
    wait_for(lambda: manager.has_received("READY=1"))


def test_configuration_error_prevents_automatic_restart(tmp_path):
    wrong = tmp_path / "wrong.toml"
    wrong.write_text("[listen]\nudp = 'nowhere'\n")
    command = [sys.executable, "-m", "sipherd", "run", "-c", str(wrong)]
    ended = subprocess.run(command, cwd=SOURCES, capture_output=True, text=True, check=False)
    (line,) = re.findall("^RestartPreventExitStatus=(.*)$", UNIT.read_text(), re.MULTILINE)
    assert "nowhere" in ended.stderr
    assert str(ended.returncode) in line.split()


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_the_unit_is_hardened():
    done = subprocess.run(
        ["systemd-analyze", "security", "--offline=true", "--threshold=20", str(UNIT)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-300:] + done.stderr
    assert "Overall exposure level for sipherd.service: 1." in done.stdout
