"""Copies a worker's SIP messages to the tracer while a trace is active."""

from __future__ import annotations

import time

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import counters as counter_ids
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.tracing import traces
from proxy.tracing.selection import TraceSelector
from proxy.transaction.layer import Transaction

OUTGOING_MESSAGE_FLAG = traces.OUTGOING_MESSAGE_FLAG
_TRACE_DROPS_COUNTER_ID = counter_ids.TRACED_MESSAGES_LOST
_LOWEST_FIRST_BYTE_OF_SIP_MESSAGE = ord("A")  # below it: keep-alives, STUN
_MIN_TIMESTAMP_INCREMENT_NS = 1_000
_SECOND_NS = 1_000_000_000


class TraceTap:
    """Copies a worker's SIP messages that match an active trace to the tracer process.

    The copies go through a ring buffer in shared memory.
    """

    def __init__(
        self,
        tracer_inbox: InterProcessQueue,
        trace_selector: TraceSelector,
        listener_sockaddrs: tuple[bytes, ...],
        counters: Counters,
    ) -> None:
        self.tracer_inbox = tracer_inbox
        self.trace_selector = trace_selector
        self.listener_sockaddrs = listener_sockaddrs
        self.counters = counters
        self.last_timestamp_ns = 0  # timestamp of the last copy

    def trace_received(self, batch: list[tuple[int, bytes, int, bytes]]) -> None:
        """Send the tracer process a copy of each received SIP message in `batch` that matches an active trace.

        A message with timestamp 0 is being processed a second time, and is not traced again.
        """
        dropped = 0
        for listener, sockaddr, received_ns, data in batch:
            if (
                listener == LISTENER_ID_FOR_IPC_MESSAGES
                or len(data) == 0
                or data[0] < _LOWEST_FIRST_BYTE_OF_SIP_MESSAGE
            ):
                continue
            trace_mask = self.trace_selector.bitmask_of_matching_traces(data, sockaddr)
            if trace_mask == 0 or received_ns == 0:
                continue
            if dropped or not self._queue_copy_for_tracer(trace_mask, listener, sockaddr, received_ns, data):
                dropped += 1
        self.counters.add(_TRACE_DROPS_COUNTER_ID, dropped)

    def trace_sent(self, outbox: list[tuple[bytes, Address, int, Transaction | None]]) -> None:
        """Copy the matching outgoing messages to the tracer."""
        dropped = 0
        now_ns = time.time_ns()
        for data, address, listener, _ in outbox:
            if data[0] < _LOWEST_FIRST_BYTE_OF_SIP_MESSAGE:
                continue
            trace_mask = self.trace_selector.bitmask_of_matching_traces(data, address.sockaddr)
            if trace_mask == 0:
                continue
            if dropped or not self._queue_copy_for_tracer(
                trace_mask | OUTGOING_MESSAGE_FLAG, listener, address.sockaddr, now_ns, data
            ):
                dropped += 1
        self.counters.add(_TRACE_DROPS_COUNTER_ID, dropped)

    def _queue_copy_for_tracer(
        self, trace_mask: int, listener: int, remote_sockaddr: bytes, timestamp_ns: int, data: bytes
    ) -> bool:
        """Queue a copy of a SIP message for the tracer; return False if its queue is full.

        Timestamps are made strictly increasing, so that sorting by time gives the processing order.
        Without that, all messages of a batch would have the same time, and a response could appear
        to precede its request.
        """
        if 0 <= self.last_timestamp_ns - timestamp_ns < _SECOND_NS:
            timestamp_ns = self.last_timestamp_ns + _MIN_TIMESTAMP_INCREMENT_NS
        self.last_timestamp_ns = timestamp_ns
        return self.tracer_inbox.push(
            trace_mask, self.listener_sockaddrs[listener] + remote_sockaddr, timestamp_ns, data
        )
