"""A Locust user that acts as a SIP phone on its own UDP socket.

It registers, refreshes and unregisters, with digest authentication when challenged, and it makes
and receives calls. It retransmits according to the RFC 3261 timers, so a failure is never the
phone's fault.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import random
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, ClassVar

import gevent
from locust import User

from loadtests.nodes.servers import hostport
from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, Registrant, TrafficCounters, wait_for_event
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import TRANSACTION_TIMEOUT_S, SharedPhoneSocket

_NAT_KEEPALIVE_INTERVAL_S = 25.0
_CALLEE_HANGUP_RATIO = 0.25  # fraction of calls that the callee ends
_MAX_CALL_DURATION_S = 60.0
_SOCKET_LINGER_S = 40.0  # keep the socket open for late retransmissions
REGISTER_EXPIRES_S = 600
_BYE_GLARE_STATUSES = (481, 487, 408)  # acceptable statuses when a request crosses the peer's BYE
_RUN_ID = f"{os.getpid():x}{time.time_ns() // 1_000_000 & 0xFFFFFF:x}"
_unique_id_counter = itertools.count()


@functools.cache
def phone_event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop shared by all phones, which runs in a greenlet like Locust's."""
    loop = asyncio.new_event_loop()
    gevent.spawn(loop.run_forever)
    return loop


def run_on_phone_event_loop(method: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Wrap an async method so that Locust can call it; it runs on the phones' event loop."""

    @functools.wraps(method)
    def wait(self: SipUser, *values: object) -> None:
        future = asyncio.run_coroutine_threadsafe(method(self, *values), phone_event_loop())
        try:
            future.result()
        finally:
            future.cancel()  # locust has stopped this user

    return wait


class Stopwatch:
    """Measures how long a SIP operation takes. It can be stopped early, so that the time for which
    a call rings is not counted.
    """

    def __init__(self) -> None:
        self.started_at = time.perf_counter()
        self.elapsed_ms: float | None = None

    def stop(self) -> None:
        """Record the elapsed time. Later calls have no effect."""
        if self.elapsed_ms is None:
            self.elapsed_ms = (time.perf_counter() - self.started_at) * 1_000


class _LocustCallee(Callee):
    """A callee that rings, answers unless it is busy, and sometimes hangs up."""

    def __init__(self, phone_socket: SharedPhoneSocket, user: SipUser) -> None:
        super().__init__(phone_socket, TrafficCounters(), random.Random())
        self.user = user

    async def answer_or_reject(self, call: IncomingCall) -> None:
        is_busy = any(other is not call and not other.leg.ended_at for other in self.calls.values())
        await asyncio.sleep(0 if is_busy else self.rng.uniform(0.1, 1.5))
        await self.send_final_response(call, 486 if is_busy else 200)
        if self.counters.failures:
            with self.user.time_and_report_to_locust("ACK", "of the callee's final response", self.counters):
                pass
        elif call.leg.invite_final_status == 200:
            talk_s = self.rng.uniform(0.5, 3) if self.rng.random() < _CALLEE_HANGUP_RATIO else _MAX_CALL_DURATION_S
            if not await wait_for_event(call.bye_received_event, talk_s):
                with self.user.time_and_report_to_locust("BYE", "call", self.counters):
                    await self.hang_up(call)
        call.leg.end("own BYE")
        await asyncio.sleep(TRANSACTION_TIMEOUT_S)  # keep the call for late retransmissions
        del self.calls[call.call_id]


class SipUser(User):
    """A registered phone, the base class of the Locust scenarios."""

    abstract = True
    host = "sip://127.0.0.1:5060"
    # users in this process that can be called
    users_available_as_callee: ClassVar[dict[str, SipUser]] = {}

    def __init__(self, environment: object) -> None:
        super().__init__(environment)
        options = self.environment.parsed_options
        self.server = parse_server_address(self.host or SipUser.host)
        prefix = getattr(options, "sip_user", "") or f"load-{_RUN_ID}-"
        self.username = f"{prefix}{next(_unique_id_counter)}"
        server_host = f"[{self.server[0]}]" if ":" in self.server[0] else self.server[0]
        self.domain = getattr(options, "sip_domain", "") or server_host
        password = getattr(options, "sip_password", "") or "not-a-secret"
        # for REGISTER and INVITE
        self.credentials = [Credentials(self.username, password) for _ in range(2)]

    # -- what locust calls -------------------------------------------------------------------------

    @run_on_phone_event_loop
    async def on_start(self) -> None:
        """Open a socket and register."""
        self.phone_socket = await self.open_socket()
        common_args = self.phone_socket, TrafficCounters(), False, self.credentials[0], self.domain
        self.phone = Registrant(self.username, *common_args)
        await self.register("first")

    @run_on_phone_event_loop
    async def on_stop(self) -> None:
        """Unregister and close the socket."""
        self.users_available_as_callee.pop(self.username, None)
        await self.register("unregister", 0)
        self.close_socket_later()

    @contextlib.contextmanager
    def time_and_report_to_locust(self, method: str, name: str, counters: TrafficCounters) -> Iterator[Stopwatch]:
        """Time the enclosed SIP operation and report it to Locust under `method` and `name`.

        It is reported as failed if `counters` holds a failure afterwards. Those failures are then
        cleared.
        """
        stopwatch = Stopwatch()
        yield stopwatch
        stopwatch.stop()
        failures, counters.failures = counters.failures, []
        self.environment.events.request.fire(
            request_type=method,
            name=name,
            response_time=stopwatch.elapsed_ms,
            response_length=0,
            response=None,
            context={},
            exception=RuntimeError(failures[0].rpartition(": ")[2]) if failures else None,
        )

    # -- registering -------------------------------------------------------------------------------

    async def open_socket(self) -> SharedPhoneSocket:
        """Open a socket on a new port, connected to the server."""
        phone_socket = SharedPhoneSocket(None)  # a connected socket needs no destination
        await phone_event_loop().create_datagram_endpoint(lambda: phone_socket, remote_addr=self.server)
        assert phone_socket.transport is not None
        phone_socket.address = hostport(*phone_socket.transport.get_extra_info("sockname")[:2])
        _LocustCallee(phone_socket, self)
        _send_nat_keepalives(phone_socket)
        return phone_socket

    def close_socket_later(self) -> None:
        """Close the socket after a delay, because the peer may still retransmit."""
        phone_event_loop().call_later(_SOCKET_LINGER_S, self.phone_socket.close)

    async def change_port(self) -> None:
        """Move the phone to a new local port."""
        self.close_socket_later()
        self.phone_socket = self.phone.phone_socket = await self.open_socket()

    async def register(self, name: str, expires: int = REGISTER_EXPIRES_S) -> None:
        """Register, authenticating if challenged, and check the contacts in the 200. `name` labels
        the operation in Locust's statistics.
        """
        with self.time_and_report_to_locust("REGISTER", name, self.phone.counters):
            await self.phone.register(expires)

    # -- calling -----------------------------------------------------------------------------------

    async def call(self, user: str, talk_s: float, with_reinvite: bool = False) -> None:
        """Call `user` and hang up `talk_s` seconds after the answer, unless the callee hangs up
        first. A busy response is not a failure. `with_reinvite` adds a re-INVITE halfway through.
        """
        call = self.create_call(user)
        if await self.send_invite_and_wait(call, 486) != 200:
            return
        if with_reinvite and not await wait_for_event(call.bye_received_event, talk_s / 2):
            await self.send_request(call, "INVITE", "re-INVITE")
        if not await wait_for_event(call.bye_received_event, talk_s / 2 if with_reinvite else talk_s):
            await self.send_request(call, "BYE", "call")

    async def call_then_cancel(self, user: str, timeout_s: float) -> None:
        """Make a call and cancel it while it rings. The callee may still answer first."""
        call = self.create_call(user)
        cancels: list[asyncio.Task[None]] = []

        async def give_up() -> None:
            await asyncio.sleep(timeout_s)
            await self.send_request(call, "CANCEL", "while ringing")

        on_ringing = lambda: cancels.append(asyncio.create_task(give_up()))  # noqa: E731
        status = await self.send_invite_and_wait(call, 486, 487, on_ringing=on_ringing)
        await asyncio.gather(*cancels)
        if status == 200 and not call.bye_received_event.is_set():
            await self.send_request(call, "BYE", "call")

    def create_call(self, user: str) -> OutgoingCall:
        """Create a call to `user` without sending the INVITE yet."""
        call = OutgoingCall(
            self.phone_socket, user, "call", TrafficCounters(), random.Random(), self.credentials[1], self.domain
        )
        phone_event_loop().call_later(
            _MAX_CALL_DURATION_S + TRANSACTION_TIMEOUT_S, self.phone_socket.handlers_by_call_id.pop, call.call_id, None
        )
        return call

    async def send_invite_and_wait(
        self, call: OutgoingCall, *tolerated: int, on_ringing: Callable[[], None] = lambda: None
    ) -> int:
        """Send the INVITE and return the final status, which must be 200 or one of `tolerated`."""
        with self.time_and_report_to_locust("INVITE", "until it rings", call.counters) as stopwatch:

            def on_first_response() -> None:
                stopwatch.stop()
                on_ringing()

            status = await call.connect(on_first_response)
            # the callee has unregistered in the meantime
            if call.callee not in self.users_available_as_callee:
                tolerated += (404, 480)
            if status not in (200, *tolerated):
                call.record_failure(f"{status or 'no answer'}")
        return status

    async def send_request(self, call: OutgoingCall, method: str, statistic_name: str) -> None:
        """Send a BYE, CANCEL or re-INVITE in a call and report its duration to Locust. An error
        response is tolerated if the other party ended the call at the same moment.
        """
        with self.time_and_report_to_locust(method, statistic_name, call.counters):
            status = await call.request_in_call(method, *(_BYE_GLARE_STATUSES if method != "CANCEL" else (481,)))
            if status != 200 and method != "CANCEL" and not call.bye_received_event.is_set():
                call.record_failure(f"{status}")


def _send_nat_keepalives(phone_socket: SharedPhoneSocket) -> None:
    """Send NAT keepalives for as long as the socket is open."""
    if phone_socket.transport and not phone_socket.transport.is_closing():
        phone_socket.send("\r\n\r\n")
        phone_event_loop().call_later(
            random.uniform(0.8, 1.0) * _NAT_KEEPALIVE_INTERVAL_S, _send_nat_keepalives, phone_socket
        )


def parse_server_address(host: str) -> tuple[str, int]:
    """Parse `sip:host:port` or Locust's `sip://host:port` into host and port."""
    hostport = host.partition(":")[2].strip("/") if host.startswith("sip:") else host
    name, colon, port = hostport.rpartition(":")
    if not colon or not port.isdigit() or (":" in name and not name.endswith("]")):
        name, port = hostport, "5060"
    return name.strip("[]"), int(port)
