"""Session timers (RFC 4028) for calls in B2BUA mode, where each leg may have its own.

For each leg the record stores the session interval, the time of the last refresh, and the method
with which this server refreshes. An empty method means that the remote party is the refresher and
is considered gone if it fails to refresh.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.dialog.bridge import is_there
from proxy.dialog.decoded import DialogRecord
from proxy.shm.named_values import listed, pairs

SIDES: Final = {b"caller": True, b"callee": False}
GRACE_S: Final = 32  # an unrefreshed session is ended this long before it expires (§10)


class SessionTimer(NamedTuple):
    """Session timer of one leg: interval, time of the last refresh and our refresh method."""

    seconds: int
    since: int = 0
    method: bytes = b""

    @property
    def due(self) -> int:
        """The time at which this server must refresh the session or end the call."""
        if self.method:
            return self.since + self.seconds // 2
        return self.since + self.seconds - min(GRACE_S, self.seconds // 3)

    def line(self, ours: bytes, theirs: bytes) -> bytes:
        """Return the Session-Expires header line.

        Its `refresher` parameter is `ours` if this server refreshes, otherwise `theirs`.
        """
        who = ours if self.method else theirs
        return b"Session-Expires: %d;refresher=%b\r\n" % (self.seconds, who)

    def encode(self) -> bytes:
        """Serialize the timer for the dialog record."""
        return b"%d %d %b" % self


Timers = dict[bool, SessionTimer]  # key: True for the caller's leg


def timer_from(text: bytes) -> SessionTimer:
    """Parse a session timer serialized by `SessionTimer.encode`."""
    seconds, since, method = text.split(b" ")
    return SessionTimer(int(seconds), int(since), method)


def timers_in(text: bytes) -> Timers:
    """Parse the session timers of both legs from a dialog record's field."""
    return {SIDES[side]: timer_from(value) for side, value in pairs(text)}


def timers_text(timers: Timers) -> bytes:
    """Serialize the session timers of both legs for a dialog record."""
    return listed([(side, timers[own].encode()) for side, own in SIDES.items() if own in timers])


def timers_of(record: DialogRecord) -> Timers:
    """Return the session timers of the parties that are still in the call."""
    timers = timers_in(record.timers) if record.timers else {}
    return {side: timer for side, timer in timers.items() if is_there(record, side)}


def note_refresh(record: DialogRecord, to_caller: bool, now: int, soon: int = 0) -> bool:
    """Record that this server refreshes one leg's session; return False if it has no timer.

    If `soon` is set, schedule the next refresh that many seconds from now instead, to retry after
    glare.
    """
    timers = timers_in(record.timers)
    timer = timers.get(to_caller)
    if timer is None:
        return False
    since = now + soon - timer.seconds // 2 if soon else now
    timers[to_caller] = timer._replace(since=since)
    record.timers = timers_text(timers)
    return True
