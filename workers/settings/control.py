"""The `[control]` section: HTTP access to management commands, and the event history."""

import ipaddress
from typing import Annotated, Final, Self

from pydantic import BeforeValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import Takes
from workers.settings.value_types import (
    Bytes,
    Endpoint,
    Secret,
    Section,
    Whole,
    parse_endpoint,
)

CONTROL_PORT: Final = 8888  # the default of the OpenSIPS tools


def _control_address(value: object) -> object:
    return parse_endpoint(value, CONTROL_PORT)


class ControlSettings(Section):
    """Management commands for OpenSIPS' tools; see docs/operate.md#opensips-tools."""

    http: Annotated[
        Endpoint | None,
        BeforeValidator(_control_address),
        Takes("address"),
        Field(examples=["127.0.0.1:8888"]),
    ] = None
    """Where `POST /mi` is answered."""

    username: StrictStr = "sipherd"
    """The name that goes with the password."""

    password: Annotated[Secret, Field(repr=False, examples=["env:SIPHERD_CONTROL_PASSWORD"])] = ""
    """For HTTP Basic, needed on any address but 127.0.0.1 and ::1. `"env:NAME"` and `"file:NAME"`
    take it from elsewhere."""

    changes: StrictBool = False
    """Give the page at `/` buttons that end a call or switch off a gateway."""

    history_hours: Annotated[Whole, Field(ge=0, le=8_760)] = 24
    """How long the past of phones and calls is kept; see docs/trouble.md#history. It says who
    called whom: 0 keeps none."""

    history_bytes: Annotated[Bytes, Field(ge=0, le=1 << 34)] = 0
    """The size of its file, at least 1 MiB. When it is full, the oldest goes first. 0: 640 bytes
    for each phone of `[location] capacity`, which is about a day."""

    @model_validator(mode="after")
    def _closed(self) -> Self:
        is_open = self.http is not None and not ipaddress.ip_address(self.http.host).is_loopback
        if is_open and not self.password:
            raise ValueError("http needs a password on any other address than 127.0.0.1")
        if ":" in self.username:
            raise ValueError("username may not contain a colon")
        return self
