"""Session timers (RFC 4028) for calls in B2BUA mode, where each leg may have its own.

For each leg the record stores the session interval, the time of the last refresh, and the method
with which this server refreshes. An empty method means that the remote party is the refresher and
is considered gone if it fails to refresh.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.dialog.view import DialogView, Party
from proxy.shm.named_values import decode_pairs, encode_pairs

_IS_CALLER_BY_PARTY_NAME: Final = {b"caller": True, b"callee": False}
# an unrefreshed session is ended this long before it expires (§10)
_BYE_BEFORE_EXPIRY_S: Final = 32


class SessionTimer(NamedTuple):
    """The session timer (RFC 4028) of one call leg: its interval and the time of its last refresh.
    `refresh_method` is the method with which this server refreshes, or empty if the party does.
    """

    interval_s: int
    refreshed_at: int = 0
    refresh_method: bytes = b""

    @property
    def refresh_or_bye_due_at(self) -> int:
        """The time at which this server must refresh the session or end the call."""
        if self.refresh_method:
            return self.refreshed_at + self.interval_s // 2
        return self.refreshed_at + self.interval_s - min(_BYE_BEFORE_EXPIRY_S, self.interval_s // 3)

    def session_expires_line(self, our_role: bytes, remote_role: bytes) -> bytes:
        """Return the Session-Expires header line for this timer.

        `our_role` and `remote_role` are `uac` and `uas`, in either order: the roles of this server
        and of the remote party in the transaction. The `refresher` parameter gets the role of the
        side that refreshes.
        """
        refresher = our_role if self.refresh_method else remote_role
        return b"Session-Expires: %d;refresher=%b\r\n" % (self.interval_s, refresher)

    def encode(self) -> bytes:
        """Serialize the timer for the dialog record."""
        return b"%d %d %b" % self


SessionTimersByLeg = dict[bool, SessionTimer]  # key: True for the caller's leg


def decode_session_timer(text: bytes) -> SessionTimer:
    """Parse a session timer serialized by `SessionTimer.encode`."""
    seconds, refreshed_at, method = text.split(b" ")
    return SessionTimer(int(seconds), int(refreshed_at), method)


def decode_session_timers(text: bytes) -> SessionTimersByLeg:
    """Parse the session timers of both legs from a dialog record's field."""
    return {_IS_CALLER_BY_PARTY_NAME[party]: decode_session_timer(value) for party, value in decode_pairs(text)}


def encode_session_timers(timers: SessionTimersByLeg) -> bytes:
    """Serialize the session timers of both legs for a dialog record."""
    return encode_pairs(
        [
            (party, timers[is_caller].encode())
            for party, is_caller in _IS_CALLER_BY_PARTY_NAME.items()
            if is_caller in timers
        ]
    )


def active_session_timers(record: DialogView) -> SessionTimersByLeg:
    """Return the session timers of the parties that are still in the call."""
    if not record.session_timer_state:
        return {}
    timers, bridge = decode_session_timers(record.session_timer_state), record.bridge
    if bridge is not None:
        timers.pop(bool(bridge.has_caller_left), None)
    return timers


def session_timer_of(party: Party) -> SessionTimer | None:
    """Return the session timer between a party and this server, or None."""
    return active_session_timers(party.dialog).get(party.is_caller)


def restart_session_timer(party: Party, now: int, retry_after_s: int = 0) -> bool:
    """Restart a party's session timer when this server sends a refresh. Return False if it has none.

    To retry after glare, pass `retry_after_s`. The next refresh is then due in that many seconds.
    """
    timers = decode_session_timers(party.dialog.session_timer_state)
    timer = timers.get(party.is_caller)
    if timer is None:
        return False
    refreshed_at = now + retry_after_s - timer.interval_s // 2 if retry_after_s else now
    timers[party.is_caller] = timer._replace(refreshed_at=refreshed_at)
    party.dialog.session_timer_state = encode_session_timers(timers)
    return True
