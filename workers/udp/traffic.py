"""A worker's message counts and latency histograms, updated per batch.

Messages are classified by their first bytes, before parsing. Latency is measured per loop
iteration: from the kernel's receipt of the oldest message until all output has been sent.
"""

from __future__ import annotations

import cython

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import measures
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.transaction.layer import Transaction
from workers.udp.trace_tap import TraceTap

_RECEIVED_REQUEST_COUNTERS_BASE = measures.BASE_COLUMN_OF_REQUESTS_RECEIVED
_SENT_REQUEST_COUNTERS_BASE = measures.BASE_COLUMN_OF_REQUESTS_SENT
_RECEIVED_RESPONSE_COUNTERS_BASE = measures.BASE_COLUMN_OF_RESPONSES_RECEIVED - measures.LOWEST_SIP_STATUS_CODE
_SENT_RESPONSE_COUNTERS_BASE = measures.BASE_COLUMN_OF_RESPONSES_SENT - measures.LOWEST_SIP_STATUS_CODE
BASE_COLUMN_OF_QUEUE_TIMES = measures.BASE_COLUMN_OF_QUEUE_TIMES
BASE_COLUMN_OF_PROCESSING_TIMES = measures.BASE_COLUMN_OF_PROCESSING_TIMES
PROCESSING_TIME_HISTOGRAM_COUNT = measures.PROCESSING_TIME_HISTOGRAM_COUNT
SHM_COLUMNS_PER_HISTOGRAM = measures.SHM_COLUMNS_PER_HISTOGRAM
HISTOGRAM_BUCKET_COUNT = measures.HISTOGRAM_BUCKET_COUNT
_OTHER_METHOD_INDEX = measures.SIP_METHOD_COUNT - 1
_LATENCY_CATEGORY_OTHER_REQUEST = measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index("other request")
_LATENCY_CATEGORY_RESPONSE = measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index("response")
_MAX_METHOD_NAME_BYTES = 12  # longest method name in bytes, plus a margin
BYTE_VALUE_COUNT = 256
if not cython.compiled:
    METHOD_BY_FIRST_BYTE = [_OTHER_METHOD_INDEX] * BYTE_VALUE_COUNT
    NAME_LENGTHS = [0] * _OTHER_METHOD_INDEX
    FIRST_BYTES = [0] * _OTHER_METHOD_INDEX
    SECOND_BYTES = [0] * _OTHER_METHOD_INDEX
    THIRD_BYTES = [0] * _OTHER_METHOD_INDEX
    LATENCY_CATEGORY_BY_METHOD = [_LATENCY_CATEGORY_OTHER_REQUEST] * (_OTHER_METHOD_INDEX + 1)
    BUCKET_BOUNDS_US = [0] * HISTOGRAM_BUCKET_COUNT
for byte in range(BYTE_VALUE_COUNT):
    METHOD_BY_FIRST_BYTE[byte] = _OTHER_METHOD_INDEX
for position in range(_OTHER_METHOD_INDEX - 1, -1, -1):
    name = measures.COUNTED_SIP_METHODS[position].encode()
    METHOD_BY_FIRST_BYTE[name[0]], NAME_LENGTHS[position] = position, len(name)
    FIRST_BYTES[position] = name[0]
    SECOND_BYTES[position] = name[1]
    THIRD_BYTES[position] = name[2]
for position, method in enumerate(measures.COUNTED_SIP_METHODS):
    has_own_class = method in measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM
    LATENCY_CATEGORY_BY_METHOD[position] = (
        measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index(method) if has_own_class else _LATENCY_CATEGORY_OTHER_REQUEST
    )
for position, bound_us in enumerate(measures.HISTOGRAM_BUCKET_BOUNDS_US):
    BUCKET_BOUNDS_US[position] = bound_us


def counter_index_of_sip_method(datagram: bytes) -> int:
    """Return the statistics index of a request's method, without parsing the request.

    The method is recognized by its first three letters and its length.
    """
    p = datagram
    if len(datagram) < _MAX_METHOD_NAME_BYTES:
        return _OTHER_METHOD_INDEX
    index = METHOD_BY_FIRST_BYTE[p[0]]
    while index < _OTHER_METHOD_INDEX and FIRST_BYTES[index] == p[0]:
        if p[1] == SECOND_BYTES[index] and p[2] == THIRD_BYTES[index] and p[NAME_LENGTHS[index]] == ord(" "):
            return index
        index += 1
    return _OTHER_METHOD_INDEX


def status_code_of(data: bytes) -> int:
    """Return the status code of a response, or 0 if `data` is not a response."""
    p = data
    if len(data) < 12 or p[0] != ord("S") or p[1] != ord("I") or p[2] != ord("P"):
        return 0
    if p[3] != ord("/") or p[7] != ord(" "):
        return 0
    code = 100 * (p[8] - 48) + 10 * (p[9] - 48) + (p[10] - 48)
    return code if 100 <= code < 700 else 0


def histogram_bucket(time_us: int) -> int:
    """Return the histogram bucket for a duration in microseconds."""
    bucket = 0
    while bucket < HISTOGRAM_BUCKET_COUNT - 1 and time_us > BUCKET_BOUNDS_US[bucket]:
        bucket += 1
    return bucket


class TrafficStats:
    """Counts one worker's messages by method and status code, and records their latency."""

    def __init__(self, counters: Counters) -> None:
        self.counters = counters
        self.sip_trace_tap: TraceTap | None = None  # set while a trace is active
        if not cython.compiled:
            self.received_count_by_latency_category = [0] * PROCESSING_TIME_HISTOGRAM_COUNT
        for kind in range(PROCESSING_TIME_HISTOGRAM_COUNT):
            self.received_count_by_latency_category[kind] = 0

    def count_received(self, batch: list[tuple[int, bytes, int, bytes]]) -> None:
        """Count a batch of received SIP messages, and copy them to the tracer if a trace is active."""
        for listener, _, _, data in batch:
            code = status_code_of(data)
            if code:
                self.counters.add(_RECEIVED_RESPONSE_COUNTERS_BASE + code, 1)
                self.received_count_by_latency_category[_LATENCY_CATEGORY_RESPONSE] += 1
            elif listener != LISTENER_ID_FOR_IPC_MESSAGES:
                method = counter_index_of_sip_method(data)
                self.counters.add(_RECEIVED_REQUEST_COUNTERS_BASE + method, 1)
                self.received_count_by_latency_category[LATENCY_CATEGORY_BY_METHOD[method]] += 1
        if self.sip_trace_tap is not None:
            self.sip_trace_tap.trace_received(batch)

    def count_keepalive_responses(self, responses: PingResponses) -> None:
        """Count the responses to NAT keepalive pings by status code."""
        for index in range(responses.count):
            self.counters.add(_RECEIVED_RESPONSE_COUNTERS_BASE + (responses.response_at(index) >> 32), 1)

    def count_sent(self, outbox: list[tuple[bytes, Address, int, Transaction | None]]) -> None:
        """Count the outgoing SIP messages, and copy them to the tracer if a trace is active."""
        for data, _, _, _ in outbox:
            code = status_code_of(data)
            if code:
                self.counters.add(_SENT_RESPONSE_COUNTERS_BASE + code, 1)
            else:
                self.counters.add(_SENT_REQUEST_COUNTERS_BASE + counter_index_of_sip_method(data), 1)
        if self.sip_trace_tap is not None:
            self.sip_trace_tap.trace_sent(outbox)

    def record_latency(self, waited_ns: int, processing_ns: int) -> None:
        """Add the messages of the event loop iteration that has just ended to the latency
        histograms. `waited_ns` is how long they were queued, and `processing_ns` is how long it
        took to process them.
        """
        total = 0
        for kind in range(PROCESSING_TIME_HISTOGRAM_COUNT):
            count = self.received_count_by_latency_category[kind]
            if count:
                total += count
                self.received_count_by_latency_category[kind] = 0
                self._add_to_histogram(
                    BASE_COLUMN_OF_PROCESSING_TIMES + kind * SHM_COLUMNS_PER_HISTOGRAM,
                    count,
                    (waited_ns + processing_ns) // 1_000,
                )
        self._add_to_histogram(BASE_COLUMN_OF_QUEUE_TIMES, total, waited_ns // 1_000)

    def _add_to_histogram(self, first_column: int, count: int, time_us: int) -> None:
        """Add `count` observations of `time_us` to the histogram whose first bucket is the counter
        with index `first_column`.
        """
        self.counters.add(first_column + histogram_bucket(time_us), count)
        self.counters.add(first_column + HISTOGRAM_BUCKET_COUNT, count * time_us)
