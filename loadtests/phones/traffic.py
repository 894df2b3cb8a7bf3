"""Normal traffic that runs during fault injection, and its counters.

Asyncio phones register, refresh, unregister and call each other using the RFC 3261 timers, while
generator.c keeps the workers busy. A fault may cause retransmissions but no other visible effect.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

from loadtests.nodes.servers import Sipherd
from loadtests.phones.agents import Callee, OutgoingCall, Registrant, TrafficCounters
from loadtests.phones.load_generator import run_load_generator
from loadtests.phones.wire import TRANSACTION_TIMEOUT_S, SharedPhoneSocket

SOCKETS_PER_PHONE_ROLE = 8
_CALL_STATE_RETENTION_S = 2 * TRANSACTION_TIMEOUT_S


@dataclass(frozen=True)
class TrafficProfile:
    """The settings of the background traffic: the number of phones and the rates of calls and registrations."""

    phone_count: int = 300
    calls_per_second: float = 20.0
    load_generator_ops_per_s: float = 3_000.0  # operations per second by generator.c; 0: none
    load_generator_user_count: int = 9_000
    # alternate between refreshes and calls at this interval
    load_generator_phase_s: float = 4.0
    allows_register_503_or_timeout: bool = False  # a REGISTER may get 503 or time out


class BackgroundTraffic:
    """The phones that register and call for the duration of a run."""

    def __init__(self, server: Sipherd, traffic_profile: TrafficProfile, rng: random.Random) -> None:
        self.server, self.traffic_profile, self.rng = server, traffic_profile, rng
        self.counters = TrafficCounters()
        self.phone_sockets: list[SharedPhoneSocket] = []
        self.callee_sockets: list[SharedPhoneSocket] = []
        self.phones: list[Registrant] = []
        self.callees: list[Callee] = []
        self.calls_in_progress: set[OutgoingCall] = set()
        self.ended_call_ids: list[str] = []  # Call-IDs of finished calls
        self.generator_results: list[dict[str, Any]] = []
        self.failed_generator_starts = 0  # runs of generator.c that failed to start
        self.is_stopping = False
        self.tasks: set[asyncio.Task[None]] = set()

    async def open_sockets_and_register_callees(self) -> None:
        """Open the sockets and register the callees."""
        address = (self.server.host, self.server.port)
        self.phone_sockets = [await SharedPhoneSocket.open(address) for _ in range(SOCKETS_PER_PHONE_ROLE)]
        self.callee_sockets = [await SharedPhoneSocket.open(address) for _ in range(SOCKETS_PER_PHONE_ROLE)]
        self.callees = [Callee(phone_socket, self.counters, self.rng) for phone_socket in self.callee_sockets]
        callees = [
            Registrant(f"callee{i}", phone_socket, self.counters) for i, phone_socket in enumerate(self.callee_sockets)
        ]
        await asyncio.gather(*(phone.register(3600) for phone in callees))
        if self.counters.failures:
            raise RuntimeError(f"registration fails even without faults: {self.counters.failures[:3]}")
        self.phones = callees + [
            Registrant(
                f"phone{i}",
                self.phone_sockets[i % SOCKETS_PER_PHONE_ROLE],
                self.counters,
                self.traffic_profile.allows_register_503_or_timeout,
            )
            for i in range(self.traffic_profile.phone_count)
        ]

    def start(self) -> None:
        """Start the registrations, the calls and the background load."""
        for phone in self.phones[SOCKETS_PER_PHONE_ROLE:]:
            self.spawn(self._keep_registering(phone))
        self.spawn(self._keep_calling())
        if rate := self.traffic_profile.load_generator_ops_per_s:
            refreshes = ("refresh", "-u", self.traffic_profile.load_generator_user_count, "-r", rate)
            self.spawn(self.run_load_generator_until_stopped([refreshes, ("call", "-u", 100, "-r", rate / 20)]))

    async def finish(self, timeout_s: float = 150.0) -> None:
        """Stop starting new operations, wait for those in progress, and close the sockets."""
        self.is_stopping = True
        deadline = time.monotonic() + timeout_s
        while (pending := self._pending_tasks()) and time.monotonic() < deadline:
            await asyncio.wait(pending, timeout=1)
        for task in self._pending_tasks():
            task.cancel()
        for phone_socket in self.phone_sockets + self.callee_sockets:
            phone_socket.close()

    @property
    def calls_in_setup_count(self) -> int:
        """The number of calls being set up."""
        return sum(call.is_in_setup for call in self.calls_in_progress)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a task that `finish` will wait for."""
        task = asyncio.ensure_future(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def _pending_tasks(self) -> set[asyncio.Task[None]]:
        return self.tasks | {task for callee in self.callees for task in callee.tasks}

    async def _keep_registering(self, phone: Registrant) -> None:
        """Register and refresh in a loop, occasionally unregistering."""
        while not self.is_stopping and phone.has_binding is not None:
            await asyncio.sleep(self.rng.uniform(0.2, 2.8))
            await phone.register(0 if phone.has_binding and self.rng.random() < 0.2 else 3600)

    async def _keep_calling(self) -> None:
        interval_s = 1.0 / self.traffic_profile.calls_per_second
        while not self.is_stopping:
            await asyncio.sleep(self.rng.expovariate(1.0) * interval_s)
            kind = self.rng.choices(("answer", "busy", "cancel"), (8, 1, 1))[0]
            user = f"callee{self.rng.randrange(SOCKETS_PER_PHONE_ROLE)}"
            call = OutgoingCall(self.rng.choice(self.phone_sockets), user, kind, self.counters, self.rng)
            self.spawn(self._run_call(call))

    async def _run_call(self, call: OutgoingCall) -> None:
        self.calls_in_progress.add(call)
        try:
            await call.run()
        finally:
            self.calls_in_progress.discard(call)
            self.ended_call_ids.append(call.call_id)
            asyncio.get_running_loop().call_later(_CALL_STATE_RETENTION_S, self._drop_call_state, call)

    def _drop_call_state(self, call: OutgoingCall) -> None:
        """Drop a call's state once no more retransmissions can arrive."""
        call.phone_socket.handlers_by_call_id.pop(call.call_id, None)
        for callee in self.callees:
            callee.calls.pop(call.call_id, None)

    async def run_load_generator_until_stopped(self, load_profiles: Sequence[tuple[object, ...]]) -> None:
        """Run the C load generator repeatedly until the traffic is stopped. Each item of
        `load_profiles` is a generator mode with its options, and the runs cycle through them.
        """
        for number, (mode, *options) in enumerate(itertools.cycle(load_profiles)):
            if self.is_stopping:
                return
            arguments = (str(mode), *options, "-d", self.traffic_profile.load_generator_phase_s)
            try:
                result = await asyncio.to_thread(run_load_generator, self.server, *arguments, strict=False)
            except RuntimeError as error:  # the generator could not even register its phones
                self.failed_generator_starts += 1
                if not self.traffic_profile.allows_register_503_or_timeout:
                    self.counters.failures.append(f"background run {number}: {error}")
                continue
            self.generator_results.append(result)
            rejected = result["statuses"].get("503", 0) if self.traffic_profile.allows_register_503_or_timeout else 0
            timeouts = 0 if self.traffic_profile.allows_register_503_or_timeout else result["gave_up"]
            if timeouts or result["refused"] > rejected:
                self.counters.failures.append(f"background run {number}: {result}")

    def sum_generator_counter(self, counter_name: str) -> int:
        """Return the sum of one counter over all runs of the C load generator."""
        return sum(run[counter_name] for run in self.generator_results)


def traffic_report(traffic: BackgroundTraffic) -> dict[str, Any]:
    """Return the background traffic's counts of registrations, calls and retransmissions, and its
    failures, as a dict for the test report.
    """
    counters = traffic.counters
    return {
        "registrations": counters.registration_count,
        "unregistrations": counters.unregistration_count,
        "told_to_wait": counters.retries_after_503,
        "unanswered": counters.register_timeouts,
        "calls_answered": counters.answered_call_count,
        "calls_busy": counters.busy_call_count,
        "calls_cancelled": counters.cancelled_call_count,
        "calls_with_repetition": counters.calls_with_retransmission,
        "repetitions": counters.retransmissions,
        "background_done": traffic.sum_generator_counter("done"),
        "background_resent": traffic.sum_generator_counter("resent"),
        "background_gave_up": traffic.sum_generator_counter("gave_up"),
        "background_refused": traffic.sum_generator_counter("refused"),
        "background_skipped": traffic.sum_generator_counter("skipped"),
        "background_waited": traffic.failed_generator_starts,
        "merged_invites": counters.merged_request_count,
        "failures": counters.failures[:50],
        "failure_count": len(counters.failures),
    }


def compare_bindings(traffic: BackgroundTraffic, stored_contacts_by_user: dict[str, set[str]]) -> dict[str, Any]:
    """Compare the registrations that the server confirmed to the phones with the contacts that it
    has stored; return the missing, surplus and duplicate ones.
    """
    expected = {phone.user: phone for phone in traffic.phones if phone.has_binding is not None}
    return {
        "confirmed": sum(phone.has_binding is True for phone in traffic.phones),
        "missing": [
            u for u, p in expected.items() if p.has_binding and p.contact not in stored_contacts_by_user.get(u, ())
        ],
        "surplus": [u for u, p in expected.items() if not p.has_binding and stored_contacts_by_user.get(u)],
        "doubled": [u for u, contacts in stored_contacts_by_user.items() if len(contacts) > 1],
    }


def read_contacts_by_user(server: Sipherd) -> dict[str, set[str]]:
    """Return each user's contacts, from `ul_dump`."""
    return {aor.partition("@")[0]: {contact["Contact"] for contact in rows} for aor, rows in server.bindings().items()}
