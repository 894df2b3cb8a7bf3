"""The tutorial's shortcut for ordinary numbers gives the same results as `phonenumbers`, in every country."""

from __future__ import annotations

import random
import re

import phonenumbers
import pytest

from loadtests.nodes.tutorial import tutorial_policy
from tests.support.sizes import sized


@pytest.fixture(scope="module")
def policy():
    namespace = {"__name__": "policy"}
    exec(compile(tutorial_policy(), "provider.py", "exec", dont_inherit=True), namespace)
    return namespace


def list_numbers(country):
    """Return numbers around the library's examples of each type, which are dialled in both formats."""
    chance, code = random.Random(country), phonenumbers.country_code_for_region(country)
    examples = (
        phonenumbers.example_number_for_type(region, kind)
        for region in phonenumbers.region_codes_for_country_code(code)
        for kind in phonenumbers.PhoneNumberType.values()
    )
    nationals = [
        phonenumbers.national_significant_number(example)[: chance.randint(0, 12)]
        + "".join(chance.choices("0123456789", k=chance.randint(0, 9)))
        for example in filter(None, examples)
        for _ in range(sized(4, full=100))
    ]
    return [prefix + national for national in nationals for prefix in ("0", f"+{code}")]


def test_ordinary_numbers_are_converted_and_classified_as_by_the_library(policy):
    def describe(dialled, pattern):
        policy["ORDINARY"] = pattern
        return (number := policy["to_e164"](dialled)), policy["classify"](number)

    countries = set()
    for country in sorted(phonenumbers.SUPPORTED_REGIONS):
        policy.update(COUNTRY=country, COUNTRY_PREFIX=f"+{phonenumbers.country_code_for_region(country)}")
        ordinary = policy["compile_ordinary_numbers"](country)
        for dialled in filter(ordinary.fullmatch, list_numbers(country)):
            assert describe(dialled, ordinary) == describe(dialled, re.compile("(?!)")), (country, dialled)
            countries.add(country)
    assert {"DE", "AT", "CH", "FR", "NL"} <= countries


def load_policy(constants):
    source = tutorial_policy().replace('"DE", "030", "Europe/Berlin"', constants)
    exec(compile(source, "provider.py", "exec", dont_inherit=True), namespace := {"__name__": "policy"})
    return namespace


@pytest.mark.parametrize(
    ("constants", "message"), [('"UK", "020", "Europe/London"', "ISO 3166"), ('"GB", "020", "Europe/Londn"', "Londn")]
)
def test_mistyped_constant_fails_when_the_policy_is_loaded(constants, message):
    with pytest.raises((KeyError, ValueError), match=message):
        load_policy(constants)


@pytest.mark.parametrize(
    ("country", "dialled", "number"),
    [("IT", "3471234567", "+393471234567"), ("IT", "0612345678", "+390612345678"), ("ES", "612345678", "+34612345678")],
)
def test_country_without_local_numbers_needs_no_area_code(country, dialled, number):
    assert load_policy(f'"{country}", "", "UTC"')["to_e164"](dialled) == number
