"""Real clusters under faults: confirmed bindings survive and removed ones stay removed.

    python -m loadtests.reliability.faults [SCENARIO ...] [--seconds 10] [--seed N] [--list]

Nodes in network namespaces (requires root) replicate registrations over lossy links
(loadtests/machine/lossy_links.py). Phones register, refresh and unregister at all nodes during and
after the fault. Within five seconds of its end, all nodes must have exactly the registrations that
got a 200.

Exit status: 1 if they do not, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from loadtests.machine.lossy_links import LossyNodeLinks
from loadtests.machine.namespaces import EXIT_NOT_PERMITTED, PHONES_IP, PHONES_NAMESPACE, NamespacesNotPermitted
from loadtests.nodes.fault_nodes import FaultInjectionNode, are_nodes_in_sync, make_nodes, wait_for_convergence
from loadtests.nodes.fault_scenarios import SCENARIO_BY_NAME, ClusterFaultScenario
from loadtests.phones.agents import Registrant, TrafficCounters
from loadtests.phones.wire import SharedPhoneSocket
from loadtests.results.command import build_option_parser

# Phones that register, refresh and unregister at any node and record what was confirmed.
#
# They send in waves, so that the nodes can be compared in the pauses. After a timeout a phone tries
# another node next, as real phones do. The result of the timed-out request is unknown until a later
# one is confirmed.


SIP_PORT: Final = 5060
REGISTER_BURST_PERIOD_S: Final = 1.2
REGISTER_BURST_DURATION_S: Final = 0.6  # active part of each wave
WAIT_TIMEOUT_S: Final = 5.0  # allows three retransmissions
REGISTER_EXPIRES_S: Final = 3_600
REGISTER_BATCH_SIZE: Final = 50
NodeAddress = tuple[str, int]


@dataclass(frozen=True)
class RegisterOperation:
    """One REGISTER: whether it adds or removes the binding, and which node it was sent to."""

    cseq: int
    adds_binding: bool
    node: int
    sent_at: float


class PhoneWithRegisterLog(Registrant):
    """A phone that records the outcome of each of its REGISTERs."""

    def __init__(self, user: str, phone_socket: SharedPhoneSocket, home_node: int) -> None:
        super().__init__(user, phone_socket, TrafficCounters())
        self.home_node = home_node
        self.last_confirmed_operation: RegisterOperation | None = None
        # timed out since the last confirmed one
        self.timed_out_operations: list[RegisterOperation] = []
        self.register_outcome_log: list[str] = []

    async def register_or_unregister_at_node(self, should_register: bool, node_id: int, address: NodeAddress) -> bool:
        """Register or unregister at a node and return True if the response is 200."""
        operation = RegisterOperation(self.cseq + 1, should_register, node_id, time.time())
        response = await self.send_register(REGISTER_EXPIRES_S if should_register else 0, WAIT_TIMEOUT_S, address)
        status = response.status if response else 0
        self._record_outcome(operation, status)
        return status == 200

    def _record_outcome(self, operation: RegisterOperation, status: int) -> None:
        self.register_outcome_log.append(
            f"{operation.sent_at % 1000:.3f} "
            f"{'+' if operation.adds_binding else '-'}{operation.cseq}"
            f" at {operation.node}: {status}"
        )
        if status == 200:
            self.last_confirmed_operation = operation
            self.timed_out_operations.clear()
        elif not status:
            self.timed_out_operations.append(operation)

    def check_stored_binding(self, cseq: int | None) -> str:
        """Check a node's stored binding for this phone against what the registrar confirmed.

        `cseq` is the CSeq of the stored binding, or None if the node has no binding. Return "well"
        if the two agree, "lost" if the confirmed binding is missing, or "resurrected" if a removed
        binding is back.
        """
        confirmed = self.last_confirmed_operation
        if confirmed is None:
            return "well"
        allowed = {
            (operation.cseq if operation.adds_binding else None)
            for operation in (confirmed, *self.timed_out_operations)
        }
        if cseq in allowed:
            return "well"
        return "lost" if confirmed.adds_binding else "resurrected"


class _RegistrationLoad:
    """The simulated phones that keep registering during a cluster fault scenario, and the counts of their results."""

    def __init__(self, node_addresses: dict[int, NodeAddress], seed: int, roaming: bool) -> None:
        self.node_addresses, self.phones_use_any_node = node_addresses, roaming
        self.rng = random.Random(seed)
        self.phones: list[PhoneWithRegisterLog] = []
        self.accepted_register_count = self.rejected_register_count = self.timed_out_register_count = 0
        self.stop_event = asyncio.Event()

    async def create_and_register_phones(self, idle_phone_count: int, active_phone_count: int) -> None:
        """Create and register all phones. `idle_phone_count` of them send nothing afterwards, and
        `active_phone_count` of them keep registering and unregistering.
        """
        sockets = [await SharedPhoneSocket.open(next(iter(self.node_addresses.values())), PHONES_IP) for _ in range(8)]
        nodes = list(self.node_addresses)
        for number in range(idle_phone_count + active_phone_count):
            kind = "quiet" if number < idle_phone_count else "busy"
            home_node = nodes[number % len(nodes)]
            self.phones.append(PhoneWithRegisterLog(f"{kind}{number}", sockets[number % 8], home_node))
        for start in range(0, len(self.phones), REGISTER_BATCH_SIZE):
            batch = self.phones[start : start + REGISTER_BATCH_SIZE]
            await asyncio.gather(*(self._register_and_count(item, True, item.home_node) for item in batch))

    async def run(self) -> None:
        """Send bursts of REGISTERs from each active phone until the load is stopped."""
        busy_phones = [item for item in self.phones if item.user.startswith("busy")]
        await asyncio.gather(*(self._run_phone(item) for item in busy_phones))

    async def _run_phone(self, phone: PhoneWithRegisterLog) -> None:
        avoided_node = 0
        while not self.stop_event.is_set():
            await asyncio.sleep(self.rng.uniform(0.1, 0.9))
            if (phase := time.monotonic() % REGISTER_BURST_PERIOD_S) > REGISTER_BURST_DURATION_S:
                await asyncio.sleep(REGISTER_BURST_PERIOD_S - phase + self.rng.uniform(0, REGISTER_BURST_DURATION_S))
            if self.stop_event.is_set():
                return
            node = phone.home_node
            if self.phones_use_any_node:
                node = self.rng.choice(
                    [node_address for node_address in self.node_addresses if node_address != avoided_node]
                )
            succeeded = await self._register_and_count(phone, self.rng.random() < 0.6, node)
            avoided_node = 0 if succeeded else node

    async def _register_and_count(self, phone: PhoneWithRegisterLog, adds_binding: bool, node: int) -> bool:
        succeeded = await phone.register_or_unregister_at_node(adds_binding, node, self.node_addresses[node])
        self.accepted_register_count += succeeded
        if phone.timed_out_operations:
            self.timed_out_register_count += 1
        elif not succeeded:
            self.rejected_register_count += 1
        return succeeded

    def classify_phones_by_binding_state(self, contacts: dict[str, int]) -> dict[str, list[str]]:
        """Compare one node's bindings with what was confirmed to the phones. Group the phones into
        those whose binding is correct, missing, or present although it was removed.
        """
        phones_by_verdict: dict[str, list[str]] = {"well": [], "lost": [], "resurrected": []}
        for phone in self.phones:
            cseq = contacts.get(phone.user)
            description = f"{phone.user} has {cseq}: {'; '.join(phone.register_outcome_log[-5:])}"
            phones_by_verdict[phone.check_stored_binding(cseq)].append(description)
        return phones_by_verdict


# -- the run --------------------------------------------------------------------------------------


_MAX_CLUSTER_CONVERGENCE_S: Final = 5.0
_CONVERGENCE_TIMEOUT_S: Final = 60.0
_MAX_NODE_STATUS_AGE_S: Final = 0.3  # maximum age of a node's status report
_POST_FAULT_LOAD_DURATION_S: Final = 2.0  # minimum duration of load after the fault
_RARELY_REGISTERING_PHONE_COUNT, _OFTEN_REGISTERING_PHONE_COUNT = 300, 100
ScenarioResult = dict[str, Any]


class _ScenarioRun:
    """One run of a cluster fault scenario, such as a partition, with its nodes and the phones that
    register meanwhile.
    """

    def __init__(
        self, scenario: ClusterFaultScenario, lossy_links: LossyNodeLinks, nodes: list[FaultInjectionNode], seed: int
    ) -> None:
        self.scenario, self.lossy_links, self.nodes = scenario, lossy_links, nodes
        addresses = {node.node_number: (node.host, SIP_PORT) for node in nodes}
        self.registration_load = _RegistrationLoad(addresses, seed, scenario.phones_use_any_node)

    async def run_scenario(self, seconds: float) -> ScenarioResult:
        """Run the scenario under load and return the results."""
        await self.registration_load.create_and_register_phones(
            _RARELY_REGISTERING_PHONE_COUNT, _OFTEN_REGISTERING_PHONE_COUNT
        )
        await asyncio.to_thread(wait_for_convergence, self.nodes)
        load_task = asyncio.create_task(self.registration_load.run())
        await asyncio.sleep(1.5)
        if self.scenario.phones_stop_before_fault_ends:
            wait_s = max(1.0, seconds - WAIT_TIMEOUT_S - 1.0)
            asyncio.get_running_loop().call_later(wait_s, self.registration_load.stop_event.set)
        await asyncio.to_thread(self.scenario.inject_fault, self.lossy_links, self.nodes, seconds)
        healed_at = time.monotonic()
        first_agreement_s = await asyncio.to_thread(wait_until_nodes_agree, self.nodes, healed_at)
        await asyncio.sleep(max(0.0, healed_at + _POST_FAULT_LOAD_DURATION_S - time.monotonic()))
        self.registration_load.stop_event.set()
        await load_task
        stopped_at = time.monotonic()
        last_agreement_s = await asyncio.to_thread(wait_until_nodes_agree, self.nodes, stopped_at)
        results = await asyncio.to_thread(self._check_bindings)
        return {"equal_s": first_agreement_s, "equal_after_load_s": last_agreement_s, **results}

    def _check_bindings(self) -> ScenarioResult:
        """Compare the nodes' bindings with what was confirmed to the phones."""
        verdicts = [
            self.registration_load.classify_phones_by_binding_state(node.contact_cseq_by_user()) for node in self.nodes
        ]
        lost = {description for verdict in verdicts for description in verdict["lost"]}
        resurrected = {description for verdict in verdicts for description in verdict["resurrected"]}
        logs = "".join(node.log for node in self.nodes)
        return {
            "acknowledged": self.registration_load.accepted_register_count,
            "unanswered": self.registration_load.timed_out_register_count,
            "refused": self.registration_load.rejected_register_count,
            "lost": len(lost),
            "resurrected": len(resurrected),
            "tales": sorted(lost | resurrected)[:8],
            "internal_errors": logs.count("internal error") + logs.count("Traceback"),
        }


def wait_until_nodes_agree(nodes: list[FaultInjectionNode], since: float) -> float | None:
    """Wait until all nodes agree; return the seconds from `since`, or None on timeout."""
    while (elapsed_s := time.monotonic() - since) < _CONVERGENCE_TIMEOUT_S:
        if are_nodes_in_sync(nodes):
            time.sleep(_MAX_NODE_STATUS_AGE_S)  # the status reports may be stale
            if are_nodes_in_sync(nodes):
                return round(elapsed_s, 2)
        time.sleep(0.05)
    return None


def _run_fault_scenario(scenario: ClusterFaultScenario, args: argparse.Namespace, directory: Path) -> ScenarioResult:
    """Run one scenario on fresh nodes and return the results."""
    started_at = time.monotonic()
    with LossyNodeLinks(scenario.node_count, args.seed) as links:
        nodes = make_nodes(links, directory, extra_settings=scenario.extra_cluster_toml)
        try:
            for node in nodes:
                node.start(30.0)
            wait_for_convergence(nodes)
            run = _ScenarioRun(scenario, links, nodes, args.seed)
            with links.enter_namespace(PHONES_NAMESPACE):
                results = asyncio.run(run.run_scenario(args.seconds))
            results["table_clean"] = all(node.check_shared_table_integrity().returncode == 0 for node in nodes)
        finally:
            for node in nodes:
                node.kill_all_processes()
        if args.keep:
            for node in nodes:
                Path(f"{args.keep}-{scenario.name}-{node.node_number}.log").write_text(node.log)
        results["packets"] = [links.forwarded_packet_count, links.dropped_packet_count]
    results["seconds"] = round(time.monotonic() - started_at, 1)
    return results


def _passes_all_checks(result: ScenarioResult) -> bool:
    """Return True if a scenario's results pass all checks."""
    equal_s = result["equal_s"]
    return (
        equal_s is not None
        and equal_s <= _MAX_CLUSTER_CONVERGENCE_S
        and result["equal_after_load_s"] is not None
        and not (result["lost"] or result["resurrected"] or result["internal_errors"])
        and not result["refused"]
        and result["table_clean"]
    )


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = build_option_parser(__doc__, seconds=(10.0, "how long a fault lasts"), seed=int(time.time()))
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="scenarios to run; default: all")
    parser.add_argument("--keep", help="keep the logs, with this path prefix")
    parser.add_argument("--list", action="store_true", help="list the scenarios and exit")
    args = parser.parse_args()
    unknown = set(args.scenarios) - set(SCENARIO_BY_NAME)
    if unknown:
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}; see --list")
    return args


def main() -> int:
    args = parse_arguments()
    if args.list:
        for scenario in SCENARIO_BY_NAME.values():
            print(f"{scenario.name:22} {scenario.node_count} nodes: {scenario.description}")
        return 0
    results: dict[str, ScenarioResult] = {}
    for name in args.scenarios or SCENARIO_BY_NAME:
        with tempfile.TemporaryDirectory(prefix="faults-") as directory:
            try:
                results[name] = result = _run_fault_scenario(SCENARIO_BY_NAME[name], args, Path(directory))
            except NamespacesNotPermitted as error:
                print(error, file=sys.stderr)
                return EXIT_NOT_PERMITTED
        print(name, json.dumps(result), flush=True)
    print(f"\n{'scenario':22} {'acknowledged':>12} {'lost':>5} {'resurrected':>11} {'equal':>7}")
    for name, result in results.items():
        agreement_text = "never" if result["equal_s"] is None else f"{result['equal_s']:.1f} s"
        print(
            f"{name:22} {result['acknowledged']:12} {result['lost']:5} {result['resurrected']:11}"
            f" {agreement_text:>7}{'' if _passes_all_checks(result) else '  FAILED'}"
        )
    return 0 if all(map(_passes_all_checks, results.values())) else 1


if __name__ == "__main__":
    sys.exit(main())
