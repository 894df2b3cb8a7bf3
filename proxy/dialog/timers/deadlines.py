"""Dialog deadlines: pure functions that decide from a record when to ping or end a call.

Pings are due at multiples of their interval after the answer, so the time of the last ping is not
stored. `DialogView.next_check_at` holds the next multiple, and the process that sends the ping
advances it.
"""

from __future__ import annotations

from typing import NamedTuple

from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.layout import (
    CLEANUP_PENDING_FLAGS,
    FLAG_CANCEL_CROSSED_2XX,
    FLAG_END_IF_CANCEL_CROSSES_2XX,
    FLAG_END_REQUESTED,
    FLAG_GATEWAY_BYE_PENDING,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_HAS_SESSION_TIMER,
    FLAG_OPTIONS_PING_CALLEE,
    FLAG_OPTIONS_PING_CALLER,
    FLAG_REINVITE_PING_CALLEE,
    FLAG_REINVITE_PING_CALLER,
)
from proxy.dialog.feature_state.bridge import ParkingState
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.intervals import (
    ACK_TIMEOUT_S,
    BYE_CONFIRMATION_TIMEOUT_S,
    BYE_RECHECK_INTERVAL_S,
    TRANSFER_RECHECK_INTERVAL_S,
    DialogTimerSettings,
)
from proxy.dialog.timers.renewal_time import read_renewal_time
from proxy.dialog.timers.session_timers import SessionTimer, active_session_timers, session_timer_of
from proxy.dialog.view import DialogView, Party

_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
_CONFIRMED = int(DialogState.CONFIRMED)
_NO_REASON = EndReason.NONE
OPTIONS_PING_FLAGS = FLAG_OPTIONS_PING_CALLER | FLAG_OPTIONS_PING_CALLEE
REINVITE_PING_FLAGS = FLAG_REINVITE_PING_CALLER | FLAG_REINVITE_PING_CALLEE
PING_FLAGS = OPTIONS_PING_FLAGS | REINVITE_PING_FLAGS
CALLER_PING_FLAGS = FLAG_OPTIONS_PING_CALLER | FLAG_REINVITE_PING_CALLER
CALLEE_PING_FLAGS = FLAG_OPTIONS_PING_CALLEE | FLAG_REINVITE_PING_CALLEE
# these flags may require us to send a re-INVITE
FLAGS_NEEDING_STORED_SDP = REINVITE_PING_FLAGS | FLAG_HAS_SESSION_TIMER
# these flags make us end the call if a party stops responding
KEEPALIVE_FLAGS = OPTIONS_PING_FLAGS | REINVITE_PING_FLAGS | FLAG_HAS_SESSION_TIMER
# Flags that require a check of the dialog before its lifetime expires.
FLAGS_NEEDING_CHECK_BEFORE_EXPIRY = (
    OPTIONS_PING_FLAGS
    | REINVITE_PING_FLAGS
    | FLAG_END_IF_CANCEL_CROSSES_2XX
    | FLAG_END_REQUESTED
    | FLAG_HAS_BRIDGE_STATE
    | FLAG_HAS_SESSION_TIMER
)


class ByeRetries(NamedTuple):
    """The state of the BYEs that a call's gateways have not confirmed. Times are Unix times."""

    failures: int
    due_at: int
    give_up_at: int

    @classmethod
    def decode(cls, text: bytes) -> ByeRetries:
        """Return the stored state, which is all zeros before the first failure."""
        return cls(*decode_numbers(text, 3))

    def is_due(self, now: int) -> bool:
        """Return True if the next BYE may be sent, or if the clock has been set back."""
        return not now < self.due_at < now + BYE_CONFIRMATION_TIMEOUT_S


def _next_bye_check_time(record: DialogView, now: int) -> int:
    retries = ByeRetries.decode(record.bye_retries)
    return now + BYE_RECHECK_INTERVAL_S if retries.is_due(now) else min(retries.due_at, now + BYE_RECHECK_INTERVAL_S)


def reason_to_end_call_now(record: DialogView, now: int, intervals: DialogTimerSettings) -> EndReason:
    """Return the reason for which a call must be ended now, or `EndReason.NONE` if it may continue."""
    if not record.is_live:
        return _NO_REASON
    if record.has_flag(FLAG_END_REQUESTED):
        return EndReason(record.end_reason)
    if record.state < _AWAITING_ACK:
        return _NO_REASON
    if record.timeout_at and now >= record.timeout_at:
        return EndReason.LIFETIME_TIMEOUT
    if (
        _must_end_after_cancel_2xx_race(record)
        and now >= record.answered_ms // 1000 + intervals.cancel_2xx_race_timeout_s
    ):
        return EndReason.SIP_RACE_CONDITION
    if 0 < _ack_deadline(record) <= now:
        return EndReason.SETUP_TIMEOUT
    for timer in _session_timers(record):
        if not timer.refresh_method and timer.refresh_or_bye_due_at <= now:
            return EndReason.PING_TIMEOUT
    return _NO_REASON


def is_renewal_due(record: DialogView, now: int) -> bool:
    """Return True if a call must reserve more money now."""
    return 0 < read_renewal_time(record.encoded_record) <= now


def _session_timers(record: DialogView) -> list[SessionTimer]:
    return [*active_session_timers(record).values()] if record.session_timer_state else []


def _must_end_after_cancel_2xx_race(record: DialogView) -> bool:
    """Return True if a call must be ended because its CANCEL and its 2xx crossed each other. This
    applies only if the policy has asked for such calls to be ended.
    """
    return record.has_flag(FLAG_CANCEL_CROSSED_2XX) and record.has_flag(FLAG_END_IF_CANCEL_CROSSES_2XX)


def _ack_deadline(record: DialogView) -> int:
    """Return the Unix time by which an answered call must receive its ACK, or 0 if no ACK is outstanding.

    The ACK is required by RFC 3261 §13.2.2.4, and a callee stops waiting for it after 64*T1 (RFC
    3261 §13.3.1.4).

    A forked call that several callees have answered has no deadline while one of them has its ACK
    and is still in the call.
    """
    states = [leg.state for leg in record.callees]
    if _CONFIRMED in states or (_AWAITING_ACK not in states and record.state != _AWAITING_ACK):
        return 0
    answered_ms = max([leg.answered_at_ms for leg in record.callees] + [record.answered_ms])
    return answered_ms // 1000 + ACK_TIMEOUT_S


def confirm_dialog_without_ack(record: DialogView) -> bool:
    """Mark an answered call as confirmed, because its ACK may have gone to a failed node. Always return True."""
    if record.state == _AWAITING_ACK:
        record.state = _CONFIRMED
    for leg in record.callees:
        if leg.state == _AWAITING_ACK:
            leg.state = _CONFIRMED
    return True


def due_keepalive_method(party: Party, now: int, intervals: DialogTimerSettings) -> str:
    """Return the method of the keepalive request that a party must be sent now; empty if none is due.

    A re-INVITE or a session refresh takes the place of an OPTIONS ping. Before the ACK, only the callee is pinged, and
    only by OPTIONS, because the caller may lack the 2xx and so the dialog.
    """
    call = party.dialog
    if not 0 < call.next_check_at <= now or not party.is_in_call:
        return ""
    flags = call.flags & (CALLER_PING_FLAGS if party.is_caller else CALLEE_PING_FLAGS)
    if call.state != _CONFIRMED or party.state != _CONFIRMED:
        is_pinged = call.state == party.state == _AWAITING_ACK and flags & FLAG_OPTIONS_PING_CALLEE
        return "OPTIONS" if is_pinged and _is_round_due(call, now, intervals.options_ping_interval_s) else ""
    if flags & REINVITE_PING_FLAGS and _is_round_due(call, now, intervals.reinvite_ping_interval_s):
        return "INVITE"
    timer = session_timer_of(party) if call.session_timer_state else None
    if timer is not None and timer.refresh_method and timer.refresh_or_bye_due_at <= now:
        return timer.refresh_method.decode()
    return (
        "OPTIONS" if flags & OPTIONS_PING_FLAGS and _is_round_due(call, now, intervals.options_ping_interval_s) else ""
    )


def _is_round_due(call: DialogView, now: int, interval_s: int) -> bool:
    answered_at = call.answered_ms // 1000
    if now < answered_at:  # the clock has been set back
        return True
    return now - answered_at >= interval_s and now - (now - answered_at) % interval_s >= call.next_check_at


def is_parked_call_check_due(record: DialogView, now: int) -> bool:
    """Return True if a parked call needs attention now. Either its recall is due, or it must be
    checked whether the caller's ACK has arrived.
    """
    return bool(record.parking_state) and _next_parked_call_check_time(record) <= now


def _next_parked_call_check_time(record: DialogView) -> int:
    """Return the time at which a parked call must be checked next, normally for its recall.

    While the caller's ACK is missing, the check comes sooner, because the ACK may have been lost in
    a worker crash.
    """
    parking_state = ParkingState.decode(record.parking_state)
    if not is_parked_call_unacked(record, parking_state):
        return parking_state.expires_at
    return min(parking_state.expires_at, record.answered_ms // 1000 + TRANSFER_RECHECK_INTERVAL_S)


def is_parked_call_unacked(record: DialogView, parking_state: ParkingState) -> bool:
    """Return True if a parked caller has not yet acknowledged this server's 2xx."""
    is_new = record.state == _AWAITING_ACK and parking_state.local_to_tag != b""
    return is_new and record.caller.is_in_call


def next_dialog_timer_deadline(record: DialogView, now: int, timer_settings: DialogTimerSettings) -> int:
    """Return the Unix time at which the next timer of an answered or ended dialog expires.

    The periodic sweep then looks at the dialog, for example to ping, end or remove it.
    """
    if not record.is_live:
        if record.has_flag(CLEANUP_PENDING_FLAGS):
            return _next_bye_check_time(record, now)
        return record.ended_ms // 1000 + timer_settings.ended_dialog_retention_s
    deadline = next_deadline_besides_options_pings(record, now, timer_settings)
    if record.has_flag(OPTIONS_PING_FLAGS):
        round_at = _next_round_time(record, now, timer_settings.options_ping_interval_s)
        deadline = min(deadline or round_at, round_at)
    return deadline or record.next_check_at


def _next_round_time(record: DialogView, now: int, interval_s: int) -> int:
    answered_at = min(record.answered_ms // 1000, now)  # the clock may have been set back
    return answered_at + ((now - answered_at) // interval_s + 1) * interval_s


def next_deadline_besides_options_pings(record: DialogView, now: int, timer_settings: DialogTimerSettings) -> int:
    """Return the Unix time at which the next other timer of an answered call expires; 0 if it has none."""
    if record.has_flag(FLAG_END_REQUESTED):
        return now
    deadlines = [record.timeout_at] if record.timeout_at else []
    if record.has_flag(FLAG_GATEWAY_BYE_PENDING):
        deadlines.append(_next_bye_check_time(record, now))
    if renewal_time := read_renewal_time(record.encoded_record):
        deadlines.append(renewal_time)
    if record.transfer_state:
        deadlines.append(now + TRANSFER_RECHECK_INTERVAL_S)
    elif record.parking_state:
        deadlines.append(_next_parked_call_check_time(record))
    deadlines += [timer.refresh_or_bye_due_at for timer in _session_timers(record)]
    if _must_end_after_cancel_2xx_race(record):
        deadlines.append(record.answered_ms // 1000 + timer_settings.cancel_2xx_race_timeout_s)
    if _ack_deadline(record):
        deadlines.append(_ack_deadline(record))
    if record.has_flag(REINVITE_PING_FLAGS):
        deadlines.append(_next_round_time(record, now, timer_settings.reinvite_ping_interval_s))
    return min(deadlines) if deadlines else 0
