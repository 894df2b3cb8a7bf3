"""The implementation of `find_user()`, and of the members of `User` that need the directory."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote

import cython
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from proxy.api.public.tenant import Tenant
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
from proxy.features.auth.directory_records import NO_TENANT, Profile, TenantRecord, decode_profile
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

    def load(self, user: DirectoryEntry, inherited: str) -> BaseModel:
        """Return a user's settings on top of the tenant's, without the invalid values."""
        if (valid := self.schema.load_if_valid(user.stored_settings, inherited)) is not None:
            return valid
        loaded = self.schema.load(user.stored_settings, inherited)
        if loaded.problems:
            self._report(f"{user.name}@{user.domain}", loaded.problems)
        return loaded.settings

    def _report(self, aor: str, problems: list[SettingProblem]) -> None:
        self._worker.counters.add(INVALID_USER_SETTINGS, 1)
        counts = self._occurrences_by_user
        key = aor if aor in counts or len(counts) < _MAX_COUNTED_USERS else ""
        counts[key] = counts.get(key, 0) + 1
        if should_log_nth_error(counts[key]):
            self._worker.log.warning("invalid user settings ignored", user=aor, reason="; ".join(map(str, problems)))


class Account:
    """The stored data behind one `sipherd.User`. `entry` is None if the settings have not been read.

    The tenant and the profile are read from the directory when they are first used.
    """

    def __init__(self, worker: WorkerContext, entry: DirectoryEntry | None, user: InternalUser) -> None:
        self._worker = worker
        self._entry = entry
        self._user = user
        self._settings: BaseModel | None = None
        self._tenant: TenantRecord | None = None
        self._profile: Profile | None = None

    async def query_details(self) -> None:
        """Read the tenant and the profile in advance, if the directory may lack them. This never fails."""
        directory, domain = self._worker.features.get(UserDirectory), decode_text(self._user.domain)
        if directory is not None and not directory.is_complete():
            with suppress(DirectoryUnavailable):
                self._tenant = await directory.find_tenant(domain)
                self._profile = await directory.find_profile(decode_text(self._user.name), domain)

    @property
    def profile(self) -> Profile:
        """The user's public number and display name."""
        return self._read_profile() if self._profile is None else self._profile

    @property
    def tenant(self) -> Tenant:
        """The user's tenant."""
        record = self._get_tenant()
        return Tenant(record.name, decode_text(self._user.domain), record.number, record.is_suspended)

    @property
    def settings(self) -> BaseModel:
        """The user's settings. They are parsed when they are first used."""
        if self._settings is None:
            self._settings = self._require_reader().load(self._require_entry(), self._get_tenant().settings)
        return self._settings

    def get_origin(self, name: str) -> str:
        """Return whose value a setting has. Raise ValueError if the policy does not declare it."""
        schema = self._require_reader().schema
        if name not in schema.field_names:
            raise ValueError(f"{name} is not a known setting")
        origin: str = schema.load(self._require_entry().stored_settings, self._get_tenant().settings).get_origin(name)
        return origin

    def change(self, values: Mapping[str, Any]) -> Awaitable[None]:
        """Validate new values at once, and return the awaitable that stores them."""
        schema, entry = self._require_reader().schema, self._require_entry()
        changes = {name: to_jsonable_python(value) for name, value in values.items()}
        changes = schema.check_changes(entry.stored_settings, changes, self._get_tenant().settings, self.profile.number)
        return MissingAwaitDetector("change", self._store(entry, changes))

    async def _store(self, entry: DirectoryEntry, changes: SettingValues) -> None:
        if (runner := self._worker.running_policy) is not None:
            runner.enforce_async_operation_limit()
            runner.ensure_worker_owns_request()
        self._entry = await _require_directory(self._worker).store_settings(entry, changes)
        self._settings = None
        self._worker.counters.add(USER_SETTINGS_CHANGES, 1)

    async def find_public_number(self) -> str:
        """Return the user's public number, or ""."""
        if self._profile is None:
            await self.query_details()
        return self.profile.number

    async def is_pbx(self) -> bool:
        """Return True if the user is a PBX account."""
        auth = self._worker.features.get(Authentication)
        return auth is not None and await auth.is_pbx_account(self._user)

    async def is_suspended(self) -> bool:
        """Return True if the user or the user's tenant is suspended."""
        auth = self._worker.features.get(Authentication)
        return auth is not None and await auth.is_user_suspended(self._user)

    def _read_profile(self) -> Profile:
        name, directory = decode_text(self._user.name), self._worker.features.get(UserDirectory)
        if directory is None:  # without an SQL database, there is only the name
            return decode_profile("", name, NO_TENANT)
        self._profile = directory.get_profile(name, decode_text(self._user.domain))
        if self._profile is None:
            self._fail_unless_emergency()
            return decode_profile("", name, self._get_tenant())
        return self._profile

    def _get_tenant(self) -> TenantRecord:
        if self._tenant is None:
            directory = self._worker.features.get(UserDirectory)
            self._tenant = NO_TENANT if directory is None else directory.get_tenant(decode_text(self._user.domain))
            if self._tenant is None:
                self._fail_unless_emergency()
                return NO_TENANT
        return self._tenant

    def _fail_unless_emergency(self) -> None:
        runner = self._worker.running_policy
        if not (isinstance(runner, ProxyRequest) and runner.is_emergency):
            raise DirectoryUnavailable

    def _require_reader(self) -> SettingsReader:
        if (reader := self._worker.features.get(SettingsReader)) is None:
            raise RuntimeError("the policy declares no settings: decorate a pydantic model with @sipherd.user_settings")
        return reader

    def _require_entry(self) -> DirectoryEntry:
        if self._entry is None:
            raise DirectoryUnavailable
        return self._entry


@cython.locals(  # type: ignore[untyped-decorator]
    runner=PolicyRunner, worker=WorkerContext, directory=UserDirectory, entry=DirectoryEntry, name=str
)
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
    directory = _require_directory(worker)
    entry = await directory.find_owner(name, decode_text(tenant))
    if entry is None:
        return None
    home = encode_text(entry.domain) or tenant or domains.default_domain or worker.server_identity.default_host
    auth = worker.features.get(Authentication)
    realm = home if auth is None else auth.rules.realm or home
    user = InternalUser(encode_text(entry.name), realm, home)
    account = Account(worker, entry, user)
    if not directory.is_complete():
        await account.query_details()
    return with_account(to_public_user(user), account)


async def with_settings(request: ProxyRequest, authentication: Awaitable[InternalUser | None]) -> User | None:
    """Return the result of an authentication as a `sipherd.User` that has its account, if the policy uses accounts.

    If that cannot be read, only its use fails the request. An emergency call gets the defaults instead.
    """
    user, worker = await authentication, request.worker
    if user is None or not _is_read_by_policy(worker):
        return without_settings(worker, user)
    entry: DirectoryEntry | None = None
    if SettingsReader in worker.features:
        default = DirectoryEntry(decode_text(user.name), decode_text(user.domain), "")
        try:
            # A user of a password source need not have a row.
            entry = await _require_directory(worker).find_user(default.name, default.domain) or default
        except DirectoryUnavailable:
            return with_account(to_public_user(user), Account(worker, default if request.is_emergency else None, user))
    account = Account(worker, entry, user)
    await account.query_details()
    return with_account(to_public_user(user), account)


def get_with_settings(worker: WorkerContext, user: InternalUser) -> User | None:
    """Return what `with_settings` would for an authenticated user, or None if that needs a query."""
    if not _is_read_by_policy(worker):
        return without_settings(worker, user)
    directory = _require_directory(worker)
    if not directory.is_complete():
        return None
    if worker.features.get(SettingsReader) is None:
        return without_settings(worker, user)
    entry = directory.get_user(decode_text(user.name), decode_text(user.domain))
    return None if entry is None else with_account(to_public_user(user), Account(worker, entry, user))


def get_known_user(worker: WorkerContext, user: InternalUser) -> User | None:
    """Return a `sipherd.User` without waiting. Only the use of what the directory lacks fails the request."""
    directory = worker.features.get(UserDirectory)
    entry = None if directory is None else directory.get_user(decode_text(user.name), decode_text(user.domain))
    return with_account(to_public_user(user), Account(worker, entry, user))


def without_settings(worker: WorkerContext, user: InternalUser | None) -> User | None:
    """Return a `sipherd.User` whose settings have not been read, or None if `user` is None."""
    account = Account.__new__(Account)  # faster than calling the class, and each REGISTER needs one
    account._worker, account._user = worker, user  # type: ignore[assignment]
    account._entry, account._settings, account._tenant, account._profile = None, None, None, None
    return with_account(to_public_user(user), account)


def _is_read_by_policy(worker: WorkerContext) -> bool:
    directory = worker.features.get(UserDirectory)
    return directory is not None and directory.is_read_by_policy


def _require_directory(worker: WorkerContext) -> UserDirectory:
    if (directory := worker.features.get(UserDirectory)) is None:
        raise RuntimeError("find_user() and user settings need an SQL database in [storage] urls")
    return directory
