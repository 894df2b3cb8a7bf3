"""The prices by which the carriers write their own bill. They share no arithmetic with the server."""

from __future__ import annotations

from collections.abc import Mapping
from fractions import Fraction
from math import ceil
from typing import Final, NamedTuple


class Tariff(NamedTuple):
    """A price in cents, with a fee per answered call, and the first and the further increments."""

    per_minute: Fraction
    fee: Fraction = Fraction(0)
    first_s: int = 60
    then_s: int = 60

    def charge(self, seconds: float) -> Fraction:
        """Return the cents for an answered call."""
        further = max(ceil((round(seconds, 3) - self.first_s) / self.then_s), 0)
        return self.fee + self.per_minute * (self.first_s + further * self.then_s) / 60


Decks = Mapping[str, Mapping[str, Tariff]]  # by carrier and prefix

# North is the cheaper one, so the order of the carriers is that of the tutorial.
DECKS: Final[Decks] = {
    "north": {"49": Tariff(Fraction(18), first_s=1, then_s=1)},
    "south": {
        "49": Tariff(Fraction(21), Fraction(1, 2), first_s=6, then_s=6),
        "491": Tariff(Fraction(333, 10), first_s=10, then_s=1),
    },
}


def find_tariff(deck: Mapping[str, Tariff], number: str) -> Tariff:
    """Return the tariff of the longest prefix of a number."""
    return deck[max((prefix for prefix in deck if number.startswith(f"+{prefix}")), key=len)]


def format_deck(deck: Mapping[str, Tariff]) -> str:
    """Return a deck as the CSV file that its carrier sends."""
    rows = [
        f"{prefix},{float(each.per_minute / 100):.6f},{float(each.fee / 100):.6f},{each.first_s}/{each.then_s}\n"
        for prefix, each in deck.items()
    ]
    return "Prefix,Rate,Connection fee,Increments\n" + "".join(rows)
