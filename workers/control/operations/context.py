"""One request's view of the server: its operator, the databases and the management commands."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from traceback import format_tb
from typing import Any, Final, TypeVar

from sqlalchemy import Connection

from workers.control.commands import CommandRegistry
from workers.control.commands.command import FORBIDDEN, INVALID_PARAMS, NOT_FOUND, CommandError
from workers.control.operations.kept_resources import KeptResources
from workers.control.operators import Operator
from workers.provisioning.problems import ApiProblem, make_http_409_error
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlSchemaMismatch, SqlStatementRejected, StatementTimeout

NO_DATABASE_TEXT: Final = "This server has no SQL database for its users: set `[storage] urls`."
# Captures a database's error message up to where it quotes the row, which may hold credentials.
# MySQL's messages start like this: (1062, "Duplicate entry
_ERROR_PREFIX_PATTERN: Final = re.compile(r"""(?s)^(?:\(\d+, ['"])?(.*?)(?:DETAIL:|['"]|$).*""")
_HTTP_STATUS_BY_COMMAND_ERROR: Final = {
    FORBIDDEN: HTTPStatus.FORBIDDEN,
    NOT_FOUND: HTTPStatus.NOT_FOUND,
    INVALID_PARAMS: HTTPStatus.UNPROCESSABLE_ENTITY,
    HTTPStatus.CONFLICT.value: HTTPStatus.CONFLICT,
}

ResultT = TypeVar("ResultT")


@dataclass
class OperationContext:
    """The first argument of every operation."""

    process: ChildProcessContext
    commands: CommandRegistry
    resources: KeptResources
    write_lock_fd: int
    operator: Operator
    pending: list[str] = field(default_factory=list)  # why a change is not known to be in effect on some peers

    @property
    def config(self) -> Config:
        """The settings in effect."""
        return self.process.config

    @property
    def has_database(self) -> bool:
        """True if the server uses an SQL database, and so can have customers. The default URL alone is no database."""
        return self.config.needs_storage_process and bool(self.config.storage.sql_urls)

    def read(self, query: Callable[[Connection], ResultT], table: str = "subscriber") -> ResultT:
        """Run a query on the first database that is reachable. Errors name `table`."""
        if not self.has_database:
            raise ApiProblem(HTTPStatus.CONFLICT, NO_DATABASE_TEXT)
        for database in self.resources.readers:
            with suppress(DatabaseUnavailable), translate_database_errors(table):
                return database.run_in_transaction(query)
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, "No database is reachable.")

    def show(self, command: str, *params: Any) -> Any:
        """Return the result of a command that changes nothing; {} if its feature is off or its subject is missing."""
        try:
            return self.commands.call(command, list(params))
        except CommandError:
            return {}

    def run(self, command: str, **params: Any) -> Any:
        """Run a command for the operator, on the nodes that it concerns, and audit it."""
        try:
            return self.commands.call_as(self.operator, command, params, self.pending)
        except CommandError as error:
            status = _HTTP_STATUS_BY_COMMAND_ERROR.get(error.code, HTTPStatus.SERVICE_UNAVAILABLE)
            raise ApiProblem(status, f"{error}.") from None


@contextmanager
def reporting_bugs(context: OperationContext) -> Iterator[None]:
    """Log an unexpected exception without its message, which might contain a password, and raise a 500."""
    try:
        yield
    except ApiProblem:
        raise
    except Exception as error:  # noqa: BLE001 - see the docstring
        trace = "".join(format_tb(error.__traceback__))[-2_500:]
        interface = context.operator.interface
        context.process.log.error("HTTP request failed", interface=interface, error=type(error).__name__, trace=trace)
        raise ApiProblem(HTTPStatus.INTERNAL_SERVER_ERROR, "See the server's log.") from None


@contextmanager
def translate_database_errors(table: str) -> Iterator[None]:
    """Turn a database's errors into ApiProblem, and a statement timeout into DatabaseUnavailable."""
    try:
        yield
    except StatementTimeout:
        raise DatabaseUnavailable from None
    except SqlSchemaMismatch as error:
        detail = f"Table {table} is not usable; run `sipherd db check`. ({error})"
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail) from None
    except SqlStatementRejected as error:
        reason = _ERROR_PREFIX_PATTERN.sub(r"\1", str(error)).strip()
        raise make_http_409_error((), f"table {table} rejected the values: {reason}") from None
