"""Measure how long BLF state is stale after process crashes and a failover.

    python -m loadtests.reliability.blf_faults [--phones 200] [--watchers 3] [--rate 8] [--bar 5]
        [--only node]

Two nodes in network namespaces (requires root) listen on a virtual IP, held by the first. Its
processes, including the supervisor, are killed with SIGKILL one at a time and restarted. Then the
whole node is killed and the virtual IP moves. Meanwhile the phones call each other and never
resubscribe. They pause briefly before the node is killed, because unreplicated state would be lost.

BLF state is stale from the moment a phone sends a message that changes a call until its last
watcher has the NOTIFY.

Exit status: 1 if state was stale for more than `--bar` seconds or at the end, or if a call failed;
77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, VIRTUAL_IP, NamespaceNetwork
from loadtests.nodes.failover_pair import FailoverNode, run_failover_pair
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed import blf

REPLICATION_WAIT_S: Final = 0.3  # long enough to replicate, too short for a retransmission
BLF_CONVERGENCE_TIMEOUT_S: Final = 40.0  # phones retransmit for up to 32 s


class _BlfStaleTimeTracker(blf.BlfTracker):
    """Measures how long BLF state stays stale, even across several changes of a phone's state.

    If the state changes again while it is stale, the earlier start time is kept.
    """

    def set_expected_state(self, phone: int, state: str) -> None:
        _, since = self.phones_with_stale_blf.get(phone, ("", time.monotonic()))
        self.phones_with_stale_blf[phone] = (state, since)
        self.record_latency_if_all_notified(phone)

    def longest_stale_time_s(self, first_sample_index: int) -> float:
        """Return the longest stale time from sample `first_sample_index` on, including ongoing ones."""
        now = time.monotonic()
        ongoing_s = [now - since for _, since in self.phones_with_stale_blf.values()]
        return max([ms / 1_000 for ms in self.latencies_ms[first_sample_index:]] + ongoing_s, default=0.0)


class _BlfFaultRun(blf.BlfBenchmark):
    """A run in which phones call each other while their server's processes are killed."""

    ringing_duration_s, call_duration_s = 1.5, 2.5
    blf_tracker_class = _BlfStaleTimeTracker

    def __init__(
        self, namespace_network: NamespaceNetwork, nodes: list[FailoverNode], args: argparse.Namespace
    ) -> None:
        super().__init__(nodes[0], args, VIRTUAL_IP, PHONES_IP)
        self.namespace_network, self.nodes = namespace_network, nodes
        self.last_cseq_by_subscription: dict[str, int] = {}  # the last CSeq of each subscription
        self.longest_stale_blf_s_by_fault: dict[str, float] = {}  # by the process that was killed
        self.is_finished = False

    async def run_phases(self) -> None:
        await self.register_all_phones()
        await self.subscribe()
        calls = asyncio.ensure_future(self.make_calls(lambda _: not self.is_finished))
        processes = await asyncio.to_thread(self.nodes[0].ctl, "ps")
        faults: list[tuple[str, Callable[[], None]]] = [
            (row["Type"], partial(os.kill, row["PID"], signal.SIGKILL)) for row in processes["Processes"][1:]
        ]
        faults += [
            ("supervisor", self.kill_and_restart_first_node),
            ("node", partial(self.namespace_network.move_virtual_ip, 2)),
        ]
        # until calls are starting and ending steadily
        await asyncio.sleep(self.ringing_duration_s + self.call_duration_s)
        for name, kill in faults:
            if self.args.only in ("", name):
                await self.inject_fault(name, kill)
        self.is_finished = True
        await asyncio.wait_for(calls, BLF_CONVERGENCE_TIMEOUT_S)

    def on_notify(self, phone_socket: SharedPhoneSocket, packet: ReceivedSipMessage) -> None:
        """Handle a NOTIFY, ignoring one with an older CSeq as real phones do."""
        call, cseq = packet.get("call-id"), int(packet.get("cseq").split()[0])
        if packet.status or cseq >= self.last_cseq_by_subscription.get(call, 0):
            self.last_cseq_by_subscription[call] = cseq
            super().on_notify(phone_socket, packet)

    async def inject_fault(self, fault_name: str, inject: Callable[[], None]) -> None:
        """Inject a fault, wait, and record the longest time that BLF state was stale."""
        first_sample = len(self.blf_tracker.latencies_ms)
        if fault_name == "node":
            # block the event loop, so that no phone sends until the node is gone
            time.sleep(REPLICATION_WAIT_S)
            self.nodes[0].kill_all_processes()
        await asyncio.to_thread(inject)
        await asyncio.sleep(self.args.pause)
        self.longest_stale_blf_s_by_fault[fault_name] = round(self.blf_tracker.longest_stale_time_s(first_sample), 2)

    def kill_and_restart_first_node(self) -> None:
        """Kill the first node's supervisor and its children, then restart the node."""
        first = self.nodes[0]
        first.kill_all_processes()
        first.start()


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test on two new nodes and return the report and whether it passed."""
    policy, capacity = (PROJECT_ROOT / "conf/routing.py").read_text(), max(64, 4 * args.phones * args.watchers)
    with NamespaceNetwork() as network, run_failover_pair(network, directory, policy, capacity) as nodes:
        with network.enter_namespace(PHONES_NAMESPACE):
            run = _BlfFaultRun(network, nodes, args)
            asyncio.run(run.run_phases())
        internal_errors = sum(node.log.count("internal error") for node in nodes)
    non_idle_count = sum(state != blf.DIALOG_STATE_OF_IDLE_PHONE for state in run.blf_tracker.state_by_watcher)
    failures = run.traffic_counters.failures
    report = {
        "calls": run.traffic_counters.answered_call_count,
        "notified": run.blf_tracker.notify_count,
        "longest_s": run.longest_stale_blf_s_by_fault,
        "lit": non_idle_count,
        "wrong": len(run.blf_tracker.phones_with_stale_blf),
        "internal_errors": internal_errors,
        "failures": failures[:10],
    }
    too_slow = max(run.longest_stale_blf_s_by_fault.values()) > args.bar
    return report, not (
        too_slow or non_idle_count or run.blf_tracker.phones_with_stale_blf or internal_errors or failures
    )


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        phones=200,
        watchers=(3, "watchers per phone"),
        rate=(8.0, "calls per second"),
        pause=(5.0, "seconds to wait after each kill"),
        only=("", "kill only this: node, supervisor, or a process name from `ps`"),
        bar=(5.0, "maximum seconds of stale BLF state"),
    )
    sys.exit(run_load_test_and_print_report(run_load_test, parser.parse_args()))
