"""Makes `Sipherd` fork its servers and commands from the fork server, which saves a second of imports each."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from loadtests.machine.namespaces import NETNS_DIRECTORY
from loadtests.nodes.servers import Sipherd
from loadtests.nodes.warm_start import shared_fork_server

_spawn_interpreter, _run_interpreter = Sipherd.spawn, Sipherd.run_command


def _thread_network() -> Path:
    """Return the path by which another process finds this thread's network namespace."""
    return Path(f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net")


def _spawn(server: Sipherd) -> None:
    command, network = server.server_command_line(), _thread_network()
    if command[:3] == ["ip", "netns", "exec"]:
        command, network = command[4:], NETNS_DIRECTORY / command[3]
    if command[0] == sys.executable and shared_fork_server().can_enter(network):
        server.process = shared_fork_server().start(command[1:], server.log_path, network=network)
    else:
        _spawn_interpreter(server)


def _run_command(
    server: Sipherd, *arguments: str, timeout: float = 120, stdin_text: str = ""
) -> subprocess.CompletedProcess[str]:
    if shared_fork_server().can_enter(network := _thread_network()):
        return shared_fork_server().run(["-m", "sipherd", *arguments], timeout, stdin_text, network)
    return _run_interpreter(server, *arguments, timeout=timeout, stdin_text=stdin_text)


@contextmanager
def forked_starts() -> Iterator[None]:
    """Use the fork server in this block. Each program gets the network namespace that it would have inherited."""
    shared_fork_server()  # start it before a test changes its namespace or forks
    with mock.patch.multiple(Sipherd, spawn=_spawn, run_command=_run_command):
        yield
