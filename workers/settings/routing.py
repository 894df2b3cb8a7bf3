"""Settings for the routing policy, DNS resolution and HTTP lookups."""

from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, Field, StrictBool, model_validator

from workers.settings.declaration import LIVE
from workers.settings.value_types import (
    Bytes,
    EmergencyName,
    FilePath,
    NameServer,
    Seconds,
    Section,
    Whole,
    WholeSeconds,
    readable_file,
)


def default_script(package: Path) -> Path:
    """Return the path of the bundled policy, in the installed package or the source tree."""
    installed = package / "conf" / "routing.py"
    return installed if installed.exists() else package.parent / "conf" / "routing.py"


DEFAULT_SCRIPT = default_script(Path(__file__).resolve().parents[1])


class RoutingSettings(Section):
    """The routing script (policy) and general routing settings."""

    script: Annotated[FilePath, AfterValidator(readable_file), LIVE] = DEFAULT_SCRIPT
    """The Python file with `on_request`; see docs/policy.md."""

    answer_seconds: Annotated[WholeSeconds, Field(ge=0, le=3_600), LIVE] = 0
    """How long a call may ring if the policy sets no `timeout`; then it ends with 408. 0: as long
    as timer C."""

    emergency: Annotated[tuple[EmergencyName, ...], Field(max_length=64), LIVE] = (
        "112",
        "911",
        "urn:service:sos",
        "esnet",
    )
    """Marks of an emergency call: dialled numbers, service URNs (RFC 5031), namespaces of
    Resource-Priority (RFC 4412). Overload control, rate limits and the flood guard let such calls
    pass."""


class ResolverSettings(Section):
    """Host names of next hops (RFC 3263: NAPTR, SRV, then addresses). IPv6 addresses count if one
    of `[listen] udp` is IPv6, IPv4 likewise."""

    nameservers: Annotated[
        tuple[NameServer, ...], Field(max_length=8, examples=[["192.0.2.53", "[2001:db8::53]"]])
    ] = ()
    """Name servers, all on the same port. Empty: those of `/etc/resolv.conf`. Its `search` list and
    `/etc/hosts` count either way."""

    timeout_seconds: Annotated[Seconds, Field(ge=0.1, le=10)] = 1.0
    """Time for one name server before the next is asked. A search ends after five times this."""

    failover_seconds: Annotated[Seconds, Field(ge=0.5, le=32)] = 4.0
    """How long a next hop may say nothing before the next address of its name is tried, unless the
    policy sets `silence`."""

    @model_validator(mode="after")
    def _one_port(self) -> Self:
        if len({each.port for each in self.nameservers}) > 1:
            raise ValueError("nameservers must all listen on the same port")
        return self


class LookupSettings(Section):
    """The process that performs HTTP requests for the policy."""

    enabled: StrictBool = False
    """For `http_get` and `http_post`; `[push]` and `[webhook]` switch it on by themselves. Needs
    `pip install 'sipherd[lookups]'`."""

    at_once: Annotated[Whole, Field(ge=1, le=10_000)] = 100
    """Questions at the same time. One more fails at once."""

    answer_bytes: Annotated[Bytes, Field(ge=256, le=65_536)] = 16_384
    """A larger answer counts as a failure."""
