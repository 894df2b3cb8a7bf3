"""Replication link to one peer: the progress of the change stream in each direction.

The receiving direction is a state machine with these states:

    DOWN         the peer is unreachable
    GREETING     HELLO was sent; the peer's changes are not accepted yet
    CATCHING_UP  changes are accepted, but older ones may be missing: a snapshot is needed
    FOLLOWING    all changes that the peer has ever sent are here
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from proxy.cluster.settings import Pace

NOT_WAITING = -1
REFUSED_MS = 60_000  # minimum interval between log messages about one rejected peer
MUTE = 8  # consecutive unanswered requests (a few seconds) that make a peer unresponsive


class LinkState(IntEnum):
    """State of receiving a peer's change stream."""

    DOWN = 0
    GREETING = 1
    CATCHING_UP = 2
    FOLLOWING = 3


class LinkEvent(IntEnum):
    """Events that drive the `LinkState` machine."""

    UP = 0  # the peer became reachable
    LOST = 1  # the peer became unreachable
    REBORN = 2  # the peer has restarted and has a new epoch
    RESUMED = 3  # the peer resumes from our position
    FRESH = 4  # it cannot resume: new changes follow, older ones need a snapshot
    MISSED = 5  # the peer skipped changes, or one could not be applied here
    COMPARED = 6  # a complete snapshot arrived and no change was missed meanwhile


_D, _G, _C, _F = LinkState
# fmt: off
#                 UP  LOST REBORN RESUMED FRESH MISSED COMPARED
TABLE = {
    _D:          (_G, _D,  _D,    _D,     _D,   _D,    _D),
    _G:          (_G, _D,  _G,    _F,     _C,   _G,    _G),
    _C:          (_C, _D,  _G,    _C,     _C,   _C,    _F),
    _F:          (_F, _D,  _G,    _F,     _C,   _C,    _F),
}
# fmt: on


class Following:
    """Receive side of a link: this node's state and position in a peer's change stream."""

    def __init__(self) -> None:
        self.state = LinkState.DOWN
        self.epoch = 0  # the peer's latest known epoch
        self.position = 0
        self.complete = False  # True if resuming from `position` would miss nothing
        self.greeting = 0  # ID of the last HELLO sent
        self.ask_at = 0  # when to resend HELLO; 0 means that a new one is due
        self.compare_at = 0
        self.has_missed = False  # a change was missed since the last snapshot request
        self.quarantine = 0  # version that was too far ahead of the local clock, or 0

    def handle(self, event: LinkEvent) -> LinkState:
        """Apply an event to the state machine and return the new state."""
        self.state = TABLE[self.state][event]
        self.has_missed |= event == LinkEvent.MISSED
        if self.state == LinkState.FOLLOWING:
            self.complete = True
        elif event in (LinkEvent.REBORN, LinkEvent.FRESH, LinkEvent.MISSED):
            self.complete = False
        return self.state

    @property
    def takes_changes(self) -> bool:
        """True if the peer's changes are accepted in the current state."""
        return self.state >= LinkState.CATCHING_UP

    def judge(self, after: int, upto: int) -> int:
        """Classify the batch (after, upto]: return 1 if it is next, 0 if duplicate, -1 on a gap."""
        if after > self.position or after > upto:
            return -1
        return 1 if upto > self.position else 0


class Sending:
    """Send side of a link: the peer's acknowledged position and the frames in flight."""

    def __init__(self, pace: Pace, window: int) -> None:
        self.pace = pace
        self.window = window
        self.started = False
        self.sent = 0
        self.acked = 0
        self.whole = False  # the peer has confirmed that it lacks no older changes
        self.progress_at = 0
        self.waits_since = NOT_WAITING  # not reset by retransmissions
        self.rewound_at = 0
        self.wait = pace.resend
        self._ends: deque[int] = deque()  # end positions of the frames in flight

    def begin(self, position: int, now: int) -> None:
        """Start sending changes from `position`."""
        self.started = True
        self.sent = self.acked = position
        self.whole = False
        self.waits_since = NOT_WAITING
        self.progress_at = now
        self.wait = self.pace.resend
        self._ends.clear()

    def stop(self) -> None:
        """Stop sending changes, for example because the peer is unreachable."""
        self.started = False
        self.whole = False
        self.waits_since = NOT_WAITING
        self._ends.clear()

    def may_send(self, head: int) -> bool:
        """Return True if there are unsent changes and the send window has room."""
        return self.started and self.sent < head and len(self._ends) < self.window

    @property
    def under_way(self) -> int:
        """The number of unacknowledged frames."""
        return len(self._ends)

    def note_sent(self, upto: int, now: int) -> None:
        """Record that a frame ending at position `upto` was sent."""
        if not self._ends:
            self.progress_at = now
        if self.waits_since == NOT_WAITING:
            self.waits_since = now
        self._ends.append(upto)
        self.sent = upto

    def acknowledge(self, position: int, credit: int, whole: bool, now: int) -> None:
        """Record that the peer has committed all changes up to `position`."""
        self.window = credit
        if position >= self.acked:  # otherwise the peer does not yet know that changes were skipped
            self.whole = whole
        if position <= self.acked:
            return
        self.acked = position
        self.sent = max(self.sent, position)
        self.progress_at = now
        self.wait = self.pace.resend
        while self._ends and self._ends[0] <= position:
            self._ends.popleft()
        self.waits_since = now if self._ends else NOT_WAITING

    def waits_ms(self, now: int) -> int:
        """Return how long an acknowledgement has been outstanding, or 0 if none is."""
        return 0 if self.waits_since == NOT_WAITING else max(0, now - self.waits_since)

    def rewind(self, position: int, now: int) -> bool:
        """Move the send position back to retransmit from `position`.

        Return False and do nothing if the same rewind happened very recently.
        """
        if self._ends and position == self.acked and now - self.rewound_at < self.pace.resend // 4:
            return False
        if position >= self.sent:
            self.waits_since = NOT_WAITING
        self.sent = self.acked = position
        self.rewound_at = self.progress_at = now
        self._ends.clear()
        return True

    def overdue(self, now: int) -> bool:
        """Return True if the retransmission timeout has expired, and then double the timeout."""
        if not self._ends or now - self.progress_at < self.wait:
            return False
        self.wait = min(2 * self.wait, self.pace.resend_most)
        return True


class Link:
    """Replication state for one peer, in both directions."""

    def __init__(self, peer: int, pace: Pace, window: int) -> None:
        self.peer = peer
        self.following = Following()
        self.sending = Sending(pace, window)
        self.next_hop = 0
        self.waits_since = 0  # start of the wait for the peer's HELLO
        self.owes_ack = False
        self.gap = False  # the pending ACK requests a retransmission
        self.refused_at = -REFUSED_MS  # when the rejection of its HELLO was last logged
        self.knows_dids = True  # supports dialog IDs in OpenSIPS' format; version 0.1.0 does not
        # takes part in gateway quotas; None until its HELLO arrives
        self.has_places: bool | None = None
        # optional tables that it supports and older versions may not
        self.later: tuple[int, ...] | None = None
        self.trouble = ""  # a sentence that explains why replication is stalled
        self.verified_at = -1  # when its digests last matched the local ones
        self.unanswered = 0  # requests sent since its last frame

    @property
    def is_mute(self) -> bool:
        """True if the peer is reachable but ignores requests; it may have removed this node."""
        return self.unanswered >= MUTE

    @property
    def is_calm(self) -> bool:
        """True if the link needs no work until a frame arrives or the route changes."""
        if not self.next_hop:
            return self.following.state == LinkState.DOWN
        is_following = self.following.state == LinkState.FOLLOWING and not self.following.quarantine
        return is_following and self.sending.whole and not self.sending.under_way
