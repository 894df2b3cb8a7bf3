"""The layout of the shared memory metrics: message counts per SIP method and status code, and
latency histograms.

Messages are counted by method and status code in both directions. The histograms record how long a
message was queued before it was read, and how long it took until the resulting messages were sent.
These metrics go to Prometheus only, not to `get_statistics`, because OpenSIPS has no names for
them. As with the counters, a column must never move: a new method would need columns at the end.
"""

from __future__ import annotations

from typing import Final

from proxy.limits import counters

# A request counts under the first of these that it starts with; a response under its status code.
COUNTED_SIP_METHODS: Final = (
    "ACK",
    "BYE",
    "CANCEL",
    "INFO",
    "INVITE",
    "MESSAGE",
    "NOTIFY",
    "OPTIONS",
    "PRACK",
    "PUBLISH",
    "REFER",
    "REGISTER",
    "SUBSCRIBE",
    "UPDATE",
    "other",
)
SIP_METHOD_COUNT: Final = len(COUNTED_SIP_METHODS)
FIRST_STATUS_CODE: Final = 100
STATUS_CODE_COUNT: Final = 600  # 100 to 699

# Message classes with their own processing time histogram.
HISTOGRAM_MESSAGE_CLASSES: Final = ("REGISTER", "INVITE", "OPTIONS", "other request", "response")
MESSAGE_CLASS_COUNT: Final = len(HISTOGRAM_MESSAGE_CLASSES)
# Upper bounds of the histogram buckets in microseconds; one more bucket holds the rest.
HISTOGRAM_BUCKET_BOUNDS_US: Final = (
    *(100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000),
    *(100_000, 250_000, 500_000, 1_000_000),
)
# a bucket bound; messages and queries that take longer count as slow
SLOW_OPERATION_THRESHOLD_US: Final = 100_000
HISTOGRAM_BUCKET_COUNT: Final = len(HISTOGRAM_BUCKET_BOUNDS_US) + 1
COLUMNS_PER_HISTOGRAM: Final = HISTOGRAM_BUCKET_COUNT + 1  # buckets plus the sum in microseconds

FIRST_RECEIVED_METHOD_COLUMN: Final = counters.FIRST_MESSAGE_METRICS_COLUMN
FIRST_SENT_METHOD_COLUMN: Final = FIRST_RECEIVED_METHOD_COLUMN + SIP_METHOD_COUNT
FIRST_RECEIVED_STATUS_COLUMN: Final = FIRST_SENT_METHOD_COLUMN + SIP_METHOD_COUNT
FIRST_SENT_STATUS_COLUMN: Final = FIRST_RECEIVED_STATUS_COLUMN + STATUS_CODE_COUNT
# first column of the queue time histogram
FIRST_QUEUE_TIME_COLUMN: Final = FIRST_SENT_STATUS_COLUMN + STATUS_CODE_COUNT
# first column of the histograms, one per message class
FIRST_PROCESSING_TIME_COLUMN: Final = FIRST_QUEUE_TIME_COLUMN + COLUMNS_PER_HISTOGRAM
FIRST_COLUMN_AFTER_HISTOGRAMS: Final = (
    FIRST_PROCESSING_TIME_COLUMN + MESSAGE_CLASS_COUNT * COLUMNS_PER_HISTOGRAM
)
# total, including the counters
METRIC_COLUMN_COUNT: Final = max(
    FIRST_COLUMN_AFTER_HISTOGRAMS, *(column + 1 for column in counters.COLUMN_BY_NAME.values())
)
