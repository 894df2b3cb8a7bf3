"""Fuzzy phone number matching: 030 555100, +49 30 555100 and 555100 may be one number."""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final

from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from proxy.shm.event_ring import normalize_search_term

_PHONE_NUMBER_PATTERN: Final = re.compile(r"\+?[\d\s()/.\-]+")
_MIN_SEARCH_DIGITS: Final = 3  # minimum digits in a search term
# minimum digits that must match if the username is shorter than the search term
MIN_DIGITS_FOR_SUFFIX_MATCH: Final = 6


def normalize_phone_number(text: str, home: Home | None = None) -> str:
    """Return a phone number's digits without leading zeros, or "" if it is not a number."""
    if not _PHONE_NUMBER_PATTERN.fullmatch(text):
        return ""
    try:
        ip_address(text)
    except ValueError:
        if (number := parse_number(text, home)) and number.is_valid and number.e164:
            return number.e164[1:]
        digits = re.sub(r"\D", "", text).lstrip("0")
        return digits if len(digits) >= _MIN_SEARCH_DIGITS else ""
    return ""


def is_spaced_term(words: Sequence[object]) -> bool:
    """Return True if several words of a command line can be one search term: a phone number, or a node."""
    text = " ".join(map(str, words))
    return len(words) > 1 and _PHONE_NUMBER_PATTERN.fullmatch(text.removeprefix("node ")) is not None


def list_dialled_forms(user_at_domain: bytes) -> list[bytes]:
    """Return how an E.164 number is dialled at home and from abroad, as in 030555100 and 004930555100."""
    digits = normalize_search_term(user_at_domain)
    number = parse_number("+" + digits.decode()) if digits.isdigit() else None
    if number is None or not (number.is_valid or user_at_domain.startswith(b"+")):
        return []
    return [re.sub(r"\D", "", number.national).encode(), b"00" + digits]


def list_other_notations(aor: bytes) -> list[bytes]:
    """Return the addresses under which a phone may try to register as a user whose name is an E.164 number."""
    name, _, domain = aor.rpartition(b"@")
    forms = [name[1:], *list_dialled_forms(aor)] if name.startswith(b"+") else []
    return [form + b"@" + domain for form in forms]


def matches_phone_number(user_at_domain: bytes, phone_number: str) -> bool:
    """Return True if the user part of `user_at_domain` matches `phone_number`."""
    user = normalize_search_term(user_at_domain)
    if not user.isdigit():
        return False
    user_digits = user.decode().lstrip("0")
    return user_digits.endswith(phone_number) or (
        len(user_digits) >= MIN_DIGITS_FOR_SUFFIX_MATCH and phone_number.endswith(user_digits)
    )
