"""The `[control]` section: HTTP access to management commands, and the event history."""

import ipaddress
from typing import Annotated, ClassVar, Final, Literal, Self

from pydantic import BeforeValidator, Field, StrictStr, model_validator

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.streams import ReadableFile, TlsSettings
from workers.settings.value_types import (
    Domain,
    Endpoint,
    NetworkAddress,
    Secret,
    SettingsSection,
    SizeInBytes,
    WholeNumber,
    parse_local_endpoint,
)

CONTROL_PORT: Final = 8888  # the default of the OpenSIPS tools
_HTTPS_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20:@SECLEVEL=2"

AccessLevel = Literal["read-only", "support", "full"]


def _parse_control_address(value: object) -> object:
    return parse_local_endpoint(value, CONTROL_PORT)


class ManagementAccount(SettingsSection):
    """A person or program that uses the HTTP interfaces: `/mi` and the console by password, the API by token."""

    name: Annotated[StrictStr, Field(max_length=64)]
    password: Annotated[Secret, Field(repr=False)] = ""
    token: Annotated[Secret, Field(repr=False)] = ""
    access: AccessLevel = "read-only"
    tenant: Domain | None = None

    @model_validator(mode="after")
    def _check_credentials(self) -> Self:
        if not self.name or ":" in self.name:
            raise ValueError("needs a name without a colon")
        if not (self.password or self.token):
            raise ValueError(f"needs a password or a token for {self.name}")
        _check_token("token", self.token)
        return self


def _check_token(setting: str, token: str) -> None:
    if not all("!" <= character <= "~" for character in token):
        raise ValueError(f"{setting} may only contain printable ASCII characters, and no spaces")


class ControlSettings(SettingsSection):
    """HTTP management interface (MI) and console; see docs/management.md."""

    removed_settings: ClassVar[dict[str, str]] = {
        "token_closes_mi": "delete the line; without a password, /mi admits only root and the server's user and group",
        "changes": "delete the line; the access level of each account decides what it may change",
    }

    http: Annotated[
        Endpoint | None,
        BeforeValidator(_parse_control_address),
        SettingUnitAnnotation("address"),
        Field(examples=["127.0.0.1:8888"]),
    ] = None
    """Listening address for management commands (`POST /mi`), the console and the REST API. Without it,
    `sipherd console` opens 127.0.0.1:8888, or a free port if that one is in use.
    """

    host_names: Annotated[tuple[Domain, ...], Field(max_length=64, examples=[["sip.internal"]]), RELOADABLE] = ()
    """Further names, with their subdomains, that are accepted in the Host header of the console and the metrics."""

    proxies: Annotated[tuple[NetworkAddress, ...], Field(max_length=256), RELOADABLE] = ()
    """Load balancers whose connections to `http` start with a PROXY protocol header (version 1 or 2). The audit log
    and the limit on wrong passwords then use the client's address.
    """

    certificate: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/fullchain.pem"]), RELOADABLE] = None
    """Certificate chain in PEM format. With it, the address `http` accepts only HTTPS."""

    key: Annotated[ReadableFile | None, Field(examples=["/etc/sipherd/privkey.pem"]), RELOADABLE] = None
    """Private key for `certificate`, unless that file contains it."""

    accounts: Annotated[
        tuple[ManagementAccount, ...],
        SettingUnitAnnotation("account"),
        Field(
            max_length=256, examples=[[{"name": "support", "password": "file:support.password", "access": "read-only"}]]
        ),
        RELOADABLE,
    ] = ()
    """Named credentials. Each has a `password` for `/mi` and the console, a `token` for the provisioning API, or
    both. Its `access` is "read-only", which is the default, "support", which changes customers but not the server, or
    "full". With `tenant`, it sees only that domain.
    """

    username: Annotated[StrictStr, RELOADABLE] = "sipherd"
    """User name for HTTP Basic authentication."""

    password: Annotated[Secret, Field(repr=False, examples=["env:SIPHERD_CONTROL_PASSWORD"]), RELOADABLE] = ""
    """Password for HTTP Basic authentication, with full access. Without this or `accounts`, `/mi` and the console
    admit only local clients that run as root, or as the server's user or group.
    `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    """

    api_token: Annotated[Secret, Field(repr=False, examples=["env:SIPHERD_API_TOKEN"]), RELOADABLE] = ""
    """Bearer token that enables the provisioning API at `/api/v1`; see docs/provisioning.md.
    `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file.
    """

    ignored_warnings: Annotated[
        tuple[Annotated[StrictStr, Field(min_length=4)], ...],
        SettingUnitAnnotation("text"),
        Field(max_length=64, examples=[["parked callers hear silence"]]),
        RELOADABLE,
    ] = ()
    """Omit the warnings that contain one of these texts; see docs/trouble.md#warnings."""

    history_hours: Annotated[WholeNumber, Field(ge=0, le=8_760)] = 24
    """Retention time of the registration and call history; see
    docs/trouble.md#registration-and-call-history. The history records who called whom; 0 disables
    it.
    """

    history_bytes: Annotated[SizeInBytes, Field(ge=0, le=1 << 34)] = 0
    """The size to which the history may grow, at least 1 MiB; see docs/trouble.md#size-of-the-history. 0: for each
    of `history_hours`, 10 kB per dialog of `[dialog] capacity` and 32 bytes per AoR of `[location] capacity`.
    """

    @property
    def all_accounts(self) -> list[ManagementAccount]:
        """The `accounts`, after those that `api_token` and `password` define."""
        implied = (
            ManagementAccount.model_construct(name="api_token", token=self.api_token, access="full"),
            ManagementAccount.model_construct(name=self.username, password=self.password, access="full"),
        )
        return [account for account in (*implied, *self.accounts) if account.password or account.token]

    def find_password_account(self, name: str) -> ManagementAccount | None:
        """Return the account with this name, if it has a password."""
        return next((account for account in self.all_accounts if account.name == name and account.password), None)

    @property
    def api_tokens(self) -> list[str]:
        """All tokens of the provisioning API, which is off if there is none."""
        return [account.token for account in self.all_accounts if account.token]

    @property
    def needs_password(self) -> bool:
        """True if `/mi` and the console need a password. Otherwise they admit the users of the control socket."""
        return bool(self.password or self.accounts or (self.api_token and (self.is_remote or self.proxies)))

    @property
    def is_remote(self) -> bool:
        """True if other hosts can reach the address `http`."""
        return self.http is not None and not ipaddress.ip_address(self.http.host).is_loopback

    @property
    def tls(self) -> TlsSettings:
        """The TLS settings of HTTPS."""
        return TlsSettings.model_construct(certificate=self.certificate, key=self.key, ciphers=_HTTPS_CIPHERS)

    @model_validator(mode="after")
    def _check_credentials(self) -> Self:
        if self.is_remote and not self.needs_password:
            raise ValueError("http needs a password on any address other than 127.0.0.1")
        if self.api_token and self.http is None:
            raise ValueError("api_token needs http, the address at which the API is served")
        _check_token("api_token", self.api_token)
        if self.key and not self.certificate:
            raise ValueError("key needs certificate")
        names = [account.name for account in self.all_accounts]
        if self.accounts and (len(set(names)) < len(names) or len(set(self.api_tokens)) < len(self.api_tokens)):
            raise ValueError("has two accounts with the same name or token")
        if ":" in self.username:
            raise ValueError("username may not contain a colon")
        return self
