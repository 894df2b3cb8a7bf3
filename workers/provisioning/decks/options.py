"""The options with which an operator completes an ambiguous rate deck."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import tzinfo
from decimal import Decimal
from typing import Literal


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
