"""One run of a scenario: its parties, the steps that scenarios share, and the CDRs that they expect."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from loadtests.reliability.layouts.deployment import PHONE_IPS, Deployment, Failure, Sleep, expect
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger.agent import DOMAIN, Leg, ResponseHandler
from loadtests.reliability.ledger.audio import count_silence_s
from loadtests.reliability.ledger.audit import Cdr
from loadtests.reliability.ledger.traffic import CARRIERS, MOBILE_PREFIX, SUBSCRIBER_PREFIX

REPLICATION_S: Final = 1.0  # counts are exchanged five times a second
_FAULT_TIMEOUT_S: Final = 400.0
_AUDIO_TIMEOUT_S: Final = 3.0
_DURATION_TOLERANCE_S: Final = 3.0


class Bill(NamedTuple):
    """The CDR that an answered leg must have."""

    callee: Leg
    payer: Party | None  # None if any payer is right


class Case:
    """A scenario's view of the deployment. `places` has the place of each of its parties."""

    def __init__(self, name: str, deployment: Deployment, places: Sequence[int], meets_fault: bool) -> None:
        self.name, self.deployment, self.places = name, deployment, places
        self.is_fault_pending, self.is_at_checkpoint, self.is_done = meets_fault, False, False
        self.numbers: list[str] = []
        self.phones: list[Party] = []
        self.problems: list[str] = []
        self.silence_s = 0.0  # of its worst call
        self._bills: list[Bill] = []

    async def checkpoint(self) -> None:
        """Wait for the fault, if one is to strike in this run."""
        self.is_at_checkpoint = True
        await Sleep(REPLICATION_S)
        await expect("the fault", lambda: not self.is_fault_pending, _FAULT_TIMEOUT_S)

    # -- Parties -----------------------------------------------------------------------------------

    def new_number(self, prefix: str = MOBILE_PREFIX, digits: int = 5) -> str:
        """Return a number that only this case uses."""
        self.numbers.append(f"{prefix}{next(self.deployment.serials):0{digits}}")
        return self.numbers[-1]

    def new_phone(self, role: int, user: str = "") -> Party:
        """Return a phone that is not registered, at the place of the scenario's party number `role`."""
        place, user = self.places[role], user or self.new_number(SUBSCRIBER_PREFIX)
        address = PHONE_IPS[place], 10_000 + next(self.deployment.serials)
        self.phones.append(self.deployment.add_party("phone", user, address, place))
        return self.phones[-1]

    async def phone(self, role: int, user: str = "") -> Party:
        """Return a registered phone."""
        phone = self.new_phone(role, user)
        await self.register(phone)
        return phone

    def carrier(self, role: int) -> Party:
        """Return the carrier that delivers its calls at the place of a party."""
        return self.deployment.gateways[CARRIERS[self.places[role]]]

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

    def dial(self, caller: Party, number: str) -> Leg:
        """Start a call."""
        return caller.dial(number, DOMAIN if caller.role == "phone" else caller.server)

    async def ringing(self, callee: Party | str, number: str = "", timeout_s: float = 12.0) -> Leg:
        """Return the next call that reaches a phone, or that reaches the named gateway for a number."""
        party = self.deployment.gateways[callee] if isinstance(callee, str) else callee

        def find() -> Leg | None:
            return next((x for x in party.incoming_calls if x.invite and number in x.invite.request.uri), None)

        leg = await expect(f"a call at {party.role} {number or party.user}", find, timeout_s)
        party.incoming_calls.remove(leg)
        return leg

    async def answer(self, callee: Leg, payer: Party | None = None) -> Leg:
        """Answer a call, which must then get a CDR."""
        callee.agent.send_final_response(callee, 200)
        await expect(f"an ACK at {callee.agent.role}", lambda: callee.first_acked_at)
        self._bills.append(Bill(callee, payer))
        return callee

    async def connect(self, caller: Party, callee: Party | None = None) -> tuple[Leg, Leg]:
        """Establish a call to a phone, or else to a new mobile number; return the caller's and the callee's leg."""
        number = self.new_number() if callee is None else callee.user
        leg, payer = self.dial(caller, number), caller if caller.role == "phone" else None
        return leg, await self.answer(await self.ringing(callee or "south", number), payer)

    async def refer(self, leg: Leg, number: str, uri_headers: str = "") -> None:
        """Transfer the other party of a call."""
        header = f"Refer-To: <sip:{number}@{DOMAIN}{uri_headers}>\r\n"
        leg.on_event = lambda event: leg.agent.hang_up(leg) if event == "transferred" else None
        await self.request("REFER", lambda handler: leg.agent.send_request(leg, "REFER", handler, header), 202)

    async def talk(self, one: Leg, other: Leg) -> None:
        """Check that two legs are connected: RTP and a re-INVITE pass both ways, and so does the first leg's BYE."""
        await expect("both legs to be up", lambda: one.is_up and other.is_up)
        await Sleep(2)
        await self._listen(one, other)  # first, because a re-INVITE would repair the media
        await self._hold(one, other)
        await self._hold(other, one)
        await self._listen(one, other)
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

    def find_billing_errors(self, cdrs: Sequence[Cdr]) -> Iterator[str]:
        """Yield the differences between the answered calls and the nodes' CDRs."""
        for leg, payer in self._bills:
            found = [cdr for cdr in cdrs if cdr["callee_tag"] == leg.local_tag]
            if len(found) != 1:
                yield f"{len(found)} CDRs for the call to {leg.agent.role}: {found}"
                continue
            cdr, seconds = found[0], leg.ended_at - leg.final_response_at
            wanted: dict[str, Any] = {"code": 200, "destination": "{}:{}".format(*leg.agent.address)}
            if payer is not None:
                wanted["billed_to"] = f"{payer.user}@{DOMAIN}"
            # the CDR of a transferred call runs on after the transferor has left
            if abs(cdr["duration"] - seconds) > _DURATION_TOLERANCE_S and not (cdr["joined"] and payer is None):
                wanted["duration"] = seconds
            yield from (
                f"CDR has {name} {cdr[name]}, not {value}" for name, value in wanted.items() if cdr[name] != value
            )
