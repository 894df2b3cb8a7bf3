"""The options with which an operator completes an ambiguous rate deck."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import tzinfo
from decimal import Decimal
from typing import Literal
from zoneinfo import ZoneInfo

from proxy.errors import SipherdError


@dataclass(frozen=True)
class DeckOptions:
    """The options of `sipherd db import-rates`; see docs/lcr.md."""

    scope: Literal["", "complete", "partial"] = ""  # "" is complete, unless that would remove most prefixes
    country_code: str = ""
    joins_digits: bool = False
    decimal_mark: str = ""
    date_order: str = ""  # "dmy" or "mdy"
    time_zone: tzinfo | None = None  # None: the one that the file names, or else UTC
    effective: str = ""  # this and the next: for the rows that have none
    increments: str = ""
    origin: str = ""  # a caller ID in international format
    exchange_rate: Decimal | None = None
    takes_highest_duplicate: bool = False

    def __post_init__(self) -> None:
        if self.origin and not (self.origin.startswith("+") and self.origin[1:].isdecimal()):
            raise SipherdError("--origin must be a number such as +12125550100")


def parse_time_zone(name: str) -> tzinfo:
    """Return the time zone of a deck's dates, or raise SipherdError."""
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise SipherdError("--time-zone must be a name such as Europe/Berlin") from None


def parse_exchange_rate(text: str) -> Decimal:
    """Return the factor that converts a deck's amounts, or raise SipherdError."""
    if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,12})?", text) or not Decimal(text):
        raise SipherdError("--exchange-rate must be a positive number such as 0.92")
    return Decimal(text)
