"""Measure the CPU cost of NAT keepalives, and check that a worker restart causes no burst.

All phones are behind one address and respond after a random 10 to 60 ms. The cost is the server's
CPU time with pings minus its CPU time with `[nat] ping = 0`. In between, a worker is killed. Its
replacement must continue the schedule and not ping any phone twice.
"""

from __future__ import annotations

import heapq
import json
import os
import random
import re
import selectors
import signal
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from loadtests.machine import processes
from loadtests.nodes.servers import Sipherd
from loadtests.phones.wire import build_register
from loadtests.results.command import build_option_parser

MAX_CPU_PERCENT = 5.0  # percent of one core
_MAX_PEAK_TO_NORMAL_PING_RATIO = 1.5  # multiple of the normal pings per second
_ROUND_TRIP_RANGE_S = (0.01, 0.06)  # round-trip time range
_MAX_REGISTERS_IN_FLIGHT = 200
HEADERS_TO_ECHO_PATTERN = re.compile(rb"^(?:Via|From|To|Call-ID|CSeq):.*\r\n", re.MULTILINE)


class _PhonesBehindNat:
    """All phones behind the NAT, sharing one socket."""

    def __init__(self, server: Sipherd) -> None:
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        self.socket.connect((server.host, server.port))
        self.socket.setblocking(False)
        # microsecond timeouts; epoll would batch the responses
        self.selector = selectors.SelectSelector()
        self.selector.register(self.socket, selectors.EVENT_READ)
        self.registered_count = 0
        self.ping_count_by_second: Counter[int] = Counter()
        self.scheduled_responses: list[tuple[float, bytes]] = []  # heap of (send time, response)

    def register(self, phones: int) -> None:
        """Register all phones, each with its private address in Contact."""
        port = self.socket.getsockname()[1]
        for number in range(phones):
            private_address = b"192.168.%d.%d:5060" % (number >> 8 & 0xFF, number & 0xFF)
            datagram = build_register(f"u{number}", port, expires=7200)
            self.socket.send(re.sub(rb"(Contact: <sip:\w+@)[^>]+", rb"\g<1>" + private_address, datagram))
            while number - self.registered_count > _MAX_REGISTERS_IN_FLIGHT:
                self._respond_to_due_pings(0.05)
        self.respond_to_pings_until(lambda: self.registered_count >= phones, 30)

    def respond_to_pings_until(self, is_done: Callable[[], bool], seconds: float) -> None:
        """Respond to NAT keepalive pings until `is_done()` returns True or `seconds` have passed."""
        deadline = time.monotonic() + seconds
        while not is_done() and time.monotonic() < deadline:
            self._respond_to_due_pings(0.05)

    def _respond_to_due_pings(self, seconds: float) -> None:
        """Send the responses that are due, then read new messages, waiting up to `seconds`."""
        now = time.monotonic()
        while self.scheduled_responses and self.scheduled_responses[0][0] <= now:
            self.socket.send(heapq.heappop(self.scheduled_responses)[1])
        if self.scheduled_responses:
            seconds = min(seconds, self.scheduled_responses[0][0] - now)
        if not self.selector.select(seconds):
            return
        for data in self._iter_received_datagrams():
            if data.startswith(b"OPTIONS"):
                self.ping_count_by_second[int(now)] += 1
                lines = b"".join(HEADERS_TO_ECHO_PATTERN.findall(data))
                response = b"SIP/2.0 200 OK\r\n" + lines + b"Content-Length: 0\r\n\r\n"
                heapq.heappush(self.scheduled_responses, (now + random.uniform(*_ROUND_TRIP_RANGE_S), response))
            elif data.startswith(b"SIP/2.0 200"):
                self.registered_count += 1

    def _iter_received_datagrams(self) -> Iterator[bytes]:
        """Yield the datagrams waiting in the socket."""
        with suppress(BlockingIOError):
            while True:
                yield self.socket.recv(4_096)


def _measure_cpu_percent(server: Sipherd, phones: _PhonesBehindNat, seconds: float) -> float:
    """Return the server's CPU usage in percent of one core while the phones respond to its pings.
    The time is divided into three intervals, and the lowest value counts.
    """
    percentages = []
    for _ in range(3):
        cpu_before, started_at = processes.tree_cpu_seconds(server.pid), time.monotonic()
        phones.respond_to_pings_until(lambda: False, seconds / 3)
        cpu_s = processes.tree_cpu_seconds(server.pid) - cpu_before
        percentages.append(100 * cpu_s / (time.monotonic() - started_at))
    return min(percentages)


def _pings_per_second(phones: _PhonesBehindNat, begin: int, end: int) -> list[int]:
    """Return the number of pings received in each second from `begin` up to, but excluding, `end`."""
    return [phones.ping_count_by_second[second] for second in range(begin, end)]


def run(phone_count: int, interval: int, directory: Path) -> dict[str, object]:
    """Run the benchmark on a new server and return the report."""
    settings = f"[nat]\nping = {interval}\n"
    with Sipherd(directory, capacity=phone_count * 5 // 4, settings=settings) as server:
        phones = _PhonesBehindNat(server)
        phones.register(phone_count)
        # a phone that has just sent something is not pinged
        phones.respond_to_pings_until(lambda: False, interval + 1)
        begin = int(time.monotonic()) + 1
        busy_percent = _measure_cpu_percent(server, phones, interval + 2)
        baseline = _pings_per_second(phones, begin, begin + interval)
        os.kill(server.worker_pids()[0], signal.SIGKILL)
        killed_at = int(time.monotonic())
        phones.respond_to_pings_until(lambda: False, interval)
        rates_after_kill = _pings_per_second(phones, killed_at, killed_at + interval - 1)
        config = server.config_path
        config.write_text(config.read_text().replace(settings, "[nat]\nping = 0\n"))
        os.kill(server.pid, signal.SIGHUP)
        phones.respond_to_pings_until(lambda: False, 5)
        idle_percent = _measure_cpu_percent(server, phones, interval)
    return {
        "phones": phones.registered_count,
        "pings_per_round": sum(baseline),
        "most_in_a_second": max(baseline),
        "most_after_a_death": max(rates_after_kill),
        "cost_percent": round(busy_percent - idle_percent, 2),
        "idle_percent": round(idle_percent, 2),
    }


def main() -> None:
    parser = build_option_parser(__doc__, phones=100_000, interval=(30, "seconds, as in [nat] ping"))
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        report = run(args.phones, args.interval, Path(directory))
    print(json.dumps(report))
    normal_rate = args.phones / args.interval
    cost_percent, peak_rate = report["cost_percent"], report["most_after_a_death"]
    assert isinstance(cost_percent, float)
    assert isinstance(peak_rate, int)
    raise SystemExit(
        cost_percent > MAX_CPU_PERCENT * args.phones / 100_000
        or peak_rate > _MAX_PEAK_TO_NORMAL_PING_RATIO * normal_rate
    )


if __name__ == "__main__":
    main()
