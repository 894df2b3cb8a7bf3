"""Transactions whose messages must work at any anycast node. They run without a fault, best with `--routing`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import cycle, repeat
from typing import Final

from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.layouts.case import Case
from loadtests.reliability.layouts.definitions import SLOW_POLICY_HEADER
from loadtests.reliability.layouts.deployment import Failure, Sleep, expect
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.layouts.scenarios import Scenario
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD, Leg

_MIN_CANCEL_DELAY_S: Final = 0.15  # half the time that a CANCEL waits to learn which node has its INVITE
_SLOW_POLICY: Final = f"{SLOW_POLICY_HEADER}: yes\r\n"


async def replay_credentials(case: Case) -> None:
    """Every node accepts another's nonce and a retransmission, and rejects a nonce count that was used elsewhere."""
    phone = case.new_phone(0)
    leg, credentials = phone.new_leg(phone.user, f"sip:{DOMAIN}"), Credentials(phone.user, PASSWORD)

    async def expect_response(status: int) -> ReceivedSipMessage:
        response = await expect(f"{status} for the REGISTER", partial(phone.find_received, status, leg))
        phone.received.clear()
        if status == 200 and phone.user not in response.get("contact"):
            raise Failure("the 200 does not list the contact")
        return response

    async def register(authorization: str, status: int) -> ReceivedSipMessage:
        phone.send_once(leg, "REGISTER", authorization)
        return await expect_response(status)

    credentials.store_challenge(await register("", 401))
    first, second = (credentials.authorization_header("REGISTER", leg.remote_target, "once") for _ in range(2))
    await register(first, 200)
    await register(second, 200)
    phone.resend(phone.last_request("REGISTER"))
    await expect_response(200)
    for place in range(len(case.deployment.serving)):
        phone.places = repeat(place)
        if "stale=true" not in (await register(first, 401)).get("www-authenticate"):
            raise Failure("the challenge for a used nonce count is not stale")


async def _fork(case: Case, headers: str = "") -> tuple[Leg, Leg, Leg]:
    """Call a user with two phones; return the caller's leg and both callees'."""
    caller, desk = await case.phone(0), await case.phone(1)
    softphone = await case.phone(1, desk.user)
    return case.dial(caller, desk.user, headers), await case.ringing(desk), await case.ringing(softphone)


async def _fail_reinvite(case: Case, leg: Leg, sender: Party, receiver: Party, status: int) -> None:
    """Send a re-INVITE, which is cancelled for the status 487 and otherwise rejected."""
    statuses: list[int] = []
    receiver.held_offers = offers = []
    sender.received.clear()
    sender.reinvite(leg, statuses.append)
    offer = (await expect("the re-INVITE", lambda: offers))[0]
    receiver.held_offers = None
    if status == 487:
        receiver.respond(offer, 180)
        await expect("180 for the re-INVITE", partial(sender.find_received, 180, leg))
        sender.cancel(replace(leg, invite=sender.last_request("INVITE")))
        await expect("200 for the CANCEL", lambda: sender.last_request("CANCEL").status == 200)
        await expect("the CANCEL", partial(receiver.find_received, "CANCEL", leg))
    receiver.respond(offer, status)
    await expect(f"{status} and its ACK", lambda: statuses == [status] and not offer.is_retransmitting)


async def fail_reinvites(case: Case) -> None:
    caller, loser, winner = await _fork(case)
    await case.answer(winner)
    await expect("a CANCEL at the other phone", lambda: loser.end_cause == "CANCEL")
    for status in (488, 487):
        await _fail_reinvite(case, caller, case.phones[0], case.phones[2], status)
        await _fail_reinvite(case, winner, case.phones[2], case.phones[0], status)
    case.expect_cdr(caller, "Downstream BYE")
    await case.talk(caller, winner)


async def cancel_fork(case: Case) -> None:
    """One of the phones rings only after the CANCEL."""
    phone, desk = await case.phone(0), await case.phone(1)
    softphone = await case.phone(1, desk.user)
    with softphone.delaying(b"SIP/2.0 1"):
        caller, first, second = case.dial(phone, desk.user), await case.ringing(desk), await case.ringing(softphone)
        await expect("the 180", partial(phone.find_received, 180, caller))
        phone.cancel(caller)
        await expect("a CANCEL at the ringing phone", lambda: first.end_cause == "CANCEL")
    await expect("a CANCEL at the other phone", lambda: second.end_cause == "CANCEL")
    await case.expect_cancelled(caller)


async def send_prack(case: Case) -> None:
    caller, winner, loser = await _fork(case, "Supported: 100rel\r\n")
    phone, desk, _ = case.phones
    assert winner.invite is not None
    desk.respond(winner.invite, 183, "Require: 100rel\r\nRSeq: 7\r\n")
    progress = await expect("the 183", partial(phone.find_received, 183, caller))
    early = replace(caller, to_header=progress.get("to"), remote_target=progress.contact_uri)
    early.route_set, rack = progress.route[::-1], f"RAck: 7 {caller.local_cseq} INVITE\r\n"
    await case.request("PRACK", lambda handler: phone.send_request(early, "PRACK", handler, rack))
    await expect("the PRACK at the callee", partial(desk.find_received, "PRACK", caller))
    caller.local_cseq = early.local_cseq
    await case.answer(winner)
    await expect("a CANCEL at the other phone", lambda: loser.end_cause == "CANCEL")
    case.expect_cdr(caller, "Upstream BYE")
    await case.talk(winner, caller)


async def cancel_during_policy(case: Case) -> None:
    """The CANCEL reaches only other nodes, which wait for the INVITE and then forward it (RFC 3261 §16.10)."""
    phone, callee = await case.phone(0), await case.phone(1)
    places, first = phone.places, next(phone.places)
    phone.retransmits, callee.is_offline, phone.places = True, True, repeat(first)
    caller = case.dial(phone, callee.user, _SLOW_POLICY)
    phone.places = cycle(place for place in range(len(case.deployment.serving)) if place != first)
    phone.cancel(caller)
    await Sleep(_MIN_CANCEL_DELAY_S)
    if callee.find_received("CANCEL", caller):
        raise Failure("the CANCEL was forwarded too early")
    await expect("200 for the CANCEL", lambda: phone.last_request("CANCEL").status == 200)
    phone.places = places
    await expect("the 487", lambda: caller.invite_final_status == 487)
    callee.is_offline = False
    if callee.find_received("INVITE", caller):
        raise Failure("the cancelled INVITE was forwarded")


async def send_message_twice(case: Case) -> None:
    """Send one MESSAGE to two nodes before either has responded."""
    phone, desk = await case.phone(0), await case.phone(1)
    softphone = await case.phone(1, desk.user)
    desk.retransmits = softphone.retransmits = True
    leg, phone.places = phone.new_leg(desk.user), cycle(range(len(case.deployment.serving)))
    phone.send_once(leg, "MESSAGE", _SLOW_POLICY)
    phone.resend(message := phone.last_request("MESSAGE"))
    for callee in (desk, softphone):
        await expect("the MESSAGE", partial(callee.find_received, "MESSAGE", leg))
    await expect("200 for the MESSAGE", lambda: message.status == 200)


_scenario = partial(Scenario, state="", applies=lambda layout, fault, _: layout.is_anycast and not fault)
SCENARIOS: Final = {
    "nonce": _scenario("Digest authentication", 1, run=replay_credentials),
    "failed-reinvites": _scenario("Rejected and cancelled re-INVITEs", 2, run=fail_reinvites),
    "cancelled-fork": _scenario("CANCEL before a branch rings", 2, run=cancel_fork),
    "prack": _scenario("Reliable provisional responses", 2, run=send_prack),
    "cancelled-policy": _scenario("CANCEL while the policy runs", 2, run=cancel_during_policy),
    "repeated-message": _scenario("Retransmitted MESSAGE", 2, run=send_message_twice),
}
