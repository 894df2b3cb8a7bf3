"""SQL queries for policies, run by the `storage` process and limited in count, size and time.

A query is read-only. After a timeout, a write may or may not have been applied, and a policy that
runs again repeats it. Values are always bound as parameters; a statement that contains quoted text
is rejected.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.limits.bounds import MAX_SQL_PARAM_BYTES, MAX_SQL_PARAMS, MAX_SQL_STATEMENT_BYTES, SQL_TIMEOUT_SECONDS
from proxy.limits.counters import POLICY_SQL_FAILURES, POLICY_SQL_QUERIES
from proxy.shm.process_table import Counters
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus

if TYPE_CHECKING:
    from proxy.core.context import EventLog

SqlParameterValue = str | bytes | int | float | None
StorageRequestSender = Callable[[int, FieldValues, AsyncOperation, float], None]

_QUERY_STATUS_OK: Final = int(QueryStatus.ANSWERED)
_QUERY_KIND_WITH_TYPED_VALUES: Final = int(QueryKind.POLICY_SQL_QUERY_WITH_TYPES)
FAILURE_TEXT_BY_QUERY_STATUS: Final = {
    QueryStatus.ANSWERED: "",
    QueryStatus.UNAVAILABLE: "no database can be asked",
    QueryStatus.FAILED: "the database has refused the statement",
    QueryStatus.RESULT_TOO_LARGE: "the answer is too large",
    QueryStatus.TOO_MANY_QUERIES: "too many queries are pending",
    QueryStatus.TIMED_OUT: "no answer in time",
}
_READ_VERBS: Final = re.compile(r"\s*(SELECT|WITH)\b", re.IGNORECASE)
_FORBIDDEN_IN_QUERY_PATTERN: Final = re.compile(r"['\"\\;#]|--|/\*|\bINTO\b|\bFOR\s+UPDATE\b", re.IGNORECASE)
_WRITE_VERBS: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)
_FORBIDDEN_IN_WRITE_PATTERN: Final = re.compile(r"['\"\\;#]|--|/\*|\b(OUT|DUMP)FILE\b", re.IGNORECASE)
PLACEHOLDER_PATTERN: Final = re.compile(r"(?<![:\w]):([A-Za-z_]\w*)")


@dataclass(frozen=True, slots=True)
class SqlResult:
    """The result of an SQL query: rows as dicts by column name, or a `failure` text.

    Values are bytes, with numbers in decimal; None is NULL.
    """

    rows: list[dict[str, bytes | None]] = field(default_factory=list)
    failure: str = ""

    @property
    def ok(self) -> bool:
        """True if the query succeeded, even with no rows."""
        return not self.failure

    @property
    def first(self) -> dict[str, bytes | None]:
        """The first row, or an empty dict if there is none."""
        return self.rows[0] if self.rows else {}


@dataclass(frozen=True, slots=True)
class SqlChange:
    """The result of an SQL write: the number of changed rows, or a `failure` text."""

    count: int = 0
    failure: str = ""

    @property
    def ok(self) -> bool:
        """True if the statement succeeded, even if it changed no rows."""
        return not self.failure


class PendingSqlWrite(AsyncOperation):
    """A pending SQL write, which is executed whether or not it is awaited."""

    def __init__(self, client: PolicySqlClient) -> None:
        self.init_fields()
        self.client = client

    def finish(self, result: Any) -> None:
        """Complete the SQL write with the storage process's result or with a timeout. A failure
        increments the failure counter.
        """
        if not self.is_done and (failure := to_sql_result(result).failure):
            self.client.report_failure(failure)
        AsyncOperation.finish(self, result)

    def outcome(self) -> SqlChange:
        """Return the result of the SQL write: the number of changed rows, or the failure."""
        sql_result = to_sql_result(self.result)
        return SqlChange(int(sql_result.first.get("count") or 0), sql_result.failure)


class PendingSqlQuery(AsyncOperation):
    """A pending SQL query that a policy awaits."""

    def __init__(self, client: PolicySqlClient) -> None:
        self.init_fields()
        self.client = client

    def outcome(self) -> SqlResult:
        """Return the query's result as an `SqlResult`. A failure increments the failure counter."""
        sql_result = to_sql_result(self.result)
        if sql_result.failure:
            self.client.report_failure(sql_result.failure)
        return sql_result


class PolicySqlClient:
    """The client with which one worker sends its policy's SQL statements to the storage process."""

    def __init__(self, storage_request_sender: StorageRequestSender, counters: Counters, log: EventLog) -> None:
        self.storage_request_sender = storage_request_sender
        self.counters = counters
        self.log = log

    def report_failure(self, reason: str) -> None:
        """Log and count a statement that failed or got no result."""
        self.counters.add(POLICY_SQL_FAILURES, 1)
        self.log.warning("SQL query failed", reason=reason)

    def start_query(self, statement: str, values: dict[str, SqlParameterValue], timeout_s: float) -> PendingSqlQuery:
        """Start a read-only SQL query, and return an awaitable for its result.

        `values` fills the placeholders, and `timeout_s` is the timeout. The result's values carry their types.
        """
        fields = encode_sql_query(statement, values, timeout_s)
        self.counters.add(POLICY_SQL_QUERIES, 1)
        pending = PendingSqlQuery(self)
        self.storage_request_sender(_QUERY_KIND_WITH_TYPED_VALUES, fields, pending, timeout_s)
        return pending

    def start_write(self, statement: str, values: dict[str, SqlParameterValue], seconds: float) -> PendingSqlWrite:
        """Start an SQL write; the returned object completes within `seconds`."""
        fields = encode_sql_write(statement, values, seconds)
        self.counters.add(POLICY_SQL_QUERIES, 1)
        pending = PendingSqlWrite(self)
        self.storage_request_sender(int(QueryKind.POLICY_SQL_WRITE), fields, pending, seconds)
        return pending


def to_sql_result(result: Any) -> SqlResult:
    """Convert a query result from the storage process, or `TIMED_OUT`, to an `SqlResult`."""
    if result is TIMED_OUT:
        return SqlResult(failure=FAILURE_TEXT_BY_QUERY_STATUS[QueryStatus.TIMED_OUT])
    if result.status != _QUERY_STATUS_OK or not result.rows:
        return SqlResult(failure=FAILURE_TEXT_BY_QUERY_STATUS[result.status])
    columns = [(name or b"").decode() for name in result.rows[0]]
    rows = [{columns[index]: row[index] for index in range(len(columns))} for row in result.rows[1:]]
    return SqlResult(rows, "")


def encode_sql_write(statement: str, values: dict[str, SqlParameterValue], timeout_s: float) -> FieldValues:
    """Validate and encode an INSERT, UPDATE, DELETE or REPLACE statement and its values."""
    return encode_sql_query(statement, values, timeout_s, False)


def encode_sql_query(
    statement: str, values: dict[str, SqlParameterValue], timeout_s: float, is_read_only: bool = True
) -> FieldValues:
    """Validate a policy's SQL statement and encode it for the storage process, which runs it.

    `values` fills the placeholders, and `timeout_s` is the timeout. The statement must be a read if
    `is_read_only` is True, and otherwise a write. Raise ValueError if any of these is invalid.
    """
    if not 0 < timeout_s <= SQL_TIMEOUT_SECONDS:
        raise ValueError(f"the query timeout must be positive and at most {SQL_TIMEOUT_SECONDS} seconds")
    if len(statement) > MAX_SQL_STATEMENT_BYTES or len(values) > MAX_SQL_PARAMS:
        raise ValueError(f"a query is limited to {MAX_SQL_STATEMENT_BYTES} characters and {MAX_SQL_PARAMS} values")
    placeholders = _validate_statement(statement, is_read_only)
    if values.keys() != placeholders:
        mismatched = ", ".join(sorted(placeholders ^ set(values)))
        raise ValueError(f"the query's placeholders and the given values do not match: {mismatched}")
    fields: FieldValues = [b"%d" % round(timeout_s * 1_000), statement.encode()]
    for name, value in values.items():
        fields.append(name.encode())
        fields.append(_encode_value(value))
    return fields


@lru_cache(maxsize=256)
def _validate_statement(statement: str, is_query: bool) -> frozenset[str]:
    """Return the names of a statement's placeholders; raise ValueError if it is not allowed."""
    if is_query and not _READ_VERBS.match(statement):
        raise ValueError("a query must begin with SELECT or WITH")
    if not is_query and not _WRITE_VERBS.match(statement):
        raise ValueError("a write statement must begin with INSERT, UPDATE, DELETE or REPLACE")
    forbidden = (_FORBIDDEN_IN_QUERY_PATTERN if is_query else _FORBIDDEN_IN_WRITE_PATTERN).search(statement)
    if forbidden:
        raise ValueError(f"a query must not contain {forbidden[0]}: write :name and pass name=value")
    return frozenset(PLACEHOLDER_PATTERN.findall(statement))


def _encode_value(value: SqlParameterValue) -> bytes | None:
    """Encode a query parameter with a one-letter type prefix; None stays None."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (str, bytes, int, float)):
        raise TypeError(f"a query value must be str, bytes, a number or None, not {value!r}")
    if isinstance(value, bytes):
        text, kind = value, b"s"
    elif isinstance(value, str):  # includes subclasses, ignoring their `__str__`
        text, kind = value.encode("utf-8", "replace"), b"s"
    elif isinstance(value, int):
        text, kind = b"%d" % value, b"i"
    else:
        text, kind = b"%r" % float(value), b"f"
    if len(text) > MAX_SQL_PARAM_BYTES:
        raise ValueError(f"a query value must not exceed {MAX_SQL_PARAM_BYTES} bytes")
    return kind + text


def decode_sql_query(fields: FieldValues) -> tuple[float, str, dict[str, SqlParameterValue]]:
    """Decode a query into (timeout in seconds, statement, values), or raise ValueError."""
    if len(fields) < 2 or len(fields) % 2 or fields[0] is None or fields[1] is None:
        raise ValueError("truncated query")
    values = {}
    for index in range(2, len(fields), 2):
        values[(fields[index] or b"").decode()] = _decode_value(fields[index + 1])
    return int(fields[0]) / 1_000, fields[1].decode(), values


def _decode_value(encoded_value: bytes | None) -> SqlParameterValue:
    """Decode a query parameter; invalid UTF-8 becomes replacement characters."""
    if encoded_value is None:
        return None
    text = encoded_value[1:].decode("utf-8", "replace")
    if encoded_value[:1] == b"i":
        return int(text)
    return float(text) if encoded_value[:1] == b"f" else text
