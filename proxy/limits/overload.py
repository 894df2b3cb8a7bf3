"""Overload control: shed a fraction of new requests based on queueing delay.

The input is the standing queue delay: the age of the oldest message in loop iterations that could
not drain the queue. A queue that one iteration drains was only a burst or a scheduling delay. When
the minimum delay over 0.1 s stays above the target, a PI controller modelled on PIE (RFC 8033)
adjusts `pressure`, the fraction of new work to shed. The least important requests are shed first.
Messages of existing dialogs and transactions are never shed.

Under pressure, requests that have waited several times the target are shed before all others. They
would be served late, and at the start of an overload they make up most of the queue.

A hash of the request's bytes selects which requests are shed. A retransmission is therefore treated
like its original, and a dropped request is not admitted half a second later.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import cython

# Request classes for load shedding.
ESTABLISHED: Final = 0  # part of a dialog or transaction: never shed
OPTIONS: Final = 1
REGISTER: Final = 2  # from an unknown user agent
INVITE: Final = 3
OTHER: Final = 4
REFRESH: Final = 5  # REGISTER from a registered phone, or with credentials
KINDS: Final = 6

AGED: Final = 5  # requests older than this multiple of the target are shed first

ADMIT: Final = 0
REFUSE: Final = 1  # with a 503
DROP: Final = 2  # the request is stale, or there is no capacity to respond

INTERVAL: Final = 0.05  # seconds between controller updates
INTEGRAL: Final = 12.5  # pressure change per second, per second of excess delay
PROPORTIONAL: Final = 5.0  # critically damped with the integral gain; time constant 0.2 s
EASING: Final = 0.93  # pressure factor after an interval without a queue, as in PIE
LONGEST: Final = 0.2  # cap on the elapsed time used in an update
EVERYTHING: Final = 65_536  # exclusive upper bound of the 16-bit hash value
DRAWN_BYTES: Final = 256  # the first line and the topmost Via, with its branch
AGES: Final = 1_000.0  # seconds; longer than any real queueing delay
FACTOR: Final = 0x9E3779B1
MASK: Final = 0xFFFFFFFF

# Shedding order, and the cost of each request class relative to an OPTIONS.
_ORDER = (OPTIONS, REGISTER, INVITE, OTHER, REFRESH)
_RANKS = ((OPTIONS,), (REGISTER, INVITE, OTHER), (REFRESH,))
_COSTS = {OPTIONS: 1, REGISTER: 1, INVITE: 7, OTHER: 3, REFRESH: 1}
_ADMIT = ADMIT
_REFUSE = REFUSE
_DROP = DROP
_KINDS = KINDS
_EVERYTHING = EVERYTHING
_DRAWN_BYTES = DRAWN_BYTES
_FACTOR = FACTOR
_MASK = MASK


def draw(data: bytes, salt: int) -> int:
    """Return a 32-bit hash of a request's first bytes, the same for each retransmission.

    The upper 16 bits decide whether the request is shed.
    """
    p = data
    size = min(len(data), _DRAWN_BYTES) & ~3
    value = salt
    at = 0
    while at < size:
        word = p[at] << 24 | p[at + 1] << 16 | p[at + 2] << 8 | p[at + 3]
        value = ((value ^ word) * _FACTOR) & _MASK
        value ^= value >> 15
        at += 4
    return value


class OverloadRules(NamedTuple):
    """Overload control settings.

    `answers` is the maximum number of 503 responses per second and worker. The other fields are in
    seconds.
    """

    target: float = 0.005  # acceptable queueing delay
    stale: float = 0.5  # age at which the sender has already retransmitted
    answers: float = 10_000.0
    retry_after: int = 10


class Shedder:
    """The overload controller of one worker, which decides whether to shed a new request.

    It receives the queueing delay in every loop iteration. A message received before
    `aged_before_ns` is too old to be served in time; one received before `late_before_ns` is too
    old to get any response. Both are 0 while no message is that old.
    """

    def __init__(self, rules: OverloadRules, salt: int = 0) -> None:
        self.salt = salt & MASK
        self.pressure = 0.0
        self.silent = 0.0  # fraction of shed requests that get no response
        self.active = False  # True if requests may be shed now
        self.aged = self.late = False  # for the current message
        self.aged_before_ns = self.late_before_ns = 0
        self.delay = 0.0  # standing queue delay in seconds
        self.turned_away = 0  # since the last controller update
        self._least = AGES
        self._before = 0.0
        self._looked_at = 0.0
        if not cython.compiled:
            self.thresholds = [0] * KINDS
            self.offered = [0] * KINDS
            self.shares = [0.0] * KINDS
        for kind in range(KINDS):
            self.thresholds[kind] = 0
            self.offered[kind] = 0
            self.shares[kind] = 0.0
        self.use_rules(rules)

    def use_rules(self, rules: OverloadRules) -> None:
        """Apply new overload settings."""
        self.target = rules.target
        self.stale = rules.stale
        self.answers = rules.answers
        self.retry_after = rules.retry_after

    def observe(self, waited: float, standing: float, now: float) -> None:
        """Record the queueing delays of one loop iteration, and update the controller if due.

        `waited` is the age of the oldest message, and `standing` the age of the oldest message of a
        queue that was not drained, both in seconds.
        """
        if standing < self._least:
            self._least = standing
        if now >= self._looked_at + INTERVAL:
            self.look(now)
        self.active = self.pressure > 0 or standing > self.target or waited > self.stale

    def date(self, waited: float, standing: float, now_ns: int) -> None:
        """Compute the receive times before which messages are too old in this iteration.

        `waited` and `standing` are the values passed to `observe`.
        """
        self.aged = self.late = False
        self.late_before_ns = now_ns - int(self.stale * 1e9) if waited > self.stale else 0
        self.aged_before_ns = self.late_before_ns
        if self.pressure > 0 and standing > AGED * self.target:
            self.aged_before_ns = now_ns - int(AGED * self.target * 1e9)

    def note_age(self, received_ns: int) -> None:
        """Classify the current message by its receive time; 0 means no kernel timestamp."""
        self.aged = 0 < received_ns < self.aged_before_ns
        self.late = 0 < received_ns < self.late_before_ns

    def look(self, now: float) -> None:
        """Run one PI controller step, then update the drop fraction and the thresholds."""
        elapsed = min(now - self._looked_at, LONGEST)
        delay = min(self._least, self._before)
        if self.pressure > 0 or delay > self.target:
            change = INTEGRAL * elapsed * (delay - self.target)
            change += PROPORTIONAL * (delay - self.delay)
            if delay <= 0 and self.delay <= 0:
                self.pressure *= EASING
            self.pressure = min(max(self.pressure + change, 0.0), 1.0)
        self.delay = delay
        self._before = self._least
        self._least = AGES
        self._looked_at = now
        self.budget(elapsed)
        self.share_out()

    def budget(self, elapsed: float) -> None:
        """Compute the fraction of shed requests to drop silently to stay within the 503 rate."""
        granted = self.answers * elapsed
        unsaid = 1.0 - granted / self.turned_away if self.turned_away > granted else 0.0
        self.silent = (self.silent + unsaid) / 2 if unsaid else 0.0
        self.turned_away = 0

    def share_out(self) -> None:
        """Compute the shedding threshold of each request class from its recent load."""
        total = 0.0
        for kind in _ORDER:
            self.shares[kind] = (self.shares[kind] + self.offered[kind] * _COSTS[kind]) / 2
            self.offered[kind] = 0
            total += self.shares[kind]
        left = self.pressure * total
        for rank in _RANKS:
            load = 0.0
            for kind in rank:
                load += self.shares[kind]
            part = 0.0
            if left > 0:
                part = 1.0 if left >= load else left / load
            for kind in rank:
                self.thresholds[kind] = int(part * _EVERYTHING)
            left -= load

    def verdict(self, kind: int, drawn: int) -> int:
        """Return ADMIT, REFUSE or DROP for a new request with this class and hash."""
        if kind <= 0 or kind >= _KINDS:
            return _ADMIT
        self.offered[kind] += 1
        if self.late:
            return _DROP
        place = drawn >> 16
        threshold = _EVERYTHING if self.aged else self.thresholds[kind]
        if place >= threshold:
            return _ADMIT
        self.turned_away += 1
        return _DROP if place < threshold * self.silent else _REFUSE

    def threshold(self, kind: int) -> int:
        """Return the hash value below which requests of this class are shed."""
        return self.thresholds[kind]

    def unread(self, count: int) -> None:
        """Count requests that the kernel dropped on this worker's behalf as shed."""
        self.turned_away += count
