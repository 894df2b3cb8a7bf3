"""A country's emergency numbers and other short codes."""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final

from proxy.numbers.number import Number, NumberClass
from proxy.numbers.patterns import list_matches, pattern_of

MAX_SHORT_CODE_DIGITS: Final = 7
# The numbers that reach every service, by preference. The library's example is often that of the police, such as 110.
_GENERAL_NUMBERS: Final = ("000", "112", "911", "999")
# The library has no price for these: the relay service for deaf callers, and the police's and the NHS's helplines.
_FREE_CODES: Final = {"US": ("711",), "CA": ("711",), "GB": ("101", "111")}
# Longer codes without a price are mostly directory enquiries, such as 118118, which cost as much as premium numbers.
_PUBLIC_SERVICE_DIGITS: Final = 3
_FREE: Final[frozenset[NumberClass]] = frozenset(("national", "toll_free"))


class ShortCodes:
    """The short codes of one country. Those for text messages and for one mobile network's customers do not count."""

    def __init__(self, country: str) -> None:
        import phonenumbers

        metadata: Any = phonenumbers.PhoneMetadata.short_metadata_for_region(country)
        self._country = country
        self._patterns = {
            name: re.compile(pattern_of(getattr(metadata, name, None)))
            for name in ("short_code", "toll_free", "premium_rate", "standard_rate", "carrier_specific", "sms_services")
        }
        emergency = getattr(metadata, "emergency", None)
        numbers = list_matches(pattern_of(emergency))
        is_north_american = phonenumbers.country_code_for_region(country) == 1  # where only mobile networks know 112
        preferred = [*(["911"] if is_north_american else []), *_GENERAL_NUMBERS, emergency and emergency.example_number]
        self.emergency_numbers = tuple(dict.fromkeys([each for each in preferred if each in numbers] + numbers))

    def parse(self, digits: str) -> Number | None:
        """Return a short code, or None if these digits are none."""
        if digits in self.emergency_numbers:
            return Number(digits, self._country, _FREE, True, True)
        kinds = [name for name, pattern in self._patterns.items() if pattern.fullmatch(digits)]
        is_free = "toll_free" in kinds and "carrier_specific" not in kinds and "premium_rate" not in kinds
        if is_free or digits in _FREE_CODES.get(self._country, ()):
            return Number(digits, self._country, _FREE, True)
        is_long = len(digits) > _PUBLIC_SERVICE_DIGITS
        if "short_code" not in kinds or "sms_services" in kinds or (is_long and "carrier_specific" in kinds):
            return None
        if "premium_rate" in kinds:
            return Number(digits, self._country, frozenset(("national", "premium")))
        if is_long and "standard_rate" not in kinds:
            return Number(digits, self._country, frozenset(("national", "unknown")))
        return Number(digits, self._country, frozenset(("national",)))


@cache
def load_short_codes(country: str) -> ShortCodes:
    """Return the short codes of a country (ISO 3166)."""
    return ShortCodes(country)
