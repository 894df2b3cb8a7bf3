"""Measure the CPU time of a second of a recorded call, for two checkouts in one run.

    python -m loadtests.speed.recorded_calls --old FOLDER [--new FOLDER] [--calls 2000] [--max-gap 10]

Each folder is a compiled source tree; --new is this one by default. They take turns. In each turn, a new server sets
up the calls with two real relays and one recorder, and the CPU time of all its processes is measured while the calls
just go on. So the result includes the idle server, but neither the start nor the end of a call. Each party sends one
RTP packet per second, because the server sees only the counts. The report has the medians of the rounds.
Release 1.3 sends one ping per second of a call; fewer show that it has fallen behind, which makes the ratio too high.

Exit status: 1 if a server has not recorded every call in a single session, as on an overloaded machine.
"""

from __future__ import annotations

import argparse
import gc
import re
import resource
import socket
import struct
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final

from loadtests.machine import processes
from loadtests.nodes.rtpengine import HOST, SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, Sipherd, wait_until
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_GOAL: Final = 0.2
_CONCURRENT_SET_UPS: Final = 8
_SET_UP_TIMEOUT_S: Final = 120.0
_SETTLE_S: Final = 3.0
_TIME_LIMIT_S: Final = 230.0
_POLICY: Final = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media()
    request.record_to("recorders", max_gap={max_gap})
    request.relay(request.lookup())
"""
_SDP_HEAD: Final = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n"
_MEDIA_ADDRESS: Final = re.compile(r"c=IN IP4 (\S+)|m=audio (\d+)")
_RTP_SLICES_PER_S: Final = 20
_STATISTICS: Final = ("recorder_sessions", "recorder_failures", "ms_unrecorded")


class _Turn:
    """One server with its relays, its recorder and the parties of its calls."""

    def __init__(self, args: argparse.Namespace, source_root: Path, directory: Path, cleanup: ExitStack) -> None:
        self._args = args
        self._relays = [
            cleanup.enter_context(Rtpengine(directory, host, options=("--log-level=3",)))
            for host in (HOST, SECOND_RELAY_HOST)
        ]
        self._rtp_socket = cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))  # of all parties; never read
        self._rtp_socket.bind(("127.0.0.1", 0))
        self._rtp_destinations: list[tuple[str, int]] = []
        self._slice_count = 0
        self._dialled_count = 0
        audio = f"m=audio {self._rtp_socket.getsockname()[1]} RTP/AVP 0\r\n"
        self._recorder = AutoReplyUserAgent("", cleanup.enter_context(closing(SharedUdpTransport(host="127.0.0.2"))))
        self._recorder.sdp = _SDP_HEAD + 2 * f"{audio}a=recvonly\r\n"
        self._recorder.after_response_callback = self._on_recorder_request
        (directory / "policy.py").write_text(_POLICY.format(max_gap=args.max_gap))
        settings = f'[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\ncapacity = {10 * args.calls + 100}\n'
        settings += f"[media]\nrtpengine = {[relay.address for relay in self._relays]}\n"
        settings += f'[gateways.recorders]\nmembers.first.uri = "{self._recorder.contact};transport=udp"\n'
        self._server = Sipherd(directory, settings=settings)
        self._server.source_root = source_root.resolve()
        self._server.start()
        cleanup.callback(self._server.kill_all_processes)
        self._phones = cleanup.enter_context(closing(SharedUdpTransport((self._server.host, self._server.port))))
        self._caller, self._callee = (AutoReplyUserAgent(user, self._phones) for user in ("caller", "callee"))
        self._caller.sdp = self._callee.sdp = _SDP_HEAD + audio
        self._callee.before_response_callback = self._on_message
        self._callee.register()

    def _on_message(self, message: ReceivedSipMessage | None) -> None:
        if message is not None and (found := _MEDIA_ADDRESS.findall(message.body)):
            host, port = (max(column) for column in zip(*found, strict=True))
            self._rtp_destinations.append((host, int(port)))

    def _send_rtp(self) -> None:
        second, index = divmod(self._slice_count, _RTP_SLICES_PER_S)
        self._slice_count += 1
        packet = struct.pack("!BBHII", 0x80, 0, second, second * 8_000, 1) + bytes(160)
        for destination in self._rtp_destinations[index::_RTP_SLICES_PER_S]:
            self._rtp_socket.sendto(packet, destination)
        self._phones.scheduler.call_later(1 / _RTP_SLICES_PER_S, self._send_rtp)

    def _dial(self) -> None:
        if self._dialled_count < self._args.calls:
            self._dialled_count += 1
            leg = self._caller.new_leg(self._callee.aor)
            self._caller.start_request(leg, "INVITE", lambda _, response: self._on_message(response))

    def _on_recorder_request(self, request: ReceivedSipMessage) -> None:
        """Start the next call once one is recorded, so that the set-up never overloads the machine."""
        if request.method == "ACK":
            with self._phones.locked():
                self._dial()

    def set_up_calls(self) -> None:
        """Start the calls, and wait until they are being recorded."""
        with self._phones.locked():
            self._send_rtp()
            for _ in range(_CONCURRENT_SET_UPS):
                self._dial()
        if not wait_until(lambda: self._dialled_count == self._args.calls, _SET_UP_TIMEOUT_S, 0.2):
            raise ServerFailed(f"only {self._dialled_count} calls were set up\n{self._server.log[-2_000:]}")
        time.sleep(_SETTLE_S)

    def _read_statistics(self) -> dict[str, int]:
        values = self._server.statistics(*(f"sipherd:{name}" for name in _STATISTICS))
        return {name.removeprefix("sipherd:"): value for name, value in values.items()}

    def _read_totals(self) -> dict[str, float]:
        responses = [relay.ng_command("statistics") or {} for relay in self._relays]
        pids = processes.process_tree_pids(self._server.pid)
        return {
            "cpu_us": 1e6 * sum(map(processes.process_cpu_seconds, pids)),
            "wakeups": sum(map(processes.count_wakeups, pids)),
            "relay_queries": sum(int(x[b"statistics"][b"controlstatistics"][b"totalquerycount"]) for x in responses),
            "pings": len(self._recorder.received_requests("OPTIONS")),
        }

    def measure(self) -> dict[str, float]:
        """Return the work per second of a call, and the server's statistics of the whole turn."""
        started_at, before = time.monotonic(), self._read_totals()
        time.sleep(self._args.seconds)
        call_seconds, after = self._args.calls * (time.monotonic() - started_at), self._read_totals()
        return {name: (after[name] - before[name]) / call_seconds for name in after} | self._read_statistics()


def _run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # the relays need eight sockets per call
    results: dict[str, list[dict[str, float]]] = {"old": [], "new": []}
    started_at = time.monotonic()
    gc.disable()  # a full collection would delay the recorder's responses
    for number in range(args.rounds):
        if number and (time.monotonic() - started_at) * (number + 1) / number > _TIME_LIMIT_S:
            break
        for name in sorted(results, reverse=number % 2 == 0):
            (turn_directory := directory / f"{name}{number}").mkdir()
            with ExitStack() as cleanup:
                turn = _Turn(args, getattr(args, name), turn_directory, cleanup)
                turn.set_up_calls()
                results[name].append(turn.measure())
            del turn
            gc.collect()
            print(name, results[name][-1], file=sys.stderr, flush=True)
    medians = {
        name: {key: round(median(each[key] for each in turns), 3) for key in turns[0]}
        for name, turns in results.items()
    }
    ratio = round(medians["new"]["cpu_us"] / medians["old"]["cpu_us"], 3)
    has_passed = all(
        (x["recorder_sessions"], x["recorder_failures"]) == (args.calls, 0) for x in [*results["old"], *results["new"]]
    )
    return {"calls": args.calls, "rounds": len(results["new"]), **medians, "ratio": ratio, "goal": _GOAL}, has_passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        calls=2_000,
        seconds=(10, "of each measurement; a multiple of the time between a call's checks"),
        rounds=(3, "at most; none is started that would take the run past four minutes"),
        max_gap=(0, "for record_to(); 10 is that of a required call"),
    )
    parser.add_argument("--old", type=Path, required=True, help="compiled source tree to compare with")
    parser.add_argument("--new", type=Path, default=PROJECT_ROOT, help="compiled source tree to measure")
    sys.exit(run_load_test_and_print_report(_run, parser.parse_args()))
