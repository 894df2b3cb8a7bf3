"""Boots two machines with systemd, and takes the pair of docs/provider.md through its life during calls with RTP.

    ./package
    python -m loadtests.reliability.unattended dist/sipherd_*.deb [--first OLDER.deb] [--events reboot,restore]

The machines install the Debian package and run the shell commands of its manual; nothing is stubbed. After each event
the pair must become ready for a failover by itself. The ledger test's phones and carriers place calls throughout, and
what they saw is compared with the CDRs. No gateway may be marked down.

The run begins with --upgrades package upgrades at random moments, which may cause neither a restart nor a failover.
With --first, the pair is set up with that package and its manual. The run ends with the standby's removal.
With --ansible, the shipped playbook sets it up, changes a setting and replaces a machine; that needs ansible-core.

Everyday tasks: setup (a second run, a backup and a lost drop-in), customers, apply (edits on both nodes, a merge, a
renewal and an undo), apply-restart, maintenance and restart-helpers.
Faults: kill-sipherd, kill-keepalived, kill-health and kill-rtpengine (SIGKILL for that service of the active node),
kill-standby (for all of the standby's), stall-rtpengine (three seconds), stop-rtpengine, reboot, power-cut,
late-interface, forgotten-service (a boot without sipherd-health), upgrade-power-cut, restore (on a new machine), and
recipes (journal, sandbox, recording and fail2ban). A call may fail only while its node has no relay, or if it
changed in the last moment before a power cut. The report counts those calls as "excused".

Needs root, cgroup2, loop devices, overlayfs, systemd-container and mmdebstrap. A missing --image is built first.
Exit status: 1 if a check fails, 77 if the machines are not permitted.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.machine.booted import MAKE_IMAGE, find_own_cgroup
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes.servers import ServerFailed
from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Excuse, Kind, excuse_unreplicated_change
from loadtests.reliability.unattended.events import PairEvents
from loadtests.reliability.unattended.manual import Package
from loadtests.reliability.unattended.pair import MachinePair
from loadtests.reliability.unattended.playbook import Playbook
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_PACKET_INTERVAL_S: Final = 0.1
_MAX_REPLICATION_LAG_S: Final = 0.2  # as in the ledger test
_CALL_DRAIN_TIMEOUT_S: Final = 150.0  # the default pings need 90 seconds to end a dead call
_USERS_PER_CALL: Final = 3
_MAX_STEP_S: Final = 90.0  # on average, to estimate the number of users
_FIRST_CALLS_S: Final = 8.0
_JOURNAL_LINES: Final = 150

Steps = list[tuple[str, Callable[[], None]]]


def _run_steps(steps: Steps, after_each: Callable[[], None] = lambda: None) -> list[str]:
    """Run the steps up to the first that fails, and return that failure."""
    for name, step in steps:
        print(f"{time.monotonic():.3f} {time.strftime('%T', time.gmtime())} {name}", file=sys.stderr, flush=True)
        try:
            step()
            after_each()
        except ServerFailed as error:
            return [f"{name}: {error}"]
    return []


def _audit_calls(network: UserAgentEventLoop, pair: MachinePair) -> audit.AuditResult:
    def list_message_times(call: Call) -> list[float]:
        return [call.began_at, *(at for at, _ in network.message_log_by_call[call])]

    def was_unreplicated(call: Call) -> bool:
        times = list_message_times(call)
        return any(abs(at - cut) <= _MAX_REPLICATION_LAG_S for cut in pair.power_cut_times for at in times)

    def needed_missing_relay(call: Call) -> bool:
        return any(start <= at <= end for start, end in pair.outages for at in list_message_times(call))

    excuses = [
        excuse_unreplicated_change(was_unreplicated),
        Excuse("missing relay", frozenset({Kind.FAILED, Kind.SILENT}), needed_missing_relay),
    ]
    return audit.audit_traffic(network.traffic, audit.read_cdrs(pair.collect_cdr_files()), excuses, pair.silent_periods)


def _place_calls(network: UserAgentEventLoop, pair: MachinePair, steps: Steps, args: argparse.Namespace) -> list[str]:
    """Place calls during the steps, and wait until they have ended and have their CDRs. Return the failed step."""
    rng = random.Random(args.seed)

    def place_call() -> None:
        if not life.done():
            network.traffic.start_call(topology_hiding_fraction=0)
            network.scheduler.call_later(rng.expovariate(args.rate), place_call)

    def is_finished() -> bool:
        calls = network.traffic.calls.values()
        return all(call.has_ended for call in calls) and not _audit_calls(network, pair).is_any_cdr_missing

    with ThreadPoolExecutor(1) as thread:
        life = thread.submit(_run_steps, [("calm", partial(time.sleep, _FIRST_CALLS_S)), *steps], pair.wait_until_ready)
        place_call()
        try:
            network.run_until(life.done)
        finally:
            if not life.done():  # interrupted; without machines, the current step fails and the thread ends
                pair.close()
    if not life.result():
        network.run_until(is_finished, _CALL_DRAIN_TIMEOUT_S)
    return life.result()


def _find_logged_problems(pair: MachinePair) -> Iterator[str]:
    for machine in pair.machines.values():
        query = "journalctl --quiet --unit=sipherd --grep='gateway is down|Traceback|Watchdog timeout'"
        yield from (line for line in machine.run(query, check=False).splitlines() if not line.startswith("--"))


def _print_journals(pair: MachinePair) -> None:
    for machine in pair.machines.values():
        units = "--unit='sipherd*' --unit=keepalived"
        journal = machine.run(f"journalctl {units} --output=short-precise --lines={_JOURNAL_LINES}", check=False)
        print(f"The journal of {machine.name}:\n{journal}", file=sys.stderr)


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    find_own_cgroup()  # before the image is built in vain
    if not args.image.exists():
        args.image.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run([MAKE_IMAGE, args.image], check=True, stdout=sys.stderr)
    package = Package(args.package, directory / "package")
    first = Package(args.first, directory / "first") if args.first else package
    with (
        NamespaceNetwork() as network,
        closing(MachinePair(network, args.image.resolve(), directory, first)) as pair,
        network.enter_namespace(PHONES_NAMESPACE),
        closing(UserAgentEventLoop(args.seed, _PACKET_INTERVAL_S)) as agents,
    ):
        events = PairEvents(pair, package, args.seed)
        names = [*events.by_name] if args.events == "all" else [*filter(None, args.events.split(","))]
        steps: Steps = [("upgrades", partial(events.upgrade, args.upgrades))] if args.upgrades else []
        steps += ((name, events.by_name[name]) for name in names)
        users = int(_USERS_PER_CALL * args.rate * _MAX_STEP_S * (len(steps) + args.upgrades))
        set_up = (
            Playbook(pair, args.image.resolve(), directory / "ansible").set_up if args.ansible else pair.follow_tutorial
        )
        agents.run_during(set_up)  # the carriers must respond to health checks
        agents.run_during(partial(pair.add_users, users))
        problems = _place_calls(agents, pair, steps, args)
        verdict = _audit_calls(agents, pair)
        problems = problems or [*map(str, verdict.violations), *_find_logged_problems(pair)]
        if problems:
            _print_journals(pair)
            agents.print_traces(verdict.violations)
        else:
            problems = agents.run_during(partial(_run_steps, [("removal", events.remove)]))
    calls = agents.traffic.calls.values()
    report = {
        "events": len(names),
        "upgrades": args.upgrades,
        "calls": len(calls),
        "answered": sum(bool(call.answered_legs) for call in calls),
        "longest_silence_s": round(max(map(audit.measure_silence_s, calls)), 1),
        "excused": verdict.excused_call_count,
        "problems": problems[:20],
    }
    return report, not problems


def main() -> int:
    parser = build_option_parser(
        __doc__,
        events=("all", "the events, in order"),
        upgrades=(20, "the number of upgrades, of both machines together"),
        rate=(1.0, "calls per second"),
        image=(Path("/var/tmp/sipherd-machines/image"), "the directory of the machines' Debian"),
        seed=1,
    )
    parser.add_argument("package", type=Path, help="the Debian package")
    parser.add_argument("--first", type=Path, help="an older package, with which the pair is set up")
    parser.add_argument("--ansible", action="store_true", help="set up the pair with conf/ansible/pair.yml")
    args = parser.parse_args()
    if args.first and args.upgrades < 2:
        parser.error("--first needs an upgrade for each machine")
    return run_load_test_and_print_report(run_load_test, args)


if __name__ == "__main__":
    sys.exit(main())
