"""Checks that SIPREC recordings follow their calls, and measures the unrecorded seconds after a power failure.

    python -m loadtests.reliability.silence.recording [--schema recording.xsd]
    python -m loadtests.reliability.silence.recording --calls 200

The pair of the silence benchmark (requires root) records every call as in docs/recording.md, with the rtpengine on
PATH and two SIPp processes as the recorders. Each party sends a tone of its own.

Without --calls, two calls go through each event, and then all of them through each fault. One of the two is paused
during each step. After the step, each party's tone must be under the label that the metadata gives it, and no packet
may have arrived in a pause. After a fault, the server's account of the gap must agree with the time without the tones.
--schema takes the schema of RFC 7865 §9, and needs the Python package xmlschema.

With --calls, that many calls are recorded while the active node and its relay lose power.

Exit status: 1 if a check fails, a call is unrecorded for more than 3 s after a fault, or its account is more than
2 s off. 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Final

from loadtests.machine.namespaces import PHONES_NAMESPACE
from loadtests.nodes.servers import ServerFailed
from loadtests.nodes.tutorial import edit_step, read_code_blocks
from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.audio import Reception, count_silence_s
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.violations import Violation
from loadtests.reliability.silence.deployment import AnchoringPair, add_deployment_options, deploy
from loadtests.reliability.silence.recorded_calls import EVENTS, Conversation, RecordedCalls
from loadtests.reliability.silence.sipp_recorder import RecordingSession, SippRecorder, Track
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.control.reload import reload_server

_RECORDER_IPS: Final = ("192.0.2.30", "192.0.2.31")
_MAX_UNRECORDED_S: Final = 3.0
_MAX_ACCOUNT_ERROR_S: Final = 2.0
_TIMEOUT_S: Final = 30.0
_CALLS_PER_SECOND: Final = 20
_CALL_KINDS: Final = ("local", "incoming", "local", "mobile")


class _Trial:
    """The pair, its recorders and the recorded calls."""

    def __init__(self, pair: AnchoringPair, parties: UserAgentEventLoop, recorders: list[SippRecorder]) -> None:
        assert isinstance(parties.traffic, RecordedCalls)
        self._pair, self._parties, self._traffic, self._recorders = pair, parties, parties.traffic, recorders
        self._conversations: list[Conversation] = []
        self._missed_s: dict[Conversation, float] = {}  # in the power failure
        self._longest_missed_s: dict[str, float] = {}  # by fault of the matrix
        self._account_errors_s = [0.0]
        self.violations: list[Violation] = []

    def start(self, user_count: int) -> None:
        """Start the nodes, and add the manual's recorders to them."""
        self._pair.start(user_count)
        for node in self._pair.nodes:
            policy, line = node.directory / "routing.py", r'\g<0>\1request.record_to("recorders")\n'
            policy.write_text(edit_step(policy.read_text(), "prepare", (r"( +)request.anchor_media.*\n", line)))
            recorders = read_code_blocks("toml", "recording.md")[0]
            node.config_path.write_text(node.config_path.read_text() + recorders[recorders.index("[gateways") :])
            assert not reload_server(node.runtime_dir).refused

    def _list_sessions(self) -> list[RecordingSession]:
        return [session for recorder in self._recorders for session in recorder.list_sessions()]

    def _group_sessions(self) -> dict[Conversation, list[RecordingSession]]:
        by_call_id: dict[str, list[RecordingSession]] = {each.call_id: [] for each in self._conversations}
        for session in self._list_sessions():
            by_call_id.get(session.call_id, []).append(session)
        return {each: by_call_id[each.call_id] for each in self._conversations}

    def _fail(self, text: str, conversations: list[Conversation]) -> None:
        self.violations += [Violation(f"{each.event}: {text}", each.call) for each in conversations]

    def _expect(self, text: str, list_failures: Callable[[], list[Conversation]]) -> None:
        deadline = time.monotonic() + _TIMEOUT_S
        while (failures := list_failures()) and time.monotonic() < deadline:
            self._parties.run_until(lambda: False, 0.5 + len(self._conversations) / 100)
        self._fail(text, failures)

    def _expect_audio(self, step: str, recorded: list[Conversation]) -> None:
        """Wait until all parties hear each other, and the `recorded` ones are on their tracks in one session."""
        since = time.monotonic()

        def is_recorded(conversation: Conversation, sessions: list[RecordingSession]) -> bool:
            tracks = [session.find_tracks() for session in sessions if not session.has_ended]
            return len(tracks) == 1 and all(
                any(end > since for _, end in tracks[0].get(user, Track()).receptions[tone].periods)
                for user, tone in conversation.list_speakers()
            )

        def list_unrecorded() -> list[Conversation]:
            sessions = self._group_sessions()
            return [each for each in recorded if not is_recorded(each, sessions[each])]

        self._expect(f"no audio after {step}", lambda: [x for x in self._conversations if not x.has_audio(since)])
        self._expect(f"not recorded after {step}", list_unrecorded)

    def _send_command(self, command: str, conversations: list[Conversation]) -> None:
        """Pause or resume recordings. A failure is a violation, but the later steps still run."""
        for each in conversations:
            try:
                self._pair.active_node.ctl(command, dialog_id=each.call_id)
            except ServerFailed as error:
                self._fail(str(error), [each])

    def _run_step(self, name: str, step: Callable[[], object], paused: list[Conversation]) -> None:
        self._parties.run_during(lambda: self._send_command("recording_pause", paused))
        for recorder in self._recorders:
            recorder.read_packets()
        paused_at, known_violations = time.monotonic(), len(self.violations)
        step()
        self._expect_audio(name, [each for each in self._conversations if each not in paused])
        self._parties.run_until(lambda: False, 1.0)
        sessions = self._group_sessions()
        tracks = {each: [track for x in sessions[each] for track in x.tracks.values()] for each in paused}
        leaks = [each for each in paused if any(track.last_packet_at > paused_at for track in tracks[each])]
        self._fail(f"audio in a pause during {name}", leaks)
        self._parties.run_during(lambda: self._send_command("recording_resume", paused))
        self._expect_audio(f"{name} and a pause", self._conversations)
        found = self.violations[known_violations:]
        print(f"{name}: {len(found)} violations", *found, sep="\n  ", file=sys.stderr, flush=True)

    def run_matrix(self) -> LoadTestJsonReport:
        """Take two calls through each event, and all calls through each fault."""
        self._conversations = [self._traffic.start_conversation(event) for event in EVENTS for _ in range(2)]
        self._parties.run_until(lambda: all(each.is_ringing for each in self._conversations), _TIMEOUT_S)
        halves = self._conversations[::2], self._conversations[1::2]
        self._run_step("the answer", self._traffic.answer_calls, halves[0])
        self._run_step("the events", lambda: self._traffic.run_events(self._conversations), halves[0])
        faults = dict(self._list_faults())
        for index, (name, fault) in enumerate(faults.items()):
            self._run_fault(name, fault, halves[1 - index % 2], halves[index % 2])
        return {"events": [*EVENTS], "longest_unrecorded_s": self._longest_missed_s}

    def _run_fault(
        self, name: str, fault: Callable[[], None], paused: list[Conversation], recorded: list[Conversation]
    ) -> None:
        """Inject a fault, and compare what the server counts as unrecorded with what the recorders have missed."""
        before_s, started_at = self._read_unrecorded_s(recorded), time.monotonic()
        self._run_step(name, lambda: self._parties.run_during(fault), paused)
        period = started_at, time.monotonic()
        self._parties.run_until(lambda: False, 2.0)  # so that the period ends before the latest packets
        after_s, sessions = self._read_unrecorded_s(recorded), self._group_sessions()
        for each in recorded:
            missed_s = count_silence_s(_list_receptions(each, sessions[each]), period)
            self._compare(name, each, after_s[each] - before_s[each], missed_s)
            self._longest_missed_s[name] = max(self._longest_missed_s.get(name, 0.0), round(missed_s, 2))
            if missed_s > _MAX_UNRECORDED_S:
                self._fail(f"unrecorded for {missed_s:.1f} s after {name}", [each])

    def _read_unrecorded_s(self, conversations: list[Conversation]) -> dict[Conversation, float]:
        seconds = {}

        def read() -> None:
            for each in conversations:
                status = self._pair.active_node.ctl("recording_status", dialog_id=each.call_id)
                seconds[each] = status["seconds_unrecorded"]

        self._parties.run_during(read)
        return seconds

    def _compare(self, step: str, conversation: Conversation, stated_s: float, missed_s: float) -> None:
        self._account_errors_s.append(abs(stated_s - missed_s))
        if self._account_errors_s[-1] > _MAX_ACCOUNT_ERROR_S:
            self._fail(f"{step} cost {missed_s:.1f} s, but the server counts {stated_s:.1f} s", [conversation])

    def _list_faults(self) -> Iterator[tuple[str, Callable[[], None]]]:
        pair = self._pair

        def fail_over() -> None:
            pair.inject_virtual_ip_move(3)
            pair.wait_until_healthy_with_one_active_node()

        def cut_power() -> None:
            pair.cut_power()
            pair.active_node, pair.standby_node = pair.standby_node, pair.active_node

        yield "worker crashes", lambda: pair.inject_worker_crashes(2)
        yield "a relay's restart", lambda: pair.inject_relay_restart(0)
        yield "a recorder's crash", self._recorders[0].kill
        yield "a failover", fail_over
        yield "a power failure", cut_power

    def measure_power_failure(self, count: int) -> LoadTestJsonReport:
        """Return the time in which a party's tone did not reach its track."""
        for index in range(count):
            kind = _CALL_KINDS[index % len(_CALL_KINDS)]
            self._parties.scheduler.call_later(index / _CALLS_PER_SECOND, self._add_call, kind)
        self._parties.run_until(lambda: len(self._conversations) == count and self._conversations[-1].is_ringing)
        self._traffic.answer_calls(1 / _CALLS_PER_SECOND)
        self._expect_audio("the answer", self._conversations)
        self._parties.run_until(lambda: False, 6.0)
        started_at = time.monotonic()
        self._parties.run_during(self._pair.cut_power)
        self._parties.run_until(lambda: time.monotonic() > started_at + 8)
        self._expect_audio("the power failure", self._conversations)
        period = started_at, time.monotonic()
        self._parties.run_until(lambda: False, 2.0)  # so that the period ends before the latest packets
        seconds = self._missed_s = {
            each: count_silence_s(_list_receptions(each, sessions), period)
            for each, sessions in self._group_sessions().items()
        }
        self._fail("unrecorded for too long", [each for each in seconds if seconds[each] > _MAX_UNRECORDED_S])
        silence = [count_silence_s([stream.reception for stream in each.streams], period) for each in seconds]
        return {
            "median_unrecorded_s": round(median(seconds.values()), 2),
            "longest_unrecorded_s": round(max(seconds.values()), 2),
            "longest_silence_s": round(max(silence), 2),
            "load_average": round(os.getloadavg()[0], 1),
        }

    def _add_call(self, kind: str) -> None:
        self._conversations.append(self._traffic.start_conversation("nothing", kind))

    def end_calls(self, schema: str) -> LoadTestJsonReport:
        """Hang up, and check everything that the recorders and the CDRs have got."""
        files = [node.cdr_file for node in self._pair.nodes]
        for index, each in enumerate(self._conversations):
            self._parties.scheduler.call_later(index / _CALLS_PER_SECOND / 4, each.legs[0].agent.hang_up, each.legs[0])

        def read_summaries() -> dict[str, Cdr]:
            return {cdr["call_id"]: cdr["siprec"] for cdr in audit.read_cdrs(files) if "siprec" in cdr}

        def expect_cdrs(calls: list[Conversation]) -> None:
            self._expect("no CDR", lambda: [x for known in [read_summaries()] for x in calls if x.call_id not in known])

        expect_cdrs([each for each in self._conversations if each.event != "fork"])
        # The CDR of a call that rang at several callees waits for the peer (docs/billing.md).
        if forks := [each for each in self._conversations if each.event == "fork"]:
            self._parties.run_during(self._pair.boot_standby)
            expect_cdrs(forks)
        groups = self._group_sessions()
        self._fail("a session was not ended", [x for x in groups if not all(each.has_ended for each in groups[x])])
        self._fail("a track has another party's tone", [x for x in groups if _has_foreign_tone(x, groups[x])])
        if any("recorder@" in cdr["callee"] for cdr in audit.read_cdrs(files)):
            self.violations.append(Violation("a recorder has a CDR"))
        if any(node.count_tracebacks() for node in self._pair.nodes):
            self.violations.append(Violation("a node has logged a bug"))
        documents = {text for session in self._list_sessions() for text in session.documents} if schema else set()
        validator = import_module("xmlschema").XMLSchema(schema, allow="local") if schema else None
        self.violations += [Violation(str(x)) for text in documents if validator for x in validator.iter_errors(text)]
        stated_s = {call_id: summary["seconds_unrecorded"] for call_id, summary in read_summaries().items()}
        for each, missed_s in self._missed_s.items():
            self._compare("the power failure", each, stated_s.get(each.call_id, 0), missed_s)
        return {
            "calls": len(groups),
            "median_in_cdrs_s": round(median(stated_s.values() or [0]), 2),
            "largest_account_error_s": round(max(self._account_errors_s), 2),
            "validated": len(documents),
        }


def _list_receptions(conversation: Conversation, sessions: list[RecordingSession]) -> list[Reception]:
    receptions = []
    for user, tone in conversation.list_speakers():
        receptions.append(Reception())
        for session in sessions:
            receptions[-1].periods += session.find_tracks().get(user, Track()).receptions[tone].periods
    return receptions


def _has_foreign_tone(conversation: Conversation, sessions: list[RecordingSession]) -> bool:
    """Return True if a track has had the tone of a party that no version of the metadata puts there."""
    tone_by_user = dict(conversation.list_speakers(includes_former=True))
    for session in sessions:
        named = [each for version in range(len(session.documents)) for each in session.find_tracks(version).items()]
        for track in session.tracks.values():
            tones = {tone for tone, reception in track.receptions.items() if reception.periods}
            if not tones <= {tone_by_user.get(user) for user, each in named if each is track}:
                return True
    return False


def _run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    gc.disable()  # a full collection would stop all parties
    interval_s = max(0.02, 4 * (args.calls or 2 * len(EVENTS)) / args.packets)
    limit = 2 * args.calls + 100
    with deploy(args, directory / "pair", "local") as pair, ExitStack() as stack:
        parties = stack.enter_context(closing(UserAgentEventLoop(args.seed, 0, "udp", RecordedCalls)))
        assert isinstance(parties.traffic, RecordedCalls)
        stack.enter_context(closing(parties.traffic.start_tones(interval_s)))
        for host in _RECORDER_IPS:
            pair.active_node.network.run_ip_command(PHONES_NAMESPACE, "addr", "add", host, "dev", "br0")
        recorders = [SippRecorder(host, directory, parties.scheduler, limit) for host in _RECORDER_IPS]
        for recorder in recorders:
            stack.callback(recorder.close)
        trial = _Trial(pair, parties, recorders)
        parties.run_during(lambda: trial.start(limit))
        report = trial.measure_power_failure(args.calls) if args.calls else trial.run_matrix()
        report |= trial.end_calls(args.schema) | {"packet_interval_s": interval_s}
    parties.print_traces(trial.violations[:3])
    print(*trial.violations[3:30], sep="\n", file=sys.stderr)
    return report | {"violations": len(trial.violations)}, not trial.violations


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        calls=(0, "for the power failure; 0 runs the matrix"),
        schema=("", "an XSD file with which to validate the metadata"),
        packets=(8_000, "RTP packets per second to all parties and recorders together"),
        seed=1,
    )
    add_deployment_options(parser)
    sys.exit(run_load_test_and_print_report(_run, parser.parse_args()))
