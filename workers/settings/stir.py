"""The `[stir]` section: STIR/SHAKEN signing and verification."""

import re
from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final

from pydantic import AfterValidator, Field, StrictStr

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.optional_packages import install_hint_for_missing_packages
from workers.settings.value_types import FilePath, Seconds, SettingsSection, WholeSeconds

_FILE_PATH_SETTING_NAMES: Final = ("key", "authorities", "revoked")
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


class StirSettings(SettingsSection):
    """STIR/SHAKEN caller ID signing and verification; see docs/stir-shaken.md."""

    key: Annotated[FilePath | None, Field(examples=["/etc/sipherd/shaken.key"]), RELOADABLE] = None
    """The P-256 private key with which `attest()` signs, in PEM or DER, without a password. Needs the extra `stir`."""

    certificate_url: Annotated[StrictStr, AfterValidator(_validate_certificate_url), RELOADABLE] = ""
    """The public URL of the certificate for `key`, such as "https://cr.example.com/1234.pem"."""

    authorities: Annotated[FilePath | None, Field(examples=["/etc/sipherd/sti-ca.pem"]), RELOADABLE] = None
    """The root certificates that `verify_caller()` trusts, as a PEM bundle. Setting it for the
    first time needs a restart, unless the `lookups` process already runs."""

    revoked: Annotated[FilePath | None, Field(examples=["/etc/sipherd/sti-pa.crl"]), RELOADABLE] = None
    """The certificate revocation list (CRL) in DER, or one or more in PEM."""

    fresh_seconds: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 60
    """The largest accepted difference between a PASSporT's `iat` and the current time."""

    timeout_seconds: Annotated[Seconds, Field(ge=0.1, le=5), RELOADABLE] = 2.0
    """How long a call waits for a certificate that is not cached."""

    repositories: Annotated[tuple[CertificateRepositoryHost, ...], Field(max_length=100), RELOADABLE] = ()
    """Hosts from which certificates may be fetched with plain HTTP, on any port and at private
    addresses. This is meant for tests. With `host:port`, only that port is exempt."""

    @cached_property
    def file_contents_by_setting(self) -> dict[str, bytes]:
        """The contents of the configured files, by setting; raises OSError if one is unreadable.

        They are read once, when the configuration is validated, and are passed to the child
        processes with it. A restarted worker therefore never sees a file that was not validated.
        """
        paths = {name: getattr(self, name) for name in _FILE_PATH_SETTING_NAMES}
        return {name: _read_size_limited_file(path) for name, path in paths.items() if path is not None}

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
    for name, needed in (("key", "certificate_url"), ("certificate_url", "key"), ("revoked", "authorities")):
        if getattr(settings, name) and not getattr(settings, needed):
            yield ("stir", name), f"[stir] {name} needs [stir] {needed}"
    paths = {name: path for name in _FILE_PATH_SETTING_NAMES if (path := getattr(settings, name))}
    if not paths:
        return
    packages = ("cryptography", "aiohttp") if settings.authorities else ("cryptography",)
    if hint := install_hint_for_missing_packages("stir", **{name: name for name in packages}):
        yield ("stir",), f"[stir] {hint}"
        return
    for name, problem in _file_problems(settings, paths):
        yield ("stir", name), f'[stir] {name} "{paths[name]}" {problem}'


def _file_problems(settings: StirSettings, paths: dict[str, Path]) -> Iterator[tuple[str, str]]:
    """Yield (setting name, reason) for each file in `[stir]` that is unreadable, too large or invalid.

    `paths` holds the configured files by setting name.
    """
    from workers.settings import stir_files  # cryptography is optional, and slow to import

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
            stir_files.LOADERS_BY_SETTING[name](data)
        except ValueError as error:
            yield name, str(error)


def find_stir_config_warnings(settings: StirSettings, now: float) -> Iterator[str]:
    """Yield the warnings of `sipherd check` about a valid `[stir]` section."""
    if settings.certificate_url.startswith("http:"):
        yield "[stir] certificate_url is not https, so other providers will not fetch it"
    if settings.revoked is not None:
        from workers.settings.stir_files import load_crls

        for crl in load_crls(settings.file_contents_by_setting["revoked"]):
            due_at = crl.next_update_utc
            if due_at is not None and due_at.timestamp() < now:
                yield f"[stir] revoked has a list whose next update was due on {due_at:%Y-%m-%d}"
