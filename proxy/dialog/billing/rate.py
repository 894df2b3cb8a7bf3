"""What a carrier charges for a call. Every amount is an integer number of millionths of the currency unit."""

from __future__ import annotations

MICROS_PER_CENT = 10_000
MICROS_PER_UNIT = 1_000_000
MAX_PRICE = 10_000_000 * MICROS_PER_UNIT  # allows for weak currencies, and keeps a cost within 64 bits
MAX_INCREMENT_S = 3_600
UNLIMITED_S = 604_800  # a week, which is as long as a call is charged
_UNLIMITED_S = UNLIMITED_S  # a C constant for compiled code


class Rate:
    """A price per minute, a fee per answered call, and the increments in which a call's duration is rounded up."""

    def __init__(
        self, per_minute: int, connection_fee: int = 0, first_increment_s: int = 60, increment_s: int = 60
    ) -> None:
        if not (0 <= per_minute <= MAX_PRICE and 0 <= connection_fee <= MAX_PRICE):
            raise ValueError(f"a price must be from 0 to {MAX_PRICE // MICROS_PER_UNIT}")
        if not (0 < first_increment_s <= MAX_INCREMENT_S and 0 < increment_s <= MAX_INCREMENT_S):
            raise ValueError(f"an increment must be from 1 to {MAX_INCREMENT_S} seconds")
        self.per_minute = per_minute
        self.connection_fee = connection_fee
        self.first_increment_s = first_increment_s
        self.increment_s = increment_s
        self.encoded = b"%d %d %d %d" % (per_minute, connection_fee, first_increment_s, increment_s)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Rate) and self.encoded == other.encoded

    def __hash__(self) -> int:
        return hash(self.encoded)

    def __repr__(self) -> str:
        return f"Rate({self.per_minute}, {self.connection_fee}, {self.first_increment_s}, {self.increment_s})"

    def is_free(self) -> bool:
        """Return True if no call costs anything."""
        return self.per_minute == 0 and self.connection_fee == 0

    def round_up_s(self, duration_ms: int) -> int:
        """Return the seconds that are billed for an answered call: at least the first increment."""
        further_ms = min(duration_ms, 1_000 * _UNLIMITED_S) - 1_000 * self.first_increment_s
        if further_ms <= 0:
            return self.first_increment_s
        return self.first_increment_s + ((further_ms - 1) // (1_000 * self.increment_s) + 1) * self.increment_s

    def cost(self, duration_ms: int) -> int:
        """Return what an answered call costs, rounded up to a millionth."""
        return self.connection_fee + (self.per_minute * self.round_up_s(duration_ms) + 59) // 60

    def longest_duration_s(self, amount: int) -> int:
        """Return the longest call that an amount pays for, up to `UNLIMITED_S`; 0 if it pays for none."""
        if amount < self.cost(0):
            return 0
        if amount >= self.cost(1_000 * _UNLIMITED_S):
            return _UNLIMITED_S
        further_s = (amount - self.connection_fee) * 60 // self.per_minute - self.first_increment_s
        return self.first_increment_s + further_s - further_s % self.increment_s


def format_amount(amount: int) -> str:
    """Return an amount in the currency unit, with two to six decimals, such as 0.0125."""
    units, micros = divmod(amount, MICROS_PER_UNIT)
    text = f"{units}.{micros:06d}"
    return text[:-4] + text[-4:].rstrip("0")
