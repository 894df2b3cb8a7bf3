"""Anycast test: each datagram from the phones reaches a random node.

    python -m loadtests.reliability.anycast [--calls 60] [--nodes 3] [--lose] [--slow] [--seed N]

Every node has the anycast address in its own network namespace (requires root). A simulated router
picks a random node per datagram, which is the worst case for anycast. Calls are answered,
cancelled, re-INVITEd and hung up by either party.

With --lose, one node is killed while calls are up and the router withdraws its route. With --slow,
one node is frozen most of the time, which must not delay calls that do not use it. Every call must
end as its phones intend and be counted once.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import socket
import sys
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, VIRTUAL_IP, NamespaceNetwork, node_static_address
from loadtests.nodes.servers import DOMAIN, ServerFailed, wait_until
from loadtests.phones.agents import Registrant, TrafficCounters
from loadtests.phones.failover_calls import (
    CDR_REASON_BY_CALL_KIND,
    CDR_REASON_CALLER_BYE,
    FailoverCall,
    FailoverCallee,
    FailoverEvents,
)
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket
from loadtests.reliability import failover
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

_CALL_SCENARIO_NAMES: Final = ("caller", "callee", "reinvite", "answered", "cancelled", "repeated", "unheard")
REPLICATION_WAIT_S: Final = 0.5  # time for registrations to reach all nodes
_IP_ROUTING_TABLE_ID_BASE: Final = 100  # routing table base; node N uses this plus N
_SOCKET_COUNT: Final = 4
# freeze time of a slow node; below the failure detection timeout
_SLOW_NODE_FREEZE_DURATION_S: Final = 0.3
_SLOW_NODE_RUN_DURATION_S: Final = 0.2
NODE_CONFIG_TEMPLATE = """
[node]
id = {id}
domains = ["{domain}"]
secret = "all nodes of this test share it"
runtime_dir = "var"
[listen]
udp = ["{virtual}:5060"]
[workers]
udp = 1
[location]
capacity = 1_000
[routing]
script = "policy.py"
[dialog]
enabled = true
capacity = {capacity}
profiles = ["kind"]
profiles_no_value = ["all"]
delete_delay = 2
cdr_file = "cdr.jsonl"
[cluster]
bind = "tcp://{own}:6300"
peers = {{ {peers} }}
insecure = true
anycast = true
seed = true
seed_fallback_interval = 1
"""


class AnycastNetwork(NamespaceNetwork):
    """A network where all nodes have the virtual IP and a packet's fwmark selects the node."""

    def _create_namespaces(self) -> None:
        super()._create_namespaces()
        for node in self.nodes:
            self.run_ip_command(node, "addr", "add", f"{VIRTUAL_IP}/32", "dev", "lo")
            table = str(_IP_ROUTING_TABLE_ID_BASE + node)
            self.run_ip_command(
                PHONES_NAMESPACE, "route", "add", VIRTUAL_IP, "via", node_static_address(node), "table", table
            )
            self.run_ip_command(PHONES_NAMESPACE, "rule", "add", "fwmark", str(node), "table", table)


class AnycastNode(failover.FailoverNode):
    """One sipherd node of the anycast test. All nodes listen on the same address, and differ only
    in their node number.
    """

    def __init__(self, network: NamespaceNetwork, directory: Path, number: int, calls: int) -> None:
        super().__init__(network, directory, number, calls, 0)
        peer_ids = [item for item in network.nodes if item != number]
        settings = NODE_CONFIG_TEMPLATE.format(
            id=number,
            own=node_static_address(number),
            peers=", ".join(f'{item} = "tcp://{node_static_address(item)}:6300"' for item in peer_ids),
            virtual=VIRTUAL_IP,
            domain=DOMAIN,
            capacity=max(64, 4 * calls),
        )
        self.config_path.write_text(settings)


class RandomNodeRouter:
    """A simulated router that picks a random node for each datagram."""

    def __init__(self, nodes: list[AnycastNode], rng: random.Random) -> None:
        self.rng = rng
        # the nodes that it has a route to
        self.reachable_nodes = [node.node_number for node in nodes]
        self.used_nodes_by_call_id: dict[str, set[int]] = defaultdict(set)  # nodes used, by Call-ID

    def pick_node(self, text: str) -> int:
        """Pick the node that receives a message."""
        node = self.rng.choice(self.reachable_nodes)
        self.used_nodes_by_call_id[ReceivedSipMessage(text.encode()).get("call-id")].add(node)
        return node


class PhoneSocketBehindRouter(SharedPhoneSocket):
    """A phone's socket whose datagrams go through the `RandomNodeRouter`."""

    router: RandomNodeRouter

    @classmethod
    async def open_via_router(cls, router: RandomNodeRouter) -> PhoneSocketBehindRouter:
        """Open a socket that sends through `router`."""
        phone_socket = await cls.open((VIRTUAL_IP, 5060), PHONES_IP)
        assert isinstance(phone_socket, PhoneSocketBehindRouter)
        phone_socket.router = router
        return phone_socket

    def send(self, text: str, destination: tuple[str, int] | None = None) -> None:
        if self.transport is not None:
            sock = self.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.router.pick_node(text))
        super().send(text, destination)


@asynccontextmanager
async def freeze_node_intermittently(node: AnycastNode) -> AsyncIterator[None]:
    """Keep a node frozen most of the time for the duration of the context."""

    async def freeze_and_thaw() -> None:
        while True:
            node.suspend_all_processes()
            await asyncio.sleep(_SLOW_NODE_FREEZE_DURATION_S)
            node.resume_all_processes()
            await asyncio.sleep(_SLOW_NODE_RUN_DURATION_S)

    task = asyncio.ensure_future(freeze_and_thaw())
    try:
        yield
    finally:
        task.cancel()
        node.resume_all_processes()


class _AnycastRun:
    """One run of the anycast test, with its nodes, calls and results."""

    def __init__(self, nodes: list[AnycastNode], args: argparse.Namespace) -> None:
        self.nodes, self.args = nodes, args
        self.rng = random.Random(args.seed)
        self.router = RandomNodeRouter(nodes, self.rng)
        self.traffic_counters = TrafficCounters()
        self.failover_events = FailoverEvents()
        self.calls: list[FailoverCall] = []

    async def run_calls_with_slow_node(self) -> None:
        """Make the test calls while the last node is slowed down by repeatedly suspending its processes."""
        async with freeze_node_intermittently(self.nodes[-1]):
            await self.run_calls()

    async def run_calls(self) -> None:
        """Register the phones and make the test calls, timed so that most are established or
        ringing when a node fails.
        """
        sockets = [await PhoneSocketBehindRouter.open_via_router(self.router) for _ in range(2 * _SOCKET_COUNT)]
        phones = [
            FailoverCallee(phone_socket, self.traffic_counters, self.rng, self.failover_events)
            for phone_socket in sockets[:_SOCKET_COUNT]
        ]
        users = [
            Registrant(f"callee{i}", registrant.phone_socket, self.traffic_counters)
            for i, registrant in enumerate(phones)
        ]
        await asyncio.gather(*(user.register(3600) for user in users))
        await asyncio.sleep(REPLICATION_WAIT_S)
        self.failover_events.node_about_to_fail.set()
        tasks = []
        for number in range(self.args.calls):
            socket_index = number % _SOCKET_COUNT
            kind = _CALL_SCENARIO_NAMES[number // _SOCKET_COUNT % len(_CALL_SCENARIO_NAMES)]
            self.calls.append(
                FailoverCall(
                    sockets[_SOCKET_COUNT + socket_index], users[socket_index].user, kind, phones[socket_index]
                )
            )
            tasks.append(asyncio.ensure_future(self.calls[-1].run()))
            await asyncio.sleep(1 / self.args.rate)
        ready_tasks = [asyncio.ensure_future(call.ready_for_failover.wait()) for call in self.calls]
        await asyncio.wait(ready_tasks, timeout=32.0)
        await asyncio.sleep(REPLICATION_WAIT_S)
        if self.args.lose:
            killed_node = self.nodes.pop()
            await asyncio.to_thread(killed_node.kill_all_processes)
            self.router.reachable_nodes.remove(killed_node.node_number)  # the router withdraws the route
        self.failover_events.virtual_ip_moved.set()
        self.failover_events.hang_up_allowed.set()
        callee_tasks = {task for phone in phones for task in phone.tasks}
        await asyncio.wait([*tasks, *callee_tasks], timeout=120)
        for task in (*tasks, *callee_tasks):
            task.cancel()
        for phone_socket in sockets:
            phone_socket.close()

    def call_ids_with_retransmissions(self) -> dict[str, list[str]]:
        """Return the Call-IDs of the calls that needed retransmissions, split by whether they used
        the node that the test slows down.

        The key "for it" lists the calls that sent a message to that node, and "for others" the
        rest.
        """
        slow_node = self.nodes[-1].node_number
        groups: dict[str, list[str]] = {"for it": [], "for others": []}
        for call in self.calls:
            if call.has_retransmitted:
                used_slow_node = slow_node in self.router.used_nodes_by_call_id[call.call_id]
                groups["for it" if used_slow_node else "for others"].append(call.call_id)
        return groups

    def read_cdrs(self) -> list[dict[str, Any]]:
        """Return the CDRs of all nodes."""
        return [cdr for node in self.nodes for cdr in node.read_cdrs()]

    def _calls_with_cdr(self) -> set[str]:
        """Return the Call-IDs that have a CDR."""
        return {cdr["call_id"] for cdr in self.read_cdrs()}

    def calls_with_wrong_cdrs(self) -> list[tuple[object, ...]]:
        """Return the calls that do not have exactly one CDR with the expected end reason."""
        wait_until(lambda: len(self._calls_with_cdr()) == len(self.calls), 60.0, 0.25)
        time.sleep(1.0)  # give duplicates time to appear
        count = Counter(cdr["call_id"] for cdr in self.read_cdrs())
        outcomes = {cdr["call_id"]: (cdr["reason"], cdr["code"]) for cdr in self.read_cdrs()}
        return [
            (call.call_id, count[call.call_id], outcomes.get(call.call_id))
            for call in self.calls
            if count[call.call_id] != 1
            or outcomes[call.call_id] != CDR_REASON_BY_CALL_KIND.get(call.scenario_name, CDR_REASON_CALLER_BYE)
        ]


def start_all_nodes(nodes: Sequence[AnycastNode]) -> None:
    """Start all nodes and wait until they are synced."""
    for node in nodes:
        node.start(30.0)
    for node in nodes:
        if not wait_until(node.is_synced, 30.0, 0.1):
            raise ServerFailed(f"node {node.node_number} is not synced:\n{node.log[-4000:]}")


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    with AnycastNetwork(args.nodes) as network:
        nodes = []
        for number in network.nodes:
            (directory / str(number)).mkdir()
            nodes.append(AnycastNode(network, directory / str(number), number, args.calls))
        try:
            start_all_nodes(nodes)
            run = _AnycastRun(list(nodes), args)
            with network.enter_namespace(PHONES_NAMESPACE):
                asyncio.run(run.run_calls_with_slow_node() if args.slow else run.run_calls())
            wrong_cdrs = run.calls_with_wrong_cdrs()
            leftovers = {node.node_number: node.dialog_counts() for node in run.nodes}
            errors = sum(node.log.count("internal error") for node in nodes)
        finally:
            for node in nodes:
                node.kill_all_processes()
    failures = run.traffic_counters.failures
    ended_count = run.traffic_counters.answered_call_count + run.traffic_counters.cancelled_call_count
    report = {
        "seed": args.seed,
        "nodes": args.nodes,
        "calls": args.calls,
        "ended": ended_count,
        "left": leftovers,
        "repeated": run.call_ids_with_retransmissions(),
        "wrong": wrong_cdrs[:20],
        "internal_errors": errors,
        "failures": failures[:20],
    }
    has_leftovers = any(counts["active"] or counts["early"] or counts["profile"] for counts in leftovers.values())
    others_delayed = args.slow and report["repeated"]["for others"]
    return report, not (
        wrong_cdrs or has_leftovers or errors or failures or others_delayed
    ) and ended_count == args.calls


if __name__ == "__main__":
    parser = build_option_parser(__doc__, calls=60, nodes=2, rate=(40.0, "new calls per second"), seed=int(time.time()))
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--lose", action="store_true", help="kill one node")
    what.add_argument("--slow", action="store_true", help="freeze one node repeatedly")
    sys.exit(run_load_test_and_print_report(run_load_test, parser.parse_args()))
