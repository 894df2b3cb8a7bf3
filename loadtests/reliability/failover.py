"""Failover test: calls survive when the virtual IP moves from one node to the other.

    python -m loadtests.reliability.failover [--calls 200] [--how kill|move|return] [--seed N]

Two nodes in network namespaces (requires root) listen on a virtual IP, held by the first. When all
calls are up, a third of them still ringing, the first node is killed with SIGKILL, or keeps running
with --how move, and the virtual IP moves to the second node.

Ringing calls are then answered or cancelled. The others are ACKed, re-INVITEd, pinged, hung up, or
ended by their lifetime. With --how return the first node restarts and gets the virtual IP back
before the calls end. Every call must end as its phones intend and have exactly one CDR.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, VIRTUAL_IP, NamespaceNetwork, node_static_address
from loadtests.nodes.servers import DOMAIN, ServerFailed, Sipherd, wait_until
from loadtests.phones.agents import Registrant, TrafficCounters
from loadtests.phones.failover_calls import (
    CALL_KIND_WEIGHTS,
    CALL_KINDS_ENDING_AT_FAILOVER,
    CDR_REASON_BY_CALL_KIND,
    CDR_REASON_CALLER_BYE,
    FailoverCall,
    FailoverCallee,
    FailoverEvents,
)
from loadtests.phones.wire import TRANSACTION_TIMEOUT_S, SharedPhoneSocket
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

# -- Two nodes that listen on one address, each in a namespace of its own -------------------------


POLICY = """
from proxy.api.request import Request


async def on_request(request: Request) -> None:
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    elif request.method == "INVITE":
        kind = request.message.call_id.partition(b"-")[0]
        flags = "Pp" if kind == b"pinged" else ""
        request.create_dialog(flags, timeout=LIFETIME if kind == b"forever" else 0)
        request.join_profile("kind", kind.decode())
        if request.join_profile("all", limit=CAP):
            request.relay(request.lookup())
        else:
            request.reply(486, "Too many calls")
    else:
        request.reply(200)
"""
SETTINGS = """
[node]
id = {id}
domains = ["{domain}"]
secret = "the two nodes of this test share it"
runtime_dir = "var"
[listen]
udp = ["{virtual}:5060"]
[workers]
udp = 2
drain_seconds = 1
[location]
capacity = 1_000
sharing_tag = "vip"
[routing]
script = "policy.py"
[dialog]
enabled = true
capacity = {capacity}
profiles = ["kind"]
profiles_no_value = ["all"]
delete_delay = 2
options_ping_interval = 1
cdr_file = "cdr.jsonl"
sharing_tag = "vip"
[cluster]
bind = "tcp://{own}:6300"
peers = {{ {other_id} = "tcp://{other}:6300" }}
tags = {{ vip = {{ address = "{virtual}" }} }}
insecure = true
seed = true
seed_fallback_interval = 1
"""


class FailoverNode(Sipherd):
    """A node of the failover pair, in its own network namespace."""

    def __init__(self, network: NamespaceNetwork, directory: Path, node_number: int, calls: int, life: int) -> None:
        super().__init__(directory, port=5060)
        self.network, self.node_number = network, node_number
        peer_id = 3 - node_number
        settings = SETTINGS.format(
            id=node_number,
            other_id=peer_id,
            own=node_static_address(node_number),
            other=node_static_address(peer_id),
            virtual=VIRTUAL_IP,
            domain=DOMAIN,
            capacity=max(64, 4 * calls),
        )
        self.config_path.write_text(settings)
        policy = POLICY.replace("LIFETIME", str(life)).replace("CAP", str(calls))
        (directory / "policy.py").write_text(policy)

    def server_command_line(self) -> list[str]:
        return self.network.command_in_namespace(self.node_number, super().server_command_line())

    def wait_ready(self, deadline: float) -> None:
        """Wait until the control socket responds."""
        while time.monotonic() < deadline:
            if self.process is None or self.process.poll() is not None:
                break
            try:
                self.ctl("get_statistics", statistics="dialog:active_dialogs")
            except ServerFailed:
                time.sleep(0.05)
            else:
                return
        raise ServerFailed(f"node {self.node_number} does not start:\n{self.log[-4000:]}")

    def is_synced(self) -> bool:
        """Return True if the node reports that it is synced and all its peer links are up."""
        try:
            clusters = self.ctl("clusterer_list_cap")["Clusters"]
            nodes = self.ctl("clusterer_list")["Clusters"][0]["Nodes"]
        except (ServerFailed, LookupError):
            return False
        states = {capability["state"] for cluster in clusters for capability in cluster["Capabilities"]}
        return states == {"Ok"} and all(node["link_state"] == "Up" for node in nodes)

    def is_active(self) -> bool:
        """Return True if this node considers itself the holder of the virtual IP (its sharing tag is active)."""
        tags = self.ctl("clusterer_list_shtags")
        return any(tag["Tag"].startswith("vip") and tag["State"] == "active" for tag in tags)

    def dialog_counts(self) -> dict[str, Any]:
        """Return the node's dialog list summary, dialog counters and profile size."""
        dialogs = self.ctl("dlg_list")
        states = Counter(dialog["state"] for dialog in dialogs["Dialogs"])
        counts = self.statistics("dialog:active_dialogs", "dialog:early_dialogs")
        return {
            "dialogs": len(dialogs["Dialogs"]),
            "states": {str(state): count for state, count in sorted(states.items())},
            "up": sorted(dialog["callid"] for dialog in dialogs["Dialogs"] if dialog["state"] < 5),
            "active": counts["dialog:active_dialogs"],
            "early": counts["dialog:early_dialogs"],
            "profile": self.ctl("profile_get_size", profile="all")["Profile"]["count"],
        }

    def read_cdrs(self) -> list[dict[str, Any]]:
        """Return the parsed lines of the node's CDR file."""
        path = self.directory / "cdr.jsonl"
        return [json.loads(row) for row in path.read_text().splitlines()] if path.exists() else []


# -- the run --------------------------------------------------------------------------------------


class _FailoverRun:
    """One run of the failover test: its two nodes, and the calls that are in progress when the virtual IP moves."""

    def __init__(self, network: NamespaceNetwork, nodes: list[FailoverNode], args: argparse.Namespace) -> None:
        self.network, self.nodes, self.args = network, nodes, args
        self.rng = random.Random(args.seed)
        self.counters = TrafficCounters()
        self.calls: list[FailoverCall] = []
        self.report_fields: dict[str, Any] = {}
        self.failover_events = FailoverEvents()

    async def run_calls(self) -> None:
        server = (VIRTUAL_IP, 5060)
        sockets = [await SharedPhoneSocket.open(server, PHONES_IP) for _ in range(8)]
        phones = [
            FailoverCallee(phone_socket, self.counters, self.rng, self.failover_events)
            for phone_socket in [await SharedPhoneSocket.open(server, PHONES_IP) for _ in range(8)]
        ]
        users = [
            Registrant(f"callee{i}", registrant.phone_socket, self.counters) for i, registrant in enumerate(phones)
        ]
        await asyncio.gather(*(user.register(3600) for user in users))
        weighted_kinds = [kind for kind, weight in CALL_KIND_WEIGHTS.items() for _ in range(weight)]
        tasks = []
        for number in range(self.args.calls):
            socket_index = number % 8
            call = FailoverCall(
                sockets[socket_index],
                users[socket_index].user,
                weighted_kinds[number % len(weighted_kinds)],
                phones[socket_index],
            )
            self.calls.append(call)
            tasks.append(asyncio.ensure_future(call.run()))
            await asyncio.sleep(1 / self.args.rate)
        ready = [asyncio.ensure_future(call.ready_for_failover.wait()) for call in self.calls]
        await asyncio.wait(ready, timeout=TRANSACTION_TIMEOUT_S)
        await asyncio.sleep(self.args.pause)
        self.report_fields["before"] = await asyncio.to_thread(self._dialog_counts_by_node, self.nodes)
        self.failover_events.node_about_to_fail.set()
        await asyncio.to_thread(self._end_calls_by_command)
        await asyncio.sleep(0.3)
        await asyncio.to_thread(self.fail_over)
        self.failover_events.virtual_ip_moved.set()
        if self.args.how == "return":
            await asyncio.to_thread(self._fail_back)
        surviving_calls = [
            call
            for call in self.calls
            if call.scenario_name != "cancelled" and call.scenario_name not in CALL_KINDS_ENDING_AT_FAILOVER
        ]
        for _ in range(400):
            if all(call.is_up for call in surviving_calls):
                break
            await asyncio.sleep(0.05)
        await self._compare_dialog_counts(self.nodes if self.args.how == "return" else self.nodes[1:])
        self.failover_events.hang_up_allowed.set()
        callee_tasks = {task for phone in phones for task in phone.tasks}
        await asyncio.wait([*tasks, *callee_tasks], timeout=self.args.lifetime + 90)
        for task in [*tasks, *ready, *callee_tasks]:
            task.cancel()
        for phone_socket in sockets + [phone.phone_socket for phone in phones]:
            phone_socket.close()

    async def _compare_dialog_counts(self, nodes: list[FailoverNode]) -> None:
        """Wait until the nodes' dialog counts match the calls that are up, and record both."""
        for _ in range(20):
            await asyncio.sleep(0.25)
            live_count = sum(call.is_up and not call.remote_hang_up_event.is_set() for call in self.calls)
            actual_counts = await asyncio.to_thread(self._dialog_counts_by_node, nodes)
            self.report_fields |= {"live": live_count, "after": actual_counts}
            if all(counts["dialogs"] == counts["profile"] == live_count for counts in actual_counts.values()):
                return

    def _dialog_counts_by_node(self, nodes: list[FailoverNode]) -> dict[int, dict[str, Any]]:
        """Return the dialog counts of each node."""
        return {node.node_number: node.dialog_counts() for node in nodes}

    def _end_calls_by_command(self) -> None:
        """Run `dlg_end_dlg` on the second node for each call whose test scenario is to be ended by an operator."""
        for call in self.calls:
            if call.scenario_name == "operator":
                self.nodes[1].ctl("dlg_end_dlg", dialog_id=call.call_id)

    def fail_over(self) -> None:
        """Kill the first node and move the virtual IP to the second. With `--how move`, the first
        node keeps running.
        """
        first, second = self.nodes
        if self.args.how != "move":
            first.kill_all_processes()
        started_at = time.monotonic()
        self.network.move_virtual_ip(2)
        if not wait_until(second.is_active, 10.0):
            self.counters.failures.append("the second node is not active for the virtual IP")
        self.report_fields["seconds_to_active"] = round(time.monotonic() - started_at, 2)

    def _fail_back(self) -> None:
        """Restart the first node with its old tables and move the virtual IP back to it."""
        first = self.nodes[0]
        first.start(30.0)
        if not wait_until(first.is_synced, 20.0, 0.1):
            self.counters.failures.append("the first node does not come back")
        self.network.move_virtual_ip(1)
        if not wait_until(first.is_active, 10.0):
            self.counters.failures.append("the first node is not active for the virtual IP")


def _check_call_endings(run: _FailoverRun) -> dict[str, Any]:
    """After a failover, report the dialogs left on the second node, and the calls that do not have
    exactly one correct CDR.
    """
    second = run.nodes[1]

    def records() -> list[dict[str, Any]]:
        return [cdr for node in run.nodes for cdr in node.read_cdrs()]

    wait_until(lambda: len(records()) >= len(run.calls), 20.0, 0.25)
    time.sleep(0.5)  # give duplicates time to appear
    cdrs = records()
    by_call = Counter(cdr["call_id"] for cdr in cdrs)
    outcomes = {cdr["call_id"]: (cdr["reason"], cdr["code"]) for cdr in cdrs}
    wrong_cdrs = [
        (call.call_id, by_call[call.call_id], outcomes.get(call.call_id))
        for call in run.calls
        if by_call[call.call_id] != 1
        or outcomes[call.call_id] != CDR_REASON_BY_CALL_KIND.get(call.scenario_name, CDR_REASON_CALLER_BYE)
    ]
    return {"left": second.dialog_counts(), "records": len(cdrs), "wrong": wrong_cdrs[:20], "bad": len(wrong_cdrs)}


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    started_at = time.monotonic()
    with NamespaceNetwork() as network:
        directories = [directory / name for name in ("first", "second")]
        for node_directory in directories:
            node_directory.mkdir()
        first, second = (
            FailoverNode(network, node_directory, number, args.calls, args.lifetime)
            for number, node_directory in enumerate(directories, 1)
        )
        network.move_virtual_ip(1)
        with first, second:
            for node in (first, second):
                if not wait_until(node.is_synced, 20.0, 0.1):
                    raise ServerFailed(f"node {node.node_number} is not synced:\n{node.log[-4000:]}")
            run = _FailoverRun(network, [first, second], args)
            with network.enter_namespace(PHONES_NAMESPACE):
                asyncio.run(run.run_calls())
            audit = _check_call_endings(run)
            table_check = second.check_shared_table_integrity()
            logs = first.log + second.log
    before = run.report_fields["before"]
    report = {
        "seed": args.seed,
        "how": args.how,
        "calls": args.calls,
        "seconds": round(time.monotonic() - started_at, 1),
        **run.report_fields,
        **audit,
        "answered": run.counters.answered_call_count,
        "cancelled": run.counters.cancelled_call_count,
        "merged": run.counters.merged_request_count,
        "internal_errors": logs.count("internal error"),
        "table_clean": table_check.returncode == 0,
        "failures": run.counters.failures[:20],
        "failure_count": len(run.counters.failures),
    }
    in_sync = before[1] == before[2] and before[1]["profile"] == args.calls
    counts_match = all(
        counts["profile"] == counts["dialogs"] == counts["active"] == run.report_fields["live"]
        for counts in run.report_fields["after"].values()
    )
    left = audit["left"]
    is_clean = not (left["dialogs"] or left["active"] or left["early"] or left["profile"])
    passed = (
        in_sync
        and counts_match
        and is_clean
        and audit["records"] == args.calls
        and not audit["bad"]
        and not run.counters.failures
        and run.counters.answered_call_count + run.counters.cancelled_call_count == args.calls
        and not run.counters.merged_request_count
        and not report["internal_errors"]
        and table_check.returncode == 0
    )
    return report, passed


def parse_arguments(*argv: str) -> argparse.Namespace:
    """Parse the command line."""
    parser = build_option_parser(
        __doc__,
        calls=200,
        rate=(60.0, "new calls per second"),
        lifetime=(30, "dialog lifetime in seconds"),
        pause=(0.5, "seconds before the failover"),
        seed=int(time.time()),
    )
    parser.add_argument("--how", choices=("kill", "move", "return"), default="kill")
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(run_load_test, parse_arguments(*sys.argv[1:])))
