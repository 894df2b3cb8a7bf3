"""Measures the seconds of silence of each anchored call after a failure, and checks that it gets one correct CDR.

    python -m loadtests.reliability.silence [--calls 200] [--faults power] [--transports udp,tls] [--nat --reset ack]
    python -m loadtests.reliability.silence --calls 36 --habits all

The two nodes of docs/provider.md run in network namespaces (requires root), each with keepalived and rtpengine. All
calls start on the active node's relay. Half of them are between phones, the others with a carrier, which uses UDP.
A call counts as silent while either party receives no RTP. Each combination of fault and transport gets a new pair.

Faults: power (the active node and its relay), restart (of the only relay), crash (of one of two relays), cut (the
control link to one of two relays), cut-only (to the only relay, so that the other node takes over), no-rtp (one of two
relays receives none) and command (rtpengine_move). False alarms, which must cause no re-INVITE: stall (of the control
link, for 3 s), pause (of the relay, for 3 s) and fragments (large responses are lost).

With --habits, the callers take turns in the habits of ledger/habits.py. One that cannot be moved may stay silent if its
CDR says so, but not after a command.

Exit status: 1 if a call fails, has a wrong CDR or is silent for too long, 77 if namespaces are not permitted. The limit
is 3 s for up to 200 calls over UDP, and 10 s for more calls or another transport. It is 1.5 s for a command, and higher
for a habit that needs a remedy, for pause and for no-rtp.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import cycle, product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.audio import AudioStream, count_silence_s
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.habits import Habit, parse_habits
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Violation
from loadtests.reliability.silence.deployment import AnchoringPair, LongCalls, add_deployment_options, deploy
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_CALLS_PER_SECOND: Final = 80
_MAX_CALLS_IN_SETUP: Final = 50
_CALL_KINDS: Final = ("local", "incoming", "local", "mobile")
_OBSERVATION_S: Final = 6.0  # at least, after the fault
_OBSERVATION_WITH_HABITS_S: Final = 18.0  # until the CDRs name the silent parties
_REMEDY_S: Final = 2.5
_MAX_COMMAND_SILENCE_S: Final = 1.5
_TIMEOUT_S: Final = 40.0


class _Fault(NamedTuple):
    relays: str  # those that each node uses
    inject: Callable[[AnchoringPair], None]
    is_false_alarm: bool = False
    extra_silence_s: float = 0.0
    recovery_delay_s: float = 0.0  # until the calls move, although they still have audio


_FAULTS: Final = {
    "power": _Fault("local", AnchoringPair.cut_power),
    "restart": _Fault("local", lambda pair: pair.inject_relay_restart(0)),
    "crash": _Fault("shared", lambda pair: pair.kill_relay(pair.active_node)),
    "cut": _Fault("shared", lambda pair: pair.active_node.relay.set_control_link(False)),
    "cut-only": _Fault("local", lambda pair: pair.active_node.relay.set_control_link(False), recovery_delay_s=8),
    "no-rtp": _Fault("shared", lambda pair: pair.active_node.relay.drop_rtp(), extra_silence_s=12),
    "command": _Fault("shared", AnchoringPair.move_calls),
    "stall": _Fault("shared", lambda pair: pair.inject_relay_control_cut(3), True),
    "pause": _Fault("shared", lambda pair: pair.active_node.relay.pause(3), True, extra_silence_s=3),
    "fragments": _Fault("shared", lambda pair: pair.active_node.relay.drop_fragments(), True),
}


def _list_legs(call: Call) -> list[Leg]:
    return [leg for leg in (call.caller, *call.answered_legs) if leg]


def _list_streams(call: Call) -> list[AudioStream]:
    return [leg.audio for leg in _list_legs(call) if leg.audio]


def _has_audio(call: Call, since: float) -> bool:
    streams = _list_streams(call)
    return len(streams) == 2 and all(peer.is_muted or own.hears(peer, since) for own, peer in (streams, streams[::-1]))


def _has_moved(call: Call) -> bool:
    return all(stream.destinations[-1:] != stream.destinations[:1] for stream in _list_streams(call))


class _Trial:
    """One fault, with the calls that it strikes."""

    def __init__(self, pair: AnchoringPair, parties: UserAgentEventLoop, fault: str, silence_limit_s: float) -> None:
        assert isinstance(parties.traffic, LongCalls)
        self._pair, self._parties, self._traffic = pair, parties, parties.traffic
        self._calls = parties.traffic.calls.values()
        self._fault, self._is_command, self._limit_s = _FAULTS[fault], fault == "command", silence_limit_s
        self._silence_s: dict[Call, float] = {}
        self.violations: list[Violation] = []

    def establish_calls(self, count: int, has_second_relay: bool) -> None:
        """Start the nodes, and place all calls on the active node's relay."""
        pair, parties = self._pair, self._parties
        parties.run_during(lambda: pair.start(2 * count))
        if has_second_relay:
            parties.run_during(lambda: pair.enable_second_relay(False))
        self._place_calls(count, [])
        parties.run_until(lambda: len(self._calls) == count)
        self._expect_audio("before", [*self._calls])
        parties.run_during(lambda: pair.enable_second_relay(True) if has_second_relay else time.sleep(1.5))

    def _place_calls(self, count: int, pending: list[Call]) -> None:
        """Start calls until there are `count`, with a limited number in setup."""
        pending = [call for call in pending if not (call.problems or (call.caller and call.caller.invite_final_status))]
        if len(pending) < _MAX_CALLS_IN_SETUP:
            pending.append(self._traffic.start_call([_CALL_KINDS[len(self._calls) % len(_CALL_KINDS)]]))
        if len(self._calls) < count:
            self._parties.scheduler.call_later(1 / _CALLS_PER_SECOND, self._place_calls, count, pending)

    def measure(self, observation_s: float) -> LoadTestJsonReport:
        """Inject the fault, and return the silence that it has caused."""
        started_at = time.monotonic()
        self._parties.run_during(lambda: self._fault.inject(self._pair))
        self._parties.run_until(lambda: time.monotonic() > started_at + observation_s)
        self._expect_audio("after", [call for call in self._calls if self._must_have_audio(call)])
        period = started_at, time.monotonic()
        self._parties.run_until(lambda: False, 2.0)  # so that the period ends before the latest packets
        self._silence_s = {
            call: count_silence_s(audit.list_receptions(_list_legs(call)), period) for call in self._calls
        }
        seconds = [self._silence_s[call] for call in self._calls if self._must_have_audio(call)] or [0.0]
        offers = sum(leg.received_offer_count for call in self._calls for leg in _list_legs(call))
        if offers and self._fault.is_false_alarm:
            self.violations.append(Violation(f"a false alarm has caused {offers} re-INVITEs"))
        logs = "".join(node.log for node in self._pair.nodes)
        return {
            "overloads": logs.count(": overloaded "),
            "moved": sum(map(_has_moved, self._calls)),
            "reinvites": offers,
            "median_silence_s": round(median(seconds), 2),
            "longest_silence_s": round(max(seconds), 2),
            "load_average": round(os.getloadavg()[0], 1),
        }

    def _must_have_audio(self, call: Call) -> bool:
        return call.habit.can_move or self._fault.is_false_alarm or self._is_command

    def _judge_silence(self, cdrs: dict[Call | None, Cdr]) -> LoadTestJsonReport:
        """Check each call's silence against the limit or its CDR.

        Return the number of calls that were silent for too long, and the figures of each habit.
        """
        by_habit: dict[str, LoadTestJsonReport] = {}
        silent_too_long = 0
        for call, silence_s in self._silence_s.items():
            needs_remedy = call.habit in (Habit.LATCHES, Habit.ROLLED_OVER) and not self._is_command
            is_short = silence_s <= self._limit_s + _REMEDY_S * needs_remedy
            is_explained = not self._must_have_audio(call) and audit.explains_silence(cdrs.get(call, {}), silence_s)
            if not (is_short or is_explained):
                silent_too_long += 1
                self.violations.append(Violation(f"silent for {silence_s:.1f} s with habit {call.habit}", call))
            row = by_habit.setdefault(call.habit.value, {"longest_silence_s": 0, "moved": 0, "silent_with_cause": 0})
            row["longest_silence_s"] = max(row["longest_silence_s"], round(silence_s, 2))
            row["moved"] += bool((cdrs.get(call, {}).get("media") or {}).get("moves"))
            row["silent_with_cause"] += is_explained and not is_short
        return {"silent_too_long": silent_too_long} | ({"habits": by_habit} if len(by_habit) > 1 else {})

    def end_calls(self) -> LoadTestJsonReport:
        """Hang up, compare the CDRs with what the parties have seen, and return the silence that they state."""
        files, excused = [node.cdr_file for node in self._pair.nodes], [(0.0, float("inf"))]  # silence is measured
        for index, call in enumerate(self._calls):
            self._parties.scheduler.call_later(index / _CALLS_PER_SECOND / 2, self._traffic.end_call, call)
        self._parties.run_until(lambda: all(call.has_ended for call in self._calls), _TIMEOUT_S)
        self._parties.run_until(lambda: len(audit.read_cdrs(files)) >= len(self._calls), _TIMEOUT_S)
        verdict = audit.audit_traffic(self._traffic, audit.read_cdrs(files), recoveries=excused)
        self.violations += verdict.violations
        if verdict.cdrs_dropped_by_merge:
            self.violations.append(Violation(f"{verdict.cdrs_dropped_by_merge} calls have two CDRs"))
        if any(node.count_tracebacks() for node in self._pair.nodes):
            self.violations.append(Violation("a node has logged a bug"))
        cdrs = {self._traffic.find_call_by_dialled_uri(cdr["callee"]): cdr for cdr in audit.read_cdrs(files)}
        media = {call: cdr.get("media") or {} for call, cdr in cdrs.items()}
        unmarked = [call for call in self._calls if _has_moved(call) and not media.get(call, {}).get("moves")]
        self.violations += [Violation("the CDR does not show the move", call) for call in unmarked]
        stated_s = [media.get(call, {}).get("seconds_without_relay", 0) for call in self._calls]
        return {"median_in_cdrs_s": round(median(stated_s), 2)} | self._judge_silence(cdrs)

    def _expect_audio(self, when: str, calls: list[Call]) -> None:
        since = time.monotonic()
        self._parties.run_until(lambda: all(_has_audio(call, since) for call in calls), _TIMEOUT_S)
        silent = [call for call in calls if not _has_audio(call, since)]
        self.violations += [Violation(f"no two-way audio {when} the fault", call) for call in silent]


def _silence_limit_s(calls: int, transport: str, fault: str) -> float:
    if calls > 200 or transport != "udp":
        return 10.0 + _FAULTS[fault].extra_silence_s
    return _MAX_COMMAND_SILENCE_S if fault == "command" else 3.0 + _FAULTS[fault].extra_silence_s


def _run_trial(args: argparse.Namespace, directory: Path, fault: str, transport: str) -> LoadTestJsonReport:
    relays, interval_s = _FAULTS[fault].relays, max(0.02, 2 * args.calls / args.packets)
    habits, limit_s = parse_habits(args.habits), _silence_limit_s(args.calls, transport, fault)
    has_habits = habits != (Habit.NONE,)
    with (
        deploy(args, directory / f"{fault}-{transport}", relays, has_habits) as pair,
        closing(UserAgentEventLoop(args.seed, interval_s, transport, LongCalls)) as parties,
    ):
        parties.traffic.habits, trial = cycle(habits), _Trial(pair, parties, fault, limit_s)
        trial.establish_calls(args.calls, relays == "shared")
        observation_s = _OBSERVATION_WITH_HABITS_S if has_habits else _OBSERVATION_S
        observation_s += _FAULTS[fault].extra_silence_s + _FAULTS[fault].recovery_delay_s
        figures = trial.measure(observation_s) | {"silence_limit_s": limit_s}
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
    return report, not any(row["violations"] for row in report.values())


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        calls=200,
        faults=",".join(_FAULTS),
        transports=("udp", "of the phones: udp, tcp, tls or wss"),
        packets=(8_000, "RTP packets per second of all parties together"),
        habits=(Habit.NONE.value, "of the callers: all, or some of " + ", ".join(Habit)),
        seed=1,
    )
    add_deployment_options(parser)
    sys.exit(run_load_test_and_print_report(_run_trials, parser.parse_args()))
