"""The nodes of a layout on simulated hosts, where keepalived or Pacemaker moves the virtual IP; and their faults."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.databases.redis_server import RedisServer
from loadtests.machine.hosts import SimulatedHost
from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE
from loadtests.nodes import keepalived, pacemaker
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.layouts.definitions import Layout, format_toml, merge_settings
from loadtests.reliability.layouts.deployment import PHONE_IPS, START_TIMEOUT_S, Deployment, Sleep, expect
from loadtests.reliability.layouts.faults import Fault, survives_blackout, survives_failover
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.layouts.processes import ProcessDeployment
from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import DOMAIN
from loadtests.reliability.ledger.cdr_audit import Cdr

MANAGERS: Final = ("keepalived", "pacemaker")
_BINARY: Final = Path(sys.executable).parent / "sipherd"
_PROBE_INTERVAL_S: Final = 0.02
_FENCING_POLL_INTERVAL_S: Final = 0.1
_MAX_STEADY_GAP_S: Final = 0.3
_STEADY_S: Final = 3.0  # an outage is over after this long without a gap
_SPLIT_BRAIN_S: Final = 10.0


class OutageProbe:
    """A phone that sends OPTIONS all the time, and measures the longest time without a 200."""

    def __init__(self, phone: Party) -> None:
        self._phone, self._scheduler = phone, phone.scheduler
        self.reset()
        self._send()

    def reset(self) -> None:
        """Begin a new measurement."""
        self._longest_gap_s = 0.0
        self._response_at = self._steady_since = self._scheduler.now

    @property
    def outage_s(self) -> float:
        return max(self._longest_gap_s, self._scheduler.now - self._response_at)

    @property
    def is_steady(self) -> bool:
        return self._response_at - self._steady_since > _STEADY_S

    def _send(self) -> None:
        self._phone.send_request(self._phone.new_leg("probe", f"sip:{DOMAIN}"), "OPTIONS", self._on_response)
        self._phone.last_request("OPTIONS").is_retransmitting = False
        self._scheduler.call_later(_PROBE_INTERVAL_S, self._send)

    def _on_response(self, status: int, _: ReceivedSipMessage | None) -> None:
        if status == 200:
            if self._scheduler.now - self._response_at > _MAX_STEADY_GAP_S:
                self._steady_since = self._scheduler.now
            self._longest_gap_s, self._response_at = self.outage_s, self._scheduler.now


class HostDeployment(ProcessDeployment):
    """Real nodes under `options.manager`. It is good for one fault, because hosts that have failed stay down."""

    _prefix_length = 24  # as that of the virtual IP

    def __init__(self, layout: Layout, directory: Path, stack: ExitStack, options: argparse.Namespace) -> None:
        super().__init__(layout, directory, stack, options)
        self.probes: list[OutageProbe] = []  # by place
        self.hosts: dict[int, SimulatedHost] = {}
        self._uses_pacemaker, self._healthy_nodes = options.manager == "pacemaker", set[int]()
        services = pacemaker.BOOT_SCRIPT if self._uses_pacemaker else keepalived.build_boot_script(_BINARY)
        for number, node in self.nodes.items():
            self.hosts[number] = SimulatedHost(self.network, number, node.directory, services)
            stack.callback(self.hosts[number].cut_power)
            text = keepalived.build_keepalived_config(layout.sip_ip_of(number), router=layout.place_of(number) + 1)
            (node.directory / "keepalived.conf").write_text(text)
            (node.directory / "crm").write_text(pacemaker.build_resources(_BINARY, layout.is_cold))
            (node.directory / "etc/corosync").mkdir(parents=True)
            (node.directory / "etc/corosync/corosync.conf").write_text(pacemaker.build_corosync_config(options.token))
        if options.witness and not layout.is_cold:
            self._add_witness(stack)

    def _add_witness(self, stack: ExitStack) -> None:
        witness = RedisServer(self.directory / "witness", "--bind", "127.0.0.1", PHONES_IP, "--appendonly", "no")
        witness.start()
        stack.callback(witness.stop)
        url = witness.database_url().replace("127.0.0.1", PHONES_IP)
        for node in self.nodes.values():
            settings = merge_settings(tomllib.loads(node.config_path.read_text()), {"cluster": {"witness": url}})
            node.config_path.write_text(format_toml(settings))

    def route(self, place: int, node: int) -> None:
        self._ip(PHONES_NAMESPACE, f"route replace {self.layout.sip_ips[place]} dev br0")

    async def start_all(self, nodes: object) -> None:
        self._fence_on_request()
        await self.run_in_thread("the hosts to serve", self._boot_hosts, 3 * START_TIMEOUT_S)
        await Sleep(2)
        self.serving[:] = [holders[0] for holders in await self.run_in_thread("the addresses", self._find_holders)]
        self._healthy_nodes = set(self.serving if self.layout.is_cold else self.hosts)

    def _fence_on_request(self) -> None:
        """Act as the power switch of Pacemaker's fence agent."""
        for number, node in self.nodes.items():
            if (request := node.directory / pacemaker.FENCING_REQUEST_FILE).exists():
                for peer in set(self.layout.site_of(number)) - {number}:
                    self.power_off(peer)
                request.unlink()
        self.scheduler.call_later(_FENCING_POLL_INTERVAL_S, self._fence_on_request)

    def _boot_hosts(self) -> None:
        def is_up() -> bool:
            holders = self._find_holders()
            nodes = holders[0] if self.layout.is_cold else self.hosts
            return all(len(x) == 1 for x in holders) and all(self.run(x, "health") == "serving" for x in nodes)

        for host in self.hosts.values():
            host.start()
        if self._uses_pacemaker:
            wait_until(lambda: "Online: [ node1 node2 ]" in self.hosts[1].run("crm_mon", "-1"), START_TIMEOUT_S, 0.5)
            self.hosts[1].run("crm", "-F", "configure", "load", "replace", "/run/sipherd/crm", raise_on_failure=True)
        if not wait_until(is_up, START_TIMEOUT_S, 1.0):
            raise ServerFailed(f"the hosts do not serve: {[self.run(node, 'health') for node in self.hosts]}")

    def _find_holders(self) -> list[list[int]]:
        """Return the running nodes that have each place's virtual IP. In a split brain, the first gets the traffic."""
        hosts = {node: host for node, host in self.hosts.items() if host.process and host.process.poll() is None}
        addresses = {node: host.run("ip", "-4", "-o", "addr") for node, host in hosts.items()}
        macs = {node: host.run("ip", "-br", "link", "show", "eth0").split()[2] for node, host in hosts.items()}

        def list_holders(ip: str) -> list[int]:
            command = self.network.command_in_namespace(PHONES_NAMESPACE, ["ip", "neighbour", "show", ip])
            arp_entry = subprocess.check_output(command, text=True)
            holders = (node for node, text in addresses.items() if f" {ip}/" in text)
            return sorted(holders, key=lambda node: macs[node] not in arp_entry)

        return [*map(list_holders, self.layout.sip_ips)]

    async def find_serving_node(self) -> None:
        """Note which node of the last place has the traffic now. Only that one is expected to be healthy."""
        self._healthy_nodes -= set(self.layout.places[-1])
        self.serving[-1] = (await self.run_in_thread("the addresses", self._find_holders))[-1][0]
        self._healthy_nodes.add(self.serving[-1])

    def run(self, node: int, command: str, *arguments: str) -> str:
        """Return the output of a `sipherd` command on a host."""
        return self.hosts[node].run(str(_BINARY), command, "-c", "/run/sipherd/sipherd.toml", *arguments).strip()

    def signal(self, name: str, *nodes: int) -> None:
        """Send a signal to all processes of the nodes' servers."""
        pids = {node: [str(row["PID"]) for row in self.nodes[node].ctl("ps")["Processes"]] for node in nodes}
        for node in nodes:
            self.hosts[node].run("kill", f"-{name}", *pids[node])

    def power_off(self, node: int) -> None:
        self.hosts[node].cut_power()
        self.relays[node].kill()

    def is_serving(self, node: int) -> bool:
        return node in self._healthy_nodes

    def read_cdrs(self) -> list[Cdr]:
        """Return the CDRs; after a fault, as `sipherd cdr merge` leaves them."""
        cdrs = super().read_cdrs()
        return audit.merge_cdrs(cdrs) if self.probes else cdrs

    async def strike(self, action: Callable[[HostDeployment, int], object], is_site_lost: bool = False) -> None:
        """Apply an action to the last place's active node, and wait until the outage is over."""
        for place in range(len(self.probes), len(self.serving)):
            self.probes.append(OutageProbe(self.add_party("phone", "probe", (PHONE_IPS[place], 9_999), place)))
        for probe in self.probes:
            probe.reset()
        self._healthy_nodes -= set(self.layout.places[-1])
        await self.run_in_thread("the fault", partial(action, self, self.serving[-1]))
        await Sleep(_STEADY_S)
        if not is_site_lost:
            await expect("the outage to end", lambda: self.probes[-1].is_steady, 60)
            await self.find_serving_node()


def _hand_over(deployment: HostDeployment, node: int) -> None:
    command = [str(_BINARY), "ctl", "-c", "/run/sipherd/sipherd.toml", "cluster_hand_over"]
    if deployment.layout.is_cold:
        command = ["crm_resource", "--move", "--resource", "vip", "--node", f"node{3 - node}"]
    deployment.hosts[node].run(*command, raise_on_failure=True)


def _put_on_standby(deployment: HostDeployment, node: int) -> None:
    deployment.hosts[node].run("crm_standby", "-N", f"node{node}", "-v", "on", raise_on_failure=True)


def _kill_both(deployment: HostDeployment, node: int) -> None:
    deployment.signal("KILL", *([node] if deployment.layout.is_cold else deployment.layout.site_of(node)))


def _kill_for_good(deployment: HostDeployment, node: int) -> None:
    path = deployment.nodes[node].config_path
    path.write_text("nonsense\n" + path.read_text())
    deployment.signal("KILL", node)


def _separate(deployment: HostDeployment, node: int, is_isolated: bool = True) -> None:
    for peer in deployment.layout.site_of(node):
        deployment.hosts[peer].set_isolated_from_peers(is_isolated)


async def _heal_split(deployment: HostDeployment) -> None:
    """Reconnect the nodes, so that they write the CDRs that wait for the peer."""
    await deployment.run_in_thread("the repair", partial(_separate, deployment, deployment.serving[-1], False))
    await Sleep(_SPLIT_BRAIN_S)
    await expect("the outage to end", lambda: deployment.probes[-1].is_steady, 60)
    await deployment.find_serving_node()


async def _rejoin(deployment: HostDeployment) -> None:
    await deployment.run_in_thread("the split", partial(_separate, deployment, deployment.serving[-1]))
    await Sleep(_SPLIT_BRAIN_S)
    await deployment.strike(partial(_separate, is_isolated=False))


async def _lose_site(deployment: HostDeployment) -> None:
    await deployment.strike(HostDeployment.power_off)
    await deployment.strike(HostDeployment.power_off, is_site_lost=True)


def _from_steps(
    steps: Callable[[HostDeployment], Awaitable[None]],
    preserves: Callable[[Layout, str, Sequence[int]], bool] = survives_failover,
    repair: Callable[[HostDeployment], Awaitable[None]] = lambda _: Sleep(0),
) -> Fault:
    @asynccontextmanager
    async def inject(deployment: Deployment) -> AsyncIterator[None]:
        assert isinstance(deployment, HostDeployment)
        await steps(deployment)
        yield
        await repair(deployment)

    return Fault(inject, lambda layout, state, places: state != "outage" and preserves(layout, state, places))


def _from_action(action: Callable[[HostDeployment, int], object]) -> Fault:
    return _from_steps(lambda deployment: deployment.strike(action))


HOST_FAULTS: Final = {
    "move": _from_action(_hand_over),
    "standby": _from_action(_put_on_standby),
    "crash": _from_action(lambda deployment, node: deployment.signal("KILL", node)),
    "double crash": _from_action(_kill_both),
    "freeze": _from_action(lambda deployment, node: deployment.signal("STOP", node)),
    "failed restart": _from_action(_kill_for_good),
    "power cut": _from_action(HostDeployment.power_off),
    "split brain": _from_steps(lambda deployment: deployment.strike(_separate), repair=_heal_split),
    "rejoin": _from_steps(_rejoin),
    "blackout": _from_steps(_lose_site, survives_blackout),
}


def select_host_faults(layout: Layout, manager: str | None, wanted: Sequence[str]) -> list[str]:
    """Return those of the wanted faults, including "none", that a layout can have under a manager."""
    has_sites = len(layout.places) > 1
    if not manager or layout.is_anycast or (has_sites if manager == "pacemaker" else layout.is_cold):
        return []
    is_possible = {"standby": manager == "pacemaker", "blackout": has_sites}
    return [name for name in ("none", *HOST_FAULTS) if name in wanted and is_possible.get(name, True)]
