"""The `[push]` section: push notification services for mobile apps (RFC 8599)."""

import re
from pathlib import Path
from typing import Annotated, Final

from pydantic import AfterValidator, Field, StrictStr

from workers.settings.declaration import LIVE
from workers.settings.extras import missing
from workers.settings.value_types import FilePath, Section, Whole, WholeSeconds, readable_file

APPLE: Final = ("apns", "apns.dev")  # `pn-provider` values
GOOGLE: Final = ("fcm",)
KEY_ID: Final = re.compile(r"AuthKey_(\w+)\.p8")

_URL = re.compile(r"https?://[!-~]+")
_SERVICE = re.compile(r"[a-z0-9.-]+")
_TEAM = re.compile(r"[A-Z0-9]{10}")


def web_url(value: str) -> str:
    """Validate an http(s) URL. An empty string is allowed."""
    if value and not _URL.fullmatch(value):
        raise ValueError("must begin with http:// or https://")
    return value


def _service(value: str) -> str:
    if not _SERVICE.fullmatch(value):
        raise ValueError("must be a pn-provider in lower case, such as apns")
    return value


def _team(value: str) -> str:
    if value and not _TEAM.fullmatch(value):
        raise ValueError("is no team: Apple gives it 10 capitals and digits")
    return value


def _key_file(value: Path) -> Path:
    """Validate an APNs or FCM credentials file, and that the push packages are installed."""
    if needs := missing("push", httpx2="httpx2", jwt="PyJWT"):
        raise ValueError(needs)
    return readable_file(value)


def _apple_key(value: Path) -> Path:
    if not KEY_ID.fullmatch(value.name):
        raise ValueError("must be named as Apple names it, AuthKey_ABC123DEFG.p8: that is its ID")
    return _key_file(value)


class PushSettings(Section):
    """Push notifications that wake mobile apps (RFC 8599); see docs/mobile.md."""

    url: Annotated[StrictStr, AfterValidator(web_url)] = ""
    """The web server that sends pushes: it gets a POST for each. If neither this nor one of the
    next two keys is set, nobody is woken."""

    apple_key: Annotated[
        Annotated[FilePath, AfterValidator(_apple_key)] | None,
        Field(examples=["/etc/sipherd/AuthKey_ABC123DEFG.p8"]),
    ] = None
    """A key of Apple's push service, which then gets pushes for `apns` and `apns.dev` directly.
    Needs `pip install 'sipherd[push]'`."""

    apple_team: Annotated[StrictStr, AfterValidator(_team)] = ""
    """The team that the key belongs to: apps of others are not told. Empty: that of the first app
    for which Apple takes it."""

    google_account: Annotated[
        Annotated[FilePath, AfterValidator(_key_file)] | None,
        Field(examples=["/etc/sipherd/service-account.json"]),
    ] = None
    """The same for Google and `fcm`: the JSON file of a service account."""

    services: Annotated[
        tuple[Annotated[StrictStr, AfterValidator(_service)], ...],
        Field(min_length=1, max_length=16),
        LIVE,
    ] = ("apns", "apns.dev", "fcm", "webpush")
    """What `url` can reach. An app with another `pn-provider` gets 555."""

    seconds: Annotated[WholeSeconds, Field(ge=3, le=30), LIVE] = 20
    """How long a call waits for an app."""

    max_expires: Annotated[WholeSeconds, Field(ge=3_600, le=31_536_000), LIVE] = 604_800
    """The longest registration of such apps, in place of `[registrar] max_expires`."""

    calls: Annotated[Whole, Field(ge=16, le=1_000_000)] = 10_000
    """Apps that may be waited for at the same time, 2 kB each. Of one more the caller hears 480."""

    at_once: Annotated[Whole, Field(ge=1, le=10_000)] = 2_000
    """Pushes that may be under way to a service: as many as there are in the time that it takes."""

    @property
    def reached(self) -> tuple[str, ...]:
        """The `pn-provider` values to which a push notification can be sent."""
        own = (APPLE if self.apple_key else ()) + (GOOGLE if self.google_account else ())
        return tuple(dict.fromkeys(own + (self.services if self.url else ())))
