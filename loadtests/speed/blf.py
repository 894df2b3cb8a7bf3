"""Measure BLF notification latency and CPU cost per call with many watchers.

    python -m loadtests.speed.blf [--phones 10000] [--watchers 10] [--rate 50] [--seconds 15]

The phones call each other, ringing for two seconds and talking for four. The calls run first
without watchers and then with `--watchers` subscriptions per phone. BLF state is stale from the
moment a phone sends a message that changes the call until the last watcher has the NOTIFY.

Exit status: 1 if state was stale for over a second, a phone still shows busy at the end, or a call
failed.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import re
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import DOMAIN, Sipherd
from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, Registrant, TrafficCounters
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket, build_request, build_response
from loadtests.results.charts import percentile
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.subscriptions.notifier import MIN_NOTIFY_INTERVAL_S

_MAX_NOTIFY_LATENCY_MS: Final = 1_000.0
_WATCHER_SOCKET_COUNT: Final = 64  # sockets shared by all watchers
REGISTER_BATCH_SIZE, SUBSCRIBE_BATCH_SIZE = 100, 1_000
_SUBSCRIBE_RETRY_INTERVAL_S: Final = 2.0
BLF_CONVERGENCE_TIMEOUT_S: Final = 10.0
_RUN_TIMEOUT_S: Final = 110.0  # timeout of the whole run
DIALOG_STATE_OF_IDLE_PHONE: Final = "terminated"
_DIALOG_STATE_PATTERN: Final = re.compile(r"<state>(\w+)<")


async def wait_for_condition(condition: Callable[[], object], seconds: float) -> None:
    """Wait until `condition()` is true or `seconds` have passed."""
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.01)


class BlfTracker:
    """Tracks the BLF state that each watcher shows, and which phones' state is stale."""

    def __init__(self, phones: int, watchers_per_phone: int) -> None:
        self.watchers_per_phone = watchers_per_phone
        self.state_by_watcher = [""] * (phones * watchers_per_phone)
        self.phones_with_stale_blf: dict[int, tuple[str, float]] = {}
        self.latencies_ms: list[float] = []
        self.changes_before_all_notified_count = 0  # still stale when the call changed again
        self.notify_count = 0

    def set_expected_state(self, phone: int, state: str) -> None:
        """Record a phone's new BLF state, which all its watchers are now expected to receive in a NOTIFY."""
        if self.watchers_per_phone:
            self.changes_before_all_notified_count += phone in self.phones_with_stale_blf
            self.phones_with_stale_blf[phone] = (state, time.monotonic())

    def record_notified_state(self, watcher: int, state: str) -> None:
        """Record the state that a watcher received in a NOTIFY."""
        self.notify_count += 1
        self.state_by_watcher[watcher] = state
        self.record_latency_if_all_notified(watcher // self.watchers_per_phone)

    def record_latency_if_all_notified(self, phone: int) -> None:
        """Record the latency if all of a phone's watchers now show the expected state."""
        expected, since = self.phones_with_stale_blf.get(phone, ("", 0.0))
        first = phone * self.watchers_per_phone
        if all(item == expected for item in self.state_by_watcher[first : first + self.watchers_per_phone]):
            del self.phones_with_stale_blf[phone]
            self.latencies_ms.append(1_000 * (time.monotonic() - since))


class BlfBenchmark:
    """One run of the BLF (busy lamp field) benchmark, with its simulated phones and results."""

    # both longer than PAUSE_S, by which a notification may be delayed
    ringing_duration_s, call_duration_s = 2.0, 4.0
    blf_tracker_class = BlfTracker

    def __init__(
        self, server: Sipherd, args: argparse.Namespace, host: str = "", local_host: str = "127.0.0.1"
    ) -> None:
        self.server, self.args, self.local_host = server, args, local_host
        self.server_address = (host or server.host, server.port)
        self.blf_tracker = BlfTracker(args.phones, 0)
        self.traffic_counters = TrafficCounters()
        self.rng = random.Random(1)
        self.phone_pair_count = args.phones // 2
        self.idle_phone_pairs = deque(range(self.phone_pair_count))
        self.cpu_ms_per_call: dict[str, dict[str, float]] = {}
        self.subscribe_duration_s = 0.0

    async def run_phases(self) -> None:
        """Run the calls without watchers and then with watchers."""
        await self.register_all_phones()
        self.cpu_ms_per_call["unwatched"] = await self._measure_call_cpu_time()
        started_at = time.monotonic()
        await self.subscribe()
        self.subscribe_duration_s = time.monotonic() - started_at
        await asyncio.sleep(MIN_NOTIFY_INTERVAL_S)
        self.cpu_ms_per_call["watched"] = await self._measure_call_cpu_time()

    async def register_all_phones(self) -> None:
        """Register all phones, with one socket for the callers and one for the callees."""
        self.phone_socket = await SharedPhoneSocket.open(self.server_address, self.local_host)
        self.callee = _RingingCallee(self, await SharedPhoneSocket.open(self.server_address, self.local_host))
        sockets = (self.phone_socket, self.callee.phone_socket)
        phones = [
            Registrant(f"u{number}", sockets[number >= self.phone_pair_count], self.traffic_counters)
            for number in range(2 * self.phone_pair_count)
        ]
        for first in range(0, len(phones), REGISTER_BATCH_SIZE):
            registrants = phones[first : first + REGISTER_BATCH_SIZE]
            await asyncio.gather(*(phone.register(3600) for phone in registrants))

    async def subscribe(self) -> None:
        """Subscribe all watchers, retransmitting until each has received a NOTIFY."""
        self.blf_tracker = self.blf_tracker_class(2 * self.phone_pair_count, self.args.watchers)
        states = self.blf_tracker.state_by_watcher
        sockets = [
            await SharedPhoneSocket.open(self.server_address, self.local_host) for _ in range(_WATCHER_SOCKET_COUNT)
        ]
        for phone_socket in sockets:
            phone_socket.default_handler = partial(self.on_notify, phone_socket)
        for first in range(0, len(states), SUBSCRIBE_BATCH_SIZE):
            batch = range(first, min(first + SUBSCRIBE_BATCH_SIZE, len(states)))
            while missing := [watcher for watcher in batch if not states[watcher]]:
                for watcher in missing:
                    phone_socket = sockets[watcher % _WATCHER_SOCKET_COUNT]
                    phone_socket.send(_build_subscribe(watcher, watcher // self.args.watchers, phone_socket))
                await wait_for_condition(
                    lambda batch=batch: all(states[batch.start : batch.stop]), _SUBSCRIBE_RETRY_INTERVAL_S
                )

    def on_notify(self, phone_socket: SharedPhoneSocket, packet: ReceivedSipMessage) -> None:
        """Respond to a NOTIFY and record its state for the watcher."""
        if packet.method == "NOTIFY" and not packet.status:
            phone_socket.send(build_response(phone_socket, packet, "200 OK", ""))
            watcher = int(packet.get("call-id").removeprefix("lamp-"))
            self.blf_tracker.record_notified_state(watcher, _DIALOG_STATE_PATTERN.findall(packet.body)[0])

    async def _measure_call_cpu_time(self) -> dict[str, float]:
        """Make the calls and return the CPU time per call in milliseconds, by process role."""
        cpu_before = self.server.cpu_seconds_by_role()
        calls = round(self.args.rate * self.args.seconds)
        await self.make_calls(lambda call_count: call_count < calls)
        cpu_after = self.server.cpu_seconds_by_role()
        return {
            role: round(1_000 * (cpu_after[role] - cpu_before[role]) / calls, 2) for role in ("udp worker", "notifier")
        }

    async def make_calls(self, should_continue: Callable[[int], bool]) -> None:
        """Start calls at the set rate while `should_continue` returns True, then wait for them to end."""
        tasks: list[asyncio.Task[None]] = []
        started_at = time.monotonic()
        while should_continue(len(tasks)):
            await asyncio.sleep(started_at + len(tasks) / self.args.rate - time.monotonic())
            await wait_for_condition(lambda: self.idle_phone_pairs, BLF_CONVERGENCE_TIMEOUT_S)
            tasks.append(asyncio.create_task(self._make_one_call(self.idle_phone_pairs.popleft())))
        await asyncio.gather(*tasks)
        await wait_for_condition(lambda: not self.blf_tracker.phones_with_stale_blf, BLF_CONVERGENCE_TIMEOUT_S)

    async def _make_one_call(self, pair: int) -> None:
        """Make one call between a pair of idle phones."""
        await _WatchedCall(self, pair).run()
        self.idle_phone_pairs.append(pair)


def _build_subscribe(watcher: int, phone: int, phone_socket: SharedPhoneSocket) -> str:
    """Build the SUBSCRIBE of one watcher."""
    uri = f"sip:u{phone}@{DOMAIN}"
    names = (f"<sip:w{watcher}@{DOMAIN}>;tag=w{watcher}", f"<{uri}>")
    extra = f"Contact: <sip:w{watcher}@{phone_socket.address}>\r\nEvent: dialog\r\nExpires: 3600\r\n"
    return build_request(phone_socket, "SUBSCRIBE", uri, f"lamp-{watcher}", 1, *names, extra)


class _RingingCallee(Callee):
    """The simulated callee of the BLF benchmark, which lets each call ring and then answers it.
    Half of the phones only receive calls, and this one object simulates all of them.
    """

    def __init__(self, run: BlfBenchmark, phone_socket: SharedPhoneSocket) -> None:
        super().__init__(phone_socket, run.traffic_counters, run.rng)
        self.blf_run = run  # for its BLF tracker

    async def answer_or_reject(self, call: IncomingCall) -> None:
        phone = int(call.invite.uri.removeprefix("sip:u").partition("@")[0])
        self.blf_run.blf_tracker.set_expected_state(phone, "early")
        await asyncio.sleep(self.blf_run.ringing_duration_s)
        self.blf_run.blf_tracker.set_expected_state(phone, "confirmed")
        await self.send_final_response(call)


class _WatchedCall(OutgoingCall):
    """A call between two phones that have BLF watchers; the caller hangs up."""

    def __init__(self, run: BlfBenchmark, phone: int) -> None:
        self.blf_tracker, self.phones = run.blf_tracker, (phone, phone + run.phone_pair_count)
        self.talk_s = run.call_duration_s
        user, credentials = f"u{phone + run.phone_pair_count}", Credentials(f"u{phone}", "")
        super().__init__(run.phone_socket, user, "answer", run.traffic_counters, run.rng, credentials)

    async def place_call(self) -> None:
        self.blf_tracker.set_expected_state(self.phones[0], "confirmed")
        await super().place_call()

    async def sleep_for_call_duration(self) -> None:
        await asyncio.sleep(self.talk_s)
        for phone in self.phones:
            self.blf_tracker.set_expected_state(phone, DIALOG_STATE_OF_IDLE_PHONE)


def run_benchmark(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the benchmark on a new server and return the report and whether it passed."""
    watchers = args.phones * args.watchers
    settings = f"[dialog]\nenabled = true\ncapacity = {watchers + 10_000}\n"
    with Sipherd(directory, capacity=2 * args.phones, settings=settings) as server:
        run = BlfBenchmark(server, args)
        try:
            asyncio.run(asyncio.wait_for(run.run_phases(), _RUN_TIMEOUT_S))
        except TimeoutError:
            run.traffic_counters.failures.append(f"not ready after {_RUN_TIMEOUT_S:.0f} s")
    blf_tracker = run.blf_tracker
    latencies = sorted(blf_tracker.latencies_ms) or [0.0]
    non_idle_count = sum(state != DIALOG_STATE_OF_IDLE_PHONE for state in blf_tracker.state_by_watcher)
    failures = run.traffic_counters.failures
    report = {
        "phones": args.phones,
        "watchers": watchers,
        "subscribed_s": round(run.subscribe_duration_s, 1),
        "calls": round(args.rate * args.seconds),
        "changes": len(blf_tracker.latencies_ms),
        "notified": blf_tracker.notify_count,
        "right_p50_ms": round(percentile(latencies, 0.5), 1),
        "right_p99_ms": round(percentile(latencies, 0.99), 1),
        "right_most_ms": round(latencies[-1], 1),
        "call_ms": run.cpu_ms_per_call,
        "overtaken": blf_tracker.changes_before_all_notified_count,
        "lit": non_idle_count,
        "failures": failures[:10],
    }
    passed = latencies[-1] <= _MAX_NOTIFY_LATENCY_MS and not (
        non_idle_count or blf_tracker.changes_before_all_notified_count or blf_tracker.phones_with_stale_blf or failures
    )
    return report, passed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        phones=10_000,
        watchers=(10, "watchers per phone"),
        rate=(50.0, "calls per second"),
        seconds=(15, "seconds of new calls in each phase"),
    )
    sys.exit(run_load_test_and_print_report(run_benchmark, parser.parse_args()))
