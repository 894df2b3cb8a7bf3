"""Database queries about users, with their cache keys and cache formats."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from proxy.features.auth import subscriber
from proxy.registrar.domains import normalize_domain

SUBSCRIBER_QUERY_KIND: Final = b"s"
ALIAS_QUERY_KIND: Final = b"a"
ALLOWED_URIS_QUERY_KIND: Final = b"u"

ColumnValue = bytes | None
ResultRows = list[list[ColumnValue]]
# Columns of a SUBSCRIBER row, as the storage process returns them.
_DOMAIN_COLUMN = 1
_PASSWORD_COLUMN = 2
_FIRST_HA1_COLUMN = 3
_HA1B_COLUMN = 6  # Kamailio's and older OpenSIPS' `ha1b`: the HA1 of user@domain
# The other two HA1 values for that name follow; only `find_password` supplies them.
_SUSPENDED_COLUMN = 9
_PBX_COLUMN = 10
USER_FLAGS: Final = ("suspended", "pbx")  # the names of those two columns, which are absent unless one is set


class UserQuery:
    """Base class of the database queries about a user, whose results are cached.

    `cache_key` identifies the result in the cache, and `kind` selects the SQL statement.
    """

    kind: bytes
    cache_key: bytes

    def query_parameters(self) -> list[ColumnValue]:
        """Return the values for the placeholders of this query's SQL statement."""
        raise NotImplementedError

    def encode_result_rows(self, rows: ResultRows) -> bytes | None:
        """Encode the result rows for the cache; return None if nothing was found."""
        raise NotImplementedError


class SubscriberQuery(UserQuery):
    """A query for a subscriber's password or HA1 values.

    `domain` is the user's domain if it differs from the realm. `full_name` is the digest username
    if that has the form name@domain. It is needed because the HA1 of name@domain differs from that
    of the bare name.
    """

    def __init__(
        self,
        username: bytes,
        realm: bytes,
        domain: bytes = b"",
        use_domain: bool = True,
        calculate_ha1: bool = False,
        full_name: bytes = b"",
    ) -> None:
        self.kind = SUBSCRIBER_QUERY_KIND
        self.cache_key = subscriber_cache_key(username, realm, domain, full_name)
        self.username = username
        self.realm = realm
        self.domain = domain or realm
        self.use_domain = use_domain
        self.calculate_ha1 = calculate_ha1
        self.full_name = full_name

    def query_parameters(self) -> list[ColumnValue]:
        """Return the SQL parameters: the username, and the domain or None if `use_domain` is off."""
        return [self.username, self.domain if self.use_domain else None]

    def encode_result_rows(self, rows: ResultRows) -> bytes | None:
        """Encode the user's HA1 values from the result rows for the cache, or return None if the
        user is not found. The username is compared case-sensitively, even if the database ignores
        case.
        """
        user_rows = [row for row in rows if row[0] == self.username]
        if not user_rows:
            return None
        # Without `use_domain` several rows may match: prefer the requested domain.
        domain_rows = (row for row in user_rows if normalize_domain(row[_DOMAIN_COLUMN] or b"") == self.domain)
        row = next(domain_rows, user_rows[0])
        hashes = [*row[_HA1B_COLUMN if self.full_name else _FIRST_HA1_COLUMN :], None, None, None]
        columns = (hashes[0], hashes[1], hashes[2])
        name = self.full_name or self.username
        record = subscriber.encode_ha1_record(name, self.realm, row[_PASSWORD_COLUMN], columns, self.calculate_ha1)
        if any(row[_PBX_COLUMN : _PBX_COLUMN + 1]):
            record = subscriber.mark_as_pbx(record)
        return record + subscriber.SUSPENDED_MARK if any(row[_SUSPENDED_COLUMN:_PBX_COLUMN]) else record


def encode_user_flags(flags: Mapping[str, bool]) -> list[ColumnValue]:
    """Return the fields that follow `ha1b` in a subscriber's row."""
    return [None, None, *(b"1" if flags.get(name) else None for name in USER_FLAGS)] if any(flags.values()) else []


def subscriber_cache_key(username: bytes, realm: bytes, domain: bytes, username_with_domain: bytes) -> bytes:
    """Return the key under which a subscriber's HA1 values are cached. `username_with_domain` is
    the digest username if that has the form name@domain, and otherwise empty.
    """
    key = b"s" + realm + b"\0" + username
    if domain and domain != realm:
        key = b"s" + domain + b"\0" + username + b"\0" + realm
    return key + b"\0" + username_with_domain if username_with_domain else key


class AliasQuery(UserQuery):
    """A query for the owner of an alias in the `dbaliases` table."""

    def __init__(self, user: bytes, domain: bytes) -> None:
        domain = domain.removesuffix(b".")
        self.kind = ALIAS_QUERY_KIND
        self.cache_key = b"a" + domain + b"\0" + user
        self.user = user
        self.domain = domain

    def query_parameters(self) -> list[ColumnValue]:
        """Return the alias's user and domain."""
        return [self.user, self.domain]

    def encode_result_rows(self, rows: ResultRows) -> bytes | None:
        """Encode the alias's owner as username, NUL, domain; return None if there is none."""
        for row in rows:
            if row[0] == self.user and row[2] and row[3]:
                return row[2] + b"\0" + normalize_domain(row[3])
        return None


class AllowedUrisQuery(UserQuery):
    """A query for the other URI user names that a subscriber may use (`uri` table)."""

    def __init__(self, username: bytes, domain: bytes) -> None:
        self.kind = ALLOWED_URIS_QUERY_KIND
        self.cache_key = b"u" + domain + b"\0" + username
        self.username = username
        self.domain = domain

    def query_parameters(self) -> list[ColumnValue]:
        """Return the subscriber's username and domain."""
        return [self.username, self.domain]

    def encode_result_rows(self, rows: ResultRows) -> bytes | None:
        """Encode for the cache the URI user parts that the subscriber may use, separated by NUL.
        Rows whose username differs in case are ignored.
        """
        names = b"\0".join(row[1] for row in rows if row[0] == self.username and row[1])
        return names or None


def query_for_cache_key(key: bytes, use_domain: bool, calculate_ha1: bool) -> UserQuery | None:
    """Return the query whose result is cached under `key`, or None if the key is not that of a user query."""
    kind, (domain, *parts) = key[:1], key[1:].split(b"\0")
    if len(parts) == 1 and kind in (ALIAS_QUERY_KIND, ALLOWED_URIS_QUERY_KIND):
        return AliasQuery(parts[0], domain) if kind == ALIAS_QUERY_KIND else AllowedUrisQuery(parts[0], domain)
    if not parts or kind != SUBSCRIBER_QUERY_KIND:
        return None
    full_name = parts.pop() if parts[-1].startswith(parts[0] + b"@") else b""
    realm = parts[1] if len(parts) > 1 else domain
    return SubscriberQuery(
        parts[0], realm, domain, use_domain=use_domain, calculate_ha1=calculate_ha1, full_name=full_name
    )
