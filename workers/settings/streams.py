"""The `[streams]` and `[tls]` sections: TCP, TLS and WebSocket connections."""

import resource
from typing import Annotated, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import Takes
from workers.settings.value_types import (
    Bytes,
    FilePath,
    NetworkAddress,
    Section,
    Whole,
    readable_file,
)

SPARE_DESCRIPTORS = 1_000  # file descriptors that a process needs besides its connections
MOST_CONNECTIONS = 131_072  # per process

DEFAULT_PORTS = {"http": 80, "https": 443}  # browsers omit these in Origin


def page_in(value: str) -> str:
    """Normalize a URL to the form that browsers send in Origin (RFC 6454 §6.2).

    Raise ValueError for a value that could never match.
    """
    if "*" in value:
        raise ValueError("has a wildcard: list each page, or leave origins empty for all")
    if value.lower() == "null" or value.lower().startswith("file:"):
        return value
    scheme, _, rest = value.strip().rpartition("://")
    parts = urlsplit(f"{scheme or 'https'}://{rest}")
    try:
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port
    except ValueError:
        host = ""
    if not host:
        raise ValueError('names no page: write "https://phone.example.com"')
    host = f"[{host}]" if ":" in host else host
    usual = {"ws": "http", "wss": "https"}.get(parts.scheme, parts.scheme)
    is_usual = not port or port == DEFAULT_PORTS.get(usual)
    return f"{usual}://{host}" if is_usual else f"{usual}://{host}:{port}"


def _origin(value: str) -> str:
    """Normalize an origin, but keep an invalid one: only `sipherd check` reports it."""
    try:
        return page_in(value)
    except ValueError:
        return value


Origin = Annotated[StrictStr, AfterValidator(_origin)]
ReadableFile = Annotated[FilePath, AfterValidator(readable_file)]


def possible_connections() -> int:
    """Return how many connections the file descriptor limit allows."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return max(files - SPARE_DESCRIPTORS, 100)


def _usual_connections() -> int:
    return min(possible_connections(), 100_000)


class StreamSettings(Section):
    """Connections by TCP, TLS and WebSocket; see docs/transports.md#bounds."""

    processes: Annotated[Whole, Field(ge=1, le=4)] = 1
    """Processes for connections. One serves some 50,000 phones on TLS."""

    connections: Annotated[Whole, Field(ge=1, le=MOST_CONNECTIONS)] = Field(
        default_factory=_usual_connections, examples=[100_000]
    )
    """Connections of one process. Left out: the limit of open files less 1,000, at most 100,000."""

    per_source: Annotated[Whole, Field(ge=1, le=MOST_CONNECTIONS)] = 256
    """Connections of one IPv4 address or IPv6 /64."""

    trusted: Annotated[tuple[NetworkAddress, ...], Field(max_length=256)] = ()
    """Sources without that bound, such as an office behind one address."""

    proxies: Annotated[tuple[NetworkAddress, ...], Field(max_length=256)] = ()
    """Balancers whose connections begin with the PROXY protocol, version 1 or 2, and web servers
    that tell a browser's address by X-Forwarded-For."""

    origins: Annotated[tuple[Origin, ...], Takes("URL")] = ()
    """Web pages whose scripts may connect, such as `"https://phone.example.com"`. Empty: all."""

    handshakes: Annotated[Whole, Field(ge=1, le=10_000)] = 64
    """Handshakes of TLS or WebSocket at a time. Others wait in the kernel's queue."""

    udp_bytes: Annotated[Whole, Field(ge=0, le=65_535), Takes("bytes")] = 1_300
    """A larger request to a carrier goes by TCP first, see
    docs/transports.md#how-phones-are-reached. 0: UDP carries any size."""

    unsent_bytes: Annotated[Bytes, Field(ge=65_536, le=1 << 26)] = 1 << 18
    """Bytes that may wait for one phone to read. Beyond, it is disconnected."""

    memory_mb: Annotated[Whole, Field(ge=64, le=1_048_576), Takes("MiB")] = 4_096
    """Memory that one process may take. A phone on TLS takes some 17 kB."""

    @property
    def mistakes(self) -> list[str]:
        """An error message for each entry of `origins` that can never match."""
        found = []
        for origin in self.origins:
            try:
                page_in(origin)
            except ValueError as error:
                found.append(f'[streams] origins: "{origin}" {error}.')
        return found


class CertificatePair(Section):
    """The paths of a certificate chain and its private key."""

    certificate: ReadableFile
    key: ReadableFile | None = None


class TlsSettings(Section):
    """TLS certificates, versions and ciphers; see docs/transports.md."""

    certificate: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/fullchain.pem"])] = (
        None
    )
    """Certificate with its chain, in PEM form, for clients that ask for no name or an unknown
    one."""

    key: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/privkey.pem"])] = None
    """Its key, without a password. Left out, it is in the same file."""

    more: Annotated[
        tuple[CertificatePair, ...],
        Takes("pair"),
        Field(max_length=256, examples=[[{"certificate": "rsa.pem", "key": "rsa.key"}]]),
    ] = ()
    """Further pairs: for other names, or an RSA certificate for old phones."""

    minimum_version: Literal["1.0", "1.1", "1.2", "1.3"] = "1.2"
    """The oldest TLS that is spoken."""

    ciphers: StrictStr = "DEFAULT:@SECLEVEL=1"
    """OpenSSL's list. The default admits desk phones of 2015. TLS 1.0 needs
    `"ALL:!aNULL:!eNULL:@SECLEVEL=0"`."""

    client_ca: Annotated[ReadableFile | None, Field(examples=["trunks.pem"])] = None
    """Authorities that vouch for trunks. Clients are asked for a certificate, and may have none."""

    server_ca: Annotated[ReadableFile | None, Field(examples=["carriers.pem"])] = None
    """Authorities that vouch for servers we call. Left out: the system's."""

    verify_servers: StrictBool = True
    """A server's certificate must be valid for the domain that was called."""

    @model_validator(mode="after")
    def _whole(self) -> Self:
        if self.certificate is None and (self.key is not None or self.more):
            raise ValueError("needs certificate, the one that is shown where none is asked for")
        return self

    @property
    def pairs(self) -> tuple[CertificatePair, ...]:
        """All configured certificates. The first is the default for clients without SNI."""
        if self.certificate is None:
            return ()
        # Skip validation, because a file may be missing for a moment during renewal.
        first = CertificatePair.model_construct(certificate=self.certificate, key=self.key)
        return first, *self.more
