"""A worker's message counts and latency histograms, updated per batch.

Messages are classified by their first bytes, before parsing. Latency is measured per loop
iteration: from the kernel's receipt of the oldest message until all output has been sent.
"""

from __future__ import annotations

import cython

from proxy.constants import INTERNAL_MESSAGE_LISTENER_ID
from proxy.limits import measures
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.transaction.layer import Transaction
from workers.udp.tap import TraceTap

RECEIVED_BY_METHOD_COUNTER_BASE = measures.FIRST_RECEIVED_METHOD_COLUMN
SENT_BY_METHOD_COUNTER_BASE = measures.FIRST_SENT_METHOD_COLUMN
RECEIVED_BY_STATUS_COUNTER_BASE = measures.FIRST_RECEIVED_STATUS_COLUMN - measures.FIRST_STATUS_CODE
SENT_BY_STATUS_COUNTER_BASE = measures.FIRST_SENT_STATUS_COLUMN - measures.FIRST_STATUS_CODE
FIRST_QUEUE_TIME_COLUMN = measures.FIRST_QUEUE_TIME_COLUMN
FIRST_PROCESSING_TIME_COLUMN = measures.FIRST_PROCESSING_TIME_COLUMN
MESSAGE_CLASS_COUNT = measures.MESSAGE_CLASS_COUNT
COLUMNS_PER_HISTOGRAM = measures.COLUMNS_PER_HISTOGRAM
HISTOGRAM_BUCKET_COUNT = measures.HISTOGRAM_BUCKET_COUNT
OTHER_METHOD_INDEX = measures.SIP_METHOD_COUNT - 1
OTHER_REQUEST_MESSAGE_CLASS = measures.HISTOGRAM_MESSAGE_CLASSES.index("other request")
RESPONSE_MESSAGE_CLASS = measures.HISTOGRAM_MESSAGE_CLASSES.index("response")
MAX_METHOD_NAME_BYTES = 12  # longest method name in bytes, plus a margin
POSSIBLE_BYTE_VALUES = 256
if not cython.compiled:
    METHOD_BY_FIRST_BYTE = [OTHER_METHOD_INDEX] * POSSIBLE_BYTE_VALUES
    NAME_LENGTHS = [0] * OTHER_METHOD_INDEX
    FIRST_BYTES = [0] * OTHER_METHOD_INDEX
    SECOND_BYTES = [0] * OTHER_METHOD_INDEX
    THIRD_BYTES = [0] * OTHER_METHOD_INDEX
    CLASS_BY_METHOD = [OTHER_REQUEST_MESSAGE_CLASS] * (OTHER_METHOD_INDEX + 1)
    BUCKET_BOUNDS_US = [0] * HISTOGRAM_BUCKET_COUNT
for byte in range(POSSIBLE_BYTE_VALUES):
    METHOD_BY_FIRST_BYTE[byte] = OTHER_METHOD_INDEX
for position in range(OTHER_METHOD_INDEX - 1, -1, -1):
    name = measures.COUNTED_SIP_METHODS[position].encode()
    METHOD_BY_FIRST_BYTE[name[0]], NAME_LENGTHS[position] = position, len(name)
    FIRST_BYTES[position] = name[0]
    SECOND_BYTES[position] = name[1]
    THIRD_BYTES[position] = name[2]
for position, method in enumerate(measures.COUNTED_SIP_METHODS):
    has_own_class = method in measures.HISTOGRAM_MESSAGE_CLASSES
    CLASS_BY_METHOD[position] = (
        measures.HISTOGRAM_MESSAGE_CLASSES.index(method)
        if has_own_class
        else OTHER_REQUEST_MESSAGE_CLASS
    )
for position, bound_us in enumerate(measures.HISTOGRAM_BUCKET_BOUNDS_US):
    BUCKET_BOUNDS_US[position] = bound_us


def method_index(data: bytes) -> int:
    """Return the statistics index of a request's method, without parsing the request.

    The method is recognized by its first three letters and its length.
    """
    p = data
    if len(data) < MAX_METHOD_NAME_BYTES:
        return OTHER_METHOD_INDEX
    index = METHOD_BY_FIRST_BYTE[p[0]]
    while index < OTHER_METHOD_INDEX and FIRST_BYTES[index] == p[0]:
        if (
            p[1] == SECOND_BYTES[index]
            and p[2] == THIRD_BYTES[index]
            and p[NAME_LENGTHS[index]] == ord(" ")
        ):
            return index
        index += 1
    return OTHER_METHOD_INDEX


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
        self.trace_tap: TraceTap | None = None  # set while a trace is active
        if not cython.compiled:
            self.received_count_by_message_class = [0] * MESSAGE_CLASS_COUNT
        for kind in range(MESSAGE_CLASS_COUNT):
            self.received_count_by_message_class[kind] = 0

    def count_received(self, batch: list[tuple[int, bytes, int, bytes]]) -> None:
        """Count a batch of received SIP messages, and copy them to the tracer if a trace is
        active.
        """
        for listener, _, _, data in batch:
            code = status_code_of(data)
            if code:
                self.counters.add(RECEIVED_BY_STATUS_COUNTER_BASE + code, 1)
                self.received_count_by_message_class[RESPONSE_MESSAGE_CLASS] += 1
            elif listener != INTERNAL_MESSAGE_LISTENER_ID:
                method = method_index(data)
                self.counters.add(RECEIVED_BY_METHOD_COUNTER_BASE + method, 1)
                self.received_count_by_message_class[CLASS_BY_METHOD[method]] += 1
        if self.trace_tap is not None:
            self.trace_tap.trace_received(batch)

    def count_keepalive_responses(self, responses: list[int]) -> None:
        """Count the responses to NAT keepalive pings by status code. Each item of `responses` is
        `status << 32 | ping ID`.
        """
        for response in responses:
            self.counters.add(RECEIVED_BY_STATUS_COUNTER_BASE + (response >> 32), 1)

    def count_sent(self, outbox: list[tuple[bytes, Address, int, Transaction | None]]) -> None:
        """Count the outgoing SIP messages, and copy them to the tracer if a trace is active."""
        for data, _, _, _ in outbox:
            code = status_code_of(data)
            if code:
                self.counters.add(SENT_BY_STATUS_COUNTER_BASE + code, 1)
            else:
                self.counters.add(SENT_BY_METHOD_COUNTER_BASE + method_index(data), 1)
        if self.trace_tap is not None:
            self.trace_tap.trace_sent(outbox)

    def record_latency(self, waited_ns: int, processing_ns: int) -> None:
        """Add the messages of the event loop iteration that has just ended to the latency
        histograms. `waited_ns` is how long they were queued, and `processing_ns` is how long it
        took to process them.
        """
        total = 0
        for kind in range(MESSAGE_CLASS_COUNT):
            count = self.received_count_by_message_class[kind]
            if count:
                total += count
                self.received_count_by_message_class[kind] = 0
                self._add_to_histogram(
                    FIRST_PROCESSING_TIME_COLUMN + kind * COLUMNS_PER_HISTOGRAM,
                    count,
                    (waited_ns + processing_ns) // 1_000,
                )
        self._add_to_histogram(FIRST_QUEUE_TIME_COLUMN, total, waited_ns // 1_000)

    def _add_to_histogram(self, first_column: int, count: int, time_us: int) -> None:
        """Add `count` observations of `time_us` to the histogram whose first bucket is the counter
        with index `first_column`.
        """
        self.counters.add(first_column + histogram_bucket(time_us), count)
        self.counters.add(first_column + HISTOGRAM_BUCKET_COUNT, count * time_us)
