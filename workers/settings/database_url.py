"""Resolves and validates database URLs. Error messages never contain a whole URL."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

from proxy.storage.backends import KeyValueBackend, backend_for_url
from workers.settings.optional_packages import install_hint_for_missing_packages
from workers.settings.secret_values import resolve_secret


class _SqlDriver(NamedTuple):
    """An SQL driver: its SQLAlchemy name, Python package name and PyPI project name."""

    sqlalchemy_name: str
    import_name: str
    pypi_name: str
    pip_extra: str  # the sipherd extra that installs it


_MYSQL_DRIVER: Final = _SqlDriver("mysql+mysqldb", "MySQLdb", "mysqlclient", "mysql")
_POSTGRESQL_DRIVER: Final = _SqlDriver("postgresql+psycopg", "psycopg", "psycopg", "postgresql")
DRIVERS: Final = {
    **dict.fromkeys(("mysql", "mysql+mysqldb", "mariadb", "mariadb+mysqldb"), _MYSQL_DRIVER),
    **dict.fromkeys(("postgresql", "postgres", "postgresql+psycopg"), _POSTGRESQL_DRIVER),
}
HOST_PATTERN: Final = re.compile(r"[\w.:-]+")
# as in SQLAlchemy, the password may contain # ? /
USERINFO_PATTERN: Final = re.compile(r"://[^:/]*(?::[^@]*)?@")
_TIMEOUT_OPTIONS: Final = ("socket_timeout", "socket_connect_timeout")
_TLS_FILE_OPTIONS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_POSTGRESQL_FILE_OPTIONS: Final = (*("sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir", "passfile"),)
_MYSQL_TLS_FILE_OPTION_PATTERN: Final = re.compile(r"(?<=[?&])(ssl_(?:ca|capath|cert|key))=([^&]+)")
# An @ in an option, as in host:5432/db?user=name@server, does not end a password.
_OPTION_WITH_AT_SIGN_PATTERN: Final = re.compile(r"://[^:/?]*(?::\d+(?:,[^/?]*)?)?(?:/[^?]*)?\?\w+=.*@")
_POSTGRESQL_HOST_PATTERN: Final = re.compile(r"(?:\[([^\]]+)\]|([^:\[\]]*))(?::(\d*))?")


def parse_database_url(value: str, directory: Path) -> str:
    """Validate and normalize a database URL, given directly or as `env:NAME` or `file:NAME`."""
    url = resolve_secret(value, directory).strip()
    scheme, separator, rest = url.partition("://")
    if separator and DRIVERS.get(scheme.lower()) is _POSTGRESQL_DRIVER:
        return _parse_postgresql_url(separator + rest, directory)
    parts = _split_url(url)
    if parts.scheme == "sqlite":
        path = url.removeprefix("sqlite:///")
        if path in {url, "", ":memory:"}:
            raise ValueError('must name a file: "sqlite:///var/sipherd.db"')
        return f"sqlite:///{os.path.normpath(directory / path)}"
    if backend := backend_for_url(url):
        return _parse_key_value_url(parts, backend, directory)
    if parts.scheme not in DRIVERS:
        raise ValueError(
            'must be a URL such as "mysql://user:password@host/opensips", "postgresql://…" or "redis://host"'
        )
    driver = DRIVERS[parts.scheme]
    credentials = USERINFO_PATTERN.match(url, len(parts.scheme))
    host_parts = _split_url(f"//{url[credentials.end() :]}") if credentials else parts
    if "@" in host_parts.netloc:  # the log would show the rest of the password as the host
        raise ValueError("has an @ in its password: write %40")
    if not host_parts.hostname or not _has_valid_port(host_parts) or not unquote(host_parts.path).strip("/"):
        example_url = f"{driver.sqlalchemy_name.partition('+')[0]}://user:password@host/opensips"
        raise ValueError(f'must name a host and a database: "{example_url}"')
    _require_driver(driver)
    start = credentials.end() if credentials else len(parts.scheme)
    location = _MYSQL_TLS_FILE_OPTION_PATTERN.sub(
        lambda match: f"{match[1]}={quote(os.path.normpath(directory / unquote(match[2])))}", url[start:]
    )
    return driver.sqlalchemy_name + url[len(parts.scheme) : start] + location


def _require_driver(driver: _SqlDriver) -> None:
    if hint := install_hint_for_missing_packages(driver.pip_extra, **{driver.import_name: driver.pypi_name}):
        raise ValueError(hint)


def _parse_postgresql_url(url: str, directory: Path) -> str:
    """Convert a libpq connection URI, given from its "://" on, to SQLAlchemy's form.

    SQLAlchemy accepts several hosts and socket directories only as `host` and `port` options.
    """
    credentials = USERINFO_PATTERN.match(url)
    if credentials and _OPTION_WITH_AT_SIGN_PATTERN.fullmatch(credentials[0]):
        credentials = None
    prefix = credentials[0] if credentials else "://"
    location, _, query = url.removeprefix(prefix).partition("?")
    authority, _, database = location.partition("/")
    if "@" in authority:  # the log would show the rest of the password as the host
        raise ValueError("has an @ in its password: write %40")
    hosts, ports = zip(*map(_parse_postgresql_host, authority.split(",")), strict=True)
    options = [_parse_postgresql_option(item, directory) for item in query.split("&") if item]
    option_values = dict(options)
    if len(hosts) > 1 or hosts[0][:1] in ("", "/", "@") or "host" in option_values:
        authority = ""
        if "host" not in option_values and any(hosts):
            options.append(("host", option_values.setdefault("host", ",".join(hosts))))
        has_own_ports = sum(name == "host" for name, _ in options) > 1
        port = option_values.get("port", ",".join(ports) if any(ports) and not has_own_ports else "")
        if port:
            count = option_values.get("host", "").count(",") + 1
            if port.count(",") + 1 not in (1, count) or not re.fullmatch(r"[\d,]+", port):
                raise ValueError("must have one port for all hosts, or one for each host")
            options = [item for item in options if item[0] != "port"]
            options.append(("port", port if "," in port else ",".join([port] * count)))
    _require_driver(_POSTGRESQL_DRIVER)
    query = urlencode(options, safe="/,", quote_via=quote)
    url = f"{_POSTGRESQL_DRIVER.sqlalchemy_name}{prefix}{authority}/{database}"
    return f"{url}?{query}" if query else url


def _parse_postgresql_host(text: str) -> tuple[str, str]:
    """Split one item of a URL's host list into host and port, either of which may be empty."""
    match = _POSTGRESQL_HOST_PATTERN.fullmatch(text)
    if match is None or (match[3] and not 0 < int(match[3]) < 1 << 16):
        raise ValueError('has an invalid host or port: "postgresql://user:password@host:5432/name"')
    return unquote(match[1] or match[2]), match[3] or ""


def _parse_postgresql_option(text: str, directory: Path) -> tuple[str, str]:
    """Decode one NAME=VALUE of a URL. A file name is resolved relative to `directory`."""
    name, _, value = text.partition("=")
    # For libpq a plus sign is no space, except that server options are often written that way.
    value = unquote(value.replace("+", " ") if name == "options" else value)
    if (name, value) == ("ssl", "true"):
        return "sslmode", "require"
    if name in _POSTGRESQL_FILE_OPTIONS and value and (name, value) != ("sslrootcert", "system"):
        value = os.path.normpath(directory / value)
    return name, value


def _split_url(url: str) -> SplitResult:
    try:
        return urlsplit(url)
    except ValueError:  # its message could contain the password
        raise ValueError("contains a character that must be percent-encoded: write %5B for a [") from None


def _parse_key_value_url(parts: SplitResult, backend: KeyValueBackend, directory: Path) -> str:
    """Validate the URL of a key-value store, such as redis://host:6379/0, and return it normalized.

    Relative paths of TLS files in its options are resolved against `directory`. Raise ValueError if
    the URL is invalid or the client package for `backend` is not installed.
    """
    if parts.fragment or "@" in parts.path:
        raise ValueError("has a # or / in its password: write %23 or %2F")
    if "@" in parts.query and not _has_valid_host_port(parts):
        raise ValueError("has a ? in its password: write %3F")
    if not _has_valid_host_port(parts) or not (parts.path.strip("/") or "0").isdecimal():
        raise ValueError('must name one host, and a database by number: "redis://host:6379/0"')
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name, value in options.items():
        if name in _TLS_FILE_OPTIONS and parts.scheme == "rediss":
            options[name] = os.path.normpath(directory / value)
        elif name not in _TIMEOUT_OPTIONS or not value.replace(".", "", 1).isdecimal():
            option_names = ", ".join((*_TIMEOUT_OPTIONS, *_TLS_FILE_OPTIONS))
            raise ValueError(f"has unknown options after the ?; valid options are {option_names}")
    if hint := install_hint_for_missing_packages(
        backend.pip_extra, **{backend.required_package_name: backend.required_package_name}
    ):
        raise ValueError(hint)
    return parts._replace(query=urlencode(options)).geturl()


def _has_valid_host_port(parts: SplitResult) -> bool:
    """Return True if a URL has a single valid host and a valid port."""
    return bool(HOST_PATTERN.fullmatch(parts.hostname or "")) and _has_valid_port(parts)


def _has_valid_port(parts: SplitResult) -> bool:
    """Return True if a URL's port is valid or omitted."""
    try:
        return parts.port != 0
    except ValueError:
        return False
