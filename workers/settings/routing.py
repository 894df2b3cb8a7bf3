"""Settings for the routing policy, DNS resolution and HTTP lookups."""

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, StrictBool, model_validator

from workers.settings.declaration import RELOADABLE
from workers.settings.streams import ReadableFile
from workers.settings.value_types import (
    EmergencyDestination,
    FilePath,
    NameServer,
    Seconds,
    SettingsSection,
    SizeInBytes,
    WholeNumber,
    WholeSeconds,
    require_readable_file,
)


def default_policy_path(package: Path) -> Path:
    """Return the path of the default policy, `conf/routing.py`.

    In an installation it is inside the package directory `package`; in the source tree it is next
    to that directory.
    """
    installed = package / "conf" / "routing.py"
    return installed if installed.exists() else package.parent / "conf" / "routing.py"


DEFAULT_SCRIPT = default_policy_path(Path(__file__).resolve().parents[1])


class RoutingSettings(SettingsSection):
    """Settings for the policy (routing script)."""

    script: Annotated[FilePath, AfterValidator(require_readable_file), RELOADABLE] = DEFAULT_SCRIPT
    """The routing policy, a Python file; see docs/policy.md. If omitted, the service of `[service]` runs, or
    without that section the policy that is bundled with sipherd.
    """

    answer_seconds: Annotated[WholeSeconds, Field(ge=0, le=3_600), RELOADABLE] = 0
    """Ring timeout for calls for which the policy sets no `timeout`; the caller then gets 408. 0:
    only timer C applies.
    """

    ring_timeout_restart: Annotated[Literal["never", "first_18x", "every_1xx"], RELOADABLE] = "never"
    """When a ring timeout (`answer_seconds`, or the policy's `timeout`) starts again. "never": it
    counts from the relay. "first_18x": when the callee starts to ring, so that the post-dial delay
    does not count. "every_1xx": at each provisional response above 100, as in Kamailio and
    OpenSIPS, so that a call can wait in a queue. Parallel branches time out together. After a
    failover, the timeout restarts with only the time that was left.
    """

    forward_503: Annotated[StrictBool, RELOADABLE] = False
    """Forward a 503 from downstream with its headers, such as Retry-After, instead of responding
    with 500 (RFC 3261 §16.7). The sender may then take this server for overloaded and avoid it.
    """

    emergency: Annotated[tuple[EmergencyDestination, ...], Field(max_length=64), RELOADABLE] = (
        "112",
        "911",
        "urn:service:sos",
        "esnet",
    )
    """How emergency calls are recognised: dialled numbers, service URNs (RFC 5031) and
    Resource-Priority namespaces (RFC 4412). The emergency numbers of `[service] country` count too, or those
    of the policy's constant `COUNTRY`, and for a user those of the country of that user's number.
    These calls bypass overload control, rate limits and flood protection.
    """


class ResolverSettings(SettingsSection):
    """DNS resolution of next hops (RFC 3263: NAPTR, SRV, then A and AAAA). An address family is
    used only if `[listen] udp` has an address of that family.
    """

    nameservers: Annotated[
        tuple[NameServer, ...], Field(max_length=8, examples=[["192.0.2.53", "[2001:db8::53]"]])
    ] = ()
    """Name servers, all on the same port. Empty: those in `/etc/resolv.conf`. Its `search` list and
    `/etc/hosts` apply in either case.
    """

    timeout_seconds: Annotated[Seconds, Field(ge=0.1, le=10)] = 1.0
    """Timeout for one name server before the next is tried. A whole lookup times out after five times this value."""

    failover_seconds: Annotated[Seconds, Field(ge=0.5, le=32)] = 4.0
    """Response timeout for a next hop before its next DNS address is tried, unless the policy sets
    `response_timeout`.
    """

    @model_validator(mode="after")
    def _check_same_port(self) -> Self:
        if len({nameserver.port for nameserver in self.nameservers}) > 1:
            raise ValueError("nameservers must all listen on the same port")
        return self


class HttpLookupSettings(SettingsSection):
    """Settings for the lookups process, which makes HTTP requests for the policy."""

    enabled: StrictBool = False
    """Enable `http_get` and `http_post`. `[push]` and `[webhook]` start the process automatically."""

    at_once: Annotated[WholeNumber, Field(ge=1, le=10_000)] = 100
    """Maximum number of concurrent HTTP requests. Further ones fail immediately."""

    answer_bytes: Annotated[SizeInBytes, Field(ge=256, le=1 << 20), RELOADABLE] = 524_288
    """Maximum size of an HTTP response, at most a quarter of `[workers] inbox_bytes`. A larger one is a failure."""

    server_ca: Annotated[ReadableFile | None, Field(examples=["company-ca.pem"]), RELOADABLE] = None
    """Private CA certificates that `http_get`, `http_post` and `[push] url` trust besides the system's."""

    def read_authorities(self) -> bytes:
        """Return the certificates of `server_ca` in DER; none if it is not set."""
        if self.server_ca is None:
            return b""
        from workers.settings.certificates import CertificateError, read_ca_certificates  # loads OpenSSL

        try:
            return read_ca_certificates(self.server_ca)
        except CertificateError as error:
            raise ValueError(f"server_ca: {error}".removesuffix(".")) from None

    @model_validator(mode="after")
    def _check_authorities(self) -> Self:
        self.read_authorities()
        return self


class TaskSettings(SettingsSection):
    """Limits for the policy's tasks; see docs/tasks.md. They apply to each task separately."""

    processes: Annotated[WholeNumber, Field(ge=1, le=64), RELOADABLE] = 1
    """Processes per task, at most one per worker. Raise it if a task needs more than one CPU core."""

    threads: Annotated[WholeNumber, Field(ge=1, le=1_000), RELOADABLE] = 64
    """Maximum number of concurrent calls of a blocking task in one process. Further ones wait for a thread."""

    at_once: Annotated[WholeNumber, Field(ge=1, le=10_000), RELOADABLE] = 2_000
    """Maximum number of running and waiting calls from one worker. Further ones fail immediately."""

    memory_mb: Annotated[WholeNumber, Field(ge=16, le=1_000_000), RELOADABLE] = 256
    """A task process is replaced when it has grown by this many MiB since it loaded the policy."""
