"""The paths of the REST API. `find_route` runs in the control process, and `ApiExecutor.execute` in a fork."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, NamedTuple

import orjson

from workers.control.api.operation_routes import find_operations
from workers.control.api.recording import RECORDING_METHODS, find_call_id, handle_recording_request
from workers.control.api.records import handle_record_request
from workers.control.api.requests import resolve_api_path
from workers.control.api.responses import json_response, problem_response
from workers.control.commands import CommandRegistry
from workers.control.operations import access
from workers.control.operations.context import OperationContext, reporting_bugs
from workers.control.operations.kept_resources import KeptResources
from workers.control.operators import MAX_AUDITED_CHARACTERS
from workers.control.process_pool import PoolLimits
from workers.control.web.exchange import MAX_BODY_BYTES, MAX_UPLOAD_BYTES, READ_METHODS, WebRequest, WebResponse
from workers.provisioning.problems import ApiProblem
from workers.runtime.child import ChildProcessContext

# A slow request occupies only the processes of its own pool.
POOLS: Final = {
    "records": PoolLimits(),
    "calls": PoolLimits(),  # these wait for media relays and recorders
    "bulk": PoolLimits(timeout_s=600.0),  # queries of CDRs, imports and downloads
}


class Route(NamedTuple):
    """What a path accepts, and how its requests are executed."""

    methods: tuple[str, ...]
    handle: Callable[[OperationContext, WebRequest], WebResponse]  # may raise `ApiProblem`
    pool: str = "records"  # one of `POOLS`
    max_body_bytes: int = MAX_BODY_BYTES  # `MAX_UPLOAD_BYTES` for a file


def find_route(path: str) -> Route | None:
    """Return the route of a percent-encoded path; None if the API has no such path."""
    if operations := find_operations(path):
        max_bytes = MAX_UPLOAD_BYTES if any(each.takes_file for each in operations.values()) else MAX_BODY_BYTES
        return Route((*operations,), _call_operation, next(iter(operations.values())).pool, max_bytes)
    if find_call_id(path):
        return Route(RECORDING_METHODS, _control_recording, "calls")
    target = resolve_api_path(path)
    return None if target is None else Route(target.allowed_http_methods, _provision)


@dataclass(frozen=True)
class ApiExecutor:
    """Executes the requests whose token, path and method have been checked. It runs in a fork, so it may block."""

    process: ChildProcessContext
    commands: CommandRegistry
    resources: KeptResources
    write_lock_fd: int

    def execute(self, request: WebRequest) -> WebResponse:
        """Return the response to a request. A failure becomes an error response."""
        route = find_route(request.path)
        assert route is not None
        context = OperationContext(self.process, self.commands, self.resources, self.write_lock_fd, request.operator)
        try:
            with reporting_bugs(context):
                response = route.handle(context, request)
        except ApiProblem as problem:
            response = problem_response(problem)
        # A command of call recording writes its own audit line, if it gets to run.
        if request.method not in READ_METHODS and (
            route.handle is not _control_recording or response.status == HTTPStatus.FORBIDDEN
        ):
            self._audit(request, response.status)
        return response

    def _audit(self, request: WebRequest, status: HTTPStatus) -> None:
        """Log a write, without its body, which may have passwords. Any other status means that a batch was rejected."""
        may_be_stored = request.method == "PATCH" and status in (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE)
        for fields in (_list_batch_ids(request.body) if may_be_stored else []) or [{}]:
            request.operator.audit(self.process.log, f"{request.method} {request.path}", status.value, fields)


def _call_operation(context: OperationContext, request: WebRequest) -> WebResponse:
    return find_operations(request.path)[request.method].call(context, request)


def _control_recording(context: OperationContext, request: WebRequest) -> WebResponse:
    (access.require_all_tenants if request.method in READ_METHODS else access.require_server_changes)(context.operator)
    arguments = request.operator, request.method, find_call_id(request.path), request.body
    return json_response(*handle_recording_request(context.commands, *arguments))


def _provision(context: OperationContext, request: WebRequest) -> WebResponse:
    target = resolve_api_path(request.path)
    assert target is not None
    return json_response(*handle_record_request(context, target, request), context.pending)


def _list_batch_ids(body: bytes) -> list[dict[str, str]]:
    """Return the record IDs of a valid PATCH as log fields, in portions that fit into a line."""
    batch = orjson.loads(body or b"{}")
    ids_by_operation = {"put": [record["id"] for record in batch.get("put", ())], "delete": batch.get("delete", ())}
    return [
        {operation: portion}
        for operation, ids in ids_by_operation.items()
        for portion in textwrap.wrap(" ".join(map(str, ids)), MAX_AUDITED_CHARACTERS, break_on_hyphens=False)
    ]
