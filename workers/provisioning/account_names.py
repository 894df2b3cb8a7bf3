"""Reads the name of a user or an alias, which may be a telephone number in any notation of `[service] country`."""

from __future__ import annotations

from contextlib import suppress

from proxy.numbers.parsing import parse_number
from proxy.numbers.written import normalize_number
from workers.settings.sections import Config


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
    return _normalize(name, config) or name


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
    is_dial_string = not {*name}.isdisjoint(";%#")  # `parse_number` would drop a part of it
    return "" if is_dial_string else normalize_number(name, config.service.home)
