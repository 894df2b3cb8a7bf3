"""The last moment at which a call is known to have been up at the gateway that bills it (rule R32).

It is stored as milliseconds since the answer, so that a step of the system clock does not affect it.
"""

from __future__ import annotations

from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.header import read_steady_answer_ms, read_time_without_clock_jumps_ms
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_END_FIELD, LAST_SEEN_FIELD
from proxy.dialog.states import PING_END_REASONS, EndReason
from proxy.dialog.timers.deadlines import CALLEE_PING_FLAGS, CALLER_PING_FLAGS
from proxy.dialog.view import Party

_ACK_OVERDUE_MS = 1_000  # a single lost packet is not worth a write


def _measure_unseen_ms(call: Dialog) -> int:
    """Return the time from an ended call's last recorded activity until its recorded end."""
    record = call.encoded_record
    end_ms = read_time_without_clock_jumps_ms(record, layout.ENDED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD)
    return end_ms - read_steady_answer_ms(record) - Outage(call.store.table).seen_after_answer_ms(call)


def decides_billed_time(party: Party) -> bool:
    """Return True if a party's responses decide how long a call is billed: its gateway, or a phone after an outage."""
    if party.is_gateway() or party.other.is_gateway():
        return party.is_billing_gateway()
    return Outage(party.dialog.store.table).is_unverified(party.dialog)


def counts_as_activity(party: Party) -> bool:
    """Return True if a party's response to a ping shows that the call is still billed.

    Just after an outage one phone is not enough, because the other may have hung up. `OutageProbe` asks both.
    """
    if not decides_billed_time(party):
        return False
    store = party.dialog.store
    return party.is_gateway() or not Outage(store.table).is_recent(store.wall_ms)


def end_at_outage(recipient: Party) -> bool:
    """End a call at the outage in which it was lost, as a 481 to the other party's BYE shows. This is a change."""
    call = recipient.dialog
    has_ended_unseen = (
        not call.is_live and decides_billed_time(recipient) and Outage(call.store.table).is_unverified(call)
    )
    if has_ended_unseen:
        move_end_to_last_seen(recipient)
    return has_ended_unseen


def store_last_seen(dialog: Dialog) -> None:
    """Record that the gateway still has the call."""
    seen_ms = dialog.store.ms_since_answer(dialog.encoded_record)
    dialog.update_or_retry(type(dialog).put_optional_field, LAST_SEEN_FIELD, b"%d" % seen_ms)


def on_answer_retransmitted(dialog: Dialog) -> None:
    """Record a gateway's repeated 2xx as activity, because a call is not pinged before its ACK.

    This holds after the ACK has been forwarded too, because it may never have reached the gateway.
    """
    if dialog.is_live and dialog.store.ms_since_answer(dialog.encoded_record) >= _ACK_OVERDUE_MS:
        store_last_seen(dialog)


def move_end_to_last_seen(party: Party) -> None:
    """Mark a call's end as inferred, and move it back to the gateway's last recorded activity.

    Without pings the end stays, because a caller could otherwise erase a whole call with a BYE that bypasses us. But a
    call that ended during an outage ends when that began.
    """
    record, outage = party.dialog, Outage(party.dialog.store.table)
    record.flags |= layout.FLAG_END_INFERRED_FROM_TIMEOUT
    if outage.is_unverified(record) or record.flags & (CALLER_PING_FLAGS if party.is_caller else CALLEE_PING_FLAGS):
        unseen_ms = _measure_unseen_ms(record)
        for callee in record.callees if party.is_caller else ():  # the caller may have kept another leg for longer
            has_known_end = callee.flags & layout.LEG_FLAG_BYE_SEEN or callee.is_gateway()
            if has_known_end and callee.answered_at_ms and callee.tag != party.callee_tag:
                unseen_ms = min(unseen_ms, record.ended_ms - callee.ended_at_ms)
        record.ended_ms = party.ended_at_ms = record.ended_ms - max(unseen_ms, 0)


def is_billed_until_last_seen(call: Dialog) -> bool:
    """Return True if an ended call's end is at its last recorded activity, and no outage has hidden it."""
    return _measure_unseen_ms(call) <= 0 and not Outage(call.store.table).is_unverified(call)


def replace_end_with_bye(sender: Party, bye_ms: int, has_timed_out: bool) -> bool:
    """Give a call that a failed ping has ended the time and the reason of a party's BYE. This is a change.

    The ping has failed because of that BYE, which another worker or node had forwarded. Return False otherwise.
    """
    call = sender.dialog
    if call.is_live or call.end_reason not in PING_END_REASONS or call.has_flag(layout.FLAG_CDR_WRITE_STARTED):
        return False
    if [leg.tag for leg in call.callees if leg.answered_at_ms] != [sender.callee_tag] or not sender.is_in_call:
        return False
    call.ended_ms = sender.ended_at_ms = bye_ms
    call.end_reason = sender.end_reason = EndReason.DOWNSTREAM_BYE if sender.is_caller else EndReason.UPSTREAM_BYE
    call.flags &= ~layout.ENDED_ONLY_BY_TIMEOUT_FLAGS
    if has_timed_out:
        call.flags |= layout.FLAG_END_INFERRED_FROM_TIMEOUT
    return True
