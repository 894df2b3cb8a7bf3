"""Plain calls that a fault meets in each state of their transactions. Each must end as intended, with one CDR."""

from __future__ import annotations

from functools import partial
from typing import Final

from loadtests.reliability.layouts.case import REPLICATION_S, Case
from loadtests.reliability.layouts.definitions import LIFETIME_HEADER, PINGS_HEADER
from loadtests.reliability.layouts.deployment import Failure, Sleep, expect
from loadtests.reliability.layouts.scenarios import Scenario
from loadtests.reliability.ledger.agent import DOMAIN, Leg

_LIFETIME_S: Final = 8
_LATE_BYE_S: Final = 40.0  # with anycast, the calls of a failed node are ended ten seconds late
_COUNT_ATTEMPTS: Final = 8
_SPLITS: Final = ("split brain", "rejoin")  # both nodes serve, and each numbers its own pings


async def _finish(case: Case, caller: Leg, callee: Leg) -> None:
    case.expect_cdr(caller, "Downstream BYE")
    await case.talk(caller, callee)


async def _expect_server_byes(case: Case, legs: tuple[Leg, Leg], reason: str) -> None:
    case.expect_cdr(legs[0], reason)
    await case.checkpoint()
    await expect("a BYE at both parties", lambda: all(leg.end_cause == "BYE" for leg in legs), _LATE_BYE_S)


async def _expect_counts(case: Case, leg: Leg, calls: int) -> None:
    """Wait until all nodes have `calls` in the caller's profile, and one site's nodes have as many dialogs."""
    deployment, aor = case.deployment, f"{leg.agent.user}@{DOMAIN}"
    site = deployment.layout.site_of(deployment.serving[case.places[0]])
    is_separated = case.fault == "site link" and not case.is_fault_pending  # each site then counts only its own calls
    for _ in range(_COUNT_ATTEMPTS):
        counts = {}
        for node in filter(deployment.is_serving, site if is_separated else deployment.layout.nodes):
            profile = await deployment.run_command(node, "profile_get_size", profile="caller", value=aor)
            counts[f"profile on node {node}"] = profile["Profile"]["count"]
            if node in site:
                dialogs = (await deployment.run_command(node, "dlg_list"))["Dialogs"]
                counts[f"dialogs on node {node}"] = sum(x["callid"] == leg.call_id and x["state"] < 5 for x in dialogs)
        if set(counts.values()) == {calls}:
            return
        await Sleep(REPLICATION_S)
    raise Failure(f"expected {calls} in each of {counts}")


async def count_call(case: Case) -> None:
    caller, callee = await case.connect(await case.phone(0))
    await _expect_counts(case, caller, 1)
    await case.checkpoint()
    await case.wait_for_repair()
    await _expect_counts(case, caller, 1)
    case.expect_cdr(caller, "Upstream BYE")
    await case.talk(callee, caller)
    await _expect_counts(case, caller, 0)


async def ping(case: Case) -> None:
    """Both parties are pinged before and after the fault. They object if a CSeq is lower than an earlier one."""
    legs = await case.ring(f"{PINGS_HEADER}: yes\r\n")
    await case.answer(legs[1])

    async def expect_pings() -> None:
        for phone in case.phones:
            phone.received.clear()
        for phone, leg in zip(case.phones, legs, strict=True):
            timeout_s = 2 * case.deployment.layout.ping_interval_s + 15
            await expect("an in-dialog ping", partial(phone.find_received, "OPTIONS", leg), timeout_s)

    await expect_pings()
    await case.checkpoint()
    await expect_pings()
    await _finish(case, *legs)


async def acknowledge_late(case: Case) -> None:
    caller, callee = await case.ring()
    with case.phones[0].delaying(b"ACK"):
        callee.agent.send_final_response(callee, 200)
        await expect("the 200", lambda: caller.is_up)
        await case.checkpoint()
    await expect("the ACK", lambda: callee.first_acked_at)
    await _finish(case, caller, callee)


async def answer_late(case: Case, repeats_invite: bool) -> None:
    caller, callee = await case.ring()
    await case.checkpoint()
    if repeats_invite:
        case.phones[0].resend(case.phones[0].last_request("INVITE"))
        await Sleep(0.3)
    await _finish(case, caller, await case.answer(callee))


async def ring_late(case: Case) -> None:
    """The callee has the INVITE, but sends its first response after the fault."""
    phone, other = await case.phone(0), await case.phone(1)
    await case.wait_for_last_moment()
    with other.delaying(b"SIP/2.0 1"):
        caller, callee = case.dial(phone, other.user), await case.ringing(other)
        await case.checkpoint()
    await _finish(case, caller, await case.answer(callee))


async def cancel_late(case: Case) -> None:
    caller, callee = await case.ring()
    await case.checkpoint()
    caller.agent.cancel(caller)
    await case.expect_cancelled(caller)
    await expect("a CANCEL at the callee", lambda: callee.end_cause == "CANCEL")


async def hang_up_early(case: Case, responds_late: bool) -> None:
    """The caller hangs up just before the fault, and the callee responds at once or to a retransmission after it."""
    caller, callee = await case.ring()
    await case.answer(callee, caller=caller)
    case.expect_cdr(caller, "Downstream BYE")
    await case.wait_for_last_moment()
    case.phones[1].ignores_bye = responds_late
    caller.agent.hang_up(caller)
    await case.checkpoint()
    case.phones[1].ignores_bye = False
    await expect("the BYE to pass", lambda: caller.bye_status == 200 and callee.end_cause == "BYE")


async def outlive(case: Case) -> None:
    """The call's maximum duration runs out after the fault."""
    caller, callee = await case.ring(f"{LIFETIME_HEADER}: {_LIFETIME_S}\r\n")
    await case.wait_for_last_moment()
    case.is_at_checkpoint = False  # the fault waits for the ACK, because the duration counts from the answer
    await _expect_server_byes(case, (caller, await case.answer(callee)), "Lifetime Timeout")


async def end_by_command(case: Case) -> None:
    """An operator ends the call just before the fault, on the standby if there is one."""
    deployment = case.deployment
    legs = await case.connect(await case.phone(0), await case.phone(1))
    await case.wait_for_last_moment()
    case.is_at_checkpoint = False  # the fault waits for the command's result
    active = deployment.serving[case.places[0]]
    node = min(filter(deployment.is_serving, deployment.layout.site_of(active)), key=active.__eq__)
    await deployment.run_command(node, "dlg_end_dlg", dialog_id=legs[0].call_id)
    await _expect_server_byes(case, legs, "MI Termination")


SCENARIOS: Final = {
    "counted": Scenario("Dialogs and profiles on each node", 1, "call", count_call, needs_real_processes=True),
    "pinged": Scenario("In-dialog pings", 2, "pings", ping, applies=lambda _, fault, __: fault not in _SPLITS),
    "late-ack": Scenario("ACK after the fault", 2, "call setup", acknowledge_late),
    "late-answer": Scenario("Answer after the fault", 2, "call setup", partial(answer_late, repeats_invite=False)),
    "late-invite": Scenario("Retransmitted INVITE", 2, "call setup", partial(answer_late, repeats_invite=True)),
    "late-ringing": Scenario("180 after the fault", 2, "call setup", ring_late),
    "late-cancel": Scenario("CANCEL after the fault", 2, "call setup", cancel_late),
    "early-bye": Scenario("BYE before the fault", 2, "call", partial(hang_up_early, responds_late=False)),
    "pending-bye": Scenario("BYE across the fault", 2, "call", partial(hang_up_early, responds_late=True)),
    "lifetime": Scenario("Maximum duration", 2, "call setup", outlive),
    "operator": Scenario("Ended by a command", 2, "call", end_by_command, needs_real_processes=True),
}
