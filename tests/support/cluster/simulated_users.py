"""The users of a simulated node that has no database: every number of the provider, with the ledger's settings."""

from __future__ import annotations

from loadtests.reliability.ledger.agent import DOMAIN
from loadtests.reliability.ledger.tenant import MAIN_NUMBER, TENANT_DOMAIN, TENANT_SETTINGS, list_tenant_users
from loadtests.reliability.ledger.traffic import SUBSCRIBER_PREFIX, settings_of_user
from proxy.core.context import WorkerContext
from proxy.features.auth.directory import UserDirectory
from sipherd.testing.fake_users import FakeUsers

_TENANT_USERS = {f"{name}@{TENANT_DOMAIN}": settings for name, settings in list_tenant_users(60).items()}


class _EveryNumber(dict):
    def __contains__(self, name: object) -> bool:
        return name in _TENANT_USERS or str(name).startswith(SUBSCRIBER_PREFIX)


class _SettingsByNumber(dict):
    def get(self, user: str, default: object = None) -> dict[str, object]:
        return _TENANT_USERS.get(user) or settings_of_user(user.partition("@")[0])


def install_simulated_users(worker: WorkerContext) -> None:
    """Let `find_user` and `user.settings` complete at once, as they do when all users are cached."""
    users = FakeUsers(_EveryNumber(_TENANT_USERS), DOMAIN)
    users.tenants[TENANT_DOMAIN] = {"number": MAIN_NUMBER, "settings": TENANT_SETTINGS}
    users.settings = _SettingsByNumber()
    worker.features[UserDirectory] = UserDirectory(worker, None, users.run_directory_query, True)
