"""The terms of a customer's SIP trunk: its calls per second (CPS), and the format in which its PBX dials."""

from __future__ import annotations

from typing import Final

import sipherd

_MIN_INTERNATIONAL_DIGITS: Final = 8


def is_over_call_rate(request: sipherd.Request, caller: sipherd.User, dialled: str, home: sipherd.Home) -> bool:
    """Count a call that a user dials, and return True if it exceeds `calls_per_second`. Free short codes pass."""
    if request.method != "INVITE" or request.transferred_by:  # other callers must not use up the user's rate
        return False
    number = sipherd.parse_number(dialled, home.of(caller.number))
    if number is not None and number.is_essential:
        return False
    return not request.rate_limit(f"cps {caller.aor}", caller.settings.calls_per_second, "SECOND")


def restore_plus(dialled: str, home: sipherd.Home) -> str:
    """Return a number that a PBX with the format "digits" has dialled, with a + if it begins with a country code."""
    if len(dialled) < _MIN_INTERNATIONAL_DIGITS or not dialled.isdigit():
        return dialled
    number = sipherd.parse_number("+" + dialled, home)
    is_international = number is not None and (number.is_valid or sipherd.parse_number(dialled, home) is None)
    return "+" + dialled if is_international else dialled
