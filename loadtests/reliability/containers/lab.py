"""Machines in namespaces that can run containers. They have no route to the outside, and need cgroup v1."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted
from loadtests.machine.processes import child_pids, kill_tree
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE, PHONES_IP

TIMEOUT_S: Final = 600.0  # of one command or start
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")


class Lab:
    """The network and the directory that `install` has filled. The calling thread moves to the phones' namespace."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        if (_CGROUP_ROOT / "cgroup.controllers").exists():
            raise NamespacesNotPermitted("the machines need cgroup v1: boot with systemd.unified_cgroup_hierarchy=0")
        self.directory, self.stack = directory, stack
        self.run_directory = directory / "run"  # the logs and files of the latest run
        subprocess.run(["rm", "-rf", "--one-file-system", self.run_directory], check=True)
        self.run_directory.mkdir()
        programs = (directory / each for each in ("conda/bin", "debian/usr/bin", "debian/usr/sbin"))
        self.environment = {
            "PATH": ":".join([*map(str, programs), "/usr/sbin:/usr/bin"]),
            "HOME": str(self.run_directory),
            "LAB": str(directory),
            "ROUTER_IP": ROUTER_IP,
        }
        self.network = stack.enter_context(NamespaceNetwork(nodes=3))
        stack.enter_context(self.network.enter_namespace(PHONES_NAMESPACE))
        for address in (f"{ROUTER_IP}/24", PHONES_IP, *GATEWAY_IP_BY_ROLE.values()):
            self.network.run_ip_command(PHONES_NAMESPACE, "address", "add", address, "dev", "br0")

    def start(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a program that logs to NAME.log, and is killed at the end of the run."""
        with (self.run_directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.stack.callback(lambda: process.poll() is None and kill_tree(process.pid))
        return process

    def run(self, script: str, stdin_text: str = "", prefix: tuple[str, ...] = ()) -> str:
        """Run a shell script, and return its output. Raise ServerFailed if it fails."""
        command = [*prefix, "bash", "-euo", "pipefail", "-c", f"cd {self.run_directory}\n{script}"]
        options = {"env": self.environment, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
        result = subprocess.run(command, input=stdin_text, check=False, **options)
        if result.returncode:
            raise ServerFailed(f"{script}\n{result.stdout[-2_000:]}{result.stderr[-2_000:]}")
        return result.stdout


def retry(run: Callable[..., str], *arguments: str) -> None:
    """Call a function that runs a script, until that succeeds."""
    errors = []

    def succeeds() -> bool:
        try:
            run(*arguments)
        except ServerFailed as error:
            errors.append(error)
            return False
        return True

    if not wait_until(succeeds, TIMEOUT_S / 2, 3.0):
        raise errors[-1]


class Machine:
    """A machine with its own processes, network, /etc, /run and /var. Its disk is kept as a cache of images."""

    def __init__(self, lab: Lab, number: int, name: str, address: str, services: str) -> None:
        self.name, self.address = name, address
        self._lab, self._number = lab, number
        self.disk = lab.directory / "disks" / name
        self.disk.mkdir(parents=True, exist_ok=True)
        (self.disk / "services").write_text(services)
        self._process: subprocess.Popen[bytes] | None = None
        lab.stack.callback(self.cut_power)

    def _list_cgroups(self) -> Iterator[Path]:
        """Yield the machine's group in each hierarchy, below that of this process."""
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controller, parent = line.split(":", 2)
            if controller:
                yield Path(
                    f"{_CGROUP_ROOT}/{controller.removeprefix('name=')}{parent}/sipherd{os.getpid()}-{self.name}"
                )

    def set_address(self, address: str) -> None:
        """Give the machine's interface only this address."""
        self.address = address
        for command in ("address flush dev eth0", f"address add {address}/24 dev eth0", "link set eth0 up"):
            self._lab.network.run_ip_command(self._number, *command.split())
        self._lab.network.run_ip_command(self._number, "route", "replace", "default", "via", ROUTER_IP)

    def boot(self) -> None:
        """Start the machine, and wait until it has started its services."""
        self.set_address(self.address)
        (marker := self.disk / "booted").unlink(missing_ok=True)
        for group in self._list_cgroups():
            group.mkdir()
            for file in group.glob("cpuset.[cm][pe][um]s"):  # an empty set of CPUs or memory nodes admits no process
                file.write_text((group.parent / file.name).read_text())
        join = "".join(f"echo $$ >{group}/cgroup.procs; " for group in self._list_cgroups())
        namespace = f"--net=/run/netns/{self._lab.network.namespace_name(self._number)}"
        isolate = f"nsenter {namespace} unshare --cgroup --ipc --mount --pid --uts --mount-proc --kill-child"
        boot = f"{Path(__file__).with_name('boot')} {self.name} {self.disk}"
        self._process = self._lab.start(self.name, ["sh", "-ec", f"{join}exec {isolate} {boot}"])
        if not wait_until(lambda: marker.exists() or self._process.poll(), TIMEOUT_S, 0.2) or not marker.exists():
            raise ServerFailed(f"{self.name} does not boot: see {self._lab.run_directory}/{self.name}.log")

    def run(self, script: str, stdin_text: str = "") -> str:
        """Run a shell script on the machine, and return its output."""
        (first_process,) = child_pids(self._process.pid)
        return self._lab.run(script, stdin_text, ("nsenter", f"--target={first_process}", "--all"))

    def has_address(self, address: str) -> bool:
        return f" {address}/" in self.run("ip -o address")

    def cut_power(self) -> None:
        """Unplug the machine and kill its processes."""
        if self._process is not None:
            self._lab.network.run_ip_command(self._number, "link", "set", "eth0", "down")
            self._process.kill()
            self._process.wait()
            self._process = None
        wait_until(self._remove_cgroups, 60, 0.2)

    def _remove_cgroups(self) -> bool:
        """Return False if a group still has processes."""
        for group in self._list_cgroups():
            for directory, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    os.rmdir(directory)
        return not any(group.exists() for group in self._list_cgroups())
