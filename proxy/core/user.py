"""The `User` class: the authenticated sender of a SIP request."""

from __future__ import annotations


class User:
    """A user who has passed digest authentication."""

    __slots__ = ("domain", "name", "realm")

    def __init__(self, name: bytes, realm: bytes, domain: bytes = b"") -> None:
        self.name = name
        self.realm = realm
        self.domain = domain or realm

    @property
    def aor(self) -> bytes:
        """The user's address of record, as user@domain."""
        return self.name + b"@" + self.domain

    def __repr__(self) -> str:
        return f"User({self.aor!r})"
