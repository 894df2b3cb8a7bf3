"""Reloads or upgrades a server during calls that must be recorded, just before and long before each event of a call.

    python -m loadtests.reliability.recorded_reloads [--how reload|upgrade|nothing] [--first FOLDER] [--max-gap 5]

There is one call for each event, each recorder (UDP and TCP) and each time. An early event comes while the old workers
still have the call's transactions, and a late one after those have ended. The workers are then replaced once more.
With --first, the server starts from the older version compiled in FOLDER. `--how nothing` is the control.
With --max-gap 0, most calls are checked only every ten seconds, as are calls that need not be recorded.

Exit status: 1 if a call is ended or has a gap, or if its recording session is not watched by exactly one worker.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import pairwise, product
from pathlib import Path
from typing import Final

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.rtpengine import HOST, SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import DOMAIN, wait_until
from loadtests.phones.party import AutoReplyUserAgent, SharedStreamTransport, SharedUdpTransport
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.ledger.audio import AudioStreams
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.upgrades import UPGRADE_TIMEOUT_S, UpgradableServer
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.features.recording.check_schedule import CHECK_INTERVAL_MS, select_interval_ms
from workers.control.reload import reload_server

_POLICY: Final = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    event, transport, when, _ = request.uri.user.split("_")
    request.anchor_media(relay_set={"early": 1, "late": 2}[when] if event == "move" else 0)
    if request.record_to(transport, required=True, max_gap=MAX_GAP):
        request.relay(request.lookup())

@sipherd.on_in_dialog("REFER")
async def refer(request):
    await request.transfer()
"""
_EVENTS: Final = ("nothing", "hold", "refresh", "pause", "transfer", "move", "recorder", "hangup")
_TRANSACTIONS_END_AFTER_S: Final = 35.0  # an answered INVITE's last 32 s
_SETTLE_S: Final = 7.0  # longer than `max_gap`
_MAX_UNRECORDED_S: Final = 1.0
_PING_INTERVAL_S: Final = CHECK_INTERVAL_MS / 1_000
_TRACK: Final = "m=audio 9 RTP/AVP 0\r\na={direction}\r\n"
_RECORDER_SDP: Final = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n" + 2 * _TRACK


class _Recorder(AutoReplyUserAgent):
    """A recorder that notes the time of each ping, and discards the audio."""

    def __init__(self, transport: SharedUdpTransport) -> None:
        super().__init__("", transport)
        self.legs_by_call_id: dict[str, list[Leg]] = defaultdict(list)  # by the Call-ID of the recorded call
        self.ping_times: dict[str, list[float]] = defaultdict(list)  # by the Call-ID of the recording session
        self.before_response_callback = self._on_new_request

    def _on_new_request(self, request: ReceivedSipMessage) -> None:
        self.sdp = _RECORDER_SDP.format(direction="inactive" if "a=inactive" in request.body else "recvonly")
        if request.method == "OPTIONS":
            self.ping_times[request.get("call-id")].append(time.monotonic())

    def _respond_to_call(self, leg: Leg, invite: ReceivedSipMessage) -> None:
        self.legs_by_call_id[re.findall(r"<sipSessionID>([^<]*)", invite.body)[0]].append(leg)
        super()._respond_to_call(leg, invite)


class _Call:
    """A recorded call, and its one event."""

    def __init__(self, trial: _Trial, event: str, transport: str, when: str) -> None:
        self._trial, self.event, self.when, self._recorder = trial, event, when, trial.recorders[transport]
        self.name = f"{event}_{transport}_{when}"
        self._caller, self._callee, self._target = (trial.add_phone(f"{self.name}_{role}") for role in "abc")
        self.leg = self._caller.new_leg(self._callee.aor)
        with self._caller.shared_transport.locked():
            self._caller._open_audio(self.leg)
        assert self._caller.request(self.leg, "INVITE").status == 200
        self._callee.expect("ACK")
        self._callee_leg = self._callee.wait_for_incoming_dialog()

    def run_event(self) -> None:
        """Let the event happen. A move is started for all its calls at once."""
        if self.event == "hold":
            self._hold_briefly()
        elif self.event == "refresh":
            self._caller.send_in_dialog(self.leg, "INVITE")
        elif self.event == "pause":
            for command in ("recording_pause", "recording_resume"):
                self._trial.server.ctl(command, dialog_id=self.leg.call_id)
        elif self.event == "transfer":
            self._callee.refer(self._callee_leg, f"{self._target.user}@{DOMAIN}")
            self._callee.expect("BYE")
        elif self.event == "recorder":
            self._recorder.sdp = _RECORDER_SDP.format(direction="recvonly")
            self._recorder.send_in_dialog(self._recorder.legs_by_call_id[self.leg.call_id][0], "INVITE")
        elif self.event == "hangup":
            self.hang_up()

    def _hold_briefly(self) -> None:
        self._callee.sdp = self._callee_leg.sdp.replace("sendrecv", "sendonly")
        audio, self._callee_leg.audio = self._callee_leg.audio, None
        self._callee.send_in_dialog(self._callee_leg, "INVITE")
        self._callee_leg.audio = audio
        self._callee.send_in_dialog(self._callee_leg, "INVITE")

    def hang_up(self) -> None:
        """End the call, unless it has ended."""
        if self.leg.is_up:
            self._caller.send_in_dialog(self.leg, "BYE")

    def list_problems(self, cdr: Cdr) -> Iterator[str]:
        """Yield what has gone wrong with the ended call."""
        summary = cdr["siprec"]
        if self.event == "move" and "moves" not in cdr["media"]:
            yield "it has not moved"
        sessions = self._recorder.legs_by_call_id[self.leg.call_id]
        if self.leg.end_cause != "own BYE":
            yield "the server has hung up"
        if len(sessions) != 1 or sessions[0].is_up:
            yield f"{len(sessions)} recording sessions, of which {sum(each.is_up for each in sessions)} remain"
            return
        move_s = _PING_INTERVAL_S if self.event == "move" else 0  # a move's gap starts at the last evidence
        if summary["seconds_unrecorded"] > _MAX_UNRECORDED_S + move_s:
            yield f"{summary['seconds_unrecorded']} s unrecorded"
        times = [sessions[0].started_at, *self._recorder.ping_times[sessions[0].call_id], sessions[0].ended_at]
        if (longest_s := max(later - earlier for earlier, later in pairwise(times))) > self._trial.max_ping_distance_s:
            yield f"no worker has pinged the recorder for {longest_s:.1f} s"
        # Each new job and each new subscription adds a ping. Two jobs would double them.
        if any(later - earlier < 5 * _PING_INTERVAL_S for earlier, later in zip(times, times[10:], strict=False)):
            yield "two workers have pinged the recorder"


class _Trial:
    """The server with its relays, recorders and phones."""

    def __init__(self, args: argparse.Namespace, directory: Path, cleanup: ExitStack) -> None:
        self._how, self._version = args.how, 1
        self.max_ping_distance_s = select_interval_ms(args.max_gap * 1_000) / 1_000 + 2 * _PING_INTERVAL_S
        relays = [cleanup.enter_context(Rtpengine(directory, host)) for host in (HOST, SECOND_RELAY_HOST)]
        transports = {"udp": SharedUdpTransport(host="127.0.0.2"), "tcp": SharedStreamTransport("127.0.0.3")}
        self.recorders = {name: _Recorder(cleanup.enter_context(closing(each))) for name, each in transports.items()}
        (directory / "policy.py").write_text(_POLICY.replace("MAX_GAP", str(args.max_gap)))
        first, second = (relay.address for relay in relays)
        settings = '[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\ncdr_file = "cdr"\n'
        settings += f'[media]\nrtpengine = ["{first}", "1 == {first}", "2 == {first}", "3 == {second}"]\n'
        for name, recorder in self.recorders.items():
            recorder.contact += f";transport={name}"
            settings += f'[gateways.{name}]\nmembers.{name} = {{ uri = "{recorder.contact}" }}\n'
        self.server = UpgradableServer(directory, settings)
        config = self.server.config_path
        config.write_text(re.sub(r"udp = (\[.*\n)", r"\g<0>tcp = \1", config.read_text()))
        if args.first:
            self.server.installed_versions.install_from("1", args.first)
        else:
            self.server.installed_versions.install("1")
        cleanup.enter_context(self.server)
        self._phones = SharedUdpTransport((self.server.host, self.server.port))
        with self._phones.locked():
            self._audio = cleanup.enter_context(closing(AudioStreams(self._phones.scheduler, 0.1)))
        cleanup.callback(self._phones.close)

    def add_phone(self, user: str) -> AutoReplyUserAgent:
        """Return a registered phone that sends RTP in its calls."""
        phone = AutoReplyUserAgent(user, self._phones)
        phone.audio_streams = self._audio
        phone.register()
        return phone

    def replace_workers(self) -> None:
        """Reload or upgrade the server, or do nothing."""
        if self._how == "reload":
            assert not reload_server(self.server.runtime_dir).refused
        elif self._how == "upgrade":
            self._version += 1
            self.server.installed_versions.install(str(self._version))
            os.kill(self.server.pid, signal.SIGUSR2)
            assert wait_until(lambda: f" upgraded version={self._version} " in self.server.log, UPGRADE_TIMEOUT_S, 0.1)

    def run_events(self, calls: list[_Call], when: str) -> None:
        """Run the events of the calls that have theirs at this time."""
        self.server.ctl("rtp_relay_update", set={"early": 1, "late": 2}[when], new_set=3)
        for call in calls:
            if call.when == when:
                call.run_event()


def _wait(seconds: float, is_done: Callable[[], bool] = lambda: False) -> None:
    wait_until(is_done, seconds, 0.2)


def _run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    with ExitStack() as cleanup:
        trial = _Trial(args, directory, cleanup)
        calls = [_Call(trial, *each) for each in product(_EVENTS, trial.recorders, ("early", "late"))]
        _wait(2.0)
        trial.replace_workers()
        trial.run_events(calls, "early")
        _wait(_TRANSACTIONS_END_AFTER_S)
        trial.run_events(calls, "late")
        _wait(_SETTLE_S)
        trial.replace_workers()
        _wait(_SETTLE_S)
        for call in calls:
            call.hang_up()

        def read_cdrs() -> dict[str, Cdr]:
            return {cdr["call_id"]: cdr for cdr in read_cdr_file(directory / "cdr")}

        _wait(30.0, lambda: all(call.leg.call_id in read_cdrs() for call in calls))
        cdrs = read_cdrs()
        problems = [f"{x.name}: {text}" for x in calls for text in x.list_problems(cdrs[x.leg.call_id])]
        report = {"calls": len(calls), "problems": problems, "tracebacks": trial.server.count_tracebacks()}
        report["longest_unrecorded_s"] = max(cdr["siprec"]["seconds_unrecorded"] for cdr in cdrs.values())
    return report, not problems and not report["tracebacks"]


if __name__ == "__main__":
    parser = build_option_parser(__doc__, max_gap=(5, "for record_to()"))
    parser.add_argument("--how", choices=("reload", "upgrade", "nothing"), default="upgrade")
    parser.add_argument("--first", type=Path, help="compiled source tree of the older version")
    sys.exit(run_load_test_and_print_report(_run, parser.parse_args()))
