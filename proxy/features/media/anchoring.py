"""Media anchoring: passes each SDP of a call through its media relay (rtpengine).

`Anchoring.describe` is used both by forks and by stateless forwarding. The message is forwarded
once the relay has responded; the worker does not block meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import UDP
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, MEDIA, SEALED
from proxy.features.media.bencode import Value
from proxy.features.media.profiles import EXACT, for_callee, for_caller, wishes
from proxy.features.media.quality import Found, in_all, quality_of, with_found
from proxy.features.media.relays import Answer, MediaEngines, ignore
from proxy.features.media.session import MediaSession, parties
from proxy.limits.counters import MEDIA_FAILURES, MEDIA_ONE_WAY
from proxy.shm.words import get_u32
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import description_of, with_description

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.gateways.choice import Selection

GoOn = Callable[[Message | None], None]  # called with None if no media relay accepted the SDP
ROUNDS: Final = 3  # attempts if there is no other relay, because it may just be busy
DESCRIBING: Final = ("INVITE", "UPDATE", "PRACK", "ACK")


def is_anchored(dialog: Dialog) -> bool:
    """Return True if a call's media is anchored at a media relay."""
    return get_u32(dialog.payload, AT_FLAGS) & MEDIA != 0


class Anchoring:
    """One worker's control of the media relay sessions of its calls."""

    def __init__(self, worker: WorkerContext, engines: MediaEngines) -> None:
        self.worker = worker
        self.engines = engines
        self.ending: set[bytes] = set()  # calls with a pending `delete` command
        self.music = ""  # path of the music-on-hold file on the relay hosts
        self.silent: set[str] = set()  # relays whose playback failure has been logged

    def begin(self, dialog: Dialog, session: MediaSession) -> bool:
        """Mark a new call as anchored and store its media session; return False on failure."""
        return dialog.change(partial(write, session=session, flag=MEDIA))

    def open(self, dialog: Dialog) -> Dialog | None:
        """Return the current state of a dialog, or None if its record is gone."""
        tracker = self.worker.dialogs
        found = None if tracker is None else tracker.open(dialog.key)
        return found if found is not None and found.did == dialog.did else None

    def describe(
        self,
        dialog: Dialog,
        message: Message,
        go_on: GoOn,
        receiver: Address | None = None,
        branch: bytes = b"",
        is_exact: bool = False,
    ) -> bool:
        """Rewrite a message's SDP at the media relay; return False if that is not needed.

        `go_on` receives the rewritten message, possibly before this method returns. `receiver` is
        the message's destination, and `branch` the Via branch of a per-branch offer. With
        `is_exact`, the relay uses the SDP's address and does not learn another from incoming RTP.
        """
        current = self.open(dialog)
        if current is None or not is_anchored(current):
            return False
        session = session_of(current)
        text = description_of(message)
        if not text:
            return self.pass_silent(current, session, message)
        known = session.known(message, text)
        if known:
            go_on(with_description(message, known))
        else:
            what = (message, text, go_on, receiver, branch, is_exact)
            Telling(self, current, *what).begin(session)
        return True

    def pass_silent(self, dialog: Dialog, session: MediaSession, message: Message) -> bool:
        """Update the offer/answer state for a message without SDP; always return False.

        Such an INVITE requests an offer, and such a 2xx selects which early answer applies.
        """
        by, to = parties(message)
        if message.is_request:
            if message.method == "INVITE" and session.offerer:
                session.offerer = b""
                keep(dialog, session)
        elif message.method == "INVITE" and 200 <= message.status < 300:
            side = session.sides.get(by)
            if side is not None and session.offerer == to and session.answerer != by:
                name = name_at_engine(dialog, session.number)
                self.engines.ask(session.engine, answer_of(name, to, by, side.received), ignore)
                session.answerer = by
                keep(dialog, session)
        return False

    def refused(self, dialog: Dialog, message: Message) -> None:
        """Roll the media relay back after an in-dialog offer was rejected.

        rtpengine has no rollback command, so the previous offer and answer are replayed, unless the
        offer went to a new relay session.
        """
        current = self.open(dialog)
        # the same in the request and in its failure response
        by, to = message.from_tag, message.to_tag
        session = MediaSession() if current is None else session_of(current)
        if current is None or session.offerer != by or not session.before or not session.has(to):
            return
        before, session.before, session.answerer = session.before, b"", to
        session.sides[by].received = before
        name = name_at_engine(current, session.number)
        if session.former:
            self.engines.owed.append((session.engine, name))
            session.return_home()
        else:
            answer = answer_of(name, by, to, session.sides[to].received)
            ask = partial(self.engines.ask, session.engine, answer, ignore)
            self.engines.ask(session.engine, offer_of(name, by, to, before), lambda _: ask())
        keep(current, session)

    def leave(self, dialog: Dialog, engine: str, name: bytes) -> None:
        """Delete a call's session on its previous media relay after the call has moved."""
        done = partial(self.left, dialog, engine, name)
        if self.engines.is_down(engine):
            done(None)
        else:
            self.engines.release(engine, name, done, caller_of(dialog))

    def left(self, dialog: Dialog, engine: str, name: bytes, answer: Answer | None) -> None:
        """Store a previous relay's call statistics; without a response, retry the delete later."""
        current = self.open(dialog)
        if answer is None:
            self.engines.owed.append((engine, name))
        elif current is not None:
            current.change(partial(hear, found=quality_of(answer, caller_of(current))))

    def release(self, dialog: Dialog) -> None:
        """Delete an ended call's media relay sessions; this is idempotent."""
        session = session_of(dialog)
        name = name_at_engine(dialog, session.number)
        if not session.engine:
            self.released(dialog, name, {})
        elif name not in self.ending and not self.engines.is_down(session.engine):
            self.ending.add(name)
            done = partial(self.released, dialog, name)
            self.engines.release(session.engine, name, done, caller_of(dialog))
            if session.former:
                session.return_home()
                self.leave(dialog, session.engine, name_at_engine(dialog, session.number))

    def released(self, dialog: Dialog, name: bytes, answer: Answer | None) -> None:
        """Store the call quality from a `delete` response; without one, it is retried later."""
        self.ending.discard(name)
        current = self.open(dialog)
        if current is None or answer is None or current.is_live:
            return
        record = current.record()
        found = in_all(record.heard, quality_of(answer, caller_of(current)))
        silent = [side for side, heard in found.items() if not heard["packets"]]
        if silent and record.answered_ms:
            self.worker.counters.add(MEDIA_ONE_WAY, 1)
            found["silent"] = sorted(silent)
        recording = session_of(current).recording
        if recording:
            found["recording"] = recording
        current.change(partial(let_go, found=found))


class Telling:
    """One SDP offer or answer being sent to a media relay, with failover to other relays."""

    def __init__(
        self,
        anchoring: Anchoring,
        dialog: Dialog,
        message: Message,
        text: bytes,
        go_on: GoOn,
        receiver: Address | None,
        branch: bytes,
        is_exact: bool,
    ) -> None:
        self.anchoring = anchoring
        self.dialog = dialog
        self.message = message
        self.text = text
        self.go_on = go_on
        self.receiver = receiver
        self.branch = branch
        self.is_exact = is_exact
        self.engine = ""  # the relay being queried
        self.rounds = 0  # commands sent so far
        self.choice: Selection | None = None  # relays left to fail over to
        self.changes = False  # True for a new offer in an established session

    def begin(self, session: MediaSession) -> None:
        """Send the SDP to the call's media relay, selecting one if it has none or it is down."""
        engines = self.anchoring.engines
        self.engine = session.engine
        self.changes = session.has(*parties(self.message)) and not session.answers(self.message)
        if self.changes or not session.engine:
            name = name_at_engine(self.dialog, session.number)
            self.choice = engines.choice(name, session.engines)
        if not session.engine and not self.choose(session):
            self.fail()
            return
        if self.changes and engines.is_down(session.engine):
            self.choose(session)
        elif self.changes and session.would_lose_keys(self.message, self.text):
            self.bring_to(session.engine, session)
        self.ask(session)

    def choose(self, session: MediaSession) -> bool:
        """Assign the call to the next media relay; return False if none is left."""
        if session.engine != self.engine:
            return True  # another branch has already failed over
        wall_ms = self.anchoring.worker.wall_ms
        engine = self.choice and self.choice.next(wall_ms)
        if self.choice and engine and engine.name == session.engine:
            engine = self.choice.next(wall_ms)
        if not engine:
            return False
        self.bring_to(engine.name, session)
        return True

    def bring_to(self, engine: str, session: MediaSession) -> None:
        """Store the chosen relay before using it, so that another worker can release it."""
        if self.changes:
            session.move(engine, self.anchoring.worker.wall_ms)
        else:
            session.engine = engine
        keep(self.dialog, session)

    def ask(self, session: MediaSession) -> None:
        """Send the offer or answer command to the session's media relay."""
        self.engine = session.engine
        self.rounds += 1
        self.anchoring.engines.ask(self.engine, self.command(session), self.answered)

    def command(self, session: MediaSession) -> dict[str, Value]:
        """Build the ng command. An offer has all options, because the relay may have restarted."""
        by, to = parties(self.message)
        caller = caller_of(self.dialog)
        name = name_at_engine(self.dialog, session.number)
        profile = session.caller if to == caller else session.callee
        transport = self.receiver.transport if self.receiver else UDP
        asked = wishes(profile, transport, self.text) | (EXACT if self.is_exact else {})
        if session.answers(self.message):
            asked = asked | answer_of(name, to, by, self.text)
            if self.message.branch in session.branches.split():
                asked["via-branch"] = self.message.branch
            return asked
        asked = asked | offer_of(name, by, to, self.text)
        family = session.family_of(to, self.receiver)
        if family:
            asked["address-family"] = family
        if self.branch:
            asked["via-branch"] = self.branch
        if session.networks:
            networks = session.networks.split()
            asked["direction"] = networks if by == caller else networks[::-1]
        if session.codecs and to != caller:
            asked |= for_callee(session.codecs)
        elif session.codecs and session.has(to):
            asked |= for_caller(session.codecs, session.sides[to].received)
        if session.records:
            asked["record-call"] = session.records
        return asked

    def answered(self, answer: Answer | None) -> None:
        """Handle the media relay's response or timeout: deliver the SDP, retry or fail."""
        current = self.anchoring.open(self.dialog)
        sent = None if answer is None else answer.get(b"sdp")
        if current is not None:
            self.dialog = current
            session = session_of(current)
            if answer is not None and sent:
                self.keep(session, answer, sent)
            elif self.asks_on(session, answer):
                return
        if sent:
            self.go_on(with_description(self.message, sent))
        else:
            self.fail()

    def asks_on(self, session: MediaSession, answer: Answer | None) -> bool:
        """Try the next relay, or the unresponsive one again; return False to give up."""
        engines = self.anchoring.engines
        asked = (self.engine, name_at_engine(self.dialog, session.number))
        is_home = self.changes and not session.former  # that relay keeps the session either way
        if self.choose(session):
            if answer is None and not is_home:
                engines.owed.append(asked)
        elif answer is not None or self.rounds >= ROUNDS:
            if self.changes and not is_home:
                engines.owed.append(asked)
                session.return_home()
                keep(self.dialog, session)
            return False
        self.ask(session)
        return True

    def keep(self, session: MediaSession, answer: Answer, sent: bytes) -> None:
        """Store the rewritten SDP in the session, and release a replaced relay session."""
        session.note(self.message, self.text, sent)
        if self.branch:
            session.branches += b" " + self.branch
        for each in answer.get(b"recordings", ()):
            name = each.decode("utf-8", "replace")
            if name not in session.recording.split():
                session.recording = f"{session.recording} {name}".strip()
        former = session.former if session.answerer else ""
        if former:
            session.former = ""
        keep(self.dialog, session)
        if former:
            engine, _, number = former.partition(" ")
            self.anchoring.leave(self.dialog, engine, name_at_engine(self.dialog, number))

    def fail(self) -> None:
        """Report that no media relay accepted the SDP."""
        self.anchoring.worker.counters.add(MEDIA_FAILURES, 1)
        self.go_on(None)


# -- ng commands ----------------------------------------------------------------------------------


def name_at_engine(dialog: Dialog, number: str) -> bytes:
    """Return a call's ID at the media relay; unique even for a reused Call-ID or a move back."""
    name = dialog.call_id + b"/" + dialog.did
    return name + b"/" + number.encode() if number else name


def offer_of(name: bytes, by: bytes, to: bytes, text: bytes) -> dict[str, Value]:
    """Build the `offer` command from tag `by` to tag `to`, which may still be empty."""
    said = described("offer", name, by, text)
    return {**said, "to-tag": to} if to else said


def answer_of(name: bytes, offerer: bytes, by: bytes, text: bytes) -> dict[str, Value]:
    """Build the `answer` command for the party `by`, which answers `offerer`."""
    return {**described("answer", name, offerer, text), "to-tag": by}


def described(command: str, name: bytes, offerer: bytes, text: bytes) -> dict[str, Value]:
    """Build the fields that the `offer` and `answer` commands share."""
    return {
        "command": command,
        "call-id": name,
        "from-tag": offerer,
        "sdp": text,
        "replace": ["origin", "SDP-version"],
    }


# -- state in the dialog record -------------------------------------------------------------------


def caller_of(dialog: Dialog) -> bytes:
    """Return the caller's tag from a dialog's key."""
    return dialog.key.split(b"\0", 2)[1]


def session_of(dialog: Dialog) -> MediaSession:
    """Decode the media session stored in a dialog's record."""
    return MediaSession.decode(dialog.record().media)


def keep(dialog: Dialog, session: MediaSession) -> None:
    """Store a media session in its dialog's record."""
    dialog.change(partial(write, session=session, flag=0))


def write(record: DialogRecord, session: MediaSession, flag: int) -> bool:
    """Write a media session into a dialog record and set `flag`."""
    record.media = session.encode()
    record.flags |= flag
    return True


def hear(record: DialogRecord, found: Found) -> bool:
    """Add a media relay's call quality statistics to the record of a live call."""
    if not found or record.flags & SEALED:
        return False
    record.heard = with_found(record.heard, in_all(record.heard, found))
    return True


def let_go(record: DialogRecord, found: Found) -> bool:
    """Clear a record's media session and store the final call quality `found`."""
    record.media, record.heard = b"", with_found(record.heard, found)
    record.flags &= ~MEDIA
    return True
