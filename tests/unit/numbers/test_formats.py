"""A number that is written for a PBX means the same when the PBX dials or presents it."""

from __future__ import annotations

import pytest

from proxy.numbers.formats import NUMBER_FORMATS, read_any_format, write_number
from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from tests.support.example_numbers import COUNTRIES, e164, list_examples
from tests.support.sizes import sized


@pytest.mark.parametrize(
    ("own", "number", "national"),
    [
        ("+49305552000", "+4989333333", "089333333"),
        ("+49305552000", "+442079460000", "00442079460000"),
        ("+13125550100", "+12125550142", "2125550142"),
        ("+13125550100", "+442079460000", "011442079460000"),
        ("+442079460000", "+447400123456", "07400123456"),
        ("+390212345678", "+390612345678", "0612345678"),
        ("reception", "+4989333333", "+4989333333"),
    ],
)
def test_number_is_written_as_in_the_pbxs_country(own, number, national):
    home = Home().of(own)
    assert [write_number(number, each, home) for each in NUMBER_FORMATS] == [number, number[1:], national]


@pytest.mark.parametrize("text", ["100", "55512", "112", "anonymous", "", "*97"])
def test_extensions_and_names_are_no_public_numbers(text):
    assert read_any_format(text, Home().of("+49305552000")) == ""


def test_every_example_number_can_be_dialled_and_presented_as_it_was_written():
    for country in COUNTRIES[:: sized(12, full=1)]:
        home = Home(country)
        for number in map(e164, list_examples(country)):
            written = [write_number(number, each, home) for each in NUMBER_FORMATS]
            assert parse_number(written[-1], home).digits == number
            assert {read_any_format(text, home) for text in written if len(text) > 6} <= {number}, (country, written)
