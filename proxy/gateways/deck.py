"""A carrier's rate deck: its rows, and their packed form.

A prefix is packed into a 64-bit key, with four bits per digit from bit 59 down. Each holds the digit plus one, so keys
sort as their prefixes do. A row's value has the price per minute in its low bits, and the index of its terms above.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from proxy.dialog.billing.rate import Rate

MAX_PREFIX_DIGITS: Final = 15  # E.164
PRICE_BITS: Final = 44
MAX_DISTINCT_TERMS: Final = 1 << (64 - PRICE_BITS)
TYPICAL_CALL_MS: Final = 180_000  # rates are compared by the cost of such a call, so that a connection fee counts

PRICED: Final = 0
BLOCKED: Final = 1  # the carrier takes no calls to the prefix
DELETED: Final = 2  # the next shorter prefix applies

_DIGITS_TO_KEY: Final = str.maketrans("0123456789", "123456789a")
_KEY_TO_DIGITS: Final = str.maketrans("123456789a", "0123456789", "0")


class Terms(NamedTuple):
    """What many rows of a deck have in common."""

    effective_at: int = 0  # in Unix seconds; 0 for a row that is already in effect
    status: int = PRICED
    connection_fee: int = 0
    first_increment_s: int = 60
    increment_s: int = 60


class DeckRow(NamedTuple):
    """The price of a prefix from some time on. Rows sort by prefix, and then by that time."""

    key: int
    terms: Terms
    per_minute: int = 0
    destination: str = ""

    @property
    def prefix(self) -> str:
        """The digits of the prefix; "" for the row that matches every number."""
        return unpack_prefix(self.key)

    @property
    def rate(self) -> Rate | None:
        """The row's rate; None if the prefix is blocked or deleted."""
        terms = self.terms
        if terms.status != PRICED:
            return None
        return Rate(self.per_minute, terms.connection_fee, terms.first_increment_s, terms.increment_s)


@dataclass(slots=True)
class Deck:
    """The sorted rows of a deck, in 20 bytes each."""

    keys: array[int] = field(default_factory=lambda: array("Q"))
    values: array[int] = field(default_factory=lambda: array("Q"))
    destination_indexes: array[int] = field(default_factory=lambda: array("I"))
    terms: list[Terms] = field(default_factory=list)
    destinations: list[str] = field(default_factory=list)

    @classmethod
    def from_rows(cls, sorted_rows: Iterable[DeckRow]) -> Deck:
        """Pack rows. Raise ValueError if they have too many different terms."""
        deck = cls()
        terms_indexes: dict[Terms, int] = {}
        destination_indexes: dict[str, int] = {}
        for key, terms, per_minute, destination in sorted_rows:
            index = terms_indexes.setdefault(terms, len(terms_indexes))
            if index >= MAX_DISTINCT_TERMS:
                raise ValueError(f"more than {MAX_DISTINCT_TERMS} combinations of date, fee and increments")
            deck.keys.append(key)
            deck.values.append(index << PRICE_BITS | per_minute)
            deck.destination_indexes.append(destination_indexes.setdefault(destination, len(destination_indexes)))
        deck.terms, deck.destinations = [*terms_indexes], [*destination_indexes]
        return deck

    def count_prefixes(self) -> int:
        """Return the number of different prefixes."""
        return sum(1 for _ in groupby(self.keys))

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[DeckRow]:
        terms, destinations, price_mask = self.terms, self.destinations, (1 << PRICE_BITS) - 1
        for key, value, index in zip(self.keys, self.values, self.destination_indexes, strict=True):
            yield DeckRow(key, terms[value >> PRICE_BITS], value & price_mask, destinations[index])


def pack_prefix(digits: str) -> int:
    """Return the key of a prefix of up to 15 ASCII digits."""
    return int(digits.translate(_DIGITS_TO_KEY).ljust(MAX_PREFIX_DIGITS, "0"), 16)


def unpack_prefix(key: int) -> str:
    """Return the digits of a key."""
    return f"{key:x}".translate(_KEY_TO_DIGITS)
