"""The example numbers of `phonenumbers`, in each format, with what the library itself says about them."""

from __future__ import annotations

import re
from collections.abc import Iterator

import phonenumbers
from phonenumbers import PhoneNumber, PhoneNumberFormat
from phonenumbers import PhoneNumberType as Type

COUNTRIES = sorted(phonenumbers.SUPPORTED_REGIONS)
SPECIAL_CLASSES = {
    Type.PREMIUM_RATE: "premium",
    Type.TOLL_FREE: "toll_free",
    Type.SHARED_COST: "shared_cost",
    Type.PERSONAL_NUMBER: "personal",
    Type.PAGER: "personal",
}


def list_examples(country: str) -> Iterator[PhoneNumber]:
    """Yield one number of each type that a country has."""
    for number_type in sorted(phonenumbers.supported_types_for_region(country)):
        yield phonenumbers.example_number_for_type(country, number_type)


def e164(number: PhoneNumber) -> str:
    return phonenumbers.format_number(number, PhoneNumberFormat.E164)


def list_domestic_forms(number: PhoneNumber) -> list[str]:
    """Return how a number is written and dialled in its own country."""
    national = phonenumbers.format_number(number, PhoneNumberFormat.NATIONAL)
    if national == phonenumbers.national_significant_number(number):  # the library has no format, so it adds no prefix
        region = phonenumbers.region_code_for_number(number)
        national = (phonenumbers.ndd_prefix_for_region(region, True) or "") + national
    international = phonenumbers.format_number(number, PhoneNumberFormat.INTERNATIONAL)
    return [e164(number), international, national, re.sub(r"\D", "", national) + "#"]


def list_classes(number: PhoneNumber, home: str) -> set[str]:
    """Return the classes that a valid number has for a caller in the country `home`."""
    number_type = phonenumbers.number_type(number)
    special = {SPECIAL_CLASSES[number_type]} if number_type in SPECIAL_CLASSES else set()
    if not phonenumbers.is_valid_number_for_region(number, home):
        return special | {"international"}
    return special | {"mobile" if number_type in (Type.MOBILE, Type.VOICEMAIL) else "national"}
