"""Reads and writes the provisioned records: tenants, users, aliases, domains, addresses, gateways and routes."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, TypeVar

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection

from workers.control.operations import access
from workers.control.operations.activation import ProvisioningChangeNotAppliedError
from workers.control.operations.context import NO_DATABASE_TEXT, OperationContext, translate_database_errors
from workers.control.operations.peers import ClusterProvisioner
from workers.control.operations.write_access import CUSTOMER_STORES, check_write, find_owner, hide_other_tenants
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.problems import ApiProblem, make_invalid_value_error, problem_from_validation_error
from workers.provisioning.resources import API_RESOURCES_BY_NAME, ApiResource
from workers.provisioning.store import (
    ApiWriteOperation,
    ChangedRecords,
    ProvisioningRecordStore,
    RecordJson,
    RecordPage,
)
from workers.storage.circuit_breaker import DatabaseLocked, DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.write_targets import ServerState, choose_write_targets, read_server_state

_WRITE_LOCK_WAIT_S: Final = 30.0  # half the time after which a request's process is killed

ResultT = TypeVar("ResultT")
Transaction = Callable[[ChangedRecords, Connection], ResultT]


class WriteResult(NamedTuple):
    """The outcome of a write. `record` is the stored one, if the write has put exactly one."""

    created_count: int
    deleted_count: int
    record: RecordJson | None


def list_records(
    context: OperationContext, resource: ApiResource, after: str, limit: int, **filters: str
) -> RecordPage:
    """Return a page of the records that the operator may see."""
    tenant = context.operator.tenant
    if tenant and filters.setdefault("tenant", tenant).lower().removesuffix(".") != tenant:
        return RecordPage([], None)
    return _read(context, resource, lambda store: store.list_records(after, limit, **filters))


def find_record(context: OperationContext, resource: ApiResource, record_id: str) -> RecordJson | None:
    """Return a record, or None if it does not exist or is another tenant's."""
    record = _read(context, resource, lambda store: store.find(record_id))
    return record if record and access.may_see(context.operator, find_owner(record)) else None


def read_record(context: OperationContext, kind: str, name: str) -> RecordJson:
    """Return a record of a resource such as "users", or raise a 404."""
    resource = API_RESOURCES_BY_NAME[kind]
    try:
        record_id = parse_id(context, resource, name)
    except ApiProblem:
        raise access.make_not_found_error(name) from None
    if (record := find_record(context, resource, record_id)) is None:
        raise access.make_not_found_error(name)
    return record


def _read(
    context: OperationContext, resource: ApiResource, query: Callable[[ProvisioningRecordStore[Any]], ResultT]
) -> ResultT:
    store_class = resource.store_class
    if store_class not in CUSTOMER_STORES:
        access.require_all_tenants(context.operator)
    return context.read(lambda each: query(store_class(each, context.config, ChangedRecords())), store_class.table_name)


def parse_id(context: OperationContext, resource: ApiResource, name: str) -> str:
    """Return a record's id as it is stored, or raise a 422."""
    try:
        record_id: str = TypeAdapter(resource.id_type).validate_python(
            resource.store_class.normalize_record_id(name, context.config)
        )
    except ValidationError:
        raise make_invalid_value_error(
            ("id",), f"must be written as in {resource.path_parameters[0].example}"
        ) from None
    except ValueError as error:
        raise make_invalid_value_error(("id",), str(error)) from None
    return record_id


def put_record(
    context: OperationContext, kind: str, name: str, fields: Mapping[str, Any], is_create_only: bool = False
) -> RecordJson:
    """Validate and store one record of a resource such as "users", and return it."""
    resource = API_RESOURCES_BY_NAME[kind]
    try:
        entry = ApiWriteOperation(parse_id(context, resource, name), resource.body_model.model_validate(fields))
    except ValidationError as error:
        raise problem_from_validation_error(error) from None
    result = store_write(context, WriteRequest(resource.store_class, [entry], is_create_only=is_create_only))
    assert result.record is not None
    return result.record


def delete_record(context: OperationContext, kind: str, name: str, erases: bool = False) -> None:
    """Delete a record, or raise a 404. With `erases`, a user's history goes too, even if the user is already gone."""
    resource = API_RESOURCES_BY_NAME[kind]
    record_id = parse_id(context, resource, name)
    ids = [(record_id, (resource.path_parameters[0].name,))]
    if (
        not store_write(context, WriteRequest(resource.store_class, (), ids, erases=erases)).deleted_count
        and not erases
    ):
        raise access.make_not_found_error(f"{kind}/{record_id}")


def require_write_access(context: OperationContext, store_class: type[ProvisioningRecordStore[Any]]) -> None:
    """Raise a 403 unless the operator may write some records of a kind."""
    is_customer_data = store_class in CUSTOMER_STORES
    (access.require_customer_changes if is_customer_data else access.require_server_changes)(context.operator)


def store_write(context: OperationContext, write: WriteRequest) -> WriteResult:
    """Store a write in every database, and wait until all nodes use it."""
    require_write_access(context, write.store_class)

    def store(changes: ChangedRecords, connection: Connection) -> WriteResult:
        changes.record_ids |= {entry.id for entry in write.records_to_put} | dict(write.ids_to_delete).keys()
        changes.has_all_ids = True
        created, deleted = write_in_transaction(context, write, changes, connection)
        stored = write.store_class(connection, context.config, changes)
        is_single = len(write.records_to_put) == 1
        return WriteResult(created, deleted, stored.get(write.records_to_put[0].id) if is_single else None)

    def on_commit() -> None:
        write.is_create_only = False  # the next database may be a replica of this one

    results = commit(context, write.store_class.table_name, store, on_commit)
    return results[0]._replace(deleted_count=max(each.deleted_count for each in results))


def write_in_transaction(
    context: OperationContext, write: WriteRequest, changes: ChangedRecords, connection: Connection
) -> tuple[int, int]:
    """Check a write against the operator's tenant, and store it. Return the numbers of created and deleted records."""
    if write.check_settings is None and any(getattr(each.body, "settings", None) for each in write.records_to_put):
        schema = context.resources.settings_schema
        write.check_settings = None if schema is None else schema.check_changes
    if context.operator.tenant:
        check_write(context, connection, write)
    try:
        return write_records(connection, context.config, write, changes)
    except ApiProblem as problem:
        raise hide_other_tenants(context, problem) from None


def commit(
    context: OperationContext,
    table: str,
    transaction: Transaction[ResultT],
    on_commit: Callable[[], None] = lambda: None,
    is_import: bool = False,
) -> list[ResultT]:
    """Run a transaction on each database, and put what is committed into effect, even if a later database fails."""
    changes, results = ChangedRecords(author=context.operator), list[ResultT]()
    databases, deadline = _list_writable_databases(context), time.monotonic() + _WRITE_LOCK_WAIT_S
    # Requests read before they write, so those of one node must not interleave.
    fcntl.lockf(context.write_lock_fd, fcntl.LOCK_EX)
    try:
        for database in databases.values():
            with translate_database_errors(table):
                results.append(_run_when_unlocked(database, partial(transaction, changes), deadline))
            on_commit()
    except DatabaseUnavailable as error:
        raise _make_unavailable_error([*databases][len(results)], error) from None
    except ApiProblem as problem:
        if not results:
            raise
        detail = f"Stored in database {min(databases)}, but database {[*databases][len(results)]} rejected it"
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, f"{detail}: {problem}") from None
    finally:
        fcntl.lockf(context.write_lock_fd, fcntl.LOCK_UN)
        if results:
            _put_into_effect(context, changes, is_import)
    return results


def preview(context: OperationContext, table: str, transaction: Transaction[ResultT]) -> ResultT:
    """Run a transaction on the first database, and roll it back."""

    def run(connection: Connection) -> ResultT:
        result = transaction(ChangedRecords(author=context.operator), connection)
        connection.rollback()
        return result

    number, database = next(iter(_list_writable_databases(context).items()))
    try:
        with translate_database_errors(table):
            return _run_when_unlocked(database, run, time.monotonic() + _WRITE_LOCK_WAIT_S)
    except DatabaseUnavailable as error:
        raise _make_unavailable_error(number, error) from None


def _run_when_unlocked(database: Database, operation: Callable[[Connection], ResultT], deadline: float) -> ResultT:
    """Run a transaction, and repeat it until `deadline` while another program holds SQLite's write lock."""
    while True:
        try:
            return database.run_in_transaction(operation)
        except DatabaseLocked:  # each attempt has waited for the lock
            if time.monotonic() > deadline:
                raise


def _list_writable_databases(context: OperationContext) -> dict[int, Database]:
    """Return the databases to which a change must be written, by number."""
    if not context.has_database:
        raise ApiProblem(HTTPStatus.CONFLICT, NO_DATABASE_TEXT)
    storage, writers = context.config.storage, context.resources.writers
    if len(writers) == 1:
        if not writers[0].is_writable():
            raise _make_unavailable_error(0)
        return {0: writers[0]}
    urls = storage.sql_urls
    targets = choose_write_targets(dict(zip(urls, map(_read_state, writers), strict=True)), storage.policy)
    if targets.missing:  # fail before the databases start to differ
        detail = f"Database {urls.index(targets.missing[0])} is unavailable. Nothing was changed."
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail)
    if not targets.writable:
        raise _make_unavailable_error(0)
    return {number: writers[number] for number in map(urls.index, targets.writable)}


def _read_state(database: Database) -> ServerState | None:
    """Return the role of a database's server, or None if it is down."""
    database.drop_connection()  # only a new one shows that the database still exists, and where a load balancer leads
    try:
        return database.run_in_transaction(read_server_state, read_only=True)
    except DatabaseUnavailable:
        return None
    except SqlStatementRejected:  # an SQL proxy may not pass the queries on
        return ServerState()


def _make_unavailable_error(number: int, error: DatabaseUnavailable | None = None) -> ApiProblem:
    state = "locked by another program" if isinstance(error, DatabaseLocked) else "unavailable or read-only"
    return ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, f"Database {number} is {state}. Repeat the request.")


def _put_into_effect(context: OperationContext, changes: ChangedRecords, is_import: bool) -> None:
    provisioner = ClusterProvisioner(context.process, context.commands, context.resources)
    try:
        apply = provisioner.apply_import if is_import else provisioner.apply_everywhere
        context.pending += apply(changes, context.operator)
    except ProvisioningChangeNotAppliedError as error:
        detail = f"The change is stored but not yet in effect. Repeat the request. ({error})"
        raise ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, detail) from None
