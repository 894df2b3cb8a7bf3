"""The REST routes that call one operation each. A function's signature gives its route's parameters and schemas."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from http import HTTPStatus
from typing import Any, Final, get_type_hints

from pydantic import BaseModel, ValidationError, create_model

from workers.control.api.requests import parse_flag, parse_query
from workers.control.api.responses import json_response
from workers.control.operations import (
    calls,
    carriers,
    cdrs,
    history,
    imports,
    overview,
    phones,
    search,
    spending,
    tenants,
    users,
)
from workers.control.operations.context import OperationContext
from workers.control.operations.results import Download
from workers.control.path_templates import match_path
from workers.control.web.exchange import API_PATH, WebRequest, WebResponse, make_download_response
from workers.provisioning.problems import problem_from_validation_error

_FILE_PARAMETER: Final = "file"  # it gets the request's body


@dataclass(frozen=True)
class Operation:
    """A method and a path. The function's parameters come from the path, or else from the query.

    One that is a pydantic model stands for its fields. A result of None becomes a 204.
    """

    method: str
    path: str
    function: Callable[..., Any]
    pool: str = "records"

    @property
    def template(self) -> str:
        """The whole path, with its placeholders."""
        return API_PATH + self.path

    @cached_property
    def types(self) -> dict[str, Any]:
        """The annotations of the function's parameters, and of its result under "return"."""
        return get_type_hints(self.function, include_extras=True)

    @property
    def takes_file(self) -> bool:
        """True if the body is a file."""
        return _FILE_PARAMETER in self.types

    @cached_property
    def _models(self) -> dict[str, type[BaseModel]]:
        return {
            name: kind
            for name, kind in self.types.items()
            if name != "return" and isinstance(kind, type) and issubclass(kind, BaseModel)
        }

    @cached_property
    def parameter_model(self) -> type[BaseModel]:
        """The model of all parameters in the path and the query."""
        _, *parameters = inspect.signature(self.function).parameters.values()
        fields: dict[str, Any] = {
            each.name: (self.types[each.name], ... if each.default is each.empty else each.default)
            for each in parameters
            if each.name != _FILE_PARAMETER and each.name not in self._models
        }
        return create_model("Parameters", __base__=(*self._models.values(),) or BaseModel, **fields)

    def call(self, context: OperationContext, request: WebRequest) -> WebResponse:
        """Validate a request whose path matches, call the function, and return its result. Raise ApiProblem."""
        from_path = match_path(self.template, request.path) or {}
        fields = {field.alias or name: field for name, field in self.parameter_model.model_fields.items()}
        query = parse_query([name for name in fields if name not in from_path], request.query)
        values = {x: parse_flag(x, text) if fields[x].annotation is bool else text for x, text in query.items()}
        try:
            parsed = self.parameter_model.model_validate(values | from_path)
        except ValidationError as error:
            raise problem_from_validation_error(error) from None
        arguments = {name: value for name, value in parsed if name in self.types}
        arguments |= dict.fromkeys(self._models, parsed) | ({_FILE_PARAMETER: request.body} if self.takes_file else {})
        result = self.function(context, **arguments)
        if isinstance(result, Download):
            return make_download_response(*result)
        if result is None:
            return json_response(HTTPStatus.NO_CONTENT, None, context.pending)
        return json_response(HTTPStatus.OK, result.model_dump(), context.pending)


OPERATIONS: Final = (
    Operation("GET", "/search", search.search),
    Operation("GET", "/overview", overview.get_overview),
    Operation("GET", "/customers", tenants.list_user_summaries),
    Operation("GET", "/users/{user}/state", users.get_user_state),
    Operation("GET", "/users/{user}/history", history.list_user_history),
    Operation("GET", "/tenants/{domain}/state", tenants.get_tenant_state),
    Operation("GET", "/tenants/{domain}/history", history.list_tenant_history),
    Operation("POST", "/tenants/{domain}/users/import", imports.import_users, "bulk"),
    Operation("POST", "/tenants/{domain}/aliases/import", imports.import_aliases, "bulk"),
    Operation("DELETE", "/tenants/{domain}/users/settings/{name}", tenants.reset_user_settings, "bulk"),
    Operation("DELETE", "/spending/{account}", spending.reset_spending),
    Operation("GET", "/history", history.search_history),
    Operation("GET", "/changes", history.list_changes),
    Operation("GET", "/phones", phones.list_phones),
    Operation("GET", "/calls", calls.list_calls),
    Operation("GET", "/calls/{id}", calls.get_call),
    Operation("DELETE", "/calls/{id}", calls.end_call),
    Operation("GET", "/calls/{id}/pcap", calls.get_pcap),
    Operation("GET", "/carriers", carriers.list_carriers),
    Operation("GET", "/carriers/{name}", carriers.get_carrier),
    Operation("POST", "/carriers/{name}/enable", carriers.enable_carrier),
    Operation("POST", "/carriers/{name}/disable", carriers.disable_carrier),
    Operation("POST", "/carriers/{name}/rates", imports.import_rates, "bulk"),
    Operation("DELETE", "/carriers/{name}/rates", imports.remove_rates, "bulk"),
    Operation("GET", "/cdrs", cdrs.list_cdrs, "bulk"),
    Operation("GET", "/cdrs/totals", cdrs.sum_cdrs, "bulk"),
    Operation("GET", "/cdrs/export", cdrs.export_cdrs, "bulk"),
)


def find_operations(path: str) -> dict[str, Operation]:
    """Return the operations of a percent-encoded path, by method."""
    return {each.method: each for each in OPERATIONS if match_path(each.template, path) is not None}
