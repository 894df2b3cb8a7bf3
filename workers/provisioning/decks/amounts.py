"""Reads prices, with their currency and unit, and billing increments. Errors are ValueErrors with the reason."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final, NamedTuple

from proxy.dialog.billing.rate import MAX_INCREMENT_S
from workers.provisioning.table_files import NumericCell

_CURRENCY_BY_SIGN: Final = {"€": "EUR", "EURO": "EUR", "£": "GBP", "US$": "USD", "$": "$"}
_CODES: Final = "USD|EURO?|GBP|CHF|CAD|AUD|NZD|SGD|HKD|JPY|CNY|INR|ZAR|BRL|MXN|SEK|NOK|DKK|PLN|CZK|HUF|RON|RUB|AED|ILS"
_CURRENCY_PATTERN: Final = re.compile(rf"(?i)(?<![a-z])(?:{_CODES})(?![a-z])|US\$|[€£$]")
_CENTS_PATTERN: Final = re.compile(r"(?i)(?<![a-z])(?:(?:euro)?cents?|cts?|pence|ppm|[cp](?=\s*/\s*m|$))(?![a-z])|¢")
_PERIOD_PATTERN: Final = re.compile(r"(?i)(?:\bper|\bpro|/)[\s_]*([1-9][0-9]{0,3})?[\s_]*(se[ck]|s\b|min)")
_PER_MINUTE_PATTERN: Final = re.compile(r"(?i)(?:\bper|\bpro|/)\s*(?:min(?:ute)?|call)\.?$")
_PLAIN_NUMBER_PATTERN: Final = re.compile(r"\+?([0-9]{0,20})(?:([.,])([0-9]{0,30}))?([eE][-+]?[0-9]{1,2})?")
_GROUPED_NUMBER_PATTERN: Final = re.compile(
    r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(?:\1[0-9]{3}){0,4}(?!\1)([.,][0-9]+)?"
)
_FREE_PATTERN: Final = re.compile(r"(?i)free|kostenlos|gratis")
_INCREMENTS_PATTERN: Final = re.compile(
    r"(?i)([0-9]{1,4})(?:[.,]0+)?\s*(?:s|se[ck]\w*\.?)?(?:\s*[-/+x,;]\s*([0-9]{1,4})\s*(?:s|se[ck]\w*\.?)?)?"
)
_INCREMENT_BY_WORDS: Final = {"per second": 1, "sekundengenau": 1, "per minute": 60, "minutengenau": 60}


class Amount(NamedTuple):
    """A number in a cell, split at its decimal mark."""

    value: Decimal
    mark: str  # the decimal mark that the cell uses; "" if none
    is_ambiguous: bool = False  # the mark may separate thousands instead, as in 1,234


def find_currencies(text: str) -> set[str]:
    """Return the ISO codes of the currencies in a text; "$" for a dollar of any country."""
    return {_CURRENCY_BY_SIGN.get(each.upper(), each.upper()) for each in _CURRENCY_PATTERN.findall(text)}


def merge_currencies(currencies: set[str]) -> set[str]:
    """Return the currencies that are certainly different."""
    return currencies - {""} - ({"$"} if any(each.endswith("D") for each in currencies) else set())


def is_in_cents(text: str) -> bool:
    """Return True if a heading or a cell gives amounts in hundredths of the currency."""
    return _CENTS_PATTERN.search(text) is not None


def find_period_s(heading: str) -> int:
    """Return the seconds for which a heading gives prices: a minute, unless it names another time."""
    match = _PERIOD_PATTERN.search(heading)
    return int(match[1] or 1) * (60 if match[2].lower() == "min" else 1) if match else 60


def parse_amount(cell: str) -> Amount:
    """Return the number in a cell, without its currency and unit."""
    text = cell.strip()
    if not text[:1].isdigit() or not text[-1].isdigit():
        text = _CENTS_PATTERN.sub("", _CURRENCY_PATTERN.sub("", _PER_MINUTE_PATTERN.sub("", text)).strip()).strip()
    if _FREE_PATTERN.fullmatch(text) or (text == "-" and find_currencies(cell)):  # Excel's accounting format
        return Amount(Decimal(0), "")
    grouped = None if isinstance(cell, NumericCell) else _GROUPED_NUMBER_PATTERN.fullmatch(text)
    if (plain := _PLAIN_NUMBER_PATTERN.fullmatch(text)) and (plain[1] or plain[3]):
        mark = "" if isinstance(cell, NumericCell) else plain[2] or ""
        return Amount(Decimal(text.replace(",", ".")), mark, grouped is not None)
    if grouped:
        return Amount(Decimal(text.replace(grouped[1], "").replace(",", ".")), (grouped[2] or "")[:1])
    raise ValueError("is a negative price" if text.startswith("-") and text[1:] else "is not a price")


def parse_increments(cell: str) -> tuple[int, ...]:
    """Return the one or two numbers of seconds in a cell such as 60/1."""
    if seconds := _INCREMENT_BY_WORDS.get(cell.lower()):
        return (seconds,)
    if not (match := _INCREMENTS_PATTERN.fullmatch(cell)):
        hint = "; a spreadsheet may have turned it into a date" if re.search(r"[0-9]{4}|[0-9]-[A-Za-z]", cell) else ""
        raise ValueError(f"is not an increment in seconds, such as 60/1{hint}")
    numbers = tuple(int(each) for each in match.groups() if each)
    if max(numbers) > MAX_INCREMENT_S:
        raise ValueError(f"is an increment of more than {MAX_INCREMENT_S} seconds")
    return numbers
