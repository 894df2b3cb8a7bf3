"""Dialog deadlines: pure functions that decide from a record when to ping or end a call.

Pings are due at multiples of their interval after the answer, so the time of the last ping is not
stored. `DialogRecord.next_check_at` holds the next multiple, and the process that sends the ping
advances it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from proxy.dialog import layout
from proxy.dialog.bridge import ParkingState, is_party_still_in_call
from proxy.dialog.decoded import DialogRecord, decode_numbers
from proxy.dialog.session_timers import active_session_timers
from proxy.dialog.states import DialogState, EndReason

BYE_RESPONSE_TIMEOUT_S = 40  # how long an ended dialog waits for BYE responses: a little over 64*T1
BYE_CONFIRMATION_TIMEOUT_S = 90  # how long a BYE to a gateway is repeated after its first failure
BYE_RECHECK_INTERVAL_S = 3  # interval for checking that our BYEs are still in progress
MEDIA_RELEASE_TIMEOUT_S = 300  # how long an ended dialog waits for an unresponsive media relay
BRIDGED_CALL_HANGUP_WAIT_S = 5  # how long an ended dialog waits for its bridged call to be notified
ACK_TIMEOUT_S = 60  # an answered call without an ACK is ended after this time, as in Kamailio
TRANSFER_RECHECK_INTERVAL_S = 2  # interval for checking that a transfer is still in progress
# delay before another node with the same anycast address handles a call
ANYCAST_TAKEOVER_DELAY_S = 10
# a dialog overdue for this long is assumed to be abandoned by its node
DIALOG_ABANDONED_AFTER_S = 600
OPTIONS_PING_FLAGS = layout.FLAG_OPTIONS_PING_CALLER | layout.FLAG_OPTIONS_PING_CALLEE
REINVITE_PING_FLAGS = layout.FLAG_REINVITE_PING_CALLER | layout.FLAG_REINVITE_PING_CALLEE
# these flags may require us to send a re-INVITE
FLAGS_NEEDING_STORED_SDP = REINVITE_PING_FLAGS | layout.FLAG_HAS_SESSION_TIMER
# these flags make us end the call if a party stops responding
KEEPALIVE_FLAGS = OPTIONS_PING_FLAGS | REINVITE_PING_FLAGS | layout.FLAG_HAS_SESSION_TIMER
# Flags that require a check of the dialog before its lifetime expires.
FLAGS_NEEDING_CHECK_BEFORE_EXPIRY = (
    OPTIONS_PING_FLAGS
    | REINVITE_PING_FLAGS
    | layout.FLAG_END_IF_CANCEL_CROSSES_2XX
    | layout.FLAG_END_REQUESTED
    | layout.FLAG_HAS_BRIDGE_STATE
    | layout.FLAG_HAS_SESSION_TIMER
)


@dataclass(frozen=True, slots=True)
class DialogTimerSettings:
    """Configured dialog timer intervals, in seconds."""

    options_ping_interval_s: int = 30
    reinvite_ping_interval_s: int = 300
    cancel_2xx_race_timeout_s: int = 5
    ended_dialog_retention_s: int = 5
    reconnect_grace_s: int = 60


@dataclass(frozen=True, slots=True)
class DialogKeepalivePing:
    """An in-dialog request that checks whether one party still has the dialog."""

    to_caller: bool
    method: str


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


def _next_bye_check_time(record: DialogRecord, now: int) -> int:
    retries = ByeRetries.decode(record.bye_retries)
    return now + BYE_RECHECK_INTERVAL_S if retries.is_due(now) else min(retries.due_at, now + BYE_RECHECK_INTERVAL_S)


def reason_to_end_call_now(record: DialogRecord, now: int, intervals: DialogTimerSettings) -> EndReason:
    """Return the reason for which a call must be ended now, or `EndReason.NONE` if it may go on."""
    if record.state == DialogState.DELETED:
        return EndReason.NONE
    if record.flags & layout.FLAG_END_REQUESTED:
        return EndReason(record.end_reason)
    if record.state not in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED):
        return EndReason.NONE
    if record.timeout_at and now >= record.timeout_at:
        return EndReason.LIFETIME_TIMEOUT
    if (
        _must_end_after_cancel_2xx_race(record)
        and now >= record.answered_ms // 1000 + intervals.cancel_2xx_race_timeout_s
    ):
        return EndReason.SIP_RACE_CONDITION
    if 0 < _ack_deadline(record) <= now:
        return EndReason.SETUP_TIMEOUT
    if any(
        not timer.refresh_method and timer.refresh_or_bye_due_at <= now
        for timer in active_session_timers(record).values()
    ):
        return EndReason.PING_TIMEOUT
    return EndReason.NONE


def _must_end_after_cancel_2xx_race(record: DialogRecord) -> bool:
    """Return True if a call must be ended because its CANCEL and its 2xx crossed each other. This
    applies only if the policy has asked for such calls to be ended.
    """
    return bool(record.flags & layout.FLAG_CANCEL_CROSSED_2XX) and bool(
        record.flags & layout.FLAG_END_IF_CANCEL_CROSSES_2XX
    )


def _ack_deadline(record: DialogRecord) -> int:
    """Return the Unix time by which an answered call must receive its ACK, or 0 if no ACK is outstanding.

    The ACK is required by RFC 3261 §13.2.2.4, and a callee stops waiting for it after 64*T1 (RFC
    3261 §13.3.1.4).

    A forked call that several callees have answered has no deadline while one of them has its ACK
    and is still in the call.
    """
    states = {leg.state for leg in record.callees}
    if DialogState.CONFIRMED in states or DialogState.CONFIRMED_NA not in {*states, record.state}:
        return 0
    answered_ms = max([record.answered_ms, *(leg.answered_at_ms for leg in record.callees)])
    return answered_ms // 1000 + ACK_TIMEOUT_S


def confirm_dialog_without_ack(record: DialogRecord) -> None:
    """Mark an answered call as confirmed although no ACK was seen.

    This is for a node that has taken the call over, because the ACK may have gone to the failed
    node.
    """
    if record.state == DialogState.CONFIRMED_NA:
        record.state = DialogState.CONFIRMED
    for leg in record.callees:
        if leg.state == DialogState.CONFIRMED_NA:
            leg.state = DialogState.CONFIRMED


def list_due_keepalive_requests(
    record: DialogRecord, now: int, timer_settings: DialogTimerSettings
) -> list[DialogKeepalivePing]:
    """Return the keepalive requests that must now be sent to the parties of a confirmed call.

    Each party gets at most one: a re-INVITE or a session refresh takes the place of an OPTIONS
    ping.
    """
    if record.state != DialogState.CONFIRMED or not 0 < record.next_check_at <= now:
        return []
    answered_at = record.answered_ms // 1000
    method_by_party = {
        to_caller: timer.refresh_method.decode()
        for to_caller, timer in active_session_timers(record).items()
        if timer.refresh_method and timer.refresh_or_bye_due_at <= now
    }
    for bit, to_caller, method, interval in (
        (layout.FLAG_OPTIONS_PING_CALLER, True, "OPTIONS", timer_settings.options_ping_interval_s),
        (layout.FLAG_OPTIONS_PING_CALLEE, False, "OPTIONS", timer_settings.options_ping_interval_s),
        (layout.FLAG_REINVITE_PING_CALLER, True, "INVITE", timer_settings.reinvite_ping_interval_s),
        (layout.FLAG_REINVITE_PING_CALLEE, False, "INVITE", timer_settings.reinvite_ping_interval_s),
    ):
        rounds = (now - answered_at) // interval
        is_due = rounds > 0 and answered_at + rounds * interval >= record.next_check_at
        is_needed = method == "INVITE" or to_caller not in method_by_party
        if record.flags & bit and is_due and is_needed and is_party_still_in_call(record, to_caller):
            method_by_party[to_caller] = method
    return [DialogKeepalivePing(to_caller, method) for to_caller, method in method_by_party.items()]


def is_parked_call_check_due(record: DialogRecord, now: int) -> bool:
    """Return True if a parked call needs attention now. Either its recall is due, or it must be
    checked whether the caller's ACK has arrived.
    """
    return bool(record.parking_state) and _next_parked_call_check_time(record) <= now


def _next_parked_call_check_time(record: DialogRecord) -> int:
    """Return the time at which a parked call must be checked next, normally for its recall.

    While the caller's ACK is missing, the check comes sooner, because the ACK may have been lost in
    a worker crash.
    """
    parking_state = ParkingState.decode(record.parking_state)
    if not is_parked_call_unacked(record, parking_state):
        return parking_state.expires_at
    return min(parking_state.expires_at, record.answered_ms // 1000 + TRANSFER_RECHECK_INTERVAL_S)


def is_parked_call_unacked(record: DialogRecord, parking_state: ParkingState) -> bool:
    """Return True if a parked caller has not yet acknowledged this server's 2xx."""
    is_new = record.state == DialogState.CONFIRMED_NA and parking_state.local_to_tag != b""
    return is_new and is_party_still_in_call(record, True)


def next_dialog_timer_deadline(record: DialogRecord, now: int, timer_settings: DialogTimerSettings) -> int:
    """Return the Unix time at which the next timer of an answered or ended dialog expires.

    The periodic sweep then looks at the dialog, for example to ping, end or remove it.
    """
    if record.state == DialogState.DELETED:
        if record.flags & layout.CLEANUP_PENDING_FLAGS:
            return _next_bye_check_time(record, now)
        return record.ended_ms // 1000 + timer_settings.ended_dialog_retention_s
    if record.flags & layout.FLAG_END_REQUESTED:
        return now
    deadlines = [record.timeout_at] if record.timeout_at else []
    if record.flags & layout.FLAG_GATEWAY_BYE_PENDING:
        deadlines.append(_next_bye_check_time(record, now))
    if record.transfer_state:
        deadlines.append(now + TRANSFER_RECHECK_INTERVAL_S)
    elif record.parking_state:
        deadlines.append(_next_parked_call_check_time(record))
    deadlines += [timer.refresh_or_bye_due_at for timer in active_session_timers(record).values()]
    answered_at = record.answered_ms // 1000
    if _must_end_after_cancel_2xx_race(record):
        deadlines.append(answered_at + timer_settings.cancel_2xx_race_timeout_s)
    if _ack_deadline(record):
        deadlines.append(_ack_deadline(record))
    for bits, interval in (
        (OPTIONS_PING_FLAGS, timer_settings.options_ping_interval_s),
        (REINVITE_PING_FLAGS, timer_settings.reinvite_ping_interval_s),
    ):
        if record.flags & bits:
            deadlines.append(answered_at + ((now - answered_at) // interval + 1) * interval)
    return min(deadlines, default=record.next_check_at)
