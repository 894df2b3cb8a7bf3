"""What is asked of the database about users: under which key an answer is kept, and how."""

from __future__ import annotations

from typing import Final

from proxy.features.auth import subscriber
from proxy.registrar.domains import plain_domain

SUBSCRIBER: Final = b"s"
ALIAS: Final = b"a"
URIS: Final = b"u"

Field = bytes | None
Rows = list[list[Field]]
# Columns of a SUBSCRIBER row, as storage gives them.
_DOMAIN = 1
_PASSWORD = 2
_HA1 = 3
_FULL_NAME = 6  # Kamailio's and older OpenSIPS' `ha1b`: the HA1 of user@domain
# Behind it the other two hashes of that name, which only a policy gives.


class UserQuestion:
    """One question; equal keys are the same question. `kind` says what storage shall look for."""

    kind: bytes
    key: bytes

    def fields(self) -> list[Field]:
        """What storage is given."""
        raise NotImplementedError

    def encode(self, rows: Rows) -> bytes | None:
        """The answer as it is kept; None when there is no such thing."""
        raise NotImplementedError


class SubscriberQuestion(UserQuestion):
    """What stands for a user's password.

    `domain` is that of the user where it is not the realm. With `full_name` the user goes by
    name@domain, as some phones are told to, and has other hashes.
    """

    def __init__(
        self,
        username: bytes,
        realm: bytes,
        domain: bytes = b"",
        *,
        use_domain: bool,
        calculate_ha1: bool,
        full_name: bytes = b"",
    ) -> None:
        self.kind = SUBSCRIBER
        self.key = subscriber_key(username, realm, domain, full_name)
        self.username = username
        self.realm = realm
        self.domain = domain or realm
        self.use_domain = use_domain
        self.calculate_ha1 = calculate_ha1
        self.full_name = full_name

    def fields(self) -> list[Field]:
        """Name and domain; no domain where it does not matter."""
        return [self.username, self.domain if self.use_domain else None]

    def encode(self, rows: Rows) -> bytes | None:
        """HA1s, see subscriber.py. A database compares without case; we do not."""
        found = [row for row in rows if row[0] == self.username]
        if not found:
            return None
        # Without use_domain there may be several: that of the domain that was named goes first.
        named = (row for row in found if plain_domain(row[_DOMAIN] or b"") == self.domain)
        row = next(named, found[0])
        hashes = [*row[_FULL_NAME if self.full_name else _HA1 :], None, None, None]
        columns = (hashes[0], hashes[1], hashes[2])
        name = self.full_name or self.username
        return subscriber.encode(name, self.realm, row[_PASSWORD], columns, self.calculate_ha1)


def subscriber_key(username: bytes, realm: bytes, domain: bytes, full_name: bytes) -> bytes:
    """What the answer is kept under."""
    key = b"s" + realm + b"\0" + username
    if domain and domain != realm:
        key = b"s" + domain + b"\0" + username + b"\0" + realm
    return key + b"\0" + full_name if full_name else key


class AliasQuestion(UserQuestion):
    """Whose alias an address is (`dbaliases`)."""

    def __init__(self, user: bytes, domain: bytes) -> None:
        domain = domain.removesuffix(b".")
        self.kind = ALIAS
        self.key = b"a" + domain + b"\0" + user
        self.user = user
        self.domain = domain

    def fields(self) -> list[Field]:
        """The alias."""
        return [self.user, self.domain]

    def encode(self, rows: Rows) -> bytes | None:
        """username NUL domain."""
        for row in rows:
            if row[0] == self.user and row[2] and row[3]:
                return row[2] + b"\0" + plain_domain(row[3])
        return None


class UrisQuestion(UserQuestion):
    """Under which other names a user may appear (`uri`)."""

    def __init__(self, username: bytes, domain: bytes) -> None:
        self.kind = URIS
        self.key = b"u" + domain + b"\0" + username
        self.username = username
        self.domain = domain

    def fields(self) -> list[Field]:
        """The user."""
        return [self.username, self.domain]

    def encode(self, rows: Rows) -> bytes | None:
        """The names, NUL between them; of this very user, whatever the database takes for equal."""
        names = b"\0".join(row[1] for row in rows if row[0] == self.username and row[1])
        return names or None
