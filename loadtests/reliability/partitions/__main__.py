"""Injects faults of the network into the pair of docs/provider.md under keepalived, and counts the harmed calls.

    python -m loadtests.reliability.partitions [--targets standby,active] [--faults send-only] [--witness]
        [--witness-delay 0.3] [--network plain|rejecting-router|arp-only-router|office]

Each fault runs for each duration, with either node active, during the calls of the ledger test. Some calls last longer
than any fault. It requires root, keepalived, nftables and rtpengine, and for --witness redis-server.

Under every fault, each CDR must agree with the parties' messages, and no dead call may stay open. In addition:

standby, firewall, witness: no call may be harmed, and the virtual IP must not move.
split: the same, with a witness. Without one, both nodes serve, and the harm to calls is only reported.
active: no established call may be dropped, or be silent for more than 2.5 s. A lossy link makes the audio
    choppy until the node hands over, so there the limit applies to each gap. Requests during the fault may fail.
switch: the same, but silence is counted from the end of the outage.
rack: a node fails together with the router, whose backup needs 3 s. The same, with a limit of 15 s. That limit
    for two faults also applies if the witness fails together with the active node, and the router responds only to ARP
    or has spent its ICMP rate limit on other packets.

The same limits apply to the time in which the virtual IP does not respond (`gap_s`). As a control, plain keepalived
moves a second address between the same machines, starting on the active node
(`plain_keepalived_gap_s`).

--cloud-delay makes the virtual IP a cloud's floating IP, whose traffic follows so many seconds after each election.
Twice that time is added to the allowed silence, because the intervals between retransmissions double.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import random
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.driver import (
    MAX_REPLICATION_LAG_S,
    audit_calls,
    find_leftover_call_state,
    place_calls,
)
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import Call, SimulatedTraffic
from loadtests.reliability.ledger.violations import (
    Excuse,
    Kind,
    Violation,
    excuse_lost_messages,
    excuse_split_brain,
    excuse_unreplicated_change,
)
from loadtests.reliability.partitions import faults
from loadtests.reliability.partitions.control import Control
from loadtests.reliability.partitions.networks import NETWORKS
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_FAULTS_BY_TARGET: Final = {
    "standby": faults.NODE_FAULTS,
    "firewall": faults.FIREWALL_FAULTS,
    "witness": faults.WITNESS_FAULTS,
    "split": faults.SPLIT_FAULTS,
    "active": faults.NODE_FAULTS,
    "switch": faults.SWITCH_FAULTS,
    "rack": faults.RACK_FAULTS,
}
_DISRUPTIVE_TARGETS: Final = ("active", "switch", "rack")  # their faults interrupt the service
_MAX_SILENCE_S: Final = 2.5
_MAX_SILENCE_AFTER_TWO_FAULTS_S: Final = 15.0
_MIN_SUMMED_GAP_S: Final = 1.0  # shorter gaps are lost packets
_PACKET_INTERVAL_S: Final = 0.1
_SETTLE_S: Final = 5.0  # before and after each fault
_LONG_CALL_S: Final = 70.0
_LONG_CALL_INTERVAL: Final = 10  # one call in so many is long
_USERS_PER_CALL: Final = 3
_MAX_RECOVERY_S: Final = 30.0


class TrafficWithLongCalls(SimulatedTraffic):
    """The ledger test's calls, some of which outlast any fault."""

    def plan_call(self, kind: str, hides_topology: bool) -> Call:
        """Return a new call."""
        call = super().plan_call(kind, hides_topology)
        if len(self.calls) % _LONG_CALL_INTERVAL == 0 and kind != "dead":  # its end takes a minute to detect
            call.talk_s = _LONG_CALL_S
        return call


@dataclass
class Trial:
    """One injection of a fault. The times are monotonic."""

    target: str
    fault: str
    seconds: int
    active_node: int
    is_double_fault: bool
    started_at: float = 0.0
    healed_at: float = 0.0
    ended_at: float = 0.0
    address_moves: int = 0

    @property
    def reachable_at(self) -> float:
        """The time from which phones could reach some node."""
        starts = {"switch": self.healed_at, "rack": self.started_at + faults.VRRP_ROUTER_FAILOVER_S}
        return starts.get(self.target, self.started_at)

    @property
    def max_silence_s(self) -> float:
        """The limit for the gaps in the service and in the audio after `reachable_at`."""
        return _MAX_SILENCE_AFTER_TWO_FAULTS_S if self.is_double_fault else _MAX_SILENCE_S


def _list_trials(target: str, args: argparse.Namespace) -> list[Trial]:
    """Return a target's trials, in an order that needs few switchovers."""
    names = [name for name in _FAULTS_BY_TARGET[target] if not args.faults or name in args.faults.split(",")]
    if args.network != "office":
        names = [name for name in names if name != "office-switch"]
    choices = product(names, map(int, args.seconds.split(",")), map(int, args.active.split(",")))
    # Where only the witness gives round trips, its loss looks to the standby like a fault of its own firewall.
    needs_witness = args.witness and args.network in ("arp-only-router", "rejecting-router")
    trials = [
        Trial(target, name, seconds, node, target == "rack" or (needs_witness and name == "hypervisor"))
        for name, seconds, node in choices
    ]
    return trials if target == "active" else sorted(trials, key=lambda trial: trial.active_node)


def _run_trials(pair: faults.PartitionedPair, control: Control, trials: list[Trial]) -> None:
    for trial in trials:
        pair.make_active(trial.active_node)
        control.restart(pair.active_node, pair.standby_node)
        time.sleep(_SETTLE_S)
        print(f"{time.monotonic():.3f} {time.strftime('%T', time.gmtime())} {trial}", file=sys.stderr, flush=True)
        moves, trial.started_at = pair.count_address_moves(), time.monotonic()
        node = pair.active_node if trial.target == "active" else pair.standby_node
        _FAULTS_BY_TARGET[trial.target][trial.fault](pair, node, trial.seconds)
        trial.healed_at = time.monotonic()
        time.sleep(_SETTLE_S)
        pair.wait_until_healthy_with_one_active_node()
        trial.address_moves, trial.ended_at = pair.count_address_moves() - moves, time.monotonic()


def _measure_silence_s(call: Call, trial: Trial) -> float:
    """Return the longest gap in a call's audio during a trial, or the sum of its long gaps if that is more."""
    start = trial.reachable_at
    is_choppy = trial.fault == "lossy"
    periods = audit.list_packet_gaps(call) if is_choppy else audit.list_silences(call)
    gaps = [min(gap_end, trial.ended_at) - max(gap_start, start) for gap_start, gap_end in periods]
    sum_s = 0.0 if is_choppy else sum(gap for gap in gaps if gap >= _MIN_SUMMED_GAP_S)
    return max([sum_s, *gaps])


def _overlaps(network: UserAgentEventLoop, trial: Trial, call: Call) -> bool:
    log = network.message_log_by_call[call.call_before_transfer or call]
    return bool(log) and log[0][0] <= trial.ended_at and trial.started_at <= log[-1][0]


def _summarize(
    trial: Trial, network: UserAgentEventLoop, control: Control, violations: list[Violation]
) -> LoadTestJsonReport:
    """Count the calls that overlapped a trial, and what they suffered."""
    calls = [call for call in network.traffic.calls.values() if _overlaps(network, trial, call)]
    harms = [each for each in violations if each.call in calls]
    silences = {call: _measure_silence_s(call, trial) for call in calls}
    if trial.target in _DISRUPTIVE_TARGETS:
        too_long = [(call, seconds) for call, seconds in silences.items() if seconds > trial.max_silence_s]
        network.print_traces([Violation(f"for {seconds:.1f} s", call, Kind.SILENT) for call, seconds in too_long])
    return {
        "trial": f"{trial.target} {trial.fault} {trial.seconds} s, node {trial.active_node} active",
        "calls": len(calls),
        "failed": len({each.call for each in harms if each.kind is not Kind.SILENT}),
        "dropped": len({each.call for each in harms if each.kind is Kind.DROPPED}),
        "silence_s": round(max(silences.values()), 1),
        "gap_s": control.service.measure_gap_s(trial.reachable_at, trial.ended_at),
        "plain_keepalived_gap_s": control.plain_keepalived.measure_gap_s(trial.reachable_at, trial.ended_at),
        "address_moves": trial.address_moves,
    }


def _list_excuses(network: UserAgentEventLoop, trials: list[Trial], has_witness: bool) -> list[Excuse]:
    """Return what the trials of one target excuse."""

    def overlaps_trial(call: Call) -> bool:
        return any(_overlaps(network, trial, call) for trial in trials)

    def has_message_during_fault(call: Call) -> bool:
        times = [timestamp for timestamp, _ in network.message_log_by_call[call]]
        return any(
            trial.started_at - MAX_REPLICATION_LAG_S <= timestamp <= trial.healed_at + _MAX_SILENCE_S
            for trial in trials
            for timestamp in times
        )

    def has_message_at_cut(call: Call) -> bool:
        times = [timestamp for timestamp, _ in network.message_log_by_call[call]]
        cuts = [trial.started_at for trial in trials if trial.target == "active" or trial.fault == "with-active"]
        return any(abs(timestamp - cut) <= MAX_REPLICATION_LAG_S for cut in cuts for timestamp in times)

    if trials[0].target in _DISRUPTIVE_TARGETS:
        judged_by_trial = Excuse("has a limit for each trial", frozenset({Kind.SILENT}), overlaps_trial)
        return [
            excuse_lost_messages(has_message_during_fault),
            excuse_unreplicated_change(has_message_at_cut),
            judged_by_trial,
        ]
    return [excuse_split_brain(overlaps_trial)] if trials[0].target == "split" and not has_witness else []


def _find_problems_of_trial(trial: Trial, row: LoadTestJsonReport, args: argparse.Namespace) -> Iterator[str]:
    if trial.target == "split" and not args.witness:
        return
    limit_s = trial.max_silence_s + 2 * args.cloud_delay
    if row["gap_s"] > limit_s:
        yield f"{row['trial']}: no node has served for too long"
    if trial.target not in _DISRUPTIVE_TARGETS and row["address_moves"]:
        yield f"{row['trial']}: the virtual IP has moved"
    if trial.target in _DISRUPTIVE_TARGETS and row["silence_s"] > limit_s:
        yield f"{row['trial']}: too much silence"


def _test_target(
    network: UserAgentEventLoop,
    pair: faults.PartitionedPair,
    control: Control,
    trials: list[Trial],
    args: argparse.Namespace,
) -> tuple[list[LoadTestJsonReport], list[str]]:
    """Run the trials of one target. Return a row for each, and the problems."""
    started_at = time.monotonic()
    place_calls(network, pair, args.rate, random.Random(args.seed), lambda: _run_trials(pair, control, trials))
    verdict = audit_calls(network, pair, _list_excuses(network, trials, args.witness))
    violations, excused = ([x for x in found if not x.call or x.call.began_at >= started_at] for found in verdict[:2])
    network.print_traces(violations + [each for each in excused if each.kind is not Kind.SILENT])
    rows = [_summarize(trial, network, control, violations + excused) for trial in trials]
    print(*rows, sep="\n", file=sys.stderr, flush=True)
    problems = [*map(str, violations)]
    for trial, row in zip(trials, rows, strict=True):
        problems += _find_problems_of_trial(trial, row, args)
    return rows, [*problems, *find_leftover_call_state(pair.nodes)]


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    rows, problems = [], []
    targets = [name for name in args.targets.split(",") if args.witness or name != "witness"]
    trial_groups = [trials for name in targets if (trials := _list_trials(name, args))]
    longest_s = sum(trial.seconds + _MAX_RECOVERY_S for trials in trial_groups for trial in trials)
    witness_delay_s = args.witness_delay if args.witness else None
    with (
        NamespaceNetwork() as network,
        closing(faults.PartitionedPair(network, directory, args.network, witness_delay_s)) as pair,
        network.enter_namespace(PHONES_NAMESPACE),
        closing(Control()) as control,
        closing(UserAgentEventLoop(args.seed, _PACKET_INTERVAL_S, traffic_class=TrafficWithLongCalls)) as agents,
    ):
        agents.run_during(lambda: pair.start(int(_USERS_PER_CALL * args.rate * longest_s)))
        if args.cloud_delay:
            threading.Thread(target=pair.move_floating_ip, args=(args.cloud_delay,), daemon=True).start()
        for trials in trial_groups:
            new_rows, new_problems = _test_target(agents, pair, control, trials, args)
            rows, problems = rows + new_rows, problems + new_problems
        problems += [f"bug: see the log of node {x.node_number}" for x in pair.nodes if x.count_tracebacks()]
    for node in pair.nodes if problems else ():
        print(f"The log of node {node.node_number}:\n{node.log}", file=sys.stderr)
    return {"calls": len(agents.traffic.calls), "trials": rows, "problems": problems[:20]}, not problems


def main() -> int:
    parser = build_option_parser(
        __doc__,
        targets=(",".join(_FAULTS_BY_TARGET), "what fails"),
        faults=("", "only these faults"),
        seconds=("3,45", "the durations of each fault"),
        active=("1,2", "the nodes that are active before each fault"),
        rate=(2.0, "calls per second"),
        network=("plain", "one of " + ", ".join(NETWORKS)),
        witness_delay=(0.0, "seconds that each of its responses takes"),
        cloud_delay=0.0,
        seed=1,
    )
    parser.add_argument("--witness", action="store_true", help="add a Redis server as the witness")
    return run_load_test_and_print_report(run_load_test, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
