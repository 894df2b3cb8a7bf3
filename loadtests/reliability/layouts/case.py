"""One run of a scenario: its parties, the steps that scenarios share, and the CDRs that they expect."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from loadtests.reliability.layouts.deployment import PHONE_IPS, Deployment, Failure, Sleep, expect
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger.agent import DOMAIN, Leg, ResponseHandler
from loadtests.reliability.ledger.audio import count_silence_s
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.traffic import CARRIERS, MOBILE_PREFIX, SUBSCRIBER_PREFIX

REPLICATION_S: Final = 1.0  # counts are exchanged five times a second
_FAULT_TIMEOUT_S: Final = 400.0
_AUDIO_TIMEOUT_S: Final = 3.0
_DURATION_TOLERANCE_S: Final = 3.0


class Bill(NamedTuple):
    """The CDR that an answered leg must have."""

    callee: Leg
    payer: Party | None  # None if any payer is right
    caller: Leg | None  # if given, the call may end at any time between the caller's BYE and its response
    resumed_at: float  # the end of the last pause of a node in the call's path, which cannot see the answer earlier


class Case:
    """A scenario's view of the deployment. `places` has the place of each of its parties, and `fault` may be empty."""

    def __init__(self, name: str, deployment: Deployment, places: Sequence[int], fault: str = "") -> None:
        self.name, self.deployment, self.places, self.fault = name, deployment, places, fault
        # The matrix advances these three, and waits for the next three.
        self.is_fault_pending, self.is_fault_near, self.is_repair_pending = bool(fault), not fault, False
        self.is_at_checkpoint = self.awaits_repair = self.is_done = False
        self.phones_retransmit = True
        self.numbers: list[str] = []
        self.phones: list[Party] = []
        self.problems: list[str] = []
        self.silence_s = 0.0  # of its worst call
        self._bills: list[Bill] = []
        self._endings: dict[str, tuple[str, int]] = {}  # by Call-ID: the reason and the code of the only CDR
        self._router = deployment.new_router()

    async def checkpoint(self) -> None:
        """Wait for the fault, if one is to strike in this run."""
        self.is_at_checkpoint = True
        await Sleep(REPLICATION_S)
        await expect("the fault", lambda: not self.is_fault_pending, _FAULT_TIMEOUT_S)

    async def wait_for_last_moment(self) -> None:
        """Wait until the fault is about to strike; what happens now is just replicated in time."""
        self.is_at_checkpoint = True
        await expect("the fault", lambda: self.is_fault_near, _FAULT_TIMEOUT_S)

    async def wait_for_repair(self) -> None:
        """Wait for the repair of a fault that is to be repaired in mid-call."""
        self.awaits_repair = True
        await expect("the repair", lambda: not self.is_repair_pending, _FAULT_TIMEOUT_S)

    # -- Parties -----------------------------------------------------------------------------------

    def new_number(self, prefix: str = MOBILE_PREFIX, digits: int = 5) -> str:
        """Return a number that only this case uses."""
        self.numbers.append(f"{prefix}{next(self.deployment.serials[prefix]):0{digits}}")
        return self.numbers[-1]

    def new_phone(self, role: int, user: str = "") -> Party:
        """Return a phone that is not registered, at the place of the scenario's party number `role`."""
        place, user = self.places[role], user or self.new_number(SUBSCRIBER_PREFIX)
        address = PHONE_IPS[place], 10_000 + next(self.deployment.serials["ports"])
        self.phones.append(phone := self.deployment.add_party("phone", user, address, place))
        phone.places, phone.retransmits = self._router or phone.places, self.phones_retransmit
        return phone

    async def phone(self, role: int, user: str = "") -> Party:
        """Return a registered phone."""
        phone = self.new_phone(role, user)
        await self.register(phone)
        return phone

    def carrier(self, role: int) -> Party:
        """Return the carrier that delivers its calls at the place of a party."""
        return self.deployment.gateways[CARRIERS[self.places[role] % len(CARRIERS)]]

    # -- Steps -------------------------------------------------------------------------------------

    async def request(self, what: str, send: Callable[[ResponseHandler], object], status: int = 200) -> None:
        """Send a request, and check its final status."""
        statuses: list[int] = []
        send(lambda code, _: 100 <= code < 200 or statuses.append(code))
        if (await expect(f"a response to {what}", lambda: statuses))[0] != status:
            raise Failure(f"{what} got {statuses[0]} instead of {status}")

    async def register(self, phone: Party, status: int = 200) -> None:
        """Register a phone at its current server."""
        await self.request("REGISTER", phone.register, status)
        await Sleep(REPLICATION_S / 2)

    def dial(self, caller: Party, number: str, headers: str = "") -> Leg:
        """Start a call."""
        return caller.dial(number, DOMAIN if caller.role == "phone" else caller.server, headers)

    async def ring(self, headers: str = "") -> tuple[Leg, Leg]:
        """Call one new phone from another and wait for the 180; return the caller's and the callee's leg."""
        phone, other = await self.phone(0), await self.phone(1)
        caller = self.dial(phone, other.user, headers)
        await expect("the 180", partial(phone.find_received, 180, caller))
        return caller, await self.ringing(other)

    async def ringing(self, callee: Party | str, number: str = "", timeout_s: float = 12.0) -> Leg:
        """Return the next call that reaches a phone, or that reaches the named gateway for a number."""
        party = self.deployment.gateways[callee] if isinstance(callee, str) else callee

        def find() -> Leg | None:
            return next((x for x in party.incoming_calls if x.invite and number in x.invite.request.uri), None)

        leg = await expect(f"a call at {party.role} {number or party.user}", find, timeout_s)
        party.incoming_calls.remove(leg)
        return leg

    async def answer(self, callee: Leg, payer: Party | None = None, caller: Leg | None = None) -> Leg:
        """Answer a call, which must then get a CDR."""
        callee.agent.send_final_response(callee, 200)
        callee_place = self.deployment.parties[callee.agent.address].place
        resumed_at = self.deployment.find_end_of_pause([*self.places, callee_place])
        await expect(f"an ACK at {callee.agent.role}", lambda: callee.first_acked_at)
        self._bills.append(Bill(callee, payer, caller, resumed_at))
        return callee

    async def connect(self, caller: Party, callee: Party | None = None, headers: str = "") -> tuple[Leg, Leg]:
        """Establish a call to a phone, or else to a new mobile number; return the caller's and the callee's leg."""
        number = self.new_number() if callee is None else callee.user
        leg, payer = self.dial(caller, number, headers), caller if caller.role == "phone" else None
        answered = await self.answer(await self.ringing(callee or "south", number), payer)
        if payer is not None and leg.local_cseq != 2:
            raise Failure(f"the INVITE was challenged {leg.local_cseq - 1} times")
        return leg, answered

    async def expect_cancelled(self, caller: Leg) -> None:
        """Wait for the responses to a caller's CANCEL and to its INVITE."""
        cancel = self.deployment.parties[caller.agent.address].last_request("CANCEL")
        await expect("200 for the CANCEL, and 487", lambda: (cancel.status, caller.invite_final_status) == (200, 487))
        self.expect_cdr(caller, "Cancelled", 487)

    async def refer(self, leg: Leg, number: str, uri_headers: str = "") -> None:
        """Transfer the other party of a call."""
        header = f"Refer-To: <sip:{number}@{DOMAIN}{uri_headers}>\r\n"
        leg.on_event = lambda event: leg.agent.hang_up(leg) if event == "transferred" else None
        await self.request("REFER", lambda handler: leg.agent.send_request(leg, "REFER", handler, header), 202)

    async def talk(self, one: Leg, other: Leg) -> None:
        """Check that two legs are connected: RTP and a re-INVITE pass both ways, and so does the first leg's BYE."""
        await self.wait_for_repair()
        await expect("both legs to be up", lambda: one.is_up and other.is_up)
        await Sleep(2)
        await self._listen(one, other)  # first, because a re-INVITE would repair the media
        await self._hold(one, other)
        await self._hold(other, one)
        await self._listen(one, other)
        await self.hang_up(one, other)

    async def hang_up(self, one: Leg, other: Leg) -> None:
        """Check that the first leg's BYE reaches the other."""
        one.agent.hang_up(one)
        await expect("the BYE to pass", lambda: one.bye_status == 200 and other.end_cause == "BYE")

    async def _listen(self, one: Leg, other: Leg) -> None:
        """Check that two legs with RTP hear each other, and count their silence since both were up."""
        first, second, now = one.audio, other.audio, self.deployment.scheduler.now
        if first is not None and second is not None:
            await expect(
                f"two-way audio through {first.destinations} and {second.destinations}",
                lambda: first.hears(second, now) and second.hears(first, now),
                _AUDIO_TIMEOUT_S,
            )
            heard_at = min(stream.reception.periods[-1][1] for stream in (first, second))
            period = max(one.final_response_at, other.final_response_at), heard_at
            self.silence_s = max(self.silence_s, count_silence_s([first.reception, second.reception], period))

    async def _hold(self, sender: Leg, receiver: Leg) -> None:
        before = receiver.received_reinvite_count
        await self.request("hold", lambda handler: sender.agent.reinvite(sender, lambda code: handler(code, None)))
        await expect("the re-INVITE at the other party", lambda: receiver.received_reinvite_count > before)

    # -- The audit ---------------------------------------------------------------------------------

    def expect_cdr(self, caller: Leg, reason: str, code: int = 200) -> None:
        """Require that exactly one node writes a CDR for a call, and that it has this ending."""
        self._endings[caller.call_id] = reason, code

    def find_billing_errors(self, cdrs: Sequence[Cdr], merged: Sequence[Cdr]) -> Iterator[str]:
        """Yield the differences between the calls and the nodes' CDRs, of which `sipherd cdr merge` keeps `merged`."""
        for call_id, ending in self._endings.items():
            if (endings := [(cdr["reason"], cdr["code"]) for cdr in cdrs if cdr["call_id"] == call_id]) != [ending]:
                yield f"the CDRs say {endings}, not {ending}"
        for leg, payer, caller, resumed_at in self._bills:
            found = [*{str(cdr): cdr for cdr in cdrs if cdr["callee_tag"] == leg.local_tag}.values()]
            if len(found) != 1:
                yield f"{len(found)} CDRs for the call to {leg.agent.role}: {found}"
                continue
            if found[0] not in merged:
                yield f"the merge drops the CDR of the call to {leg.agent.role}"
            cdr, seconds = found[0], leg.ended_at - leg.final_response_at
            wanted: dict[str, Any] = {"code": 200, "destination": "{}:{}".format(*leg.agent.address)}
            if payer is not None:
                wanted["billed_to"] = f"{payer.user}@{DOMAIN}"
            if caller is not None:
                end = min(max(caller.ended_at, leg.final_response_at + cdr["duration"]), caller.bye_completed_at)
                seconds = end - leg.final_response_at
            unseen_s = max(resumed_at - leg.final_response_at, 0)
            seconds = min(max(cdr["duration"], seconds - unseen_s), seconds)
            if self.fault == "blackout and wipe" and "inferred" in cdr:
                seconds = min(seconds, cdr["duration"])  # the time of the power cut was on the erased disk
            # the CDR of a transferred call runs on after the transferor has left
            if abs(cdr["duration"] - seconds) > _DURATION_TOLERANCE_S and not (cdr["joined"] and payer is None):
                wanted["duration"] = seconds
            yield from (
                f"CDR has {name} {cdr[name]}, not {value}" for name, value in wanted.items() if cdr[name] != value
            )
