"""Requests that came by a stream, kept until something is answered (R17).

Over UDP a request survives the worker that had it because the phone sends it again. Over a stream
no phone does, so it is repeated from here, at the same intervals (RFC 3261 §17.1.2.2): a worker
cannot tell a stream from a careful phone.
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
LAST_S: Final = 32.0  # by then its sender has given it up
CANCEL: Final = ord("C")  # its kind
PLACES: Final = 4_096
SPARE: Final = 65_536  # of what held requests, to be used again
_LAST_S = LAST_S
_MASK = PLACES - 1
_ODD = 0x9E3779B97F4A7C15
_64_BITS = 0xFFFFFFFFFFFFFFFF
# Another one in each process: nobody who chooses branches knows where they come to lie.
_SECRET = hash(b"branches") & _64_BITS


@cython.no_gc
@cython.cclass
class Held(Timed):
    """One request; `way` is what it came by, `beside` the next that has come to the same place."""

    beside: Held | None

    def begin(self, repetition: Repetition, way: Any, head: Head, data: bytes, mark: int) -> None:
        """What it is; arguments of `__init__` would cost more."""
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
        """Time to say it again, unless it has been answered."""
        self.repetition.repeat(self, now)


class Repetition:
    """Requests that wait for a sign; they take at most `most` bytes.

    `say` repeats one, and tells whether the way is still open; after `first_s` for the first time,
    and never from LAST_S on.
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
        self.places: list[Held | None] = [None] * PLACES  # chains, by the hash of their branches
        self.spare: list[Held] = []
        self.count = 0
        self.cancels = 0  # of those; while there are none a branch alone tells a request
        self.waiting = 0
        self.repeated = 0

    def hold(self, way: Any, head: Head, data: bytes, now: float) -> None:
        """Keep a request of which `head` tells, once, if there is room."""
        mark = mark_of(data, head.branch, head.branch_end)
        held = self.find(head, data, mark)
        if held is not None:
            if held.way is way:
                return
            self.release(held)  # its sender has come back by another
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
        """A response of which `head` tells goes back."""
        held = self.find(head, data, mark_of(data, head.branch, head.branch_end))
        if held is not None and held.way is way:
            self.release(held)

    def find(self, head: Head, data: bytes, mark: int) -> Held | None:
        """The request with this branch; a CANCEL has that of its INVITE."""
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
        """It has been answered, or nobody waits for that any more."""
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
        """Say it once more, if it still waits."""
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
        """Whether a request that came by this way waits."""
        if self.count == 0:
            return False
        for held in self.places:
            while held is not None:
                if held.way is way:
                    return True
                held = held.beside
        return False

    def end(self, way: Any) -> list[bytes]:
        """Nothing more comes by this way: what waits there, in no order."""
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
    """A hash of p[start:end]."""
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
