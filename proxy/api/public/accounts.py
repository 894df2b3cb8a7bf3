"""The implementation of `find_user()`, and of the members of `User` that need the directory."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any, Final
from urllib.parse import unquote

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from proxy.api.public.values import User, decode_text, encode_text, to_public_user, with_account
from proxy.core.context import WorkerContext
from proxy.core.policy_errors import should_log_nth_error
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest
from proxy.core.runner import PolicyRunner
from proxy.core.user import User as InternalUser
from proxy.features.access.actor import find_tenant
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.directory import DirectoryEntry, DirectoryUnavailable, UserDirectory
from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.user_settings import SettingProblem, SettingsSchema, SettingValues
from proxy.limits.counters import INVALID_USER_SETTINGS, USER_SETTINGS_CHANGES
from proxy.registrar.domains import normalize_domain

_MAX_COUNTED_USERS: Final = 1_000  # whose invalid settings are logged at first, and then less and less often


class SettingsReader:
    """The feature of a worker whose policy declares settings. It parses them, and reports invalid stored values."""

    def __init__(self, worker: WorkerContext, schema: SettingsSchema) -> None:
        self.schema = schema
        self._worker = worker
        self._occurrences_by_user: dict[str, int] = {}

    def load(self, user: DirectoryEntry) -> BaseModel:
        """Return a user's settings, with defaults in place of invalid values."""
        if (valid := self.schema.load_if_valid(user.stored_settings)) is not None:
            return valid
        settings, _, problems = self.schema.load(user.stored_settings)
        if problems:
            self._report(f"{user.name}@{user.domain}", problems)
        return settings

    def _report(self, aor: str, problems: list[SettingProblem]) -> None:
        self._worker.counters.add(INVALID_USER_SETTINGS, 1)
        counts = self._occurrences_by_user
        key = aor if aor in counts or len(counts) < _MAX_COUNTED_USERS else ""
        counts[key] = counts.get(key, 0) + 1
        if should_log_nth_error(counts[key]):
            self._worker.log.warning("invalid user settings ignored", user=aor, reason="; ".join(map(str, problems)))


class Account:
    """The stored data behind one `sipherd.User`. `entry` is None if the settings have not been read."""

    def __init__(self, worker: WorkerContext, entry: DirectoryEntry | None) -> None:
        self._worker = worker
        self._entry = entry
        self._settings: BaseModel | None = None

    @property
    def settings(self) -> BaseModel:
        """The user's settings. They are parsed when they are first used."""
        if self._settings is None:
            self._settings = self._require_reader().load(self._require_entry())
        return self._settings

    def change(self, values: Mapping[str, Any]) -> Awaitable[None]:
        """Validate new values at once, and return the awaitable that stores them."""
        schema, entry = self._require_reader().schema, self._require_entry()
        changes = {name: to_jsonable_python(value) for name, value in values.items()}
        schema.check_changes(entry.stored_settings, changes)
        return MissingAwaitDetector("change", self._store(entry, changes))

    async def _store(self, entry: DirectoryEntry, changes: SettingValues) -> None:
        if (runner := self._worker.running_policy) is not None:
            runner.enforce_async_operation_limit()
            runner.ensure_worker_owns_request()
        self._entry = await _require_directory(self._worker).store_settings(entry, changes)
        self._settings = None
        self._worker.counters.add(USER_SETTINGS_CHANGES, 1)

    async def find_public_number(self, user: InternalUser) -> str:
        """Return the user's public number, or "". An emergency call goes on without it if the database is down."""
        runner, directory = self._worker.running_policy, self._worker.features.get(UserDirectory)
        name = decode_text(user.name)
        if directory is None:  # without an SQL database, there are no aliases
            return name if is_public_number(name) else ""
        try:
            return await directory.find_public_number(name, decode_text(user.domain))
        except DirectoryUnavailable:
            if isinstance(runner, ProxyRequest) and runner.is_emergency:
                return ""
            raise

    def _require_reader(self) -> SettingsReader:
        if (reader := self._worker.features.get(SettingsReader)) is None:
            raise RuntimeError("the policy declares no settings: decorate a pydantic model with @sipherd.user_settings")
        return reader

    def _require_entry(self) -> DirectoryEntry:
        if self._entry is None:
            raise DirectoryUnavailable
        return self._entry


async def find_user(runner: PolicyRunner, number: str, domain: str | None) -> User | None:
    """Return the user who has a name or number. Without a `domain`, a short name is that of the request's tenant."""
    worker, domains = runner.worker, runner.worker.registrar.rules.domains
    if domain is None:
        tenant = find_tenant(runner) if isinstance(runner, ProxyRequest) else b""
    else:
        host = normalize_domain(encode_text(domain))
        tenant = domains.local_domain_for_host(host) or host
    name = decode_text(encode_text(number)).partition(";")[0]
    if "%" in name:
        name = unquote(name)
    if worker.emergency_call_matcher.is_emergency_number(encode_text(name)):  # no extension may capture its calls
        return None
    entry = await _require_directory(worker).find_owner(name, decode_text(tenant))
    if entry is None:
        return None
    home = encode_text(entry.domain) or tenant or domains.default_domain or worker.server_identity.default_host
    auth = worker.features.get(Authentication)
    realm = home if auth is None else auth.rules.realm or home
    return with_account(to_public_user(InternalUser(encode_text(entry.name), realm, home)), Account(worker, entry))


async def with_settings(request: ProxyRequest, authentication: Awaitable[InternalUser | None]) -> User | None:
    """Return the result of an authentication as a `sipherd.User` that has its settings, if the policy declares any.

    If they cannot be read, only their use fails the request. An emergency call gets the defaults instead.
    """
    user = await authentication
    if user is None or SettingsReader not in request.worker.features:
        return without_settings(request.worker, user)
    default = DirectoryEntry(decode_text(user.name), decode_text(user.domain), "")
    entry: DirectoryEntry | None
    try:
        # A user of a password source need not have a row.
        entry = await _require_directory(request.worker).find_user(default.name, default.domain) or default
    except DirectoryUnavailable:
        entry = default if request.is_emergency else None
    return with_account(to_public_user(user), Account(request.worker, entry))


def get_with_settings(worker: WorkerContext, user: InternalUser) -> User | None:
    """Return what `with_settings` would for an authenticated user, or None if that needs a query."""
    if worker.features.get(SettingsReader) is None:
        return without_settings(worker, user)
    entry = _require_directory(worker).get_user(decode_text(user.name), decode_text(user.domain))
    return None if entry is None else with_account(to_public_user(user), Account(worker, entry))


def without_settings(worker: WorkerContext, user: InternalUser | None) -> User | None:
    """Return a `sipherd.User` whose settings have not been read, or None if `user` is None."""
    account = Account.__new__(Account)  # faster than calling the class, and each REGISTER needs one
    account._worker, account._entry, account._settings = worker, None, None
    return with_account(to_public_user(user), account)


def _require_directory(worker: WorkerContext) -> UserDirectory:
    if (directory := worker.features.get(UserDirectory)) is None:
        raise RuntimeError("find_user() and user settings need an SQL database in [storage] urls")
    return directory
