"""Faults of links and voters, which the pair meets under keepalived. Each yields the seconds until its next step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from tests.simulation.nodes.faults import SYNC_S, Faults, Steps
from tests.simulation.nodes.keepalived import start_keepalived
from tests.simulation.nodes.network import Network
from tests.simulation.nodes.service_monitor import MAX_OUTAGE_AFTER_ONE_FAULT_S, ServiceMonitor
from tests.support.cluster.simulated_node import SimulatedNode

MAX_SILENCE_S: Final = 2.5  # after a fault of the active node
_FLAP_S: Final = 2.0

Inject = Callable[[Network, SimulatedNode, float], Iterator[float]]


def _degrade(outgoing: float, incoming: float, is_public_only: bool = False) -> Inject:
    def inject(network: Network, node: SimulatedNode, seconds: float) -> Steps:
        network.set_links(node, outgoing, incoming, is_public_only)
        yield seconds
        network.set_links(node, 1, 1)

    return inject


def _flap(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    for _ in range(1 + int(seconds / _FLAP_S / 2)):
        yield from _degrade(0, 0)(network, node, _FLAP_S)
        yield _FLAP_S


def _freeze(network: Network, node: SimulatedNode, seconds: float) -> Steps:
    node.paused_until, node.is_relay_running = network.scheduler.now + seconds, False
    yield seconds
    node.paused_until, node.is_relay_running = min(node.paused_until, network.scheduler.now), True


def switch_off(**flags: object) -> Inject:
    def inject(network: Network, _node: SimulatedNode, seconds: float) -> Steps:
        before = {name: getattr(network, name) for name in flags}
        vars(network).update(flags)
        yield seconds
        vars(network).update(before)

    return inject


def restart_witness(network: Network, _node: SimulatedNode, seconds: float) -> Steps:
    witness = network.machine.witness
    witness.is_running, witness.keys = False, {}
    yield seconds
    witness.is_running = True


def reboot_switch(network: Network, _node: SimulatedNode, seconds: float) -> Steps:
    for node in network.nodes:
        network.set_links(node, 0, 0)
    yield seconds
    for node in network.random.sample(network.nodes, 2):
        network.set_links(node, 1, 1)
        yield network.random.uniform(0, 0.5)


class LinkFault(NamedTuple):
    """A fault, and what it may cost."""

    inject: Inject
    hits_active_node: bool = False  # otherwise it must harm no call, and must not move the address
    is_outage: bool = False  # no node can serve properly while it lasts
    needs_witness: bool = False


NODE_FAULTS: Final = {
    "unplugged": _degrade(0, 0),
    "deaf": _degrade(1, 0),
    "mute": _degrade(0, 1),
    "lossy": _degrade(0.8, 0.8),
    "private": _degrade(0, 0, is_public_only=True),
    "flapping": _flap,
    "frozen": _freeze,
}
LINK_FAULTS: Final = {
    **{f"standby-{name}": LinkFault(inject) for name, inject in NODE_FAULTS.items()},
    **{f"active-{name}": LinkFault(inject, True, name == "lossy") for name, inject in NODE_FAULTS.items()},
    "no-vrrp": LinkFault(switch_off(is_vrrp_allowed=False)),
    "no-replication": LinkFault(switch_off(is_link_up=False)),
    "firewall": LinkFault(switch_off(is_vrrp_allowed=False, is_link_up=False)),
    "router-silent": LinkFault(switch_off(router_probes=())),
    "all-voters-silent": LinkFault(switch_off(router_probes=(), is_link_up=False, is_witness_reachable=False)),
    "witness-silent": LinkFault(switch_off(is_witness_reachable=False), needs_witness=True),
    "witness-restart": LinkFault(restart_witness, needs_witness=True),
    "partition": LinkFault(switch_off(can_nodes_reach_each_other=False), needs_witness=True),
    "switch-reboot": LinkFault(reboot_switch, hits_active_node=True, is_outage=True),
}


def run_link_fault(fault: LinkFault, faults: Faults) -> Steps:
    """Hand the virtual IP to keepalived, inject a fault, and record what that fault excuses."""
    network, scheduler = faults.network, faults.network.scheduler
    advert_interval_s = network.random.choice((0.15, 0.25))  # a pair that began with 1.1 has the second
    first, second = start_keepalived(network, advert_interval_s).values()
    yield 0.3
    started_at = scheduler.now
    monitor = ServiceMonitor(network)
    if fault.hits_active_node:
        faults.cut_replication(faults.active)
    inject = partial(fault.inject, network, faults.active if fault.hits_active_node else faults.standby)
    yield from inject(network.random.choice((3, 3, 12, 45)) * network.random.uniform(0.8, 1.2))
    if fault.is_outage:
        faults.outages.append((started_at, scheduler.now + MAX_SILENCE_S))
    elif fault.hits_active_node:
        faults.media_recoveries.append((started_at, started_at + MAX_SILENCE_S))
    network.trace("* the fault has ended")
    yield SYNC_S
    yield SYNC_S
    first.is_running = second.is_running = monitor.is_running = False
    faults.problems += monitor.find_outages(MAX_OUTAGE_AFTER_ONE_FAULT_S)
    if not fault.hits_active_node and monitor.idle_times[faults.active]:
        faults.problems.append("the holder has lost the virtual IP")
    if fault.inject is reboot_switch and not faults.active.has_address:
        faults.problems.append("the standby has taken over from a working node")
    faults.active, faults.standby = sorted(network.nodes, key=lambda node: not node.has_address)
    if not faults.active.is_acting or faults.standby.has_address or network.routes != [faults.active]:
        faults.problems.append("the pair has not recovered")
