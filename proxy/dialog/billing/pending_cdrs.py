"""The earliest `end` that a CDR can still get. A billing period is complete only up to that time."""

from __future__ import annotations

from typing import Final

from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED, FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL, FLAG_RECORDER_LEG
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.legs.reachability import read_unreachable_since
from proxy.dialog.timers.deadlines import CALLEE_PING_FLAGS, CALLER_PING_FLAGS
from proxy.dialog.view import DialogView

_PENDING_BYE_MS: Final = 33_000  # only its worker knows of a forwarded BYE, until the transaction times out


def find_earliest_cdr_end_ms(key: bytes, record: bytes, outage: Outage, now_ms: int) -> int:
    """Return the earliest end of the CDR that a dialog record has yet to get; `now_ms` if it gets none.

    Until its CDR is written, a call may turn out to have ended at its last recorded activity, or at the first ping that
    a phone has missed (rule R32). It may also end at a BYE that has no response yet, or when it lost its media relay.
    """
    if not is_record_well_formed(record) or is_dialog_tombstone(record):
        return now_ms
    call = DialogView(key, record)
    if call.has_flag(FLAG_RECORDER_LEG | FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL):
        return now_ms
    end_ms = now_ms if call.is_live else call.ended_ms
    if not call.answered_ms:
        return min(end_ms, call.created_ms) if call.created_ms < outage.lost_setups_before_ms else end_ms
    ends_ms = [end_ms]
    if call.is_live:
        ends_ms.append(max(now_ms - _PENDING_BYE_MS, call.answered_ms))
    if call.media_move or (call.is_live and call.has_flag(FLAG_END_REQUESTED)):
        ends_ms.append(call.answered_ms)
    if outage.is_unverified(call) or _has_pinged_billing_gateway(call):
        ends_ms.append(call.answered_ms + outage.seen_after_answer_ms(call))
    elif call.has_flag(CALLER_PING_FLAGS | CALLEE_PING_FLAGS):
        first_missed_pings = map(read_unreachable_since, (call.caller, *call.callees))
        ends_ms += [seconds * 1_000 for seconds in first_missed_pings if seconds]
    return min(ends_ms)


def _has_pinged_billing_gateway(call: DialogView) -> bool:
    if call.has_flag(CALLEE_PING_FLAGS) and any(callee.is_billing_gateway() for callee in call.callees):
        return True
    return call.has_flag(CALLER_PING_FLAGS) and call.caller.is_billing_gateway()
