"""The settings of each user, which the users of a tenant inherit from it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import copy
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
from sipherd.service.description import describe_incoming_call
from sipherd.service.opening_hours import ALL_DAY, DAYS, Day, expand_days, parse_hours

LONGEST_BARE_EXTENSION: Final = 6  # a longer one needs its domain, because it may be a damaged public number
_E164: Final = re.compile(r"\+[1-9][0-9]{7,14}")
# A bare word is more likely a mistake, such as "off".
_COLLEAGUE: Final = re.compile(rf"[0-9]{{1,{LONGEST_BARE_EXTENSION}}}|[^@\s]+@[\w.-]+")
_BLOCKED_CALLER: Final = re.compile(r"\+[1-9][0-9]{0,14}\*?")
_PHONE_NUMBER: Final = {"format": "phone-number"}
_FORWARDING: Final = {"x-group": "Forwarding", "x-self-service": True}
_TARGET: Final = _FORWARDING | _PHONE_NUMBER
_INCOMING: Final = {"x-group": "Incoming calls", "x-self-service": True}
_HOURS: Final = {"x-group": "Opening hours", "x-self-service": True}
_GROUP: Final = {"x-group": "Ring group", "x-self-service": True, "x-only-for": "user"}
_OUTGOING: Final = {"x-group": "Outgoing calls", "x-self-service": True}
_LIMITS: Final = {"x-group": "Limits"}


def _declare(default: Any, title: str, hints: Mapping[str, Any], description: str | None = None, **limits: Any) -> Any:
    """Return a setting's field, with the texts and the annotations from which the console builds its form."""
    return Field(default, title=title, description=description, json_schema_extra=dict(hints), **limits)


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

    forward_always: str = _declare("", "Forward all calls to", _TARGET, "A number in any notation, or an extension.")
    forward_busy: str = _declare("", "Forward if busy to", _TARGET)
    forward_no_answer: str = _declare("", "Forward if not answered to", _TARGET)
    forward_unreachable: str = _declare("", "Forward if offline to", _TARGET)
    mobile: str = _declare("", "Also ring", _TARGET, "A mobile that rings together with the phones.")
    ring_seconds: int = _declare(25, "Seconds of ringing", _FORWARDING, "Before a forward or voicemail.", ge=5, le=120)
    voicemail: bool = _declare(True, "Voicemail", _INCOMING, "Takes the calls that are not answered or forwarded.")
    do_not_disturb: bool = _declare(False, "Do not disturb", _INCOMING, "No phone rings.")
    reject_anonymous: bool = _declare(False, "Reject withheld numbers", _INCOMING)
    blocked_callers: tuple[str, ...] = _declare(
        (), "Blocked callers", _INCOMING | _PHONE_NUMBER, "Numbers, or prefixes such as +1876*, separated by commas."
    )
    open_days: Annotated[tuple[Day, ...], BeforeValidator(_expand_day_ranges)] = _declare(DAYS, "Open days", _HOURS)
    open_hours: Annotated[str, AfterValidator(_validate_hours)] = _declare(
        ALL_DAY, "Open hours", _HOURS, "Such as 08:00-18:00, or mon-fri 09:00-17:00, sat 09:00-13:00."
    )
    time_zone: Annotated[str, AfterValidator(_validate_time_zone)] = _declare(
        "", "Time zone", _HOURS, "Such as America/Chicago. By default the provider's."
    )
    forward_closed: str = _declare("", "Forward while closed to", _HOURS | _PHONE_NUMBER)
    members: tuple[Annotated[str, AfterValidator(_validate_member)], ...] = _declare(
        (), "Members", _GROUP, "The extensions that ring for this one, separated by commas.", max_length=30
    )
    hunt: bool = _declare(False, "Ring the members in turn", _GROUP)
    withhold_number: bool = _declare(False, "Withhold the number", _OUTGOING, "Emergency centres still get it.")
    barred: tuple[sipherd.NumberClass, ...] = _declare((), "Barred numbers", _LIMITS)
    number_format: Literal["", "plus", "digits", "national"] = _declare(
        "", "Number format", _OUTGOING, "How a PBX gets numbers. With digits, it may also dial without +."
    )
    location: str = _declare("", "Emergency location", _OUTGOING, "One that the provider has defined.")
    allowed: tuple[Literal["premium", "satellite", "personal", "unknown"], ...] = _declare(
        (), "Allowed expensive numbers", _LIMITS
    )
    call_limit: int = _declare(2, "Concurrent calls", _LIMITS, "To carriers.", ge=0)
    calls_per_second: int = _declare(0, "Calls per second", _LIMITS, "0 is no limit.", ge=0)
    daily_cents: int = _declare(2000, "Daily cap per user, in cents", _LIMITS, ge=0)
    tenant_daily_cents: int | None = _declare(
        None, "Daily cap of the tenant, in cents", _LIMITS | {"x-only-for": "tenant"}, "All users share it.", ge=0
    )
    max_cents_per_minute: int | None = _declare(
        None, "Highest price per minute, in cents", _LIMITS, "By default 100, or the price of an allowed class.", ge=0
    )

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

    def describe_incoming_call(self, callee: sipherd.CalleeState) -> str:
        """Return the sentence in which the console says what happens to a call now, and why."""
        return describe_incoming_call(callee)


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
    fields: dict[str, Any] = {}
    for name in provider.defaults:
        field = copy(model.model_fields[name])
        field.default, field.default_factory = getattr(defaults, name), None
        fields[name] = field.annotation, field
    return create_model(model.__name__, __base__=configured, **fields) if fields else configured
