"""The resources that a process of a pool keeps from one request to the next."""

from __future__ import annotations

from functools import cached_property
from http import HTTPStatus

from proxy.errors import ConfigError
from proxy.features.auth.user_settings import SettingsSchema
from workers.control.operations.setting_schemas import JsonSchema, build_field_schemas
from workers.policy.policy_script import run_script
from workers.provisioning.problems import ApiProblem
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
    def settings_schema(self) -> SettingsSchema | None:
        """The model of settings of the policy that is in effect; None if that declares none."""
        config = self._process_context.config
        try:
            return run_script(
                self._process_context.policy_bytecode, config.routing.script, config.service
            ).settings_schema
        except ConfigError as error:
            raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, f"The settings cannot be validated. ({error})") from None

    @cached_property
    def setting_fields(self) -> dict[str, JsonSchema]:
        """The JSON Schema of each setting."""
        return build_field_schemas(self.settings_schema)

    def close(self) -> None:
        """Close the connections, because database servers log those that are merely dropped."""
        for database in self._opened:
            database.close()

    def _open(self, is_read_only: bool) -> list[Database]:
        context = self._process_context
        databases = [Database(url, context.log, is_read_only) for url in context.config.storage.sql_urls]
        self._opened += databases
        return databases
