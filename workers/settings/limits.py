"""Settings for transaction limits, rate limits, flood protection and overload control."""

from typing import Annotated, Literal, Self

from pydantic import Field, StrictBool, StrictStr, model_validator

from proxy.limits import bounds
from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.value_types import Milliseconds, NetworkAddress, SettingsSection, WholeNumber, WholeSeconds

RateLimitAlgorithm = Literal["TAILDROP", "RED", "SBT", "HISTORY", "NETWORK", "FEEDBACK"]


class TransactionLimitSettings(SettingsSection):
    """Transaction limits of each worker."""

    transactions: Annotated[WholeNumber, Field(ge=16, le=10_000_000), RELOADABLE] = 500_000
    """Maximum number of transactions per worker. Each takes about 2 kB and counts once more for
    every 2 kB of message; a relayed call leaves four behind for 32 seconds. Above the limit, new
    requests get 503. In-dialog requests, emergency calls, further branches and the server's own
    requests are served up to twice the limit, so that established calls can end.
    """

    timer_c_seconds: Annotated[WholeSeconds, Field(ge=10, le=86_400), RELOADABLE] = 181
    """Timer C: how long an INVITE may stay pending after the last provisional response. RFC 3261
    §16.6 requires more than three minutes.
    """


class RateLimitPipeSettings(SettingsSection):
    """A named rate limit (pipe)."""

    name: Annotated[StrictStr, Field(min_length=1, max_length=bounds.MAX_RATE_LIMIT_NAME_BYTES)]
    limit: Annotated[WholeNumber, Field(ge=0, le=bounds.MAX_RATE_LIMIT_REQUEST_COUNT)]
    algorithm: RateLimitAlgorithm | None = None


class RatelimitSettings(SettingsSection):
    """Rate limits (pipes); see docs/limits.md."""

    capacity: Annotated[WholeNumber | None, Field(ge=16, le=65_536, examples=[1_024])] = None
    """Maximum number of pipes, 900 bytes each. The default is `[location] capacity`, between 1,024 and 65,536. When the
    table is full, a new pipe replaces an idle one; if none is idle, its requests are denied (`sipherd:pipes_full`).
    """

    timer_interval: Annotated[WholeSeconds, Field(ge=1, le=3_600)] = 10
    """Counting interval of the TAILDROP and RED algorithms."""

    limit_per_interval: StrictBool = False
    """Interpret TAILDROP and RED limits per `timer_interval` instead of per second."""

    window_size: Annotated[WholeSeconds, Field(ge=1, le=3_600)] = 10
    """Length of the sliding window of the SBT algorithm; SBT limits are per window."""

    slot_period: Annotated[Milliseconds, Field(ge=10, le=60_000)] = 200
    """Length of one slot of the sliding window. A window must have 2 to 256 slots."""

    expire_time: Annotated[WholeSeconds, Field(ge=1, le=86_400)] = 3_600
    """Idle time after which a pipe is deleted. Pipes declared in `pipes` never expire."""

    default_algorithm: Annotated[RateLimitAlgorithm, RELOADABLE] = "TAILDROP"
    """Algorithm for pipes that do not specify one."""

    pipes: Annotated[
        tuple[RateLimitPipeSettings, ...],
        SettingUnitAnnotation("`{ name, limit, algorithm }`"),
        Field(examples=[[{"name": "carrier", "limit": 100, "algorithm": "SBT"}]]),
        RELOADABLE,
    ] = ()
    """Declared pipes, which a policy can use by name without giving a limit."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        window_ms = self.window_size * 1_000
        if window_ms % self.slot_period or window_ms == self.slot_period:
            raise ValueError("needs a window_size that is a multiple of slot_period, with at least two slots")
        if window_ms // self.slot_period > bounds.MAX_RATE_LIMIT_WINDOW_SLOTS:
            raise ValueError(f"needs at most {bounds.MAX_RATE_LIMIT_WINDOW_SLOTS} slot_periods in a window_size")
        if len({pipe.name for pipe in self.pipes}) != len(self.pipes):
            raise ValueError("pipes lists a pipe twice")
        if len(self.pipes) > (self.capacity or 1_024):
            raise ValueError("declares more pipes than its capacity")
        return self


class FloodSettings(SettingsSection):
    """Flood protection; see docs/limits.md#flood-protection-pike."""

    enabled: StrictBool = False
    """Ban sources that exceed the request rate."""

    sampling_time_unit: Annotated[WholeSeconds, Field(ge=1, le=60)] = 2
    """Interval over which requests are counted."""

    reqs_density_per_unit: Annotated[WholeNumber, Field(ge=1, le=10_000_000)] = 400
    """Maximum number of requests per `sampling_time_unit` from one IPv4 address or IPv6 /64. An
    office with a thousand phones stays below the default.
    """

    remove_latency: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 120
    """Duration of a ban."""

    wrong_passwords: Annotated[WholeNumber, Field(ge=0, le=1_000_000), RELOADABLE] = 0
    """Ban a source on all nodes after this many wrong passwords within a minute, even without
    `enabled`. 0: no limit.
    """

    trusted: Annotated[
        tuple[NetworkAddress, ...], Field(max_length=256, examples=[["10.0.0.0/8", "2001:db8::/32"]]), RELOADABLE
    ] = ()
    """Networks that are never banned, besides the cluster's nodes and the gateways whose address is in this file."""

    capacity: Annotated[WholeNumber, Field(ge=64, le=16_777_216)] = 65_536
    """Maximum number of tracked sources, 32 bytes each. When the table is full, the least active are evicted."""

    @property
    def can_ban(self) -> bool:
        """True if sources can be banned, either for flooding or for wrong passwords."""
        return self.enabled or self.wrong_passwords > 0


class OverloadSettings(SettingsSection):
    """Overload control; see docs/limits.md#overload-control."""

    target_ms: Annotated[Milliseconds, Field(ge=1, le=1_000), RELOADABLE] = 5
    """Queue delay that a worker maintains during a sustained overload, by rejecting new requests."""

    stale_ms: Annotated[Milliseconds, Field(ge=50, le=32_000), RELOADABLE] = 500
    """While a backlog persists, new requests that were queued for longer are dropped, because the sender has already
    retransmitted them.
    """

    answers_per_second: Annotated[WholeNumber, Field(ge=0, le=1_000_000), RELOADABLE] = 10_000
    """Maximum number of overload 503 responses per second and worker. Further requests are dropped
    without a response.
    """

    retry_after: Annotated[WholeSeconds, Field(ge=0, le=3_600), RELOADABLE] = 10
    """Minimum Retry-After value in these responses; the actual value is random, up to twice as much."""
