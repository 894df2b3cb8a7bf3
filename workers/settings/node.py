"""Settings for the node's identity, listeners, worker processes, log and metrics."""

import re
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, StrictBool, StrictStr, model_validator

from proxy.limits import bounds
from workers.settings.declaration import LIVE, Takes
from workers.settings.value_types import (
    SIP_PORT,
    Bytes,
    Domain,
    Endpoint,
    FilePath,
    ListenAddress,
    Seconds,
    Section,
    TlsAddress,
    Whole,
    WsAddress,
    WssAddress,
    parse_endpoint,
    possible_folder,
)

METRICS_PORT = 9090


class NodeSettings(Section):
    """The node's identity, SIP domains and runtime directory."""

    id: Annotated[Whole, Field(ge=1, le=65_535)] = 1
    """Number of this node. Each node of a cluster has its own."""

    domains: Annotated[tuple[Domain, ...], LIVE] = ()
    """Domains that this node serves, besides its listening addresses. A REGISTER for any other gets
    404, a call between others 403."""

    site: Annotated[StrictStr, Field(max_length=64, examples=["berlin"])] = ""
    """Where it stands. Nodes of one site share which gateways are up."""

    secret: Annotated[
        StrictStr | None,
        Field(min_length=16, examples=["change me to something long and random"]),
    ] = None
    """Key that signs branches and routes, the same on all nodes of a cluster. Left out, the first
    start makes one in `runtime_dir`. After a change, calls that are up can send no more
    requests."""

    runtime_dir: Annotated[FilePath, AfterValidator(possible_folder), Takes("folder")] = Path("var")
    """Folder of this server's tables, control socket and lock, made if it is missing. Registrations
    survive a reboot on a local disk, a restart on a tmpfs."""


class ListenSettings(Section):
    """SIP listening addresses; see docs/transports.md for TLS and WebSocket."""

    udp: Annotated[tuple[ListenAddress, ...], Field(min_length=1, max_length=64), LIVE] = (
        Endpoint("127.0.0.1", SIP_PORT),
    )
    """Addresses such as `"192.0.2.10:5060"` or `"[2001:db8::10]"`, but not 0.0.0.0 and no host
    names, for Via and Record-Route name them. The machine may get an address later.
    `"10.0.0.5:5060=203.0.113.5:5060"` listens on the first and tells others the second, for the 1:1
    NAT of a cloud. A request leaves by the listener that leads to its receiver."""

    tcp: Annotated[tuple[ListenAddress, ...], Field(max_length=64)] = ()
    """The same for TCP. Use the addresses of `udp`: large messages switch to TCP there."""

    tls: Annotated[tuple[TlsAddress, ...], Field(max_length=64)] = ()
    """The same for TLS, port 5061 unless given. Needs `[tls] certificate`."""

    ws: Annotated[tuple[WsAddress, ...], Field(max_length=64)] = ()
    """SIP over WebSocket, for a web server in front that does the TLS; port 80 unless given."""

    wss: Annotated[tuple[WssAddress, ...], Field(max_length=64)] = ()
    """SIP over WebSocket with TLS, for browsers; port 443 unless given. Needs a certificate."""

    receive_buffer: Annotated[Bytes, Field(ge=65_536, le=1 << 30)] = 4 << 20
    """Queue of each worker's socket: 4 MiB hold some 5,000 messages. The log tells of a smaller
    grant, see docs/install.md#systemd."""

    @property
    def by_transport(self) -> dict[str, tuple[Endpoint, ...]]:
        """All listening addresses, by transport."""
        return {"udp": self.udp, "tcp": self.tcp, "tls": self.tls, "ws": self.ws, "wss": self.wss}

    @property
    def hosts(self) -> list[str]:
        """The distinct local IP addresses of all listeners."""
        endpoints = chain.from_iterable(self.by_transport.values())
        return list(dict.fromkeys(each.host for each in endpoints))

    @model_validator(mode="after")
    def _distinct(self) -> Self:
        if len(set(self.udp)) != len(self.udp):
            raise ValueError("udp names an address twice")
        streams = [*self.tcp, *self.tls, *self.ws, *self.wss]
        if len(set(streams)) != len(streams):
            raise ValueError("tcp, tls, ws and wss name an address twice")
        known = [each.advertised or each for each in self.udp]
        if len(set(known)) != len(known):
            raise ValueError("udp has two listeners that others know by one address")
        return self


class WorkerSettings(Section):
    """Worker processes: their number, memory limit and timeouts."""

    udp: Annotated[Whole, Field(ge=1, le=64), LIVE] = 2
    """Worker processes. More than one per core gain nothing."""

    inbox_bytes: Annotated[Bytes, Field(ge=262_144, le=1 << 30)] = 4 << 20
    """Ring per worker for messages that other workers pass to it."""

    slow_seconds: Annotated[Seconds, Field(ge=0.5, le=3_600), LIVE] = 2.0
    """A worker that spends this long on one thing, mostly the policy, writes its traces to
    stderr."""

    hang_seconds: Annotated[Seconds, Field(ge=0.5, le=3_600), LIVE] = 10.0
    """A process without a sign of life for this long writes its traces, is killed and replaced."""

    memory_mb: Annotated[Whole, Field(ge=64, le=1_048_576), Takes("MiB")] = 4_096
    """Memory that one worker may take. A policy that wants more gets a MemoryError, and its caller
    500."""

    drain_seconds: Annotated[Seconds, Field(ge=0, le=3_600), LIVE] = 20.0
    """How long workers may finish what is under way after TERM. Calls that ring get three seconds
    at most."""

    grace_seconds: Annotated[Seconds, Field(ge=0, le=3_600)] = 5.0
    """How long a process may take to end after that."""

    pure: StrictBool = False
    """Serve with plain Python where compiled modules are missing: for developers, ten times
    slower."""


class LogSettings(Section):
    """Log level, format and destination."""

    level: Annotated[Literal["debug", "info", "notice", "warning", "error"], LIVE] = "info"
    """The least important line that is written. The command `log_level` changes it too."""

    format: Literal["text", "json"] = "text"
    """Lines for people, or one JSON object per line."""

    file: Annotated[FilePath | None, Field(examples=["/var/log/sipherd.log"])] = None
    """File to append to. Left out, lines go to stderr."""


def _metrics_address(value: object) -> object:
    return parse_endpoint(value, METRICS_PORT)


def _figure(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_]{0,62}", value):
        raise ValueError("is no name: use up to 63 letters, digits and _")
    return value


FigureName = Annotated[StrictStr, AfterValidator(_figure), Takes("name")]


class MetricSettings(Section):
    """Prometheus metrics; see docs/operate.md#metrics."""

    listen: Annotated[
        Endpoint | None,
        BeforeValidator(_metrics_address),
        Takes("address"),
        Field(examples=["127.0.0.1:9090"]),
    ] = None
    """Where `GET /metrics` is answered, without a password: let only the scraper reach it."""

    counters: Annotated[
        tuple[FigureName, ...],
        Field(max_length=bounds.FIGURES, examples=[["from_abroad"]]),
        LIVE,
    ] = ()
    """Figures of the policy's own, which `count("from_abroad")` raises: the statistic
    `policy:from_abroad`."""
