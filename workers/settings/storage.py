"""The `[storage]` and `[dialog]` sections: databases and dialog tracking."""

from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, ClassVar, Literal, Self

from pydantic import BeforeValidator, Field, StrictBool, StrictStr, model_validator

from proxy.storage.backends import backend_for_url
from proxy.storage.modes import (
    DIALOG_MODE_NONE,
    FULL_SHARING,
    MIRRORED_TO_DB_MODES,
    NO_DB,
    SQL_ONLY,
    DatabaseSelectionMode,
    DialogMode,
    LocationMode,
)
from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.secret_values import UNSET_DATABASE_PREFIX
from workers.settings.value_types import (
    DatabaseUrl,
    FilePath,
    ProfileName,
    Seconds,
    Secret,
    SettingsSection,
    SizeInBytes,
    WholeNumber,
    WholeSeconds,
)


class StorageSettings(SettingsSection):
    """Databases; see docs/storage.md. A URL is `sqlite:///file`,
    `mysql://user:password@host/database` (MariaDB and MySQL), `postgresql://…` or, for
    registrations only, `redis://:password@host/0`. In a password, write `%`, `@`, `:` and `/` as
    `%25`, `%40`, `%3A` and `%2F`. `env:NAME` and `file:NAME` read the URL from an environment
    variable or a file.
    """

    urls: Annotated[
        tuple[DatabaseUrl, ...],
        Field(min_length=1, max_length=8, repr=False, validate_default=True, examples=[["sqlite:///var/sipherd.db"]]),
    ] = ("sqlite:///var/sipherd.db",)
    """Database URLs in order of preference. If set, the tables `domain`, `address` and `dbaliases`
    are read. The default is used only if another setting needs a database. If that file does not exist and
    `runtime_dir` is in /var/lib or /run, as with the package, the default is `sipherd.db` in the state directory.
    """

    mode: LocationMode = NO_DB
    """When registrations are written to the database; see docs/storage.md#storage-modes. With
    `redis://` the default is `full-sharing-cachedb-cluster`.
    """

    use_domain: StrictBool = True
    """Store the domain in `location` rows. Set this to false to share the table with an OpenSIPS
    whose usrloc has `use_domain` 0: users of the first of `[node] domains` are then stored without
    a domain.
    """

    policy: DatabaseSelectionMode = "failover"
    """How multiple databases are used; see docs/storage.md#multiple-databases-and-database-failover."""

    interval_seconds: Annotated[Seconds, Field(ge=0.1, le=3_600)] = 10.0
    """Interval between writes in write-back mode."""

    wait_seconds: Annotated[Seconds, Field(ge=0.1, le=30)] = 3.0
    """How long a response may wait for the database before 503 is sent instead."""

    parked: Annotated[WholeNumber, Field(ge=1, le=1_000_000)] = 20_000
    """Maximum number of responses per worker that wait for the database, 2 kB each. Further
    requests get 503 immediately.
    """

    list_bytes: Annotated[SizeInBytes, Field(ge=4_096, le=1 << 30)] = 1 << 20
    """Shared memory for each of the tables `domain`, `address` and `dialplan`."""

    change_log_days: Annotated[WholeNumber, Field(ge=1, le=3_650), RELOADABLE] = 400
    """Days after which an entry of the change log is deleted; see docs/audit.md#change-log."""

    change_log_entries: Annotated[WholeNumber, Field(ge=1_000, le=20_000_000), RELOADABLE] = 2_000_000
    """Maximum number of entries in the change log, about 300 bytes each. The oldest are deleted once an hour."""

    removed_settings: ClassVar[dict[str, str]] = {
        "required_tables": "delete the line; the server always waits for the tables domain and address"
    }

    @model_validator(mode="after")
    def _check_mode(self) -> Self:
        if len(set(self.urls)) != len(self.urls):
            raise ValueError("urls lists a database twice")
        if self.mode == SQL_ONLY and self.policy == "parallel":
            raise ValueError(
                "mode sql-only supports only one database: it keeps no copy from which to update a second one"
            )
        if not self.uses_key_value_store:
            if self.mode == FULL_SHARING and not any(url.startswith(UNSET_DATABASE_PREFIX) for url in self.urls):
                raise ValueError(f"mode {FULL_SHARING} needs a key-value store: redis://host")
            return self
        if "mode" not in self.model_fields_set:
            return self.model_copy(update={"mode": FULL_SHARING})
        if self.mode == NO_DB:
            raise ValueError(f"mode {NO_DB} stores no registrations, which is all that redis:// is used for")
        if self.mode not in MIRRORED_TO_DB_MODES:
            raise ValueError(
                f"mode {self.mode} needs an SQL database: with redis://, use mode {FULL_SHARING}, "
                "in which every server also keeps all registrations in memory"
            )
        return self

    @property
    def uses_key_value_store(self) -> bool:
        """True if registrations are stored in a key-value store instead of SQL."""
        return any(map(backend_for_url, self.urls))

    @property
    def sql_urls(self) -> tuple[str, ...]:
        """The URLs of the SQL databases, without key-value stores."""
        return tuple(url for url in self.urls if not backend_for_url(url))


class PartyLogin(SettingsSection):
    """The credentials for one PBX or phone that challenges the server's own requests."""

    party: Annotated[StrictStr, Field(max_length=256)]
    username: Annotated[StrictStr, Field(min_length=1, max_length=128)]
    password: Annotated[Secret, Field(repr=False)]

    @model_validator(mode="after")
    def _check_party(self) -> Self:
        try:
            is_valid = (
                all(self.party.partition("@")[::2]) and ":" not in self.party
                if "@" in self.party
                else ip_address(self.party)
            )
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(f"needs user@domain or an IP address as its party, not {self.party!r}")
        return self

    @property
    def party_key(self) -> bytes:
        """The party as a dialog record names it."""
        user, at, domain = self.party.partition("@")
        return (user + at + domain.lower() if at else str(ip_address(self.party))).encode()


class DialogSettings(SettingsSection):
    """Dialog tracking; see docs/dialogs.md."""

    removed_settings: ClassVar[dict[str, str]] = {
        'unknown_senders = "challenge"': "delete the line, and list all hosts of each carrier in its sources"
    }

    enabled: StrictBool = Field(default_factory=bool, examples=[False])
    """Track dialogs. If omitted, true with gateways, `[auth]`, media relays, call events for the webhook, or any other
    setting of this section but `sharing_tag`. Set it to false only for a load balancer that bills nothing.
    """

    automatic: Annotated[StrictBool, RELOADABLE] = True
    """Track every call that the policy record-routes. If false, only calls for which it calls
    `create_dialog()` are tracked.
    """

    capacity: Annotated[WholeNumber, Field(ge=16, le=50_000_000)] = 20_000
    """Maximum number of dialogs, including those that have just ended, 1.5 kB each. The same limit
    applies to BLF subscriptions, 1.35 kB each.
    """

    when_full: Annotated[Literal["relay", "refuse"], RELOADABLE] = "relay"
    """What happens to a new call when the table is full: `relay` forwards it untracked, `refuse`
    responds with 503. A call to a gateway always gets 503, and an emergency call is always forwarded.
    """

    default_timeout: Annotated[WholeSeconds, Field(ge=1, le=31_536_000), RELOADABLE] = 43_200
    """Maximum call duration."""

    delete_delay: Annotated[WholeSeconds, Field(ge=0, le=3_600), RELOADABLE] = 5
    """How long an ended dialog is kept to match late messages."""

    late_requests: Annotated[Literal["refuse", "relay"], RELOADABLE] = "refuse"
    """What happens to requests other than BYE and ACK in an ended dialog: `relay` forwards them,
    `refuse` responds with 481.
    """

    unknown_senders: Annotated[Literal["refuse", "relay"], RELOADABLE] = "refuse"
    """What happens to a re-INVITE, UPDATE or REFER from an address that its call does not know. `refuse` requires the
    password of that party's user. A party without one, such as a gateway, gets 403 from outside its own network; see
    docs/dialogs.md#phones-that-change-their-address. `relay` checks nothing.
    """

    renegotiate: Annotated[StrictBool, RELOADABLE] = False
    """When a management command transfers a call, request a new SDP offer from the transferee; see
    docs/transfers.md#transfer-by-command.
    """

    sharing_tag: StrictStr = ""
    """One of `[cluster] tags`. The node on which it is active sends pings, enforces timeouts and
    writes CDRs. If omitted, `[location] sharing_tag`, or else the only tag of a cluster without `homes`.
    With `""` in both sections, each call stays with its own node unless the policy gives it a tag; see
    docs/cluster.md#sharing-tags.
    """

    credentials: Annotated[
        tuple[PartyLogin, ...],
        SettingUnitAnnotation("login"),
        Field(
            max_length=10_000,
            examples=[[{"party": "pbx@example.com", "username": "provider", "password": "file:pbx.password"}]],
        ),
        RELOADABLE,
    ] = ()
    """Credentials for a `party`, named by user@domain or IP address, that challenges the server's own BYE, re-INVITE or
    NOTIFY. A gateway gets its own `username` and `password`.
    """

    lamps_show_callers: Annotated[StrictBool, RELOADABLE] = False
    """Include the remote party, and the dialog identifiers needed for call pickup, in BLF notifications."""

    ping_gateway_calls: Annotated[StrictBool, RELOADABLE] = True
    """Ping both parties of each call with a gateway, unless the policy passes ping flags to `create_dialog()`; see
    docs/dialogs.md#detecting-dead-calls. Without pings, a call whose BYE is lost is billed until `default_timeout`.
    """

    options_ping_interval: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 30
    """Interval between in-dialog OPTIONS pings."""

    reinvite_ping_interval: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 300
    """Interval between re-INVITE pings (dialog flag `R` for the caller, `r` for the callee)."""

    reconnect_grace: Annotated[WholeSeconds, Field(ge=0, le=86_400), RELOADABLE] = 60
    """How long a call continues while a party misses its pings, on any transport. A phone needs this time to change
    its network.
    """

    race_condition_timeout: Annotated[WholeSeconds, Field(ge=1, le=3_600), RELOADABLE] = 5
    """Delay before a call is ended whose 2xx crossed a CANCEL (dialog flag `E`)."""

    db_mode: DialogMode = DIALOG_MODE_NONE
    """When established dialogs are written to the database; see docs/storage.md#dialogs-in-the-database."""

    db_update_period: Annotated[WholeSeconds, Field(ge=1, le=86_400)] = 60
    """Interval between writes when `db_mode` is `delayed`."""

    hash_size: Annotated[WholeNumber, Field(ge=1, le=1 << 24)] = 4_096
    """The `hash_size` of an OpenSIPS server that shares the `dialog` table."""

    cdr_file: Annotated[
        FilePath | None,
        BeforeValidator(lambda value: None if value == "" else value),
        Field(examples=["/var/lib/sipherd/cdr.jsonl"]),
    ] = None
    """CDR file, which gets one JSON line per ended call; see docs/billing.md#cdr-fields. If omitted, a server with
    gateways or `cdr_tables` writes `cdr.jsonl` in `[node] runtime_dir`. `""`: write no CDRs.
    """

    cdr_copies: StrictBool = True
    """Keep a compressed and indexed copy of the CDRs for `sipherd cdr export`, in a cluster of every node's on every
    node; see docs/billing.md#copies-on-every-node.
    """

    cdr_copy_days: Annotated[WholeNumber, Field(ge=1, le=3_650), RELOADABLE] = 100
    """Days after which a copy is deleted. The server never deletes a CDR file."""

    cdr_copy_bytes: Annotated[
        Annotated[SizeInBytes, Field(ge=1 << 20, le=1 << 40)] | None, Field(examples=[1 << 36]), RELOADABLE
    ] = None
    """Disk space for the compressed copies of all nodes, without their index. When it is full, the oldest are deleted
    before `cdr_copy_days`. If omitted, there is no limit.
    """

    cdr_tables: StrictBool = False
    """Also write CDRs to the table `acc` or `missed_calls` of each database in `[storage]`."""

    cdr_variables: Annotated[
        tuple[StrictStr, ...], SettingUnitAnnotation("name"), Field(max_length=32, examples=[["account"]])
    ] = ()
    """Dialog variables to include in CDRs."""

    profiles: Annotated[tuple[ProfileName, ...], Field(max_length=32, examples=[["caller", "trunk"]])] = ()
    """Dialog profiles that count calls per value, such as per caller (OpenSIPS' `profiles_with_value`)."""

    profiles_no_value: Annotated[tuple[ProfileName, ...], Field(max_length=32, examples=[["outbound"]])] = ()
    """Dialog profiles without a value."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        names = self.profiles + self.profiles_no_value
        if len(set(names)) != len(names):
            raise ValueError("profiles and profiles_no_value list a profile twice")
        if self.cdr_tables and self.cdr_file is None and "cdr_file" in self.model_fields_set:
            raise ValueError("cdr_tables needs cdr_file, from which the tables are filled")
        return self

    @property
    def writes_cdr_file(self) -> bool:
        """True if CDRs are written to a file."""
        return self.enabled and self.cdr_file is not None

    @property
    def cdr_copy_directory(self) -> Path | None:
        """The directory of the CDR copies. No pattern for the CDR file and its rotated files matches its name."""
        return None if self.cdr_file is None else self.cdr_file.with_name(f"copies-of-{self.cdr_file.stem}")

    @property
    def is_stored_in_database(self) -> bool:
        """True if dialogs are written to a database."""
        return self.enabled and self.db_mode != DIALOG_MODE_NONE

    @property
    def uses_database(self) -> bool:
        """True if dialogs or CDRs are written to a database."""
        return self.is_stored_in_database or (self.enabled and self.cdr_tables)
