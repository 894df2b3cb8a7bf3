"""Executes one provisioning API request on the databases. This code runs in a forked child process, so it may block."""

from __future__ import annotations

import fcntl
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy import Connection

from workers.control.api.activation import ProvisioningChangeNotAppliedError
from workers.control.api.kept_resources import KeptResources
from workers.control.api.peers import ClusterProvisioner
from workers.control.api.requests import (
    ResolvedApiPath,
    parse_batch,
    parse_list_query,
    parse_put,
    parse_record_id,
)
from workers.control.commands import CommandRegistry
from workers.control.operators import Operator
from workers.control.web.exchange import WebRequest
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.problems import ApiProblem, make_http_409_error, make_invalid_value_error
from workers.provisioning.store import ChangedRecords, ProvisioningRecordStore, RecordJson
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlSchemaMismatch, SqlStatementRejected, StatementTimeout

# Captures a database's error message up to where it quotes the row, which may hold credentials.
# MySQL's messages start like this: (1062, "Duplicate entry
_ERROR_PREFIX_PATTERN: Final = re.compile(r"""(?s)^(?:\(\d+, ['"])?(.*?)(?:DETAIL:|['"]|$).*""")

ResultT = TypeVar("ResultT")
StatusAndBody = tuple[HTTPStatus, RecordJson | None]


class DatabaseWriteResult(NamedTuple):
    """The outcome of a write request on one database.

    It counts the records created and deleted. After a PUT, `record` is the record as stored.
    """

    created_count: int
    deleted_count: int
    record: RecordJson | None


class RequestHandler:
    """Executes one provisioning API request whose token, path and method have already been checked."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        commands: CommandRegistry,
        lock_fd: int,
        target: ResolvedApiPath,
        resources: KeptResources,
        operator: Operator,
    ) -> None:
        self._operator = operator
        self._resources = resources
        self._process_context, self._config = process_context, process_context.config
        self._provisioner = ClusterProvisioner(process_context, commands, resources)
        self.pending: list[str] = []  # why a write is not known to be in effect on some peers
        self._write_lock_fd = lock_fd
        self._parsed_request_path, self._api_resource_type = target, target.resource

    def handle(self, request: WebRequest) -> StatusAndBody:
        """Execute a provisioning API request and return the HTTP status and body. Raise `ApiProblem` on failure."""
        headers, body = request.headers, request.body
        if "if-match" in headers:  # ignoring it would overwrite what the client wants to protect
            raise make_invalid_value_error(("If-Match",), "is not supported, because records have no entity tags")
        if request.method == "PATCH":
            return self._handle_patch(parse_batch(self._api_resource_type, body, headers, self._config))
        if not self._parsed_request_path.path_segments:
            after, limit, filters = parse_list_query(self._api_resource_type.filters, request.query)
            return HTTPStatus.OK, self._query_first_reachable_database(
                lambda store: store.list_records(after, limit, **filters)
            )._asdict()
        record_id = parse_record_id(self._parsed_request_path, self._config)
        if request.method == "PUT":
            write = parse_put(self._api_resource_type, record_id, body, headers)
            result = self._store_and_apply_changes(write, record_id)[0]
            return HTTPStatus.CREATED if result.created_count else HTTPStatus.OK, result.record
        if request.method == "DELETE":
            resource = self._api_resource_type
            write = WriteRequest(resource.store_class, (), [(record_id, (resource.path_parameters[0].name,))])
            if any(result.deleted_count for result in self._store_and_apply_changes(write, record_id)):
                return HTTPStatus.NO_CONTENT, None
        elif record := self._query_first_reachable_database(lambda store: store.find(record_id)):
            return HTTPStatus.OK, record
        raise ApiProblem(HTTPStatus.NOT_FOUND, f"{self._api_resource_type.name}/{record_id} does not exist.")

    def _handle_patch(self, write: WriteRequest) -> StatusAndBody:
        created, deleted, _ = self._store_and_apply_changes(write)[0]
        counts = {"created": created, "updated": len(write.records_to_put) - created, "deleted": deleted}
        return HTTPStatus.OK, counts

    def _query_first_reachable_database(self, query: Callable[[ProvisioningRecordStore[Any]], ResultT]) -> ResultT:
        """Run a query on the first database that is reachable."""
        for database in self._resources.readers:
            try:
                with self._translate_database_errors():
                    return database.run_in_transaction(
                        lambda item: query(self._api_resource_type.store_class(item, self._config, ChangedRecords()))
                    )
            except DatabaseUnavailable:
                continue
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, "No database is reachable.")

    def _store_and_apply_changes(self, write: WriteRequest, record_id: str = "") -> list[DatabaseWriteResult]:
        """Write a provisioning request to every database, and wait until all nodes use the new data.

        Return one result per database that was written. `record_id` is the id from the request's
        URL, if it has one.
        """
        if any(getattr(entry.body, "settings", None) for entry in write.records_to_put):
            write.check_settings = self._resources.check_settings
        changes, results = ChangedRecords(author=self._operator), list[DatabaseWriteResult]()
        changes.record_ids = {entry.id for entry in write.records_to_put} | dict(write.ids_to_delete).keys()
        # A standby gets the changes from its primary.
        numbers = [number for number, item in enumerate(self._resources.writers) if not item.is_standby()]
        try:
            databases = [self._resources.writers[number] for number in numbers]
            self._store_in_all_databases(databases, write, record_id, changes, results)
        except DatabaseUnavailable:
            failed = numbers[len(results)] if numbers else 0
            detail = f"Database {failed} is unavailable or read-only. Repeat the request."
            raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail) from None
        except ApiProblem as problem:
            if not results:
                raise
            failed = numbers[len(results)]
            detail = f"Stored in database {numbers[0]}, but database {failed} rejected it"
            raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, f"{detail}: {problem}") from None
        finally:
            if results:
                self._process_context.log.info(
                    "provisioned",
                    resource=self._api_resource_type.name,
                    id=record_id,
                    written=len(write.records_to_put),
                    deleted=results[0].deleted_count,
                )
                self._apply_changes_to_running_server(changes)
        return results

    def _store_in_all_databases(
        self,
        databases: list[Database],
        write: WriteRequest,
        record_id: str,
        changes: ChangedRecords,
        results: list[DatabaseWriteResult],
    ) -> None:
        """Execute a provisioning write on each of `databases`, in one transaction each.

        `changes` collects the changed records, and `results` gets one entry per committed
        transaction. They are output arguments so that the caller still has them if a later database
        fails.
        """
        if not databases:
            raise DatabaseUnavailable
        for number, database in enumerate(self._resources.writers[1:], 1):
            if database.probe():  # fail before the databases start to differ
                detail = f"Database {number} is unavailable. Nothing was changed."
                raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail)
        # Requests read before they write, so those of one node must not interleave.
        fcntl.lockf(self._write_lock_fd, fcntl.LOCK_EX)
        try:
            for database in databases:
                with self._translate_database_errors():
                    transaction = partial(self._store_in_database, write, record_id, changes)
                    results.append(database.run_in_transaction(transaction))
                write.is_create_only = False  # the next database may be a replica of this one
        finally:
            fcntl.lockf(self._write_lock_fd, fcntl.LOCK_UN)

    def _store_in_database(
        self, write: WriteRequest, record_id: str, changes: ChangedRecords, connection: Connection
    ) -> DatabaseWriteResult:
        created, deleted = write_records(connection, self._config, write, changes)
        is_put = write.records_to_put and record_id
        record = (
            write.store_class(connection, self._config, changes).get(write.records_to_put[0].id) if is_put else None
        )
        return DatabaseWriteResult(created, deleted, record)

    def _apply_changes_to_running_server(self, changes: ChangedRecords) -> None:
        try:
            self.pending = self._provisioner.apply_everywhere(changes, self._operator)
        except ProvisioningChangeNotAppliedError as error:
            detail = f"The change is stored but not yet in effect. Repeat the request. ({error})"
            raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail) from None

    @contextmanager
    def _translate_database_errors(self) -> Iterator[None]:
        """Convert database errors in the `with` block to `ApiProblem` exceptions, which become HTTP error responses.

        A statement timeout is raised as DatabaseUnavailable instead.
        """
        table = self._api_resource_type.store_class.table_name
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
