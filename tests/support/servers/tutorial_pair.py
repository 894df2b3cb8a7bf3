"""The pair of docs/provider.md in network namespaces, with stand-ins for ssh and keepalived.

loadtests/reliability/unattended has the same pair on machines with the real ones.
"""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.namespaces import (
    PHONES_IP,
    PHONES_NAMESPACE,
    VIRTUAL_IP,
    NamespaceNetwork,
    NamespacesNotPermitted,
    node_static_address,
)
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, Sipherd, wait_for
from loadtests.nodes.tutorial import tutorial_config, tutorial_policy
from tests.support.servers.forked_starts import forked_starts

CARRIERS = {"north": "203.0.113.1", "south": "203.0.113.2", "west": "203.0.113.3", "box": "192.0.2.20"}
# HOST sipherd cluster agent -c FILE
SSH_SCRIPT = """#!/bin/sh
node=${{1##*.10}}
[ -e {directory}/$node/sipherd.toml ] || {{ echo "ssh: connect to host $1: No route to host" >&2; exit 255; }}
cd {sources} && exec ip netns exec {prefix}-$node {python} -m sipherd $3 $4 -c {directory}/$node/sipherd.toml
"""


class TutorialNode(Sipherd):
    """A node whose `/etc/sipherd` is `directory`."""

    def __init__(self, network: NamespaceNetwork, directory: Path, number: int) -> None:
        directory.mkdir()
        super().__init__(directory, 5060)
        self.network, self.number, self.host = network, number, node_static_address(number)
        self.log_path = directory.with_name(f"{directory.name}.log")
        self.config_path.unlink()

    def server_command_line(self) -> list[str]:
        return self.network.command_in_namespace(self.number, super().server_command_line())

    def wait_ready(self, deadline: float) -> None:
        """Do nothing, because a standby does not have the address at which it would respond."""

    def sipherd(self, line: str, stdin_text: str = "", status: int = 0) -> str:
        """Run a command line that starts with `sipherd`, and return its output."""
        words = shlex.split(line.replace("192.0.2.100", VIRTUAL_IP))[1:]
        words = [re.sub(r"^192\.0\.2\.1([01])$", lambda x: node_static_address(int(x[1]) + 1), word) for word in words]
        if words[:2] in (["cluster", "init"], ["cluster", "join"]):
            words += ["--keepalived", str(self.directory.with_name(f"keepalived{self.number}.conf"))]
        if words[:2] == ["cluster", "apply"]:
            words += ["--ssh", str(self.directory.with_name("ssh"))]
        with self.network.enter_namespace(self.number):
            result = self.run_command(*words, "-c", str(self.config_path), timeout=600, stdin_text=stdin_text)
        assert result.returncode == status, (line, result.stdout, result.stderr, self.log[-2_000:])
        return result.stdout if words[:2] == ["cluster", "export"] else result.stdout + result.stderr

    def failover(self) -> dict:
        """Return the `Failover` part of the cluster's status; empty if the server is not running."""
        with suppress(ServerFailed):
            return self.ctl("cluster_status").get("Failover", {}) if self.process else {}
        return {}

    def install_certificate(self) -> None:
        """Write a new self-signed certificate with the tutorial's file names."""
        generate_certificate(self.directory)
        for suffix in ("crt", "key"):
            (self.directory / f"server.{suffix}").replace(self.directory / f"tls.{suffix}")


class TutorialPair:
    """Two nodes, set up from the tutorial's files. `settings` are appended to its configuration."""

    def __init__(self, network: NamespaceNetwork, directory: Path, settings: str) -> None:
        self.network, self._is_closed = network, threading.Event()
        self.nodes = [TutorialNode(network, directory / str(number), number) for number in (1, 2)]
        for address in CARRIERS.values():
            network.run_ip_command(PHONES_NAMESPACE, "addr", "add", address, "dev", "br0")
        for number in (1, 2):
            network.run_ip_command(number, "route", "add", "default", "via", PHONES_IP)
        names = {"sources": PROJECT_ROOT, "prefix": network.namespace_prefix, "python": sys.executable}
        (directory / "ssh").write_text(SSH_SCRIPT.format(directory=directory, **names))
        (directory / "ssh").chmod(0o755)
        first = self.nodes[0]
        config = tutorial_config().replace("/var/lib/sipherd", "var").replace("192.0.2.10", first.host)
        (first.directory / "sipherd.toml").write_text(config + settings)
        (first.directory / "routing.py").write_text(tutorial_policy())
        first.install_certificate()
        self._mover = threading.Thread(target=self._follow_leases)
        self._mover.start()

    @property
    def active(self) -> TutorialNode:
        return self.nodes[self.network.virtual_ip_holder - 1]

    @property
    def standby(self) -> TutorialNode:
        return self.nodes[2 - self.network.virtual_ip_holder]

    def start(self) -> None:
        """Add the tutorial's two users, form the cluster, and wait until a failover would succeed."""
        first, second = self.nodes
        first.sipherd("sipherd db create")
        first.sipherd("sipherd db import -", "username,password\n+4930555100,secret-1\n+4930555101,secret-2\n")
        first.sipherd("sipherd cluster init --virtual-ip 192.0.2.100 192.0.2.10 192.0.2.11")
        second.sipherd("sipherd cluster join", first.sipherd("sipherd cluster export"))
        for node in self.nodes:
            node.start()
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        wait_for(lambda: all(node.failover().get("ready") for node in self.nodes), 60)

    def _follow_leases(self) -> None:
        """Keep the virtual IP on a node that may have it, as keepalived does."""
        while not self._is_closed.wait(0.1):
            leases = {node.number: node.failover().get("leases", ()) for node in self.nodes}
            allowed = [number for number, each in leases.items() if each and each[0]["may_have_address"]]
            if allowed and self.network.virtual_ip_holder not in allowed:
                self.network.move_virtual_ip(allowed[0])
            elif not allowed and (holder := self.network.virtual_ip_holder) and leases[holder]:
                self.network.run_ip_command(holder, "addr", "del", f"{VIRTUAL_IP}/24", "dev", "eth0")
                self.network.virtual_ip_holder = 0

    def close(self) -> None:
        self._is_closed.set()
        self._mover.join()
        for node in self.nodes:
            node.kill_all_processes()


@contextmanager
def tutorial_pair(directory: Path, settings: str = "") -> Iterator[TutorialPair]:
    """Enter the phones' network namespace, and yield a pair that has yet to be started."""
    with ExitStack() as stack:
        stack.enter_context(forked_starts())
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        try:
            network = stack.enter_context(NamespaceNetwork())
        except (NamespacesNotPermitted, subprocess.CalledProcessError) as error:
            pytest.skip(str(error))
        stack.enter_context(network.enter_namespace(PHONES_NAMESPACE))
        pair = TutorialPair(network, directory, settings)
        stack.callback(pair.close)
        yield pair
