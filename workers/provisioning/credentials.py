"""Reads a user's stored credentials, with which a command can authenticate as that user."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.errors import SipherdError
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.setup import find_readable_database_url, read_database

_HA1_COLUMN_BY_ALGORITHM: Final = {"MD5": "ha1", "SHA-256": "ha1_sha256", "SHA-512-256": "ha1_sha512t256"}


class UserCredentials(NamedTuple):
    """A user, with a password or an HA1 in the form that `DigestClient` takes. That is empty if there is none."""

    name: str
    domain: str
    password: str


def read_credentials(config: Config, user: str) -> UserCredentials:
    """Return the credentials of USER@DOMAIN or USER. Raise SipherdError if the user is missing from the database."""
    name, domain = subscribers.parse_user_at_domain(user, subscribers.local_domains(config))
    if not (config.auth.enabled and config.storage.sql_urls):
        return UserCredentials(name, domain, "")
    url = find_readable_database_url(config.storage.sql_urls)
    row = read_database(url, lambda connection: subscribers.find_user(connection, name, domain))
    if row is None:
        raise SipherdError(f"there is no user {name}@{domain}: add one with `sipherd user add`")
    hashes = (row.get(_HA1_COLUMN_BY_ALGORITHM[each.removesuffix("-sess")]) for each in config.auth.algorithms)
    return UserCredentials(name, domain, row.get("password") or next((f"0x{each}" for each in hashes if each), ""))
