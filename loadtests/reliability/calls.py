"""Dialog tracking test: end calls in every possible way and check counters and CDRs.

    python -m loadtests.reliability.calls [--calls 5000] [--rate 150] [--kills 0] [--seed N]

All calls are up at the same time before the first one ends. They end by BYE from either party, by
dialog lifetime, by an OPTIONS ping that a crashed phone ignores, or by a callee that gets no ACK.
Others are cancelled, rejected or never answered. Afterwards no dialog may be left, and each call
must have one CDR with the right end reason.

With --kills, workers are killed with SIGKILL during the run. With --media, rtpengine relays all
calls and must have none left at the end.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Sipherd
from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, Registrant, TrafficCounters, wait_for_event
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request: sipherd.Request) -> None:
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    elif request.method == "INVITE":
        kind = request.call_id.partition("-")[0]
        flags = "p" if kind == "crash" else ""
        request.create_dialog(flags, timeout=LIFETIME if kind == "forever" else 0)
        request.join_profile("kind", kind)
        request.join_profile("all")
        request.anchor_media()
        request.relay(request.lookup())
    else:
        request.reply(200)
"""
SETTINGS = """
[routing]
script = "policy.py"
[dialog]
enabled = true
capacity = 20_000
profiles = ["kind"]
profiles_no_value = ["all"]
options_ping_interval = 10
delete_delay = 2
cdr_file = "cdr.jsonl"
"""
_NO_ACK_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class _ExpectedCallEnding:
    """The expected final status and CDR of one kind of call, and its weight in the mix."""

    final_status: int
    cdr_reason: str
    cdr_code: int
    relative_frequency: int


_ENDING_BY_CALL_KIND = {
    "caller": _ExpectedCallEnding(200, "Downstream BYE", 200, 8),
    "callee": _ExpectedCallEnding(200, "Upstream BYE", 200, 8),
    "forever": _ExpectedCallEnding(200, "Lifetime Timeout", 200, 2),
    "crash": _ExpectedCallEnding(200, "Ping Timeout", 200, 1),
    "noack": _ExpectedCallEnding(200, "Upstream BYE", 200, 1),
    "busy": _ExpectedCallEnding(486, "Failed", 486, 1),
    "decline": _ExpectedCallEnding(603, "Failed", 603, 1),
    "gone": _ExpectedCallEnding(480, "Failed", 480, 1),
    "cancel": _ExpectedCallEnding(487, "Cancelled", 487, 1),
    "silent": _ExpectedCallEnding(408, "Failed", 408, 1),
}


class ScriptedCallee(Callee):
    """A callee whose behaviour is selected by the first word of the Call-ID."""

    accepted_bye_statuses = (200, 481)  # the call may already have ended

    def __init__(
        self,
        phone_socket: SharedPhoneSocket,
        counters: TrafficCounters,
        rng: random.Random,
        hang_up_event: asyncio.Event,
        max_hang_up_delay_s: float,
    ) -> None:
        super().__init__(phone_socket, counters, rng)
        self.hang_up_event, self.max_hang_up_delay_s = hang_up_event, max_hang_up_delay_s

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        call = self.calls.get(message.get("call-id"))
        is_dead = (
            call and call.scenario_name == "crash" and call.ack_received_event.is_set() and message.method != "ACK"
        )
        if not is_dead and not message.get("call-id").startswith("silent"):
            super().on_sip_message(message)

    async def answer_or_reject(self, call: IncomingCall) -> None:
        await asyncio.sleep(self.rng.uniform(0.02, 0.4))
        if call.scenario_name == "noack":
            call.send_final_response(call.leg, 200)
            await asyncio.sleep(_NO_ACK_TIMEOUT_S)
            call.leg.invite.is_retransmitting = False
            await self.hang_up(call)
            return
        await self.send_final_response(call, _ENDING_BY_CALL_KIND[call.scenario_name].final_status)
        if call.scenario_name == "callee":
            await self.hang_up_event.wait()
            await asyncio.sleep(self.rng.uniform(0.0, self.max_hang_up_delay_s))
            await self.hang_up(call)


class ScriptedOutgoingCall(OutgoingCall):
    """An outgoing call whose scenario name (`scenario_name`) selects how it ends."""

    expected_status_by_call_kind: ClassVar = {
        scenario_name: ending.final_status for scenario_name, ending in _ENDING_BY_CALL_KIND.items()
    }
    final_response_timeout_s = 100.0

    def __init__(self, phone_socket: SharedPhoneSocket, user: str, scenario_name: str, callee: ScriptedCallee) -> None:
        super().__init__(phone_socket, user, scenario_name, callee.counters, callee.rng)
        self.hang_up_event, self.max_hang_up_delay_s = (callee.hang_up_event, callee.max_hang_up_delay_s)

    def _transmit(self, data: bytes) -> None:
        if self.scenario_name != "noack" or not data.startswith(b"ACK "):
            super()._transmit(data)

    async def talk_and_hang_up(self) -> None:
        if self.scenario_name == "caller":
            await super().talk_and_hang_up()
        elif await wait_for_event(self.bye_received_event, 60.0 if self.scenario_name == "noack" else 400.0):
            self.counters.answered_call_count += 1
        else:
            self.record_failure("neither party hung up")

    async def sleep_for_call_duration(self) -> None:
        await self.hang_up_event.wait()
        await asyncio.sleep(self.rng.uniform(0.0, self.max_hang_up_delay_s))


class _CallTerminationLoadTest:
    """One run of the test that ends calls in every possible way, with its calls and results."""

    def __init__(self, sipherd_process: Sipherd, args: argparse.Namespace) -> None:
        self.sipherd_process, self.args = sipherd_process, args
        self.rng = random.Random(args.seed)
        self.counters = TrafficCounters()
        self.calls: list[ScriptedOutgoingCall] = []
        self.peak_dialog_counts: dict[str, Any] = {}
        self.killed_worker_count = 0

    async def run_calls(self) -> None:
        address = (self.sipherd_process.host, self.sipherd_process.port)
        sockets = [await SharedPhoneSocket.open(address) for _ in range(16)]
        release = asyncio.Event()
        callees = [
            ScriptedCallee(await SharedPhoneSocket.open(address), self.counters, self.rng, release, self.args.spread)
            for _ in range(16)
        ]
        users = [
            Registrant(f"callee{i}", registrant.phone_socket, self.counters) for i, registrant in enumerate(callees)
        ]
        await asyncio.gather(*(user.register(3600) for user in users))
        kinds = self.args.endings.split(",")
        weights = [_ENDING_BY_CALL_KIND[kind].relative_frequency for kind in kinds]
        killer = asyncio.ensure_future(self._kill_workers_in_turn())
        tasks = []
        for number in range(self.args.calls):
            kind = self.rng.choices(kinds, weights)[0]
            socket_index = number % 16
            call = ScriptedOutgoingCall(sockets[socket_index], users[socket_index].user, kind, callees[socket_index])
            self.calls.append(call)
            tasks.append(asyncio.ensure_future(call.run()))
            await asyncio.sleep(1 / self.args.rate)
        await asyncio.sleep(1.5)
        await asyncio.to_thread(self._record_peak_dialog_counts)
        release.set()
        callee_tasks = {task for callee in callees for task in callee.tasks}
        await asyncio.wait([*tasks, *callee_tasks], timeout=self.args.lifetime + 120)
        for task in [*tasks, *callee_tasks]:
            task.cancel()
        killer.cancel()
        await asyncio.sleep(1.0)
        for phone_socket in sockets + [callee.phone_socket for callee in callees]:
            phone_socket.close()

    def _record_peak_dialog_counts(self) -> None:
        """Record the numbers of active and early dialogs, and of calls in the dialog profile "all".
        This is called at the peak of the test, while all calls are up.
        """
        self.peak_dialog_counts = {
            "dialogs": self.sipherd_process.statistics("dialog:active_dialogs", "dialog:early_dialogs"),
            "profile": self.sipherd_process.ctl("profile_get_size", profile="all")["Profile"]["count"],
        }

    async def _kill_workers_in_turn(self) -> None:
        """Kill workers one at a time, each only after the previous one has been replaced."""
        while self.killed_worker_count < self.args.kills:
            await asyncio.sleep(self.rng.uniform(0.02, 2 * self.args.pause))
            worker_pids = self.sipherd_process.worker_pids()
            if len(worker_pids) == self.sipherd_process.udp_worker_count:
                os.kill(self.rng.choice(worker_pids), signal.SIGKILL)
                self.killed_worker_count += 1


def read_cdrs(directory: Path) -> list[dict[str, Any]]:
    """Return the parsed lines of the CDR file."""
    return read_cdr_file(directory / "cdr.jsonl")


def _audit_dialogs_and_cdrs(run: _CallTerminationLoadTest, directory: Path, timeout_s: float = 60.0) -> dict[str, Any]:
    """After the test, report the dialogs and call counts left on the server, and the calls that do
    not have exactly one correct CDR.
    """
    deadline = time.monotonic() + timeout_s
    server = run.sipherd_process
    while time.monotonic() < deadline and len(read_cdrs(directory)) < len(run.calls):
        time.sleep(0.5)
    time.sleep(1.0)  # give duplicates time to appear
    cdrs = read_cdrs(directory)
    by_call = Counter(cdr["call_id"] for cdr in cdrs)
    reasons = {cdr["call_id"]: (cdr["reason"], cdr["code"]) for cdr in cdrs}
    wrong_cdrs = []
    for call in run.calls:
        ending = _ENDING_BY_CALL_KIND[call.scenario_name]
        actual = reasons.get(call.call_id)
        if by_call[call.call_id] != 1 or actual != (ending.cdr_reason, ending.cdr_code):
            wrong_cdrs.append((call.call_id, by_call[call.call_id], actual))
    statistics = server.statistics("dialog:active_dialogs", "dialog:early_dialogs")
    return {
        "left": server.ctl("dlg_list")["count"],
        "gauges": statistics,
        "profile": server.ctl("profile_get_size", profile="all")["Profile"]["count"],
        "values": [row for row in server.ctl("profile_get_values", profile="kind") if row["count"]],
        "records": len(cdrs),
        "carried": sum("media" in cdr for cdr in cdrs),
        "dids": len({cdr["did"] for cdr in cdrs}),
        "wrong": wrong_cdrs[:20],
        "wrong_count": len(wrong_cdrs),
        "endings": Counter(call.scenario_name for call in run.calls),
    }


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    (directory / "policy.py").write_text(POLICY.replace("LIFETIME", str(args.lifetime)))
    settings, streams = SETTINGS, []
    started_at = time.monotonic()
    with ExitStack() as stack:
        if args.media:
            rtpengine = stack.enter_context(Rtpengine(directory))
            settings += f'[media]\nrtpengine = ["{rtpengine.address}"]\n'
        server = stack.enter_context(Sipherd(directory, settings=settings))
        run = _CallTerminationLoadTest(server, args)
        asyncio.run(run.run_calls())
        audit = _audit_dialogs_and_cdrs(run, directory)
        if args.media:
            streams = rtpengine.active_call_ids()
        statistics = server.statistics("dialog:", "sipherd:dialog_byes", "sipherd:dialog_pings")
        table_check = server.check_shared_table_integrity()
    report = {
        "seed": args.seed,
        "calls": args.calls,
        "kills": run.killed_worker_count,
        "seconds": round(time.monotonic() - started_at, 1),
        "peak": run.peak_dialog_counts,
        "streams_left": len(streams),
        **audit,
        "statistics": statistics,
        "table_clean": table_check.returncode == 0,
        "failures": run.counters.failures[:20],
        "failure_count": len(run.counters.failures),
    }
    is_clean = not (audit["left"] or any(audit["gauges"].values()) or audit["profile"] or audit["values"])
    passed = (
        is_clean
        and not streams
        and bool(audit["carried"]) == args.media
        and audit["records"] == audit["dids"] == args.calls
        and not audit["wrong_count"]
        and not run.counters.failures
        and table_check.returncode == 0
    )
    return report, passed


def parse_arguments(*argv: str) -> argparse.Namespace:
    """Parse the command line."""
    parser = build_option_parser(
        __doc__,
        calls=5_000,
        rate=(150.0, "new calls per second"),
        lifetime=(90, "dialog lifetime in seconds"),
        spread=(10.0, "seconds over which the calls end"),
        kills=0,
        pause=(0.3, "mean seconds between two kills"),
        seed=int(time.time()),
    )
    parser.add_argument("--media", action="store_true", help="relay the media through rtpengine")
    parser.add_argument("--endings", default=",".join(_ENDING_BY_CALL_KIND), help="the kinds of call to make")
    args = parser.parse_args(argv)
    if args.kills:  # a silent call whose worker is killed after the 100 lasts until Setup Timeout (5 minutes)
        args.endings = ",".join(kind for kind in args.endings.split(",") if kind != "silent")
    return args


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(run_load_test, parse_arguments(*sys.argv[1:])))
