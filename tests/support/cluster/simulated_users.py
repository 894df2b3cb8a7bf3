"""The users of a simulated node that has no database: every number of the provider, with the ledger's settings."""

from __future__ import annotations

from loadtests.reliability.ledger.agent import DOMAIN
from loadtests.reliability.ledger.traffic import SUBSCRIBER_PREFIX, settings_of_user
from proxy.core.context import WorkerContext
from proxy.features.auth.directory import UserDirectory
from sipherd.testing.fake_users import FakeUsers


class _EveryNumber(dict):
    def __contains__(self, name: object) -> bool:
        return str(name).startswith(SUBSCRIBER_PREFIX)


class _SettingsByNumber(dict):
    def get(self, user: str, default: object = None) -> dict[str, object]:
        return settings_of_user(user.partition("@")[0])


def install_simulated_users(worker: WorkerContext) -> None:
    """Let `find_user` and `user.settings` complete at once, as they do when all users are cached."""
    users = FakeUsers(_EveryNumber(), DOMAIN)
    users.settings = _SettingsByNumber()
    worker.features[UserDirectory] = UserDirectory(worker, None, users.run_directory_query, True)
