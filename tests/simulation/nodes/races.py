"""Races between a message and replication, which the matrix avoids by waiting at its checkpoints.

PYTHONHASHSEED=0 python -m tests.simulation.nodes.races
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product, repeat
from typing import Final

from loadtests.reliability.layouts.case import Case
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.deployment import Failure, Sleep, expect
from loadtests.reliability.layouts.faults import FAULTS
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.layouts.scenarios import push
from loadtests.reliability.ledger.agent import Leg
from tests.simulation.nodes.layouts import simulate_layout
from tests.support.cluster.simulated_machine import Machine

Race = Callable[[Case], Awaitable[None]]


async def call_new_binding(case: Case) -> None:
    """A phone is called at the other place as soon as it has its 200."""
    for _ in range(8):  # the replication delay is random
        phone = case.new_phone(1)
        phone.register(lambda *_, user=phone.user: case.dial(case.carrier(0), user))
        await case.ringing(phone)


async def register_without_peer(case: Case) -> None:
    """A peer that has just failed does not delay a 200 until the phone retransmits."""
    statuses: list[int] = []
    case.deployment.power_off(case.deployment.serving[1])
    case.new_phone(0).register(lambda status, _: statuses.append(status))
    await expect("the 200", lambda: statuses == [200], 0.45)


async def return_with_ended_calls(case: Case, absence_s: float) -> None:
    """A node returns with the records of ringing calls, its own and its peer's, that were cancelled meanwhile."""
    phones = [await case.phone(0), await case.phone(1)]
    callers = [case.dial(case.carrier(role), phone.user) for role, phone in product((0, 1), phones)]
    await Sleep(1)
    async with FAULTS["power cut"].inject(case.deployment):
        for leg in callers:
            leg.agent.cancel(leg)
        await expect("the 487s", lambda: all(leg.invite_final_status == 487 for leg in callers))
        await Sleep(absence_s)
        case.deployment.events.clear()
    await Sleep(3)
    if invites := [text for text, data in case.deployment.events if data.startswith(b"INVITE ")]:
        raise Failure(f"an ended call was resumed: {invites}")


async def return_to_adopted_calls(case: Case) -> None:
    """A node returns while its peer has forks for its ringing calls. Neither may call voicemail after their end."""
    calls = []
    for place, is_answered in product((0, 1), (False, True)):
        caller, phone = await case.phone(1), await case.phone(place)
        calls.append((case.dial(caller, phone.user), await case.ringing(phone), is_answered))
    await Sleep(1)
    async with FAULTS["power cut"].inject(case.deployment):
        for _, callee, _ in calls:
            callee.agent.send_180_ringing(callee)
        await Sleep(1)
    for leg, callee, is_answered in calls:
        if is_answered:
            await case.answer(callee)
        else:
            leg.agent.cancel(leg)
    await Sleep(25)
    statuses = [leg.invite_final_status for leg, _, _ in calls]
    if (voicemails := len(case.deployment.gateways["box"].incoming_calls)) or statuses != [487, 200] * 2:
        raise Failure(f"{voicemails} calls went to voicemail, and the callers got {statuses}")


async def cancel_behind_broken_link(case: Case) -> None:
    """A call is cancelled through the peer of a node that is cut off, and whose ring timer still runs."""
    deployment, phone = case.deployment, await case.phone(1)
    leg = case.dial(case.carrier(1), phone.user)
    await Sleep(1)
    deployment.set_site_link(False)
    deployment.route(1, deployment.serving[0])
    leg.agent.cancel(leg)
    await Sleep(35)
    if leg.invite_final_status != 487 or deployment.gateways["box"].incoming_calls:
        raise Failure("the cancelled call went on")


async def reject_during_detection(case: Case) -> None:
    """Callees reject a failed node's calls while the survivor is detecting the failure."""
    deployment, phone, callees = case.deployment, await case.phone(0), []
    for _ in range(20):
        case.dial(case.carrier(1), phone.user)
        callees.append(await case.ringing(phone))
    await Sleep(1)
    deployment.power_off(deployment.serving[1])
    deployment.route(1, deployment.serving[0])
    for callee in callees:
        phone.send_final_response(callee, 486)
        await Sleep(0.1)
    await expect("all calls at voicemail", lambda: len(deployment.gateways["box"].incoming_calls) == len(callees))


async def lose_ringing(case: Case) -> None:
    """The router sends the only 180 of a healthy node's call to a node that has just failed."""
    deployment, phone, events = case.deployment, await case.phone(1), []
    phone.on_incoming_call = lambda leg, _: phone.incoming_calls.append(leg)
    case.dial(case.carrier(0), phone.user).on_event = events.append
    callee = await case.ringing(phone)
    await Sleep(0.5)
    deployment.power_off(deployment.serving[1])
    phone.send_180_ringing(callee)
    await Sleep(3)  # BGP's hold time
    deployment.route(1, deployment.serving[0])
    await expect("the caller to hear ringing", lambda: "ringing" in events, 4)


async def retrieve_at_other_node(case: Case) -> None:
    """The parked and the retrieving call belong to different nodes, which must not wait for their next sweeps."""
    phone, colleague, slot = await case.phone(0), await case.phone(1), case.new_number("7", 4)
    parked, transferor = await case.connect(case.carrier(0), phone)
    await case.refer(transferor, slot)
    await expect("the call to be parked", lambda: transferor.ended_at)
    await Sleep(1)
    before, retrieving = parked.received_reinvite_count, case.dial(colleague, slot)
    await expect("the parked caller to be connected", lambda: parked.received_reinvite_count > before, 0.6)
    await case.talk(retrieving, parked)


async def _park_for_other_codec(case: Case) -> tuple[Leg, Party, str]:
    """Park a call at place 0; return its leg, a phone at place 1 that can retrieve it, and the slot.

    That phone offers another codec, so the parked party's SDP is no answer, and the server asks for a new offer.
    """
    phone, retriever, slot = await case.phone(0), await case.phone(1), case.new_number("7", 4)
    parked, transferor = await case.connect(case.carrier(0), phone)
    await case.refer(transferor, slot)
    await Sleep(2)
    retriever.sdp = retriever.sdp.replace("RTP/AVP ", "RTP/AVP 9 ")
    return parked, retriever, slot


async def retrieve_with_slow_replication(case: Case) -> None:
    """Each node notifies the other before its change has arrived there. Neither may override that change."""
    for lag_s in (0.07, 0.15, 0.3):
        parked, retriever, slot = await _park_for_other_codec(case)
        case.deployment.replication_lag_s = lag_s
        before, retrieving = parked.received_reinvite_count, case.dial(retriever, slot)
        await expect("the parked caller to be connected", lambda x=parked, n=before: x.received_reinvite_count > n, 4)
        await Sleep(3)
        case.deployment.replication_lag_s = 0.0
        await case.talk(retrieving, parked)


async def offer_during_retrieval(case: Case, is_from_parked: bool) -> None:
    """A party sends a re-INVITE before the two calls are bridged. It may get 200 only from the other party."""
    parked, retriever, slot = await _park_for_other_codec(case)
    case.deployment.replication_lag_s = 0.3
    retrieving = case.dial(retriever, slot)
    await expect("the offer to be requested", lambda: retrieving.received_reinvite_count)
    sender = parked if is_from_parked else retrieving
    await case.request("the re-INVITE", lambda done: sender.agent.reinvite(sender, lambda x: done(x, None)), 491)
    await Sleep(3)
    await case.talk(retrieving, parked)


async def acknowledge_at_other_node(case: Case) -> None:
    """The only ACK for a failure reaches a node that has no record of the call yet."""
    case.phones_retransmit = False
    phone, other = await case.phone(0), await case.phone(0)
    case.deployment.replication_lag_s = 2.0
    caller = case.dial(phone, other.user)
    await expect("the 180", partial(phone.find_received, 180, caller))
    phone.cancel(caller)
    phone.places = repeat(1)
    await expect("the 487", lambda: caller.invite_final_status == 487)
    phone.received.clear()
    await Sleep(1)
    if phone.find_received(487, caller):
        raise Failure("the 487 was retransmitted after its ACK")


async def wake_app_after_power_cut(case: Case) -> None:
    """The ACK for an unreplicated answer looks like a split brain. A sleeping app's silence is no evidence for that."""
    case.places = (0, 0, 0)
    deployment, (caller, callee) = case.deployment, await case.ring()
    await Sleep(1)
    deployment.replication_lag_s = 600.0
    with case.phones[0].delaying(b"ACK"):
        callee.agent.send_final_response(callee, 200)
        await expect("the 200", lambda: caller.is_up)
        case.phones[1].is_offline = True  # a retransmission would tell the standby of the answer
        deployment.power_off(1)
        deployment.route(0, 2)
        await Sleep(4)
    await push(case)


RACES: Final[list[tuple[str, Race]]] = [
    *product(("anycast", "sites"), [call_new_binding]),
    *(("anycast", partial(return_with_ended_calls, absence_s=seconds)) for seconds in (1, 20)),
    ("anycast", register_without_peer),
    ("anycast", return_to_adopted_calls),
    ("anycast", cancel_behind_broken_link),
    ("anycast", reject_during_detection),
    ("anycast", lose_ringing),
    ("anycast", retrieve_at_other_node),
    ("anycast", retrieve_with_slow_replication),
    *(("anycast", partial(offer_during_retrieval, is_from_parked=each)) for each in (False, True)),
    ("anycast", acknowledge_at_other_node),
    ("pair", wake_app_after_power_cut),
]


async def _run(race: Race, case: Case) -> None:
    try:
        await case.deployment.boot()
        await race(case)
    except Failure as failure:
        case.problems.append(str(failure))
    case.is_done = True


def main() -> int:
    machine, problems = Machine(), []
    gc.disable()
    for layout, race in RACES:
        with simulate_layout(LAYOUTS[layout], machine, seed=0) as deployment:
            case = Case(f"{layout}: {race}", deployment, (0, 1))
            deployment.spawn(_run(race, case))
            while not case.is_done:
                machine.scheduler.run_until(machine.scheduler.now + 1)
            problems += [f"{case.name}: {problem}" for problem in (*case.problems, *deployment.list_errors())]
    print(*problems, sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
