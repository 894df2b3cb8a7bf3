"""Simulated cluster hosts, each with its own processes, files, hostname and network.

Pacemaker, Corosync and keepalived run on them as on real hosts. The real machine's network and
files are not touched, because every host has a private copy of what these programs write.
"""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork, node_static_address
from loadtests.machine.processes import child_pids
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed

# Directories that these programs write to or read their settings from.
_PER_HOST_DIRECTORIES: Final = (
    "/etc/corosync",
    "/var/lib/corosync",
    "/var/lib/pacemaker",
    "/var/log",
    "/usr/lib/ocf/resource.d",
)
_BOOT_SCRIPT: Final = """
set -eu
disk=$1 name=$2 agents=$3
hostname "$name"
mount -t proc proc /proc
mount -t tmpfs run /run
mount -t tmpfs shm /dev/shm
mkdir -p /run/lock
mount --bind "$disk/hosts" /etc/hosts
for folder in {folders}; do
    if [ ! -e "$disk$folder" ]; then
        mkdir -p "$disk$folder"
        [ "$folder" = /var/log ] || cp -a "$folder/." "$disk$folder"
    fi
    mount --bind "$disk$folder" "$folder"
done
mkdir -p /var/log/corosync /var/log/crmsh
install -d -o hacluster -g haclient -m 770 /var/log/pacemaker
ln -sfn "$agents" /usr/lib/ocf/resource.d/sipherd
. "$disk/services"
touch "$disk/up"
while :; do sleep 3600 & wait $! || true; done
"""


class SimulatedHost:
    """A simulated host. Its PID 1 runs the `services` script; killing it ends all processes."""

    def __init__(self, network: NamespaceNetwork, node_number: int, disk_dir: Path, services: str) -> None:
        self.network, self.node_number, self.disk_dir = network, node_number, disk_dir
        self.process: subprocess.Popen[bytes] | None = None
        names = [f"{node_static_address(node)} node{node}" for node in network.nodes]
        (self.disk_dir / "hosts").write_text("\n".join(["127.0.0.1 localhost", *names, ""]))
        (self.disk_dir / "services").write_text(services)
        boot_script = _BOOT_SCRIPT.replace("{folders}", " ".join(_PER_HOST_DIRECTORIES))
        (self.disk_dir / "boot").write_text(boot_script)

    def start(self) -> None:
        """Boot the host and wait until its services have been started."""
        ready_file = self.disk_dir / "up"
        ready_file.unlink(missing_ok=True)
        namespace_options = ["--pid", "--mount", "--uts", "--ipc", "--propagation", "private"]
        agents = PROJECT_ROOT / "conf" / "failover" / "ocf"
        script = ["bash", self.disk_dir / "boot", self.disk_dir, f"node{self.node_number}", agents]
        command = ["unshare", "--fork", "--kill-child", *namespace_options, *map(str, script)]
        with (self.disk_dir / "console").open("ab") as console:
            self.process = subprocess.Popen(
                self.network.command_in_namespace(self.node_number, command),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        deadline = time.monotonic() + 60
        while not ready_file.exists():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise ServerFailed((self.disk_dir / "console").read_text()[-2_000:])
            time.sleep(0.05)

    def run(self, *argv: str, raise_on_failure: bool = False) -> str:
        """Run a command on the host and return its output. With `raise_on_failure`, raise
        `ServerFailed` if its exit status is not 0.
        """
        assert self.process is not None
        namespace_options = ["-m", "-u", "-i", "-n", "-p"]
        (init_pid,) = child_pids(self.process.pid)
        result = subprocess.run(
            ["nsenter", "-t", str(init_pid), *namespace_options, "--", *argv],
            capture_output=True,
            text=True,
            check=False,
        )
        if raise_on_failure and result.returncode:
            raise ServerFailed(f"node{self.node_number}: {' '.join(argv)}: {result.stderr or result.stdout}")
        return result.stdout

    def cut_power(self) -> None:
        """Simulate a power failure: take the link down and kill all processes."""
        if self.process is not None and self.process.poll() is None:
            self._set_link_state("down")
            self.process.kill()
            self.process.wait()

    def _set_link_state(self, state: str) -> None:
        """Set the host's network link "up" or "down"."""
        self.network.run_ip_command(PHONES_NAMESPACE, "link", "set", f"node{self.node_number}", state)

    def set_isolated_from_peers(self, is_isolated: bool) -> None:
        """Cut this host off from the other cluster nodes, or reconnect it. The phones can reach it in both cases."""
        state = "on" if is_isolated else "off"
        bridge = ["bridge", "link", "set", "dev", f"node{self.node_number}", "isolated", state]
        subprocess.run(self.network.command_in_namespace(PHONES_NAMESPACE, bridge), check=True)
