"""The routes of the provisioned records: a collection and a record path for each resource."""

from __future__ import annotations

from http import HTTPStatus

from workers.control.api.requests import (
    ResolvedApiPath,
    parse_batch,
    parse_flag,
    parse_list_query,
    parse_put,
    parse_query,
    parse_record_id,
)
from workers.control.operations import access, records
from workers.control.operations.context import OperationContext
from workers.control.operations.users import remove_user
from workers.control.web.exchange import READ_METHODS, WebRequest
from workers.provisioning.problems import make_invalid_value_error
from workers.provisioning.store import RecordJson


def handle_record_request(
    context: OperationContext, target: ResolvedApiPath, request: WebRequest
) -> tuple[HTTPStatus, RecordJson | None]:
    """Return the status and the body of the response. Raise ApiProblem."""
    resource = target.resource
    if request.method not in READ_METHODS:
        records.require_write_access(context, resource.store_class)
    if "if-match" in request.headers:  # ignoring it would overwrite what the client wants to protect
        raise make_invalid_value_error(("If-Match",), "is not supported, because records have no entity tags")
    if request.method == "PATCH":
        write = parse_batch(resource, request.body, request.headers, context.config)
        created, deleted, _ = records.store_write(context, write)
        return HTTPStatus.OK, {"created": created, "updated": len(write.records_to_put) - created, "deleted": deleted}
    if not target.path_segments:
        after, limit, filters = parse_list_query(resource.filters, request.query)
        return HTTPStatus.OK, records.list_records(context, resource, after, limit, **filters)._asdict()
    record_id = parse_record_id(target, context.config)
    if request.method == "PUT":
        result = records.store_write(context, parse_put(resource, record_id, request.body, request.headers))
        return HTTPStatus.CREATED if result.created_count else HTTPStatus.OK, result.record
    if request.method == "DELETE":
        if resource.name == "users" and parse_flag(
            "erase", parse_query(("erase",), request.query).get("erase", "false")
        ):
            return HTTPStatus.OK, {"remains": remove_user(context, record_id, erases=True)}
        records.delete_record(context, resource.name, record_id)
        return HTTPStatus.NO_CONTENT, None
    if (record := records.find_record(context, resource, record_id)) is None:
        raise access.make_not_found_error(f"{resource.name}/{record_id}")
    return HTTPStatus.OK, record
