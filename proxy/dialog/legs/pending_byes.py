"""The changes to a dialog record that track the BYEs which this server has to send (rule R30).

A phone's BYE is complete with any response. A gateway's is repeated until the gateway confirms the end of the call.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.optional_fields import END_REQUESTED_FIELD
from proxy.dialog.legs.cseq_shift import allocate_bye_cseq, note_received_cseq
from proxy.dialog.states import PING_END_REASONS, DialogState, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.deadlines import ByeRetries, next_dialog_timer_deadline
from proxy.dialog.timers.intervals import BYE_CONFIRMATION_TIMEOUT_S, BYE_RECHECK_INTERVAL_S, DialogTimerSettings
from proxy.dialog.view import DialogView, Party
from proxy.limits.bounds import MAX_CSEQ

_RETRY_DELAYS_S: Final = (1, 2, 4, 8, 16)  # the last one is repeated
_CSEQS_FOR_RETRIES: Final = 100
_MAX_RECONNECT_WAIT_S: Final = 300  # the CDR waits too
_MAX_DURATION_DIGITS: Final = 15  # the field may come from a peer


def pending_bye_flag(party: Party) -> int:
    """Return the leg flag that marks a BYE to this party as pending."""
    return layout.FLAG_BYE_TO_CALLER_PENDING if party.is_caller else layout.FLAG_BYE_TO_CALLEE_PENDING


def list_pending_byes(record: DialogView) -> list[Party]:
    """Return the parties whose BYE is pending."""
    return [
        party for callee in record.callees for party in (callee, callee.other) if party.flags & pending_bye_flag(party)
    ]


def mark_byes_pending(record: DialogView, reason: EndReason, now: int) -> bool:
    """Record that a live call must end, with a BYE to each remaining party. Return False if nothing changes."""
    if record.state == DialogState.DELETED:
        return False
    is_marked = False
    for callee in record.callees:
        if callee.is_confirmed:
            is_marked |= mark_bye_pending(callee) | mark_bye_pending(callee.other)
    if not record.flags & layout.FLAG_END_REQUESTED:
        record.flags |= layout.FLAG_END_REQUESTED
        record.end_reason = reason
        record.next_check_at = now
        is_marked = True
    return is_marked


def mark_call_abandoned(record: DialogView, reason: EndReason, store: DialogStore) -> bool:
    """Record that a call must end as of now, because its other party has left. Return False if nothing changes.

    Ending it is a later write, which a failure can delay by seconds. The new node cannot tell whether the BYE has been
    sent, so the call is billed only until now (rule R32).
    """
    if record.answered_ms and record.is_live and not record.flags & layout.FLAG_END_REQUESTED:
        record.put_optional_field(END_REQUESTED_FIELD, b"%d" % store.ms_since_answer(record.encoded_record))
    return mark_byes_pending(record, reason, store.wall)


def choose_end_ms(record: DialogView, store: DialogStore) -> int:
    """Return the wall clock time with which to end a call: that of `mark_call_abandoned`, or else the current one."""
    requested = record.get_optional_field(END_REQUESTED_FIELD)[:_MAX_DURATION_DIGITS]
    if not requested.isdigit():
        return store.wall_ms
    return store.wall_ms - max(store.ms_since_answer(record.encoded_record) - int(requested), 0)


def mark_bye_pending(party: Party) -> bool:
    """Record that one party must get a BYE. Return False if it has left the call or its BYE is already pending."""
    if party.flags & pending_bye_flag(party) or not party.is_in_call:
        return False
    _assign_bye_cseq(party, 0)
    party.flags |= pending_bye_flag(party)
    if party.is_gateway():
        party.dialog.flags |= layout.GATEWAY_BYE_PENDING_FLAGS
    return True


def defer_undelivered_bye(phone: Party, cseq: int) -> bool:
    """Mark a BYE as pending for a phone that the other party's BYE has not reached. Return False if none is needed."""
    note_received_cseq(phone.other, cseq)
    phone.dialog.flags |= layout.BYE_PENDING_FLAGS
    return phone.is_confirmed and not phone.is_gateway() and mark_bye_pending(phone)


def may_phone_reconnect(record: DialogView, now: int, intervals: DialogTimerSettings) -> bool:
    """Return True while an ended call keeps a pending BYE for `[dialog] reconnect_grace`."""
    wait_s = min(intervals.reconnect_grace_s + BYE_RECHECK_INTERVAL_S, _MAX_RECONNECT_WAIT_S)
    return record.end_reason not in PING_END_REASONS and now < record.ended_ms // 1_000 + wait_s


def _assign_bye_cseq(party: Party, gap: int) -> None:
    """Give a BYE the next CSeq after a gap. If none is left it gets the highest again, which is not out of order."""
    cseq = allocate_bye_cseq(party) or MAX_CSEQ
    party.own_cseq = max(cseq, min(cseq + gap, MAX_CSEQ - _CSEQS_FOR_RETRIES))


def schedule_bye_retry(gateway: Party, status: int, now: int) -> bool:
    """Prepare another BYE for a gateway after one has failed with `status`. Return False if the time is up."""
    retries = ByeRetries.decode(gateway.dialog.bye_retries)
    give_up_at = retries.give_up_at or now + BYE_CONFIRMATION_TIMEOUT_S
    if now >= give_up_at:
        return False
    step = min(retries.failures, len(_RETRY_DELAYS_S) - 1)
    # 500 may mean that the gateway has seen a higher CSeq than this server has (RFC 3261 §12.2.2)
    _assign_bye_cseq(gateway, 1_000**step - 1 if status == 500 else 0)
    due_at = min(now + _RETRY_DELAYS_S[step], give_up_at)
    gateway.dialog.bye_retries = b"%d %d %d" % ByeRetries(retries.failures + 1, due_at, give_up_at)
    return True


def mark_bye_as_completed(party: Party, now: int, intervals: DialogTimerSettings, status: int = 0) -> bool:
    """Mark the BYE to a party as no longer pending; return False if it was not pending.

    `status` is the BYE's final status, if any; a 200 shows that the call was still up until then.
    """
    if not party.flags & pending_bye_flag(party):
        return False
    party.flags &= ~pending_bye_flag(party)
    record = party.dialog
    if status == 200:
        record.flags &= ~layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
        # The call lasted until this BYE, unless the other party had already gone.
        other = party.other
        if record.end_reason not in PING_END_REASONS and not (other.is_billing_gateway() and other.is_in_call):
            record.flags &= ~layout.ENDED_ONLY_BY_TIMEOUT_FLAGS
    pending = [each.is_gateway() for each in list_pending_byes(record)]
    if not any(pending):
        record.flags &= ~layout.FLAG_GATEWAY_BYE_PENDING
        record.bye_retries = b""
    if not pending:
        record.flags &= ~layout.BYE_PENDING_FLAGS
        record.next_check_at = next_dialog_timer_deadline(record, now, intervals)
        if record.end_reason in PING_END_REASONS:  # the end may have moved back, but a party may yet repeat its BYE
            record.next_check_at = max(record.next_check_at, now + intervals.ended_dialog_retention_s)
    return True
