"""The REST API's part in the control process: it checks a request's token, path and method, and reads its body."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import Final

import orjson
from sqlalchemy.engine import make_url

from workers.control.api.openapi import build_document
from workers.control.api.responses import json_response, problem_response
from workers.control.api.routes import POOLS, ApiExecutor, find_route
from workers.control.operations.kept_resources import KeptResources
from workers.control.operators import Operator
from workers.control.web.authentication import Authenticator
from workers.control.web.exchange import API_PATH, READ_METHODS, Rejection, WebRequest, WebResponse
from workers.control.web.incoming import IncomingRequest
from workers.control.web.request_runner import ControlServices, RequestRunner
from workers.provisioning.problems import ApiProblem
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.storage.database import make_engine

_OPENAPI_DOCUMENT_PATH: Final = f"{API_PATH}/openapi.json"


class ApiEndpoint:
    """Admits requests for the paths below `/api/v1`, and has `ApiExecutor` execute them in forks."""

    def __init__(self, services: ControlServices, authenticator: Authenticator) -> None:
        self._context = services.context
        self._authenticator = authenticator
        resources = KeptResources(services.context)
        executor = ApiExecutor(services.context, services.commands, resources, services.write_lock_fd)
        self._runner = RequestRunner(services, executor.execute, resources.close, POOLS)
        self._services = services
        self._document_lock = asyncio.Lock()
        self._document: tuple[object, WebResponse] | None = None  # with the configuration that it describes
        # Build the models and import the database drivers once, instead of in every fork.
        for resource in API_RESOURCES_BY_NAME.values():
            resource.patch_request_model.model_rebuild()
        for url in services.context.config.storage.sql_urls:
            make_engine(make_url(url)).dispose()

    async def respond(self, request: IncomingRequest) -> WebResponse:
        """Return the response to a request. An error is `application/problem+json`."""
        try:
            return await self._admit_and_run(request)
        except Rejection as rejection:
            problem = ApiProblem(rejection.status, str(rejection))
            if rejection.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and (route := find_route(request.path)):
                problem = ApiProblem(rejection.status, errors=[((), f"exceeds {route.max_body_bytes:,} bytes")])
            return problem_response(problem, rejection.headers)

    async def _admit_and_run(self, request: IncomingRequest) -> WebResponse:
        if not self._context.config.control.api_tokens:
            raise Rejection(HTTPStatus.NOT_FOUND, "The REST API is off, because no account has a token.")
        if "origin" in request.headers:
            raise Rejection(HTTPStatus.FORBIDDEN, "Requests from web pages are not accepted.")
        if request.path == _OPENAPI_DOCUMENT_PATH:
            _check_method(request, READ_METHODS)
            return await self._get_document()
        operator = Operator.from_account(await self._authenticator.check_token(request), request.source, "api")
        if (route := find_route(request.path)) is None:
            raise Rejection(HTTPStatus.NOT_FOUND, f"Unknown path. {_OPENAPI_DOCUMENT_PATH} lists all paths.")
        _check_method(request, route.methods)
        if request.method not in READ_METHODS and not operator.may_change_customers:
            operator.audit(self._context.log, f"{request.method} {request.path}", HTTPStatus.FORBIDDEN.value)
            raise Rejection(HTTPStatus.FORBIDDEN, f"The account {operator.name} is read-only.")

        async def receive() -> WebRequest:
            return request.to_web_request(operator, await request.read_body(route.max_body_bytes))

        return await self._runner.run(route.pool, request.estimate_body_bytes(route.max_body_bytes), receive)

    async def _get_document(self) -> WebResponse:
        """Return the OpenAPI document. Anybody may ask for it, so it is built once per configuration."""
        context = self._services.context

        def build() -> bytes:  # in a fork, because it runs the policy
            return orjson.dumps(build_document(API_RESOURCES_BY_NAME.values(), KeptResources(context).setting_fields))

        async with self._document_lock:
            if self._document is None or self._document[0] is not context.config:
                config = context.config
                try:
                    document = (await self._services.forks.run_in_child_process(build))[:]
                except OSError:
                    raise Rejection(HTTPStatus.SERVICE_UNAVAILABLE, "See the server's log.") from None
                self._document = config, json_response(HTTPStatus.OK, orjson.Fragment(document))
            return self._document[1]


def _check_method(request: IncomingRequest, methods: tuple[str, ...]) -> None:
    if request.method not in methods:
        raise Rejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow=", ".join(methods))
