"""The `[push]` section: push notification services for mobile apps (RFC 8599)."""

import re
from pathlib import Path
from typing import Annotated, Final

from pydantic import AfterValidator, Field, StrictStr

from workers.settings.declaration import RELOADABLE
from workers.settings.optional_packages import install_hint_for_missing_packages
from workers.settings.value_types import (
    FilePath,
    Secret,
    SettingsSection,
    WholeNumber,
    WholeSeconds,
    require_readable_file,
)

APNS_PROVIDERS: Final = ("apns", "apns.dev")  # `pn-provider` values
FCM_PROVIDERS: Final = ("fcm",)
APPLE_KEY_FILE_NAME_PATTERN: Final = re.compile(r"AuthKey_(\w+)\.p8")

_HTTP_URL_PATTERN = re.compile(r"https?://[!-~]+")
_PN_PROVIDER_PATTERN = re.compile(r"[a-z0-9.-]+")
_APPLE_TEAM_ID_PATTERN = re.compile(r"[A-Z0-9]{10}")


def validate_http_url(value: str) -> str:
    """Validate an http(s) URL. An empty string is allowed."""
    if value and not _HTTP_URL_PATTERN.fullmatch(value):
        raise ValueError("must begin with http:// or https://")
    return value


def _validate_provider(value: str) -> str:
    if not _PN_PROVIDER_PATTERN.fullmatch(value):
        raise ValueError("must be a pn-provider in lower case, such as apns")
    return value


def _validate_team_id(value: str) -> str:
    if value and not _APPLE_TEAM_ID_PATTERN.fullmatch(value):
        raise ValueError("is not an Apple team ID, which has 10 upper-case letters and digits")
    return value


def _validate_key_file(value: Path) -> Path:
    """Return the path of an APNs or FCM credentials file. Raise ValueError if the file is
    unreadable, or if the Python packages needed for push notifications are not installed.
    """
    if hint := install_hint_for_missing_packages("push", httpx2="httpx2", jwt="PyJWT"):
        raise ValueError(hint)
    return require_readable_file(value)


def _validate_apple_key(value: Path) -> Path:
    if not APPLE_KEY_FILE_NAME_PATTERN.fullmatch(value.name):
        raise ValueError("must keep Apple's file name, such as AuthKey_ABC123DEFG.p8, which contains the key ID")
    return _validate_key_file(value)


class PushSettings(SettingsSection):
    """Push notifications for mobile apps (RFC 8599); see docs/mobile.md."""

    url: Annotated[Secret, AfterValidator(validate_http_url), Field(repr=False)] = ""
    """URL of a push gateway, which receives one POST per notification. Push is disabled unless
    this, `apple_key` or `google_account` is set. `"env:NAME"` and `"file:NAME"` read it from an
    environment variable or a file.
    """

    apple_key: Annotated[
        Annotated[FilePath, AfterValidator(_validate_apple_key)] | None,
        Field(examples=["/etc/sipherd/AuthKey_ABC123DEFG.p8"]),
    ] = None
    """Key file for the Apple Push Notification service (APNs). With it, notifications for `apns`
    and `apns.dev` go directly to Apple. Needs the extra `push`.
    """

    apple_team: Annotated[StrictStr, AfterValidator(_validate_team_id)] = ""
    """Apple team ID of `apple_key`; apps of other teams get no notifications. Empty: the team of
    the first app for which Apple accepts the key.
    """

    google_account: Annotated[
        Annotated[FilePath, AfterValidator(_validate_key_file)] | None,
        Field(examples=["/etc/sipherd/service-account.json"]),
    ] = None
    """JSON file of a Google service account. With it, notifications for `fcm` go directly to Google."""

    services: Annotated[
        tuple[Annotated[StrictStr, AfterValidator(_validate_provider)], ...],
        Field(min_length=1, max_length=16),
        RELOADABLE,
    ] = ("apns", "apns.dev", "fcm", "webpush")
    """Push providers that `url` supports. A REGISTER with another `pn-provider` gets 555."""

    seconds: Annotated[WholeSeconds, Field(ge=3, le=30), RELOADABLE] = 20
    """How long a call waits for the app to re-register after a push notification."""

    max_expires: Annotated[WholeSeconds, Field(ge=3_600, le=31_536_000), RELOADABLE] = 604_800
    """Maximum expiry of registrations with push parameters; replaces `[registrar] max_expires` for them."""

    calls: Annotated[WholeNumber, Field(ge=16, le=1_000_000)] = 10_000
    """Maximum number of apps that calls can wait for at the same time, 2.7 kB each. Above the limit,
    the caller gets 480.
    """

    at_once: Annotated[WholeNumber, Field(ge=1, le=10_000)] = 2_000
    """Maximum number of concurrent requests to a push service. Allow the notifications per second
    times the service's response time.
    """

    @property
    def supported_providers(self) -> tuple[str, ...]:
        """The `pn-provider` values to which a push notification can be sent."""
        direct_providers = (APNS_PROVIDERS if self.apple_key else ()) + (FCM_PROVIDERS if self.google_account else ())
        return tuple(dict.fromkeys(direct_providers + (self.services if self.url else ())))
