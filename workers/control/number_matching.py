"""Fuzzy phone number matching: 030 555100, +49 30 555100 and 555100 may be one number."""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Final

from proxy.shm.event_ring import stem

WRITTEN: Final = re.compile(r"\+?[\d\s()/.\-]+")
SHORTEST: Final = 3  # minimum digits in a search term
ALIKE: Final = 6  # minimum digits that must match if the username is shorter than the search term


def digits_of(written: str) -> str:
    """Return a phone number's digits without leading zeros, or "" if it is not a number."""
    if not WRITTEN.fullmatch(written):
        return ""
    try:
        ip_address(written)
    except ValueError:
        digits = re.sub(r"\D", "", written).lstrip("0")
        return digits if len(digits) >= SHORTEST else ""
    return ""


def is_meant(name: bytes, digits: str) -> bool:
    """Return True if the user part of user@domain matches the digits searched for."""
    user = stem(name)
    if not user.isdigit():
        return False
    own = user.decode().lstrip("0")
    return own.endswith(digits) or (len(own) >= ALIKE and digits.endswith(own))
