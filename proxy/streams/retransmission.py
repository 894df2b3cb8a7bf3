"""Internal retransmission of stream requests to a worker until it responds (R17).

Over UDP, a request survives a worker crash because the phone retransmits it. Phones do not
retransmit over a stream, so the streams process does it at the same intervals (RFC 3261 §17.1.2.2).
To a worker this looks like an ordinary retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import cython

from proxy.streams.header_scan import HeaderScan
from proxy.transaction.timers import TimerOwner, Timers

if not cython.compiled:
    from proxy.sip.grammar import ranges_equal, word_at

FIRST_INTERVAL_S: Final = 0.5
MAX_INTERVAL_S: Final = 4.0
GIVE_UP_AFTER_S: Final = 32.0  # 64*T1: the sender has timed out by then
CANCEL_KIND: Final = ord("C")  # the `HeaderScan.method_kind` of a CANCEL
HASH_BUCKETS: Final = 4_096
MAX_POOLED: Final = 65_536  # maximum size of the pool of reusable objects
_GIVE_UP_AFTER_S = GIVE_UP_AFTER_S
_MASK = HASH_BUCKETS - 1
_HASH_MULTIPLIER = 0x9E3779B97F4A7C15
_64_BITS = 0xFFFFFFFFFFFFFFFF
# Differs per process, so a sender cannot choose branches that collide in the hash table.
_SECRET = hash(b"branches") & _64_BITS


@cython.no_gc
@cython.cclass
class PendingStreamRequest(TimerOwner):
    """A request received over TCP, TLS or WebSocket that has not had a response yet.

    It is kept so that it can be passed to a worker again. `connection` is the connection that it
    arrived on, and `next_in_bucket` is the next entry in its hash chain.
    """

    next_in_bucket: PendingStreamRequest | None

    def init_request(
        self, repetition: StreamRetransmitter, way: Any, head: HeaderScan, data: bytes, mark: int
    ) -> None:
        """Initialise the object for a request; cheaper than passing arguments to `__init__`."""
        self.retransmitter = repetition
        self.connection = way
        self.data = data
        self.branch_start = head.branch_start
        self.branch_size = head.branch_end - head.branch_start
        self.method_kind = head.method_kind
        self.branch_hash = mark
        self.interval = repetition.first_s
        self.waited_s = 0.0

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the request when its timer fires, unless it has had a response."""
        self.retransmitter.retransmit(self, now)


class StreamRetransmitter:
    """Retransmitter that repeats TCP, TLS and WebSocket requests until a worker responds.

    Phones do not retransmit over these transports, so a request would otherwise be lost if its
    worker crashed. Stored requests occupy at most `max_bytes` bytes. `resend` retransmits a request
    and returns whether its connection is still open. Retransmission starts after `first_s` and
    stops at `GIVE_UP_AFTER_S`.
    """

    def __init__(
        self,
        timers: Timers,
        max_bytes: int,
        resend: Callable[[Any, bytes], bool],
        first_s: float = FIRST_INTERVAL_S,
    ) -> None:
        self.timers = timers
        self.first_s = first_s
        self.first_timer_queue = timers.get_queue_for_duration(first_s)
        self.max_bytes = max_bytes
        self.resend = resend
        # hash chains, keyed by branch
        self.buckets: list[PendingStreamRequest | None] = [None] * HASH_BUCKETS
        self.pool: list[PendingStreamRequest] = []
        self.count = 0
        self.cancel_count = 0  # while there are none, the branch alone identifies a request
        self.pending_bytes = 0
        self.retransmission_count = 0

    def track_request(self, way: Any, head: HeaderScan, data: bytes, now: float) -> None:
        """Keep a request from a stream connection so that it can be passed to a worker again.

        It is not stored if it is already being tracked or the memory limit has been reached.
        """
        mark = _hash_branch(data, head.branch_start, head.branch_end)
        held = self._find_request(head, data, mark)
        if held is not None:
            if held.connection is way:
                return
            self.stop_tracking_request(held)  # the sender has resent it on another connection
        if self.pending_bytes + len(data) > self.max_bytes:
            return
        held = self.pool.pop() if self.pool else PendingStreamRequest.__new__(PendingStreamRequest)
        held.init_request(self, way, head, data, mark)
        held.next_in_bucket = self.buckets[mark & _MASK]
        self.buckets[mark & _MASK] = held
        self.count += 1
        self.cancel_count += head.method_kind == CANCEL_KIND
        self.pending_bytes += len(data)
        self.first_timer_queue.start(now + self.first_s, held, 0)

    def on_response(self, way: Any, head: HeaderScan, data: bytes) -> None:
        """Stop retransmitting the request that this response matches."""
        held = self._find_request(
            head, data, _hash_branch(data, head.branch_start, head.branch_end)
        )
        if held is not None and held.connection is way:
            self.stop_tracking_request(held)

    def _find_request(
        self, head: HeaderScan, data: bytes, mark: int
    ) -> PendingStreamRequest | None:
        """Return the pending request with the same Via branch and type of method, or None.

        The method must be compared because a CANCEL has the same branch as its INVITE.
        """
        size = head.branch_end - head.branch_start
        held = self.buckets[mark & _MASK]
        while held is not None:
            if (
                held.branch_hash == mark
                and held.branch_size == size
                and (held.method_kind == head.method_kind or head.method_kind == 0)
                and ranges_equal(held.data, held.branch_start, data, head.branch_start, size)
            ):
                return held
            held = held.next_in_bucket
        return None

    def stop_tracking_request(self, held: PendingStreamRequest) -> None:
        """Remove a request that has had a response or has been abandoned."""
        at = held.branch_hash & _MASK
        other = self.buckets[at]
        if other is held:
            self.buckets[at] = held.next_in_bucket
        else:
            while other is not None and other.next_in_bucket is not held:
                other = other.next_in_bucket
            if other is not None:
                other.next_in_bucket = held.next_in_bucket
        self.count -= 1
        self.cancel_count -= held.method_kind == CANCEL_KIND
        self.pending_bytes -= len(held.data)
        held.data = b""
        held.connection = held.next_in_bucket = None

    def retransmit(self, held: PendingStreamRequest, now: float) -> None:
        """Pass a request to a worker again when its retransmission timer fires.

        If the request has had a response, has timed out or has lost its connection, its object is
        returned to the pool instead.
        """
        if held.data:
            held.waited_s += held.interval
            if held.waited_s < _GIVE_UP_AFTER_S and self.resend(held.connection, held.data):
                self.retransmission_count += 1
                held.interval = min(2 * held.interval, MAX_INTERVAL_S)
                self.timers.start(now, held.interval, held, 0)
                return
            self.stop_tracking_request(held)
        if len(self.pool) < MAX_POOLED:
            self.pool.append(held)

    def has_pending_request(self, way: Any) -> bool:
        """Return True if a request from this connection awaits a response."""
        if self.count == 0:
            return False
        for held in self.buckets:
            while held is not None:
                if held.connection is way:
                    return True
                held = held.next_in_bucket
        return False

    def drop_connection(self, way: Any) -> list[bytes]:
        """Remove and return the pending requests of a closing connection, unordered."""
        found: list[bytes] = []
        if self.count == 0:
            return found
        for held in self.buckets:
            while held is not None:
                beside = held.next_in_bucket
                if held.connection is way:
                    found.append(held.data)
                    self.stop_tracking_request(held)
                held = beside
        return found


def _hash_branch(p: bytes, start: int, end: int) -> int:
    """Return a per-process keyed hash of the branch in p[start:end]."""
    mark = _SECRET ^ (end - start)
    while start + 8 <= end:
        mark = ((mark ^ word_at(p, start)) * _HASH_MULTIPLIER) & _64_BITS
        mark ^= mark >> 32
        start += 8
    while start < end:
        mark = ((mark ^ p[start]) * _HASH_MULTIPLIER) & _64_BITS
        mark ^= mark >> 32
        start += 1
    return mark
