"""`parse_number` agrees with `phonenumbers` in every country, and reads what the library alone does not."""

from __future__ import annotations

import random

import phonenumbers
import pytest

from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from tests.support.example_numbers import COUNTRIES, e164, list_classes, list_domestic_forms, list_examples
from tests.support.sizes import sized


def describe(dialled, home, **options):
    number = parse_number(dialled, home, **options)
    return number and " ".join([number.digits, *sorted(number.classes), *["free"] * number.is_free])


def test_example_numbers_of_every_country_in_each_format():
    wrong = []
    for country in COUNTRIES:
        for example in list_examples(country):
            calls = [(country, form, False) for form in list_domestic_forms(example)]
            calls += [(country, form, True) for form in (e164(example)[1:], *list_domestic_forms(example))]
            for abroad in ("US", "GB", "AU"):
                calls.append((abroad, phonenumbers.format_out_of_country_calling_number(example, abroad), False))
            for home, dialled, from_carrier in calls:
                number, classes = (
                    parse_number(dialled, Home(home), from_carrier=from_carrier),
                    list_classes(example, home),
                )
                expected = e164(example), classes, classes == {"national", "toll_free"}, False
                if not number or (number.e164, number.classes, number.is_free, number.is_emergency) != expected:
                    wrong.append((home, dialled, from_carrier, number))
    assert not wrong, wrong


def test_numbers_around_the_examples_are_valid_and_classified_as_by_the_library():
    chance, wrong = random.Random(1), []
    for country in COUNTRIES:
        for text in [*map(e164, list_examples(country))] * sized(1, full=50):
            kept = chance.randint(5, len(text))
            changed = text[:kept] + "".join(chance.choices("0123456789", k=len(text) - kept))
            number, reference = parse_number(changed, Home(country)), phonenumbers.parse(changed)
            found = number and number.is_valid and (number.e164, number.classes)
            if (found or False) != (
                phonenumbers.is_valid_number(reference) and (e164(reference), list_classes(reference, country))
            ):
                wrong.append((country, changed, number))
    assert not wrong, wrong


def test_extra_digits_hide_neither_an_expensive_class_nor_a_country():
    wrong = []
    for country in COUNTRIES:
        for example in list_examples(country):
            longer = e164(example) + "99"
            reached = [phonenumbers.parse(longer[:length]) for length in range(len(longer) - 2, len(longer) + 1)]
            expected = list_classes([*filter(phonenumbers.is_valid_number, reached)][-1], "US")
            number = parse_number(longer, Home("US"))
            is_possible = phonenumbers.is_possible_number(reached[-1]) and len(longer) <= len("+") + 15
            if number.classes != expected if number else is_possible:
                wrong.append((longer, number))
    assert not wrong, wrong


def test_local_numbers_get_the_area_code_of_the_caller():
    countries = set()
    for country in COUNTRIES:
        example = phonenumbers.example_number(country)
        home = Home().of(e164(example))
        local = phonenumbers.national_significant_number(example).removeprefix(home.area_code)
        assert phonenumbers.is_valid_number_for_region(example, home.country)
        lengths = phonenumbers.PhoneMetadata.metadata_for_region(country).fixed_line.possible_length_local_only
        if len(local) in lengths and local[0] > "1":
            assert describe(local, home) == f"{e164(example)} national", country
            countries.add(country)
    assert {"US", "GB", "BR", "AR"} <= countries


def test_emergency_numbers_are_exactly_those_of_the_library():
    dialled = [f"{value:0{length}}" for length in (2, 3) for value in range(10**length)]
    for country in COUNTRIES:
        home = Home(country)
        for digits in home.emergency_numbers:
            assert phonenumbers.is_emergency_number(digits, country), country
            for number in (parse_number(form, home) for form in (digits, f"{digits}#", f"{digits}%23", f"+{digits}")):
                assert (number.digits, number.is_emergency, number.is_essential) == (digits, True, True), country
        if country in ("GB", "FR", "IT", "BR", "IN", "AU", "US"):
            expected = {each for each in dialled if phonenumbers.is_emergency_number(each, country)}
            assert expected == {each for each in dialled if (n := parse_number(each, home)) and n.is_emergency}


@pytest.mark.parametrize(
    ("country", "essential", "others"),
    [
        ("FR", "114 115 119 191 196 197 116117", "3949 118712 224 740 611"),
        ("US", "988 711", "611 411 24280 8005550142"),
        ("GB", "111 101 116123", "118118 4444 248 123"),
        ("IN", "1098", "1161234 121"),
    ],
)
def test_free_short_codes_are_essential_unless_they_are_a_carriers_own(country, essential, others):
    numbers = {each: parse_number(each, Home(country)) for each in (essential + " " + others).split()}
    assert [each for each, number in numbers.items() if number and number.is_essential] == essential.split()


CHICAGO, LONDON, BERLIN = "+13125550100", "+442079460000", "+4930555100"
SYDNEY, MUMBAI, SAO_PAULO, ROME = "+61255501234", "+912223456789", "+551123456789", "+390612345678"


@pytest.mark.parametrize(
    ("caller", "dialled", "expected"),
    [
        *((CHICAGO, each, "+13125550142 national") for each in ("13125550142", "555-0142", "5550142%23")),
        (CHICAGO, "1 876 555 0123", "+18765550123 international"),
        (CHICAGO, "4165550123", "+14165550123 international"),
        (CHICAGO, "1416555012399", "+1416555012399 international"),
        (CHICAGO, "2755550123", "+12755550123 national"),  # an area code that the library does not know
        (CHICAGO, "1900555123499", "+1900555123499 national premium"),
        (CHICAGO, "011881612345678", "+881612345678 international satellite"),
        (CHICAGO, "01180012345678", "+80012345678 international toll_free free"),
        (CHICAGO, "011448001234567", "+448001234567 international toll_free"),
        (CHICAGO, "411", "411 national"),
        *((CHICAGO, each, None) for each in ("100", "2000", "20000", "200000", "011", "1", "+1312555", "999")),
        ("+441614960000", "4960123", "+441614960123 national"),
        (LONDON, "+44 (0)20 7946 0123", "+442079460123 national"),
        (LONDON, "07012345678", "+447012345678 national personal"),
        (LONDON, "118118", "118118 national unknown"),
        (BERLIN, "8001234567", "+49308001234567 national"),
        (BERLIN, "09002123456", "+499002123456 national premium"),
        (BERLIN, "0103309001234", "+49103309001234 national unknown"),
        (BERLIN, "030555101;npdi", "+4930555101 national"),
        *((BERLIN, each, None) for each in ("", "+", "#", "bob", "*97", "٠٣٠٥٥٥١٠١", "+49009001234567", "+9991234567")),
        (SYDNEY, "1800123456", "+611800123456 national toll_free free"),
        (SYDNEY, "1300123456", "+611300123456 national shared_cost"),
        (SYDNEY, "131234", "+61131234 national shared_cost"),
        (SYDNEY, "55509876", "+61255509876 national"),
        (MUMBAI, "23450000", "+912223450000 national"),
        ("+81312345678", "23456789", "+81323456789 national"),
        ("+525512345678", "23456789", "+525523456789 national"),
        (MUMBAI, "9876543210", "+919876543210 mobile"),
        (MUMBAI, "18001234567", "+9118001234567 national toll_free free"),
        (SAO_PAULO, "0 15 21 2345 6789", "+552123456789 national"),
        (SAO_PAULO, "00 21 44 20 7946 0000", "+442079460000 international"),
        (SAO_PAULO, "961234567", "+5511961234567 mobile"),
        ("+541123456789", "1523456789", "+5491123456789 mobile"),
        (ROME, "0212345678", "+390212345678 national"),
        (ROME, "3471234567", "+393471234567 mobile"),
        ("+74951234567", "87012345678", "+77012345678 international"),
    ],
)
def test_numbers_as_users_dial_them(caller, dialled, expected):
    assert describe(dialled, Home("DE", "040").of(caller)) == expected


@pytest.mark.parametrize(
    ("country", "sent", "expected"),
    [
        *(("US", each, "+13125550142") for each in ("3125550142", "13125550142", "%2B13125550142")),
        *(("GB", each, LONDON) for each in ("442079460000", "02079460000", "2079460000", "00442079460000")),
        *((each, "442079460000", LONDON) for each in ("US", "DE", "")),
        ("US", "2755550123", "+12755550123"),
        ("IT", "3931234567", "+393931234567"),
    ],
)
def test_numbers_as_carriers_send_them(country, sent, expected):
    assert parse_number(sent, Home(country), from_carrier=True).e164 == expected


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        *((each, ("GB", "20")) for each in ("", "100", "alice", "+", "+447400123456", "+80012345678", "+999123")),
        ("+441614960000", ("GB", "161")),
        ("+14165550123", ("CA", "416")),
        ("+4915112345678", ("DE", "")),
    ],
)
def test_provider_supplies_what_the_callers_number_does_not_tell(caller, expected):
    home = Home("GB", "020").of(caller)
    assert (home.country, home.area_code) == expected
