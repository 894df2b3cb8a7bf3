"""The `[control] http` endpoint with the provisioning API added to it.

The control process only authenticates a request and checks its path. Everything that takes time
runs in a fork, so that `/health`, `/metrics` and commands never wait for the API.
"""

from __future__ import annotations

import asyncio
import re
import textwrap
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

import h11
import orjson
from sqlalchemy.engine import make_url

from workers.control.api.cdrs import CDR_TOTALS_PATH, CDRS_PATH, handle_cdr_request
from workers.control.api.handler import RequestHandler
from workers.control.api.kept_resources import KeptResources
from workers.control.api.openapi import JSON_CONTENT_TYPE, PENDING_HEADER, PROBLEM_CONTENT_TYPE, build_document
from workers.control.api.recording import RECORDING_METHODS, find_call_id, handle_recording_request
from workers.control.api.requests import BASE_PATH, ResolvedApiPath, resolve_api_path
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.connections import BufferedSocketStream
from workers.control.http_commands import HttpCommandEndpoint, RpcHandler
from workers.control.http_endpoint import (
    MAX_BODY_BYTES,
    READ_ONLY_HTTP_METHODS,
    HttpRejection,
    HttpResponse,
    HttpWrongPassword,
    request_path,
)
from workers.control.operators import MAX_AUDITED_CHARACTERS, Operator, find_account_by_token
from workers.control.process_pool import PoolResult, ProcessPool
from workers.provisioning.problems import ApiProblem
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.runtime.child import ChildProcessContext
from workers.settings.value_types import Endpoint
from workers.storage.database import make_engine
from workers.system.descriptors import create_memory_file

_OPENAPI_DOCUMENT_PATH: Final = f"{BASE_PATH}/openapi.json"
_BEARER_CHALLENGE: Final = 'Bearer realm="sipherd"'
# half of the endpoint's connections; the rest is left for `/mi`
_MAX_CONCURRENT_REQUESTS: Final = 32


class ApiEndpoint(HttpCommandEndpoint):
    """The HTTP endpoint that serves the provisioning API at `/api/v1` in addition to the management commands."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        address: Endpoint,
        run: RpcHandler,
        commands: CommandRegistry,
        forks: ForkedProcessRunner,
    ) -> None:
        super().__init__(process_context, address, run, commands, forks)
        self._recording_runner = forks.with_own_slots()
        self._cdr_runner = forks.with_own_slots()
        self._resources = KeptResources(process_context)
        self._pool = ProcessPool(forks.with_own_slots(), self._execute, self._resources.close)
        self._requests_in_progress: set[asyncio.Task[HttpResponse]] = set()
        self._write_lock_fd = create_memory_file("api-write-lock")
        # Build the models and import the database drivers once, instead of in every fork.
        self._openapi_document = orjson.dumps(build_document(API_RESOURCES_BY_NAME.values()))
        for url in process_context.config.storage.sql_urls:
            make_engine(make_url(url)).dispose()

    def reject_if_not_allowed(self, request: h11.Request) -> None:
        """Reject an API request that comes from a browser, lacks the bearer token or has an unknown path."""
        if not _is_api_request(request):
            super().reject_if_not_allowed(request)
            return
        headers, path = dict(request.headers), request_path(request).decode()
        if b"origin" in headers:
            raise HttpRejection(HTTPStatus.FORBIDDEN, "Requests from web pages are not accepted.")
        if path == _OPENAPI_DOCUMENT_PATH:
            methods = tuple(read_method.decode() for read_method in READ_ONLY_HTTP_METHODS)
        else:
            self._identify_by_token(request)
            if path in (CDRS_PATH, CDR_TOTALS_PATH):
                methods = ("GET",)
            elif find_call_id(path):
                methods = RECORDING_METHODS
            else:
                methods = _resolve_api_path_or_raise_404(request).allowed_http_methods
        if request.method.decode() not in methods:
            raise HttpRejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow=", ".join(methods))

    def _identify_by_token(self, request: h11.Request, source: str = "") -> Operator:
        scheme, _, token = dict(request.headers).get(b"authorization", b"").partition(b" ")
        if scheme.lower() != b"bearer":
            reason = "Send [control] api_token in the header Authorization: Bearer TOKEN."
            raise HttpRejection(HTTPStatus.UNAUTHORIZED, reason, WWW_Authenticate=_BEARER_CHALLENGE)
        account = find_account_by_token(self._process_context.config.control.all_accounts, token.strip())
        if account is None:
            raise HttpWrongPassword("", _BEARER_CHALLENGE)
        if account.tenant:
            raise HttpRejection(HTTPStatus.FORBIDDEN, f"The account {account.name} is limited to one tenant.")
        return Operator(account.name, source, "api", account.access)

    def rejection_response(self, request: h11.Request, rejection: HttpRejection) -> HttpResponse:
        """Return `application/problem+json` for a rejected API request."""
        plain_response = super().rejection_response(request, rejection)
        if not _is_api_request(request):
            return plain_response
        problem = ApiProblem(plain_response.status, str(rejection))
        if plain_response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            problem = ApiProblem(plain_response.status, errors=[((), f"exceeds {MAX_BODY_BYTES:,} bytes")])
        response = _json_response(plain_response.status, orjson.dumps(problem.to_problem_json()))
        headers = {**dict(response.headers), **dict(plain_response.headers)}
        return response._replace(headers=tuple(headers.items()))

    async def respond(self, request: h11.Request, body: bytes, stream: BufferedSocketStream) -> HttpResponse:
        """Return the response to a complete request that `reject_if_not_allowed` has accepted."""
        if not _is_api_request(request):
            return await super().respond(request, body, stream)
        if request_path(request).decode() == _OPENAPI_DOCUMENT_PATH:
            return _json_response(HTTPStatus.OK, self._openapi_document)
        operator = self._identify_by_token(request, stream.peer_ip)
        if request.method not in READ_ONLY_HTTP_METHODS and not operator.may_change_server:
            self._audit(request, operator, HTTPStatus.FORBIDDEN.value)
            raise HttpRejection(HTTPStatus.FORBIDDEN, f"The account {operator.name} is read-only.")
        if len(self._requests_in_progress) >= _MAX_CONCURRENT_REQUESTS:
            reason = f"More than {_MAX_CONCURRENT_REQUESTS} requests are in progress."
            raise HttpRejection(HTTPStatus.TOO_MANY_REQUESTS, reason, Retry_After="1")
        task = asyncio.create_task(self._respond_from_child_process(request, body, operator))
        self._requests_in_progress.add(task)
        task.add_done_callback(self._requests_in_progress.discard)
        # A closed connection must not kill the fork between the commit and the cache update.
        return await asyncio.shield(task)

    async def _respond_from_child_process(self, request: h11.Request, body: bytes, operator: Operator) -> HttpResponse:
        path = request_path(request).decode()
        try:
            if path in (CDRS_PATH, CDR_TOTALS_PATH):
                query = request.target.partition(b"?")[2].decode()
                execute = partial(handle_cdr_request, self._process_context.config, path, query)
                output = (await self._cdr_runner.run_in_child_process(execute))[:]
            elif call_id := find_call_id(path):
                execute = partial(self._execute_recording_request, request, call_id, body, operator)
                output = (await self._recording_runner.run_in_child_process(execute))[:]
            else:
                arguments = request.method, request.target, [*request.headers], body, operator
                output = await self._pool.run(self._process_context.config, *arguments)
        except (OSError, TimeoutError) as error:
            self._log.error("API request failed", error=repr(error))
            self._audit(request, operator, "unknown")
            problem = ApiProblem(HTTPStatus.SERVICE_UNAVAILABLE, "The outcome is unknown. Repeat it.")
            return _json_response(problem.status, orjson.dumps(problem.to_problem_json()))
        pending, _, document = output[3:].partition(b"\n")
        response = _json_response(HTTPStatus(int(output[:3])), document)
        return (
            response._replace(headers=(*response.headers, (PENDING_HEADER, pending.decode()))) if pending else response
        )

    def _execute_recording_request(self, request: h11.Request, call_id: str, body: bytes, operator: Operator) -> bytes:
        """Return the encoded response. The command writes the audit line."""
        result, document = handle_recording_request(self._commands, operator, request.method.decode(), call_id, body)
        return b"%d\n%b" % (result, orjson.dumps(document))

    def _audit(
        self, request: h11.Request, operator: Operator, result: object, ids: Sequence[dict[str, str]] = ()
    ) -> None:
        """Log a write, with one line for each item of `ids`. Its body is not logged, because it may have passwords."""
        if request.method not in READ_ONLY_HTTP_METHODS:
            for fields in ids or [{}]:
                operator.audit(self._log, f"{request.method.decode()} {request_path(request).decode()}", result, fields)

    def _execute(
        self, method: bytes, path: bytes, headers: list[tuple[bytes, bytes]], body: bytes, operator: Operator
    ) -> PoolResult:
        """Handle an API request in a forked process and return the encoded response.

        The result is the three-digit HTTP status code, the value of `PENDING_HEADER`, a newline and the JSON body.
        """
        request = h11.Request(method=method, target=path, headers=headers, http_version="1.0")
        target = _resolve_api_path_or_raise_404(request)
        handler = RequestHandler(
            self._process_context, self._commands, self._write_lock_fd, target, self._resources, operator
        )
        status, document = handler.handle(request, body)
        # Any other status means that the batch was rejected as a whole.
        may_be_stored = method == b"PATCH" and status in (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE)
        self._audit(request, operator, status.value, _list_batch_ids(body) if may_be_stored else ())
        pending = re.sub(r"[^ -~]", "?", "; ".join(handler.pending)).encode()
        output = b"%d%b\n%b" % (status, pending, b"" if document is None else orjson.dumps(document))
        return PoolResult(output, status < HTTPStatus.INTERNAL_SERVER_ERROR)


def _list_batch_ids(body: bytes) -> list[dict[str, str]]:
    """Return the record IDs of a valid PATCH as log fields, in portions that fit into a line."""
    batch = orjson.loads(body or b"{}")
    ids_by_operation = {"put": [record["id"] for record in batch.get("put", ())], "delete": batch.get("delete", ())}
    return [
        {operation: portion}
        for operation, ids in ids_by_operation.items()
        for portion in textwrap.wrap(" ".join(map(str, ids)), MAX_AUDITED_CHARACTERS, break_on_hyphens=False)
    ]


def _is_api_request(request: h11.Request) -> bool:
    return (request_path(request) + b"/").startswith(f"{BASE_PATH}/".encode())


def _resolve_api_path_or_raise_404(request: h11.Request) -> ResolvedApiPath:
    target = resolve_api_path(request_path(request).decode())
    if target is None:
        raise HttpRejection(HTTPStatus.NOT_FOUND, f"Unknown path. {_OPENAPI_DOCUMENT_PATH} lists all paths.")
    return target


def _json_response(status: HTTPStatus, body: bytes) -> HttpResponse:
    headers = [("Cache-Control", "no-store")]
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        headers.append(("Retry-After", "5"))
    content_type = PROBLEM_CONTENT_TYPE if status >= HTTPStatus.BAD_REQUEST else JSON_CONTENT_TYPE
    return HttpResponse(status, body, content_type, tuple(headers))
