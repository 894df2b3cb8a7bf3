"""Session timers (RFC 4028) of a call between whose sides we stand: each side has its own, or none.

What the record keeps of each is how long its session lasts without a refresh, when the last one
was, and by which method we refresh it; none: the side does that, and has gone if it does not.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.dialog.bridge import is_there
from proxy.dialog.decoded import DialogRecord
from proxy.shm.named_values import listed, pairs

SIDES: Final = {b"caller": True, b"callee": False}
GRACE_S: Final = 32  # so long before its end a session that nobody has refreshed is over (§10)


class SessionTimer(NamedTuple):
    """The session of one side."""

    seconds: int
    since: int = 0
    method: bytes = b""

    @property
    def due(self) -> int:
        """When we have to refresh it, or to end the call."""
        if self.method:
            return self.since + self.seconds // 2
        return self.since + self.seconds - min(GRACE_S, self.seconds // 3)

    def line(self, ours: bytes, theirs: bytes) -> bytes:
        """Session-Expires; `ours` and `theirs` are what `refresher` says if we do it, or they."""
        who = ours if self.method else theirs
        return b"Session-Expires: %d;refresher=%b\r\n" % (self.seconds, who)

    def encode(self) -> bytes:
        """It as the record keeps it."""
        return b"%d %d %b" % self


Timers = dict[bool, SessionTimer]  # by whether it is the caller's


def timer_from(text: bytes) -> SessionTimer:
    """The opposite of `encode`."""
    seconds, since, method = text.split(b" ")
    return SessionTimer(int(seconds), int(since), method)


def timers_in(text: bytes) -> Timers:
    """What a record says of the sides."""
    return {SIDES[side]: timer_from(value) for side, value in pairs(text)}


def timers_text(timers: Timers) -> bytes:
    """The opposite."""
    return listed([(side, timers[own].encode()) for side, own in SIDES.items() if own in timers])


def timers_of(record: DialogRecord) -> Timers:
    """The timers of who is still there."""
    timers = timers_in(record.timers) if record.timers else {}
    return {side: timer for side, timer in timers.items() if is_there(record, side)}


def note_refresh(record: DialogRecord, to_caller: bool, now: int, soon: int = 0) -> bool:
    """A side gets a refresh of ours; or the next one so soon, for this has crossed something."""
    timers = timers_in(record.timers)
    timer = timers.get(to_caller)
    if timer is None:
        return False
    since = now + soon - timer.seconds // 2 if soon else now
    timers[to_caller] = timer._replace(since=since)
    record.timers = timers_text(timers)
    return True
