"""Password lookup through the policy's `@password_source` handler instead of the database.

The handler, called `find_password` internally, replaces the `subscriber` table. It is called only
for credentials with a valid nonce. Requests that wait for the same password share one call. The
result is cached for as long as a database result.

A LookupError, an OSError or an unresponsive task marks the password source as down. Any other
exception fails only that query, because a username from the network may have caused it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from proxy.api.background_task import PolicyBackgroundTask
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.features.auth.policy_password import ha1_per_algorithm
from proxy.features.auth.user_lookup import PendingUserQuery, QuerySender
from proxy.features.auth.user_queries import SUBSCRIBER_QUERY_KIND, ColumnValue, ResultRows, SubscriberQuery
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.tasks.task import TaskError
from proxy.limits.bounds import USER_DB_LOOKUP_TIMEOUT_SECONDS
from proxy.sip.grammar import as_bytes
from proxy.storage.queries import QueryStatus

PasswordSourceHandler = Callable[[Any, bytes, bytes], Coroutine[Any, Any, str | bytes | None]]


@dataclass(slots=True)
class PasswordLookupResult:
    """The password that the policy's password source returned, formatted like the result of a
    `subscriber` table query.
    """

    status: int
    rows: ResultRows


class PolicyPasswordSource:
    """Sends password queries to the policy's `find_password`, and all others to the database."""

    def __init__(self, worker: WorkerContext, send_storage_query: QuerySender) -> None:
        self._worker = worker
        self._send_storage_query = send_storage_query

    def send_subscriber_query(
        self, query_type: bytes, query_parameters: list[ColumnValue], operation: AsyncOperation
    ) -> None:
        """Send a user query to the policy's `@password_source` handler or to the database.

        The handler, if the policy has one, gets only the queries for passwords. `query_type` names
        the query, `query_parameters` are its parameters, and `operation` receives the result.
        """
        find_password: PasswordSourceHandler | None = self._worker.features[PolicyServices].find_password
        if find_password is None or query_type != SUBSCRIBER_QUERY_KIND or not isinstance(operation, PendingUserQuery):
            self._send_storage_query(query_type, query_parameters, operation)
        elif self._worker.pending_policy_operations.try_add_with_timeout(
            operation, USER_DB_LOOKUP_TIMEOUT_SECONDS, self._worker.now
        ):
            PasswordLookup(self._worker, find_password, operation).start_lookup()


class PasswordLookup(PolicyBackgroundTask):
    """One run of the policy's password handler (`find_password`), which supplies a user's password
    for digest authentication in place of the database.
    """

    def __init__(
        self, worker: WorkerContext, find_password: PasswordSourceHandler, pending_query: PendingUserQuery
    ) -> None:
        super().__init__(worker)
        self._password_source_handler = find_password
        self._pending_query = pending_query
        assert isinstance(pending_query.query, SubscriberQuery)
        self._subscriber_query = pending_query.query

    def start_lookup(self) -> None:
        """Start the policy's `find_password` coroutine, which looks up the user's password."""
        self.start(PasswordLookup._run)

    async def _run(self) -> None:
        query = self._subscriber_query
        password = await self._password_source_handler(self, query.username, query.domain)
        self._pending_query.finish(PasswordLookupResult(QueryStatus.ANSWERED, build_subscriber_rows(query, password)))

    def on_policy_error(self, error: BaseException) -> None:
        """Handle an exception in `find_password` by failing the query."""
        super().on_policy_error(error)
        is_unavailable = type(error) is LookupError or isinstance(error, OSError)
        is_unavailable |= isinstance(error, TaskError) and error.reason in ("timeout", "queue_full", "crash")
        self._pending_query.finish(
            PasswordLookupResult(QueryStatus.UNAVAILABLE if is_unavailable else QueryStatus.FAILED, [])
        )

    def extra_log_fields(self) -> dict[str, object]:
        """Return the fields that mark a log line as coming from the policy's password handler."""
        return {"work": "find_password"}


def build_subscriber_rows(query: SubscriberQuery, password: str | bytes | None) -> ResultRows:
    """Convert a password from the policy into the rows that `query` would get from the `subscriber`
    table. `password` is plain text, or "0x" followed by an HA1. None means an unknown user and
    gives no rows.
    """
    if password is None:
        return []
    if not isinstance(password, str | bytes):
        raise TypeError(f"a password must be str or bytes, not {type(password).__name__}")
    hashes = ha1_per_algorithm(query.full_name or query.username, query.realm, as_bytes(password))
    return [[query.username, query.domain, None, *hashes, *hashes]]
