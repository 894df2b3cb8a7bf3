"""The formats in which a PBX writes and expects public numbers."""

from __future__ import annotations

import re
from typing import Final

from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number

NUMBER_FORMATS: Final = ("plus", "digits", "national")  # +49305552123, 49305552123 and 0305552123
_MIN_DIGITS: Final = 7  # fewer are an extension or a short code


def read_any_format(text: str, home: Home) -> str:
    """Return a public number in E.164 format, whichever format it has; "" for a name, an extension or a short code."""
    number = parse_number(text, home, from_carrier=True) if len(text) >= _MIN_DIGITS else None
    return number.e164 if number is not None and (number.is_valid or text[0] in "+0") else ""


def write_number(e164: str, number_format: str, home: Home) -> str:
    """Return a number in one of `NUMBER_FORMATS`.

    In the national format, a foreign number has the international prefix of `home`, or a + if that has several.
    """
    if number_format == "digits":
        return e164[1:]
    if number_format == "plus" or not home.country:
        return e164
    import phonenumbers

    try:
        number = phonenumbers.parse(e164)
    except phonenumbers.NumberParseException:
        return e164
    if number.country_code == phonenumbers.country_code_for_region(home.country):
        text = phonenumbers.format_number(number, phonenumbers.PhoneNumberFormat.NATIONAL)
    else:
        text = phonenumbers.format_out_of_country_calling_number(number, home.country)
    digits = re.sub(r"[^+0-9]", "", text)
    # A call back must reach the same number, but the library adds no trunk prefix to a range that it does not list.
    return digits if (read := parse_number(digits, home)) is not None and read.digits == e164 else e164
