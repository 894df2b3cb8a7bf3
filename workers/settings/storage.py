"""The `[storage]` and `[dialog]` sections: databases and dialog tracking."""

from typing import Annotated, Literal, Self

from pydantic import Field, StrictBool, StrictStr, model_validator

from proxy.storage.backends import product_of
from proxy.storage.modes import (
    FULL_SHARING,
    MIRRORED,
    NO_DB,
    NONE,
    SQL_ONLY,
    DialogMode,
    Mode,
    Policy,
)
from workers.settings.declaration import LIVE, Takes
from workers.settings.value_types import (
    Bytes,
    DatabaseUrl,
    FilePath,
    ProfileName,
    Seconds,
    Section,
    Whole,
    WholeSeconds,
)


class StorageSettings(Section):
    """Databases; see docs/storage.md. A URL is `sqlite:///file`,
    `mysql://user:password@host/database` for MariaDB and MySQL, `postgresql://…`, or for
    registrations alone `redis://:password@host/0`, with `%25`, `%40`, `%3A`, `%2F` for a `%`, `@`,
    `:`, `/` in the password. `env:NAME` and `file:NAME` take it from elsewhere."""

    urls: Annotated[
        tuple[DatabaseUrl, ...],
        Field(
            min_length=1,
            max_length=8,
            repr=False,
            validate_default=True,
            examples=[["sqlite:///var/sipherd.db"]],
        ),
    ] = ("sqlite:///var/sipherd.db",)
    """The most wanted first. If you name one, the tables `domain`, `address` and `dbaliases` are
    read. The default counts once something asks for a database."""

    mode: Mode = NO_DB
    """When registrations are written; see docs/storage.md#modes. With `redis://` the default is
    `full-sharing-cachedb-cluster`."""

    use_domain: StrictBool = True
    """Rows of `location` name the domain. False next to an OpenSIPS whose usrloc has `use_domain`
    0: users of the first of `[node] domains` then have rows without one."""

    policy: Policy = "failover"
    """How several databases are used; see docs/storage.md#several-databases."""

    interval_seconds: Annotated[Seconds, Field(ge=0.1, le=3_600)] = 10.0
    """Time between two writes of write-back."""

    wait_seconds: Annotated[Seconds, Field(ge=0.1, le=30)] = 3.0
    """How long an answer may wait for the database before it becomes a 503."""

    parked: Annotated[Whole, Field(ge=1, le=1_000_000)] = 20_000
    """Answers that may wait in one worker, 2 kB each. One more becomes a 503 at once."""

    list_bytes: Annotated[Bytes, Field(ge=4_096, le=1 << 30)] = 1 << 20
    """Room for the table `domain`, and the same for `address` and for `dialplan`."""

    @model_validator(mode="after")
    def _sensible(self) -> Self:
        if len(set(self.urls)) != len(self.urls):
            raise ValueError("urls names a database twice")
        if self.mode == SQL_ONLY and self.policy == "parallel":
            raise ValueError("mode sql-only keeps nothing to bring a second database up to date")
        if not self.is_shared:
            if self.mode == FULL_SHARING:
                raise ValueError(f"mode {FULL_SHARING} needs a key-value store: redis://host")
            return self
        if "mode" not in self.model_fields_set:
            return self.model_copy(update={"mode": FULL_SHARING})
        if self.mode == NO_DB:
            raise ValueError(f"mode {NO_DB} would keep nothing in redis://, which is for phones")
        if self.mode not in MIRRORED:
            raise ValueError(
                f"mode {self.mode} needs SQL: with redis:// every server keeps all phones in "
                f"memory as well, in mode {FULL_SHARING}"
            )
        return self

    @property
    def is_shared(self) -> bool:
        """True if registrations are stored in a key-value store instead of SQL."""
        return any(map(product_of, self.urls))

    @property
    def sql_urls(self) -> tuple[str, ...]:
        """The URLs of the SQL databases, without key-value stores."""
        return tuple(url for url in self.urls if not product_of(url))


class DialogSettings(Section):
    """Dialog tracking; see docs/dialogs.md."""

    enabled: StrictBool = False
    """Track calls: for limits of calls, call records, lifetimes and gateways with a capacity."""

    automatic: Annotated[StrictBool, LIVE] = True
    """Track every call that the policy record-routes. False: only those for which it says
    `create_dialog()`."""

    capacity: Annotated[Whole, Field(ge=16, le=50_000_000)] = 20_000
    """Calls at a time, with those that have just ended, 1.5 kB each, and as many busy lamps, 0.6 kB
    each."""

    when_full: Annotated[Literal["relay", "refuse"], LIVE] = "relay"
    """One call more goes on untracked, or gets 503. Limits of profiles hold only with `refuse`."""

    default_timeout: Annotated[WholeSeconds, Field(ge=1, le=31_536_000), LIVE] = 43_200
    """The longest that a call may last."""

    delete_delay: Annotated[WholeSeconds, Field(ge=0, le=3_600), LIVE] = 5
    """How long an ended call is remembered for late messages."""

    late_requests: Annotated[Literal["refuse", "relay"], LIVE] = "refuse"
    """Requests for an ended call, except BYE and ACK, get 481, or go on."""

    renegotiate: Annotated[StrictBool, LIVE] = False
    """Who is moved by a command makes a new offer; see docs/dialogs.md#by-a-command."""

    sharing_tag: StrictStr = ""
    """One of `[cluster] tags`; see docs/cluster.md#who-acts-sharing-tags."""

    lamps_show_callers: Annotated[StrictBool, LIVE] = False
    """Busy lamps also show who is at the other side, and by which names a phone can take the
    call."""

    options_ping_interval: Annotated[WholeSeconds, Field(ge=1, le=86_400), LIVE] = 30
    """Time between two OPTIONS to a side with flag `P` or `p`."""

    reinvite_ping_interval: Annotated[WholeSeconds, Field(ge=1, le=86_400), LIVE] = 300
    """The same for re-INVITEs (`R`, `r`)."""

    race_condition_timeout: Annotated[WholeSeconds, Field(ge=1, le=3_600), LIVE] = 5
    """After an answer that crossed a CANCEL, time until the call is ended (flag `E`)."""

    db_mode: DialogMode = NONE
    """When calls that are up are written to a database; see docs/storage.md#calls."""

    db_update_period: Annotated[WholeSeconds, Field(ge=1, le=86_400)] = 60
    """Time between two writes of `delayed`."""

    hash_size: Annotated[Whole, Field(ge=1, le=1 << 24)] = 4_096
    """The `hash_size` of an OpenSIPS that shares the table `dialog`."""

    cdr_file: Annotated[FilePath | None, Field(examples=["/var/spool/sipherd/cdr.jsonl"])] = None
    """Gets a line of JSON for every ended call; see docs/dialogs.md#call-detail-records."""

    cdr_tables: StrictBool = False
    """Ended calls also get a row in the tables `acc` or `missed_calls` of each database in
    `[storage]`."""

    cdr_variables: Annotated[
        tuple[StrictStr, ...], Takes("name"), Field(max_length=32, examples=[["account"]])
    ] = ()
    """Variables of calls that these lines show."""

    profiles: Annotated[
        tuple[ProfileName, ...], Field(max_length=32, examples=[["caller", "trunk"]])
    ] = ()
    """Sets of calls that a policy counts by a value, such as the caller (OpenSIPS'
    `profiles_with_value`)."""

    profiles_no_value: Annotated[
        tuple[ProfileName, ...], Field(max_length=32, examples=[["outbound"]])
    ] = ()
    """Sets of calls without a value."""

    @model_validator(mode="after")
    def _distinct(self) -> Self:
        names = self.profiles + self.profiles_no_value
        if len(set(names)) != len(names):
            raise ValueError("profiles and profiles_no_value name a profile twice")
        if self.cdr_tables and self.cdr_file is None:
            raise ValueError("cdr_tables needs cdr_file, which it is filled from")
        return self

    @property
    def is_stored(self) -> bool:
        """True if dialogs are written to a database."""
        return self.enabled and self.db_mode != NONE

    @property
    def uses_database(self) -> bool:
        """True if dialogs or CDRs are written to a database."""
        return self.is_stored or (self.enabled and self.cdr_tables)
