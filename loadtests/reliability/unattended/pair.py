"""Sets up the two machines by the commands of docs/provider.md, and observes them."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any, Final

from loadtests.machine.booted import BootedMachine
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.audio import Period
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.setup import NODE_IPS
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE, PHONES_IP, SUBSCRIBER_PREFIX, VIRTUAL_IP
from loadtests.reliability.unattended.manual import Package, find_code_block, find_commands

SERVICES: Final = ("sipherd", "sipherd-health", "keepalived", "rtpengine-daemon")
_READY_TIMEOUT_S: Final = 120.0
_REPORT_DELAY_S: Final = 2.5  # a node's report to its peer may be this old
_INTERFACES: Final = "auto lo eth0\niface lo inet loopback\niface eth0 inet static\n  address {}/24\n  gateway {}\n"


class MachinePair:
    """The tutorial's active node and standby. `package` is the one that they have installed."""

    def __init__(self, network: NamespaceNetwork, image: Path, directory: Path, package: Package) -> None:
        # otherwise the bridge takes the address of a port, and changes it when that is unplugged
        network.run_ip_command(PHONES_NAMESPACE, "link", "set", "br0", "address", "02:00:00:00:00:01")
        for address in (f"{ROUTER_IP}/24", PHONES_IP, *GATEWAY_IP_BY_ROLE.values()):
            network.run_ip_command(PHONES_NAMESPACE, "addr", "add", address, "dev", "br0")
        self.package = package
        self.machines: dict[int, BootedMachine] = {}
        # in monotonic time: when replication was cut, when calls may be silent, and when they may fail
        self.power_cut_times: list[float] = []
        self.silent_periods: list[Period] = []
        self.outages: list[Period] = []
        self._network, self._image, self._directory, self._serials = network, image, directory, count(1)
        self._cdr_file_by_machine: dict[BootedMachine, Path] = {}

    @property
    def active(self) -> BootedMachine:
        """The only machine that has the virtual IP."""
        holders = self._find_holders()
        if len(holders) != 1:
            raise ServerFailed(f"{len(holders)} machines have the virtual IP")
        return holders[0]

    @property
    def standby(self) -> BootedMachine:
        return self.machines[3 - self.active.node]

    def _find_holders(self) -> list[BootedMachine]:
        return [machine for machine in self.machines.values() if machine.has_address(VIRTUAL_IP)]

    def add_machine(self, node: int) -> BootedMachine:
        """Boot an empty machine with a node's address, and copy the package to it."""
        files = {"etc/network/interfaces": _INTERFACES.format(NODE_IPS[node], ROUTER_IP)}
        directory = self._directory / f"machine{next(self._serials)}"
        machine = self.machines[node] = BootedMachine(self._network, node, self._image, directory, files)
        self._cdr_file_by_machine[machine] = directory / "cdr.jsonl"
        machine.boot()
        machine.run("systemctl is-system-running --wait", check=False)
        shutil.copy(self.package.file, machine.root / "root/sipherd_package.deb")
        return machine

    def follow_manual(self, machine: BootedMachine, page: str, heading: str) -> None:
        """Run the commands of a section of the manual. The package is already built."""
        for command in find_commands(self.package.read_page(page), heading):
            if command.startswith("cd "):
                machine.working_directory = command.removeprefix("cd ")
            else:
                machine.run("mkdir dist; cp sipherd_*.deb dist" if command == "./package" else command)

    def follow_tutorial(self) -> None:
        """Set up both machines."""
        page, first, second = self.package.read_page("provider.md"), self.add_machine(1), self.add_machine(2)
        second.run("rm sipherd_*.deb")  # the tutorial copies it
        self.follow_manual(first, "provider.md", "Install")
        first.run("cat >sipherd.toml", find_code_block(page, "toml"))
        if "[service]" not in page:  # release 1.4 installs a policy
            self.follow_manual(first, "provider.md", "Configure")
        self.follow_manual(first, "provider.md", "Start")
        self.follow_manual(first, "provider.md", "Form the cluster")
        self.follow_manual(second, "provider.md", "Install the standby")
        self.follow_manual(second, "provider.md", "Check the pair")

    def add_users(self, users: int) -> None:
        """Add `users` subscribers to a new pair, and wait until it is ready."""
        rows = "".join(f"{SUBSCRIBER_PREFIX}{serial:05},{DOMAIN},{PASSWORD}\n" for serial in range(1, users + 1))
        self.wait_until_ready()
        self.active.run("runuser -u sipherd -- sipherd db import -", f"username,domain,password\n{rows}")
        self.wait_until_ready()
        for machine in self.machines.values():
            machine.run("sync --file-system /")  # the operator's own edits are older than the first power cut

    def find_problems(self) -> list[str]:
        """Return why the pair is not ready for a failover, according to both nodes and their systemd."""
        problems = [] if len(self._find_holders()) == 1 else ["the virtual IP is not on exactly one machine"]
        for machine in self.machines.values():
            states = machine.run(f"systemctl is-active {' '.join(SERVICES)}", check=False).split()
            if set(states) != {"active"}:
                return [*problems, f"on {machine.name}, {dict(zip(SERVICES, states, strict=False))}"]
            problems += run_ctl(machine, "cluster_status").get("Failover", {}).get("problems", ["no cluster status"])
        return problems

    def wait_until_ready(self) -> None:
        """Wait until a failover would succeed; raise ServerFailed if that needs an operator."""
        time.sleep(_REPORT_DELAY_S)
        if not wait_until(lambda: not self.find_problems(), _READY_TIMEOUT_S, 1.0):
            raise ServerFailed(f"the pair does not become ready: {self.find_problems()}")

    def allow_silence(self, seconds: float, may_calls_fail: bool = False) -> None:
        """Let the audit accept silence from now on, and optionally the failure of calls that are up meanwhile."""
        self.silent_periods.append((time.monotonic(), time.monotonic() + seconds))
        self.outages += self.silent_periods[-1:] * may_calls_fail

    @contextmanager
    def expect_no_failover(self) -> Iterator[None]:
        """Raise ServerFailed if the standby's keepalived takes the virtual IP before the pair is ready again."""
        node, since = self.standby.node, time.time()
        yield
        self.wait_until_ready()
        standby = self.machines[node]
        if "Entering MASTER" in standby.run(f"journalctl --unit=keepalived --since=@{since:.3f} --output=cat"):
            raise ServerFailed(f"{standby.name} has taken the virtual IP without need")

    def collect_cdr_files(self) -> list[Path]:
        """Copy the CDRs of the running machines, and return the copies for all machines that have existed."""
        for machine in self.machines.values():
            if (file := machine.root / "var/lib/sipherd/cdr.jsonl").exists():
                shutil.copy(file, self._cdr_file_by_machine[machine])
        return [*self._cdr_file_by_machine.values()]

    def close(self) -> None:
        """Switch all machines off."""
        for machine in self.machines.values():
            machine.cut_power()


def run_ctl(machine: BootedMachine, words: str) -> Any:
    """Return the result of `sipherd ctl`; an empty dict if it fails."""
    return json.loads(machine.run(f"sipherd ctl {words} 2>/dev/null || echo {{}}"))
