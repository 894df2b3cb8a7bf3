"""What is due in a dialog at a moment: its end, a ping, nothing. Pure, decided from the record.

Pings come at multiples of their interval after the answer, so nobody has to remember the last one:
`due` in the record is the next multiple, and who has pinged moves it on.
"""

from __future__ import annotations

from dataclasses import dataclass

from proxy.dialog import layout as at
from proxy.dialog.bridge import Parked, is_there
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.session_timers import timers_of
from proxy.dialog.states import DialogState, EndReason

BYE_PATIENCE_S = 40  # an ended dialog waits so long for answers to BYEs: 64*T1 and a little
BYE_AGAIN_S = 3  # after so long somebody looks whether the BYEs are still under way
MEDIA_PATIENCE_S = 300  # an ended dialog waits so long for a media engine that is silent
NEWS_PATIENCE_S = 5  # and so long for who has to hear of its end in another call
ACK_PATIENCE_S = 60  # an answered call is given up whose ACK has not come by then, as by Kamailio
PLAN_S = 2  # after so long somebody looks whether a transfer is still under way
LATE_S = 10  # after so long another node looks at a call of who shares our address
ADOPTION_S = 600  # what has been due for so long its own node will not see to any more
OPTIONS_PING = at.PING_CALLER | at.PING_CALLEE
REINVITE_PING = at.REINVITE_PING_CALLER | at.REINVITE_PING_CALLEE
DESCRIBED = REINVITE_PING | at.TIMED  # then we may have to send a re-INVITE
# What makes somebody look at a call before its lifetime is over.
WATCHED = OPTIONS_PING | REINVITE_PING | at.END_ON_RACE | at.END_WANTED | at.JOINT | at.TIMED


@dataclass(frozen=True, slots=True)
class Intervals:
    """The settings that decide when something is due, in seconds."""

    options_ping: int = 30
    reinvite_ping: int = 300
    race_condition: int = 5
    delete_delay: int = 5


@dataclass(frozen=True, slots=True)
class Ping:
    """A request that asks one side whether it still knows the dialog."""

    to_caller: bool
    method: str


def end_due(record: DialogRecord, now: int, intervals: Intervals) -> EndReason:
    """Why a live dialog has to end now; NONE when it has not."""
    if record.state == DialogState.DELETED:
        return EndReason.NONE
    if record.flags & at.END_WANTED:
        return EndReason(record.end_reason)
    if record.state not in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED):
        return EndReason.NONE
    if record.timeout_at and now >= record.timeout_at:
        return EndReason.LIFETIME_TIMEOUT
    if has_raced(record) and now >= record.answered_ms // 1000 + intervals.race_condition:
        return EndReason.SIP_RACE_CONDITION
    if 0 < ack_due(record) <= now:
        return EndReason.SETUP_TIMEOUT
    if any(not timer.method and timer.due <= now for timer in timers_of(record).values()):
        return EndReason.PING_TIMEOUT
    return EndReason.NONE


def has_raced(record: DialogRecord) -> bool:
    """Whether a CANCEL and a 2xx crossed, and the policy wants such calls ended."""
    return bool(record.flags & at.RACE) and bool(record.flags & at.END_ON_RACE)


def ack_due(record: DialogRecord) -> int:
    """When the ACK of an answered call has to have come (RFC 3261 §13.2.2.4); 0: it has.

    Of several callees one may be left whose ACK never came. A callee gives up after 64*T1
    (§13.3.1.4), if it is still there.
    """
    states = {leg.state for leg in record.callees}
    if DialogState.CONFIRMED in states or DialogState.CONFIRMED_NA not in {*states, record.state}:
        return 0
    answered_ms = max([record.answered_ms, *(leg.answered_ms for leg in record.callees)])
    return answered_ms // 1000 + ACK_PATIENCE_S


def presume_ack(record: DialogRecord) -> None:
    """Take a call for one that is up: whoever has not had it from the start may lack its ACK."""
    if record.state == DialogState.CONFIRMED_NA:
        record.state = DialogState.CONFIRMED
    for leg in record.callees:
        if leg.state == DialogState.CONFIRMED_NA:
            leg.state = DialogState.CONFIRMED


def pings_due(record: DialogRecord, now: int, intervals: Intervals) -> list[Ping]:
    """The pings that are due; a re-INVITE or refresh makes OPTIONS to that side superfluous."""
    if record.state != DialogState.CONFIRMED or not 0 < record.due <= now:
        return []
    answered = record.answered_ms // 1000
    found = {
        to_caller: timer.method.decode()
        for to_caller, timer in timers_of(record).items()
        if timer.method and timer.due <= now
    }
    for bit, to_caller, method, interval in (
        (at.PING_CALLER, True, "OPTIONS", intervals.options_ping),
        (at.PING_CALLEE, False, "OPTIONS", intervals.options_ping),
        (at.REINVITE_PING_CALLER, True, "INVITE", intervals.reinvite_ping),
        (at.REINVITE_PING_CALLEE, False, "INVITE", intervals.reinvite_ping),
    ):
        rounds = (now - answered) // interval
        is_turn = rounds > 0 and answered + rounds * interval >= record.due
        is_wanted = method == "INVITE" or to_caller not in found
        if record.flags & bit and is_turn and is_wanted and is_there(record, to_caller):
            found[to_caller] = method
    return [Ping(to_caller, method) for to_caller, method in found.items()]


def has_waited(record: DialogRecord, now: int) -> bool:
    """Whether something is to be done for a caller whose callee we are."""
    return bool(record.parked) and waits_until(record) <= now


def waits_until(record: DialogRecord) -> int:
    """When somebody looks after him: at once as well, if his ACK may have died with a worker."""
    parked = Parked.decode(record.parked)
    if not lacks_ack(record, parked):
        return parked.until
    return min(parked.until, record.answered_ms // 1000 + PLAN_S)


def lacks_ack(record: DialogRecord, parked: Parked) -> bool:
    """Whether a caller who is there has yet to acknowledge our answer."""
    is_new = record.state == DialogState.CONFIRMED_NA and parked.tag != b""
    return is_new and is_there(record, True)


def next_due(record: DialogRecord, now: int, intervals: Intervals) -> int:
    """When somebody has to look at an answered or ended dialog next, wall-clock seconds."""
    if record.state == DialogState.DELETED:
        if record.flags & at.UNFINISHED:
            return now + BYE_AGAIN_S
        return record.ended_ms // 1000 + intervals.delete_delay
    if record.flags & at.END_WANTED:
        return now
    moments = [record.timeout_at] if record.timeout_at else []
    if record.plan:
        moments.append(now + PLAN_S)
    elif record.parked:
        moments.append(waits_until(record))
    moments += [timer.due for timer in timers_of(record).values()]
    answered = record.answered_ms // 1000
    if has_raced(record):
        moments.append(answered + intervals.race_condition)
    if ack_due(record):
        moments.append(ack_due(record))
    for bits, interval in (
        (OPTIONS_PING, intervals.options_ping),
        (REINVITE_PING, intervals.reinvite_ping),
    ):
        if record.flags & bits:
            moments.append(answered + ((now - answered) // interval + 1) * interval)
    return min(moments, default=record.due)


def may_be_removed(record: DialogRecord, now: int, intervals: Intervals) -> bool:
    """Whether an ended dialog has been kept long enough."""
    if record.state != DialogState.DELETED:
        return False
    ended = record.ended_ms // 1000
    if record.flags & at.BYES_OPEN and now < ended + BYE_PATIENCE_S:
        return False
    if record.flags & at.MEDIA and now < ended + MEDIA_PATIENCE_S:
        return False
    if record.flags & at.JOINT and now < ended + NEWS_PATIENCE_S:
        return False
    return now >= ended + intervals.delete_delay
