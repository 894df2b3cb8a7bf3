"""Settings for the location table, the registrar, NAT keepalives and authentication."""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import LIVE
from workers.settings.value_types import Fraction, Section, Whole, WholeSeconds

LONGEST_EXPIRES = 2**32 - 1


class LocationSettings(Section):
    """The location table, which holds the registrations."""

    capacity: Annotated[Whole, Field(ge=16, le=100_000_000)] = 100_000
    """Phones (addresses-of-record) that fit, 600 bytes each on disk and in memory. A full table
    answers 503. The next start takes a change over, if the records fit."""

    sharing_tag: StrictStr = ""
    """One of `[cluster] tags`: its active node lets registrations expire on the second, the others
    some seconds later. Empty: each node does so for its own."""


class RegistrarSettings(Section):
    """Limits for REGISTER requests: `min_expires` ≤ `default_expires` ≤ `max_expires`."""

    default_expires: Annotated[WholeSeconds, Field(ge=1, le=LONGEST_EXPIRES), LIVE] = 3_600
    """Granted to a phone that names no time."""

    min_expires: Annotated[WholeSeconds, Field(ge=0, le=LONGEST_EXPIRES), LIVE] = 60
    """For a shorter time see `short_expires`."""

    max_expires: Annotated[WholeSeconds, Field(ge=1, le=LONGEST_EXPIRES), LIVE] = 7_200
    """A longer time is cut to this."""

    nat_expires: Annotated[WholeSeconds, Field(ge=0, le=LONGEST_EXPIRES), LIVE] = 0
    """The longest for phones behind a NAT; 60 to 120 bring them back soon after their NAT or a site
    has lost them. 0: as for others."""

    max_contacts: Annotated[Whole, Field(ge=1, le=32), LIVE] = 10
    """Contacts of one user. When a phone moves, its old contact goes first."""

    expires_jitter: Annotated[Fraction, Field(ge=0, le=0.5), LIVE] = 0.1
    """Share by which a grant is shortened at random, so that phones do not come back together.
    Never below `min_expires`."""

    when_full: Annotated[Literal["refuse", "replace"], LIVE] = "refuse"
    """One contact more than `max_contacts` gets 503, or replaces the oldest."""

    retry_after: Annotated[WholeSeconds, Field(ge=0, le=86_400), LIVE] = 30
    """Retry-After in a 503 to a REGISTER."""

    short_expires: Annotated[Literal["refuse", "raise"], LIVE] = "refuse"
    """Less than `min_expires` gets 423, or is raised silently, as OpenSIPS does, for phones that do
    not understand 423."""

    path_mode: Annotated[Literal["lazy", "strict", "off", "none"], LIVE] = "lazy"
    """Path (RFC 3327): `lazy` keeps it and shows it to phones that support it; `strict` refuses
    phones that do not (420); `off` only keeps it; `none` ignores it."""

    cseq_delay: Annotated[WholeSeconds, Field(ge=0, le=3_600), LIVE] = 20
    """How long a REGISTER with the Call-ID and CSeq of the last one counts as its repetition. Later
    it gets 500."""

    match_call_id: StrictBool = False
    """Tell contacts apart by Call-ID as well (OpenSIPS' `matching_mode` 1). A phone that restarts
    then keeps its old contact until that expires."""

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if not self.min_expires <= self.default_expires <= self.max_expires:
            raise ValueError("needs min_expires <= default_expires <= max_expires")
        return self


class NatSettings(Section):
    """NAT keepalives for registered phones."""

    ping: Annotated[WholeSeconds, Field(ge=0, le=3_600), LIVE] = 30
    """Time between two OPTIONS to each phone behind a NAT; most NATs forget a silent one after 30
    to 60. A phone that misses three is called last, and removed when its time is over. In a cluster
    the active node pings. 0: no pings."""


_PLAIN_TEXT = re.compile(r"[^\x00-\x1f\x7f\"\\]*")


def _realm(value: str) -> str:
    if not _PLAIN_TEXT.fullmatch(value):
        raise ValueError("must have no quotes, backslashes or control characters")
    return value


DigestAlgorithm = Literal[
    "MD5", "MD5-sess", "SHA-256", "SHA-256-sess", "SHA-512-256", "SHA-512-256-sess"
]


class AuthSettings(Section):
    """Digest authentication; see docs/authentication.md."""

    enabled: StrictBool = False
    """With the shipped policy, REGISTERs and requests from our domains need a password."""

    realm: Annotated[StrictStr, Field(max_length=256), AfterValidator(_realm), LIVE] = ""
    """One realm for all. Empty: the domain of the user."""

    algorithms: Annotated[tuple[DigestAlgorithm, ...], Field(min_length=1), LIVE] = (
        "SHA-256",
        "MD5",
    )
    """Offered, the strongest first. Leave out those for which your table has no column: a phone
    takes the strongest that it knows."""

    qop: Annotated[Literal["auth", "auth-int", "auth,auth-int"], LIVE] = "auth"
    """`auth` protects the request line, `auth-int` the body as well, which few phones know."""

    allow_rfc2069: Annotated[StrictBool, LIVE] = False
    """Accept answers without qop, of very old phones. A nonce then serves one request."""

    check_uri: Annotated[StrictBool, LIVE] = True
    """The signed `uri` must be the Request-URI. Set false behind a proxy that rewrites it."""

    nonce_lifetime: Annotated[WholeSeconds, Field(ge=5, le=86_400), LIVE] = 300
    """How long a phone may use one nonce."""

    bind_source: Annotated[StrictBool, LIVE] = False
    """A nonce serves only the host that got it. Phones that change networks are asked more
    often."""

    nonces: Annotated[Whole, Field(ge=100, le=100_000_000)] = 100_000
    """Nonces in use, 50 bytes each: one per phone and `nonce_lifetime`."""

    use_domain: Annotated[StrictBool, Field(examples=[True])] = True
    """Tell users of several domains apart (OpenSIPS' `use_domain`). If neither this nor `enabled`
    is set, a user who is not registered at one domain is looked for at the others."""

    calculate_ha1: StrictBool = False
    """Read the column `password`, not `ha1` (OpenSIPS' `calculate_ha1`)."""

    cache: Annotated[Whole, Field(ge=64, le=100_000_000)] = 100_000
    """Answers of the database that are kept, 400 bytes each: at least one per user."""

    cache_ttl: Annotated[WholeSeconds, Field(ge=1, le=86_400), LIVE] = 600
    """How long an answer holds. `auth_drop` forgets a changed password at once."""

    negative_ttl: Annotated[WholeSeconds, Field(ge=1, le=86_400), LIVE] = 30
    """The same for "no such user"."""

    stale_seconds: Annotated[WholeSeconds, Field(ge=1, le=31_536_000), LIVE] = 604_800
    """The same while the database is away. At least `cache_ttl`."""

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.stale_seconds < self.cache_ttl:
            raise ValueError("needs cache_ttl <= stale_seconds")
        return self
