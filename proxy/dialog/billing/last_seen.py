"""The last moment at which a call is known to have been up at the gateway that bills it (rule R32).

It is stored as milliseconds since the answer, so that a step of the system clock does not affect it.
"""

from __future__ import annotations

from proxy.dialog.billing.call_end import CallEnd, observe_end
from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.header import read_steady_answer_ms
from proxy.dialog.encoding.optional_fields import LAST_SEEN_FIELD
from proxy.dialog.timers.deadlines import CALLEE_PING_FLAGS, CALLER_PING_FLAGS
from proxy.dialog.view import Party

_ACK_OVERDUE_MS = 1_000  # a single lost packet is not worth a write


def _measure_unseen_ms(call: Dialog) -> int:
    """Return the time from an ended call's last recorded activity until its recorded end."""
    duration_ms = CallEnd.from_record(call).steady_time_ms - read_steady_answer_ms(call.encoded_record)
    return duration_ms - Outage(call.store.table).seen_after_answer_ms(call)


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


def is_lost_in_outage(recipient: Party) -> bool:
    """Return True if a party's 481 to a BYE shows that its call has ended during an outage."""
    return decides_billed_time(recipient) and Outage(recipient.dialog.store.table).is_unverified(recipient.dialog)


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


def observe_lost_call(party: Party) -> bool:
    """Record that the party which decides the billed time had lost a call before its recorded end. This is a change.

    The call then ends at its last recorded activity, or when an outage began. Without pings it has no activity, and
    keeps its end, because a caller could otherwise erase a whole call with a BYE that bypasses us.
    """
    call = party.dialog
    if call.is_live:
        return False
    call.flags |= layout.FLAG_END_INFERRED_FROM_TIMEOUT
    is_pinged = call.has_flag(CALLER_PING_FLAGS if party.is_caller else CALLEE_PING_FLAGS)
    if is_pinged or Outage(call.store.table).is_unverified(call):
        unseen_ms = _measure_unseen_ms(call)
        for callee in call.callees if party.is_caller else ():  # the caller may have kept another leg for longer
            has_known_end = callee.flags & layout.LEG_FLAG_BYE_SEEN or callee.is_gateway()
            if has_known_end and callee.answered_at_ms and callee.tag != party.callee_tag:
                unseen_ms = min(unseen_ms, call.ended_ms - callee.ended_at_ms)
        end = CallEnd.from_record(call)
        flags = end.flags | layout.FLAG_END_AT_LAST_SEEN
        observe_end(call, end._replace(time_ms=end.time_ms - max(unseen_ms, 0), flags=flags), [party])
    return True


def is_billed_until_last_seen(call: Dialog) -> bool:
    """Return True if an ended call's end is at its last recorded activity, and no outage has hidden it."""
    return _measure_unseen_ms(call) <= 0 and not Outage(call.store.table).is_unverified(call)
