"""Measures the failure of a relay or of the active node in a pair's busy hour. The relays have their own machines.

    python -m loadtests.speed.ordinary_day.faults --fault relay
    python -m loadtests.speed.ordinary_day.faults --fault node
    python -m loadtests.speed.ordinary_day.faults --fault relay --phones 1000 --rate 2 --ramp 15

The traffic is that of the ordinary day, but all phones use UDP. The fault is a SIGKILL. The standby has another port
and advertises that of the active node; the parties send there as soon as it holds the lease, as if a virtual IP had
moved. The INVITE delay counts as usual again once each second's p99 is below twice that of the time before the fault.

Exit status: 1 if a call fails, is ended by the server, lacks its CDR or has two, or stays without audio; if a call of
another relay gets a re-INVITE; or if the delay is not usual 3 s after a node's failure.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from loadtests.speed.ordinary_day.measurement import MAX_CDR_DELAY_S
from loadtests.speed.ordinary_day.pairs import PairProvider
from loadtests.speed.ordinary_day.population import Traffic
from loadtests.speed.ordinary_day.steady_state import isolate_network, reach_steady_state

_BASELINE_S: Final = 10
_MAX_RECOVERY_S: Final = 3
_RATE_WITHOUT_GAPS: Final = 20  # with fewer calls per second, a second may have no measured INVITE
_TAKEOVER_TIMEOUT_S: Final = 30
_MOVE_STATISTICS: Final = {
    "started": "sipherd:media_moves_started",
    "moved": "sipherd:media_moves",
    "without_audio": "sipherd:media_moves_without_audio",
    "ended_without_media": "sipherd:media_lost_calls",
    "byes_of_server": "sipherd:dialog_byes",
}


def _read_statistics(server: Sipherd) -> dict[str, int]:
    values = server.statistics(*_MOVE_STATISTICS.values())
    return {name: values[statistic] for name, statistic in _MOVE_STATISTICS.items()}


def _inject(provider: PairProvider, fault: str) -> tuple[Sipherd, int]:
    """Cause a fault. Return the node that serves afterwards, and the number of calls that have lost their relay."""
    assert isinstance(provider.server, Sipherd)
    if fault == "relay":
        relay = provider.relays[0]
        sessions = relay.count_sessions()
        assert relay.process is not None
        relay.process.kill()
        return provider.server, sessions
    provider.server.kill_all_processes()
    wait_until(lambda: provider.holds_lease(provider.standby), _TAKEOVER_TIMEOUT_S, 0.05)
    provider.population.switch_to_standby()
    return provider.standby, 0


def _count_cdrs(provider: PairProvider) -> Counter[str]:
    """Return the number of CDRs of each call on both nodes."""
    paths = [server.directory / "cdr.jsonl" for server in (provider.server, provider.standby)]
    return Counter(cdr["call_id"] for path in paths for cdr in read_cdr_file(path))


def _is_slow(p99_ms: float, usual_p99_ms: float, rate: float) -> bool:
    """Return True if a second's INVITEs took too long, or if none arrived although some should have."""
    return p99_ms > 2 * usual_p99_ms if p99_ms else rate >= _RATE_WITHOUT_GAPS


def _list_problems(report: LoadTestJsonReport, provider: PairProvider, server: Sipherd) -> Iterator[str]:
    ended = provider.population.report()["ended"]
    time.sleep(MAX_CDR_DELAY_S)
    cdrs = _count_cdrs(provider)
    if len(cdrs) < ended or max(cdrs.values(), default=1) > 1:
        yield f"{cdrs.total()} CDRs of {len(cdrs)} calls, after {ended} had ended"
    for name in ("failed", "without_audio", "ended_without_media", "byes_of_server"):
        if report[name]:
            yield f"{name}: {report[name]}"
    if any(relay["moving"] for relay in server.ctl("rtpengine_calls")):
        yield "calls still wait for their move"
    if report["moved"] > report["calls_on_failed_relay"] + provider.traffic.calls_per_second:
        yield "calls of other relays have moved"
    if report["fault"] == "node" and report["usual_delay_after_s"] > _MAX_RECOVERY_S:
        yield "new calls were slow for too long"
    if server.count_tracebacks():
        yield "a process logged an internal error"


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the busy hour with its fault; return the report, and True if no problem was found."""
    isolate_network()
    provider = PairProvider(Traffic(args.phones, args.rate, args.ramp, has_tls=False), directory / "pair", 1, 1)
    provider.can_fail_over = True
    provider.add_relay()  # so that the others have room
    with ExitStack() as cleanup:
        reach_steady_state([provider], False, cleanup)
        provider.standby.ctl("cluster_maintenance", status=int(args.fault != "node"))
        provider.population.report()
        time.sleep(_BASELINE_S)
        before, failed_at = provider.population.report(), time.monotonic()
        server, sessions = _inject(provider, args.fault)
        report = {"fault": args.fault, "calls": before["answered"] - before["ended"], "calls_on_failed_relay": sessions}
        report |= {"takeover_s": round(time.monotonic() - failed_at, 2), "usual_p99_ms": before["p99_ms"]}
        samples = []  # for each second since the fault: the parties' counters, and the completed moves
        for second in range(1, args.seconds + 1):
            time.sleep(max(failed_at + second - time.monotonic(), 0))
            samples.append((provider.population.report(), _read_statistics(server)["moved"]))
        report |= _read_statistics(server) | {
            name: samples[-1][0][name] - before[name] for name in ("failed", "reinvites")
        }
        report["p99_ms_by_second"] = delays = [phones["p99_ms"] for phones, _ in samples]
        slow_seconds = [second for second, ms in enumerate(delays, 1) if _is_slow(ms, before["p99_ms"], args.rate)]
        report["usual_delay_after_s"] = max(slow_seconds, default=0)
        report["moved_by_second"] = [moved for _, moved in samples]
        report["problems"] = [*_list_problems(report, provider, server)]
    return report, not report["problems"]


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, phones=100_000, rate=200.0, ramp=180.0, seconds=(60, "watched after the fault")
    )
    parser.add_argument("--fault", choices=("relay", "node"), required=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that the servers are stopped
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
