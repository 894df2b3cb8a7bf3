"""Retransmission of TCP, TLS and WebSocket requests to a worker process until it responds.

Over UDP, a request survives a worker crash because the phone retransmits it. Phones do not
retransmit over a stream, so the streams process does it at the same intervals (RFC 3261 §17.1.2.2).
To a worker this looks like an ordinary retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import cython

from proxy.streams.header_scan import HeaderScanner
from proxy.transaction.timers import TimerOwner, Timers

if not cython.compiled:
    from proxy.sip.grammar import ranges_equal, word_at

_FIRST_RETRANSMIT_INTERVAL_S: Final = 0.5
_MAX_RETRANSMIT_INTERVAL_S: Final = 4.0
RETRANSMIT_TIMEOUT_S: Final = 32.0  # 64*T1: the sender has timed out by then
CANCEL_METHOD_FIRST_BYTE: Final = ord("C")  # the `HeaderScanner.ack_or_cancel_marker` of a CANCEL
_HASH_BUCKET_COUNT: Final = 4_096
_MAX_REUSABLE_REQUEST_OBJECTS: Final = 65_536
_RETRANSMIT_TIMEOUT_S = RETRANSMIT_TIMEOUT_S
_BUCKET_INDEX_MASK = _HASH_BUCKET_COUNT - 1
_HASH_MULTIPLIER = 0x9E3779B97F4A7C15
_MASK64 = 0xFFFFFFFFFFFFFFFF
# Differs per process, so a sender cannot choose branches that collide in the hash table.
_BRANCH_HASH_SEED = hash(b"branches") & _MASK64


@cython.no_gc
@cython.cclass
class StreamRequestAwaitingResponse(TimerOwner):
    """A request received over TCP, TLS or WebSocket that has not had a response yet.

    It is kept so that it can be passed to a worker again. `connection` is the connection that it
    arrived on, and `next_in_bucket` is the next entry in its hash chain.
    """

    next_in_bucket: StreamRequestAwaitingResponse | None

    def init_request(
        self,
        retransmitter: StreamRequestRetryQueue,
        connection: Any,
        header_scan: HeaderScanner,
        data: bytes,
        branch_hash: int,
    ) -> None:
        """Store a request from a TCP, TLS or WebSocket connection in this object. This is separate
        from `__init__` because passing arguments to a constructor is slower.
        """
        self.retransmitter = retransmitter
        self.connection = connection
        self.data = data
        self.via_branch_offset = header_scan.branch_start
        self.via_branch_length = header_scan.branch_end - header_scan.branch_start
        self.ack_or_cancel_marker = header_scan.ack_or_cancel_marker
        self.via_branch_hash = branch_hash
        self.retransmit_interval_s = retransmitter.first_retransmit_interval_s
        self.total_wait_s = 0.0

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the request when its timer fires, unless it has had a response."""
        self.retransmitter.resend_to_worker(self, now)


class StreamRequestRetryQueue:
    """Retransmitter that repeats TCP, TLS and WebSocket requests until a worker responds.

    Phones do not retransmit over these transports, so a request would otherwise be lost if its
    worker crashed. Stored requests occupy at most `max_pending_bytes` bytes. `resend_callback`
    retransmits a request and returns whether its connection is still open. Retransmission starts
    after `first_retransmit_interval_s` and stops at `RETRANSMIT_TIMEOUT_S`.
    """

    def __init__(
        self,
        timers: Timers,
        max_pending_bytes: int,
        resend_callback: Callable[[Any, bytes], bool],
        first_retransmit_interval_s: float = _FIRST_RETRANSMIT_INTERVAL_S,
    ) -> None:
        self.timers = timers
        self.first_retransmit_interval_s = first_retransmit_interval_s
        self.first_retransmit_timer_queue = timers.get_queue_for_duration(first_retransmit_interval_s)
        self.max_pending_bytes = max_pending_bytes
        self.resend_callback = resend_callback
        # hash chains, keyed by branch
        self.hash_buckets: list[StreamRequestAwaitingResponse | None] = [None] * _HASH_BUCKET_COUNT
        self.request_object_pool: list[StreamRequestAwaitingResponse] = []
        self.pending_count = 0
        self.pending_cancel_count = 0  # while there are none, the branch alone identifies a request
        self.pending_bytes = 0
        self.retransmission_count = 0

    def track_request(self, connection: Any, header_scan: HeaderScanner, data: bytes, now: float) -> None:
        """Keep a request from a stream connection so that it can be passed to a worker again.

        It is not stored if it is already being tracked or the memory limit has been reached.
        """
        branch_hash = _hash_branch(data, header_scan.branch_start, header_scan.branch_end)
        request = self._find_request(header_scan, data, branch_hash)
        if request is not None:
            if request.connection is connection:
                return
            self.stop_tracking_request(request)  # the sender has resent it on another connection
        if self.pending_bytes + len(data) > self.max_pending_bytes:
            return
        request = (
            self.request_object_pool.pop()
            if self.request_object_pool
            else StreamRequestAwaitingResponse.__new__(StreamRequestAwaitingResponse)
        )
        request.init_request(self, connection, header_scan, data, branch_hash)
        request.next_in_bucket = self.hash_buckets[branch_hash & _BUCKET_INDEX_MASK]
        self.hash_buckets[branch_hash & _BUCKET_INDEX_MASK] = request
        self.pending_count += 1
        self.pending_cancel_count += header_scan.ack_or_cancel_marker == CANCEL_METHOD_FIRST_BYTE
        self.pending_bytes += len(data)
        self.first_retransmit_timer_queue.start(now + self.first_retransmit_interval_s, request, 0)

    def on_response(self, connection: Any, header_scan: HeaderScanner, data: bytes) -> None:
        """Stop retransmitting the request that this response matches."""
        request = self._find_request(
            header_scan, data, _hash_branch(data, header_scan.branch_start, header_scan.branch_end)
        )
        if request is not None and request.connection is connection:
            self.stop_tracking_request(request)

    def _find_request(
        self, header_scan: HeaderScanner, data: bytes, branch_hash: int
    ) -> StreamRequestAwaitingResponse | None:
        """Return the pending request that has the scanned message's Via branch and method, or None.

        The method must be compared because a CANCEL has the same branch as its INVITE.
        """
        size = header_scan.branch_end - header_scan.branch_start
        request = self.hash_buckets[branch_hash & _BUCKET_INDEX_MASK]
        while request is not None:
            if (
                request.via_branch_hash == branch_hash
                and request.via_branch_length == size
                and (
                    request.ack_or_cancel_marker == header_scan.ack_or_cancel_marker
                    or header_scan.ack_or_cancel_marker == 0
                )
                and ranges_equal(request.data, request.via_branch_offset, data, header_scan.branch_start, size)
            ):
                return request
            request = request.next_in_bucket
        return None

    def stop_tracking_request(self, request: StreamRequestAwaitingResponse) -> None:
        """Remove a request that has had a response or has been abandoned."""
        bucket_index = request.via_branch_hash & _BUCKET_INDEX_MASK
        previous = self.hash_buckets[bucket_index]
        if previous is request:
            self.hash_buckets[bucket_index] = request.next_in_bucket
        else:
            while previous is not None and previous.next_in_bucket is not request:
                previous = previous.next_in_bucket
            if previous is not None:
                previous.next_in_bucket = request.next_in_bucket
        self.pending_count -= 1
        self.pending_cancel_count -= request.ack_or_cancel_marker == CANCEL_METHOD_FIRST_BYTE
        self.pending_bytes -= len(request.data)
        request.data = b""
        request.connection = request.next_in_bucket = None

    def resend_to_worker(self, request: StreamRequestAwaitingResponse, now: float) -> None:
        """Pass a request to a worker again when its retransmission timer fires.

        If the request has had a response, has timed out or has lost its connection, its object is
        returned to the pool instead.
        """
        if request.data:
            request.total_wait_s += request.retransmit_interval_s
            if request.total_wait_s < _RETRANSMIT_TIMEOUT_S and self.resend_callback(request.connection, request.data):
                self.retransmission_count += 1
                request.retransmit_interval_s = min(2 * request.retransmit_interval_s, _MAX_RETRANSMIT_INTERVAL_S)
                self.timers.start(now, request.retransmit_interval_s, request, 0)
                return
            self.stop_tracking_request(request)
        if len(self.request_object_pool) < _MAX_REUSABLE_REQUEST_OBJECTS:
            self.request_object_pool.append(request)

    def has_pending_request(self, connection: Any) -> bool:
        """Return True if a request from this connection awaits a response."""
        if self.pending_count == 0:
            return False
        for request in self.hash_buckets:
            while request is not None:
                if request.connection is connection:
                    return True
                request = request.next_in_bucket
        return False

    def drop_connection(self, connection: Any) -> list[bytes]:
        """Stop retransmitting the requests of a connection that is closing, and return them."""
        requests: list[bytes] = []
        if self.pending_count == 0:
            return requests
        for request in self.hash_buckets:
            while request is not None:
                next_request = request.next_in_bucket
                if request.connection is connection:
                    requests.append(request.data)
                    self.stop_tracking_request(request)
                request = next_request
        return requests


def _hash_branch(data: bytes, start: int, end: int) -> int:
    """Return a hash of the Via branch in `data[start:end]`. Each process uses its own hash seed."""
    branch_hash = _BRANCH_HASH_SEED ^ (end - start)
    while start + 8 <= end:
        branch_hash = ((branch_hash ^ word_at(data, start)) * _HASH_MULTIPLIER) & _MASK64
        branch_hash ^= branch_hash >> 32
        start += 8
    while start < end:
        branch_hash = ((branch_hash ^ data[start]) * _HASH_MULTIPLIER) & _MASK64
        branch_hash ^= branch_hash >> 32
        start += 1
    return branch_hash
