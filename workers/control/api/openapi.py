"""Generates the OpenAPI 3.1 document of the provisioning API from its resources and models."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from workers.control.api.requests import (
    BASE_PATH,
    DEFAULT_PAGE_SIZE,
    MAX_CURSOR_CHARS,
    MAX_PAGE_SIZE,
)
from workers.control.http_endpoint import MAX_BODY_BYTES
from workers.provisioning.models import User
from workers.provisioning.resources import Resource
from workers.provisioning.user_stores import ALGORITHMS
from workers.system.version import VERSION

JSON: Final = "application/json"
PROBLEM_JSON: Final = "application/problem+json"
SCHEMAS: Final = "#/components/schemas/"

Json = dict[str, Any]

ERRORS: Final = {
    400: "The body is not JSON.",
    401: "The token is missing or wrong.",
    403: "The request has an Origin header.",
    404: "The record does not exist.",
    409: "The request conflicts with other records or with the table's columns.",
    412: "The record exists, and the request has `If-None-Match: *`.",
    413: f"The body exceeds {MAX_BODY_BYTES:,} bytes.",
    422: "A field or parameter is invalid.",
    429: "Too many requests are in progress, or too many had a wrong token.",
    503: "A database or the server is unavailable. Repeat the request.",
}
COMMON_ERRORS: Final = (401, 403, 409, 422, 429, 503)
STRING: Final = {"type": "string"}
INTEGER: Final = {"type": "integer"}
PAGING: Final = (
    {
        "name": "limit",
        "in": "query",
        "description": "The maximum number of records.",
        "schema": INTEGER | {"minimum": 1, "maximum": MAX_PAGE_SIZE, "default": DEFAULT_PAGE_SIZE},
    },
    {
        "name": "after",
        "in": "query",
        "description": "The value of `next` from the previous page.",
        "schema": STRING | {"maxLength": MAX_CURSOR_CHARS, "pattern": r"^[^\x00]*$"},
    },
)
ONLY_CREATE: Final = {
    "name": "If-None-Match",
    "in": "header",
    "description": "`*` creates the record only if it does not exist.",
    "schema": STRING | {"pattern": r"^\*$"},
}


class _WithoutFieldTitles(GenerateJsonSchema):
    """Omits field titles, from which client generators would derive clashing class names."""

    def field_title_should_be_set(self, _schema: Any) -> bool:
        return False


def build_document(resources: Collection[Resource]) -> Json:
    """Return the OpenAPI document."""
    paths = {}
    for resource in resources:
        collection = f"{BASE_PATH}/{resource.name}"
        placeholders = "/".join(f"{{{each.name}}}" for each in resource.parameters)
        paths[collection] = _collection_operations(resource)
        paths[f"{collection}/{placeholders}"] = _record_operations(resource)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "sipherd provisioning API",
            "version": VERSION,
            "description": "A change is in effect on this node when the response arrives.",
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": _schemas(resources),
        },
    }


def _schemas(resources: Collection[Resource]) -> Json:
    _, generated = models_json_schema(
        [(model, "validation") for each in resources for model in (each.body, each.batch)],
        ref_template=SCHEMAS + "{model}",
        schema_generator=_WithoutFieldTitles,
    )
    algorithms = {"type": "array", "items": STRING | {"enum": list(ALGORITHMS.values())}}
    field_errors = {"type": "array", "items": _ref("FieldError")}
    schemas: Json = generated["$defs"] | {
        "UserInfo": _object(id=STRING, username=STRING, domain=STRING, algorithms=algorithms),
        "BatchResult": _object(created=INTEGER, updated=INTEGER, deleted=INTEGER),
        "FieldError": _object(field=STRING, detail=STRING),
        "Problem": _object(
            type=STRING, title=STRING, status=INTEGER, detail=STRING, errors=field_errors
        ),
    }
    for each in resources:
        items = {"type": "array", "items": _ref(_response_model(each))}
        schemas[f"{each.body.__name__}Page"] = _object(
            items=items, next={"type": ["string", "null"]}
        )
    return schemas


def _collection_operations(resource: Resource) -> Json:
    name = resource.name
    page = _response("One page. `next` is null on the last one.", f"{resource.body.__name__}Page")
    counts = _response("All changes are stored and in effect.", "BatchResult")
    return {
        "get": _operation(resource, f"list_{name}", {200: page}) | {"parameters": list(PAGING)},
        "patch": _operation(resource, f"change_{name}", {200: counts}, 400, 413)
        | {"requestBody": _request_body(resource.batch)},
    }


def _record_operations(resource: Resource) -> Json:
    name, model = resource.singular, _response_model(resource)
    written = {200: _response("Replaced.", model), 201: _response("Created.", model)}
    return {
        "parameters": [
            {
                "name": each.name,
                "in": "path",
                "required": True,
                "description": each.description,
                "schema": each.adapter.json_schema(),
                "example": each.example,
            }
            for each in resource.parameters
        ],
        "get": _operation(resource, f"get_{name}", {200: _response("The record.", model)}, 404),
        "put": _operation(resource, f"put_{name}", written, 400, 404, 412, 413)
        | {"parameters": [ONLY_CREATE], "requestBody": _request_body(resource.body)},
        "delete": _operation(resource, f"delete_{name}", {204: {"description": "Deleted."}}, 404),
    }


def _operation(resource: Resource, name: str, successes: dict[int, Json], *errors: int) -> Json:
    failures = {
        status: _response(ERRORS[status], "Problem", PROBLEM_JSON)
        for status in (*COMMON_ERRORS, *errors)
    }
    return {
        "operationId": name,
        "summary": name.replace("_", " ").capitalize(),
        "tags": [resource.name],
        "responses": {str(status): each for status, each in sorted((successes | failures).items())},
    }


def _response_model(resource: Resource) -> str:
    """Return the name of the OpenAPI schema that describes a resource's records in responses.

    Users have a separate response schema, which omits the credentials.
    """
    return "UserInfo" if resource.body is User else resource.record.__name__


def _request_body(model: type[BaseModel]) -> Json:
    is_required = any(field.is_required() for field in model.model_fields.values())
    return {"required": is_required, "content": {JSON: {"schema": _ref(model.__name__)}}}


def _response(description: str, schema: str, content_type: str = JSON) -> Json:
    return {"description": description, "content": {content_type: {"schema": _ref(schema)}}}


def _object(**properties: Json) -> Json:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _ref(name: str) -> Json:
    return {"$ref": SCHEMAS + name}
