"""The `[streams]` and `[tls]` sections: TCP, TLS and WebSocket connections."""

import resource
from typing import Annotated, ClassVar, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.value_types import (
    FilePath,
    NetworkAddress,
    SettingsSection,
    SizeInBytes,
    WholeNumber,
    WholeSeconds,
    require_readable_file,
)

# file descriptors that a process needs besides its connections
FDS_RESERVED_BESIDES_CONNECTIONS = 1_000
MAX_CONNECTIONS = 131_072  # per process

_DEFAULT_PORTS = {"http": 80, "https": 443}  # browsers omit these in Origin


def _normalize_websocket_origin(value: str) -> str:
    """Normalize a URL to the form that browsers send in Origin (RFC 6454 §6.2).

    Raise ValueError for a value that could never match.
    """
    if "*" in value:
        raise ValueError("has a wildcard: list each origin, or leave origins empty to allow all")
    if value.lower() == "null" or value.lower().startswith("file:"):
        return value
    scheme, _, rest = value.strip().rpartition("://")
    parts = urlsplit(f"{scheme or 'https'}://{rest}")
    try:
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port
    except ValueError:
        host = ""
    if not host:
        raise ValueError('is not a web origin: write "https://phone.example.com"')
    host = f"[{host}]" if ":" in host else host
    http_scheme = {"ws": "http", "wss": "https"}.get(parts.scheme, parts.scheme)
    is_default_port = not port or port == _DEFAULT_PORTS.get(http_scheme)
    return f"{http_scheme}://{host}" if is_default_port else f"{http_scheme}://{host}:{port}"


def _normalize_websocket_origin_if_valid(value: str) -> str:
    """Normalize an allowed WebSocket Origin URL from the configuration. An invalid value is
    returned unchanged; only `sipherd check` reports it as an error.
    """
    try:
        return _normalize_websocket_origin(value)
    except ValueError:
        return value


WebSocketOrigin = Annotated[StrictStr, AfterValidator(_normalize_websocket_origin_if_valid)]
ReadableFile = Annotated[FilePath, AfterValidator(require_readable_file)]


def max_connections_by_rlimit() -> int:
    """Return how many connections the file descriptor limit allows."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return max(files - FDS_RESERVED_BESIDES_CONNECTIONS, 100)


def _default_max_connections() -> int:
    return min(max_connections_by_rlimit(), 100_000)


class StreamSettings(SettingsSection):
    """TCP, TLS and WebSocket connections; see docs/transports.md#connection-limits-and-timeouts."""

    removed_settings: ClassVar[dict[str, str]] = {
        "takeover_reset": "delete the line, and in a pair run `sipherd setup services` on both nodes"
    }

    processes: Annotated[WholeNumber, Field(ge=1, le=4)] = 1
    """Number of processes that handle connections. Raise it if one uses a whole CPU core."""

    connections: Annotated[WholeNumber, Field(ge=1, le=MAX_CONNECTIONS)] = Field(
        default_factory=_default_max_connections, examples=[100_000]
    )
    """Maximum number of connections per process. If omitted, the open file limit minus 1,000, at most 100,000."""

    per_source: Annotated[WholeNumber, Field(ge=1, le=MAX_CONNECTIONS)] = 256
    """Maximum number of connections from one IPv4 address or IPv6 /64."""

    trusted: Annotated[tuple[NetworkAddress, ...], Field(max_length=256)] = ()
    """Networks that are exempt from `per_source`, such as an office behind one address."""

    proxies: Annotated[tuple[NetworkAddress, ...], Field(max_length=256)] = ()
    """Trusted proxies: load balancers that send the PROXY protocol (version 1 or 2), and web
    servers that pass the client address in X-Forwarded-For.
    """

    origins: Annotated[tuple[WebSocketOrigin, ...], SettingUnitAnnotation("URL")] = ()
    """Origins that may open WebSocket connections, such as `"https://phone.example.com"`. Empty:
    any origin.
    """

    handshakes: Annotated[WholeNumber, Field(ge=1, le=10_000)] = 64
    """Maximum number of concurrent TLS or WebSocket handshakes. Further connections wait in the
    kernel's accept queue.
    """

    idle_seconds: Annotated[WholeSeconds, Field(ge=20, le=604_800)] = 120
    """Time after which an idle connection is closed, unless it carries a registration or a call."""

    udp_bytes: Annotated[WholeNumber, Field(ge=0, le=65_535), SettingUnitAnnotation("bytes")] = 1_300
    """Requests to a carrier that exceed this size are retried over TCP if UDP gets no response; see
    docs/transports.md#transport-selection. 0: use only UDP.
    """

    unsent_bytes: Annotated[SizeInBytes, Field(ge=65_536, le=1 << 26)] = 1 << 18
    """Maximum unsent data per connection. A peer that exceeds it by not reading is disconnected."""

    memory_mb: Annotated[WholeNumber, Field(ge=64, le=1_048_576), SettingUnitAnnotation("MiB")] = 4_096
    """Memory limit per process. docs/performance.md has the size of a TLS connection."""

    takeover_rate: Annotated[WholeNumber, Field(ge=1, le=10_000), RELOADABLE] = 1_000
    """Maximum number of a failed peer's connections that are reset per second after a takeover; see
    docs/ha-failover.md#tcp-tls-and-websocket-phones.
    """

    @property
    def websocket_origin_errors(self) -> list[str]:
        """An error message for each entry of `origins` that can never match."""
        errors = []
        for origin in self.origins:
            try:
                _normalize_websocket_origin(origin)
            except ValueError as error:
                errors.append(f'[streams] origins: "{origin}" {error}.')
        return errors


class CertificatePair(SettingsSection):
    """A certificate chain and its private key."""

    certificate: ReadableFile
    key: ReadableFile | None = None


class TlsSettings(SettingsSection):
    """TLS certificates and options; see docs/transports.md."""

    certificate: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/fullchain.pem"])] = None
    """Default certificate chain in PEM format, used if the client sends no server name (SNI) or an unknown one."""

    key: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/privkey.pem"])] = None
    """Private key of `certificate`, without a passphrase. If omitted, it is read from the certificate file."""

    more: Annotated[
        tuple[CertificatePair, ...],
        SettingUnitAnnotation("pair"),
        Field(max_length=256, examples=[[{"certificate": "rsa.pem", "key": "rsa.key"}]]),
    ] = ()
    """Additional certificates with their keys: for other server names, or an RSA certificate for old phones."""

    minimum_version: Literal["1.0", "1.1", "1.2", "1.3"] = "1.2"
    """Minimum TLS version."""

    ciphers: StrictStr = "DEFAULT:@SECLEVEL=1"
    """OpenSSL cipher list. The default supports desk phones from 2015, but outgoing connections need security level 2,
    such as RSA keys of 2048 bits. A list of your own applies in both directions. TLS 1.0 needs
    `"ALL:!aNULL:!eNULL:@SECLEVEL=0"`.
    """

    client_ca: Annotated[ReadableFile | None, Field(examples=["trunks.pem"])] = None
    """CA certificates for verifying trunks that connect to this server. Clients are asked for a
    certificate, but it is optional.
    """

    server_ca: Annotated[ReadableFile | None, Field(examples=["carriers.pem"])] = None
    """CA certificates for verifying servers on outgoing connections. If omitted, the system's trust store is used."""

    verify_servers: StrictBool = True
    """On outgoing connections, require a server certificate that is valid for the target domain."""

    @model_validator(mode="after")
    def _require_certificate(self) -> Self:
        if self.certificate is None and (self.key is not None or self.more):
            raise ValueError("needs certificate, the default for clients that send no server name")
        return self

    @property
    def certificate_pairs(self) -> tuple[CertificatePair, ...]:
        """All configured certificates. The first is the default for clients without SNI."""
        if self.certificate is None:
            return ()
        # Skip validation, because a file may be missing for a moment during renewal.
        first = CertificatePair.model_construct(certificate=self.certificate, key=self.key)
        return first, *self.more
