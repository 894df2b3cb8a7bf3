"""Registrants, callees and calls in asyncio, thousands at once, which count their failures.

Each call and each REGISTER has an automatic user agent of its own, so its state is freed with it.
Like real phones, they do not give up before 64*T1 (32 s), so a failure is never the phone's fault.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, ClassVar

from loadtests.nodes.servers import DOMAIN
from loadtests.phones.credentials import Credentials
from loadtests.phones.simple_agent import SimpleAgent
from loadtests.phones.wire import T2, TRANSACTION_TIMEOUT_S, ReceivedSipMessage, SharedPhoneSocket
from loadtests.reliability.ledger.agent import TIMEOUT_PSEUDO_STATUS, Address, Leg
from loadtests.reliability.ledger.scheduler import Scheduler

MAX_REGISTER_RETRIES = 20  # consecutive REGISTER retries, for example after 503
_FINAL_RESPONSE_TIMEOUT_S = 2 * TRANSACTION_TIMEOUT_S  # includes a challenge, or the ringing
_unique_id_counter = itertools.count(1)


@dataclass
class TrafficCounters:
    """The counts of the simulated phones' registrations, calls and retransmissions in a test run, and the failures."""

    registration_count: int = 0
    unregistration_count: int = 0
    answered_call_count: int = 0
    busy_call_count: int = 0
    cancelled_call_count: int = 0
    retries_after_503: int = 0
    register_timeouts: int = 0
    retransmissions: int = 0
    calls_with_retransmission: int = 0
    merged_request_count: int = 0
    failures: list[str] = field(default_factory=list)


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Return True if the event is set within `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


class _EventLoopScheduler(Scheduler):
    """The clock and the timers of the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.call_at, self.call_later = self._loop.call_at, self._loop.call_later

    @property
    def now(self) -> float:
        return self._loop.time()


class _SocketAgent(SimpleAgent):
    """A user agent on a shared socket, whose requests can be awaited."""

    def __init__(
        self, user: str, phone_socket: SharedPhoneSocket, domain: str = DOMAIN, destination: Address | None = None
    ) -> None:
        def send(data: bytes) -> None:
            phone_socket.send(data.decode(), destination)

        super().__init__(user, phone_socket.address, _EventLoopScheduler(), send, domain)
        self.phone_socket = phone_socket
        self.ack_received_event, self.bye_received_event = asyncio.Event(), asyncio.Event()

    def on_message(self, message: ReceivedSipMessage) -> None:
        super().on_message(message)
        if not message.status and message.method in ("ACK", "BYE"):
            (self.ack_received_event if message.method == "ACK" else self.bye_received_event).set()

    async def request(
        self, leg: Leg, method: str, headers: str = "", timeout_s: float = _FINAL_RESPONSE_TIMEOUT_S
    ) -> ReceivedSipMessage | None:
        """Send a request and return its final response, or None on timeout. An initial request reuses
        the last challenge.
        """
        responses, is_completed = [], asyncio.Event()

        def on_response(status: int, response: ReceivedSipMessage | None) -> None:
            if status >= 200 or status == TIMEOUT_PSEUDO_STATUS:
                responses.append(response)
                is_completed.set()

        if method == "CANCEL":
            self.cancel(leg, on_response)
        elif self.credentials and "tag=" not in leg.to_header:
            authorization = self.credentials.authorization_header(method, leg.remote_target, self._new_unique_id())
            self.start_request(leg, method, on_response, headers, authorization)
        else:
            self.start_request(leg, method, on_response, headers)
        return responses[0] if await wait_for_event(is_completed, timeout_s) else None


class Registrant:
    """A phone with one AoR and one contact that tracks what the registrar confirmed.

    With `should_retry_on_timeout` it retries after a 32 s timeout; otherwise the timeout is a
    failure.
    """

    def __init__(
        self,
        user: str,
        phone_socket: SharedPhoneSocket,
        counters: TrafficCounters,
        should_retry_on_timeout: bool = False,
        credentials: Credentials | None = None,
        domain: str = DOMAIN,
    ) -> None:
        self.should_retry_on_timeout, self.credentials = (should_retry_on_timeout, credentials or Credentials(user, ""))
        self.user, self.phone_socket, self.counters, self.domain = (user, phone_socket, counters, domain)
        self.contact_parameters = ""  # of the URI
        self.has_binding: bool | None = False  # None: unknown, the last REGISTER failed
        self._register_lock = asyncio.Lock()  # its REGISTERs share a response handler and a CSeq (RFC 3261 §10.2)
        self.restart()

    def restart(self) -> None:
        """Simulate a reboot: use a new Call-ID and reset the CSeq and the challenge."""
        self.call_id = f"reg-{self.user}-{next(_unique_id_counter)}@{self.phone_socket.address}"
        self.cseq = 0
        self.credentials.challenge = {}

    @property
    def contact(self) -> str:
        return f"sip:{self.user}@{self.phone_socket.address}{self.contact_parameters}"

    async def register(self, expires: int) -> None:
        """Register, retrying as needed, and record in `has_binding` whether a binding now exists.

        A server that cannot store the binding at the moment sends 503 with Retry-After (RFC 3261
        §20.33).
        """
        response = await self.send_register(expires)
        for _ in range(MAX_REGISTER_RETRIES):
            if response is not None and response.status == 503:
                self.counters.retries_after_503 += 1
                await asyncio.sleep(float(response.get("retry-after") or T2))
            elif response is None and self.should_retry_on_timeout:
                self.counters.register_timeouts += 1
            else:
                break
            response = await self.send_register(expires)
        if response is None or response.status != 200:
            self.has_binding = None
            description = response.start_line if response else "no answer"
            self.counters.failures.append(f"REGISTER {self.call_id} {self.cseq}: {description}")
            return
        is_listed = any(self.contact in value for value in response.header_values("contact"))
        if is_listed != (expires > 0):
            self.counters.failures.append(f"REGISTER {self.call_id} {self.cseq}: wrong 200")
        self.has_binding = expires > 0
        if expires:
            self.counters.registration_count += 1
        else:
            self.counters.unregistration_count += 1

    async def send_register(
        self, expires: int, timeout_s: float = _FINAL_RESPONSE_TIMEOUT_S, destination: Address | None = None
    ) -> ReceivedSipMessage | None:
        """Send a REGISTER, again with credentials if challenged; return the final response."""
        async with self._register_lock:
            agent = _SocketAgent(self.user, self.phone_socket, self.domain, destination)
            agent.credentials, agent.contact = self.credentials, self.contact
            names = f"<{agent.aor}>;tag={self.user}", f"<{agent.aor}>"
            leg = Leg(agent, self.call_id, *names, f"sip:{self.domain}", local_cseq=self.cseq)
            agent.phone_socket.handlers_by_call_id[leg.call_id] = agent.on_message
            try:
                return await agent.request(leg, "REGISTER", f"Expires: {expires}\r\n", timeout_s)
            finally:
                agent.is_offline, self.cseq = True, leg.local_cseq
                agent.phone_socket.handlers_by_call_id.pop(leg.call_id, None)
                self.counters.retransmissions += agent.timer_retransmissions


class IncomingCall(_SocketAgent):
    """The callee's side of one call, which rings at once."""

    def __init__(self, phone_socket: SharedPhoneSocket, invite: ReceivedSipMessage) -> None:
        super().__init__("callee", phone_socket)
        self.invite, self.call_id = invite, invite.get("call-id")
        self.scenario_name = self.call_id.partition("-")[0]
        self.on_incoming_call = lambda leg, _: self.send_180_ringing(leg)
        self.on_message(invite)
        (self.leg,) = self._legs.values()


class Callee:
    """Handles every incoming call on a socket."""

    accepted_bye_statuses: tuple[int, ...] = (200,)  # acceptable statuses for the callee's BYE

    def __init__(self, phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random) -> None:
        self.phone_socket, self.counters, self.rng = phone_socket, counters, rng
        self.calls: dict[str, IncomingCall] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        phone_socket.default_handler = self.on_sip_message

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        """Pass a message to its call, or start a call."""
        call = self.calls.get(message.get("call-id"))
        is_initial_invite = message.method == "INVITE" and not (message.status or message.tag("to"))
        if call is None and is_initial_invite:
            call = self.calls[message.get("call-id")] = IncomingCall(self.phone_socket, message)
            if call.scenario_name != "cancel":
                self._spawn_task(self.answer_or_reject(call))
        elif call is None:
            _SocketAgent("callee", self.phone_socket).on_message(message)
        elif is_initial_invite:  # a merged request is counted, and treated as a retransmission
            self.counters.merged_request_count += message.branch != call.invite.branch
            call.on_message(call.invite)
        else:
            if message.method == "CANCEL" and not call.leg.invite_final_status:
                self._spawn_task(self._expect_ack(call))
            call.on_message(message)

    async def answer_or_reject(self, call: IncomingCall) -> None:
        """Answer an incoming call or reject it as busy.

        The response is 486 if the test caller's Call-ID starts with "busy-", and otherwise 200.
        """
        await asyncio.sleep(self.rng.uniform(0.02, 0.6))
        await self.send_final_response(call, 486 if call.scenario_name == "busy" else 200)

    async def send_final_response(self, call: IncomingCall, status: int = 200) -> None:
        """Send a final response, unless the call has been cancelled, and wait for the ACK."""
        if not call.leg.invite_final_status:
            call.send_final_response(call.leg, status)
            await self._expect_ack(call)

    async def _expect_ack(self, call: IncomingCall) -> None:
        if not await wait_for_event(call.ack_received_event, TRANSACTION_TIMEOUT_S):
            self.counters.failures.append(f"callee {call.call_id}: no ACK for {call.leg.invite_final_status}")
        self.counters.retransmissions += call.timer_retransmissions

    def _spawn_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def hang_up(self, call: IncomingCall) -> None:
        """Send the callee's BYE. It may cross the caller's BYE."""
        response = await call.request(call.leg, "BYE")
        if not call.bye_received_event.is_set() and not (response and response.status in self.accepted_bye_statuses):
            self.counters.failures.append(f"callee {call.call_id}: BYE: {response and response.start_line}")


class OutgoingCall(_SocketAgent):
    """An outgoing call to a registered callee, from INVITE to the end."""

    # expected final status per call kind
    expected_status_by_call_kind: ClassVar = {"answer": 200, "busy": 486, "cancel": 487, "away": 480}
    final_response_timeout_s = _FINAL_RESPONSE_TIMEOUT_S

    def __init__(
        self,
        phone_socket: SharedPhoneSocket,
        callee: str,
        scenario_name: str,
        counters: TrafficCounters,
        rng: random.Random,
        credentials: Credentials | None = None,
        domain: str = DOMAIN,
    ) -> None:
        credentials = credentials or Credentials("caller", "")
        super().__init__(credentials.user, phone_socket, domain)
        self.callee, self.scenario_name, self.counters, self.rng = callee, scenario_name, counters, rng
        self.credentials, self.is_in_setup = credentials, False
        self.leg = self.new_leg(f"sip:{callee}@{domain}")
        self.leg.call_id = self.call_id = f"{scenario_name}-{next(_unique_id_counter)}@{phone_socket.address}"
        phone_socket.handlers_by_call_id[self.call_id] = self.on_message

    def record_failure(self, description: str) -> None:
        self.counters.failures.append(f"call {self.call_id}: {description}")

    async def run(self) -> None:
        """Run the whole call and record failures in the counters."""
        try:
            await self.place_call()
        finally:
            self.counters.retransmissions += self.timer_retransmissions
            self.counters.calls_with_retransmission += self.timer_retransmissions > 0

    async def place_call(self) -> None:
        """Send the INVITE, then complete or cancel the call as its scenario (`scenario_name`) prescribes."""
        cancels: list[asyncio.Task[None]] = []

        async def give_up() -> None:
            await asyncio.sleep(self.rng.uniform(0.0, 0.3))
            await self.request_in_call("CANCEL")

        def on_ringing() -> None:
            if self.scenario_name == "cancel":
                cancels.append(asyncio.create_task(give_up()))

        status = await self.connect(on_ringing)
        await asyncio.gather(*cancels)
        if status != self.expected_status_by_call_kind.get(self.scenario_name, 200):
            self.record_failure(f"{status or 'no final response'}")
        elif status == 200:
            await self.talk_and_hang_up()
        else:
            self.counters.busy_call_count += self.scenario_name == "busy"
            self.counters.cancelled_call_count += self.scenario_name != "busy"

    async def connect(self, on_ringing: Callable[[], None] = lambda: None) -> int:
        """Send the INVITE and return its final status, or 0 on timeout. `on_ringing` is called for the first 18x."""

        def on_event(event: str) -> None:
            if event == "ringing":
                self.leg.on_event = lambda _: None
                on_ringing()

        self.leg.on_event, self.is_in_setup = on_event, True
        response = await self.request(self.leg, "INVITE", timeout_s=self.final_response_timeout_s)
        self.is_in_setup = False
        return response.status if response else 0

    async def request_in_call(self, method: str, *tolerated: int) -> int:
        """Send a request in this call and return its status, or 0 on timeout.

        A timeout is recorded as a failure. So is any status that is neither 200 nor listed in
        `tolerated`.
        """
        response = await self.request(self.leg, method)
        if response is None or response.status not in (200, *tolerated):
            self.record_failure(f"{method}: {response.start_line if response else 'no answer'}")
        return response.status if response else 0

    async def sleep_for_call_duration(self) -> None:
        """Sleep for as long as the simulated parties talk, before the call is hung up."""
        await asyncio.sleep(self.rng.uniform(0.0, 0.4))

    async def talk_and_hang_up(self) -> None:
        """Stay in the call briefly, and send BYE."""
        await self.sleep_for_call_duration()
        if await self.request_in_call("BYE") == 200:
            self.counters.answered_call_count += 1
