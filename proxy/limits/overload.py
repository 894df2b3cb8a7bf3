"""Overload control: shed a fraction of new requests based on queueing delay.

The controller measures the standing queue delay. This is the age of the oldest message, counted
only in loop iterations that could not empty the queue. A queue that one iteration empties was only
a burst or a scheduling delay.

`BacklogMonitor` reports that delay only during a sustained overload.

When the minimum delay over 0.1 s stays above the target, a PI controller modelled on PIE (RFC 8033)
adjusts `shed_fraction`, the fraction of new work to shed. The least important requests are shed
first. Messages of existing dialogs and transactions are never shed.

While load is being shed, requests that have waited several times the target delay are shed before
all others. They would be served late, and at the start of an overload they make up most of the
queue.

A hash of the request's bytes selects which requests are shed. A retransmission is therefore treated
like its original, and a dropped request is not admitted half a second later.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import cython

# Request classes for load shedding.
REQUEST_KIND_ESTABLISHED_CALL: Final = 0  # part of a dialog or transaction: never shed
REQUEST_KIND_OPTIONS: Final = 1
REQUEST_KIND_NEW_REGISTER: Final = 2  # from an unknown user agent
REQUEST_KIND_NEW_INVITE: Final = 3
REQUEST_KIND_OTHER: Final = 4
REQUEST_KIND_REGISTER_REFRESH: Final = 5  # REGISTER from a registered phone, or with credentials
REQUEST_KIND_COUNT: Final = 6

# requests older than this multiple of the target are shed first
_MAX_AGE_AS_MULTIPLE_OF_TARGET_DELAY: Final = 5

VERDICT_ADMIT: Final = 0
VERDICT_REJECT: Final = 1  # with a 503
VERDICT_DROP: Final = 2  # the request is stale, or there is no capacity to respond

_CONTROLLER_UPDATE_INTERVAL_S: Final = 0.05  # seconds between controller updates
# change of the shed fraction per second, for each second of excess delay
_INTEGRAL_GAIN: Final = 12.5
_PROPORTIONAL_GAIN: Final = 5.0  # critically damped with the integral gain; time constant 0.2 s
# shed fraction factor after an interval without a queue, as in PIE
_SHED_DECAY_FACTOR_PER_INTERVAL: Final = 0.93
_MAX_CONTROLLER_TIME_STEP_S: Final = 0.2  # cap on the elapsed time used in an update
SHEDDING_HASH_RANGE: Final = 65_536  # exclusive upper bound of the 16-bit hash value
HASHED_MESSAGE_PREFIX_BYTES: Final = 256  # the first line and the topmost Via, with its branch
_INFINITE_DELAY_S: Final = 1_000.0  # seconds; longer than any real queueing delay
HASH_MULTIPLIER: Final = 0x9E3779B1
MASK32: Final = 0xFFFFFFFF

# Shedding order, and the cost of each request class relative to an OPTIONS.
_REQUEST_KINDS_IN_SHED_ORDER = (
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
)
_REQUEST_KINDS_BY_PRIORITY = (
    (REQUEST_KIND_OPTIONS,),
    (REQUEST_KIND_NEW_REGISTER, REQUEST_KIND_NEW_INVITE, REQUEST_KIND_OTHER),
    (REQUEST_KIND_REGISTER_REFRESH,),
)
_RELATIVE_CPU_COST_BY_REQUEST_KIND = {
    REQUEST_KIND_OPTIONS: 1,
    REQUEST_KIND_NEW_REGISTER: 1,
    REQUEST_KIND_NEW_INVITE: 7,
    REQUEST_KIND_OTHER: 3,
    REQUEST_KIND_REGISTER_REFRESH: 1,
}
_VERDICT_ADMIT = VERDICT_ADMIT
_VERDICT_REJECT = VERDICT_REJECT
_VERDICT_DROP = VERDICT_DROP
_REQUEST_KIND_COUNT = REQUEST_KIND_COUNT
_SHEDDING_HASH_RANGE = SHEDDING_HASH_RANGE
_HASHED_MESSAGE_PREFIX_BYTES = HASHED_MESSAGE_PREFIX_BYTES
_HASH_MULTIPLIER = HASH_MULTIPLIER
_MASK32 = MASK32


def load_shedding_hash(data: bytes, salt: int) -> int:
    """Return the 32-bit hash that decides whether a request is shed under overload.

    The hash covers the request's first bytes, so each retransmission gets the same hash. Only its
    upper 16 bits are compared with the shedding threshold.
    """
    p = data
    size = min(len(data), _HASHED_MESSAGE_PREFIX_BYTES) & ~3
    value = salt
    offset = 0
    while offset < size:
        word = p[offset] << 24 | p[offset + 1] << 16 | p[offset + 2] << 8 | p[offset + 3]
        value = ((value ^ word) * _HASH_MULTIPLIER) & _MASK32
        value ^= value >> 15
        offset += 4
    return value


class OverloadRules(NamedTuple):
    """Overload control settings.

    `max_503s_per_s` is the maximum number of 503 responses per second and worker. The other fields
    are in seconds.
    """

    target_queue_delay_s: float = 0.005  # acceptable queueing delay
    max_message_age_s: float = 0.5  # age at which the sender has already retransmitted
    max_503s_per_s: float = 10_000.0
    retry_after: int = 10


class LoadShedder:
    """The overload controller of one worker, which decides whether to shed a new request.

    It receives the queueing delay in every loop iteration. A message received before
    `shed_if_received_before_ns` is too old to be served in time; one received before
    `drop_if_received_before_ns` is too old to get any response. Both are 0 while no message is
    that old.
    """

    def __init__(self, rules: OverloadRules, hash_salt: int = 0) -> None:
        self.hash_salt = hash_salt & MASK32
        self.shed_fraction = 0.0
        self.silent_drop_fraction = 0.0  # fraction of shed requests that get no response
        self.is_shedding = False  # True if requests may be shed now
        self.is_message_too_old_to_serve = self.is_message_too_old_for_503 = False  # for the current message
        self.shed_if_received_before_ns = self.drop_if_received_before_ns = 0
        self.standing_queue_delay_s = 0.0
        self.shed_request_count = 0  # since the last controller update
        self._min_queue_delay_s = _INFINITE_DELAY_S
        self._previous_min_queue_delay_s = 0.0
        self._shed_fraction_updated_at = 0.0
        if not cython.compiled:
            self.shed_thresholds_by_kind = [0] * REQUEST_KIND_COUNT
            self.request_counts_by_kind = [0] * REQUEST_KIND_COUNT
            self.smoothed_load_by_kind = [0.0] * REQUEST_KIND_COUNT
        for kind in range(REQUEST_KIND_COUNT):
            self.shed_thresholds_by_kind[kind] = 0
            self.request_counts_by_kind[kind] = 0
            self.smoothed_load_by_kind[kind] = 0.0
        self.apply_settings(rules)

    def apply_settings(self, rules: OverloadRules) -> None:
        """Apply new overload settings."""
        self.target_queue_delay_s = rules.target_queue_delay_s
        self.max_message_age_s = rules.max_message_age_s
        self.max_503s_per_s = rules.max_503s_per_s
        self.retry_after = rules.retry_after

    def observe_queue_delay(self, oldest_age_s: float, queue_delay_s: float, now: float) -> None:
        """Report the queueing delays of one event loop iteration to the overload controller.

        The controller periodically uses these delays to recompute how much load to shed.
        `oldest_age_s` is the age of the oldest message in any queue. `queue_delay_s` is that age
        for only the queues that the iteration could not empty, which have a standing backlog.
        """
        if queue_delay_s < self._min_queue_delay_s:
            self._min_queue_delay_s = queue_delay_s
        if now >= self._shed_fraction_updated_at + _CONTROLLER_UPDATE_INTERVAL_S:
            self._update_shed_fraction(now)
        self.is_shedding = (
            self.shed_fraction > 0 or queue_delay_s > self.target_queue_delay_s or oldest_age_s > self.max_message_age_s
        )

    def update_max_queueing_age(self, oldest_age_s: float, queue_delay_s: float, now_ns: int) -> None:
        """Compute the arrival times before which queued messages count as too old to be served.

        The cutoffs apply to the current event loop iteration. `oldest_age_s` is the age of the
        oldest message in any queue. `queue_delay_s` is that age for only the queues that could
        not be emptied, and so have a standing backlog.
        """
        self.is_message_too_old_to_serve = self.is_message_too_old_for_503 = False
        self.drop_if_received_before_ns = (
            now_ns - int(self.max_message_age_s * 1e9) if oldest_age_s > self.max_message_age_s else 0
        )
        self.shed_if_received_before_ns = self.drop_if_received_before_ns
        if self.shed_fraction > 0 and queue_delay_s > _MAX_AGE_AS_MULTIPLE_OF_TARGET_DELAY * self.target_queue_delay_s:
            self.shed_if_received_before_ns = now_ns - int(
                _MAX_AGE_AS_MULTIPLE_OF_TARGET_DELAY * self.target_queue_delay_s * 1e9
            )

    def drop_queued_requests(self, now_ns: int) -> None:
        """Drop all new requests of the current iteration without a response, to make room in a queue."""
        self.is_shedding = True
        self.shed_if_received_before_ns = self.drop_if_received_before_ns = now_ns

    def flag_message_if_queued_too_long(self, received_ns: int) -> None:
        """Record whether the current message has been queued for too long to be served.

        This sets `is_message_too_old_to_serve`, and also `is_message_too_old_for_503` if the
        message is too old to get any response. `received_ns` is its receive time, or 0 if the
        kernel gave no timestamp.
        """
        self.is_message_too_old_to_serve = 0 < received_ns < self.shed_if_received_before_ns
        self.is_message_too_old_for_503 = 0 < received_ns < self.drop_if_received_before_ns

    def _update_shed_fraction(self, now: float) -> None:
        """Recompute the fraction of new requests to shed from the recent queueing delay.

        This is one step of a PI controller. The share of silent drops and the threshold of each
        request class are then updated to match.
        """
        elapsed = min(now - self._shed_fraction_updated_at, _MAX_CONTROLLER_TIME_STEP_S)
        delay = min(self._min_queue_delay_s, self._previous_min_queue_delay_s)
        if self.shed_fraction > 0 or delay > self.target_queue_delay_s:
            change = _INTEGRAL_GAIN * elapsed * (delay - self.target_queue_delay_s)
            change += _PROPORTIONAL_GAIN * (delay - self.standing_queue_delay_s)
            if delay <= 0 and self.standing_queue_delay_s <= 0:
                self.shed_fraction *= _SHED_DECAY_FACTOR_PER_INTERVAL
            self.shed_fraction = min(max(self.shed_fraction + change, 0.0), 1.0)
        self.standing_queue_delay_s = delay
        self._previous_min_queue_delay_s = self._min_queue_delay_s
        self._min_queue_delay_s = _INFINITE_DELAY_S
        self._shed_fraction_updated_at = now
        self._update_drop_fraction(elapsed)
        self._update_thresholds()

    def _update_drop_fraction(self, elapsed_s: float) -> None:
        """Compute the fraction of rejected requests that get no 503, to respect the maximum 503 rate."""
        reject_budget = self.max_503s_per_s * elapsed_s
        drop_fraction = (
            1.0 - reject_budget / self.shed_request_count if self.shed_request_count > reject_budget else 0.0
        )
        self.silent_drop_fraction = (self.silent_drop_fraction + drop_fraction) / 2 if drop_fraction else 0.0
        self.shed_request_count = 0

    def _update_thresholds(self) -> None:
        """Decide what fraction of each class of requests, such as OPTIONS or INVITE, to shed.

        The total to shed is taken from the least important classes first, based on their recent
        load.
        """
        total = 0.0
        for kind in _REQUEST_KINDS_IN_SHED_ORDER:
            self.smoothed_load_by_kind[kind] = (
                self.smoothed_load_by_kind[kind]
                + self.request_counts_by_kind[kind] * _RELATIVE_CPU_COST_BY_REQUEST_KIND[kind]
            ) / 2
            self.request_counts_by_kind[kind] = 0
            total += self.smoothed_load_by_kind[kind]
        load_to_shed = self.shed_fraction * total
        for kinds in _REQUEST_KINDS_BY_PRIORITY:
            load = 0.0
            for kind in kinds:
                load += self.smoothed_load_by_kind[kind]
            fraction = 0.0
            if load_to_shed > 0:
                fraction = 1.0 if load_to_shed >= load else load_to_shed / load
            for kind in kinds:
                self.shed_thresholds_by_kind[kind] = int(fraction * _SHEDDING_HASH_RANGE)
            load_to_shed -= load

    def decide_admission(self, request_kind: int, request_hash: int) -> int:
        """Decide whether a new request is processed, rejected with 503 or silently dropped.

        `request_kind` is the request's class for load shedding, such as `REQUEST_KIND_NEW_INVITE`,
        and `request_hash` is its `load_shedding_hash`. Return `VERDICT_ADMIT`, `VERDICT_REJECT` or
        `VERDICT_DROP`.
        """
        if request_kind <= 0 or request_kind >= _REQUEST_KIND_COUNT:
            return _VERDICT_ADMIT
        self.request_counts_by_kind[request_kind] += 1
        if self.is_message_too_old_for_503:
            return _VERDICT_DROP
        high_bits = request_hash >> 16
        threshold = (
            _SHEDDING_HASH_RANGE if self.is_message_too_old_to_serve else self.shed_thresholds_by_kind[request_kind]
        )
        if high_bits >= threshold:
            return _VERDICT_ADMIT
        self.shed_request_count += 1
        return _VERDICT_DROP if high_bits < threshold * self.silent_drop_fraction else _VERDICT_REJECT

    def hash_threshold_for_shedding(self, request_kind: int) -> int:
        """Return the threshold that decides how many requests of one kind are shed under overload.

        `request_kind` is a constant such as `REQUEST_KIND_NEW_INVITE`. A request is shed if the
        16-bit hash of its first bytes is below the threshold, so 0 means that none is.
        """
        return self.shed_thresholds_by_kind[request_kind]

    def add_kernel_drops_to_shed_count(self, drop_count: int) -> None:
        """Add the requests that the kernel's socket filter dropped to the count of shed requests."""
        self.shed_request_count += drop_count
