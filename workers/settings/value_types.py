"""Value types for settings (addresses, paths, names, numbers) and the section base class."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import stat
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, StrictInt, StrictStr, ValidationInfo

from proxy.limits.source_keys import Network
from workers.settings.database_url import parse_database_url
from workers.settings.declaration import SettingUnitAnnotation
from workers.settings.host_values import expand_variables, family_of, is_host_name, resolve_local_host, resolve_wildcard
from workers.settings.secret_values import (
    ENV_PREFIX,
    UNSET_DATABASE_PREFIX,
    NeededSecrets,
    is_unset_variable,
    make_placeholder,
    resolve_secret,
)

SIP_PORT = 5060
SIPS_PORT = 5061
WS_PORT = 80
WSS_PORT = 443
_SIP_LISTENER_PORTS = frozenset({SIP_PORT, SIPS_PORT, WS_PORT, WSS_PORT})
DNS_PORT = 53
DISCARD_PORT = 9
_IPV4_BROADCAST_ADDRESS = ipaddress.ip_address("255.255.255.255")
_DOMAIN_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9_-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9_-]*[a-z0-9])?)*\.?")
_EMERGENCY_NAME_PATTERN = re.compile(r"\d{2,8}|urn:service:[a-z0-9.-]+|[a-z][a-z0-9-]*")
_PROFILE_NAME_PATTERN = re.compile(r"[A-Za-z0-9_.-]{1,31}")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An IP address and port. `host` has no brackets, and is a name only if `parse_remote_endpoint` made it.

    `advertised` is the public address, if that differs. It is ignored in comparisons.
    """

    host: str
    port: int
    advertised: Endpoint | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_endpoint(value: object, default_port: int = SIP_PORT) -> Endpoint:
    """Parse "192.0.2.1:5060" or "[2001:db8::1]:5060". The port is optional."""
    if isinstance(value, Endpoint):
        return value
    if not isinstance(value, str):
        raise ValueError('must be a string such as "192.0.2.1:5060"')
    host, port = _split_endpoint(value, default_port)
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        raise ValueError(
            f'is not an IP address: write "192.0.2.1:{default_port}" or "[2001:db8::1]:{default_port}"'
        ) from None
    if address.is_unspecified and default_port in _SIP_LISTENER_PORTS:
        raise ValueError("is a wildcard address, but Via needs a specific one: list each address")
    if address.is_multicast or address == _IPV4_BROADCAST_ADDRESS or "%" in host:
        raise ValueError("must be a unicast address without a zone")
    return Endpoint(str(address), port)


def parse_remote_endpoint(value: object, default_port: int) -> Endpoint:
    """Parse another server's address. A host name is kept, because it is resolved at run time."""
    if isinstance(value, str):
        host, port = _split_endpoint(value, default_port)
        if is_host_name(host):
            return Endpoint(host.lower(), port)
    return parse_endpoint(value, default_port)


def parse_local_endpoint(value: object, default_port: int, family: int = socket.AF_UNSPEC) -> Endpoint:
    """Parse an address of this node. A variable, an interface or a host name is resolved now."""
    if isinstance(value := expand_variables(value), str):
        host, port = _split_endpoint(value, default_port)
        value = str(Endpoint(resolve_local_host(host, family), port))
    return parse_endpoint(value, default_port)


def _parse_listen_address(default_port: int, value: object) -> Endpoint:
    """Parse a listener with an optional advertised address: "10.0.0.5:5060=203.0.113.5:5060"."""
    if not isinstance(value := expand_variables(value), str) or "=" not in value:
        return parse_local_endpoint(value, default_port)
    local, _, advertised = value.partition("=")
    host, port = _split_endpoint(local.strip(), default_port)
    listener = parse_local_endpoint(str(Endpoint(resolve_wildcard(host), port)), default_port)
    public = parse_local_endpoint(advertised.strip(), listener.port, family_of(listener.host))
    if ipaddress.ip_address(public.host).is_unspecified:
        raise ValueError("has a wildcard as its advertised address")
    if (":" in public.host) != (":" in listener.host):
        raise ValueError("has an advertised address of a different IP family")
    return Endpoint(listener.host, listener.port, public)


def _split_endpoint(value: str, default_port: int) -> tuple[str, int]:
    bracketed = re.fullmatch(r"\[([^\[\]]*)\](?::(\d+))?", value)
    match = bracketed or re.fullmatch(r"([^:\[\]]*)(?::(\d+))?", value)
    if match is None:
        raise ValueError('is not an IP address: write "192.0.2.1:5060" or "[2001:db8::1]:5060"')
    port = int(match[2] or default_port)
    if not 0 < port < 65_536:
        raise ValueError("has a port outside 1 to 65535")
    return match[1], port


def _parse_probe_host(value: object) -> Endpoint:
    return parse_endpoint(value, DISCARD_PORT)


def _parse_name_server(value: object) -> Endpoint:
    return parse_endpoint(expand_variables(value), DNS_PORT)


def _parse_network(value: object) -> Network:
    if isinstance(value, (ipaddress.IPv4Network, ipaddress.IPv6Network)):
        return value
    try:
        return ipaddress.ip_network(value if isinstance(value, str) else "")
    except ValueError:
        raise ValueError('is not a network: write "10.0.0.0/8" or "2001:db8::/32"') from None


def _normalize_domain(value: str) -> str:
    if not _DOMAIN_PATTERN.fullmatch(value.lower()):
        raise ValueError("is not a domain name")
    return value.lower().rstrip(".")


def _normalize_emergency_name(value: str) -> str:
    if not _EMERGENCY_NAME_PATTERN.fullmatch(value.lower()):
        raise ValueError('must be a number, a "urn:service:…" or a Resource-Priority namespace such as "esnet"')
    return value.lower()


def _validate_profile_name(value: str) -> str:
    if not _PROFILE_NAME_PATTERN.fullmatch(value):
        raise ValueError("is not a valid profile name: use 1 to 31 letters, digits, and _ . -")
    return value


def _resolve_path(value: object, info: ValidationInfo) -> Path:
    if isinstance(value, Path):
        return value
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError("must be a file or directory path")
    directory: Path = info.context["folder"] if info.context else Path.cwd()
    return Path(os.path.normpath(directory.joinpath(value).absolute()))


def _needed_secrets(info: ValidationInfo) -> NeededSecrets:
    return NeededSecrets((info.context or {}).get("secrets", NeededSecrets.ALL))


def _resolve_database_url(value: object, info: ValidationInfo) -> object:
    directory: Path = info.context["folder"] if info.context else Path.cwd()
    if isinstance(value, str) and is_unset_variable(value) and _needed_secrets(info) is NeededSecrets.NONE:
        return UNSET_DATABASE_PREFIX + value.removeprefix(ENV_PREFIX)
    return parse_database_url(value, directory) if isinstance(value, str) else value


def _resolve_redis_url(value: object, info: ValidationInfo) -> object:
    directory: Path = info.context["folder"] if info.context else Path.cwd()
    if isinstance(value, str) and not is_unset_variable(value):
        scheme = resolve_secret(value, directory).partition("://")[0].strip().lower()
        if scheme not in ("redis", "rediss"):
            raise ValueError('must be a Redis URL: write "redis://192.0.2.3:6379"')
    return _resolve_database_url(value, info)


def _resolve_secret_setting(value: object, info: ValidationInfo) -> object:
    directory: Path = info.context["folder"] if info.context else Path.cwd()
    if isinstance(value, str) and is_unset_variable(value) and _needed_secrets(info) is not NeededSecrets.ALL:
        return make_placeholder(info.field_name)
    return resolve_secret(value, directory) if isinstance(value, str) else value


def require_readable_file(value: Path) -> Path:
    """Return the path if this process can read the file, otherwise raise ValueError."""
    try:
        value.open("rb").close()
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None
    return value


def validate_directory_path(value: Path) -> Path:
    """Return the path if it is a directory or does not exist yet, else raise ValueError."""
    try:
        if not stat.S_ISDIR(value.stat().st_mode):  # since Python 3.14, `exists` hides every error
            raise ValueError("is not a directory")
    except (FileNotFoundError, NotADirectoryError):
        pass
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None
    return value


FilePath = Annotated[Path, BeforeValidator(_resolve_path), SettingUnitAnnotation("file")]
Domain = Annotated[StrictStr, AfterValidator(_normalize_domain), SettingUnitAnnotation("domain name")]
ListenAddress = Annotated[
    Endpoint, BeforeValidator(partial(_parse_listen_address, SIP_PORT)), SettingUnitAnnotation("address")
]
Secret = Annotated[StrictStr, BeforeValidator(_resolve_secret_setting), SettingUnitAnnotation("text")]
TlsAddress = Annotated[
    Endpoint, BeforeValidator(partial(_parse_listen_address, SIPS_PORT)), SettingUnitAnnotation("address")
]
WsAddress = Annotated[
    Endpoint, BeforeValidator(partial(_parse_listen_address, WS_PORT)), SettingUnitAnnotation("address")
]
WssAddress = Annotated[
    Endpoint, BeforeValidator(partial(_parse_listen_address, WSS_PORT)), SettingUnitAnnotation("address")
]
DatabaseUrl = Annotated[StrictStr, BeforeValidator(_resolve_database_url), SettingUnitAnnotation("URL")]
RedisUrl = Annotated[StrictStr, BeforeValidator(_resolve_redis_url), SettingUnitAnnotation("URL")]
NameServer = Annotated[Endpoint, BeforeValidator(_parse_name_server), SettingUnitAnnotation("address")]
ProbeHost = Annotated[Endpoint, BeforeValidator(_parse_probe_host), SettingUnitAnnotation("address")]
NetworkAddress = Annotated[Network, BeforeValidator(_parse_network), SettingUnitAnnotation("network")]
EmergencyDestination = Annotated[StrictStr, AfterValidator(_normalize_emergency_name), SettingUnitAnnotation("name")]
ProfileName = Annotated[StrictStr, AfterValidator(_validate_profile_name), SettingUnitAnnotation("name")]
WholeNumber = StrictInt
Fraction = Annotated[float, Field(strict=True, allow_inf_nan=False)]
Seconds = Annotated[Fraction, SettingUnitAnnotation("s")]
WholeSeconds = Annotated[WholeNumber, SettingUnitAnnotation("s")]
Milliseconds = Annotated[WholeNumber, SettingUnitAnnotation("ms")]
SizeInBytes = Annotated[WholeNumber, SettingUnitAnnotation("bytes")]


class SettingsSection(BaseModel):
    """Base class for a configuration section: immutable, and unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)
