"""The `[stir]` section: STIR/SHAKEN signing and verification."""

import re
from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

from pydantic import AfterValidator, Field, StrictStr

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.optional_packages import install_hint_for_missing_packages
from workers.settings.value_types import FilePath, Seconds, SettingsSection, WholeSeconds

_FILE_PATH_SETTING_NAMES: Final = ("key", "authorities", "revoked", "crl_signers")
_KEY_NAME_REGEX: Final = r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"
# a reload passes the contents to all processes in shared memory
_MAX_KEY_OR_CERTIFICATE_FILE_BYTES: Final = 1 << 20

_CERTIFICATE_URL_PATTERN: Final = re.compile(r"https?://[!#-;=?-~]{1,500}")
_HOST_PORT_PATTERN: Final = re.compile(r"(?:[a-z0-9_.-]+|\[[0-9a-f:.]+\])(?::\d{1,5})?")


def _validate_certificate_url(value: str) -> str:
    if value and not _CERTIFICATE_URL_PATTERN.fullmatch(value):
        raise ValueError('must be a URL such as "https://cr.example.com/1234.pem"')
    return value


def _normalize_repository(value: str) -> str:
    host = value.lower()
    if host.count(":") > 1 and not host.startswith("["):
        host = f"[{host}]"
    if not _HOST_PORT_PATTERN.fullmatch(host):
        raise ValueError('must be a host, with or without a port, such as "127.0.0.1:8080"')
    return host


CertificateRepositoryHost = Annotated[StrictStr, AfterValidator(_normalize_repository), SettingUnitAnnotation("host")]


class NamedKey(SettingsSection):
    """A further signing key, which a policy selects by its name."""

    name: Annotated[StrictStr, Field(pattern=_KEY_NAME_REGEX)]
    key: FilePath
    certificate_url: Annotated[StrictStr, Field(min_length=1), AfterValidator(_validate_certificate_url)]


class SigningKey(NamedTuple):
    """A configured key. `name` is empty for the default key; `setting` identifies its file, also in messages."""

    name: str
    setting: str
    certificate_url: str


class StirSettings(SettingsSection):
    """STIR/SHAKEN caller ID signing and verification; see docs/stir-shaken.md."""

    key: Annotated[FilePath | None, Field(examples=["/etc/sipherd/shaken.key"]), RELOADABLE] = None
    """The P-256 private key with which `attest()` signs, in PEM or DER, without a password. Needs the extra `stir`."""

    certificate_url: Annotated[StrictStr, AfterValidator(_validate_certificate_url), RELOADABLE] = ""
    """The public URL of the certificate for `key`, such as "https://cr.example.com/1234.pem"."""

    keys: Annotated[
        tuple[NamedKey, ...],
        SettingUnitAnnotation("key"),
        Field(
            max_length=256,
            examples=[[{"name": "acme", "key": "acme.key", "certificate_url": "https://cr.example.com/a.pem"}]],
        ),
        RELOADABLE,
    ] = ()
    """Further keys with their certificate URLs, such as those of resellers. `attest(key=NAME)` selects one."""

    profile: Annotated[Literal["atis", "france"], RELOADABLE] = "atis"
    """Where the calling number is looked for first: in P-Asserted-Identity ("atis") or in From ("france")."""

    authorities: Annotated[FilePath | None, Field(examples=["/etc/sipherd/sti-ca.pem"]), RELOADABLE] = None
    """The root certificates that `verify_caller()` trusts, as a PEM bundle. Setting it for the
    first time needs a restart, unless the `lookups` process already runs."""

    revoked: Annotated[FilePath | None, Field(examples=["/etc/sipherd/sti-pa.crl"]), RELOADABLE] = None
    """The certificate revocation list (CRL) in DER, or one or more in PEM."""

    crl_signers: Annotated[FilePath | None, Field(examples=["/etc/sipherd/sti-pa-crl.pem"]), RELOADABLE] = None
    """The certificates that may sign the lists in `revoked`, besides `authorities`. If it is set, a list without a
    valid signature is an error."""

    fresh_seconds: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 60
    """The largest accepted difference between a PASSporT's `iat` and the current time."""

    timeout_seconds: Annotated[Seconds, Field(ge=0.1, le=5), RELOADABLE] = 2.0
    """How long a call waits for a certificate that is not cached."""

    repositories: Annotated[tuple[CertificateRepositoryHost, ...], Field(max_length=100), RELOADABLE] = ()
    """Hosts from which certificates may be fetched with plain HTTP, on any port and at private
    addresses. This is meant for tests. With `host:port`, only that port is exempt."""

    @property
    def signing_keys(self) -> list[SigningKey]:
        """The default key, if there is one, and the named keys."""
        default = [SigningKey("", "key", self.certificate_url)] if self.key else []
        return default + [SigningKey(item.name, f"keys.{item.name}", item.certificate_url) for item in self.keys]

    @property
    def paths_by_setting(self) -> dict[str, Path]:
        """The configured files."""
        paths = {name: path for name in _FILE_PATH_SETTING_NAMES if (path := getattr(self, name))}
        return paths | {f"keys.{item.name}": item.key for item in self.keys}

    @cached_property
    def file_contents_by_setting(self) -> dict[str, bytes]:
        """The contents of the configured files, by setting; raises OSError if one is unreadable.

        They are read once, when the configuration is validated, and are passed to the child
        processes with it. A restarted worker therefore never sees a file that was not validated.
        """
        return {name: _read_size_limited_file(path) for name, path in self.paths_by_setting.items()}

    @property
    def trust_store_hash(self) -> str:
        """A hash of the trusted authorities, revocation lists and repositories, which changes
        whenever any of them does.
        """
        contents = self.file_contents_by_setting
        trust_inputs = contents.get("authorities"), contents.get("revoked"), self.repositories
        return sha256(repr(trust_inputs).encode()).hexdigest()


def _read_size_limited_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_MAX_KEY_OR_CERTIFICATE_FILE_BYTES + 1)


def find_stir_config_errors(settings: StirSettings) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a (setting path, message) pair for each error in `[stir]` and its files."""
    for name, needed in (
        ("key", "certificate_url"),
        ("certificate_url", "key"),
        ("revoked", "authorities"),
        ("crl_signers", "revoked"),
    ):
        if getattr(settings, name) and not getattr(settings, needed):
            yield ("stir", name), f"[stir] {name} needs [stir] {needed}"
    if len({item.name for item in settings.keys}) < len(settings.keys):
        yield ("stir", "keys"), "[stir] keys has two keys with the same name"
    paths = settings.paths_by_setting
    if not paths:
        return
    if hint := install_hint_for_missing_packages("stir", OpenSSL="pyOpenSSL"):
        yield ("stir",), f"[stir] {hint}"
        return
    for name, problem in list(_file_problems(settings, paths)) or _trust_store_problems(settings):
        yield ("stir", name.partition(".")[0]), f'[stir] {name} "{paths[name]}" {problem}'


def _file_problems(settings: StirSettings, paths: dict[str, Path]) -> Iterator[tuple[str, str]]:
    """Yield (setting name, reason) for each file in `[stir]` that is unreadable, too large or invalid.

    `paths` holds the configured files by setting name.
    """
    from workers.settings import stir_files  # pyOpenSSL is optional, and slow to import

    try:
        contents = settings.file_contents_by_setting
    except OSError as error:
        name = next((n for n, path in paths.items() if str(path) == error.filename), min(paths))
        yield name, f"cannot be read: {error.strerror}"
        return
    for name, data in contents.items():
        if len(data) > _MAX_KEY_OR_CERTIFICATE_FILE_BYTES:
            yield name, f"is larger than {_MAX_KEY_OR_CERTIFICATE_FILE_BYTES:,} bytes"
            continue
        try:
            stir_files.LOADERS_BY_SETTING[name.partition(".")[0]](data)
        except ValueError as error:
            yield name, str(error)


def _trust_store_problems(settings: StirSettings) -> Iterator[tuple[str, str]]:
    """Build the trust store as the server will, and yield (setting name, reason) for each error."""
    if settings.authorities is None:
        return
    from workers.settings.stir_trust import TrustStore

    for crl, is_signed in TrustStore(settings).crls:
        if settings.crl_signers is not None and not is_signed:
            yield "revoked", f"has a list of {crl.issuer.rfc4514_string()!r} that none of [stir] crl_signers has signed"
