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
    GIVE_UP,
    SDP,
    T2,
    Dialog,
    Inquiry,
    Line,
    Packet,
    Timers,
    hop_by_hop,
    request,
    respond,
)

PATIENCE = 20  # consecutive REGISTER retries, for example after 503
_numbers = itertools.count(1)


@dataclass
class Tally:
    """The counters and failures of a run."""

    registered: int = 0
    unregistered: int = 0
    answered: int = 0
    busy: int = 0
    cancelled: int = 0
    told_to_wait: int = 0
    unanswered: int = 0
    repeated: int = 0
    calls_with_repetition: int = 0
    merged: int = 0
    failures: list[str] = field(default_factory=list)


def answer_within(line: Line, packet: Packet, is_up: bool) -> None:
    """Respond to a request with 200 if its call is up, otherwise with 481."""
    if not packet.status and packet.method != "ACK":
        status, body = "200 OK" if is_up else "481 No Such Call", SDP * (packet.method == "INVITE")
        line.send(respond(line, packet, status, packet.get("call-id"), body))


class Registrant:
    """A user agent with one AoR and one contact that tracks what the registrar confirmed.

    With `is_stubborn` it retries after a 32 s timeout; otherwise the timeout is a failure.
    """

    def __init__(
        self,
        user: str,
        line: Line,
        tally: Tally,
        is_stubborn: bool = False,
        login: Credentials | None = None,
        domain: str = DOMAIN,
    ) -> None:
        self.is_stubborn, self.login = is_stubborn, login or Credentials(user, "")
        self.user, self.line, self.tally, self.domain = user, line, tally, domain
        self.bound: bool | None = False  # None: unknown, the last REGISTER failed
        self.restart()

    def restart(self) -> None:
        """Simulate a reboot: use a new Call-ID and reset the CSeq and the challenge."""
        self.call_id = f"reg-{self.user}-{next(_numbers)}@{self.line.address}"
        self.cseq = 0
        self.login.challenge = {}

    @property
    def contact(self) -> str:
        return f"sip:{self.user}@{self.line.address}"

    async def register(self, expires: int) -> None:
        """Register, retrying as needed, and set `bound` to the state that the 200 confirms.

        A server that cannot store the binding at the moment sends 503 with Retry-After (§20.33).
        """
        answer = await self.ask(expires)
        for _ in range(PATIENCE):
            if answer is not None and answer.status == 503:
                self.tally.told_to_wait += 1
                await asyncio.sleep(float(answer.get("retry-after") or T2))
            elif answer is None and self.is_stubborn:
                self.tally.unanswered += 1
            else:
                break
            answer = await self.ask(expires)
        if answer is None or answer.status != 200:
            self.bound = None
            what = answer.first if answer else "no answer"
            self.tally.failures.append(f"REGISTER {self.call_id} {self.cseq}: {what}")
            return
        listed = any(self.contact in value for value in answer.all("contact"))
        if listed != (expires > 0):
            self.tally.failures.append(f"REGISTER {self.call_id} {self.cseq}: wrong 200")
        self.bound = expires > 0
        if expires:
            self.tally.registered += 1
        else:
            self.tally.unregistered += 1

    async def ask(
        self, expires: int, patience: float = GIVE_UP, to: tuple[str, int] | None = None
    ) -> Packet | None:
        """Send a REGISTER, again with credentials if challenged; return the final response."""
        address, uri = f"<sip:{self.user}@{self.domain}>", f"sip:{self.domain}"
        for is_last in (False, True):
            self.cseq += 1
            extra = f"Contact: <{self.contact}>\r\nExpires: {expires}\r\n"
            extra += self.login.line("REGISTER", uri, f"{self.cseq}")
            call = (self.call_id, self.cseq, f"{address};tag={self.user}", address)
            inquiry = Inquiry(self.line, request(self.line, "REGISTER", uri, *call, extra), to)
            answer = await inquiry.final(patience)
            self.tally.repeated += inquiry.repeated
            if is_last or answer is None or not self.login.learn(answer):
                break
        return answer


class Incoming:
    """The callee's state of one call."""

    def __init__(self, invite: Packet) -> None:
        self.invite, self.id = invite, invite.get("call-id")
        self.kind = self.id.partition("-")[0]
        self.last = ""  # response to resend for a retransmitted INVITE
        self.acked, self.over = asyncio.Event(), asyncio.Event()

    @property
    def rings(self) -> bool:
        """Whether the last response sent was provisional."""
        return self.last.startswith("SIP/2.0 1")


class Callee:
    """A UAS that handles every call on its line and follows the server transaction timers."""

    ends: tuple[int, ...] = (200,)  # acceptable statuses for the callee's BYE

    def __init__(self, line: Line, tally: Tally, chance: random.Random) -> None:
        self.line, self.tally, self.chance = line, tally, chance
        self.calls: dict[str, Incoming] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        line.stranger = self.handle

    def handle(self, packet: Packet) -> None:
        """Handle an incoming request or a retransmitted response."""
        call = self.calls.get(packet.get("call-id"))
        if packet.method == "INVITE" and not (packet.status or packet.tag("to")):
            self.invited(packet, call)
            return
        is_over = call is not None and call.over.is_set()
        answer_within(self.line, packet, not (packet.method == "OPTIONS" and is_over))
        if call is None or packet.status:
            return
        if packet.method == "ACK":
            call.acked.set()
        elif packet.method == "BYE":
            call.over.set()
        elif packet.method == "CANCEL" and call.rings:
            self.run(self.insist(call, "487 Request Terminated"))

    def invited(self, packet: Packet, call: Incoming | None) -> None:
        """Handle an initial INVITE: a new call, a retransmission or a merged request."""
        if call is None:
            call = self.calls[packet.get("call-id")] = Incoming(packet)
            self.ring(call)
            if call.kind != "cancel":
                self.run(self.decide(call))
        else:
            self.tally.merged += packet.branch != call.invite.branch
            if call.last:
                self.line.send(call.last)

    def ring(self, call: Incoming) -> None:
        call.last = respond(self.line, call.invite, "180 Ringing", call.id)
        self.line.send(call.last)

    async def decide(self, call: Incoming) -> None:
        """Answer the call or reject it as busy, according to the first word of the Call-ID."""
        await asyncio.sleep(self.chance.uniform(0.02, 0.6))
        await self.insist(call, "486 Busy Here" if call.kind == "busy" else "200 OK")

    async def insist(self, call: Incoming, status: str = "200 OK") -> None:
        """Send a final response and retransmit it until the ACK arrives (timers G and H)."""
        body = SDP if status.startswith("2") else ""
        call.last = final = respond(self.line, call.invite, status, call.id, body)
        timers = Timers(time.monotonic())
        self.line.send(final)
        while not timers.is_over(now := time.monotonic()):
            try:
                async with asyncio.timeout(timers.next() - now):
                    await call.acked.wait()
                return
            except TimeoutError:
                if timers.fire(time.monotonic()):
                    self.tally.repeated += 1
                    self.line.send(final)
        self.tally.failures.append(f"callee {call.id}: no ACK for {status}")

    def run(self, what: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(what)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def hang_up(self, call: Incoming) -> None:
        """Send the callee's BYE along the route set. It may cross the caller's BYE."""
        text = Dialog.of_callee(call.invite, call.id).request(self.line, "BYE")
        answer = await Inquiry(self.line, text).final()
        if not call.over.is_set() and (answer is None or answer.status not in self.ends):
            self.tally.failures.append(f"callee {call.id}: BYE: {answer and answer.first}")


class Call:
    """An outgoing call to a registered callee, from INVITE to the end."""

    # expected final status per call kind
    statuses: ClassVar = {"answer": 200, "busy": 486, "cancel": 487, "away": 480}

    def __init__(
        self,
        line: Line,
        user: str,
        kind: str,
        tally: Tally,
        chance: random.Random,
        login: Credentials | None = None,
        domain: str = DOMAIN,
    ) -> None:
        self.line, self.user, self.kind, self.tally, self.chance = line, user, kind, tally, chance
        self.login = login or Credentials("caller", "")
        self.call_id = f"{kind}-{next(_numbers)}@{line.address}"
        uri, us = f"sip:{user}@{domain}", f"<sip:{self.login.user}@{domain}>;tag=c{next(_numbers)}"
        self.dialog = Dialog(self.call_id, us, f"<{uri}>", uri)
        self.in_setup = self.is_over = False
        self.hung_up = asyncio.Event()  # by the remote party
        self.ack = ""
        self.inquiry = self.invite()
        self.repeated = 0  # retransmissions of all requests except the latest INVITE
        line.owners[self.call_id] = self.handle

    def invite(self) -> Inquiry:
        """Create the client transaction for the initial INVITE or a re-INVITE."""
        extra = f"Contact: <sip:{self.login.user}@{self.line.address}>\r\n"
        if "tag=" not in self.dialog.theirs:
            extra += self.login.line("INVITE", self.dialog.target, self.call_id)
        return Inquiry(self.line, self.dialog.request(self.line, "INVITE", 0, extra, SDP))

    def handle(self, packet: Packet) -> None:
        """Handle a request from the remote party or a retransmitted response."""
        answer_within(self.line, packet, not self.is_over)
        if packet.method == "BYE" and not packet.status:
            self.hung_up.set()
        elif packet.method == "INVITE" and packet.status >= 200 and self.ack:
            self.line.send(self.ack)

    def fail(self, what: str) -> None:
        self.tally.failures.append(f"call {self.call_id}: {what}")

    async def run(self) -> None:
        """Run the whole call and record failures in the tally."""
        self.in_setup = True
        try:
            await self.place()
        finally:
            self.in_setup = False
            self.tally.repeated += self.inquiry.repeated + self.repeated
            self.tally.calls_with_repetition += self.has_repeated

    @property
    def has_repeated(self) -> bool:
        """Whether any request of the call had to be retransmitted."""
        return self.inquiry.repeated + self.repeated > 0

    async def place(self) -> None:
        """Send the INVITE and continue according to the call's kind."""
        self.inquiry.send()
        if self.kind == "cancel" and not await self.cancel():
            return
        await self.settle()

    async def hear(self, wanted: int = 200, patience: float = 2 * GIVE_UP) -> Packet | None:
        """Return the next response with status >= `wanted`, authenticating if challenged."""
        answer = await self.inquiry.next(wanted, patience)
        if answer is not None and self.dialog.cseq == 1 and self.login.learn(answer):
            self.refuse(answer)
            self.repeated += self.inquiry.repeated
            self.dialog.cseq += 1
            self.inquiry = self.invite()
            self.inquiry.send()
            answer = await self.inquiry.next(wanted, patience)
        return answer

    async def connect(self, rings: Callable[[], None] = lambda: None) -> int:
        """Send the INVITE, ACK the final response and return its status, or 0 on timeout."""
        self.inquiry.send()
        answer = await self.hear(180)
        rings()
        if answer is not None and answer.status < 200:
            answer = await self.hear()
        if answer is None:
            return 0
        if answer.status < 300:
            self.acknowledge(answer)
        else:
            self.refuse(answer)
        return answer.status

    async def settle(self, patience: float = 2 * GIVE_UP) -> None:
        """Wait for the final response and continue the call accordingly."""
        final = await self.hear(200, patience)
        if final is None:
            self.fail("no final answer")
        elif final.status != self.statuses.get(self.kind, 200):
            self.fail(final.first)
        elif final.status == 200:
            await self.talk(final)
        else:
            self.refuse(final)
            self.tally.busy += self.kind == "busy"
            self.tally.cancelled += self.kind != "busy"

    def refuse(self, final: Packet) -> None:
        """Send the hop-by-hop ACK for a failure response."""
        self.ack = hop_by_hop(self.line, "ACK", self.inquiry.text, final.get("to"))
        self.line.send(self.ack)

    async def cancel(self) -> bool:
        if await self.inquiry.next(180) is None:
            self.fail("no ringing")
            return False
        await asyncio.sleep(self.chance.uniform(0.0, 0.3))
        return await self.ask("CANCEL") == 200

    async def ask(self, method: str, *others: int) -> int:
        """Send a request in this call and return its status, or 0 on timeout.

        Any status other than 200 or one of `others` is recorded as a failure.
        """
        self.is_over = self.is_over or method in ("BYE", "CANCEL")
        self.dialog.cseq += method != "CANCEL"
        if method == "INVITE":
            inquiry = self.invite()
        elif method == "CANCEL":
            inquiry = Inquiry(self.line, hop_by_hop(self.line, method, self.inquiry.text))
        else:
            inquiry = Inquiry(self.line, self.dialog.request(self.line, method))
        answer = await inquiry.final()
        self.repeated += inquiry.repeated
        if answer is None or answer.status not in (200, *others):
            self.fail(f"{method}: {answer.first if answer else 'no answer'}")
        elif method == "INVITE" and answer.status == 200:
            self.acknowledge(answer)
        return answer.status if answer else 0

    async def stay(self) -> None:
        """Wait for the duration of the conversation."""
        await asyncio.sleep(self.chance.uniform(0.0, 0.4))

    def acknowledge(self, answer: Packet) -> None:
        """ACK a 2xx along the recorded route."""
        self.dialog.confirm(answer)
        self.ack = self.dialog.request(self.line, "ACK")
        self.line.send(self.ack)
        self.in_setup = False

    async def talk(self, final: Packet) -> None:
        """ACK the 2xx, stay in the call briefly, and send BYE."""
        self.acknowledge(final)
        await self.stay()
        if await self.ask("BYE") == 200:
            self.tally.answered += 1
