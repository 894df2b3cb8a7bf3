"""Reads the name of a user or an alias, which may be a telephone number in any notation of `[service] country`."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from proxy.numbers.parsing import parse_number
from proxy.numbers.written import normalize_number
from workers.settings.sections import Config

_WRITTEN_NUMBER: Final = re.compile(r"[+(0-9][0-9 ()./-]*")
_MIN_PUBLIC_DIGITS: Final = 7
_MAX_BLOCK_DIGITS: Final = 7  # that follow a block's prefix


def read_new_name(name: str, config: Config, is_forced: bool, main_number: str = "") -> str:
    """Return the name under which to store a new user or alias. Raise ValueError if it must not be stored.

    Without a country, a policy may route by any notation, so the name is kept. `is_forced` keeps it too.
    `main_number` is that of the tenant, which may be in another country.
    """
    homes = config.service.home, config.service.home.of(main_number)
    if name.isdigit() and (name in config.routing.emergency or any(name in x.emergency_numbers for x in homes)):
        raise ValueError(f"{name} is an emergency number: choose another name")
    if is_forced or not config.service.country:
        return name
    name = _normalize(name, config) or name
    if any(each.isdigit() and not each.isascii() for each in name):
        raise ValueError(f"{name} has digits that no phone can dial: write 0 to 9")
    prefix = name.removesuffix("*")
    if prefix != name and (own := [x for x in config.service.numbers if x.startswith(prefix) and x != prefix]):
        raise ValueError(f"the block {name} is larger than your own range {own[0]}*: is a digit missing?")
    return name


def read_existing_name(name: str, config: Config) -> str:
    """Return the name under which `read_new_name` has stored a number; `name` if it has none."""
    with suppress(ValueError):
        return read_new_name(name, config, is_forced=False)
    return name


def remove_spaces(address: str, config: Config) -> str:
    """Return NAME or NAME@DOMAIN, in E.164 format if it is a number with spaces, which no stored name can have."""
    name, at_sign, domain = address.partition("@")
    return (_normalize(name, config) or name) + at_sign + domain if len(name.split()) > 1 else address


def list_meanings(text: str, config: Config) -> list[str]:
    """Return the names that a search for a number may mean, the most literal one first."""
    number = parse_number(text, config.service.home, from_carrier=True)
    e164 = "" if number is None else number.e164
    return [*dict.fromkeys(filter(None, (text, e164, e164.removeprefix("+"))))]


def _normalize(name: str, config: Config) -> str:
    """Return a number or a block in E.164 format, or "" for any other name. Raise ValueError for a mistyped number."""
    if not {*name}.isdisjoint(";%#"):  # `parse_number` would drop a part of a dial string
        return ""
    written = name.removesuffix("*")
    number = normalize_number(name, config.service.home) if written == name else _normalize_block(written, config)
    is_formatted = written.startswith("0") or not written.lstrip("+").isdigit()
    if not number and _is_written_number(written, config) and _is_long(written) and is_formatted:
        raise ValueError(f"{name} is not a valid phone number. For a range, write the common digits and a *")
    return number


def _is_written_number(text: str, config: Config) -> bool:
    return bool(config.service.country and _WRITTEN_NUMBER.fullmatch(text))


def _is_long(text: str) -> bool:
    """Return True if a text has too many digits for an extension."""
    return sum(map(str.isdigit, text)) >= _MIN_PUBLIC_DIGITS


def _normalize_block(prefix: str, config: Config) -> str:
    """Return a block of public numbers in E.164 format, or "" if the prefix is not that of public numbers."""
    if not _is_written_number(prefix, config) or not (_is_long(prefix) or prefix.startswith(("+", "0"))):
        return ""
    if prefix.startswith("+"):
        return "+" + re.sub(r"\(0\)|\D", "", prefix) + "*"
    for count in range(1, _MAX_BLOCK_DIGITS + 1):  # a numbering plan can read only a whole number
        if number := normalize_number(prefix + "0" * count, config.service.home):
            return number[:-count] + "*"
    return ""
