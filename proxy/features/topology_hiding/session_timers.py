"""Session timers (RFC 4028) in B2BUA mode, negotiated separately on each leg.

A party that asks for a timer gets one; none is imposed on a party without. The negotiated refresher
refreshes the session: a party with any re-INVITE or UPDATE, the server with its own requests.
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

Relay = Any  # avoids a circular import
LEAST_S: Final = 90  # §5
OPTION: Final = b"timer"
REFRESHING: Final = ("INVITE", "UPDATE")


def wanted(message: Message, by_us: bytes) -> SessionTimer | None:
    """Parse a message's Session-Expires, or return None.

    `by_us` is the `refresher` value that makes this server the refresher.
    """
    seconds, _, params = (message.header(SESSION_EXPIRES) or b"").partition(b";")
    if not seconds.strip().isdigit():
        return None
    refresher = params.lower().replace(b" ", b"").partition(b"refresher=")[2][:3]
    options = [value.lower() for value in message.values(SUPPORTED)]
    knows = not message.is_request or OPTION in options
    way = b"UPDATE" if b"UPDATE" in message.values(ALLOW) else b"INVITE"
    # a shorter request gets 422; a response cannot be rejected
    least = 0 if message.is_request else LEAST_S
    interval = max(parse_expires(seconds.strip()), least)
    return SessionTimer(interval, 0, way if refresher == by_us or not knows else b"")


def without_timer(message: Message) -> Changes:
    """Return the changes that remove all session timer headers and option tags."""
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
    """Return the changes and new lines that give a refresh its receiver's session timer."""
    if not there.has_timers:  # that leg has no refresher
        return without_timer(request), b""
    timers = {} if dialog is None else timers_in(later_field(dialog.payload, b"timers"))
    timer = timers.get(not to_callee)
    session = b"" if timer is None else timer.line(b"uac", b"uas")
    return without_timer(request), b"Supported: timer\r\n" + session


def own_lines(record: DialogRecord, to_caller: bool) -> bytes:
    """Return the timer headers for a server re-INVITE; without them the timer ends (§7.2)."""
    timer = timers_of(record).get(to_caller)
    return b"" if timer is None else b"Supported: timer\r\n" + timer.line(b"uac", b"uas")


def check_interval(request: Message) -> None:
    """Raise Refused with 422 if Session-Expires is below the minimum (§9)."""
    timer = wanted(request, b"uas")
    if timer is not None and timer.seconds < LEAST_S:
        raise Refused("Session Interval Too Small", 422, b"Min-SE: %d\r\n" % LEAST_S)


def refresh_answered(relay: Relay, dialog: Dialog) -> None:
    """Reply locally (raise Refused with 200) to an UPDATE that only refreshes the session.

    The other party may not support UPDATE, and has its own session timer.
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


# -- responses ------------------------------------------------------------------------------------


def granted(timer: SessionTimer) -> bytes:
    """Return the session timer header lines for a 2xx to the party that asked for a timer."""
    return timer.line(b"uas", b"uac") + (b"" if timer.method else b"Require: timer\r\n")


def answer_timed(
    worker: Any, dialog: Dialog | None, answer: Message, asked: bytes, by_caller: bool
) -> tuple[Changes, bytes]:
    """Store both legs' timers from a 2xx, and return its header changes and new lines.

    `asked` is the requested timer, as carried in our Via.
    """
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
    """Restart a leg's session timer on the 2xx to a server-generated re-INVITE."""
    timer, said = timers_of(dialog.record()).get(to_caller), wanted(answer, b"uac")
    if timer is not None:
        ours = timer if said is None else timer._replace(seconds=said.seconds)
        note(worker, dialog, {to_caller: ours if timer.method else said})


def note_own(worker: Any, dialog: Dialog | None, timer: SessionTimer | None) -> None:
    """Store the session timer of a bridged leg's party; the other leg stores its own."""
    joint = None if dialog is None else joint_in(dialog.payload)
    if dialog is not None and joint is not None and is_between(dialog.payload):
        note(worker, dialog, {not joint.is_caller: timer})


def note(worker: Any, dialog: Dialog, sides: dict[bool, SessionTimer | None]) -> None:
    """Store session timers in the dialog, keyed by "is caller"; None removes a timer."""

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
    """Store the SDP last sent to a bridged party, which a session refresh repeats (§7.4).

    It is stored in the opposite party's SDP field.
    """
    kept = text if len(text) <= DIALOG_SDP_BYTES else b""

    def edit(record: DialogRecord) -> bool:
        leg = record.callee(end.tag)
        if leg is not None:
            (leg if end.is_caller else record.caller).sdp = kept
        return leg is not None

    if text and is_between(dialog.payload):
        dialog.change(edit)
