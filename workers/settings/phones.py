"""Settings for the location table, the registrar, NAT keepalives and authentication."""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, StrictBool, StrictStr, model_validator

from workers.settings.declaration import RELOADABLE
from workers.settings.value_types import Fraction, SettingsSection, WholeNumber, WholeSeconds

MAX_EXPIRES_SECONDS = 2**32 - 1


class LocationSettings(SettingsSection):
    """The location table, which stores registrations."""

    capacity: Annotated[WholeNumber, Field(ge=16, le=100_000_000)] = 100_000
    """Maximum number of addresses of record (AoRs). Each reserves 1,350 bytes on disk, enough for three devices on
    average, and takes memory only as far as it uses them. When the table is full, new registrations get 503. A change
    takes effect at the next start, if the existing records fit.
    """

    sharing_tag: StrictStr = ""
    """One of `[cluster] tags`. The node on which it is active sends NAT keepalives, expires
    registrations and resumes ringing calls. Empty: the same as `[dialog] sharing_tag`; see
    docs/cluster.md#sharing-tags.
    """


class RegistrarSettings(SettingsSection):
    """Registrar. The expiry settings must satisfy `min_expires` ≤ `default_expires` ≤ `max_expires`."""

    default_expires: Annotated[WholeSeconds, Field(ge=1, le=MAX_EXPIRES_SECONDS), RELOADABLE] = 3_600
    """Expiry granted if the REGISTER requests none."""

    min_expires: Annotated[WholeSeconds, Field(ge=0, le=MAX_EXPIRES_SECONDS), RELOADABLE] = 60
    """Minimum expiry. `short_expires` determines how shorter requests are handled."""

    max_expires: Annotated[WholeSeconds, Field(ge=1, le=MAX_EXPIRES_SECONDS), RELOADABLE] = 7_200
    """Maximum expiry. Longer requests are reduced to it."""

    nat_expires: Annotated[WholeSeconds, Field(ge=0, le=MAX_EXPIRES_SECONDS), RELOADABLE] = 0
    """Maximum expiry for contacts behind NAT. With 60 to 120 they re-register soon after a NAT
    mapping or a site is lost. 0: use `max_expires`.
    """

    max_contacts: Annotated[WholeNumber, Field(ge=1, le=32), RELOADABLE] = 10
    """Maximum number of contacts per AoR. When a phone changes its address, its old contact is replaced first."""

    expires_jitter: Annotated[Fraction, Field(ge=0, le=0.5), RELOADABLE] = 0.1
    """Maximum fraction by which the granted expiry is shortened at random, to spread out
    re-registrations. The result is never below `min_expires`. Within the allowed range, only multiples of 5 s are
    shortened, so the expiry of a phone that asks for what it was last granted does not keep shrinking.
    """

    when_full: Annotated[Literal["refuse", "replace"], RELOADABLE] = "refuse"
    """What happens to a contact beyond `max_contacts`: `refuse` responds with 503, `replace`
    removes the oldest contact.
    """

    retry_after: Annotated[WholeSeconds, Field(ge=0, le=86_400), RELOADABLE] = 30
    """Retry-After value in a 503 response to a REGISTER."""

    short_expires: Annotated[Literal["refuse", "raise"], RELOADABLE] = "refuse"
    """What happens to an expiry below `min_expires`: `refuse` responds with 423; `raise` increases
    it silently, as OpenSIPS does, for phones that do not handle 423.
    """

    path_mode: Annotated[Literal["lazy", "strict", "off", "none"], RELOADABLE] = "lazy"
    """Path support (RFC 3327). `lazy` stores Path and returns it to user agents that support it;
    `strict` rejects user agents that do not (420); `off` stores it but never returns it; `none`
    ignores it.
    """

    cseq_delay: Annotated[WholeSeconds, Field(ge=0, le=3_600), RELOADABLE] = 20
    """How long a REGISTER with the same Call-ID and CSeq as the previous one is treated as a
    retransmission. After that it gets 500.
    """

    any_domain: Annotated[StrictBool, RELOADABLE] = False
    """Accept a REGISTER for a domain that is not local, as OpenSIPS and Kamailio do, instead of
    responding with 404. Without `[auth] use_domain`, its user is that of the first local domain.
    The domain does not become local for routing or authentication.
    """

    match_call_id: StrictBool = False
    """Match contacts by Call-ID as well as by URI (OpenSIPS' `matching_mode` 1). After a phone
    restarts, its old binding then remains until it expires.
    """

    @model_validator(mode="after")
    def _check_expires_order(self) -> Self:
        if not self.min_expires <= self.default_expires <= self.max_expires:
            raise ValueError("needs min_expires <= default_expires <= max_expires")
        return self


class NatSettings(SettingsSection):
    """NAT traversal."""

    ping: Annotated[WholeSeconds, Field(ge=0, le=3_600), RELOADABLE] = 30
    """Interval between NAT keepalives (OPTIONS) to each contact behind NAT; most NATs drop an idle
    mapping after 30 to 60 seconds. A contact that misses three is tried last, and is removed when
    it expires. In a cluster, the active node sends the keepalives. 0: disabled.
    """


_REALM_PATTERN = re.compile(r"[^\x00-\x1f\x7f\"\\]*")


def _validate_realm(value: str) -> str:
    if not _REALM_PATTERN.fullmatch(value):
        raise ValueError("must not contain quotes, backslashes or control characters")
    return value


def _validate_user_pattern(value: str) -> str:
    user, _, domain = value.strip().rpartition("@")
    if not user or not domain or user.lower().startswith(("sip:", "sips:")):
        raise ValueError('is not a user with a domain: write "alice@example.com" or "*@example.com"')
    return f"{user}@{domain.lower()}"


UserPattern = Annotated[StrictStr, AfterValidator(_validate_user_pattern)]
DigestAlgorithm = Literal["MD5", "MD5-sess", "SHA-256", "SHA-256-sess", "SHA-512-256", "SHA-512-256-sess"]


class AuthSettings(SettingsSection):
    """Digest authentication; see docs/authentication.md."""

    enabled: StrictBool = False
    """With the default policy, require authentication for REGISTER and for requests from local domains."""

    realm: Annotated[StrictStr, Field(max_length=256), AfterValidator(_validate_realm), RELOADABLE] = ""
    """Realm for all users. Empty: the user's domain."""

    algorithms: Annotated[tuple[DigestAlgorithm, ...], Field(min_length=1), RELOADABLE] = ("MD5",)
    """Digest algorithms to offer. Some clients give up if they are offered any but MD5. Omit those for which the
    `subscriber` table has no hash column.
    """

    algorithm_order: Annotated[Literal["strongest", "listed"], RELOADABLE] = "strongest"
    """Order of the challenges, of which a phone picks the first that it supports. `strongest`: the strongest algorithm
    first. `listed`: as in `algorithms`.
    """

    udp_refer_users: Annotated[
        tuple[UserPattern, ...], Field(max_length=256, examples=[["*@agents.example.com"]]), RELOADABLE
    ] = ()
    """Users who may transfer a call over UDP without a password, from the address and port of their end of that call.
    `*` matches any text. Anyone who forges that address can then make a call at the user's expense; see
    docs/authentication.md#transfers.
    """

    qop: Annotated[Literal["auth", "auth-int", "auth,auth-int"], RELOADABLE] = "auth"
    """Quality of protection: `auth` covers the method and URI; `auth-int` also covers the body, but
    few phones support it.
    """

    allow_rfc2069: Annotated[StrictBool, RELOADABLE] = True
    """Accept credentials without qop (RFC 2069), as old phones and some SIP libraries send them. Such a nonce is
    valid for one request.
    """

    check_uri: Annotated[StrictBool, RELOADABLE] = True
    """Require the digest `uri` to match the Request-URI. Disable this behind a proxy that rewrites the Request-URI."""

    nonce_lifetime: Annotated[WholeSeconds, Field(ge=5, le=86_400), RELOADABLE] = 300
    """How long a nonce is valid."""

    bind_source: Annotated[StrictBool, RELOADABLE] = False
    """Accept a nonce only from the IP address that it was issued to. Phones that change networks
    are then challenged more often.
    """

    nonces: Annotated[WholeNumber, Field(ge=100, le=100_000_000)] = 100_000
    """Capacity of the nonce table, 50 bytes per entry. Allow one per phone and `nonce_lifetime`."""

    use_domain: StrictBool = True
    """Treat equal user names in different domains as different users (OpenSIPS' `use_domain`), also while
    authentication is off. If it is false, a user who is not registered in one domain is looked up in the others.
    """

    calculate_ha1: StrictBool = False
    """Use the plain-text `password` column instead of `ha1` (OpenSIPS' `calculate_ha1`)."""

    cache: Annotated[WholeNumber, Field(ge=64, le=100_000_000)] = 100_000
    """Number of users that the user directory has room for, each with an alias and a display name. It also sizes the
    cache of other lookups, such as those from a password source.
    """

    cache_ttl: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 600
    """How long cached credentials are used. `auth_drop` removes them at once, for example after a password change."""

    negative_ttl: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 30
    """How long the result "no such user" is cached."""

    stale_seconds: Annotated[WholeSeconds, Field(ge=1, le=31_536_000), RELOADABLE] = 604_800
    """How long cached credentials are used while the database is down. At least `cache_ttl`."""

    @model_validator(mode="after")
    def _check_ttl_order(self) -> Self:
        if self.stale_seconds < self.cache_ttl:
            raise ValueError("needs cache_ttl <= stale_seconds")
        return self
