"""Cluster fault scenarios. Each fault lasts a few seconds and ends when its function returns."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from loadtests.machine.lossy_links import PERFECT_LINK_QUALITY, TOTAL_LOSS_LINK_QUALITY, LinkQuality, LossyNodeLinks
from loadtests.nodes.fault_nodes import FaultInjectionNode

FaultInjectionFunction = Callable[[LossyNodeLinks, list[FaultInjectionNode], float], None]
_CLOCK_SKEW_MS: Final = 300_000
_WORKER_REPLACEMENT_WAIT_S: Final = 13.0  # hang_seconds plus a margin
_KILL_INTERVAL_S: Final = 0.7


@dataclass(frozen=True)
class ClusterFaultScenario:
    """A fault and the cluster setup in which it is injected."""

    name: str
    node_count: int
    description: str
    inject_fault: FaultInjectionFunction
    phones_use_any_node: bool = True  # phones use any node; if False, each sticks to one node
    extra_cluster_toml: str = ""  # extra [cluster] settings
    # phones stop sending permanently before the fault ends
    phones_stop_before_fault_ends: bool = False


def _make_packet_loss_fault(loss_fraction: float, delay_ms: float = 0.0) -> FaultInjectionFunction:
    """Return a fault in which all links lose this fraction of their packets."""

    def fault(links: LossyNodeLinks, _nodes: list[FaultInjectionNode], seconds: float) -> None:
        links.set_quality_of_all_links(LinkQuality(loss_fraction, delay_ms))
        time.sleep(seconds)
        links.set_quality_of_all_links(PERFECT_LINK_QUALITY)

    return fault


def _cut_link_one_way(links: LossyNodeLinks, _nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Drop all packets from node 1 to node 2, but not the other way."""
    links.set_one_way_quality(1, 2, TOTAL_LOSS_LINK_QUALITY)
    time.sleep(seconds)
    links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


def _partition_first_node(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Partition node 1 from all other nodes."""
    for node in nodes[1:]:
        links.set_quality_between_nodes(1, node.node_number, TOTAL_LOSS_LINK_QUALITY)
    time.sleep(seconds)
    links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


def _cut_direct_link(links: LossyNodeLinks, _nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Cut the link between nodes 1 and 2, so that they can only communicate via node 3."""
    links.set_quality_between_nodes(1, 2, TOTAL_LOSS_LINK_QUALITY)
    time.sleep(seconds)
    links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


def _flap_first_node_links(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Repeatedly partition and reconnect node 1."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        _partition_first_node(links, nodes, 1.0)
        time.sleep(0.6)


def _freeze_last_node(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Freeze all processes of the last node with SIGSTOP."""
    nodes[-1].suspend_all_processes()
    time.sleep(seconds)
    nodes[-1].resume_all_processes()


def _freeze_clusterer(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Freeze the last node's cluster replication process with SIGSTOP. The supervisor replaces the
    process if it hangs too long.
    """
    pid = nodes[-1].pids_by_role()["clusterer"][0]
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def _freeze_worker(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Freeze a worker of the last node with SIGSTOP until it is replaced."""
    pid = nodes[-1].pids_by_role()["udp worker"][0]
    os.kill(pid, signal.SIGSTOP)
    time.sleep(max(seconds, _WORKER_REPLACEMENT_WAIT_S))


def _make_repeated_kill_fault(process_role: str) -> FaultInjectionFunction:
    """Return a function that injects this fault: on every node, the processes with the role
    `process_role` are killed repeatedly. Meanwhile the links between the nodes lose packets.
    """

    def fault(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
        rng = random.Random(process_role)
        links.set_quality_of_all_links(LinkQuality(0.05))
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for node in nodes:
                pids = node.pids_by_role().get(process_role, [])
                assert pids or node.process is None, f"node {node.node_number} has no {process_role}"
                with suppress(ProcessLookupError):
                    os.kill(rng.choice(pids), signal.SIGKILL)
                time.sleep(_KILL_INTERVAL_S)
        links.set_quality_of_all_links(PERFECT_LINK_QUALITY)

    return fault


def _kill_and_restart_supervisor(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Kill a supervisor and its children with SIGKILL, then restart the node."""
    links.set_quality_of_all_links(LinkQuality(0.05))
    os.kill(nodes[0].pid, signal.SIGKILL)
    nodes[0].kill_all_processes()
    time.sleep(seconds / 2)
    nodes[0].start(30.0)
    links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


def _kill_nodes_in_turn(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Kill each node in turn with SIGKILL and restart it with its tables intact."""
    for node in nodes:
        node.kill_all_processes()
        time.sleep(seconds / 4)
        node.start(30.0)
        time.sleep(1.0)


def _restart_node_with_empty_state(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Kill the last node with SIGKILL, delete its shared-memory tables and restart it. The node
    must then get all replicated data from its peers.
    """
    time.sleep(1.0)  # let it replicate what only this node has
    nodes[-1].kill_all_processes()
    time.sleep(seconds / 2)
    nodes[-1].delete_tables()
    nodes[-1].start(30.0)


def _make_clock_jump_fault(shift_ms: int) -> FaultInjectionFunction:
    """Return a fault that shifts the last node's clock and then corrects it."""

    def fault(_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
        nodes[-1].shift_clock(shift_ms)
        time.sleep(seconds)
        nodes[-1].shift_clock(0)

    return fault


def _make_clock_skew_fault(shift_ms: int) -> FaultInjectionFunction:
    """Return a fault injection function that shifts the last node's clock by `shift_ms` and then
    cuts node 1 off from the others. The clock is not set back afterwards.
    """

    def fault(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
        nodes[-1].shift_clock(shift_ms)
        _partition_first_node(links, nodes, seconds)

    return fault


def _inject_mixed_faults(links: LossyNodeLinks, nodes: list[FaultInjectionNode], seconds: float) -> None:
    """Inject a random mix of packet loss, link cuts, kills and frozen nodes."""
    rng = random.Random(int(seconds))
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        links.set_quality_of_all_links(LinkQuality(rng.choice((0.0, 0.1, 0.3)), rng.choice((0.0, 20.0))))
        first, second = rng.sample([node.node_number for node in nodes], 2)
        links.set_one_way_quality(first, second, TOTAL_LOSS_LINK_QUALITY)
        node = rng.choice(nodes)
        kind = rng.choice(("clusterer", "udp worker", "frozen"))
        if kind == "frozen":
            _freeze_last_node(links, [node], 1.5)
        else:
            for pid in node.pids_by_role().get(kind, []):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        time.sleep(1.0)
    links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


_PROCESS_ROLES_TO_KILL: Final = ("udp worker", "clusterer", "timekeeper", "control")
_ALLOW_LARGE_CLOCK_SKEW_TOML: Final = "max_clock_lead_seconds = 600"
_ALL_SCENARIOS: Final = (
    ClusterFaultScenario("loss-10", 2, "links lose a tenth of their packets", _make_packet_loss_fault(0.1)),
    ClusterFaultScenario(
        "loss-30", 2, "links lose 30 % of their packets and delay the rest", _make_packet_loss_fault(0.3, 10)
    ),
    ClusterFaultScenario("loss-20-of-3", 3, "links lose a fifth of their packets", _make_packet_loss_fault(0.2, 5)),
    ClusterFaultScenario("one-way", 2, "packets from node 1 to node 2 are lost", _cut_link_one_way),
    ClusterFaultScenario("one-way-of-3", 3, "packets from node 1 to node 2 are lost", _cut_link_one_way),
    ClusterFaultScenario("partition", 2, "the link is cut; both nodes keep serving", _partition_first_node),
    ClusterFaultScenario("partition-of-3", 3, "node 1 is cut off from the others", _partition_first_node),
    ClusterFaultScenario("broken-link", 3, "nodes 1 and 2 reach each other via node 3", _cut_direct_link),
    ClusterFaultScenario("flapping", 2, "the link flaps", _flap_first_node_links),
    ClusterFaultScenario("frozen", 2, "SIGSTOP of a whole node", _freeze_last_node),
    ClusterFaultScenario(
        "frozen-last-words",
        2,
        "SIGSTOP of a whole node, with no traffic afterwards",
        _freeze_last_node,
        phones_stop_before_fault_ends=True,
    ),
    ClusterFaultScenario(
        "partition-last-words",
        2,
        "the link is cut, with no traffic afterwards",
        _partition_first_node,
        phones_stop_before_fault_ends=True,
    ),
    ClusterFaultScenario("frozen-of-3", 3, "SIGSTOP of a whole node", _freeze_last_node),
    ClusterFaultScenario("frozen-clusterer", 2, "SIGSTOP of a clusterer alone", _freeze_clusterer),
    ClusterFaultScenario("frozen-worker", 2, "SIGSTOP of a worker", _freeze_worker, phones_stop_before_fault_ends=True),
    *(
        ClusterFaultScenario(
            f"kill-{kind.replace(' ', '-')}", 2, f"kill -9 of each {kind}", _make_repeated_kill_fault(kind)
        )
        for kind in _PROCESS_ROLES_TO_KILL
    ),
    ClusterFaultScenario("kill-supervisor", 2, "kill -9 of a supervisor", _kill_and_restart_supervisor),
    ClusterFaultScenario("kill-nodes", 2, "kill -9 of each whole node in turn", _kill_nodes_in_turn),
    ClusterFaultScenario("kill-nodes-of-3", 3, "kill -9 of each whole node in turn", _kill_nodes_in_turn),
    ClusterFaultScenario("emptied-node", 2, "a node and its tables are lost", _restart_node_with_empty_state),
    ClusterFaultScenario(
        "clock-ahead", 2, "a clock 300 s ahead, then corrected", _make_clock_jump_fault(_CLOCK_SKEW_MS), False
    ),
    ClusterFaultScenario(
        "clock-behind", 2, "a clock 300 s behind, then corrected", _make_clock_jump_fault(-_CLOCK_SKEW_MS), False
    ),
    ClusterFaultScenario(
        "skew-ahead",
        2,
        "300 s ahead permanently, 600 s allowed, and a partition",
        _make_clock_skew_fault(_CLOCK_SKEW_MS),
        False,
        _ALLOW_LARGE_CLOCK_SKEW_TOML,
    ),
    ClusterFaultScenario(
        "skew-behind",
        2,
        "300 s behind permanently, 600 s allowed, and a partition",
        _make_clock_skew_fault(-_CLOCK_SKEW_MS),
        False,
        _ALLOW_LARGE_CLOCK_SKEW_TOML,
    ),
    ClusterFaultScenario("everything", 3, "loss, cuts, kills, frozen nodes", _inject_mixed_faults),
)
SCENARIO_BY_NAME: Final = {each.name: each for each in _ALL_SCENARIOS}
