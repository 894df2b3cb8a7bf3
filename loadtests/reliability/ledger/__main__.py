"""Runs mixed calls through the two nodes of docs/provider.md while injecting faults, and compares
the nodes' CDRs with what the parties observed.

    python -m loadtests.reliability.ledger [--faults move,kill] [--seconds 8] [--keepalived [--witness]]

Two real servers run the set-up of docs/provider.md in network namespaces (requires root). Phones
and carriers place local, incoming, outgoing, cancelled, unanswered, topology-hidden, transferred and
forwarded calls, and send RTP through an rtpengine on each node. Every third subscriber is a PBX that is
known by its address, and one such customer is suspended. A second tenant has ring and hunt groups,
and mobiles that ring beside the phones. At the end, what the parties saw is compared
with both nodes' CDRs, dialogs and call counts. A call may be silent only just after the loss of a relay.

The carriers have rate decks, and write their own bill, with which each CDR's cost must agree. Each minute, a dialler
with another stolen password calls on twelve channels. "dialler_cents" has its bill; the cap is 100.

Faults: calm (none), move (the virtual IP moves), kill (power loss), workers (worker crashes), pause
(all processes stop for two seconds), restart (without a failover), reload (many in a row), drain
(graceful shutdown), wipe (erased disk), isolate (standby disconnected), split (split brain),
spool (unwritable CDR file), relay-restart, relay-crash and relay-cut (only its control link fails).
The fault database (all queries of users fail) is no default, because the users must have been preloaded,
which takes some 400 calls: `--faults calm,calm,calm,database --seconds 15 --rate 10`.
A call may fail only in a split brain without a witness, or if it changed in the last
moment before its node was cut off. The report counts those calls as "excused": they do not fail the
test, unless their CDR is wrong. "harmed" lists every call that went wrong with the faults that it met, and
"silence_by_fault" counts the calls that were silent for more than half a second.

The parties' INVITEs are as large as those of a real PBX, and the carriers also listen on TCP. --carriers
says how the nodes reach them: as in the tutorial, or over tcp.

With --first FOLDER both nodes start as an older version, and the fault "upgrade" restarts the standby
as this one. So `--faults upgrade,kill,kill,move,upgrade,move` fails over in both directions of a mixed
cluster, and then completes a rolling upgrade. The fault "in-place" upgrades both nodes without a restart.
With --first the nodes run the basic provider policy, and no call is forwarded.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import gc
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.reliability.ledger import audit, harm
from loadtests.reliability.ledger.dialler import DiallerSeries
from loadtests.reliability.ledger.driver import audit_calls, find_leftover_call_state, place_calls
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.pair import ActiveStandbyPair
from loadtests.reliability.ledger.tariffs import DECKS
from loadtests.reliability.ledger.traffic import ALL_SCENARIOS, SimulatedTraffic
from loadtests.reliability.ledger.trunks import TrunkTraffic
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_DEFAULT_FAULTS: Final = (
    "calm,move,workers,pause,restart,reload,kill,isolate,drain,spool,wipe,split,relay-restart,relay-crash,relay-cut"
)
_INJECTOR_BY_FAULT_NAME: Final[dict[str, Callable[[ActiveStandbyPair, float], None]]] = {
    "calm": ActiveStandbyPair.run_without_fault,
    "move": ActiveStandbyPair.inject_virtual_ip_move,
    "kill": ActiveStandbyPair.inject_power_loss,
    "workers": ActiveStandbyPair.inject_worker_crashes,
    "pause": ActiveStandbyPair.inject_pause,
    "restart": ActiveStandbyPair.inject_restart,
    "upgrade": ActiveStandbyPair.inject_standby_upgrade,
    "in-place": ActiveStandbyPair.inject_in_place_upgrade,
    "reload": ActiveStandbyPair.inject_reloads,
    "drain": ActiveStandbyPair.inject_graceful_shutdown,
    "spool": ActiveStandbyPair.inject_unwritable_cdr_file,
    "database": ActiveStandbyPair.inject_database_outage,
    "wipe": ActiveStandbyPair.inject_disk_wipe,
    "isolate": ActiveStandbyPair.inject_node_isolation,
    "split": ActiveStandbyPair.inject_split_brain,
    "relay-restart": ActiveStandbyPair.inject_relay_restart,
    "relay-crash": ActiveStandbyPair.inject_relay_crash,
    "relay-cut": ActiveStandbyPair.inject_relay_control_cut,
}
_PACKET_INTERVAL_S: Final = 0.1
_PHONE_NUMBERS_PER_CALL: Final = 3
# added to a call's planned duration, to estimate the number of users
_MAX_RECOVERY_TIME_PER_FAULT_S: Final = 30.0


def inject_fault(pair: ActiveStandbyPair, name: str, seconds: float) -> None:
    """Inject a fault, and wait until the nodes have recovered."""
    print(f"{time.monotonic():.3f} {time.strftime('%T', time.gmtime())} {name}", file=sys.stderr, flush=True)
    pair.fault_log.append((time.monotonic(), name))
    _INJECTOR_BY_FAULT_NAME[name](pair, seconds)
    pair.wait_until_healthy_with_one_active_node()


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Inject `args.faults` one after another. Return the report and whether the test passed."""
    names = args.faults.split(",")

    def inject(pair: ActiveStandbyPair) -> None:
        for name in names:
            inject_fault(pair, name, args.seconds)

    longest_s = len(names) * (args.seconds + _MAX_RECOVERY_TIME_PER_FAULT_S)
    return run_calls(args, directory, inject, longest_s, has_service=not args.first, carriers=args.carriers)


def run_calls(
    args: argparse.Namespace,
    directory: Path,
    inject: Callable[[ActiveStandbyPair], None],
    longest_s: float,
    pair_class: type[ActiveStandbyPair] = ActiveStandbyPair,
    has_service: bool = False,
    carriers: str = "",
) -> tuple[LoadTestJsonReport, bool]:
    """Place calls while `inject` runs, which takes at most `longest_s`. Return the report and whether it passed."""
    gc.disable()  # the ledger keeps every call, and a full collection would stop its phones for seconds
    packet_interval_s = 0 if args.relays == "none" else _PACKET_INTERVAL_S
    traffic_class = TrunkTraffic if has_service else SimulatedTraffic
    with (
        NamespaceNetwork() as network,
        closing(pair_class(network, directory, args.keepalived, args.relays)) as pair,
        network.enter_namespace(PHONES_NAMESPACE),
        closing(UserAgentEventLoop(args.seed, packet_interval_s, traffic_class=traffic_class)) as agent_network,
    ):
        pair.carrier_transport = carriers
        if args.witness:
            pair.add_witness()
        if has_service:
            pair.has_service, agent_network.traffic.default_scenarios = True, [*ALL_SCENARIOS]
            agent_network.traffic.decks = DECKS
        for node in pair.nodes if args.first else ():
            node.install(args.first)
        users = int(_PHONE_NUMBERS_PER_CALL * args.rate * longest_s)
        agent_network.run_during(lambda: pair.start(users))  # the carriers must respond to health checks
        series = DiallerSeries(agent_network.traffic)
        if has_service:
            series.start()
        place_calls(agent_network, pair, args.rate, random.Random(args.seed), lambda: (inject(pair), series.stop()))
        verdict = audit_calls(agent_network, pair)
        for dialler in series.diallers:
            verdict.violations.extend(dialler.find_overspending(pair.split_brain_periods))
        problems = [*map(str, verdict.violations), *find_leftover_call_state(pair.nodes)]
        problems += [f"bug: see the log of node {x.node_number}" for x in pair.nodes if x.count_tracebacks()]
    for node in pair.nodes if problems else ():
        print(f"The log of node {node.node_number}:\n{node.log}", file=sys.stderr)
    agent_network.print_traces(verdict.violations + verdict.excused)
    calls = agent_network.traffic.calls.values()
    report = {
        "calls": len(calls),
        "answered": sum(bool(call.answered_legs) for call in calls),
        "dialler_cents": [float(sum(dialler.list_charges())) for dialler in series.diallers],
        "longest_silence_s": round(max(map(audit.measure_silence_s, calls)), 1),
        "silence_by_fault": harm.summarize_silence(calls, pair.fault_log),
        "excused": verdict.excused_call_count,
        "harmed": [harm.describe_with_cause(x, pair.fault_log) for x in verdict.violations + verdict.excused],
        "superseded_cdrs": verdict.cdrs_dropped_by_merge,
        "violations": Counter(violation.text.partition(":")[0] for violation in verdict.violations),
        "problems": problems[:20],
    }
    return report, not problems


def main() -> int:
    parser = build_option_parser(
        __doc__,
        faults=(_DEFAULT_FAULTS, "the faults to inject, in order"),
        seconds=(8.0, "the duration of each fault"),
        rate=(3.0, "calls per second"),
        relays=("shared", "the rtpengines that a node uses: shared (both), local (its own) or none"),
        seed=1,
    )
    parser.add_argument("--carriers", choices=("tutorial", "tcp"), default="tutorial", help="see above")
    parser.add_argument("--keepalived", action="store_true", help="let keepalived move the address")
    parser.add_argument("--witness", action="store_true", help="add a Redis server as the witness; needs --keepalived")
    parser.add_argument("--first", type=Path, help="compiled source tree of the version that both nodes start with")
    return run_load_test_and_print_report(run_load_test, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
