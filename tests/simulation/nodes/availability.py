"""The lease's three rules on ordinary networks: at most one node acts, some node serves, and the address stays.

    PYTHONHASHSEED=0 python -m tests.simulation.nodes.availability 0-1999 [--trace]
    PYTHONHASHSEED=0 python -m tests.simulation.nodes.availability --pairs

A seed chooses a network, a witness, and one to three faults that overlap. `--pairs` runs each single fault on each
network instead, with the witnesses in turn. There are no calls; a phone sends a keepalive twice a second.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import sys
import tempfile
from bisect import bisect_left
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.simulation.nodes.__main__ import TMPFS_DIR
from tests.simulation.nodes.faults import Steps
from tests.simulation.nodes.keepalived import start_keepalived
from tests.simulation.nodes.link_faults import NODE_FAULTS, Inject, reboot_switch, restart_witness, switch_off
from tests.simulation.nodes.network import Network
from tests.simulation.nodes.service_monitor import (
    MAX_OUTAGE_AFTER_ANY_FAULTS_S,
    MAX_OUTAGE_AFTER_ONE_FAULT_S,
    ServiceMonitor,
)
from tests.simulation.nodes.simulation import Scenario, Simulation
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import SimulatedNode

_MAX_ARP_PACKETS_PER_S: Final = 15  # the default limit of dynamic ARP inspection
_WARM_UP_S: Final = 4.0
_RECOVERY_S: Final = 4.0

NETWORKS: Final[dict[str, dict[str, Any]]] = {
    "plain": {},
    "rejecting-router": {"router_interval_s": 1.0},
    "rejecting-router-alone": {"router_interval_s": 1.0, "do_gateways_respond": False},
    "busy-router": {"router_interval_s": 3.5},  # other packets use up most of its rate limit
    "arp-only-router": {"router_probes": ("ARP",)},
    "office-network": {"has_office_network": True},
}
WITNESS_DELAYS_S: Final = {"none": None, "fast": 0.001, "slow": 0.3, "too-slow": 0.7}


def _power_off(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    node.kill()
    yield seconds
    if node.tables is None:
        node.start()


def _close_firewall(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    network.close_host_firewall(node)
    yield seconds
    network.set_links(node, 1, 1)


def _lose_rack(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    """Cut the power of a node and of the VRRP master. Its backup accepts no packets for the router's address."""
    probes = network.router_probes
    node.kill()
    network.is_router_up = False
    yield 3.0
    network.is_router_up = True
    network.router_probes = ("ARP",)
    yield seconds
    network.router_probes = probes
    if node.tables is None:
        node.start()


def _lose_hypervisor(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    """Cut the power of a node and of the witness."""
    network.is_witness_reachable = False
    yield from _power_off(network, node, seconds)
    network.is_witness_reachable = True


def _unplug_until_trial(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    """Disconnect a standby until so long after it has taken the virtual IP to try it."""
    yield 3.0  # so that the holder's periodic gratuitous ARP does not follow at once
    network.set_links(node, 0, 0)
    while not node.has_address:
        yield 0.005
    yield seconds
    network.set_links(node, 1, 1)


class Fault(NamedTuple):
    """A fault, and the node that suffers it: "active", "standby", or "" if nothing is wrong with either."""

    inject: Inject
    node: str = ""
    is_single: bool = True  # otherwise two machines fail
    stops_holder: bool = False  # although it is not the one that suffers the fault


_NODE_FAULTS: Final = {**NODE_FAULTS, "power": _power_off, "firewall": _close_firewall}
FAULTS: Final = {
    "none": Fault(switch_off()),
    **{
        f"{node}-{name}": Fault(inject, node) for node in ("active", "standby") for name, inject in _NODE_FAULTS.items()
    },
    "active-rack": Fault(_lose_rack, "active", is_single=False),
    "standby-rack": Fault(_lose_rack, "standby", is_single=False, stops_holder=True),
    "active-hypervisor": Fault(_lose_hypervisor, "active"),
    "standby-hypervisor": Fault(_lose_hypervisor, "standby"),
    "no-vrrp": Fault(switch_off(is_vrrp_allowed=False)),
    "no-cluster-link": Fault(switch_off(is_link_up=False)),  # also a reboot of the office network's switch
    "neither": Fault(switch_off(is_vrrp_allowed=False, is_link_up=False)),
    "split": Fault(switch_off(can_nodes_reach_each_other=False)),
    "router-down": Fault(switch_off(is_router_up=False)),
    "router-silent": Fault(switch_off(router_probes=())),
    "witness-silent": Fault(switch_off(is_witness_reachable=False)),
    "witness-restart": Fault(restart_witness),
    "switch-reboot": Fault(reboot_switch, stops_holder=True),
}
_REPAIR: Final = "standby-repaired-in-trial"  # no seed chooses it
_ALL_FAULTS: Final = FAULTS | {_REPAIR: Fault(_unplug_until_trial, "standby")}


class Trial(NamedTuple):
    """One run."""

    seed: int
    network: str
    witness: str
    faults: tuple[str, ...]
    seconds: float = 0.0  # of each fault; 0 for a random time

    @classmethod
    def from_seed(cls, seed: int) -> Trial:
        rng = random.Random(seed)
        faults = rng.sample([*FAULTS], rng.choice((1, 2, 2, 3)))
        return cls(seed, rng.choice([*NETWORKS]), rng.choice([*WITNESS_DELAYS_S]), tuple(faults))

    @property
    def is_single_fault(self) -> bool:
        return len(self.faults) == 1 and _ALL_FAULTS[self.faults[0]].is_single

    @property
    def promises_one_actor(self) -> bool:
        """False where a node has no means to tell a fault from its peer's failure (docs/ha-failover.md)."""
        has_witness = self.witness in ("fast", "slow")
        if self.faults == ("split",):
            return has_witness
        return self.is_single_fault


def _start_fault(network: Network, steps: Iterator[float], running: set[Iterator[float]]) -> None:
    if (seconds := next(steps, None)) is None:
        running.discard(steps)
    else:
        network.scheduler.call_later(seconds, _start_fault, network, steps, running)


def _inject_faults(trial: Trial, simulation: Simulation) -> None:
    """Start the faults at the same time or within seconds, and wait until they have ended."""
    network, scheduler, running = simulation.network, simulation.network.scheduler, set[Iterator[float]]()
    normal = {name: value for name, value in vars(network).items() if isinstance(value, bool | tuple)}
    for name in trial.faults:
        node = simulation.faults.active if _ALL_FAULTS[name].node == "active" else simulation.faults.standby
        seconds = network.random.choice((2, 7) if trial.is_single_fault else (2, 7, 19))
        steps = _ALL_FAULTS[name].inject(network, node, trial.seconds or seconds * network.random.uniform(0.9, 1.2))
        running.add(steps)
        delay_s = network.random.choice((0, network.random.uniform(0, 4))) if len(trial.faults) > 1 else 0
        scheduler.call_later(delay_s, network.trace, f"* fault: {name}")
        scheduler.call_later(delay_s, _start_fault, network, steps, running)
    while running:
        scheduler.run_until(scheduler.now + 0.1)
    vars(network).update(normal)  # a fault restores what it has found, which may be another fault
    network.trace("* the faults have ended")


def _judge(trial: Trial, simulation: Simulation, monitor: ServiceMonitor) -> Iterator[str]:
    network, holder = simulation.network, simulation.faults.active
    limit_s = MAX_OUTAGE_AFTER_ONE_FAULT_S if trial.is_single_fault else MAX_OUTAGE_AFTER_ANY_FAULTS_S
    yield from monitor.find_outages(limit_s)
    if monitor.overlaps and trial.promises_one_actor:
        yield f"two nodes act from {monitor.overlaps[0]:.2f} to {monitor.overlaps[-1]:.2f} s"
    faults = [_ALL_FAULTS[name] for name in trial.faults]
    is_holder_healthy = not any(fault.node == "active" or fault.stops_holder for fault in faults)
    if is_holder_healthy and trial.promises_one_actor and (times := monitor.idle_times[holder]):
        yield f"the holder has lost the address at {times[0]:.2f} s"
    if sum(node.has_address for node in network.nodes) != 1 or not monitor.is_served:
        yield "the pair has not recovered"
    for number, times in network.arp_times.items():
        most = max(bisect_left(times, time + 1) - index for index, time in enumerate(times))
        if most > _MAX_ARP_PACKETS_PER_S:
            yield f"node {number} has sent {most} ARP packets in a second"
    yield from (error for node in network.nodes for error in node.errors)


def run_trial(trial: Trial, machine: Machine, directory: Path, is_tracing: bool) -> tuple[list[str], float]:
    """Return the violations of the rules, and the longest time in which a reachable node did not serve."""
    delay_s = WITNESS_DELAYS_S[trial.witness]
    scenario = Scenario(trial.seed, (), False, 1, has_witness=delay_s is not None, router_probes=("TCP", "ARP"))
    simulation = Simulation(scenario, machine, directory, is_tracing)
    network, scheduler = simulation.network, simulation.network.scheduler
    vars(network).update(NETWORKS[trial.network], witness_delay_s=delay_s or 0.0)
    for node in network.nodes:
        node.start()
    scheduler.run_until(1.0)
    start_keepalived(network, 0.15)
    network.send_keepalives()
    monitor = ServiceMonitor(network)
    scheduler.run_until(_WARM_UP_S + network.random.random())
    _inject_faults(trial, simulation)
    scheduler.run_until(scheduler.now + _RECOVERY_S)
    while not monitor.is_served and not any(monitor.find_outages(MAX_OUTAGE_AFTER_ANY_FAULTS_S)):
        scheduler.run_until(scheduler.now + _RECOVERY_S)
    problems = [*_judge(trial, simulation, monitor)]
    for node in network.nodes:
        node.kill()
    for _, line, _ in network.lines or ():
        print(line)
    return problems, monitor.longest_outage_s


def _list_pairs() -> list[Trial]:
    witnesses = [*WITNESS_DELAYS_S]
    pairs = product(enumerate(FAULTS), enumerate(NETWORKS))
    return [
        Trial(10 * row + column, network, witnesses[(row + column) % len(witnesses)], (fault,))
        for (row, fault), (column, network) in pairs
    ]


def _list_repairs() -> list[Trial]:
    """Return the runs in which a standby is reconnected around the last gratuitous ARP of its trial."""
    return [Trial(each, "plain", "none", (_REPAIR,), each / 100) for each in range(90, 140, 2)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", nargs="*", help="a number or FIRST-LAST")
    parser.add_argument("--pairs", action="store_true", help="each fault on each network")
    parser.add_argument("--repairs", action="store_true", help="reconnect a standby while it tries the virtual IP")
    parser.add_argument(
        "--only", action="append", default=[], help="only the trials whose description contains this text"
    )
    parser.add_argument("--trace", action="store_true", help="print the logs")
    options, machine = parser.parse_args(), Machine()
    bounds = [[int(number) for number in text.split("-")] for text in options.seeds]
    trials = [Trial.from_seed(seed) for each in bounds for seed in range(each[0], each[-1] + 1)]
    trials += _list_pairs() if options.pairs else []
    trials += _list_repairs() if options.repairs else []
    trials = [trial for trial in trials if all(text in str(trial) for text in options.only)]
    failed_count, longest_s = 0, {"single_fault": 0.0, "several_faults": 0.0}
    gc.freeze()
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None) as directory, machine.installed():
        for trial in trials:
            problems, outage_s = run_trial(trial, machine, Path(directory), options.trace)
            for problem in problems:
                print(f"{trial}: {problem}", flush=True)
            failed_count += bool(problems)
            kind = "single_fault" if trial.is_single_fault else "several_faults"
            longest_s[kind] = max(longest_s[kind], round(outage_s, 2))
    print(json.dumps({"trials": len(trials), "failed": failed_count, "longest_outage_s": longest_s}))
    return int(bool(failed_count))


if __name__ == "__main__":
    sys.exit(main())
