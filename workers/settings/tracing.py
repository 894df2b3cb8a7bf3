"""The `[trace]` section: sending copies of SIP messages to a HEP collector."""

from typing import Annotated, Final

from pydantic import AfterValidator, BeforeValidator, Field, StrictStr

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.host_values import expand_variables
from workers.settings.value_types import SettingsSection, WholeSeconds, parse_remote_endpoint

_HEP_PORT: Final = 9060
_HEP_TRANSPORTS: Final = ("udp", "tcp")


def normalize_hep_collector(value: str) -> str:
    """Normalize a HEP collector to "transport:address:port". Raise ValueError if invalid."""
    transport, _, address = value.partition(":")
    if transport not in _HEP_TRANSPORTS:
        raise ValueError('must have the form "udp:192.0.2.70:9060" or "tcp:192.0.2.70:9060"')
    return f"{transport}:{parse_remote_endpoint(address, _HEP_PORT)}"


class TraceSettings(SettingsSection):
    """SIP tracing to Homer or another HEP collector; see docs/tracing.md."""

    hep: Annotated[
        Annotated[StrictStr, BeforeValidator(expand_variables), AfterValidator(normalize_hep_collector)] | None,
        SettingUnitAnnotation("address"),
        Field(examples=["udp:192.0.2.70:9060"]),
        RELOADABLE,
    ] = None
    """Collector that receives a copy of every SIP message, as HEP 3 over UDP or TCP."""

    longest_seconds: Annotated[WholeSeconds, Field(ge=10, le=604_800), RELOADABLE] = 3_600
    """Maximum duration of a trace that was started with `trace_start`."""
