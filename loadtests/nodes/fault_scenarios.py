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

from loadtests.machine.bad_links import CUT, GOOD, LinkQuality, Links
from loadtests.nodes.fault_nodes import FaultNode

Fault = Callable[[Links, list[FaultNode], float], None]
SKEW_MS: Final = 300_000
WORKER_REPLACED_S: Final = 13.0  # hang_seconds plus a margin
BETWEEN_KILLS_S: Final = 0.7


@dataclass(frozen=True)
class Scenario:
    """A fault and the cluster setup in which it is injected."""

    name: str
    nodes: int
    description: str
    fault: Fault
    roaming: bool = True  # phones use any node; if False, each sticks to one node
    settings: str = ""  # extra [cluster] settings
    phones_stop_early: bool = False  # phones stop sending for good before the fault ends


def lossy(share: float, delay_ms: float = 0.0) -> Fault:
    """Return a fault in which all links lose this fraction of their packets."""

    def fault(links: Links, _nodes: list[FaultNode], seconds: float) -> None:
        links.set_all(LinkQuality(share, delay_ms))
        time.sleep(seconds)
        links.set_all(GOOD)

    return fault


def one_way(links: Links, _nodes: list[FaultNode], seconds: float) -> None:
    """Drop all packets from node 1 to node 2, but not the other way."""
    links.set_direction(1, 2, CUT)
    time.sleep(seconds)
    links.set_all(GOOD)


def partition(links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Partition node 1 from all other nodes."""
    for node in nodes[1:]:
        links.set_between(1, node.number, CUT)
    time.sleep(seconds)
    links.set_all(GOOD)


def broken_link(links: Links, _nodes: list[FaultNode], seconds: float) -> None:
    """Cut the link between nodes 1 and 2, so that they can only communicate via node 3."""
    links.set_between(1, 2, CUT)
    time.sleep(seconds)
    links.set_all(GOOD)


def flapping(links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Repeatedly partition and reconnect node 1."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        partition(links, nodes, 1.0)
        time.sleep(0.6)


def frozen(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Freeze all processes of the last node with SIGSTOP."""
    nodes[-1].freeze()
    time.sleep(seconds)
    nodes[-1].thaw()


def frozen_clusterer(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Freeze the last node's clusterer with SIGSTOP; it is replaced if it hangs too long."""
    pid = nodes[-1].pids_by_role()["clusterer"][0]
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def frozen_worker(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Freeze a worker of the last node with SIGSTOP until it is replaced."""
    pid = nodes[-1].pids_by_role()["udp worker"][0]
    os.kill(pid, signal.SIGSTOP)
    time.sleep(max(seconds, WORKER_REPLACED_S))


def kill_repeatedly(kind: str) -> Fault:
    """Return a fault that repeatedly kills processes of one role on each node, on lossy links."""

    def fault(links: Links, nodes: list[FaultNode], seconds: float) -> None:
        chance = random.Random(kind)
        links.set_all(LinkQuality(0.05))
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for node in nodes:
                pids = node.pids_by_role().get(kind, [])
                assert pids or node.process is None, f"node {node.number} has no {kind}"
                with suppress(ProcessLookupError):
                    os.kill(chance.choice(pids), signal.SIGKILL)
                time.sleep(BETWEEN_KILLS_S)
        links.set_all(GOOD)

    return fault


def killed_supervisor(links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Kill a supervisor and its children with SIGKILL, then restart the node."""
    links.set_all(LinkQuality(0.05))
    os.kill(nodes[0].pid, signal.SIGKILL)
    nodes[0].kill_everything()
    time.sleep(seconds / 2)
    nodes[0].start(30.0)
    links.set_all(GOOD)


def killed_nodes(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Kill each node in turn with SIGKILL and restart it with its tables intact."""
    for node in nodes:
        node.kill_everything()
        time.sleep(seconds / 4)
        node.start(30.0)
        time.sleep(1.0)


def emptied_node(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Kill the last node with SIGKILL and restart it without its tables."""
    time.sleep(1.0)  # let it replicate what only this node has
    nodes[-1].kill_everything()
    time.sleep(seconds / 2)
    nodes[-1].delete_tables()
    nodes[-1].start(30.0)


def wrong_clock(shift_ms: int) -> Fault:
    """Return a fault that shifts the last node's clock and then corrects it."""

    def fault(_links: Links, nodes: list[FaultNode], seconds: float) -> None:
        nodes[-1].shift_clock(shift_ms)
        time.sleep(seconds)
        nodes[-1].shift_clock(0)

    return fault


def skewed(shift_ms: int) -> Fault:
    """Return a fault that permanently shifts the last node's clock and partitions node 1."""

    def fault(links: Links, nodes: list[FaultNode], seconds: float) -> None:
        nodes[-1].shift_clock(shift_ms)
        partition(links, nodes, seconds)

    return fault


def mixed_faults(links: Links, nodes: list[FaultNode], seconds: float) -> None:
    """Inject a random mix of packet loss, link cuts, kills and frozen nodes."""
    chance = random.Random(int(seconds))
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        links.set_all(LinkQuality(chance.choice((0.0, 0.1, 0.3)), chance.choice((0.0, 20.0))))
        one, other = chance.sample([node.number for node in nodes], 2)
        links.set_direction(one, other, CUT)
        node = chance.choice(nodes)
        kind = chance.choice(("clusterer", "udp worker", "frozen"))
        if kind == "frozen":
            frozen(links, [node], 1.5)
        else:
            for pid in node.pids_by_role().get(kind, []):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        time.sleep(1.0)
    links.set_all(GOOD)


KINDS: Final = ("udp worker", "clusterer", "timekeeper", "control")
LARGE_CLOCK_LEAD: Final = "max_clock_lead_seconds = 600"
ALL: Final = (
    Scenario("loss-10", 2, "links lose a tenth of their packets", lossy(0.1)),
    Scenario("loss-30", 2, "links lose 30 % of their packets, the rest is late", lossy(0.3, 10)),
    Scenario("loss-20-of-3", 3, "links lose a fifth of their packets", lossy(0.2, 5)),
    Scenario("one-way", 2, "node 2 does not hear node 1", one_way),
    Scenario("one-way-of-3", 3, "node 2 does not hear node 1", one_way),
    Scenario("partition", 2, "no link, both work on", partition),
    Scenario("partition-of-3", 3, "node 1 on its own, the others on theirs", partition),
    Scenario("broken-link", 3, "nodes 1 and 2 reach each other over node 3", broken_link),
    Scenario("flapping", 2, "the link comes and goes", flapping),
    Scenario("frozen", 2, "SIGSTOP of a whole node", frozen),
    Scenario(
        "frozen-last-words", 2, "the same; nobody speaks after it", frozen, phones_stop_early=True
    ),
    Scenario(
        "partition-last-words", 2, "no link; nobody speaks after", partition, phones_stop_early=True
    ),
    Scenario("frozen-of-3", 3, "SIGSTOP of a whole node", frozen),
    Scenario("frozen-clusterer", 2, "SIGSTOP of a clusterer alone", frozen_clusterer),
    Scenario("frozen-worker", 2, "SIGSTOP of a worker", frozen_worker, phones_stop_early=True),
    *(
        Scenario(
            f"kill-{kind.replace(' ', '-')}", 2, f"kill -9 of each {kind}", kill_repeatedly(kind)
        )
        for kind in KINDS
    ),
    Scenario("kill-supervisor", 2, "kill -9 of a supervisor", killed_supervisor),
    Scenario("kill-nodes", 2, "kill -9 of all of a node, then of the other", killed_nodes),
    Scenario("kill-nodes-of-3", 3, "kill -9 of all of each node in turn", killed_nodes),
    Scenario("emptied-node", 2, "a node and its tables are lost", emptied_node),
    Scenario("clock-ahead", 2, "a clock 300 s ahead, then right", wrong_clock(SKEW_MS), False),
    Scenario("clock-behind", 2, "a clock 300 s behind, then right", wrong_clock(-SKEW_MS), False),
    Scenario(
        "skew-ahead",
        2,
        "300 s ahead for good, 600 s allowed, and a partition",
        skewed(SKEW_MS),
        False,
        LARGE_CLOCK_LEAD,
    ),
    Scenario(
        "skew-behind",
        2,
        "300 s behind for good, 600 s allowed, and a partition",
        skewed(-SKEW_MS),
        False,
        LARGE_CLOCK_LEAD,
    ),
    Scenario("everything", 3, "loss, cuts, kills, frozen nodes", mixed_faults),
)
SCENARIOS: Final = {each.name: each for each in ALL}
