"""Simulated phones for Locust. Each scenario is a class; name one to run only that.

    locust -f loadtests/locustfile.py --headless -u 500 -r 100 -t 60s [--picture run.png] [CLASS]

The target is a server started by `./run`, or any other with `--host sip://192.0.2.10:5060`.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from locust import between, constant, events, task

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from loadtests.phones.agents import TrafficCounters
from loadtests.phones.sip_user import REGISTER_EXPIRES_S, SipUser, parse_server_address, run_on_phone_event_loop
from loadtests.results.charts import Timeline, draw_timeline

REGISTRATION_STORM_INTERVAL_S = 15.0
STORM_REGISTER_EXPIRES_S = 60
FAILOVER_TIMEOUT_S = 3.0  # response timeout before failing over to the other server
MAX_REGISTER_ATTEMPTS = 4


class SteadyRegistrar(SipUser):
    """A phone with normal traffic: registration refreshes, keepalives, occasional restarts."""

    weight = 3
    wait_time = between(2, 6)

    @task(9)
    @run_on_phone_event_loop
    async def refresh_registration(self) -> None:
        await self.register("refresh")

    @task(1)
    @run_on_phone_event_loop
    async def restart_phone(self) -> None:
        await self.register("unregister", 0)
        self.phone.restart()
        await self.register("first")


class RegistrationStormPhone(SipUser):
    """A phone in a registration storm. Every few seconds, all such phones reboot at the same time
    and register from new ports.
    """

    weight = 1
    wait_time = constant(0)

    @task
    @run_on_phone_event_loop
    async def reboot_and_register(self) -> None:
        await asyncio.sleep(
            REGISTRATION_STORM_INTERVAL_S - time.time() % REGISTRATION_STORM_INTERVAL_S + random.uniform(0, 0.2)
        )
        await self.change_port()
        self.phone.restart()
        await self.register("storm", STORM_REGISTER_EXPIRES_S)  # so that bindings for earlier ports expire soon


class PhoneMakingMixedCalls(SipUser):
    """A phone that calls the others: answered, busy, cancelled and re-INVITE scenarios."""

    weight = 2
    wait_time = between(1, 5)

    def on_start(self) -> None:
        super().on_start()
        self.users_available_as_callee[self.username] = self

    @run_on_phone_event_loop
    async def call_random_user(self, call: Callable[..., Coroutine[Any, Any, None]], *args: object):
        """Call a random other phone, if any, and finish the call even if Locust stops this user."""
        if callees := [user for user in self.users_available_as_callee if user != self.username]:
            await asyncio.shield(call(random.choice(callees), *args))

    @task(6)
    def make_call(self) -> None:
        self.call_random_user(self.call, random.uniform(0.5, 4))

    @task(2)
    def make_call_with_reinvite(self) -> None:
        self.call_random_user(self.call, random.uniform(1, 4), True)

    @task(2)
    def call_and_cancel(self) -> None:
        self.call_random_user(self.call_then_cancel, random.uniform(0, 1))

    @task(2)
    @run_on_phone_event_loop
    async def refresh_registration(self) -> None:
        await self.register("refresh")


class PhoneWithBackupServer(SipUser):
    """A phone with two servers that fails over when one does not respond (RFC 3263 §4.3)."""

    weight = 1
    wait_time = between(1, 3)

    def on_start(self) -> None:
        second_server = getattr(self.environment.parsed_options, "sip_second", "")
        self.other = parse_server_address(second_server) if second_server else self.server
        super().on_start()

    @task
    @run_on_phone_event_loop
    async def refresh_registration(self) -> None:
        counters = TrafficCounters()
        with self.time_and_report_to_locust("REGISTER", "at either of two", counters):
            for _ in range(MAX_REGISTER_ATTEMPTS):
                response = await self.phone.send_register(REGISTER_EXPIRES_S, FAILOVER_TIMEOUT_S)
                if response is not None and response.status != 503:
                    break
                self.server, self.other = self.other, self.server
                await self.change_port()
            if response is None or response.status != 200:
                counters.failures.append(f"REGISTER: {response and response.start_line}")


@events.init_command_line_parser.add_listener
def _add_command_line_options(parser: object) -> None:
    parser.add_argument("--picture", default="", help="PNG file for a chart of rate, latency and failures")
    parser.add_argument("--sip-second", default="", help="PhoneWithBackupServer's second server, like --host")
    parser.add_argument("--sip-domain", default="", help="SIP domain; default: the server's host")
    parser.add_argument("--sip-user", default="", help="prefix of numbered users; default: unique names")
    parser.add_argument("--sip-password", default="", help="digest password of all users")


@events.init.add_listener
def _record_timeline(environment: object, **_: object) -> None:
    path = getattr(environment.parsed_options, "picture", "")
    if not path:
        return
    timeline, started_at = Timeline(), time.monotonic()

    @environment.events.request.add_listener
    def record(response_time: float, exception: object, **_: object) -> None:
        timeline.record_operation(time.monotonic() - started_at, response_time, exception is not None)

    @environment.events.quitting.add_listener
    def draw(**_: object) -> None:
        timeline.finish_current_second()
        draw_timeline(timeline, Path(path), f"{environment.parsed_options.num_users} phones")
