"""Checks that the tables which this node needs can be read, before a request depends on them."""

from __future__ import annotations

from typing import Final

from sqlalchemy import Table, false, literal_column, select

from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, read_health_indicator
from proxy.storage import schema
from proxy.storage.modes import SQL_ONLY
from proxy.storage.queries import QueryKind
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlSchemaMismatch, SqlStatementRejected
from workers.storage.database_set import DatabaseSet

_TABLE_CHECK_INTERVAL_S: Final = 10.0
_CHECK_INTERVAL_AFTER_FAILURE_S: Final = 1.0  # while a table is missing or a query has failed
# Only some policies use these tables, so they are checked after a query has failed.
_OPTIONAL_TABLE_BY_QUERY_KIND: Final[dict[int, Table]] = {
    QueryKind.SUBSCRIBER: schema.subscriber_table,
    QueryKind.READ_URI_TABLE: schema.uri_table,
    QueryKind.ALIASES: schema.dbaliases_table,
}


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
        try:
            self._databases.fetch_rows(select(literal_column("1")).select_from(table).where(false()))
        except SqlSchemaMismatch:
            return False
        return True
