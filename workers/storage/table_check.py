"""Checks that the tables which this node needs can be read, before a request depends on them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from sqlalchemy import Select, Table, false, literal_column, quoted_name, select
from sqlalchemy import table as table_clause

from proxy.shm.node_health import AWAITS_USERS_KEY, USES_SUBSCRIBER_DB_KEY, publish_health_value, read_health_indicator
from proxy.storage import schema
from proxy.storage.modes import SQL_ONLY
from proxy.storage.queries import QueryKind
from workers.policy.policy_code import PolicyCode
from workers.policy.policy_tables import find_policy_tables
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlSchemaMismatch, SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.subscribers import describe_missing_column

_TABLE_CHECK_INTERVAL_S: Final = 10.0
_CHECK_INTERVAL_AFTER_FAILURE_S: Final = 1.0  # while a table is missing or a query has failed
_ANY_USER_QUERY: Final = select(schema.subscriber_table.c.username).limit(1)
# Only some policies use these tables, so they are checked after a query has failed.
_OPTIONAL_TABLE_BY_QUERY_KIND: Final[dict[int, Table]] = {
    QueryKind.SUBSCRIBER: schema.subscriber_table,
    QueryKind.READ_URI_TABLE: schema.uri_table,
    QueryKind.ALIASES: schema.dbaliases_table,
}


class PolicyTableChecker:
    """Periodically checks that a cluster node's database has what the policy needs; a standby runs no query."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self._process_context, self._databases = process_context, databases
        self._next_check_at = 0.0
        self._query_by_problem: dict[str, Select[Any]] | None = None
        self.problems: list[str] = []

    def tick(self, now: float) -> None:
        """Update `problems` if a check is due."""
        if now < self._next_check_at or not self._process_context.config.cluster.is_clustering_enabled:
            return
        if self._query_by_problem is None:
            self._query_by_problem = dict(self._build_queries())
        self._next_check_at = now + _CHECK_INTERVAL_AFTER_FAILURE_S
        with suppress(DatabaseUnavailable, SqlStatementRejected):  # an outage is reported separately
            queries = self._query_by_problem.items()
            self.problems = [problem for problem, query in queries if not _can_run(self._databases, query)]
            if not self.problems:
                self._next_check_at = now + _TABLE_CHECK_INTERVAL_S

    def _build_queries(self) -> Iterator[tuple[str, Select[Any]]]:
        tables = find_policy_tables(PolicyCode.decode(self._process_context.policy_bytecode))
        for name in sorted(tables.read | tables.written):
            source = table_clause(quoted_name(name, None if name.islower() else False))  # PostgreSQL folds its case
            query: Select[Any] = select(literal_column("1")).select_from(source)
            yield f"the database lacks the table {name}, which the policy queries", query
        if tables.has_user_settings:
            yield describe_missing_column("settings", "TEXT"), select(schema.subscriber_table.c.settings)


class FirstUserWait:
    """Tells the workers that a node may lack a user only because it has yet to copy the users of a peer.

    They then respond 503, because many phones stop trying after their correct password has got a 401.
    """

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self._indicators = process_context.tables.periodic_task_runs
        self._databases = databases
        self._is_over = self._has_had_user = False

    def update(self, has_compared_rows: bool, is_copying: bool) -> None:
        """Publish whether the wait continues. It ends for good with a peer's rows.

        Until then, a node that has had a user waits only while it is copying, because its peer may not exist yet.
        """
        if self._is_over:
            return
        with suppress(DatabaseUnavailable, SqlStatementRejected):  # an outage is reported separately
            self._is_over = has_compared_rows
            if not (self._is_over or self._has_had_user):
                self._has_had_user = bool(self._databases.fetch_rows(_ANY_USER_QUERY))
            is_waiting = not self._is_over and (is_copying or not self._has_had_user)
            publish_health_value(self._indicators, AWAITS_USERS_KEY, is_waiting)


def _can_run(databases: DatabaseSet, query: Select[Any]) -> bool:
    """Return False if a query names a table or column that does not exist."""
    try:
        databases.fetch_rows(query.where(false()))
    except SqlSchemaMismatch:
        return False
    return True


class RequiredSqlTableChecker:
    """Periodically checks which of the database tables that this node needs are missing or unreadable."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self._process_context, self._databases = process_context, databases
        self._table_names_in_last_check: list[str] = []
        self._next_check_at = 0.0
        self.missing_tables: list[str] = []

    def tick(self, now: float, failed_queries: set[int]) -> bool:
        """Check that the database tables which this node needs can be read, if a check is due.

        Return True if the list of missing tables has changed.

        Args:
            failed_queries: The `QueryKind` values of the queries that have failed because of a
                missing table. Optional tables are checked only if such a query needs them. A value
                is removed from this set once its table can be read.
        """
        failed = {
            kind: _OPTIONAL_TABLE_BY_QUERY_KIND[kind] for kind in failed_queries & _OPTIONAL_TABLE_BY_QUERY_KIND.keys()
        }
        tables = {item.name: item for item in (*self._required_tables(), *failed.values())}
        is_known = [*tables] == self._table_names_in_last_check
        self._table_names_in_last_check = [*tables]
        delay = 0.0 if failed or self.missing_tables else _TABLE_CHECK_INTERVAL_S - _CHECK_INTERVAL_AFTER_FAILURE_S
        if is_known and now < self._next_check_at + delay:
            return False
        self._next_check_at = now + _CHECK_INTERVAL_AFTER_FAILURE_S
        previously_missing = self.missing_tables
        try:
            self.missing_tables = [name for name, table in tables.items() if not self._can_read(table)]
        except (DatabaseUnavailable, SqlStatementRejected):  # an outage is reported separately
            return False
        failed_queries -= {kind for kind, table in failed.items() if table.name not in self.missing_tables}
        return self.missing_tables != previously_missing

    def _required_tables(self) -> list[Table]:
        tables = []
        if read_health_indicator(self._process_context.tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY):
            tables.append(schema.subscriber_table)
        if self._process_context.config.storage.mode == SQL_ONLY:
            tables.append(schema.location_table)
        return tables

    def _can_read(self, table: Table) -> bool:
        return _can_run(self._databases, select(literal_column("1")).select_from(table))
