"""Check that a node is not slowed down by a peer that is dead, frozen or partitioned.

    python -m loadtests.speed.silent_peer [--how dead|frozen|cut] [--seconds 120]

Two nodes run in network namespaces (requires root). The first receives more REGISTERs than it can
queue for replication, with periodic bursts at full speed for measurement. Its median throughput and
CPU cost may be at most 5 % worse than before, and its replication process may grow by at most 4 MB.
When the peer returns, both nodes must agree within 5 s.

Exit status: 1 if a limit is exceeded, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from loadtests.machine import processes
from loadtests.machine.lossy_links import PERFECT_LINK_QUALITY, TOTAL_LOSS_LINK_QUALITY, LossyNodeLinks
from loadtests.machine.namespaces import EXIT_NOT_PERMITTED, NamespacesNotPermitted
from loadtests.nodes.fault_nodes import FaultInjectionNode, make_nodes, wait_for_convergence
from loadtests.phones.load_generator import run_load_generator
from loadtests.reliability.faults import wait_until_nodes_agree
from loadtests.results.command import build_option_parser

USER_COUNT: Final = 5_000
PASS_THRESHOLDS: Final = {"throughput": 0.95, "cost": 1.05, "memory_mb": 4.0, "equal_s": 5.0}


def _measure_register_burst(node: FaultInjectionNode, seconds: float) -> tuple[float, float]:
    """Send REGISTERs at full speed; return the rate and the CPU microseconds per request."""
    result = run_load_generator(node, "refresh", "-u", USER_COUNT, "-d", seconds, "-w", 64)
    return result["per_second"], result["server_cpu_us"]


def _clusterer_memory_bytes(node: FaultInjectionNode) -> int:
    """Return the anonymous memory of a node's cluster replication process in bytes."""
    return processes.private_memory_bytes(node.pids_by_role()["clusterer"][0])


def _take_peer_down(links: LossyNodeLinks, peer: FaultInjectionNode, outage_kind: str) -> None:
    """Kill, freeze or partition the peer."""
    if outage_kind == "dead":
        peer.kill_all_processes()
    elif outage_kind == "frozen":
        peer.suspend_all_processes()
    else:
        links.set_quality_of_all_links(TOTAL_LOSS_LINK_QUALITY)


def _restore_peer(links: LossyNodeLinks, peer: FaultInjectionNode, outage_kind: str) -> None:
    """Restart, resume or reconnect the peer."""
    if outage_kind == "dead":
        peer.start(30.0)
    elif outage_kind == "frozen":
        peer.resume_all_processes()
    else:
        links.set_quality_of_all_links(PERFECT_LINK_QUALITY)


def _measure_peer_outage(
    links: LossyNodeLinks, nodes: list[FaultInjectionNode], args: argparse.Namespace
) -> dict[str, Any]:
    """Measure the first node before, during and after the peer's outage."""
    live_node, peer = nodes
    run_load_generator(live_node, "fill", "-u", USER_COUNT, "-w", 64)
    wait_for_convergence(nodes)
    _measure_register_burst(live_node, 1.0)
    before = [_measure_register_burst(live_node, 2.0) for _ in range(5)]
    wait_for_convergence(nodes)
    memory = [_clusterer_memory_bytes(live_node)]
    _take_peer_down(links, peer, args.how)
    deadline = time.monotonic() + args.seconds
    samples = []
    while time.monotonic() < deadline:
        samples.append(_measure_register_burst(live_node, 2.0))
        run_load_generator(live_node, "refresh", "-u", USER_COUNT, "-d", 5, "-r", args.rate)
        memory.append(_clusterer_memory_bytes(live_node))
    _restore_peer(links, peer, args.how)
    equal_s = wait_until_nodes_agree(nodes, time.monotonic())
    memory.append(_clusterer_memory_bytes(live_node))
    after = [_measure_register_burst(live_node, 2.0) for _ in range(3)]

    def ratio(pairs: list[tuple[float, float]], index: int) -> float:
        baseline = statistics.median(item[index] for item in before)
        return round(statistics.median(item[index] for item in pairs) / baseline, 3)

    return {
        "how": args.how,
        "throughput": ratio(samples, 0),
        "cost": ratio(samples, 1),
        "throughput_after": ratio(after, 0),
        "cost_after": ratio(after, 1),
        "per_second": round(statistics.median(item[0] for item in before)),
        "memory_mb": round((max(memory) - memory[0]) / 1e6, 2),
        "memory_course_mb": [round(item / 1e6, 1) for item in memory],
        "equal_s": equal_s,
    }


def run_benchmark(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Start two nodes, run the measurement and return the results."""
    with LossyNodeLinks(2, 1) as links:
        nodes = make_nodes(links, directory, capacity=2 * USER_COUNT)
        try:
            for node in nodes:
                node.start(30.0)
            wait_for_convergence(nodes)
            nodes[0].host = "127.0.0.1"  # the generator runs in this node's namespace
            with links.enter_namespace(1):
                return _measure_peer_outage(links, nodes, args)
        finally:
            for node in nodes:
                node.kill_all_processes()


def main() -> int:
    parser = build_option_parser(
        __doc__,
        seconds=(120.0, "duration of the peer's outage"),
        rate=(1_000, "REGISTERs per second during the outage"),
    )
    parser.add_argument("--how", choices=("dead", "frozen", "cut"), default="frozen")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="silent-peer-") as directory:
        try:
            results = run_benchmark(args, Path(directory))
        except NamespacesNotPermitted as error:
            print(error, file=sys.stderr)
            return EXIT_NOT_PERMITTED
    print(json.dumps(results))
    passed = (
        results["throughput"] >= PASS_THRESHOLDS["throughput"]
        and results["cost"] <= PASS_THRESHOLDS["cost"]
        and results["memory_mb"] <= PASS_THRESHOLDS["memory_mb"]
        and results["equal_s"] is not None
        and results["equal_s"] <= PASS_THRESHOLDS["equal_s"]
    )
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
