"""The emergency numbers of a country, from the data of `phonenumbers`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

# The numbers that reach every service, by preference. The library's example is often that of the police, such as 110.
_GENERAL_NUMBERS: Final = ("000", "112", "911", "999")


def is_known_country(country: str) -> bool:
    """Return True for a code of ISO 3166 that has a numbering plan."""
    import phonenumbers  # only a policy that names its country needs it

    return country in phonenumbers.SUPPORTED_REGIONS


@cache
def list_emergency_numbers(country: str) -> tuple[str, ...]:
    """Return the emergency numbers of a country (ISO 3166), the general one first; none for an unknown code."""
    import phonenumbers  # only a policy that names its country needs it

    metadata = phonenumbers.PhoneMetadata.short_metadata_for_region(country)
    if metadata is None or metadata.emergency is None:
        return ()
    description = metadata.emergency
    numbers = [*_list_matches(description.national_number_pattern or "", description.possible_length)]
    is_north_american = phonenumbers.country_code_for_region(country) == 1  # where only mobile networks know 112
    preferred = [*(["911"] if is_north_american else []), *_GENERAL_NUMBERS, description.example_number]
    return tuple(dict.fromkeys([number for number in preferred if number in numbers] + numbers))


def _list_matches(pattern: str, lengths: tuple[int, ...]) -> Iterator[str]:
    for length in lengths:
        yield from filter(re.compile(pattern).fullmatch, (f"{value:0{length}}" for value in range(10**length)))
