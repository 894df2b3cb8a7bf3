"""Numbers as people write them: 030 555100, +49 30 555100 and 555100 may be one phone."""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Final

from proxy.shm.event_ring import stem

WRITTEN: Final = re.compile(r"\+?[\d\s()/.\-]+")
SHORTEST: Final = 3  # of what is asked for
ALIKE: Final = 6  # digits that have to be the same where a phone has fewer than was asked for


def digits_of(written: str) -> str:
    """The digits of a number without what stands for a country; empty: it is none."""
    if not WRITTEN.fullmatch(written):
        return ""
    try:
        ip_address(written)
    except ValueError:
        digits = re.sub(r"\D", "", written).lstrip("0")
        return digits if len(digits) >= SHORTEST else ""
    return ""


def is_meant(name: bytes, digits: str) -> bool:
    """Whether somebody who writes these digits may mean user@domain."""
    user = stem(name)
    if not user.isdigit():
        return False
    own = user.decode().lstrip("0")
    return own.endswith(digits) or (len(own) >= ALIKE and digits.endswith(own))
