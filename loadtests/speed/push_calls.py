"""Check that calls waiting for a slow push notification service do not delay others.

    python -m loadtests.speed.push_calls [--phones 20000] [--rate 200] [--seconds 10] [--answer-s 5]

As a baseline, connected mobile apps are called first, for a third of the time. Then suspended apps
are called: each gets its push when the service responds, and one in ten is switched off. Ordinary
calls run during both phases.

The exit status is 1 if a call ends wrongly, a push is rejected, an ordinary call needs a
retransmission or over 100 ms (p99), or the workers or the process that sends the pushes (`lookups`)
use over 32 kB per pending call and push.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from pathlib import Path
from typing import Any, Final

from aiohttp import web

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd, wait_for
from loadtests.phones.agents import Callee, OutgoingCall, Registrant, TrafficCounters
from loadtests.phones.load_generator import compile_load_generator, run_load_generator
from loadtests.phones.tcp_tls_phones import TcpTlsPhone
from loadtests.phones.wire import SharedPhoneSocket, build_register_for_transport
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.system.descriptors import raise_open_file_limit

SETTINGS: Final = """
[lookups]
enabled = true
[push]
url = "http://127.0.0.1:{}/push"
seconds = 10
"""
_MAX_CALL_SETUP_P99_MS: Final = 100.0
_MAX_MEMORY_KB_PER_CALL: Final = 32
_GENERATOR_ARGS_FOR_NON_PUSH_CALLS: Final = ("call", "-u", 100, "-r", 100)
_CONNECTED_MOBILE_APP_COUNT: Final = 100
# sockets per side; asyncio reads one datagram per socket and iteration
_SOCKETS_EACH_FOR_CALLERS_AND_CALLEES: Final = 8
REGISTERS_IN_FLIGHT: Final = 100
_PUSH_PROCESS_ROLES: Final = ("udp worker", "lookups")
_PUSH_COUNTER_NAMES: Final = ("pushes_sent", "pushes_refused", "phones_woken", "phones_too_late")
_PUSH_PARAMETERS: Final = ";pn-provider=fcm;pn-param=example;pn-prid="  # RFC 8599; the user follows


def _register_and_disconnect(server: Sipherd, port: int, users: list[str]) -> None:
    """Simulate suspended mobile apps: register `users` with push parameters over one TCP
    connection, and then close it.
    """
    phone = TcpTlsPhone(port, None)
    for first in range(0, len(users), REGISTERS_IN_FLIGHT):
        batch = users[first : first + REGISTERS_IN_FLIGHT]
        registers = (build_register_for_transport(phone, user, "TCP", 1, _PUSH_PARAMETERS + user) for user in batch)
        phone.sock.sendall("".join(registers).encode())
        for _ in batch:
            phone.expect_message(b"SIP/2.0 200")
    phone.sock.close()
    name = "sipherd:streams_open"
    wait_for(lambda: server.statistics(name)[name] == 0)


class _PushCallRun:
    """One run of the push notification benchmark, with the simulated mobile apps, their callers and
    the push service.
    """

    def __init__(self, server: Sipherd, args: argparse.Namespace) -> None:
        self.server, self.args = server, args
        self.rng = random.Random(args.seed)
        self.counters = TrafficCounters()
        self.pending_calls = self.peak_pending_calls = 0
        self.reregistration_tasks: set[asyncio.Task[None]] = set()

    async def run_phases(self, port: int, suspended_apps: list[str]) -> dict[str, LoadTestJsonReport]:
        """Call mobile apps that are connected, then apps that need a push notification; return the
        results of both phases.

        `port` is the port of the simulated push service, and `suspended_apps` are the usernames for
        the second phase.
        """
        address = (self.server.host, self.server.port)
        self.callers = [await SharedPhoneSocket.open(address) for _ in range(_SOCKETS_EACH_FOR_CALLERS_AND_CALLEES)]
        self.lines = [await SharedPhoneSocket.open(address) for _ in range(_SOCKETS_EACH_FOR_CALLERS_AND_CALLEES)]
        for line in self.lines:
            Callee(line, self.counters, self.rng)
        service = web.Application()
        service.router.add_post("/push", self._handle_push_request)
        runner = web.AppRunner(service, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await asyncio.gather(*(self._reregister_app(f"awake{number}") for number in range(_CONNECTED_MOBILE_APP_COUNT)))
        count, seconds = int(self.args.rate * self.args.seconds), self.args.seconds
        awake = [f"awake{number % _CONNECTED_MOBILE_APP_COUNT}" for number in range(count // 3)]
        results = {
            "awake": await self._call_users(awake, seconds / 3),
            "asleep": await self._call_users(suspended_apps[:count], seconds),
        }
        await asyncio.sleep(self.args.answer_s + 1)  # wait for the last end-of-call pushes
        await runner.cleanup()
        return results

    async def _handle_push_request(self, request: web.Request) -> web.Response:
        """Act as a slow push service: wait, then respond to the push request and make the app re-register."""
        push = await request.json()
        self.pending_calls += 1
        self.peak_pending_calls = max(self.pending_calls, self.peak_pending_calls)
        await asyncio.sleep(self.args.answer_s)
        self.pending_calls -= 1
        if push["event"] == "call" and not _is_app_switched_off(push["prid"]):
            task = asyncio.create_task(self._reregister_app(push["prid"]))
            self.reregistration_tasks.add(task)
            task.add_done_callback(self.reregistration_tasks.discard)
        return web.Response()

    async def _reregister_app(self, user: str) -> None:
        """Send the REGISTER of the simulated mobile app `user` over UDP, and record any failure."""
        app = Registrant(user, self.rng.choice(self.lines), self.counters)
        app.contact_parameters = f";transport=UDP{_PUSH_PARAMETERS}{user}"
        response = await app.send_register(3600)
        if response is None or response.status != 200:
            self.counters.failures.append(f"REGISTER {user}: {response}")

    async def _call_users(self, users: list[str], seconds: float) -> LoadTestJsonReport:
        """Call each of the mobile app `users` once at the configured rate, while the load generator
        makes ordinary calls for `seconds`.
        """
        cpu, memory = self.server.cpu_seconds_by_role(), memory_kb(self.server)
        ordinary_calls = asyncio.create_task(
            asyncio.to_thread(
                run_load_generator, self.server, *_GENERATOR_ARGS_FOR_NON_PUSH_CALLS, "-d", seconds, strict=False
            )
        )
        calls, started_at = [], time.monotonic()
        for number, user in enumerate(users):
            await asyncio.sleep(started_at + number / self.args.rate - time.monotonic())
            kind = "away" if _is_app_switched_off(user) else "answer"
            phone_socket = self.callers[number % _SOCKETS_EACH_FOR_CALLERS_AND_CALLEES]
            call = OutgoingCall(phone_socket, user, kind, self.counters, self.rng)
            calls.append(asyncio.create_task(call.run()))
        in_progress, memory_during = sum(not call.done() for call in calls), memory_kb(self.server)
        ordinary = await ordinary_calls
        await asyncio.gather(*calls)
        cpu_by_role = self.server.cpu_seconds_by_role()
        return {
            "called": len(users),
            "under_way": in_progress,
            "cpu_us": {role: round((cpu_by_role[role] - cpu[role]) / len(users) * 1e6) for role in _PUSH_PROCESS_ROLES},
            "memory_kb": [memory, memory_during, memory_kb(self.server)],
            "ordinary": {
                name: ordinary[name]
                for name in ("done", "setup_p50_ms", "setup_p99_ms", "resent", "gave_up", "refused")
            },
        }


def _is_app_switched_off(user: str) -> bool:
    """Return True if the simulated mobile app of `user` is switched off, and so does not react to
    push notifications.
    """
    return user.startswith("asleep") and user.endswith("0")


def memory_kb(server: Sipherd) -> dict[str, int]:
    """Return the anonymous memory in kB of the server processes that handle push notifications."""
    found = processes.child_pids_by_role(server.pid)
    return {role: sum(map(processes.private_memory_bytes, found[role])) // 1024 for role in _PUSH_PROCESS_ROLES}


def run_benchmark(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    compile_load_generator()
    service_port, port = find_free_port(), find_free_port()
    streams = {"tcp": [f"127.0.0.1:{port}"]}
    settings = SETTINGS.format(service_port)
    suspended_apps = [f"asleep{number}" for number in range(args.phones)]
    with Sipherd(directory, capacity=2 * args.phones, settings=settings, stream_listen_addresses=streams) as server:
        _register_and_disconnect(server, port, suspended_apps)
        apps = _PushCallRun(server, args)
        raise_open_file_limit()  # for the push service; the server keeps the shell's limit
        report = asyncio.run(apps.run_phases(service_port, suspended_apps))
        statistics = server.statistics("sipherd:")
    asleep, ordinary = report["asleep"], report["asleep"]["ordinary"]
    before, during, _ = asleep["memory_kb"]
    return {
        "phones": args.phones,
        **report,
        **{name: statistics[f"sipherd:{name}"] for name in _PUSH_COUNTER_NAMES},
        "most_pushes_under_way": apps.peak_pending_calls,
        "answered": apps.counters.answered_call_count,
        "switched_off": apps.counters.cancelled_call_count,
        "failures": apps.counters.failures[:20],
    }, not (
        apps.counters.failures
        or statistics["sipherd:pushes_refused"]
        or ordinary["resent"] + ordinary["gave_up"] + ordinary["refused"]
        or ordinary["setup_p99_ms"] > _MAX_CALL_SETUP_P99_MS
        or any(
            during[role] - before[role] > _MAX_MEMORY_KB_PER_CALL * asleep["under_way"] for role in _PUSH_PROCESS_ROLES
        )
    )


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        phones=20_000,
        rate=(200, "calls per second to suspended apps"),
        seconds=(10.0, "seconds for which they are called"),
        answer_s=(5.0, "response time of the push service"),
        seed=1,
    )
    sys.exit(run_load_test_and_print_report(run_benchmark, parser.parse_args()))
