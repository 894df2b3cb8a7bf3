"""The layout of the shared memory metrics: message counts per SIP method and status code, and latency histograms.

Messages are counted by method and status code in both directions. The histograms record how long a
message was queued before it was read, and how long it took until the resulting messages were sent.
These metrics go to Prometheus only, not to `get_statistics`, because OpenSIPS has no names for
them. As with the counters, a column must never move: a new method would need columns at the end.
"""

from __future__ import annotations

from typing import Final

from proxy.limits import counters
from proxy.limits.causes import CAUSES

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
LOWEST_SIP_STATUS_CODE: Final = 100
STATUS_CODE_COUNT: Final = 600  # 100 to 699

# Message classes with their own processing time histogram.
SIP_MESSAGE_TYPES_WITH_HISTOGRAM: Final = ("REGISTER", "INVITE", "OPTIONS", "other request", "response")
PROCESSING_TIME_HISTOGRAM_COUNT: Final = len(SIP_MESSAGE_TYPES_WITH_HISTOGRAM)
# Upper bounds of the histogram buckets in microseconds; one more bucket holds the rest.
HISTOGRAM_BUCKET_BOUNDS_US: Final = (
    *(100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000),
    *(100_000, 250_000, 500_000, 1_000_000),
)
# a bucket bound; messages and queries that take longer count as slow
SLOW_OPERATION_THRESHOLD_US: Final = 100_000
HISTOGRAM_BUCKET_COUNT: Final = len(HISTOGRAM_BUCKET_BOUNDS_US) + 1
# buckets plus the sum in microseconds
SHM_COLUMNS_PER_HISTOGRAM: Final = HISTOGRAM_BUCKET_COUNT + 1

BASE_COLUMN_OF_REQUESTS_RECEIVED: Final = counters.BASE_COLUMN_OF_SIP_METRICS
BASE_COLUMN_OF_REQUESTS_SENT: Final = BASE_COLUMN_OF_REQUESTS_RECEIVED + SIP_METHOD_COUNT
BASE_COLUMN_OF_RESPONSES_RECEIVED: Final = BASE_COLUMN_OF_REQUESTS_SENT + SIP_METHOD_COUNT
BASE_COLUMN_OF_RESPONSES_SENT: Final = BASE_COLUMN_OF_RESPONSES_RECEIVED + STATUS_CODE_COUNT
# first column of the queue time histogram
BASE_COLUMN_OF_QUEUE_TIMES: Final = BASE_COLUMN_OF_RESPONSES_SENT + STATUS_CODE_COUNT
# first column of the histograms, one per message class
BASE_COLUMN_OF_PROCESSING_TIMES: Final = BASE_COLUMN_OF_QUEUE_TIMES + SHM_COLUMNS_PER_HISTOGRAM
SHM_COLUMN_AFTER_HISTOGRAMS: Final = (
    BASE_COLUMN_OF_PROCESSING_TIMES + PROCESSING_TIME_HISTOGRAM_COUNT * SHM_COLUMNS_PER_HISTOGRAM
)
# One column per cause. The gap before it is for new counters, which must skip these columns once it is used up.
BASE_COLUMN_OF_FAILURE_CAUSES: Final = 1_856
assert max(counters.SHM_COLUMN_BY_COUNTER_NAME.values()) < BASE_COLUMN_OF_FAILURE_CAUSES
# total, including the counters
SHM_COLUMNS_FOR_ALL_METRICS: Final = BASE_COLUMN_OF_FAILURE_CAUSES + len(CAUSES)
