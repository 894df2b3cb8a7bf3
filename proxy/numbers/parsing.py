# cython: embedsignature=True, embedsignature.format=clinic
"""Reads a dialled number: international, national, local, or a short code."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from proxy.numbers.home import Home
from proxy.numbers.number import Number
from proxy.numbers.plan import UNKNOWN_TYPE, NumberingPlan, find_plans
from proxy.numbers.short_codes import MAX_SHORT_CODE_DIGITS, load_short_codes

_SEPARATORS: Final = re.compile(r"[-.()/\s\u2010-\u2015]")
_MAX_E164_DIGITS: Final = 15
_MAX_DIALLED_DIGITS: Final = 24  # with an international prefix and a carrier selection code
_MIN_LOCAL_DIGITS: Final = 4


def parse_number(dialled: str, home: Home | None = None, *, from_carrier: bool = False) -> Number | None:
    """Read a telephone number as it is dialled or written, with the data of the library `phonenumbers`.

    Args:
        dialled: A number, or the user part of a URI. Spaces, `-./()`, URI parameters and a final `#` are ignored.
        home: Where it is dialled. Without a home, only a number with a + is read, and it counts as international.
        from_carrier: Also accept an international number without its +, and a national one without the trunk prefix.

    Returns:
        The number; None for anything else, such as a name, a star code or most extensions. An extension can look
        like a short code or a local number, so look for the user first.

    Example:
        number = sipherd.parse_number(request.uri.user, sipherd.Home("US", "312"))
        if number and not number.is_expensive:
            request.change_uri(user=number.digits)
    """
    return _parse(str.__str__(dialled), home, from_carrier)  # which accepts a subclass of str


def _parse(text: str, home: Home | None, from_carrier: bool) -> Number | None:
    has_plus = text.startswith("+")
    digits = text[1:] if has_plus else text
    if not _is_digits(digits):
        text = _SEPARATORS.sub("", unquote(text.partition(";")[0])).removesuffix("#")
        has_plus, digits = text.startswith("+"), text.removeprefix("+")
        if not _is_digits(digits):
            return None
    if len(digits) > _MAX_DIALLED_DIGITS:
        return None
    plan = None if home is None else home._plan
    if home is None or plan is None:
        return _parse_international(digits, None) if from_carrier or has_plus else None
    if len(digits) <= MAX_SHORT_CODE_DIGITS and digits in home.emergency_numbers:
        return load_short_codes(plan.region).parse(digits)
    if has_plus:
        return _parse_international(digits, plan)
    if from_carrier and (number := _parse_with_own_country_code(digits, plan)):
        return number
    return _parse_valid_national(digits, plan) or _parse_unusual(digits, home, plan, from_carrier)


def _is_digits(text: str) -> bool:
    for character in text:
        if not "0" <= character <= "9":
            return False
    return len(text) > 0


def _parse_valid_national(digits: str, plan: NumberingPlan) -> Number | None:
    """Return a valid number of the caller's own region that is dialled in national format."""
    national = plan.remove_prefix(digits)
    if national != digits and (number := _parse_valid(national, plan)):
        return number
    return _parse_valid(digits, plan) if plan.is_dialled_without_prefix(digits) else None


def _parse_valid(national: str, plan: NumberingPlan) -> Number | None:
    number_type = plan.find_type(national)
    return plan.build_number(national, number_type, True, True) if number_type else None


def _parse_with_own_country_code(digits: str, plan: NumberingPlan) -> Number | None:
    return _parse_valid(digits[len(plan.country_code) :], plan) if digits.startswith(plan.country_code) else None


def _parse_unusual(digits: str, home: Home, plan: NumberingPlan, from_carrier: bool) -> Number | None:
    """Read digits without a + that are no valid national number."""
    if prefix := plan.international_prefix.match(digits):
        if number := _parse_international(digits[prefix.end() :], plan):
            return number
    elif from_carrier and len(digits) >= MAX_SHORT_CODE_DIGITS:
        foreign = _parse_international(digits, plan)
        if number := foreign if foreign and foreign.is_valid else _parse_valid(digits, plan):
            return number
        if foreign and len(digits) > plan.lengths[-1]:
            return foreign
    if number := _parse_local(digits, home, plan):
        return number
    if len(digits) <= MAX_SHORT_CODE_DIGITS and (number := load_short_codes(plan.region).parse(digits)):
        return number
    if prefix:
        return None
    return _parse_unlisted(digits, plan, from_carrier)


def _parse_unlisted(digits: str, plan: NumberingPlan, from_carrier: bool) -> Number | None:
    """Read a number of a region that shares the caller's country code, or one that the library does not list."""
    plans = find_plans(plan.country_code)
    has_prefix = plan.trunk_prefix and digits.startswith(plan.trunk_prefix)
    if has_prefix and (number := _parse_national(plan.remove_prefix(digits), plans, plan)):
        return number
    if number := _parse_with_own_country_code(digits, plan):
        return number
    if plan.has_optional_prefix and len(digits) in plan.lengths:
        number = _parse_national(digits, plans, plan)
        return number if number and "unknown" not in number.classes else None
    return _parse_international(digits, plan) if from_carrier and len(digits) >= MAX_SHORT_CODE_DIGITS else None


def _parse_local(digits: str, home: Home, plan: NumberingPlan) -> Number | None:
    """Return a valid number that lacks the caller's area code. Only Argentina's mobiles begin with 1."""
    if len(digits) < _MIN_LOCAL_DIGITS or not plan.has_local_numbers or digits[0] == "0" or not home.area_code:
        return None
    national = plan.remove_prefix(plan.trunk_prefix + home.area_code + digits)
    return None if digits[0] == "1" and national.endswith(digits) else _parse_valid(national, plan)


def _parse_international(digits: str, home: NumberingPlan | None) -> Number | None:
    """Read the digits after a + or an international prefix."""
    if home is not None and (number := _parse_with_own_country_code(digits, home)):
        return number
    plans = find_plans(digits) if digits else ()
    if not plans:
        return None
    national = digits[len(plans[0].country_code) :]
    number = _parse_national(national, plans, home)
    if number is None or not number.is_valid:  # it may be written with the trunk prefix, as in +44 (0)20
        shorter = _parse_national(plans[0].remove_prefix(national), plans, home)
        if number is None or (shorter and shorter.is_valid):
            return shorter
    return number


def _parse_national(national: str, plans: tuple[NumberingPlan, ...], home: NumberingPlan | None) -> Number | None:
    """Read a national number of one of the regions that share a country code.

    An invalid number gets the class of the range to which it is nearest. Networks ignore extra digits, so those must
    not hide an expensive number, and a range that is newer than the library must still be reachable.
    """
    if home is not None and home in plans:  # freephone numbers are valid in several regions
        plans = (home, *[plan for plan in plans if plan is not home])
    for plan in plans:
        if number_type := plan.find_type(national):
            return plan.build_number(national, number_type, plan is home, True)
    if not plans[0].lengths[0] <= len(national) <= _MAX_E164_DIGITS - len(plans[0].country_code):
        return None
    candidates = [plan for plan in plans if plan.has_leading_digits(national)]
    candidates = candidates or [plan for plan in plans if plan is home or plan.leading_digits is None] or [plans[0]]
    ranges = [(*plan.find_nearest_range(national), plan) for plan in candidates]
    _, number_type, plan = max(ranges, key=lambda each: each[0])
    if number_type == UNKNOWN_TYPE and national[0] == "0":  # a carrier might drop the zeros of +49 00900…
        return None
    return plan.build_number(national, number_type, plan is home, False)
