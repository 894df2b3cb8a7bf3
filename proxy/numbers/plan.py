"""A country's numbering plan, compiled from the library's metadata.

One regular expression gives a number's type, where `phonenumbers.parse` and `number_type` try dozens.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, Final

from proxy.numbers.caller_id_prefixes import list_caller_id_prefixes
from proxy.numbers.number import NO_COUNTRY, Number, NumberClass
from proxy.numbers.patterns import NO_MATCH, allow_beginnings, pattern_of

UNKNOWN_TYPE: Final = "unknown"
# The library's types, in the order in which it tries them, with the class that each adds.
_CLASS_BY_TYPE: Final[dict[str, NumberClass | None]] = {
    "premium_rate": "premium",
    "toll_free": "toll_free",
    "shared_cost": "shared_cost",
    "voip": None,
    "personal_number": "personal",
    "pager": "personal",
    "uan": None,
    "voicemail": None,
    "fixed_line": None,
    "mobile": None,
}
# Digits with which an ordinary number can begin are no evidence of an expensive one.
_ORDINARY_TYPES_FIRST: Final = dict.fromkeys(("fixed_line", "mobile", "voip", "uan", "toll_free", *_CLASS_BY_TYPE))
_MOBILE_TYPES: Final = ("mobile", "voicemail")  # the library's voicemail numbers are those of mobile networks
_MIN_RANGE_DIGITS: Final = 2
_UNIVERSAL_FREEPHONE: Final = 800

_Matcher = Callable[..., re.Match[str] | None]


class NumberingPlan:
    """The long numbers of one region. A national number is what follows the country code."""

    def __init__(self, metadata: Any, formats: Any, shares_country_code: bool) -> None:
        self._metadata = metadata
        self.region: str = metadata.id
        self.country_code = str(metadata.country_code)
        self.shares_country_code = shares_country_code  # with other regions
        self.e164_prefix = "+" + self.country_code
        self.trunk_prefix: str = metadata.national_prefix or ""
        self.lengths: tuple[int, ...] = metadata.general_desc.possible_length
        self.has_local_numbers = bool(self.trunk_prefix or metadata.general_desc.possible_length_local_only)
        self.withholds_by_prefix = list_caller_id_prefixes(self.country_code)
        self.caller_id_prefixes = tuple(self.withholds_by_prefix)
        self.international_prefix = re.compile(metadata.international_prefix or NO_MATCH)
        self.leading_digits = re.compile(metadata.leading_digits) if metadata.leading_digits else None
        self._prefix = re.compile(metadata.national_prefix_for_parsing or NO_MATCH)
        self._prefix_replacement: str = metadata.national_prefix_transform_rule or ""
        self._formats = [each for each in formats if self.trunk_prefix]
        self.has_optional_prefix = not any(map(self._needs_prefix, self._formats))
        self._classes = {name: self._list_classes(name) for name in (*_CLASS_BY_TYPE, UNKNOWN_TYPE)}
        # These are slow to compile, and many plans never need them.
        self._match_type: _Matcher | None = None
        self._match_beginning: _Matcher | None = None
        self._prefix_rules: list[tuple[re.Pattern[str], bool]] | None = None

    def find_type(self, national: str) -> str:
        """Return the library's name for the type of a valid national number; "" for any other."""
        if self._match_type is None:
            self._match_type = self._compile_types(_CLASS_BY_TYPE, str)
        match = self._match_type(national)
        return "" if match is None else match.lastgroup or ""

    def find_nearest_range(self, national: str) -> tuple[int, str]:
        """Return how many first digits an invalid number shares with a valid one, and the type of that."""
        if self._match_beginning is None:
            self._match_beginning = self._compile_types(_ORDINARY_TYPES_FIRST, allow_beginnings)
        for length in range(len(national), _MIN_RANGE_DIGITS - 1, -1):
            if match := self._match_beginning(national, 0, length):
                return length, match.lastgroup or UNKNOWN_TYPE
        return 0, UNKNOWN_TYPE

    def has_leading_digits(self, national: str) -> bool:
        """Return True if a number begins with digits that are this region's part of a shared country code."""
        return self.leading_digits is not None and self.leading_digits.match(national) is not None

    def remove_prefix(self, digits: str) -> str:
        """Return what follows the trunk prefix and any carrier selection code; `digits` if they have neither."""
        match = self._prefix.match(digits)
        if match is None:
            return digits
        if self._prefix_replacement and match[self._prefix.groups] is not None:
            return match.expand(self._prefix_replacement) + digits[match.end() :]
        return digits[match.end() :]

    def is_dialled_without_prefix(self, national: str) -> bool:
        """Return True for a number such as Australia's 1800, an Indian mobile, or any number in the US or Italy."""
        if self.has_optional_prefix:
            return True
        if self._prefix_rules is None:
            self._prefix_rules = [self._compile_prefix_rule(each) for each in self._formats]
        for pattern, needs_prefix in self._prefix_rules:
            if pattern.fullmatch(national):
                return not needs_prefix
        return False

    def build_number(self, national: str, number_type: str, is_domestic: bool, is_valid: bool) -> Number:
        """Return a number of this plan as it is seen from inside or outside its region."""
        is_free = is_valid and number_type == "toll_free" and (is_domestic or self.region == NO_COUNTRY)
        classes = self._classes[number_type][0 if is_domestic else 1]
        fields = self.e164_prefix + national, self.region, classes, is_free, False, is_valid
        return tuple.__new__(Number, fields)  # a named tuple's constructor is interpreted

    def _compile_types(self, number_types: Iterable[str], adapt: Callable[[str], str]) -> _Matcher:
        """Return a function whose match has the first fitting type as `lastgroup`. `adapt` changes each pattern."""
        groups = [f"(?P<{name}>{adapt(pattern_of(getattr(self._metadata, name)))})" for name in number_types]
        return re.compile("|".join(groups)).fullmatch

    def _compile_prefix_rule(self, number_format: Any) -> tuple[re.Pattern[str], bool]:
        leading_digits = (number_format.leading_digits_pattern or [""])[-1]
        return re.compile(f"(?={leading_digits}){number_format.pattern}"), self._needs_prefix(number_format)

    def _needs_prefix(self, number_format: Any) -> bool:
        is_written = self.trunk_prefix in (number_format.national_prefix_formatting_rule or "").replace("\\1", "")
        return is_written and not number_format.national_prefix_optional_when_formatting

    def _list_classes(self, number_type: str) -> tuple[frozenset[NumberClass], frozenset[NumberClass]]:
        """Return the classes of a type for a domestic caller and for a foreign one."""
        special: list[NumberClass] = [name] if (name := _CLASS_BY_TYPE.get(number_type, "unknown")) else []
        if self.region == NO_COUNTRY and self._metadata.country_code != _UNIVERSAL_FREEPHONE:
            special.append("satellite")
        domestic: NumberClass = "mobile" if number_type in _MOBILE_TYPES else "national"
        return frozenset((domestic, *special)), frozenset(("international", *special))


def is_known_country(country: str) -> bool:
    """Return True for a code of ISO 3166 that has a numbering plan."""
    import phonenumbers

    return country in phonenumbers.SUPPORTED_REGIONS


@cache
def load_plan(country: str) -> NumberingPlan:
    """Return a country's plan. Raise ValueError if it has none."""
    import phonenumbers

    if not is_known_country(country):
        raise ValueError(f'the country must be a code of ISO 3166, such as "GB", not "{country}"')
    # Countries that share a code have the formats of the first.
    regions = phonenumbers.region_codes_for_country_code(phonenumbers.country_code_for_region(country))
    main: Any = phonenumbers.PhoneMetadata.metadata_for_region(regions[0])
    return NumberingPlan(phonenumbers.PhoneMetadata.metadata_for_region(country), main.number_format, len(regions) > 1)


@cache
def load_plans_of_code(country_code: str) -> tuple[NumberingPlan, ...]:
    """Return the plans that share a country code of up to three digits; none if it is not assigned."""
    import phonenumbers

    regions = () if country_code[0] == "0" else phonenumbers.region_codes_for_country_code(int(country_code))
    if NO_COUNTRY in regions:
        return (NumberingPlan(phonenumbers.PhoneMetadata.metadata_for_nongeo_region(int(country_code)), (), False),)
    return tuple(map(load_plan, regions))


def find_plans(international: str) -> tuple[NumberingPlan, ...]:
    """Return the plans for the country code with which some digits begin; none if there is no such code."""
    for length in (1, 2, 3):
        if plans := load_plans_of_code(international[:length]):
            return plans
    return ()
