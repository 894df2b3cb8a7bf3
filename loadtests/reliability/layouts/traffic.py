"""Calls and registrations that begin during a fault."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from loadtests.phones.wire import T2, TRANSACTION_TIMEOUT_S, ReceivedSipMessage
from loadtests.reliability.layouts.case import Case
from loadtests.reliability.layouts.definitions import Layout
from loadtests.reliability.layouts.deployment import Failure, Sleep, expect
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.layouts.scenarios import Scenario

_MAX_NEW_USERS: Final = 200
_AFTERMATH_S: Final = 5.0
_REGISTER_TIMEOUT_S: Final = 2.0  # after which a phone tries its other server


async def register_throughout(case: Case) -> None:
    """Ten phones register each second, and retry after 503. Afterwards a MESSAGE must reach each of them."""
    statuses: dict[Party, int] = {}

    def on_response(phone: Party, status: int, response: ReceivedSipMessage | None) -> None:
        if status == 503 and response is not None:
            delay_s = float(response.get("retry-after") or T2)
            phone.scheduler.call_later(delay_s, phone.register, partial(on_response, phone))
        elif status != 100:
            statuses[phone] = status

    await case.wait_for_last_moment()
    while len(case.phones) < _MAX_NEW_USERS and (case.is_fault_pending or len(case.phones) < 20):
        phone = case.new_phone(0)
        phone.register(partial(on_response, phone))
        await Sleep(0.1)
    await case.checkpoint()
    await expect("responses to all REGISTERs", lambda: len(statuses) == len(case.phones), 2 * TRANSACTION_TIMEOUT_S)
    carrier, legs = case.carrier(0), []
    for phone in case.phones:
        legs.append(carrier.new_leg(phone.user, f"sip:{phone.user}@{carrier.server}"))
        carrier.send_once(legs[-1], "MESSAGE")
        await Sleep(0.01)
    await Sleep(_AFTERMATH_S)
    for phone, leg in zip(case.phones, legs, strict=True):
        if statuses[phone] != 200 or not phone.find_received("MESSAGE", leg):
            case.problems.append(f"{phone.user} is unreachable after its REGISTER got {statuses[phone]}")


async def call_throughout(case: Case) -> None:
    """Two phones at another place call each other all the time. A slow node must not even delay them."""
    phones, scheduler = [await case.phone(0), await case.phone(1)], case.deployment.scheduler
    await case.wait_for_last_moment()
    earlier_retransmissions, end = sum(phone.retransmission_count for phone in phones), scheduler.now + _AFTERMATH_S
    while scheduler.now < end:
        caller, callee = await case.connect(*phones)
        case.expect_cdr(caller, "Downstream BYE")
        await case.hang_up(caller, callee)
        phones.reverse()
        end = scheduler.now + _AFTERMATH_S if case.is_fault_pending else end
    if case.fault == "slow node" and sum(phone.retransmission_count for phone in phones) > earlier_retransmissions:
        raise Failure("the phones had to retransmit")


async def switch_site(case: Case) -> None:
    """A phone whose site is lost registers at the other one, and can be called there."""
    caller, phone = await case.phone(0), await case.phone(1)
    await case.checkpoint()
    phone.register(lambda *_: None)
    await Sleep(_REGISTER_TIMEOUT_S)
    phone.last_request("REGISTER").is_retransmitting, phone.server = False, caller.server
    await case.register(phone)
    await case.talk(*await case.connect(caller, phone))


def _is_affected(layout: Layout, fault: str, places: Sequence[int]) -> bool:
    # While both nodes of a pair serve, a phone that has registered with one is unknown to the other. The fault "rejoin"
    # checks such phones afterwards. Only a cold standby reads them from the database.
    is_promised = fault != "split brain" or layout.is_cold
    return bool(fault) and is_promised and places[0] == layout.party_places[-1]


def _is_elsewhere(layout: Layout, fault: str, places: Sequence[int]) -> bool:
    return bool(fault) and max(places) < layout.party_places[-1]


def _loses_site(_layout: Layout, fault: str, places: Sequence[int]) -> bool:
    return fault == "blackout" and places[0] != places[1]


SCENARIOS: Final = {
    "new-users": Scenario("New registrations", 1, "user", register_throughout, True, _is_affected, _MAX_NEW_USERS),
    "bystanders": Scenario("Calls at another place", 2, "binding", call_throughout, applies=_is_elsewhere),
    "other-site": Scenario("Failover between sites", 2, "flows", switch_site, applies=_loses_site),
}
