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
        raise ValueError("is not an Apple team ID, which has 10 upper-case letters and digits")
    return value


def _key_file(value: Path) -> Path:
    """Validate an APNs or FCM credentials file, and that the push packages are installed."""
    if needs := missing("push", httpx2="httpx2", jwt="PyJWT"):
        raise ValueError(needs)
    return readable_file(value)


def _apple_key(value: Path) -> Path:
    if not KEY_ID.fullmatch(value.name):
        raise ValueError(
            "must keep Apple's file name, such as AuthKey_ABC123DEFG.p8, which contains the key ID"
        )
    return _key_file(value)


class PushSettings(Section):
    """Push notifications for mobile apps (RFC 8599); see docs/mobile.md."""

    url: Annotated[StrictStr, AfterValidator(web_url)] = ""
    """URL of a push gateway, which receives one POST per notification. Push is disabled unless
    this, `apple_key` or `google_account` is set.
    """

    apple_key: Annotated[
        Annotated[FilePath, AfterValidator(_apple_key)] | None,
        Field(examples=["/etc/sipherd/AuthKey_ABC123DEFG.p8"]),
    ] = None
    """Key file for the Apple Push Notification service (APNs). With it, notifications for `apns`
    and `apns.dev` go directly to Apple. Needs `pip install 'sipherd[push]'`.
    """

    apple_team: Annotated[StrictStr, AfterValidator(_team)] = ""
    """Apple team ID of `apple_key`; apps of other teams get no notifications. Empty: the team of
    the first app for which Apple accepts the key.
    """

    google_account: Annotated[
        Annotated[FilePath, AfterValidator(_key_file)] | None,
        Field(examples=["/etc/sipherd/service-account.json"]),
    ] = None
    """JSON file of a Google service account. With it, notifications for `fcm` go directly to
    Google.
    """

    services: Annotated[
        tuple[Annotated[StrictStr, AfterValidator(_service)], ...],
        Field(min_length=1, max_length=16),
        LIVE,
    ] = ("apns", "apns.dev", "fcm", "webpush")
    """Push providers that `url` supports. A REGISTER with another `pn-provider` gets 555."""

    seconds: Annotated[WholeSeconds, Field(ge=3, le=30), LIVE] = 20
    """How long a call waits for the app to re-register after a push notification."""

    max_expires: Annotated[WholeSeconds, Field(ge=3_600, le=31_536_000), LIVE] = 604_800
    """Maximum expiry of registrations with push parameters; replaces `[registrar] max_expires` for
    them.
    """

    calls: Annotated[Whole, Field(ge=16, le=1_000_000)] = 10_000
    """Maximum number of apps that calls can wait for at the same time, 2 kB each. Above the limit,
    the caller gets 480.
    """

    at_once: Annotated[Whole, Field(ge=1, le=10_000)] = 2_000
    """Maximum number of concurrent requests to a push service. Allow the notifications per second
    times the service's response time.
    """

    @property
    def reached(self) -> tuple[str, ...]:
        """The `pn-provider` values to which a push notification can be sent."""
        own = (APPLE if self.apple_key else ()) + (GOOGLE if self.google_account else ())
        return tuple(dict.fromkeys(own + (self.services if self.url else ())))
