"""Reads a number that a person has entered or a spreadsheet has saved, in order to store it."""

from __future__ import annotations

from typing import Final

from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number

_MIN_DIGITS: Final = 7  # fewer are an extension or a short code


def normalize_number(text: str, home: Home) -> str:
    """Return a public number in E.164 format, or "" for a name, an extension, a short code or a local number.

    A spreadsheet drops a leading + or 0. So bare digits are accepted only if they can be dialled in the home's country
    as they are, and are no other number with a +.

    Args:
        text: The number in international format, or in the national format of the home's country.
        home: Its area code is not used.

    Raises:
        ValueError: The number may have lost its first character. The message shows what it could mean.

    Example:
        number = sipherd.normalize_number("(312) 555-0142", sipherd.Home("US"))
    """
    country = Home(home.country)
    if text.startswith("+"):
        return number.e164 if (number := parse_number(text, country)) else ""
    if sum(map(str.isdigit, text)) < _MIN_DIGITS:
        return ""
    as_dialled = _read_valid(text, country)
    if not text.isdigit() or text[0] == "0":
        return as_dialled
    meanings = {as_dialled or _read_valid("0" + text, country), _read_valid("+" + text, country)} - {""}
    if meanings - {as_dialled}:
        raise ValueError(f"{text} may have lost a + or a 0 in a spreadsheet: write {' or '.join(sorted(meanings))}")
    return as_dialled


def _read_valid(text: str, home: Home) -> str:
    number = parse_number(text, home)
    return number.e164 if number is not None and number.is_valid else ""
