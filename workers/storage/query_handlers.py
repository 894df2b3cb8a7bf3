"""The built-in SQL queries that the storage process runs for workers, by query type."""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache, partial
from typing import Any, Final

from sqlalchemy import Boolean, ColumnElement, Select, String, bindparam, exists, func, literal_column, or_, select
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.expression import Executable
from sqlalchemy.sql.functions import FunctionElement

from proxy.features.auth.user_queries import (
    ALIAS_QUERY_KIND,
    ALLOWED_URIS_QUERY_KIND,
    SUBSCRIBER_QUERY_KIND,
    USER_FLAGS,
    encode_user_flags,
)
from proxy.features.policy_tools.dialplan import DIALPLAN_TABLE_COLUMNS
from proxy.storage import schema
from proxy.storage.queries import (
    FieldValues,
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    encode_column_value,
    encode_query_result_chunk,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, RetryingInboxSender
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlSchemaMismatch, SqlStatementRejected, UnsupportedCharacters
from workers.storage.database_set import DatabaseSet
from workers.storage.kamailio_rows import (
    SHA256_HEX_DIGITS,
    convert_address_row_to_opensips,
    convert_dialplan,
    convert_subscriber,
)
from workers.system.clocks import wall_ms

_ROWS_PER_RESULT_MESSAGE: Final = 200
FIELD_COUNT_OF_USER_QUERY: Final = 2  # username and domain
_MAX_REMEMBERED_READS: Final = 20_000

SubscriberRead = tuple[int, list[FieldValues]]  # the Unix time in milliseconds, and a user's rows

_subscriber_table_columns, _uri_table_columns, _alias_table_columns = (
    schema.subscriber_table.c,
    schema.uri_table.c,
    schema.dbaliases_table.c,
)


class _CaseInsensitiveLike(FunctionElement[bool]):
    """A case-insensitive SQL LIKE."""

    inherit_cache = True
    type = Boolean()


@compiles(_CaseInsensitiveLike)
def _compile_like(element: _CaseInsensitiveLike, compiler: SQLCompiler, **options: Any) -> str:
    column, pattern = (compiler.process(clause, **options) for clause in element.clauses)
    return f"{column} LIKE {pattern} ESCAPE '/'"


@compiles(_CaseInsensitiveLike, schema.POSTGRESQL)
def _compile_ilike(element: _CaseInsensitiveLike, compiler: SQLCompiler, **options: Any) -> str:
    return _compile_like(element, compiler, **options).replace(" LIKE ", " ILIKE ", 1)


def domain_sql_condition(column: ColumnElement[str], name: str) -> ColumnElement[bool]:
    """Return an SQL condition that matches a domain, ignoring case and a trailing dot.

    It uses LIKE, because applying a function to the column would keep MySQL from using its index.
    """
    return or_(*(_CaseInsensitiveLike(column, pattern) for pattern in domain_patterns(name).values()))


def in_tenant(column: ColumnElement[str], domain: str | None) -> list[ColumnElement[bool]]:
    """Return the conditions that select a tenant's rows; none for None, which stands for all tenants."""
    return [] if domain is None else [domain_sql_condition(column, domain.lower().removesuffix("."))]


def build_domain_condition(column: ColumnElement[str]) -> ColumnElement[bool]:
    """Return the condition of `domain_sql_condition` for a statement that is reused with `domain_patterns`."""
    return or_(*(_CaseInsensitiveLike(column, bindparam(name, type_=String())) for name in domain_patterns("")))


def build_substring_condition(column: ColumnElement[str], text: str) -> ColumnElement[bool]:
    """Return an SQL condition that a column contains a text, ignoring the case of ASCII letters at least."""
    return _CaseInsensitiveLike(column, f"%{_escape_like(text)}%")


def _escape_like(text: str) -> str:
    return re.sub(r"([%_/])", r"/\1", text)


@lru_cache(1_024)
def domain_patterns(name: str) -> dict[str, str]:
    """Return the LIKE patterns for a domain, by the name of their SQL parameter."""
    escaped = _escape_like(name)
    return {"domain": escaped, "dotted_domain": escaped + "."}


def _decode_field(field: bytes | None) -> str:
    return (field or b"").decode("utf-8", "replace")


# Selected with *, because older tables lack some of these columns and newer ones lack the last.
SUBSCRIBER_COLUMNS: Final = ("username", "domain", "password", "ha1", "ha1_sha256", "ha1_sha512t256", "ha1b")
ALL_SUBSCRIBERS_QUERY: Final[Select[Any]] = select(literal_column("*")).select_from(schema.subscriber_table)
DOMAIN_COLUMNS: Final = ("domain", "attrs", "accept_subdomain")
ADDRESS_COLUMNS: Final = ("grp", "ip", "mask", "port", "proto", "pattern", "context_info")
_ALIAS_COLUMNS: Final = ("alias_username", "alias_domain", "username", "domain")
# by kind of `UserQuery`: the query for all rows, and the columns with the username and the domain
_USER_TABLES: Final[dict[bytes, tuple[Select[Any], ColumnElement[str], ColumnElement[str]]]] = {
    SUBSCRIBER_QUERY_KIND: (
        ALL_SUBSCRIBERS_QUERY,
        _subscriber_table_columns.username,
        _subscriber_table_columns.domain,
    ),
    ALIAS_QUERY_KIND: (
        select(*_alias_table_columns[_ALIAS_COLUMNS]),
        _alias_table_columns.alias_username,
        _alias_table_columns.alias_domain,
    ),
    ALLOWED_URIS_QUERY_KIND: (
        select(_uri_table_columns.username, _uri_table_columns.uri_user),
        _uri_table_columns.username,
        _uri_table_columns.domain,
    ),
}


def _select_user(kind: bytes, fields: FieldValues) -> Executable:
    """Return the query for the username and domain in `fields`, or for all rows. A domain of None matches any."""
    query, name_column, domain_column = _USER_TABLES[kind]
    if not fields:
        return query
    query = query.where(name_column == _decode_field(fields[0]))
    return query if fields[1] is None else query.where(domain_sql_condition(domain_column, _decode_field(fields[1])))


@cache
def _select_users_by_name(kind: bytes, name_count: int, has_domain: bool) -> Select[Any]:
    """Return the query for the usernames in the parameters `name0`, `name1` and so on.

    With `has_domain`, it also needs the parameters from `domain_patterns`.
    """
    query, name_column, domain_column = _USER_TABLES[kind]
    query = query.where(name_column.in_([bindparam(f"name{number}", type_=String()) for number in range(name_count)]))
    return query.where(build_domain_condition(domain_column)) if has_domain else query


def fetch_rows_by_username(
    databases: DatabaseSet, kind: bytes, domain: bytes | None, usernames: Iterable[bytes | None]
) -> dict[bytes | None, list[FieldValues]]:
    """Run a kind of `UserQuery` for several users with one SQL query. A `domain` of None matches any domain."""
    names = sorted(set(map(_decode_field, usernames)))
    values = {f"name{number}": name for number, name in enumerate(names)} | domain_patterns(_decode_field(domain))
    columns, rows = databases.fetch_driver_rows(_select_users_by_name(kind, len(names), domain is not None), **values)
    rows_by_username: dict[bytes | None, list[FieldValues]] = defaultdict(list)
    for row in rows:
        is_subscriber = kind == SUBSCRIBER_QUERY_KIND
        fields = subscriber_row_to_fields(columns, row) if is_subscriber else list(map(encode_column_value, row))
        rows_by_username[fields[0]].append(fields)
    return rows_by_username


def _select_digest_algorithms_in_use(_fields: FieldValues) -> Executable:
    return select(
        exists().where(_subscriber_table_columns.ha1_sha256 != ""),
        exists().where(_subscriber_table_columns.ha1_sha512t256 != ""),
    )


# Kamailio has no column for SHA-256 and stores such a hash in `ha1`.
_SELECT_KAMAILIO_DIGEST_HASH_TYPES: Final[Executable] = select(
    exists().where(func.length(_subscriber_table_columns.ha1) == SHA256_HEX_DIGITS), literal_column("0")
)


def build_domains_query(_fields: FieldValues) -> Executable:
    """Build a query that reads the whole `domain` table.

    It uses `SELECT *` instead of column names, because the table has fewer columns in OpenSIPS 3.5.
    """
    return select(literal_column("*")).select_from(schema.domain_table)


def _select_addresses(_fields: FieldValues) -> Executable:
    return select(literal_column("*")).select_from(schema.address_table)


def _select_dialplan(_fields: FieldValues) -> Executable:
    return select(literal_column("*")).select_from(schema.dialplan_table).order_by(schema.dialplan_table.c.id)


def _select_cluster_nodes(_fields: FieldValues) -> Executable:
    return select(*schema.clusterer_table.c).order_by(schema.clusterer_table.c.id)


BUILTIN_QUERIES: Final[dict[int, tuple[int, Callable[[FieldValues], Executable]]]] = {
    # query type: (minimum number of fields, statement builder)
    QueryKind.SUBSCRIBER: (FIELD_COUNT_OF_USER_QUERY, partial(_select_user, SUBSCRIBER_QUERY_KIND)),
    QueryKind.READ_URI_TABLE: (FIELD_COUNT_OF_USER_QUERY, partial(_select_user, ALLOWED_URIS_QUERY_KIND)),
    QueryKind.ALIASES: (0, partial(_select_user, ALIAS_QUERY_KIND)),
    QueryKind.DOMAINS: (0, build_domains_query),
    QueryKind.READ_ADDRESS_TABLE: (0, _select_addresses),
    QueryKind.DIALPLAN: (0, _select_dialplan),
    QueryKind.READ_CLUSTER_NODES: (0, _select_cluster_nodes),
    QueryKind.READ_STORED_HA1_ALGORITHMS: (0, _select_digest_algorithms_in_use),
}

# queries whose tables or columns are optional
_QUERIES_ON_OPTIONAL_TABLES: Final = {QueryKind.DIALPLAN, QueryKind.READ_STORED_HA1_ALGORITHMS}

# the `kind` field of the "query refused" log line, where it is not the member's name
_LOGGED_NAME_BY_QUERY_KIND: Final = {
    QueryKind.READ_URI_TABLE: "URIS",
    QueryKind.READ_ADDRESS_TABLE: "ADDRESSES",
    QueryKind.READ_CLUSTER_NODES: "NODES",
    QueryKind.READ_STORED_HA1_ALGORITHMS: "HASHES",
}


class StorageQueryHandler:
    """Runs sipherd's predefined SQL queries, such as subscriber, alias and domain lookups, on
    behalf of the workers, and sends them the results.
    """

    def __init__(self, process_context: ChildProcessContext, database_set: DatabaseSet) -> None:
        self.process_context = process_context
        self.database_set = database_set
        self.result_sender = RetryingInboxSender(process_context)
        self.logged_errors: dict[int, str] = {}  # last logged error, by query type
        self.schema_errors: set[int] = set()  # query types that have hit a missing table or column
        self.subscriber_reads: deque[SubscriberRead] = deque(maxlen=_MAX_REMEMBERED_READS)

    def handle_query(self, storage_query: StorageQuery) -> None:
        """Run one of sipherd's predefined SQL queries, such as a subscriber lookup, and send the
        result to the worker that asked for it.
        """
        min_fields, query = BUILTIN_QUERIES[storage_query.kind]
        if 0 < len(storage_query.fields) < max(min_fields, 2) or len(storage_query.fields) < min_fields:
            self.send_result(storage_query, QueryStatus.FAILED, [])
            return
        try:
            rows = self._fetch(storage_query.kind, query(storage_query.fields))
        except DatabaseUnavailable:
            self.send_result(storage_query, QueryStatus.UNAVAILABLE, [])
        except UnsupportedCharacters:  # no row can contain these characters, such as an emoji
            self.send_result(storage_query, QueryStatus.ANSWERED, [])
        except SqlStatementRejected as error:
            if storage_query.kind in _QUERIES_ON_OPTIONAL_TABLES and isinstance(error, SqlSchemaMismatch):
                self.send_result(storage_query, QueryStatus.ANSWERED, [])
                return
            if isinstance(error, SqlSchemaMismatch):
                self.schema_errors.add(storage_query.kind)
            if self.logged_errors.get(storage_query.kind) != str(error):
                self.logged_errors[storage_query.kind] = str(error)
                kind = QueryKind(storage_query.kind)
                logged_kind = _LOGGED_NAME_BY_QUERY_KIND.get(kind, kind.name)
                self.process_context.log.error("query refused", kind=logged_kind, error=error)
            self.send_result(storage_query, QueryStatus.FAILED, [])
        else:
            self.logged_errors.pop(storage_query.kind, None)
            self.send_result(storage_query, QueryStatus.ANSWERED, [row_to_fields(row) for row in rows])

    def _fetch(self, kind: int, statement: Executable) -> Sequence[Any]:
        try:
            return self.database_set.fetch_rows(statement)
        except SqlSchemaMismatch:
            if kind != QueryKind.READ_STORED_HA1_ALGORITHMS:
                raise
        return self.database_set.fetch_rows(_SELECT_KAMAILIO_DIGEST_HASH_TYPES)

    def handle_subscriber_batch(self, queries: Sequence[StorageQuery]) -> None:
        """Serve a batch of subscriber lookups with one SQL query per domain.

        Lookups are combined because they arrive in bursts.
        """
        by_domain: dict[bytes | None, list[StorageQuery]] = defaultdict(list)
        for query in queries:
            by_domain[query.fields[1]].append(query)
        for domain, storage_query_inbox in by_domain.items():
            if not self._look_up_subscribers_of_domain(domain, storage_query_inbox):
                for query in storage_query_inbox:
                    self.handle_query(query)

    def _look_up_subscribers_of_domain(self, domain: bytes | None, queries: list[StorageQuery]) -> bool:
        """Look up subscribers of one domain with one SQL query, and send each worker its result.

        A `domain` of None matches any domain. Return False, without sending any result, if the SQL
        query fails.
        """
        names = (query.fields[0] for query in queries)
        try:
            rows_by_username = fetch_rows_by_username(self.database_set, SUBSCRIBER_QUERY_KIND, domain, names)
        except (SqlStatementRejected, DatabaseUnavailable):
            return False
        self.logged_errors.pop(QueryKind.SUBSCRIBER, None)
        for query in queries:  # usernames are case-sensitive, see StorageQuery.encode
            self.send_result(query, QueryStatus.ANSWERED, rows_by_username.get(query.fields[0], []))
        return True

    def send_result(self, query: StorageQuery, status: int, rows: list[FieldValues]) -> None:
        """Send a query result to the worker, split into parts if it is long."""
        if rows and query.kind == QueryKind.SUBSCRIBER:
            self.subscriber_reads.append((wall_ms(), rows))
        for part in encode_result_messages(query.query_id, status, rows):
            self.result_sender.send(query.sender_worker, InternalMessage.STORAGE_RESULT, part)


def encode_result_messages(query_id: int, status: int, rows: list[FieldValues]) -> Iterator[bytes]:
    """Encode a query's result as inter-process messages for a worker, and yield them. Each holds at
    most `_ROWS_PER_RESULT_MESSAGE` rows.
    """
    for start in range(0, max(len(rows), 1), _ROWS_PER_RESULT_MESSAGE):
        chunk = rows[start : start + _ROWS_PER_RESULT_MESSAGE]
        yield encode_query_result_chunk(
            QueryResultPart(query_id, status, start + _ROWS_PER_RESULT_MESSAGE < len(rows), chunk)
        )


def read_user_flags(row: Mapping[Any, Any]) -> dict[str, bool]:
    """Return for each of the optional columns in `USER_FLAGS` whether a `subscriber` row has it with the value 1."""
    return {name: row.get(name) in (1, "1") for name in USER_FLAGS}


def subscriber_row_to_fields(column_names: Sequence[str], row: Sequence[Any]) -> FieldValues:
    """Convert a row of `SELECT * FROM subscriber` to the fields that workers expect."""
    columns = convert_subscriber(dict(zip(column_names, row, strict=True)))
    fields = [
        value.encode("utf-8", "replace") if type(value) is str else encode_column_value(value)
        for value in map(columns.get, SUBSCRIBER_COLUMNS)
    ]
    return fields + encode_user_flags(read_user_flags(columns))


def row_to_fields(row: Any) -> FieldValues:
    """Convert a database row to the list of fields that is sent to a worker as a query result.

    For a row from `SELECT *`, the table is recognized by its columns, and only the columns that
    workers expect are included.
    """
    columns = row._mapping
    if "ha1" in columns:
        return subscriber_row_to_fields(row._fields, row)
    for marker_column, result_kind, convert in (
        ("dpid", DIALPLAN_TABLE_COLUMNS, convert_dialplan),
        ("grp", ADDRESS_COLUMNS, convert_address_row_to_opensips),
        ("attrs", DOMAIN_COLUMNS, dict),
        ("last_modified", DOMAIN_COLUMNS, dict),  # Kamailio's `domain` has no `attrs`
    ):
        if marker_column in columns:
            converted = convert(columns)
            return [encode_column_value(converted.get(name)) for name in result_kind]
    return [encode_column_value(item) for item in row]
