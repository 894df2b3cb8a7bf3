"""The `[service]` section, which configures `sipherd.service`."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final
from zoneinfo import TZPATH, ZoneInfo

from pydantic import AfterValidator, Field, StrictStr

from proxy.numbers.home import Home
from proxy.numbers.number import NumberClass
from proxy.numbers.plan import find_plans, is_known_country
from workers.settings.declaration import RELOADABLE
from workers.settings.value_types import SettingsSection, WholeNumber

SERVICE_POLICY: Final = Path(__file__).resolve().parents[2] / "sipherd" / "service" / "policy.py"
# What the service needs in other sections. Release 1.4's tutorial has stored the same names.
SERVICE_PROFILES: Final = ("caller", "emergency_caller")
SERVICE_CARRIERS: Final = "carriers"
SERVICE_TABLE: Final = "spent"
SERVICE_TABLE_SECONDS: Final = 90_000
SERVICE_RECORDS_PER_AOR: Final = 3  # two totals, and the habits
_MIN_OWN_PREFIX_DIGITS: Final = 5  # more than a country code and a city's area code, such as +1312
_WINTER_AND_SUMMER: Final = (datetime(2030, 1, 15, tzinfo=UTC), datetime(2030, 7, 15, tzinfo=UTC))


def _validate_country(value: str) -> str:
    if value and not is_known_country(value.upper()):
        raise ValueError('is not a country code of ISO 3166, such as "US", "GB" or "DE"')
    return value.upper()


def _validate_prefix(value: str) -> str:
    prefix = re.sub(r"[-.() ]", "", value).removesuffix("*")
    if not re.fullmatch(r"\+[0-9]{1,15}", prefix) or not (plans := find_plans(prefix[1:])):
        raise ValueError('must be the first digits of a number with + and the country code, such as "+1312555"')
    if plans[0].trunk_prefix == "0" and prefix.startswith(plans[0].e164_prefix + "0"):
        raise ValueError("must not have the trunk prefix 0 after the country code")
    return prefix


def _validate_own_prefix(value: str) -> str:
    if len(value) <= _MIN_OWN_PREFIX_DIGITS:
        raise ValueError("covers a whole area, which your users could then not call: list only your own number blocks")
    return value


def _validate_digits(value: str) -> str:
    if not re.fullmatch("[0-9]*", value):
        raise ValueError("must have only digits")
    return value


def _validate_dial_string(value: str) -> str:
    if not re.fullmatch(r"[+*]?[0-9A-F]+", value):
        raise ValueError("must be digits, which may follow a + or a *")
    return value


def _validate_time_zone(value: str) -> str:
    try:
        return value and ZoneInfo(value).key
    except (KeyError, ValueError, OSError):
        raise ValueError('is not a time zone of the tz database, such as "Europe/London"') from None


_Prefix = Annotated[StrictStr, AfterValidator(_validate_prefix)]
_DialString = Annotated[StrictStr, AfterValidator(_validate_dial_string)]


class ServiceSettings(SettingsSection):
    """The built-in telephone service; see docs/service.md. It switches on `[auth]` and `[dialog]`, and calls through
    the gateway set `carriers`.
    """

    country: Annotated[StrictStr, AfterValidator(_validate_country), Field(examples=["US"]), RELOADABLE] = ""
    """Your country, as a code of ISO 3166. It switches the service on. A user who has a number of another country
    dials as is usual there.
    """

    numbers: Annotated[
        tuple[Annotated[_Prefix, AfterValidator(_validate_own_prefix)], ...], Field(examples=[["+1312555"]]), RELOADABLE
    ] = ()
    """The prefixes of your number blocks. Such a number gets 404 if no user has it, instead of going to a carrier."""

    area_code: Annotated[StrictStr, AfterValidator(_validate_digits), Field(examples=["312"]), RELOADABLE] = ""
    """The area code of local numbers, for users whose own number has none."""

    time_zone: Annotated[
        StrictStr, AfterValidator(_validate_time_zone), Field(examples=["America/Chicago"]), RELOADABLE
    ] = ""
    """The zone of the spending caps' midnight, and the default for opening hours. Empty: that of the country.
    If it has several, the caps follow UTC, and opening hours need the user's or the tenant's `time_zone`.
    """

    defaults: Annotated[dict[str, Any], Field(examples=[{"call_limit": 4}]), RELOADABLE] = Field(default_factory=dict)
    """Your own defaults for the settings of users and tenants."""

    cents_per_minute: Annotated[
        dict[NumberClass, Annotated[WholeNumber, Field(ge=0)]], Field(examples=[{"mobile": 2}]), RELOADABLE
    ] = Field(default_factory=dict)
    """The prices at a carrier without a rate deck, for the classes of numbers whose default does not suit you."""

    premium: Annotated[tuple[_Prefix, ...], Field(examples=[["+44844"]]), RELOADABLE] = ()
    """Further prefixes whose numbers are in the class `premium`."""

    parking: Annotated[tuple[_DialString, ...], RELOADABLE] = ("701", "702", "703")
    """The parking slots of each tenant. A transfer to one parks the call, and dialling it retrieves the call."""

    emergency_prefixes: Annotated[dict[str, _DialString], Field(examples=[{"hamburg": "+4940198"}]), RELOADABLE] = (
        Field(default_factory=dict)
    )
    """By a user's setting `location`: the prefix with which your carrier routes an emergency call to its centre."""

    @property
    def home(self) -> Home:
        """The country and the area of a caller whose own number does not tell them."""
        return Home(self.country, self.area_code)

    @property
    def zone(self) -> tzinfo | None:
        """The provider's time zone; None if it is not set and the country has several."""
        return ZoneInfo(self.time_zone) if self.time_zone else _find_only_zone(self.country)


@cache
def _find_only_zone(country: str) -> tzinfo | None:
    """Return a country's time zone if all its clocks agree."""
    for directory in TZPATH:
        with suppress(OSError, KeyError):
            rows = (line.split("\t") for line in Path(directory, "zone.tab").read_text("utf-8").splitlines())
            zones = [ZoneInfo(row[2]) for row in rows if row[0] == country]
            offsets = {tuple(moment.astimezone(zone).utcoffset() for moment in _WINTER_AND_SUMMER) for zone in zones}
            return zones[0] if len(offsets) == 1 else None
    return None
