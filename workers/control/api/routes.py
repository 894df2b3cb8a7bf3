"""The paths of the REST API. `find_route` runs in the control process, and `ApiExecutor.execute` in a fork."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from traceback import format_tb
from typing import Final, NamedTuple

import orjson

from workers.control.api.cdrs import CDR_TOTALS_PATH, CDRS_PATH, handle_cdr_request
from workers.control.api.handler import RequestHandler
from workers.control.api.kept_resources import KeptResources
from workers.control.api.recording import RECORDING_METHODS, find_call_id, handle_recording_request
from workers.control.api.requests import resolve_api_path
from workers.control.api.responses import json_response, problem_response
from workers.control.commands import CommandRegistry
from workers.control.operators import MAX_AUDITED_CHARACTERS
from workers.control.process_pool import PoolLimits
from workers.control.web.exchange import API_PATH, MAX_BODY_BYTES, READ_METHODS, WebRequest, WebResponse
from workers.provisioning.problems import ApiProblem
from workers.runtime.child import ChildProcessContext

# A slow request occupies only the processes of its own pool.
POOLS: Final = {
    "records": PoolLimits(),
    "calls": PoolLimits(),  # these wait for media relays and recorders
    "bulk": PoolLimits(timeout_s=600.0),  # queries of CDRs, imports and downloads
}
_CUSTOMER_RESOURCES: Final = ("users", "tenants", "aliases")


class Route(NamedTuple):
    """What a path accepts, and how its requests are executed."""

    methods: tuple[str, ...]
    handle: Callable[[ApiExecutor, WebRequest], WebResponse]  # may raise `ApiProblem`
    pool: str = "records"  # one of `POOLS`
    max_body_bytes: int = MAX_BODY_BYTES  # `MAX_UPLOAD_BYTES` for a file


def find_route(path: str) -> Route | None:
    """Return the route of a percent-encoded path; None if the API has no such path."""
    if path in (CDRS_PATH, CDR_TOTALS_PATH):
        return Route(("GET",), _query_cdrs, "bulk")
    if find_call_id(path):
        return Route(RECORDING_METHODS, _control_recording, "calls")
    target = resolve_api_path(path)
    return None if target is None else Route(target.allowed_http_methods, _provision)


@dataclass(frozen=True)
class ApiExecutor:
    """Executes the requests whose token, path and method have been checked. It runs in a fork, so it may block."""

    context: ChildProcessContext
    commands: CommandRegistry
    resources: KeptResources
    write_lock_fd: int

    def execute(self, request: WebRequest) -> WebResponse:
        """Return the response to a request. A failure becomes an error response."""
        route = find_route(request.path)
        assert route is not None
        try:
            self._check_access(request)
            return route.handle(self, request)
        except ApiProblem as problem:
            return problem_response(problem)
        except Exception as error:  # noqa: BLE001 - its message might contain a password
            trace = "".join(format_tb(error.__traceback__))[-2_500:]
            self.context.log.error("API request failed", error=type(error).__name__, trace=trace)
            return problem_response(ApiProblem(HTTPStatus.INTERNAL_SERVER_ERROR, "See the server's log."))

    def audit(self, request: WebRequest, status: HTTPStatus, ids: Sequence[dict[str, str]] = ()) -> None:
        """Log a write, with one line for each item of `ids`. Its body is not logged, because it may have passwords."""
        if request.method not in READ_METHODS:
            for fields in ids or [{}]:
                request.operator.audit(self.context.log, f"{request.method} {request.path}", status.value, fields)

    def _check_access(self, request: WebRequest) -> None:
        operator, resource = request.operator, request.path.removeprefix(f"{API_PATH}/").partition("/")[0]
        if operator.tenant:
            reason = "is limited to one tenant"
        elif request.method not in READ_METHODS and resource not in _CUSTOMER_RESOURCES:
            reason = "" if operator.may_change_server else "may change only users, tenants and aliases"
        else:
            reason = ""
        if reason:
            self.audit(request, HTTPStatus.FORBIDDEN)
            raise ApiProblem(HTTPStatus.FORBIDDEN, f"The account {operator.name} {reason}.")


def _query_cdrs(executor: ApiExecutor, request: WebRequest) -> WebResponse:
    return handle_cdr_request(executor.context.config, request.path, request.query)


def _control_recording(executor: ApiExecutor, request: WebRequest) -> WebResponse:
    """Run a command of call recording, which writes its own audit line."""
    arguments = request.operator, request.method, find_call_id(request.path), request.body
    return json_response(*handle_recording_request(executor.commands, *arguments))


def _provision(executor: ApiExecutor, request: WebRequest) -> WebResponse:
    """Read or write the records of a resource."""
    target = resolve_api_path(request.path)
    assert target is not None
    handler = RequestHandler(
        executor.context, executor.commands, executor.write_lock_fd, target, executor.resources, request.operator
    )
    status = HTTPStatus.INTERNAL_SERVER_ERROR
    try:
        status, document = handler.handle(request)
    except ApiProblem as problem:
        status, document = problem.status, problem.to_problem_json()
    finally:
        # Any other status means that the batch was rejected as a whole.
        may_be_stored = request.method == "PATCH" and status in (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE)
        executor.audit(request, status, _list_batch_ids(request.body) if may_be_stored else ())
    return json_response(status, document, handler.pending)


def _list_batch_ids(body: bytes) -> list[dict[str, str]]:
    """Return the record IDs of a valid PATCH as log fields, in portions that fit into a line."""
    batch = orjson.loads(body or b"{}")
    ids_by_operation = {"put": [record["id"] for record in batch.get("put", ())], "delete": batch.get("delete", ())}
    return [
        {operation: portion}
        for operation, ids in ids_by_operation.items()
        for portion in textwrap.wrap(" ".join(map(str, ids)), MAX_AUDITED_CHARACTERS, break_on_hyphens=False)
    ]
