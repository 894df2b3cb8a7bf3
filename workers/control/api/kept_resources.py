"""What a process of a pool keeps from one provisioning request to the next."""

from __future__ import annotations

from functools import cached_property
from http import HTTPStatus

from proxy.errors import ConfigError
from workers.policy.policy_script import run_script
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import SettingsCheck
from workers.runtime.child import ChildProcessContext
from workers.storage.database import Database


class KeptResources:
    """The database connections and the policy's model of settings. Only forks use them, so each gets its own."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._opened: list[Database] = []

    @cached_property
    def readers(self) -> list[Database]:
        """A read-only connection to each SQL database."""
        return self._open(is_read_only=True)

    @cached_property
    def writers(self) -> list[Database]:
        """A connection for writes to each SQL database."""
        return self._open(is_read_only=False)

    @cached_property
    def check_settings(self) -> SettingsCheck | None:
        """The check of the model of the policy that is in effect; None if that declares no settings."""
        config = self._process_context.config
        try:
            script = run_script(self._process_context.policy_bytecode, config.routing.script, config.service)
        except ConfigError as error:
            raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, f"The settings cannot be validated. ({error})") from None
        return None if script.settings_schema is None else script.settings_schema.check_changes

    def close(self) -> None:
        """Close the connections, because database servers log those that are merely dropped."""
        for database in self._opened:
            database.close()

    def _open(self, is_read_only: bool) -> list[Database]:
        context = self._process_context
        databases = [Database(url, context.log, is_read_only) for url in context.config.storage.sql_urls]
        self._opened += databases
        return databases
