"""Session timers of calls between whose sides we stand: what each side is told (RFC 4028).

Towards either side we are the other end of its session. Who wants a timer gets one; who has none is
asked for nothing. Whoever the sides leave it to refreshes the session: they by whatever they send,
we by requests of our own (dialog/session_timers.py says when).
"""

from __future__ import annotations

from typing import Any, Final

from proxy.dialog.bridge import End, joint_in, later_field
from proxy.dialog.bridged import bridged_dialog
from proxy.dialog.deadlines import next_due
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, TIMED
from proxy.dialog.nat import sender_reached_at
from proxy.dialog.route_set import target_of
from proxy.dialog.session_timers import SessionTimer, timer_from, timers_in, timers_of, timers_text
from proxy.dialog.topology_hiding import Hidden, is_between
from proxy.errors import Refused
from proxy.features.topology_hiding.external_headers import Changes, lines_of
from proxy.limits.bounds import DIALOG_SDP_BYTES
from proxy.shm.words import get_u32
from proxy.sip.header_ids import (
    ALLOW,
    MIN_SE,
    P_ASSERTED_IDENTITY,
    REMOTE_PARTY_ID,
    REQUIRE,
    SESSION_EXPIRES,
    SUPPORTED,
)
from proxy.sip.headers import parse_expires, split_commas
from proxy.sip.message import Message

Relay = Any  # whose module imports ours
LEAST_S: Final = 90  # §5
OPTION: Final = b"timer"
REFRESHING: Final = ("INVITE", "UPDATE")


def wanted(message: Message, by_us: bytes) -> SessionTimer | None:
    """The timer that a side wants; `by_us` is what its `refresher` says if that is for us to do."""
    seconds, _, params = (message.header(SESSION_EXPIRES) or b"").partition(b";")
    if not seconds.strip().isdigit():
        return None
    refresher = params.lower().replace(b" ", b"").partition(b"refresher=")[2][:3]
    options = [value.lower() for value in message.values(SUPPORTED)]
    knows = not message.is_request or OPTION in options
    way = b"UPDATE" if b"UPDATE" in message.values(ALLOW) else b"INVITE"
    least = 0 if message.is_request else LEAST_S  # a request is refused for less; no answer can be
    interval = max(parse_expires(seconds.strip()), least)
    return SessionTimer(interval, 0, way if refresher == by_us or not knows else b"")


def without_timer(message: Message) -> Changes:
    """What the other side has said of its own session goes."""
    changes: Changes = {}
    for header in (SESSION_EXPIRES, MIN_SE):
        changes |= dict.fromkeys(lines_of(message, header))
    for header in (SUPPORTED, REQUIRE):
        for index in lines_of(message, header):
            rest = [one for one in split_commas(message.value(index)) if one.lower() != OPTION]
            changes[index] = b", ".join(rest) or None
    return changes


# -- requests -------------------------------------------------------------------------------------


def request_timed(
    request: Message, dialog: Dialog | None, there: Hidden, to_callee: bool
) -> tuple[Changes, bytes]:
    """What a request that refreshes a session says of that of its receiver."""
    if not there.has_timers:  # nobody would refresh it
        return without_timer(request), b""
    timers = {} if dialog is None else timers_in(later_field(dialog.payload, b"timers"))
    timer = timers.get(not to_callee)
    session = b"" if timer is None else timer.line(b"uac", b"uas")
    return without_timer(request), b"Supported: timer\r\n" + session


def own_lines(record: DialogRecord, to_caller: bool) -> bytes:
    """What a re-INVITE of our own says, for one without a word of it ends the timer (§7.2)."""
    timer = timers_of(record).get(to_caller)
    return b"" if timer is None else b"Supported: timer\r\n" + timer.line(b"uac", b"uas")


def check_interval(request: Message) -> None:
    """Refused for a session that would have to be refreshed all the time (§9)."""
    timer = wanted(request, b"uas")
    if timer is not None and timer.seconds < LEAST_S:
        raise Refused("Session Interval Too Small", 422, b"Min-SE: %d\r\n" % LEAST_S)


def refresh_answered(relay: Relay, dialog: Dialog) -> None:
    """Answer an UPDATE that does nothing but refresh its sender's session: Refused has the answer.

    The other side need not know the method, and has a session of its own.
    """
    request, timer = relay.message, wanted(relay.message, b"uas")
    names_somebody = request.has(P_ASSERTED_IDENTITY) or request.has(REMOTE_PARTY_ID)
    if timer is None or request.body or names_somebody:
        return
    check_interval(request)
    contact = target_of(request)
    dialog.requested(request)
    dialog.refreshed(contact, sender_reached_at(contact, request, relay.source), b"", b"")
    note(relay.worker, dialog, {dialog.from_caller: timer})
    raise Refused("OK", 200, granted(timer))


# -- answers --------------------------------------------------------------------------------------


def granted(timer: SessionTimer) -> bytes:
    """What a 2xx says to who has asked for a timer."""
    return timer.line(b"uas", b"uac") + (b"" if timer.method else b"Require: timer\r\n")


def answer_timed(
    worker: Any, dialog: Dialog | None, answer: Message, asked: bytes, by_caller: bool
) -> tuple[Changes, bytes]:
    """What a 2xx says to who has asked; `asked` is what our Via has brought back of that."""
    asking, answering = timer_from(asked) if asked else None, wanted(answer, b"uac")
    joint = None if dialog is None else joint_in(dialog.payload)
    if dialog is not None and joint is None:
        note(worker, dialog, {by_caller: asking, not by_caller: answering})
    elif dialog is not None and joint is not None:
        has_asked = bool(joint.is_caller) != dialog.from_caller
        here, there = (asking, answering) if has_asked else (answering, asking)
        note_own(worker, dialog, here)
        note_own(worker, bridged_dialog(worker.dialogs, dialog), there)
    return without_timer(answer), b"" if asking is None else granted(asking)


def own_answered(worker: Any, dialog: Dialog, to_caller: bool, answer: Message) -> None:
    """The 2xx to a re-INVITE of our own: a session counts from here, whoever refreshes it."""
    timer, said = timers_of(dialog.record()).get(to_caller), wanted(answer, b"uac")
    if timer is not None:
        ours = timer if said is None else timer._replace(seconds=said.seconds)
        note(worker, dialog, {to_caller: ours if timer.method else said})


def note_own(worker: Any, dialog: Dialog | None, timer: SessionTimer | None) -> None:
    """Keep the timer of who is in a call with an open end; the other side has it in its own."""
    joint = None if dialog is None else joint_in(dialog.payload)
    if dialog is not None and joint is not None and is_between(dialog.payload):
        note(worker, dialog, {not joint.is_caller: timer})


def note(worker: Any, dialog: Dialog, sides: dict[bool, SessionTimer | None]) -> None:
    """Keep the timers of who has sent a request and who has answered it; None: it wants none."""

    def edit(record: DialogRecord) -> bool:
        timers = timers_in(record.timers)
        for side, timer in sides.items():
            timers.pop(side, None)
            if timer is not None:
                timers[side] = timer._replace(since=worker.wall)
        record.timers = timers_text(timers)
        record.flags = record.flags | TIMED if timers else record.flags & ~TIMED
        if record.answered_ms:
            record.due = next_due(record, worker.wall, dialog.store.rules.intervals)
        return True

    if any(sides.values()) or get_u32(dialog.payload, AT_FLAGS) & TIMED:
        dialog.change(edit)


def note_told(dialog: Dialog, end: End, text: bytes) -> None:
    """Keep a description that a side has from us or from another call: a refresh repeats it.

    It stands where that of its other side would (§7.4).
    """
    kept = text if len(text) <= DIALOG_SDP_BYTES else b""

    def edit(record: DialogRecord) -> bool:
        leg = record.callee(end.tag)
        if leg is not None:
            (leg if end.is_caller else record.caller).sdp = kept
        return leg is not None

    if text and is_between(dialog.payload):
        dialog.change(edit)
