"""Runs a simulated worker's database queries in its own process."""

from __future__ import annotations

from contextlib import ExitStack
from functools import cached_property

import orjson

from proxy.features.auth.directory_records import USER_RECORD
from proxy.features.auth.user_settings import merge_settings
from proxy.features.lookups.sql_query import decode_sql_query
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus, StorageQuery
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_queries import look_up_directory_rows
from workers.storage.policy_sql import PolicySqlSession, StatusAndRows
from workers.storage.query_handlers import BUILTIN_QUERIES, StorageQueryHandler
from workers.storage.sql_only import SqlOnlyRegistrar


class DirectDatabase(StorageQueryHandler):
    """The storage process's query handler, changed to return each result."""

    def __init__(self, context: ChildProcessContext, cleanup: ExitStack) -> None:
        super().__init__(context, DatabaseSet(context))
        urls = context.config.storage.sql_urls
        self._readers = [PolicySqlSession(url, context.log, is_read_only=True) for url in urls]
        self._writers = [PolicySqlSession(url, context.log, is_read_only=False) for url in urls[:1]]
        for database in (*self.database_set.databases, *(each.database for each in self._readers + self._writers)):
            cleanup.callback(database.close)

    @cached_property
    def _sql_only_registrar(self) -> SqlOnlyRegistrar:
        return SqlOnlyRegistrar(self.process_context, self.database_set, self)

    def read(self, query: StorageQuery) -> StatusAndRows:
        """Return the result of one of the server's own queries. Those that would write fail."""
        self._result: StatusAndRows = QueryStatus.FAILED, []
        if query.kind == QueryKind.SUBSCRIBER:
            self.handle_subscriber_batch([query])
        elif query.kind == QueryKind.LOOK_UP_BINDINGS:
            self._sql_only_registrar.handle_location_lookup(query)
        elif query.kind == QueryKind.READ_DIRECTORY:
            self._result = look_up_directory_rows(self.database_set, query)
        elif query.kind in BUILTIN_QUERIES:
            self.handle_query(query)
        return self._result

    def preview_settings(self, query: StorageQuery) -> StatusAndRows:
        """Return the result that a change of settings would have, without storing it."""
        name, domain, changes = query.fields
        status, rows = look_up_directory_rows(
            self.database_set, query._replace(fields=[USER_RECORD, name, domain, None])
        )
        if not rows:
            return status or QueryStatus.FAILED, []
        return status, [[(merge_settings((rows[0][1] or b"").decode(), orjson.loads(changes or b"")) or "").encode()]]

    def send_result(self, query: StorageQuery, status: int, rows: list[FieldValues]) -> None:
        """Keep the result for `read`."""
        self._result = status, rows

    def run_policy_sql(self, query: StorageQuery) -> StatusAndRows:
        """Run a policy's query on the first available database, or its write on the first database."""
        timeout_s, statement, values = decode_sql_query(query.fields)
        is_write = query.kind == QueryKind.POLICY_SQL_WRITE
        for session in self._writers if is_write else self._readers:
            try:
                if is_write:
                    return QueryStatus.ANSWERED, [[b"count"], [b"%d" % session.write(statement, values, timeout_s)]]
                results: list[StatusAndRows] = []
                session.query(statement, [values], timeout_s, query.kind != QueryKind.POLICY_SQL_QUERY, results)
                return results[0]
            except DatabaseUnavailable:
                continue
            except SqlStatementRejected as error:
                self.process_context.log.error("query refused", error=error)
                return QueryStatus.FAILED, []
        return QueryStatus.UNAVAILABLE, []
