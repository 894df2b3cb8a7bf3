"""The changes to a dialog record that track the BYEs which this server has to send (rule R30).

A phone's BYE is complete with any response. A gateway's is repeated until the gateway confirms the end of the call.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from proxy.dialog import layout
from proxy.dialog.bridge import is_party_still_in_call
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.deadlines import (
    BYE_CONFIRMATION_TIMEOUT_S,
    ByeRetries,
    DialogTimerSettings,
    next_dialog_timer_deadline,
)
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.states import DialogState, EndReason
from proxy.limits.bounds import MAX_CSEQ

PING_END_REASONS: Final = (EndReason.PING_TIMEOUT, EndReason.REINVITE_PING_TIMEOUT)
_RETRY_DELAYS_S: Final = (1, 2, 4, 8, 16)  # the last one is repeated
_CSEQS_FOR_RETRIES: Final = 100


def pending_bye_flag(to_caller: bool) -> int:
    """Return the leg flag that marks a BYE to the caller or to the callee as pending."""
    return layout.FLAG_BYE_TO_CALLER_PENDING if to_caller else layout.FLAG_BYE_TO_CALLEE_PENDING


def list_pending_byes(record: DialogRecord) -> Iterator[tuple[Leg, bool]]:
    """Yield the callee leg of each pending BYE, and whether that BYE goes to the caller."""
    for leg in record.callees:
        yield from ((leg, to_caller) for to_caller in (False, True) if leg.flags & pending_bye_flag(to_caller))


def mark_byes_pending(record: DialogRecord, reason: EndReason, now: int) -> bool:
    """Record that a live call must end, with a BYE to each remaining party. Return False if nothing changes."""
    if record.state == DialogState.DELETED:
        return False
    is_marked = False
    for leg in record.callees:
        for to_caller in (False, True) if leg.is_confirmed else ():
            is_marked |= mark_bye_pending(record, leg, to_caller)
    if not record.flags & layout.FLAG_END_REQUESTED:
        record.flags |= layout.FLAG_END_REQUESTED
        record.end_reason = reason
        record.next_check_at = now
        is_marked = True
    return is_marked


def mark_bye_pending(record: DialogRecord, leg: Leg, to_caller: bool) -> bool:
    """Record that one party must get a BYE. Return False if it has left the call or its BYE is already pending."""
    if leg.flags & pending_bye_flag(to_caller) or not is_party_still_in_call(record, to_caller):
        return False
    _allocate_bye_cseq(leg, to_caller, 0)
    leg.flags |= pending_bye_flag(to_caller)
    if record.is_gateway(leg, to_caller):
        record.flags |= layout.GATEWAY_BYE_PENDING_FLAGS
    return True


def _allocate_bye_cseq(leg: Leg, to_caller: bool, gap: int) -> None:
    """Give a BYE the next CSeq after a gap. If none is left it gets the highest again, which is not out of order."""
    cseq = allocate_cseq(leg, to_caller) or MAX_CSEQ
    cseq = max(cseq, min(cseq + gap, MAX_CSEQ - _CSEQS_FOR_RETRIES))
    if to_caller:
        leg.proxy_cseq_to_caller = cseq
    else:
        leg.proxy_cseq_to_callee = cseq


def schedule_bye_retry(record: DialogRecord, leg: Leg, to_caller: bool, status: int, now: int) -> bool:
    """Prepare another BYE for a gateway after one has failed with `status`. Return False if the time is up."""
    retries = ByeRetries.decode(record.bye_retries)
    give_up_at = retries.give_up_at or now + BYE_CONFIRMATION_TIMEOUT_S
    if now >= give_up_at:
        return False
    step = min(retries.failures, len(_RETRY_DELAYS_S) - 1)
    # 500 may mean that the gateway has seen a higher CSeq than this server has (RFC 3261 §12.2.2)
    _allocate_bye_cseq(leg, to_caller, 1_000**step - 1 if status == 500 else 0)
    due_at = min(now + _RETRY_DELAYS_S[step], give_up_at)
    record.bye_retries = b"%d %d %d" % ByeRetries(retries.failures + 1, due_at, give_up_at)
    return True


def mark_bye_as_completed(
    record: DialogRecord, tag: bytes, flag: int, now: int, intervals: DialogTimerSettings, status: int = 0
) -> bool:
    """Mark a BYE as no longer pending in a dialog record; return False if it was not pending.

    `tag` identifies the callee leg. `flag`, from `pending_bye_flag`, says which party the BYE was for.
    `status` is the BYE's final status, if any; a 200 shows that the call was still up until then.
    """
    leg = record.find_callee(tag)
    if leg is None or not leg.flags & flag:
        return False
    leg.flags &= ~flag
    to_caller = flag == layout.FLAG_BYE_TO_CALLER_PENDING
    if status == 200:
        record.flags &= ~layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
        # The call lasted until this BYE, unless the other party had already gone.
        if record.end_reason not in PING_END_REASONS and not record.is_billing_gateway(leg, not to_caller):
            record.flags &= ~layout.FLAG_END_INFERRED_FROM_TIMEOUT
    pending = [record.is_gateway(*party) for party in list_pending_byes(record)]
    if not any(pending):
        record.flags &= ~layout.FLAG_GATEWAY_BYE_PENDING
        record.bye_retries = b""
    if not pending:
        record.flags &= ~layout.BYE_PENDING_FLAGS
        record.next_check_at = next_dialog_timer_deadline(record, now, intervals)
    return True
