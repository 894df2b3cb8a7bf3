"""Internal retransmission of stream requests to a worker until it responds (R17).

Over UDP, a request survives a worker crash because the phone retransmits it. Phones do not
retransmit over a stream, so the streams process does it at the same intervals (RFC 3261 §17.1.2.2).
To a worker this looks like an ordinary retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import cython

from proxy.streams.header_scan import Head
from proxy.transaction.timers import Timed, Timers

if not cython.compiled:
    from proxy.sip.grammar import same_bytes, word_at

FIRST_S: Final = 0.5
LONGEST_S: Final = 4.0
LAST_S: Final = 32.0  # 64*T1: the sender has timed out by then
CANCEL: Final = ord("C")  # the `Head.kind` of a CANCEL
PLACES: Final = 4_096
SPARE: Final = 65_536  # maximum size of the pool of reusable objects
_LAST_S = LAST_S
_MASK = PLACES - 1
_ODD = 0x9E3779B97F4A7C15
_64_BITS = 0xFFFFFFFFFFFFFFFF
# Differs per process, so a sender cannot choose branches that collide in the hash table.
_SECRET = hash(b"branches") & _64_BITS


@cython.no_gc
@cython.cclass
class Held(Timed):
    """A stream request that awaits its first response.

    `way` is the connection that it arrived on, and `beside` is the next entry in its hash chain.
    """

    beside: Held | None

    def begin(self, repetition: Repetition, way: Any, head: Head, data: bytes, mark: int) -> None:
        """Initialise the object for a request; cheaper than passing arguments to `__init__`."""
        self.repetition = repetition
        self.way = way
        self.data = data
        self.branch = head.branch
        self.size = head.branch_end - head.branch
        self.kind = head.kind
        self.mark = mark
        self.interval = repetition.first_s
        self.waited = 0.0

    def fire(self, timer: int, now: float) -> None:
        """Retransmit the request when its timer fires, unless it has had a response."""
        self.repetition.repeat(self, now)


class Repetition:
    """The stream requests that await a response and are retransmitted to workers meanwhile.

    They occupy at most `most` bytes. `say` retransmits a request and returns whether its connection
    is still open. Retransmission starts after `first_s` and stops at `LAST_S`.
    """

    def __init__(
        self,
        timers: Timers,
        most: int,
        say: Callable[[Any, bytes], bool],
        first_s: float = FIRST_S,
    ) -> None:
        self.timers = timers
        self.first_s = first_s
        self.first = timers.queue(first_s)
        self.most = most
        self.say = say
        self.places: list[Held | None] = [None] * PLACES  # hash chains, keyed by branch
        self.spare: list[Held] = []
        self.count = 0
        self.cancels = 0  # while there are none, the branch alone identifies a request
        self.waiting = 0
        self.repeated = 0

    def hold(self, way: Any, head: Head, data: bytes, now: float) -> None:
        """Store a request for retransmission, unless it is a duplicate or memory is full."""
        mark = mark_of(data, head.branch, head.branch_end)
        held = self.find(head, data, mark)
        if held is not None:
            if held.way is way:
                return
            self.release(held)  # the sender has resent it on another connection
        if self.waiting + len(data) > self.most:
            return
        held = self.spare.pop() if self.spare else Held.__new__(Held)
        held.begin(self, way, head, data, mark)
        held.beside = self.places[mark & _MASK]
        self.places[mark & _MASK] = held
        self.count += 1
        self.cancels += head.kind == CANCEL
        self.waiting += len(data)
        self.first.start(now + self.first_s, held, 0)

    def answered(self, way: Any, head: Head, data: bytes) -> None:
        """Stop retransmitting the request that this response matches."""
        held = self.find(head, data, mark_of(data, head.branch, head.branch_end))
        if held is not None and held.way is way:
            self.release(held)

    def find(self, head: Head, data: bytes, mark: int) -> Held | None:
        """Return the pending request with this branch and method kind, or None.

        The kind is needed because a CANCEL has the same branch as its INVITE.
        """
        size = head.branch_end - head.branch
        held = self.places[mark & _MASK]
        while held is not None:
            if (
                held.mark == mark
                and held.size == size
                and (held.kind == head.kind or head.kind == 0)
                and same_bytes(held.data, held.branch, data, head.branch, size)
            ):
                return held
            held = held.beside
        return None

    def release(self, held: Held) -> None:
        """Remove a request that has had a response or has been abandoned."""
        at = held.mark & _MASK
        other = self.places[at]
        if other is held:
            self.places[at] = held.beside
        else:
            while other is not None and other.beside is not held:
                other = other.beside
            if other is not None:
                other.beside = held.beside
        self.count -= 1
        self.cancels -= held.kind == CANCEL
        self.waiting -= len(held.data)
        held.data = b""
        held.way = held.beside = None

    def repeat(self, held: Held, now: float) -> None:
        """Retransmit a request if it is still pending; otherwise recycle its object."""
        if held.data:
            held.waited += held.interval
            if held.waited < _LAST_S and self.say(held.way, held.data):
                self.repeated += 1
                held.interval = min(2 * held.interval, LONGEST_S)
                self.timers.start(now, held.interval, held, 0)
                return
            self.release(held)
        if len(self.spare) < SPARE:
            self.spare.append(held)

    def has(self, way: Any) -> bool:
        """Return True if a request from this connection awaits a response."""
        if self.count == 0:
            return False
        for held in self.places:
            while held is not None:
                if held.way is way:
                    return True
                held = held.beside
        return False

    def end(self, way: Any) -> list[bytes]:
        """Remove and return the pending requests of a closing connection, unordered."""
        found: list[bytes] = []
        if self.count == 0:
            return found
        for held in self.places:
            while held is not None:
                beside = held.beside
                if held.way is way:
                    found.append(held.data)
                    self.release(held)
                held = beside
        return found


def mark_of(p: bytes, start: int, end: int) -> int:
    """Return a per-process keyed hash of the branch in p[start:end]."""
    mark = _SECRET ^ (end - start)
    while start + 8 <= end:
        mark = ((mark ^ word_at(p, start)) * _ODD) & _64_BITS
        mark ^= mark >> 32
        start += 8
    while start < end:
        mark = ((mark ^ p[start]) * _ODD) & _64_BITS
        mark ^= mark >> 32
        start += 1
    return mark
