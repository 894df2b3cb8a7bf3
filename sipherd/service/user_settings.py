"""The settings of each user, which the users of a tenant inherit from it."""

from __future__ import annotations

import re
from difflib import get_close_matches
from typing import Annotated, Any, ClassVar, Final, Literal, Self
from zoneinfo import ZoneInfo

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    ValidationError,
    create_model,
    field_validator,
    model_validator,
)

import sipherd
from sipherd.service.opening_hours import ALL_DAY, DAYS, Day, expand_days, parse_hours

LONGEST_BARE_EXTENSION: Final = 6  # a longer one needs its domain, because it may be a damaged public number
_E164: Final = re.compile(r"\+[1-9][0-9]{7,14}")
# A bare word is more likely a mistake, such as "off".
_COLLEAGUE: Final = re.compile(rf"[0-9]{{1,{LONGEST_BARE_EXTENSION}}}|[^@\s]+@[\w.-]+")
_BLOCKED_CALLER: Final = re.compile(r"\+[1-9][0-9]{0,14}\*?")
_PHONE_NUMBER: Final = Field(json_schema_extra={"format": "phone-number"})


def _validate_hours(text: str) -> str:
    parse_hours(text)
    return text


def _expand_day_ranges(value: object) -> object:
    if not isinstance(value, list | tuple):
        return value
    return tuple(day for item in value for day in (expand_days(str(item)) or [item]))


def _validate_time_zone(name: str) -> str:
    try:
        return name and ZoneInfo(name).key
    except (KeyError, ValueError, OSError):
        raise ValueError("write it as in America/Chicago or Europe/London") from None


def _validate_member(value: str) -> str:
    if not value or re.search(r"[@\s]", value):
        raise ValueError("write the extensions or user names without a domain, as in 101,102")
    return value


class UserSettings(BaseModel, frozen=True):
    """The settings that docs/service.md lists. They are immutable, so users without any of their own share them."""

    provider: ClassVar[sipherd.ServiceSettings]

    forward_always: Annotated[str, _PHONE_NUMBER] = ""
    forward_busy: Annotated[str, _PHONE_NUMBER] = ""
    forward_no_answer: Annotated[str, _PHONE_NUMBER] = ""
    forward_unreachable: Annotated[str, _PHONE_NUMBER] = ""
    forward_closed: Annotated[str, _PHONE_NUMBER] = ""
    mobile: Annotated[str, _PHONE_NUMBER] = ""
    ring_seconds: int = Field(25, ge=5, le=120)
    voicemail: bool = True
    do_not_disturb: bool = False
    reject_anonymous: bool = False
    blocked_callers: Annotated[tuple[str, ...], _PHONE_NUMBER] = ()
    open_days: Annotated[tuple[Day, ...], BeforeValidator(_expand_day_ranges)] = DAYS
    open_hours: Annotated[str, AfterValidator(_validate_hours)] = ALL_DAY
    time_zone: Annotated[str, AfterValidator(_validate_time_zone)] = ""
    members: tuple[Annotated[str, AfterValidator(_validate_member)], ...] = Field((), max_length=30)
    hunt: bool = False
    withhold_number: bool = False
    barred: tuple[sipherd.NumberClass, ...] = ()
    allowed: tuple[Literal["premium", "satellite", "personal", "unknown"], ...] = ()
    call_limit: int = Field(2, ge=0)
    calls_per_second: int = Field(0, ge=0)
    number_format: Literal["", "plus", "digits", "national"] = ""
    daily_cents: int = Field(2000, ge=0)
    tenant_daily_cents: int | None = Field(None, ge=0)
    max_cents_per_minute: int | None = Field(None, ge=0)
    location: str = ""

    @field_validator(
        "forward_always", "forward_busy", "forward_no_answer", "forward_unreachable", "forward_closed", "mobile"
    )
    @classmethod
    def _validate_target(cls, text: str) -> str:
        """Return a public number in E.164 format, a short code, an extension, or a colleague's AoR."""
        if not text or _E164.fullmatch(text):
            return text
        if text in ("112", "911", *cls.provider.home.emergency_numbers):
            raise ValueError("calls cannot be forwarded to an emergency number")
        if target := text if _COLLEAGUE.fullmatch(text) else sipherd.normalize_number(text, cls.provider.home):
            return target
        raise ValueError("write a number with its area code, an extension, or a colleague as in bob@example.com")

    @field_validator("blocked_callers")
    @classmethod
    def _validate_blocked_callers(cls, texts: tuple[str, ...]) -> tuple[str, ...]:
        home = cls.provider.home
        numbers = tuple(x if _BLOCKED_CALLER.fullmatch(x) else sipherd.normalize_number(x, home) for x in texts)
        if not all(numbers):
            raise ValueError("write whole numbers, or prefixes with + and *, as in +13125550142,+1312555*")
        return numbers

    @field_validator("location")
    @classmethod
    def _validate_location(cls, name: str) -> str:
        if name and name not in cls.provider.emergency_prefixes:
            raise ValueError(f"[service] emergency_prefixes has {', '.join(cls.provider.emergency_prefixes) or 'none'}")
        return name

    @model_validator(mode="after")
    def _require_time_zone(self) -> Self:
        if self.has_opening_hours and not self.time_zone and self.provider.zone is None:
            raise ValueError(
                "the country has several time zones, so opening hours need time_zone=America/Chicago or such"
            )
        return self

    @property
    def has_opening_hours(self) -> bool:
        """True if the user is closed at some time of the week."""
        return self.open_hours != ALL_DAY or self.open_days != DAYS


def configure_model(model: type[UserSettings], provider: sipherd.ServiceSettings) -> type[UserSettings]:
    """Return a model that validates by the provider's settings, and has the provider's defaults."""
    configured = create_model(model.__name__, __base__=model)
    configured.provider = provider
    for name in provider.defaults.keys() - model.model_fields.keys():
        similar = get_close_matches(name, model.model_fields, 1)
        hint = f"perhaps you mean {similar[0]}" if similar else f"valid names are {', '.join(model.model_fields)}"
        raise sipherd.ServiceSettingError(f"defaults.{name}", f"is not a setting of users: {hint}")
    try:
        defaults = configured.model_validate(provider.defaults)
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(["defaults", *map(str, first["loc"][:1])])
        raise sipherd.ServiceSettingError(key, f"is invalid: {first['msg'].removeprefix('Value error, ')}") from None
    fields: dict[str, Any] = {
        name: (model.model_fields[name].rebuild_annotation(), getattr(defaults, name)) for name in provider.defaults
    }
    return create_model(model.__name__, __base__=configured, **fields) if fields else configured
