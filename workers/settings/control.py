"""The `[control]` section: HTTP access to management commands, and the event history."""

import ipaddress
from typing import Annotated, Final, Self

from pydantic import BeforeValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.value_types import Endpoint, Secret, SettingsSection, SizeInBytes, WholeNumber, parse_endpoint

_CONTROL_PORT: Final = 8888  # the default of the OpenSIPS tools


def _parse_control_address(value: object) -> object:
    return parse_endpoint(value, _CONTROL_PORT)


class ControlSettings(SettingsSection):
    """HTTP management interface (MI) and status page; see docs/operate.md#mi-over-http."""

    http: Annotated[
        Endpoint | None,
        BeforeValidator(_parse_control_address),
        SettingUnitAnnotation("address"),
        Field(examples=["127.0.0.1:8888"]),
    ] = None
    """Listening address for management commands (`POST /mi`) and the status page."""

    username: StrictStr = "sipherd"
    """User name for HTTP Basic authentication."""

    password: Annotated[Secret, Field(repr=False, examples=["env:SIPHERD_CONTROL_PASSWORD"])] = ""
    """Password for HTTP Basic authentication, required on any address other than 127.0.0.1 and ::1.
    `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    """

    api_token: Annotated[Secret, Field(repr=False, examples=["env:SIPHERD_API_TOKEN"]), RELOADABLE] = ""
    """Bearer token that enables the provisioning API at `/api/v1`; see docs/provisioning.md.
    A reload can change it, but adding or removing it needs a restart.
    `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    """

    changes: StrictBool = False
    """Add buttons to the status page that end a call and disable or enable a gateway."""

    ignored_warnings: Annotated[
        tuple[Annotated[StrictStr, Field(min_length=4)], ...],
        SettingUnitAnnotation("text"),
        Field(max_length=64, examples=[["parked callers hear silence"]]),
        RELOADABLE,
    ] = ()
    """Omit the warnings that contain one of these texts; see docs/trouble.md#warnings."""

    history_hours: Annotated[WholeNumber, Field(ge=0, le=8_760)] = 24
    """Retention time of the registration and call history; see
    docs/trouble.md#registration-and-call-history. The history records who called whom; 0 disables
    it.
    """

    history_bytes: Annotated[SizeInBytes, Field(ge=0, le=1 << 34)] = 0
    """Size of the history file, at least 1 MiB. When it is full, the oldest events are overwritten.
    0: 640 bytes per AoR of `[location] capacity`, enough for about a day.
    """

    @model_validator(mode="after")
    def _check_credentials(self) -> Self:
        is_open = self.http is not None and not ipaddress.ip_address(self.http.host).is_loopback
        if is_open and not self.password:
            raise ValueError("http needs a password on any address other than 127.0.0.1")
        if self.api_token and self.http is None:
            raise ValueError("api_token needs http, the address at which the API is served")
        if not all("!" <= character <= "~" for character in self.api_token):
            raise ValueError("api_token may only contain printable ASCII characters, and no spaces")
        if ":" in self.username:
            raise ValueError("username may not contain a colon")
        return self
