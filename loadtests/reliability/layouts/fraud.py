"""Callers that try to call for free. Each of their calls must keep its CDR when the nodes' files are merged."""

from __future__ import annotations

from typing import Final

from loadtests.phones.wire import TRANSACTION_TIMEOUT_S
from loadtests.reliability.layouts.case import Case
from loadtests.reliability.layouts.deployment import Sleep
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.layouts.scenarios import Scenario
from loadtests.reliability.ledger.agent import DOMAIN, Leg


async def _replay(case: Case, phone: Party, earlier: Leg) -> tuple[Leg, Leg]:
    """Repeat a call's identifiers as soon as no server takes them for a retransmission; return both legs."""
    await Sleep(TRANSACTION_TIMEOUT_S + 1)
    case.deployment.gateways["south"].forget_invites(earlier.call_id)
    number = case.new_number()
    caller = phone.replay(earlier, number, DOMAIN)
    return caller, await case.answer(await case.ringing("south", number), phone)


async def replay_identifiers(case: Case) -> None:
    """After a short call, repeat its identifiers in two calls that overlap, from two phones of one user."""
    desk = await case.phone(0)
    softphone = await case.phone(1, desk.user)
    caller, callee = await case.connect(desk)
    await case.hang_up(caller, callee)
    second = await _replay(case, softphone, caller)
    third = await _replay(case, desk, caller)
    await case.checkpoint()
    await case.talk(*second)
    await case.talk(*third)


SCENARIOS: Final = {"replay": Scenario("Repeated Call-ID, tag, branch and CSeq", 2, "replays", replay_identifiers)}
