"""Asyncio user agents that follow the RFC 3261 timers and retransmit lost datagrams.

Like real phones, they do not give up before 64*T1 (32 s), so a failure is never the phone's fault.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, ClassVar

from loadtests.nodes.servers import DOMAIN
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import (
    SAMPLE_AUDIO_SDP,
    T2,
    TRANSACTION_TIMEOUT_S,
    Dialog,
    ReceivedSipMessage,
    RetransmissionTimers,
    SharedPhoneSocket,
    UacTransaction,
    build_cancel_or_failure_ack,
    build_request,
    build_response,
)

MAX_REGISTER_RETRIES = 20  # consecutive REGISTER retries, for example after 503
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


def respond_in_dialog(phone_socket: SharedPhoneSocket, packet: ReceivedSipMessage, is_call_active: bool) -> None:
    """Respond to a request with 200 if its call is up, otherwise with 481."""
    if not packet.status and packet.method != "ACK":
        status, body = (
            "200 OK" if is_call_active else "481 No Such Call",
            SAMPLE_AUDIO_SDP * (packet.method == "INVITE"),
        )
        phone_socket.send(build_response(phone_socket, packet, status, packet.get("call-id"), body))


class Registrant:
    """A user agent with one AoR and one contact that tracks what the registrar confirmed.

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
        self.has_binding: bool | None = False  # None: unknown, the last REGISTER failed
        self.restart()

    def restart(self) -> None:
        """Simulate a reboot: use a new Call-ID and reset the CSeq and the challenge."""
        self.call_id = f"reg-{self.user}-{next(_unique_id_counter)}@{self.phone_socket.address}"
        self.cseq = 0
        self.credentials.challenge = {}

    @property
    def contact(self) -> str:
        return f"sip:{self.user}@{self.phone_socket.address}"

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
        self, expires: int, timeout_s: float = TRANSACTION_TIMEOUT_S, destination: tuple[str, int] | None = None
    ) -> ReceivedSipMessage | None:
        """Send a REGISTER, again with credentials if challenged; return the final response."""
        address, uri = f"<sip:{self.user}@{self.domain}>", f"sip:{self.domain}"
        for is_last in (False, True):
            self.cseq += 1
            extra = f"Contact: <{self.contact}>\r\nExpires: {expires}\r\n"
            extra += self.credentials.authorization_header("REGISTER", uri, f"{self.cseq}")
            call = (self.call_id, self.cseq, f"{address};tag={self.user}", address)
            transaction = UacTransaction(
                self.phone_socket, build_request(self.phone_socket, "REGISTER", uri, *call, extra), destination
            )
            response = await transaction.send_and_await_final(timeout_s)
            self.counters.retransmissions += transaction.retransmissions
            if is_last or response is None or not self.credentials.store_challenge(response):
                break
        return response


class IncomingCall:
    """The callee's state of one call."""

    def __init__(self, invite: ReceivedSipMessage) -> None:
        self.invite, self.id = invite, invite.get("call-id")
        self.scenario_name = self.id.partition("-")[0]
        self.last_response = ""  # response to resend for a retransmitted INVITE
        self.ack_received_event, self.ended_event = asyncio.Event(), asyncio.Event()

    @property
    def is_ringing(self) -> bool:
        """Whether the last response sent was provisional."""
        return self.last_response.startswith("SIP/2.0 1")


class Callee:
    """A UAS that handles every call on its socket and follows the server transaction timers."""

    accepted_bye_statuses: tuple[int, ...] = (200,)  # acceptable statuses for the callee's BYE

    def __init__(self, phone_socket: SharedPhoneSocket, counters: TrafficCounters, rng: random.Random) -> None:
        self.phone_socket, self.counters, self.rng = phone_socket, counters, rng
        self.calls: dict[str, IncomingCall] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        phone_socket.default_handler = self.on_sip_message

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        """Handle a message that belongs to none of this phone's client transactions: a request, or
        a retransmitted response.
        """
        call = self.calls.get(message.get("call-id"))
        if message.method == "INVITE" and not (message.status or message.tag("to")):
            self.on_invite(message, call)
            return
        has_ended = call is not None and call.ended_event.is_set()
        respond_in_dialog(self.phone_socket, message, not (message.method == "OPTIONS" and has_ended))
        if call is None or message.status:
            return
        if message.method == "ACK":
            call.ack_received_event.set()
        elif message.method == "BYE":
            call.ended_event.set()
        elif message.method == "CANCEL" and call.is_ringing:
            self._spawn_task(self.send_final_response(call, "487 Request Terminated"))

    def on_invite(self, packet: ReceivedSipMessage, call: IncomingCall | None) -> None:
        """Handle an initial INVITE: a new call, a retransmission or a merged request."""
        if call is None:
            call = self.calls[packet.get("call-id")] = IncomingCall(packet)
            self.send_180_ringing(call)
            if call.scenario_name != "cancel":
                self._spawn_task(self.answer_or_reject(call))
        else:
            self.counters.merged_request_count += packet.branch != call.invite.branch
            if call.last_response:
                self.phone_socket.send(call.last_response)

    def send_180_ringing(self, call: IncomingCall) -> None:
        call.last_response = build_response(self.phone_socket, call.invite, "180 Ringing", call.id)
        self.phone_socket.send(call.last_response)

    async def answer_or_reject(self, call: IncomingCall) -> None:
        """Answer an incoming call or reject it as busy.

        The response is 486 if the test caller's Call-ID starts with "busy-", and otherwise 200.
        """
        await asyncio.sleep(self.rng.uniform(0.02, 0.6))
        await self.send_final_response(call, "486 Busy Here" if call.scenario_name == "busy" else "200 OK")

    async def send_final_response(self, call: IncomingCall, status: str = "200 OK") -> None:
        """Send a final response and retransmit it until the ACK arrives (timers G and H)."""
        body = SAMPLE_AUDIO_SDP if status.startswith("2") else ""
        call.last_response = final = build_response(self.phone_socket, call.invite, status, call.id, body)
        timers = RetransmissionTimers(time.monotonic())
        self.phone_socket.send(final)
        while not timers.has_timed_out(now := time.monotonic()):
            try:
                async with asyncio.timeout(timers.next_event_time() - now):
                    await call.ack_received_event.wait()
                return
            except TimeoutError:
                if timers.advance_if_retransmit_due(time.monotonic()):
                    self.counters.retransmissions += 1
                    self.phone_socket.send(final)
        self.counters.failures.append(f"callee {call.id}: no ACK for {status}")

    def _spawn_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def hang_up(self, call: IncomingCall) -> None:
        """Send the callee's BYE along the route set. It may cross the caller's BYE."""
        text = Dialog.for_callee(call.invite, call.id).build_in_dialog_request(self.phone_socket, "BYE")
        response = await UacTransaction(self.phone_socket, text).send_and_await_final()
        if not call.ended_event.is_set() and (response is None or response.status not in self.accepted_bye_statuses):
            self.counters.failures.append(f"callee {call.id}: BYE: {response and response.start_line}")


class OutgoingCall:
    """An outgoing call to a registered callee, from INVITE to the end."""

    # expected final status per call kind
    expected_status_by_call_kind: ClassVar = {"answer": 200, "busy": 486, "cancel": 487, "away": 480}

    def __init__(
        self,
        phone_socket: SharedPhoneSocket,
        user: str,
        scenario_name: str,
        counters: TrafficCounters,
        rng: random.Random,
        credentials: Credentials | None = None,
        domain: str = DOMAIN,
    ) -> None:
        self.phone_socket, self.user, self.scenario_name, self.counters, self.rng = (
            phone_socket,
            user,
            scenario_name,
            counters,
            rng,
        )
        self.credentials = credentials or Credentials("caller", "")
        self.call_id = f"{scenario_name}-{next(_unique_id_counter)}@{phone_socket.address}"
        uri = f"sip:{user}@{domain}"
        from_header = f"<sip:{self.credentials.user}@{domain}>;tag=c{next(_unique_id_counter)}"
        self.dialog = Dialog(self.call_id, from_header, f"<{uri}>", uri)
        self.is_in_setup = self.has_ended = False
        self.remote_hang_up_event = asyncio.Event()  # by the remote party
        self.ack_text = ""
        self.transaction = self.create_invite_transaction()
        # retransmissions of all requests except the latest INVITE
        self.other_requests_retransmit_count = 0
        phone_socket.handlers_by_call_id[self.call_id] = self.on_sip_message

    def create_invite_transaction(self) -> UacTransaction:
        """Create the client transaction for the initial INVITE or a re-INVITE."""
        extra = f"Contact: <sip:{self.credentials.user}@{self.phone_socket.address}>\r\n"
        if "tag=" not in self.dialog.to_header:
            extra += self.credentials.authorization_header("INVITE", self.dialog.target, self.call_id)
        return UacTransaction(
            self.phone_socket,
            self.dialog.build_in_dialog_request(self.phone_socket, "INVITE", 0, extra, SAMPLE_AUDIO_SDP),
        )

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        """Handle a request from the remote party or a retransmitted response."""
        respond_in_dialog(self.phone_socket, message, not self.has_ended)
        if message.method == "BYE" and not message.status:
            self.remote_hang_up_event.set()
        elif message.method == "INVITE" and message.status >= 200 and self.ack_text:
            self.phone_socket.send(self.ack_text)

    def record_failure(self, description: str) -> None:
        self.counters.failures.append(f"call {self.call_id}: {description}")

    async def run(self) -> None:
        """Run the whole call and record failures in the counters."""
        self.is_in_setup = True
        try:
            await self.place_call()
        finally:
            self.is_in_setup = False
            self.counters.retransmissions += self.transaction.retransmissions + self.other_requests_retransmit_count
            self.counters.calls_with_retransmission += self.has_retransmitted

    @property
    def has_retransmitted(self) -> bool:
        """Whether any request of the call had to be retransmitted."""
        return self.transaction.retransmissions + self.other_requests_retransmit_count > 0

    async def place_call(self) -> None:
        """Send the INVITE, then complete or cancel the call as its scenario (`scenario_name`) prescribes."""
        self.transaction.send()
        if self.scenario_name == "cancel" and not await self.cancel():
            return
        await self.await_final_response()

    async def next_response(
        self, min_status: int = 200, timeout_s: float = 2 * TRANSACTION_TIMEOUT_S
    ) -> ReceivedSipMessage | None:
        """Return the next response with status >= `min_status`, authenticating if challenged."""
        response = await self.transaction.next_response(min_status, timeout_s)
        if response is not None and self.dialog.cseq == 1 and self.credentials.store_challenge(response):
            self.send_ack_for_failure(response)
            self.other_requests_retransmit_count += self.transaction.retransmissions
            self.dialog.cseq += 1
            self.transaction = self.create_invite_transaction()
            self.transaction.send()
            response = await self.transaction.next_response(min_status, timeout_s)
        return response

    async def connect(self, on_ringing: Callable[[], None] = lambda: None) -> int:
        """Send the INVITE, ACK the final response and return its status, or 0 on timeout.

        `on_ringing` is called when the first response of 180 or higher arrives, or that wait times
        out.
        """
        self.transaction.send()
        response = await self.next_response(180)
        on_ringing()
        if response is not None and response.status < 200:
            response = await self.next_response()
        if response is None:
            return 0
        if response.status < 300:
            self.acknowledge(response)
        else:
            self.send_ack_for_failure(response)
        return response.status

    async def await_final_response(self, timeout_s: float = 2 * TRANSACTION_TIMEOUT_S) -> None:
        """Wait for the final response to the INVITE. If it is the expected one, ACK it and, after a
        200, talk and hang up. Otherwise record a failure.
        """
        final = await self.next_response(200, timeout_s)
        if final is None:
            self.record_failure("no final response")
        elif final.status != self.expected_status_by_call_kind.get(self.scenario_name, 200):
            self.record_failure(final.start_line)
        elif final.status == 200:
            await self.send_ack_then_bye(final)
        else:
            self.send_ack_for_failure(final)
            self.counters.busy_call_count += self.scenario_name == "busy"
            self.counters.cancelled_call_count += self.scenario_name != "busy"

    def send_ack_for_failure(self, final_response: ReceivedSipMessage) -> None:
        """Send the hop-by-hop ACK for a failure response."""
        self.ack_text = build_cancel_or_failure_ack(
            self.phone_socket, "ACK", self.transaction.request_text, final_response.get("to")
        )
        self.phone_socket.send(self.ack_text)

    async def cancel(self) -> bool:
        if await self.transaction.next_response(180) is None:
            self.record_failure("no ringing")
            return False
        await asyncio.sleep(self.rng.uniform(0.0, 0.3))
        return await self.send_request("CANCEL") == 200

    async def send_request(self, method: str, *tolerated: int) -> int:
        """Send a request in this call and return its status, or 0 on timeout.

        A timeout is recorded as a failure. So is any status that is neither 200 nor listed in
        `tolerated`.
        """
        self.has_ended = self.has_ended or method in ("BYE", "CANCEL")
        self.dialog.cseq += method != "CANCEL"
        if method == "INVITE":
            transaction = self.create_invite_transaction()
        elif method == "CANCEL":
            transaction = UacTransaction(
                self.phone_socket, build_cancel_or_failure_ack(self.phone_socket, method, self.transaction.request_text)
            )
        else:
            transaction = UacTransaction(
                self.phone_socket, self.dialog.build_in_dialog_request(self.phone_socket, method)
            )
        response = await transaction.send_and_await_final()
        self.other_requests_retransmit_count += transaction.retransmissions
        if response is None or response.status not in (200, *tolerated):
            self.record_failure(f"{method}: {response.start_line if response else 'no answer'}")
        elif method == "INVITE" and response.status == 200:
            self.acknowledge(response)
        return response.status if response else 0

    async def sleep_for_call_duration(self) -> None:
        """Sleep for as long as the simulated parties talk, before the call is hung up."""
        await asyncio.sleep(self.rng.uniform(0.0, 0.4))

    def acknowledge(self, answer: ReceivedSipMessage) -> None:
        """ACK a 2xx along the recorded route."""
        self.dialog.update_from_2xx(answer)
        self.ack_text = self.dialog.build_in_dialog_request(self.phone_socket, "ACK")
        self.phone_socket.send(self.ack_text)
        self.is_in_setup = False

    async def send_ack_then_bye(self, final_response: ReceivedSipMessage) -> None:
        """ACK the 2xx, stay in the call briefly, and send BYE."""
        self.acknowledge(final_response)
        await self.sleep_for_call_duration()
        if await self.send_request("BYE") == 200:
            self.counters.answered_call_count += 1
