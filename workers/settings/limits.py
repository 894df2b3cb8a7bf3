"""Settings for transaction limits, rate limits, flood protection and overload control."""

from typing import Annotated, Literal, Self

from pydantic import Field, StrictBool, StrictStr, model_validator

from proxy.limits import bounds
from workers.settings.declaration import LIVE, Takes
from workers.settings.value_types import Milliseconds, NetworkAddress, Section, Whole, WholeSeconds

PipeAlgorithm = Literal["TAILDROP", "RED", "SBT", "HISTORY", "NETWORK", "FEEDBACK"]


class LimitSettings(Section):
    """Transaction limits of each worker."""

    transactions: Annotated[Whole, Field(ge=16, le=10_000_000), LIVE] = 500_000
    """Transactions of a worker, some 2 kB each, and one more for every 2 kB of message; a relayed
    call leaves four for 32 seconds. Beyond it new requests get 503."""

    timer_c_seconds: Annotated[WholeSeconds, Field(ge=10, le=86_400), LIVE] = 181
    """How long a callee may ring after its last provisional answer: by RFC 3261 §16.6 more than
    three minutes."""


class PipeSettings(Section):
    """A named rate limit (a pipe)."""

    name: Annotated[StrictStr, Field(min_length=1, max_length=bounds.PIPE_NAME_BYTES)]
    limit: Annotated[Whole, Field(ge=0, le=bounds.PIPE_LIMIT)]
    algorithm: PipeAlgorithm | None = None


class RatelimitSettings(Section):
    """Rate limits; see docs/limits.md."""

    capacity: Annotated[Whole, Field(ge=16, le=65_536)] = 1_024
    """Pipes that fit, 900 bytes each. A new one takes the place of an idle one, else it lets
    nothing pass (`sipherd:pipes_full`)."""

    timer_interval: Annotated[WholeSeconds, Field(ge=1, le=3_600)] = 10
    """Time over which TAILDROP and RED count."""

    limit_per_interval: StrictBool = False
    """Limits of TAILDROP and RED are per `timer_interval`, not per second."""

    window_size: Annotated[WholeSeconds, Field(ge=1, le=3_600)] = 10
    """Time over which SBT counts; its limits are per window."""

    slot_period: Annotated[Milliseconds, Field(ge=10, le=60_000)] = 200
    """Steps in which a window moves on, 2 to 256 of them."""

    expire_time: Annotated[WholeSeconds, Field(ge=1, le=86_400)] = 3_600
    """An unused pipe is forgotten after this. Declared ones stay."""

    default_algorithm: Annotated[PipeAlgorithm, LIVE] = "TAILDROP"
    """Algorithm of pipes that name none."""

    pipes: Annotated[
        tuple[PipeSettings, ...],
        Takes("`{ name, limit, algorithm }`"),
        Field(examples=[[{"name": "carrier", "limit": 100, "algorithm": "SBT"}]]),
        LIVE,
    ] = ()
    """Pipes that policies use by name alone."""

    @model_validator(mode="after")
    def _possible(self) -> Self:
        window_ms = self.window_size * 1_000
        if window_ms % self.slot_period or window_ms == self.slot_period:
            raise ValueError("needs a window_size of two or more whole slot_periods")
        if window_ms // self.slot_period > bounds.PIPE_SLOTS:
            raise ValueError(f"needs at most {bounds.PIPE_SLOTS} slot_periods in a window_size")
        if len({each.name for each in self.pipes}) != len(self.pipes):
            raise ValueError("pipes names a pipe twice")
        if len(self.pipes) > self.capacity:
            raise ValueError("declares more pipes than its capacity")
        return self


class FloodSettings(Section):
    """Flood protection by source address; see docs/limits.md#the-flood-guard."""

    enabled: StrictBool = False
    """Ban them. Name your trunks in `trusted` first."""

    sampling_time_unit: Annotated[WholeSeconds, Field(ge=1, le=60)] = 2
    """Time over which requests are counted."""

    reqs_density_per_unit: Annotated[Whole, Field(ge=1, le=10_000_000)] = 400
    """More requests in one unit from one IPv4 address or IPv6 /64 are a flood. An office of a
    thousand phones sends less than the default."""

    remove_latency: Annotated[WholeSeconds, Field(ge=1, le=86_400), LIVE] = 120
    """How long a ban lasts."""

    wrong_passwords: Annotated[Whole, Field(ge=0, le=1_000_000), LIVE] = 0
    """So many wrong passwords within a minute ban a source, on all nodes, also without `enabled`.
    0: any number."""

    trusted: Annotated[
        tuple[NetworkAddress, ...],
        Field(max_length=256, examples=[["10.0.0.0/8", "2001:db8::/32"]]),
        LIVE,
    ] = ()
    """Networks that are never banned: trunks, gateways, balancers, other nodes."""

    capacity: Annotated[Whole, Field(ge=64, le=16_777_216)] = 65_536
    """Sources watched at a time, 32 bytes each. Beyond it the quietest are forgotten."""

    @property
    def bans(self) -> bool:
        """True if sources can be banned, either for flooding or for wrong passwords."""
        return self.enabled or self.wrong_passwords > 0


class OverloadSettings(Section):
    """Overload control; see docs/operate.md#overload."""

    target_ms: Annotated[Milliseconds, Field(ge=1, le=1_000), LIVE] = 5
    """How long messages may wait before a worker refuses new work. Less refuses short bursts, more
    delays all."""

    stale_ms: Annotated[Milliseconds, Field(ge=50, le=32_000), LIVE] = 500
    """New work that has waited longer is dropped, for its sender has repeated it."""

    answers_per_second: Annotated[Whole, Field(ge=0, le=1_000_000), LIVE] = 10_000
    """503s of one worker. Beyond them requests are dropped."""

    retry_after: Annotated[WholeSeconds, Field(ge=0, le=3_600), LIVE] = 10
    """The least in Retry-After; at random up to twice as much."""
