"""Reads the prefixes in a cell: one, a list, or ranges. Each function raises ValueError with the reason."""

from __future__ import annotations

import re
from typing import Final

from proxy.gateways.deck import MAX_PREFIX_DIGITS
from proxy.numbers.plan import find_plans
from workers.provisioning.damaged_cells import is_reformatted_number, is_rounded_number

MAX_RANGE_SIZE: Final = 100_000
_LIST_SEPARATOR: Final = re.compile(r"[,;|\r\n]")
_WEAK_SEPARATOR: Final = re.compile(r"[\s/]+")  # also written within one prefix
_DASH: Final = re.compile(r"\s*(?:[-\u2010-\u2015]|\.\.+|\bto\b|\bbis\b)\s*")
_WILDCARD_OR_BRACKET: Final = re.compile(r"(?<=[0-9])[*%xX]+(?![0-9*%xX])|^\((?=[^()]*\)$)|(?<=[0-9])\)$")
_GROUP: Final = re.compile(r"\+?[0-9]+(?:-\+?[0-9]+)*")
_EXIT_CODE: Final = re.compile(r"(?:\+|00|011)[\s-]*")
_AMBIGUOUS: Final = (
    "may be one prefix, or several. Write each in full, with commas between them; "
    "or pass --join-digits if spaces and dashes only group the digits of one prefix"
)


def parse_prefixes(cell: str, joins_digits: bool) -> list[str]:
    """Return the international prefixes in a cell, as digits. `*` is the empty prefix, which matches every number."""
    if cell == "*":
        return [""]
    items = _split_list(cell)
    prefixes = [prefix for item in items for prefix in _parse_item(item, joins_digits)]
    if len(items) > 1 and len({_find_country_code(prefix) for prefix in prefixes}) > 1:
        if is_reformatted_number(cell):
            raise ValueError("may be a list, or one number that a spreadsheet has reformatted")
        if len(prefixes[0]) > max(3, min(map(len, prefixes))) and not all(item[0] == "+" for item in items):
            raise ValueError("lists prefixes of several countries, or abbreviates some; write each in full with a +")
    return [*map(_check_prefix, prefixes)]


def parse_area_codes(cell: str, country_code: str, joins_digits: bool) -> list[str]:
    """Return the international prefixes for a cell of area codes. An empty cell stands for the whole country."""
    plans, codes = find_plans(country_code), []
    for item in _split_list(cell) if cell not in ("", "-") else ():
        groups = _split_groups(item)
        if joins_digits:
            groups = ["".join(groups).replace("-", "")]
        expanded = [code for group in groups for code in _expand_range(group.replace("+", "x"))]
        if len(groups) > 1 and (len({*map(len, expanded)}) > 1 or expanded != sorted(expanded)):
            raise ValueError(_AMBIGUOUS)
        codes += expanded
    if plans and plans[0].trunk_prefix == "0" and country_code == plans[0].country_code:
        codes = [code.removeprefix("0") or code for code in codes]
    return [_check_prefix(country_code + code) for code in codes or [""]]


def parse_country_code(cell: str) -> str:
    """Return the digits of a country code, such as +49 or 1-242."""
    digits = re.sub(r"[\s()-]", "", _remove_exit_code(cell.strip("() ")))
    if not (digits.isascii() and digits.isdecimal()) or digits[0] == "0":
        raise ValueError("is not one country code")
    return digits


def _split_list(cell: str) -> list[str]:
    if is_rounded_number(cell) or re.fullmatch(r"[0-9]+[.,]00?", cell):
        raise ValueError("is a number that a spreadsheet has reformatted; format the column as text")
    items = [item for each in _LIST_SEPARATOR.split(_WILDCARD_OR_BRACKET.sub("", cell)) if (item := each.strip())]
    if not items:
        raise ValueError("has no prefix")
    return items


def _split_groups(item: str) -> list[str]:
    """Return the parts of a list's item between spaces and slashes: digits, possibly with dashes."""
    groups = _WEAK_SEPARATOR.split(_DASH.sub("-", item))
    if not all(map(_GROUP.fullmatch, groups)):
        raise ValueError("is not a prefix, a list or a range")
    return groups


def _parse_item(item: str, joins_digits: bool) -> list[str]:
    if item.isascii() and item.isdecimal():
        return [_remove_exit_code(item)]
    bare = _remove_exit_code(item)
    groups = [*map(_remove_exit_code, _split_groups(bare))]
    first, *others = (_remove_exit_code(part) for group in groups for part in group.split("-"))
    country_code = _find_country_code(first)
    is_one_country = all(_find_country_code(part) == country_code for part in others)
    if others and "+" not in bare and (joins_digits or (first == country_code and _is_grouped(item, bare, first))):
        return ["".join(re.findall("[0-9]", bare))]
    if not is_one_country and bare.count("+") < len(others):
        raise ValueError(_AMBIGUOUS)
    return [prefix for group in groups for prefix in _expand_range("-".join(map(_remove_exit_code, group.split("-"))))]


def _is_grouped(item: str, bare: str, country_code: str) -> bool:
    """Return True if what follows a country code must be the rest of the same prefix, as in +49 30 or 1-242."""
    rest = re.findall("[0-9]+", bare)[1:]
    is_range = len(rest) == 1 and len(rest[0]) == len(country_code) and rest[0] > country_code
    if all(part.startswith(country_code) for part in rest):
        return False
    return (item != bare or "-" in bare) and not ("-" in bare and is_range and item == bare)


def _expand_range(group: str) -> list[str]:
    first, *others = group.split("-")
    if not group.replace("-", "").isdecimal():
        raise ValueError("is not an area code, a list or a range")
    if not others:
        return [first]
    last = others[0]
    if len(others) > 1 or len(last) != len(first) or last < first or len(first) > MAX_PREFIX_DIGITS:
        raise ValueError(f"is no range, whose ends have the same length and ascend. It {_AMBIGUOUS}")
    if int(last) - int(first) >= MAX_RANGE_SIZE:
        raise ValueError(f"is a range of more than {MAX_RANGE_SIZE:,} prefixes")
    return [f"{number:0{len(first)}}" for number in range(int(first), int(last) + 1)]


def _remove_exit_code(text: str) -> str:
    return text[match.end() :] if (match := _EXIT_CODE.match(text)) else text


def _find_country_code(digits: str) -> str:
    plans = find_plans(digits[:3])
    return plans[0].country_code if plans else digits[:3]


def _check_prefix(digits: str) -> str:
    if not digits or digits[0] == "0":
        raise ValueError("does not begin with a country code; if the deck omits it, pass --country-code")
    if len(digits) > MAX_PREFIX_DIGITS:
        raise ValueError(f"has a prefix of more than {MAX_PREFIX_DIGITS} digits")
    return digits
