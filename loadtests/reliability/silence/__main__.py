"""Measures the seconds of silence of each anchored call after a failure, and checks that it gets one correct CDR.

    python -m loadtests.reliability.silence [--calls 200] [--faults power] [--transports udp,tls] [--nat --reset ack]

The two nodes of docs/provider.md run in network namespaces (requires root), each with keepalived and rtpengine. All
calls start on the active node's relay. Half of them are between phones, the others with a carrier, which uses UDP.
A call counts as silent while either party receives no RTP. Each combination of fault and transport gets a new pair.

Faults: power (the active node and its relay), restart (of the only relay), crash (of one of two relays), cut (the
control link to one of two relays), cut-only (to the only relay) and command (rtpengine_move).

Exit status: 1 if a call fails, has a wrong CDR or is silent for too long, 77 if namespaces are not permitted. The limit
is 3 s for up to 200 calls over UDP, and 10 s for more calls or another transport.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.audio import AudioStream, count_silence_s
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.silence.deployment import AnchoringPair, LongCalls, add_deployment_options, deploy
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_CALLS_PER_SECOND: Final = 80
_MAX_CALLS_IN_SETUP: Final = 50
_CALL_KINDS: Final = ("local", "incoming", "local", "mobile")
_OBSERVATION_S: Final = 6.0  # at least, after the fault
_TIMEOUT_S: Final = 40.0
# by name: the relays that each node uses, and the fault
_FAULTS: Final[dict[str, tuple[str, Callable[[AnchoringPair], None]]]] = {
    "power": ("local", AnchoringPair.cut_power),
    "restart": ("local", lambda pair: pair.inject_relay_restart(0)),
    "crash": ("shared", lambda pair: pair.kill_relay(pair.active_node)),
    "cut": ("shared", lambda pair: pair.active_node.relay.set_control_link(False)),
    "cut-only": ("local", lambda pair: pair.active_node.relay.set_control_link(False)),
    "command": ("shared", AnchoringPair.move_calls),
}


def _list_streams(call: Call) -> list[AudioStream]:
    return [leg.audio for leg in (call.caller, *call.answered_legs) if leg and leg.audio]


def _has_audio(call: Call, since: float) -> bool:
    streams = _list_streams(call)
    return len(streams) == 2 and streams[0].hears(streams[1], since) and streams[1].hears(streams[0], since)


def _has_moved(call: Call) -> bool:
    return all(len(stream.destinations) > 1 for stream in _list_streams(call))


class _Trial:
    """One fault, with the calls that it strikes."""

    def __init__(self, pair: AnchoringPair, parties: UserAgentEventLoop) -> None:
        assert isinstance(parties.traffic, LongCalls)
        self._pair, self._parties, self._traffic = pair, parties, parties.traffic
        self._calls = parties.traffic.calls.values()
        self.violations: list[audit.Violation] = []

    def establish_calls(self, count: int, has_second_relay: bool) -> None:
        """Start the nodes, and place all calls on the active node's relay."""
        pair, parties = self._pair, self._parties
        parties.run_during(lambda: pair.start(2 * count))
        if has_second_relay:
            parties.run_during(lambda: pair.enable_second_relay(False))
        self._place_calls(count, [])
        parties.run_until(lambda: len(self._calls) == count)
        self._expect_audio("before")
        parties.run_during(lambda: pair.enable_second_relay(True) if has_second_relay else time.sleep(1.5))

    def _place_calls(self, count: int, pending: list[Call]) -> None:
        """Start calls until there are `count`, with a limited number in setup."""
        pending = [call for call in pending if not (call.problems or (call.caller and call.caller.invite_final_status))]
        if len(pending) < _MAX_CALLS_IN_SETUP:
            pending.append(self._traffic.start_call([_CALL_KINDS[len(self._calls) % len(_CALL_KINDS)]]))
        if len(self._calls) < count:
            self._parties.scheduler.call_later(1 / _CALLS_PER_SECOND, self._place_calls, count, pending)

    def measure(self, inject: Callable[[AnchoringPair], None]) -> LoadTestJsonReport:
        """Inject the fault, and return the silence that it has caused."""
        started_at = time.monotonic()
        self._parties.run_during(lambda: inject(self._pair))
        self._parties.run_until(lambda: time.monotonic() > started_at + _OBSERVATION_S)
        self._expect_audio("after")
        period = started_at, time.monotonic()
        self._parties.run_until(lambda: False, 2.0)  # so that the period ends before the latest packets
        streams = [_list_streams(call) for call in self._calls]
        seconds = [count_silence_s([stream.reception for stream in both], period) for both in streams]
        logs = "".join(node.log for node in self._pair.nodes)
        return {
            "overloads": logs.count(": overloaded "),
            "moved": sum(map(_has_moved, self._calls)),
            "median_silence_s": round(median(seconds), 2),
            "longest_silence_s": round(max(seconds), 2),
            "load_average": round(os.getloadavg()[0], 1),
        }

    def end_calls(self) -> LoadTestJsonReport:
        """Hang up, compare the CDRs with what the parties have seen, and return the silence that they state."""
        files, excused = [node.cdr_file for node in self._pair.nodes], [(0.0, float("inf"))]  # silence is measured
        for index, call in enumerate(self._calls):
            self._parties.scheduler.call_later(index / _CALLS_PER_SECOND / 2, self._traffic.end_call, call)
        self._parties.run_until(lambda: all(call.has_ended for call in self._calls), _TIMEOUT_S)
        self._parties.run_until(lambda: len(audit.read_cdrs(files)) >= len(self._calls), _TIMEOUT_S)
        verdict = audit.audit_traffic(self._traffic, files, lambda _: False, lambda _: False, excused)
        self.violations += verdict.violations
        if verdict.cdrs_dropped_by_merge:
            self.violations.append(audit.Violation(f"{verdict.cdrs_dropped_by_merge} calls have two CDRs"))
        if any(node.count_tracebacks() for node in self._pair.nodes):
            self.violations.append(audit.Violation("a node has logged a bug"))
        media = {
            self._traffic.find_call_by_dialled_uri(x["callee"]): x.get("media") or {} for x in audit.read_cdrs(files)
        }
        unmarked = [call for call in self._calls if _has_moved(call) and not media.get(call, {}).get("moves")]
        self.violations += [audit.Violation("the CDR does not show the move", call) for call in unmarked]
        stated_s = [media.get(call, {}).get("seconds_without_relay", 0) for call in self._calls]
        return {"median_in_cdrs_s": round(median(stated_s), 2)}

    def _expect_audio(self, when: str) -> None:
        since = time.monotonic()
        self._parties.run_until(lambda: all(_has_audio(call, since) for call in self._calls), _TIMEOUT_S)
        silent = [call for call in self._calls if not _has_audio(call, since)]
        self.violations += [audit.Violation(f"no two-way audio {when} the fault", call) for call in silent]


def _silence_limit_s(calls: int, transport: str) -> float:
    return 3.0 if calls <= 200 and transport == "udp" else 10.0


def _run_trial(args: argparse.Namespace, directory: Path, fault: str, transport: str) -> LoadTestJsonReport:
    (relays, inject), interval_s = _FAULTS[fault], max(0.02, 2 * args.calls / args.packets)
    with (
        deploy(args, directory / f"{fault}-{transport}", relays) as pair,
        closing(UserAgentEventLoop(args.seed, interval_s, transport, LongCalls)) as parties,
    ):
        trial = _Trial(pair, parties)
        trial.establish_calls(args.calls, relays == "shared")
        figures = trial.measure(inject) | {"silence_limit_s": _silence_limit_s(args.calls, transport)}
        figures |= trial.end_calls()
    parties.print_traces(trial.violations[:3])
    return {"calls": args.calls, "packet_interval_s": interval_s, **figures, "violations": len(trial.violations)}


def _run_trials(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    gc.disable()  # a full collection would stop all parties
    report = {}
    for fault, transport in product(args.faults.split(","), args.transports.split(",")):
        row = report[f"{fault} {transport}"] = _run_trial(args, directory, fault, transport)
        print(fault, transport, row, file=sys.stderr, flush=True)
        gc.collect()
    return report, not any(
        row["violations"] or row["longest_silence_s"] > row["silence_limit_s"] for row in report.values()
    )


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        calls=200,
        faults=",".join(_FAULTS),
        transports=("udp", "of the phones: udp, tcp, tls or wss"),
        packets=(8_000, "RTP packets per second of all parties together"),
        seed=1,
    )
    add_deployment_options(parser)
    sys.exit(run_load_test_and_print_report(_run_trials, parser.parse_args()))
