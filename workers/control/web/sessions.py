"""The console's sessions and login links, each in a file that is named after the hash of its token.

They survive a restart, and the two control processes of an upgrade see each other's logins and logouts. They are not
replicated, because a node that is unreachable during a logout would keep accepting the cookie.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, Literal, NamedTuple

import orjson

SESSION_LIFETIME_S: Final = 12 * 3_600
LINK_LIFETIME_S: Final = 600
MAX_LOGINS_PER_NAME: Final = 20  # of each kind; a further one ends the oldest

LoginKind = Literal["session", "link"]
_LIFETIME_S_BY_KIND: Final = {"session": SESSION_LIFETIME_S, "link": LINK_LIFETIME_S}


class Login(NamedTuple):
    """The person for whom a token was issued."""

    name: str
    password_mark: str = ""  # changes with the account's password; empty for a system user
    sudo_user: str = ""


class LoginStore:
    """The valid tokens.

    Args:
        directory: Where their files are. It is created with the first one.
        is_current: Returns False for a login whose account is gone or has another password.
        clock: Returns the Unix time.
    """

    def __init__(self, directory: Path, is_current: Callable[[Login], bool], clock: Callable[[], float]) -> None:
        self._directory = directory
        self._is_current = is_current
        self._clock = clock

    def issue(self, kind: LoginKind, login: Login) -> str:
        """Store a login and return its new token. Raise OSError if the file cannot be written."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        own = [path for path, other in self.remove_invalid() if other.name == login.name and path.suffix == f".{kind}"]
        for path in own[MAX_LOGINS_PER_NAME - 1 :]:
            path.unlink(missing_ok=True)
        token = secrets.token_urlsafe(32)
        with open(self._to_path(kind, token), "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(orjson.dumps([self._clock() + _LIFETIME_S_BY_KIND[kind], list(login)]))
        return token

    def find(self, kind: LoginKind, token: str) -> Login | None:
        """Return the login of a token; None if that is unknown, has expired or has been revoked."""
        entry = self._read(self._to_path(kind, token)) if token else None
        return entry and entry[1]

    def revoke(self, kind: LoginKind, token: str) -> Login | None:
        """Make a token invalid, and return its login if it was valid."""
        login = self.find(kind, token)
        self._to_path(kind, token).unlink(missing_ok=True)
        return login

    def remove_invalid(self) -> list[tuple[Path, Login]]:
        """Delete invalid logins, so that a restored password revives none. Return the rest, the newest first."""
        valid = []
        for path in self._directory.glob("*"):
            if entry := self._read(path):
                valid.append((entry[0], path, entry[1]))
            else:
                path.unlink(missing_ok=True)
        return [(path, login) for _, path, login in sorted(valid, reverse=True)]

    def _to_path(self, kind: LoginKind, token: str) -> Path:
        return self._directory / f"{hashlib.sha256(token.encode()).hexdigest()}.{kind}"

    def _read(self, path: Path) -> tuple[float, Login] | None:
        """Return the expiry and the login in a file; None if the login is invalid or the file incomplete."""
        try:
            expires_at, fields = orjson.loads(path.read_bytes())
            login = Login(*fields[: len(Login._fields)])
        except (FileNotFoundError, ValueError, TypeError):
            return None
        return (expires_at, login) if self._clock() < expires_at and self._is_current(login) else None
