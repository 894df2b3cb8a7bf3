"""The users of a policy under test, in place of the database."""

from __future__ import annotations

from typing import Any, NamedTuple

import orjson

from proxy.core.async_operations import AsyncOperation
from proxy.features.auth.directory_records import (
    ALIAS_RECORD,
    TENANT_RECORD,
    USER_RECORD,
    Profile,
    TenantRecord,
    is_public_number,
)
from proxy.features.auth.user_queries import ALIAS_QUERY_KIND, SUBSCRIBER_QUERY_KIND, encode_user_flags
from proxy.features.auth.user_settings import decode_settings, merge_settings
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus


class FakeQueryResult(NamedTuple):
    """A query result in the form that the storage process returns."""

    status: int
    rows: list[FieldValues]


class FakeUsers:
    """The fake subscriber database. A user is written as "name@domain", or as a name that exists in every domain.

    Attributes:
        passwords: The passwords by user.
        settings: The stored settings by user. `User.change` updates them.
        aliases: The users' URIs by alias URI.
        display_names: The display names by "name@domain".
        numbers: The chosen public numbers by "name@domain".
        tenants: The tenants by domain, each with any of the keys "name", "number", "suspended" and "settings".
        pbx_accounts: The users that are PBX accounts.
        suspended: The users that are suspended. Set it before their first request.
        away: True makes `find_user`, `settings` and `change` fail, as if the database were down and nothing cached.
    """

    def __init__(self, passwords: dict[str, str], default_domain: str = "example.com") -> None:
        self.passwords = passwords
        self.settings: dict[str, dict[str, Any]] = {}
        self.aliases: dict[str, str] = {}
        self.display_names: dict[str, str] = {}
        self.numbers: dict[str, str] = {}
        self.tenants: dict[str, dict[str, Any]] = {}
        self.pbx_accounts: set[str] = set()
        self.suspended: set[str] = set()
        self.away = False
        self.default_domain = default_domain

    def ask(self, kind: bytes, fields: FieldValues, pending: AsyncOperation) -> None:
        """Run a subscriber or alias query, and complete `pending` with its result at once."""
        pending.finish(FakeQueryResult(QueryStatus.ANSWERED, self.rows(kind, fields)))

    def rows(self, kind: bytes, fields: FieldValues) -> list[FieldValues]:
        """Return the rows of a subscriber or alias query, whose `fields` start with the username and the domain."""
        name, domain = ((field or b"").decode() for field in fields[:2])
        if kind == SUBSCRIBER_QUERY_KIND and (user := self._find(name, domain)):
            names = {user, name, f"{name}@{domain}"}
            flags = {"pbx": bool(names & self.pbx_accounts), "suspended": self.is_suspended(name, domain)}
            password = self.passwords[user].encode()
            return [[name.encode(), fields[1], password, None, None, None, None, *encode_user_flags(flags)]]
        if kind == ALIAS_QUERY_KIND and (alias_target := self.aliases.get(f"sip:{name}@{domain}")):
            user, _, host = alias_target.removeprefix("sip:").partition("@")
            return [[name.encode(), domain.encode(), user.encode(), host.encode()]]
        return []

    def is_suspended(self, name: str, domain: str) -> bool:
        """Return True if a user or the user's tenant is suspended."""
        names = {self._find(name, domain), name, f"{name}@{domain}"}
        return bool(names & self.suspended or self.tenants.get(domain, {}).get("suspended"))

    def run_directory_query(self, kind: int, fields: FieldValues, pending: AsyncOperation, _timeout_s: float) -> None:
        """Look a name up or change a user's settings, and complete `pending` with the result at once."""
        texts = [(field or b"").decode() for field in fields]
        if self.away:
            rows = None
        elif kind == QueryKind.CHANGE_USER_SETTINGS:
            rows = self._change_settings(*texts)
        else:
            values = self._read_record(fields[0], *texts[1:3])
            rows = [[each.encode(), value.encode()] for each, value in values.items() if texts[3] or each == texts[2]]
        pending.finish(FakeQueryResult(QueryStatus.UNAVAILABLE if rows is None else QueryStatus.ANSWERED, rows or []))

    def _read_record(self, kind: bytes | None, name: str, domain: str) -> dict[str, str]:
        if kind == USER_RECORD:
            return self._find_users(name, domain)
        if kind == TENANT_RECORD:
            return {each: _encode_tenant(**fields) for each, fields in self.tenants.items()}
        return self._find_aliases(name) if kind == ALIAS_RECORD else self._find_profiles(name)

    def _find(self, name: str, domain: str) -> str | None:
        """Return the key of a user in `passwords`. An empty domain matches any."""
        others = [] if domain else [user for user in self.passwords if user.startswith(f"{name}@")]
        return next((user for user in (f"{name}@{domain}", name, *others) if user in self.passwords), None)

    def _settings_key(self, name: str, domain: str) -> str:
        keys = (f"{name}@{domain}", name)
        return next((key for key in keys if key in self.settings), None) or self._find(name, domain) or keys[0]

    def _read_settings(self, name: str, domain: str) -> str:
        return orjson.dumps(self.settings.get(self._settings_key(name, domain), {})).decode()

    def _find_users(self, name: str, domain: str) -> dict[str, str]:
        domains = [user.rpartition("@")[2] for user in self.passwords if user.startswith(f"{name}@")]
        domains += [domain or self.default_domain] if name in self.passwords and "@" not in name else []
        return {each: self._read_settings(name, each) for each in domains}

    def _find_aliases(self, name: str) -> dict[str, str]:
        aliases = [alias for alias in self.aliases if alias.startswith(f"sip:{name}@")]
        return {alias.rpartition("@")[2]: self.aliases[alias].removeprefix("sip:") for alias in aliases}

    def _find_profiles(self, name: str) -> dict[str, str]:
        numbers = {} if is_public_number(name) else self._find_numbers(name)
        numbers |= {x.rpartition("@")[2]: text for x, text in self.numbers.items() if x.startswith(f"{name}@")}
        names = {x.rpartition("@")[2]: text for x, text in self.display_names.items() if x.startswith(f"{name}@")}
        return {each: Profile(numbers.get(each, ""), names.get(each, "")).encode() for each in numbers | names}

    def _find_numbers(self, name: str) -> dict[str, str]:
        return {
            owner.rpartition("@")[2]: number
            for alias, owner in reversed(self.aliases.items())
            if owner.startswith(f"sip:{name}@") and is_public_number(number := alias[len("sip:") :].rpartition("@")[0])
        }

    def _change_settings(self, name: str, domain: str, changes: str) -> list[FieldValues] | None:
        if self._find(name, domain) is None:
            return None
        stored = merge_settings(self._read_settings(name, domain), orjson.loads(changes))
        self.settings[self._settings_key(name, domain)] = decode_settings(stored)
        return [[(stored or "").encode()]]


def _encode_tenant(name: str = "", number: str = "", suspended: bool = False, settings: Any = None) -> str:
    return TenantRecord(name, number, suspended, merge_settings("", settings or {}) or "").encode()
