"""Settings for the node's identity, listeners, worker processes, log and metrics."""

import re
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, StrictBool, StrictStr, ValidationInfo, model_validator

from proxy.limits import bounds
from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.node_identity import resolve_node_id
from workers.settings.value_types import (
    SIP_PORT,
    Domain,
    Endpoint,
    FilePath,
    ListenAddress,
    Seconds,
    Secret,
    SettingsSection,
    SizeInBytes,
    TlsAddress,
    WholeNumber,
    WsAddress,
    WssAddress,
    parse_local_endpoint,
    validate_directory_path,
)

_METRICS_PORT = 9090
_MIN_SECRET_LENGTH = 16


def _validate_secret(value: str) -> str:
    if len(value) < _MIN_SECRET_LENGTH:
        raise ValueError(f"must have at least {_MIN_SECRET_LENGTH} characters")
    return value


def _parse_node_id(value: object, info: ValidationInfo) -> object:
    return resolve_node_id(value, info.context["folder"] if info.context else Path.cwd())


class NodeSettings(SettingsSection):
    """Identity of this node."""

    id: Annotated[WholeNumber, Field(ge=1, le=65_535), BeforeValidator(_parse_node_id)] = 1
    """Node ID, unique within a cluster. `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    `"hostname"` is the number at the end of the host name, and `"ordinal"` is that number plus 1, for a StatefulSet.
    """

    domains: Annotated[tuple[Domain, ...], RELOADABLE] = ()
    """SIP domains that this node serves, in addition to its listening addresses. A REGISTER for any
    other domain gets 404, and a call between other domains gets 403.
    """

    site: Annotated[StrictStr, Field(max_length=64, examples=["berlin"])] = ""
    """Name of this node's site (data centre). Nodes of the same site share gateway health."""

    secret: Annotated[
        Annotated[Secret, AfterValidator(_validate_secret)] | None, Field(repr=False, examples=["file:node.secret"])
    ] = None
    """Key for signing Via branches and Record-Route headers; use the same on all nodes of a
    cluster, for example from `openssl rand -hex 32`. If omitted, the first start generates one in
    `runtime_dir`. A change can break established calls; see docs/trouble.md#replacing-a-leaked-node-secret.
    `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    """

    runtime_dir: Annotated[FilePath, AfterValidator(validate_directory_path), SettingUnitAnnotation("folder")] = Path(
        "var"
    )
    """Directory for the shared tables, the control socket and the lock file; created if missing.
    Registrations survive a reboot if it is on a local disk, and only a restart if it is on a tmpfs.
    """

    protected_mode: Annotated[StrictBool, RELOADABLE] = True
    """While `[auth]` is off, serve only clients on this host, gateways, trusted addresses and cluster
    nodes; others get 403. Set it to false if a firewall or the policy restricts access, or if
    a backend authenticates the phones.
    """


class ListenSettings(SettingsSection):
    """Listening addresses; see docs/transports.md for TLS and WebSocket."""

    udp: Annotated[tuple[ListenAddress, ...], Field(min_length=1, max_length=64), RELOADABLE] = (
        Endpoint("127.0.0.1", SIP_PORT),
    )
    """UDP addresses, such as `"192.0.2.10:5060"` or `"[2001:db8::10]"`. For interfaces, names and
    variables, see docs/addresses.md. An IP address need not be assigned to the
    host yet. For 1:1 NAT, `"10.0.0.5:5060=203.0.113.5:5060"` listens on the first address and
    advertises the second. A request is sent from the listener that has a route to its destination.
    """

    tcp: Annotated[tuple[ListenAddress, ...], Field(max_length=64)] = ()
    """TCP addresses, in the format of `udp`. Use the same addresses as in `udp`, so that large
    messages can switch to TCP.
    """

    tls: Annotated[tuple[TlsAddress, ...], Field(max_length=64)] = ()
    """TLS addresses; the default port is 5061. Needs `[tls] certificate`."""

    ws: Annotated[tuple[WsAddress, ...], Field(max_length=64)] = ()
    """WebSocket addresses, for use behind a reverse proxy that terminates TLS; the default port is 80."""

    wss: Annotated[tuple[WssAddress, ...], Field(max_length=64)] = ()
    """Secure WebSocket addresses, for browsers; the default port is 443. Needs `[tls] certificate`."""

    receive_buffer: Annotated[SizeInBytes, Field(ge=65_536, le=1 << 30)] = 4 << 20
    """Receive buffer of each worker's socket; 4 MiB hold about 5,000 messages. A warning is logged
    if the kernel grants less; see docs/install.md#systemd.
    """

    @property
    def by_transport(self) -> dict[str, tuple[Endpoint, ...]]:
        """All listening addresses, by transport."""
        return {"udp": self.udp, "tcp": self.tcp, "tls": self.tls, "ws": self.ws, "wss": self.wss}

    @property
    def hosts(self) -> list[str]:
        """The distinct local IP addresses of all listeners."""
        endpoints = chain.from_iterable(self.by_transport.values())
        return list(dict.fromkeys(endpoint.host for endpoint in endpoints))

    @model_validator(mode="after")
    def _check_no_duplicates(self) -> Self:
        if len(set(self.udp)) != len(self.udp):
            raise ValueError("udp lists an address twice")
        streams = [*self.tcp, *self.tls, *self.ws, *self.wss]
        if len(set(streams)) != len(streams):
            raise ValueError("tcp, tls, ws and wss list an address twice")
        addresses = [endpoint.advertised or endpoint for endpoint in self.udp]
        if len(set(addresses)) != len(addresses):
            raise ValueError("udp has two listeners with the same advertised address")
        return self


class WorkerSettings(SettingsSection):
    """Worker processes."""

    udp: Annotated[WholeNumber, Field(ge=1, le=64), RELOADABLE] = 2
    """Number of SIP worker processes. More than one per CPU core brings no gain."""

    inbox_bytes: Annotated[SizeInBytes, Field(ge=262_144, le=1 << 30)] = 4 << 20
    """Size of each worker's inbox, the ring buffer for messages from other workers."""

    slow_seconds: Annotated[Seconds, Field(ge=0.5, le=3_600), RELOADABLE] = 2.0
    """A worker that is blocked for this long, usually in the policy, writes a stack trace to stderr."""

    hang_seconds: Annotated[Seconds, Field(ge=0.5, le=3_600), RELOADABLE] = 10.0
    """A process that sends no heartbeat for this long writes a stack trace and is killed and restarted."""

    memory_mb: Annotated[WholeNumber, Field(ge=64, le=1_048_576), SettingUnitAnnotation("MiB")] = 4_096
    """Memory limit per worker. A policy that exceeds it gets a MemoryError, and the request gets 500. A worker
    whose memory stays exhausted is replaced.
    """

    drain_seconds: Annotated[Seconds, Field(ge=0, le=3_600), RELOADABLE] = 20.0
    """How long workers may finish pending transactions after SIGTERM. Ringing calls get at most three seconds."""

    grace_seconds: Annotated[Seconds, Field(ge=0, le=3_600)] = 5.0
    """How long a process may take to exit after draining."""

    pure: StrictBool = False
    """Run as plain Python if the compiled modules are missing. For development only: it is ten times slower."""


class LogSettings(SettingsSection):
    """Logging."""

    level: Annotated[Literal["debug", "info", "notice", "warning", "error"], RELOADABLE] = "info"
    """Minimum severity to log. The `log_level` command changes it at run time."""

    format: Literal["text", "json"] = "text"
    """Log format: plain text, or one JSON object per line."""

    file: Annotated[FilePath | None, Field(examples=["/var/lib/sipherd/sipherd.log"])] = None
    """Log file to append to. If omitted, the log goes to stderr."""


def _parse_metrics_address(value: object) -> object:
    return parse_local_endpoint(value, _METRICS_PORT)


def _validate_counter_name(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_]{0,62}", value):
        raise ValueError("is not a valid name: use up to 63 letters, digits and _")
    return value


CounterName = Annotated[StrictStr, AfterValidator(_validate_counter_name), SettingUnitAnnotation("name")]


class MetricSettings(SettingsSection):
    """Prometheus metrics; see docs/monitoring.md#prometheus-metrics."""

    listen: Annotated[
        Endpoint | None,
        BeforeValidator(_parse_metrics_address),
        SettingUnitAnnotation("address"),
        Field(examples=["127.0.0.1:9090"]),
    ] = None
    """Listening address for `GET /metrics` and `GET /health`. There is no authentication, so restrict access to it."""

    counters: Annotated[
        tuple[CounterName, ...], Field(max_length=bounds.MAX_POLICY_METRICS, examples=[["from_abroad"]]), RELOADABLE
    ] = ()
    """Custom counters for the policy: `count("from_abroad")` increments the statistic `policy:from_abroad`."""
