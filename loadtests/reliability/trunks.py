"""Two nodes must never exceed a carrier's limit of 30 concurrent calls, despite crashes.

    python -m loadtests.reliability.trunks [--attempts 1000] [--limit 30] [--seconds 5] [--brief]

In each round all attempts arrive at once, half at each node, and then 100 phones redial
continuously. The carrier counts concurrent calls. A worker is killed with SIGKILL in round 2, and
all of node 2 in round 3. In round 4 node 1 is alone and gets all channels once node 2's reservation
of its share has expired. In the last round node 2 is back. After each round every node's call count
must be zero.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from loadtests.nodes.pair import ClusterNode, make_cluster_pair
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, TrafficCounters
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

# -- A carrier with a concurrent call limit that records every violation --------------------------


class _CarrierSocket(SharedPhoneSocket):
    """The carrier's socket, which sends each response to the address in the top Via."""

    def send(self, text: str, destination: tuple[str, int] | None = None) -> None:
        host, _, port = re.findall(r"^Via: \S+ ([^;]+)", text, re.MULTILINE)[0].partition(":")
        super().send(text, (host, int(port)))


class Carrier(Callee):
    """A carrier that answers every call at once and counts concurrent calls."""

    def __init__(
        self, phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random, max_concurrent_calls: int
    ) -> None:
        super().__init__(phone_socket, counters, rng)
        self.max_concurrent_calls = max_concurrent_calls
        self.active_calls: set[IncomingCall] = set()
        self.peak_calls = 0
        self.total_calls = 0
        self.call_ids_over_limit: list[str] = []

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        super().on_sip_message(message)
        self.active_calls = {call for call in self.active_calls if not call.bye_received_event.is_set()}

    async def answer_or_reject(self, call: IncomingCall) -> None:
        self.active_calls.add(call)
        self.total_calls += 1
        self.peak_calls = max(self.peak_calls, len(self.active_calls))
        if len(self.active_calls) > self.max_concurrent_calls:
            self.call_ids_over_limit.append(call.call_id)
        await self.send_final_response(call)
        if not call.ack_received_event.is_set():
            self.active_calls.discard(call)


class CallAttempt(OutgoingCall):
    """A call attempt that may be rejected with 503 when all channels are in use."""

    def __init__(self, phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random) -> None:
        super().__init__(phone_socket, "49301234567", "answer", counters, rng)
        self.is_rejected = False

    async def place_call(self) -> None:
        status = await self.connect()
        self.is_rejected = status == 503
        if status == 200:
            await self.talk_and_hang_up()
        elif not self.is_rejected:
            self.record_failure(f"{status or 'no final response'}")


class CallBurst:
    """A number of calls that are all started at the same moment. The answered ones stay up until
    every call has a final response.
    """

    def __init__(self, sockets: list[SharedPhoneSocket], attempts: int, counters: TrafficCounters, rng: random.Random):
        self.pending_attempts = attempts
        self.all_responded_event = asyncio.Event()
        self.attempts = [
            _BurstCallAttempt(self, sockets[number % len(sockets)], counters, rng) for number in range(attempts)
        ]

    async def run(self) -> int:
        """Run all attempts and return how many were rejected."""
        await asyncio.gather(*(attempt.run() for attempt in self.attempts))
        return sum(attempt.is_rejected for attempt in self.attempts)

    def count_final_response(self) -> None:
        """Count one attempt that has received its final response."""
        self.pending_attempts -= 1
        if self.pending_attempts == 0:
            self.all_responded_event.set()


class _BurstCallAttempt(CallAttempt):
    """One of the simultaneous calls of a `CallBurst`. If it is answered, it stays up until all the
    other calls have a final response.
    """

    def __init__(
        self, burst: CallBurst, phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random
    ) -> None:
        super().__init__(phone_socket, counters, rng)
        self.burst = burst

    async def connect(self) -> int:
        status = await super().connect()
        self.burst.count_final_response()
        return status

    async def sleep_for_call_duration(self) -> None:
        await self.burst.all_responded_event.wait()


async def _keep_dialling(
    phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random, deadline: float
) -> int:
    """Call repeatedly from one phone until the deadline, and return the number of rejected calls."""
    rejected = 0
    while time.monotonic() < deadline:
        attempt = CallAttempt(phone_socket, counters, rng)
        await attempt.run()
        rejected += attempt.is_rejected
        await asyncio.sleep(rng.uniform(0.0, 0.1))
    return rejected


# -- the run --------------------------------------------------------------------------------------


POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    else:
        await request.relay_to("carriers")
"""
SETTINGS = """
[dialog]
enabled = true
capacity = 10_000
[routing]
script = "policy.py"
[gateways.carriers]
probe = 0
[gateways.carriers.members]
north = {{ uri = "sip:{address}", calls = {limit} }}
"""
REPLICATED_DATA_KINDS = ("location", "dialogs", "destinations", "profiles", "limits")
_SOCKETS_PER_NODE = 20
PHONE_COUNT = 100
_TEST_STEP_TIMEOUT_S = 90.0
_CALL_COUNT_NOT_ZERO_ERROR = "calls are still counted"
RoundReport = dict[str, Any]


class _TrunkLimitRun:
    """One run of the trunk call limit test, with its two nodes, the simulated carrier and the callers."""

    def __init__(self, directory: Path, args: argparse.Namespace) -> None:
        self.directory = directory
        self.args = args
        self.rng = random.Random(args.seed)
        self.counters = TrafficCounters()
        self.report_by_round: dict[str, RoundReport] = {}
        self.nodes: tuple[ClusterNode, ...] = ()
        self.rejections_while_carrier_idle = 0  # rejections while the carrier had no call

    async def run_test(self) -> None:
        carrier_socket = await _CarrierSocket.open(("", 0))
        self.carrier = Carrier(carrier_socket, TrafficCounters(), self.rng, self.args.limit)
        settings = SETTINGS.format(address=carrier_socket.address, limit=self.args.limit)
        self.nodes = make_cluster_pair(self.directory, 10_000, (settings, settings), REPLICATED_DATA_KINDS)
        for node in self.nodes:
            (node.directory / "policy.py").write_text(POLICY)
        try:
            await asyncio.to_thread(self.start)
            await self.run_rounds()
        finally:
            for node in self.nodes:
                await asyncio.to_thread(node.kill_all_processes)
            carrier_socket.close()

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        self.wait_for_condition(
            "the nodes are not synced", lambda: all(n.cluster_status()["synced"] for n in self.nodes)
        )

    async def run_rounds(self) -> None:
        """Run all rounds of the trunk limit test, each a burst of calls."""
        first, second = self.nodes
        await self.run_round("both", self.nodes)
        await self.run_round("worker killed", self.nodes, self.kill_worker)
        await self._place_calls_via_alternating_nodes()
        if self.args.brief:
            return
        await self.run_round("node killed", self.nodes, self.kill_node)
        await asyncio.to_thread(second.kill_all_processes)
        await self.run_round("node 1 alone", (first,))
        await asyncio.to_thread(second.start)
        await self.run_round("node 2 back", self.nodes)

    async def _place_calls_via_alternating_nodes(self) -> None:
        """Make one call at a time, at each node in turn, to check that the nodes pass quota to each other.

        A node's quota is its share of the gateway's limit on concurrent calls.
        """
        for node in 5 * self.nodes:
            await asyncio.to_thread(
                self.wait_for_condition, _CALL_COUNT_NOT_ZERO_ERROR, lambda: not self._total_call_count(self.nodes)
            )
            phone_socket = await SharedPhoneSocket.open((node.host, node.port))
            deadline = time.monotonic() + _TEST_STEP_TIMEOUT_S
            while time.monotonic() < deadline:
                attempt = CallAttempt(phone_socket, self.counters, self.rng)
                await attempt.run()
                if not attempt.is_rejected:
                    break
                self.rejections_while_carrier_idle += 1
            else:
                self.counters.failures.append(f"node {node.node_number} gets no quota")
            phone_socket.close()

    async def kill_worker(self) -> None:
        os.kill(self.nodes[0].worker_pids()[0], signal.SIGKILL)

    async def kill_node(self) -> None:
        """Kill node 2, and restart it three seconds later. Without the restart, the calls that went
        through it could not be ended.
        """
        second = self.nodes[1]
        await asyncio.to_thread(second.kill_all_processes)
        await asyncio.sleep(3)
        await asyncio.to_thread(second.start)

    async def run_round(
        self, name: str, nodes: tuple[ClusterNode, ...], concurrent_action: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Run one round of calls against the gateway's call limit, and record it under `name`.

        The round starts once the quotas of `nodes` add up to the limit. It makes a burst of calls
        and then keeps dialling, while `concurrent_action` runs if given. It ends when all call
        counts are back to zero.
        """
        wait_started_at = time.monotonic()
        await asyncio.to_thread(
            self.wait_for_condition,
            "the quotas do not add up to the limit",
            lambda: sum(map(gateway_quota, nodes)) == self.args.limit,
        )
        quota_wait_s = time.monotonic() - wait_started_at
        self.carrier.peak_calls = self.carrier.total_calls = 0
        sockets = [
            await SharedPhoneSocket.open((node.host, node.port)) for node in nodes for _ in range(_SOCKETS_PER_NODE)
        ]
        started_at = time.monotonic()
        rejected = await CallBurst(sockets, self.args.attempts, self.counters, self.rng).run()
        deadline = time.monotonic() + self.args.seconds
        phones = [
            asyncio.ensure_future(_keep_dialling(phone_socket, self.counters, self.rng, deadline))
            for phone_socket in sockets
            for _ in range(PHONE_COUNT // len(sockets))
        ]
        if concurrent_action is not None:
            await asyncio.sleep(0.2)
            await concurrent_action()
        rejected += sum(await asyncio.gather(*phones))
        seconds = time.monotonic() - started_at
        for phone_socket in sockets:
            phone_socket.close()
        wait_started_at = time.monotonic()
        await asyncio.to_thread(
            self.wait_for_condition, _CALL_COUNT_NOT_ZERO_ERROR, lambda: not self._total_call_count(nodes)
        )
        self.report_by_round[name] = {
            "most": self.carrier.peak_calls,
            "taken": self.carrier.total_calls,
            "refused": rejected,
            "seconds_to_divide": round(quota_wait_s, 1),
            "seconds": round(seconds, 1),
            "seconds_to_0": round(time.monotonic() - wait_started_at, 1),
        }

    def _total_call_count(self, nodes: tuple[ClusterNode, ...]) -> int:
        """Return the gateway's cluster-wide number of calls as each of the `nodes` reports it,
        summed over those nodes.
        """
        return sum(map(_gateway_call_count, nodes))

    def wait_for_condition(self, failure_message: str, condition: Callable[[], bool]) -> None:
        if not wait_until(condition, _TEST_STEP_TIMEOUT_S, 0.05):
            raise ServerFailed(f"{failure_message}: {[node.log[-2000:] for node in self.nodes]}")


def _gateway_call_count(node: ClusterNode) -> int:
    """Return a node's cluster-wide count of calls on the gateway."""
    return int(node.ctl("gateway_list")["Gateways"][0]["calls"])


def gateway_quota(node: ClusterNode) -> int:
    """Return how many concurrent calls a node is currently allowed to send to the gateway."""
    return node.ctl("gateway_list")["Gateways"][0]["share"] or 0


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[RoundReport, bool]:
    """Run the test and return the report and whether it passed."""
    run = _TrunkLimitRun(directory, args)
    asyncio.run(run.run_test())
    report = {
        "seed": args.seed,
        "attempts": args.attempts,
        "limit": args.limit,
        "rounds": run.report_by_round,
        "refused_in_turn": run.rejections_while_carrier_idle,
        "too_many": len(run.carrier.call_ids_over_limit),
        "left_at_carrier": len(run.carrier.active_calls),
        "failures": run.counters.failures[:20],
    }
    reached_limit = all(item["most"] == args.limit for item in run.report_by_round.values())
    return report, reached_limit and not (
        run.carrier.call_ids_over_limit or run.counters.failures or run.carrier.active_calls
    )


def parse_arguments(*argv: str) -> argparse.Namespace:
    """Parse the command line."""
    parser = build_option_parser(
        __doc__,
        attempts=(1_000, "simultaneous attempts per round"),
        limit=(30, "the carrier's limit of concurrent calls"),
        seconds=(5.0, "seconds for which phones keep redialling"),
        seed=int(time.time()),
    )
    parser.add_argument("--brief", action="store_true", help="the first two rounds only")
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(run_load_test, parse_arguments(*sys.argv[1:])))
