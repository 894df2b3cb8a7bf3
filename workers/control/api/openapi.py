"""Generates the OpenAPI 3.1 document of the provisioning API from its resources and models."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from workers.control.api.cdrs import CDR_FILTERS, CDR_SCHEMAS, CDR_TOTALS_PARAMETERS, CDR_TOTALS_PATH, CDRS_PATH
from workers.control.api.recording import RECORDING_PATH, RECORDING_SCHEMAS
from workers.control.api.requests import BASE_PATH, DEFAULT_PAGE_SIZE, MAX_CURSOR_CHARS, MAX_PAGE_SIZE
from workers.control.api.responses import JSON_CONTENT_TYPE, PENDING_HEADER, PROBLEM_CONTENT_TYPE
from workers.control.web.exchange import MAX_BODY_BYTES
from workers.provisioning.models import User
from workers.provisioning.resources import ApiResource
from workers.provisioning.user_stores import DIGEST_ALGORITHM_BY_COLUMN
from workers.system.version import VERSION

_SCHEMA_REF_PREFIX: Final = "#/components/schemas/"

JsonObject = dict[str, Any]

ERROR_DESCRIPTIONS: Final = {
    400: "The body is not JSON.",
    401: "The token is missing or wrong.",
    403: "The request has an Origin header, or a read-only account tries to write.",
    404: "The record does not exist.",
    409: "The request conflicts with other records or with the table's columns.",
    412: "The record exists, and the request has `If-None-Match: *`.",
    413: f"The body exceeds {MAX_BODY_BYTES:,} bytes.",
    422: "A field or parameter is invalid.",
    429: "Too many requests are in progress, or too many had a wrong token.",
    503: "A database or the server is unavailable. Repeat the request.",
}
_COMMON_ERROR_STATUSES: Final = (401, 403, 409, 422, 429, 503)
_STRING_SCHEMA: Final = {"type": "string"}
_INTEGER_SCHEMA: Final = {"type": "integer"}
_PAGING_PARAMETERS: Final = (
    {
        "name": "limit",
        "in": "query",
        "description": "The maximum number of records.",
        "schema": _INTEGER_SCHEMA | {"minimum": 1, "maximum": MAX_PAGE_SIZE, "default": DEFAULT_PAGE_SIZE},
    },
    {
        "name": "after",
        "in": "query",
        "description": "The value of `next` from the previous page.",
        "schema": _STRING_SCHEMA | {"maxLength": MAX_CURSOR_CHARS, "pattern": r"^[^\x00]*$"},
    },
)
_IF_NONE_MATCH_PARAMETER: Final = {
    "name": "If-None-Match",
    "in": "header",
    "description": "`*` only creates: the request fails if a record to be written exists.",
    "schema": _STRING_SCHEMA | {"pattern": r"^\*$"},
}


class _SchemaGeneratorWithoutTitles(GenerateJsonSchema):
    """A JSON schema generator that omits field titles, because OpenAPI client generators would
    derive clashing class names from them.
    """

    def field_title_should_be_set(self, _schema: Any) -> bool:
        return False


def build_document(resources: Collection[ApiResource]) -> JsonObject:
    """Build the OpenAPI document that describes the provisioning API, with a collection path and a
    record path for each of `resources`.
    """
    paths = {}
    for resource in resources:
        collection = f"{BASE_PATH}/{resource.name}"
        placeholders = "/".join(f"{{{parameter.name}}}" for parameter in resource.path_parameters)
        paths[collection] = _operations_for_collection(resource)
        paths[f"{collection}/{placeholders}"] = _operations_for_one_record(resource)
    paths[RECORDING_PATH] = _operations_for_recording()
    paths[CDRS_PATH] = _operations_for_cdrs("list_cdrs", "CdrPage", CDR_FILTERS, *_PAGING_PARAMETERS)
    paths[CDR_TOTALS_PATH] = _operations_for_cdrs("sum_cdrs", "CdrSummary", CDR_TOTALS_PARAMETERS)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "sipherd provisioning API",
            "version": VERSION,
            "description": "A change is in effect on all nodes when the response arrives, except for those that the "
            f"response header {PENDING_HEADER} names.",
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": _build_schemas(resources) | RECORDING_SCHEMAS | CDR_SCHEMAS,
        },
    }


def _build_schemas(resources: Collection[ApiResource]) -> JsonObject:
    _, generated = models_json_schema(
        [
            (model, "validation")
            for resource in resources
            for model in (resource.body_model, resource.patch_request_model)
        ],
        ref_template=_SCHEMA_REF_PREFIX + "{model}",
        schema_generator=_SchemaGeneratorWithoutTitles,
    )
    algorithms = {"type": "array", "items": _STRING_SCHEMA | {"enum": list(DIGEST_ALGORITHM_BY_COLUMN.values())}}
    field_errors = {"type": "array", "items": _schema_ref("FieldError")}
    schemas: JsonObject = generated["$defs"] | {
        "UserInfo": _object_schema(
            id=_STRING_SCHEMA,
            username=_STRING_SCHEMA,
            domain=_STRING_SCHEMA,
            display_name=_STRING_SCHEMA,
            number=_STRING_SCHEMA | {"description": "The user's own public number, or empty."},
            algorithms=algorithms,
            suspended={"type": "boolean"},
            pbx={"type": "boolean"},
            addresses={"type": "array", "items": _STRING_SCHEMA},
            contacts={"type": "array", "items": _STRING_SCHEMA},
            settings={"type": "object", "description": "The user's own values."},
            inherited_settings={"type": "object", "description": "The tenant's values of the other settings."},
            tenant_suspended={"type": "boolean"},
            created_at=_INTEGER_SCHEMA
            | {"description": "The Unix time of the creation in milliseconds; 0 if unknown."},
        ),
        "BatchResult": _object_schema(created=_INTEGER_SCHEMA, updated=_INTEGER_SCHEMA, deleted=_INTEGER_SCHEMA),
        "FieldError": _object_schema(field=_STRING_SCHEMA, detail=_STRING_SCHEMA),
        "Problem": _object_schema(
            type=_STRING_SCHEMA,
            title=_STRING_SCHEMA,
            status=_INTEGER_SCHEMA,
            detail=_STRING_SCHEMA,
            errors=field_errors,
        ),
    }
    for resource in resources:
        items = {"type": "array", "items": _schema_ref(_response_model(resource))}
        schemas[f"{resource.body_model.__name__}Page"] = _object_schema(items=items, next={"type": ["string", "null"]})
    return schemas


def _operations_for_collection(resource: ApiResource) -> JsonObject:
    name = resource.name
    page = _build_response("One page. `next` is null on the last one.", f"{resource.body_model.__name__}Page")
    counts = _build_response("All changes are stored and in effect.", "BatchResult")
    id_schema = resource.path_parameters[0].type_adapter.json_schema()
    filters = [
        {"name": key, "in": "query", "description": text, "schema": id_schema} for key, text in resource.filters.items()
    ]
    return {
        "get": _build_operation(resource.name, f"list_{name}", {200: page})
        | {"parameters": [*_PAGING_PARAMETERS, *filters]},
        "patch": _build_operation(resource.name, f"change_{name}", {200: counts}, 400, 412, 413)
        | {"parameters": [_IF_NONE_MATCH_PARAMETER], "requestBody": _request_body(resource.patch_request_model)},
    }


def _operations_for_one_record(resource: ApiResource) -> JsonObject:
    name, model = resource.singular_name, _response_model(resource)
    put_responses = {200: _build_response("Replaced.", model), 201: _build_response("Created.", model)}
    return {
        "parameters": [
            {
                "name": parameter.name,
                "in": "path",
                "required": True,
                "description": parameter.description,
                "schema": parameter.type_adapter.json_schema(),
                "example": parameter.example,
            }
            for parameter in resource.path_parameters
        ],
        "get": _build_operation(resource.name, f"get_{name}", {200: _build_response("The record.", model)}, 404),
        "put": _build_operation(resource.name, f"put_{name}", put_responses, 400, 404, 412, 413)
        | {"parameters": [_IF_NONE_MATCH_PARAMETER], "requestBody": _request_body(resource.body_model)},
        "delete": _build_operation(resource.name, f"delete_{name}", {204: {"description": "Deleted."}}, 404),
    }


def _operations_for_recording() -> JsonObject:
    call = {"name": "id", "in": "path", "required": True, "schema": _STRING_SCHEMA | {"minLength": 1}}
    changed = {200: _build_response("The media relay has confirmed the change.", "Recording")}
    started = {200: _build_response("The media relay sends a recorder the audio.", "RecordingStatus")}
    found = {200: _build_response("The state of the recording.", "RecordingStatus")}

    def require_body(schema: str) -> JsonObject:
        return {"requestBody": {"required": True, "content": {JSON_CONTENT_TYPE: {"schema": _schema_ref(schema)}}}}

    description = "The call's dialog ID, or the Call-ID that either party sees."
    return {
        "parameters": [call | {"description": description, "example": "a84b4c76e66710"}],
        "get": _build_operation("calls", "get_recording", found, 404),
        "post": _build_operation("calls", "start_recording", started, 400, 404, 409, 413)
        | require_body("RecordingStart"),
        "put": _build_operation("calls", "put_recording", changed, 400, 404, 413) | require_body("Recording"),
    }


def _operations_for_cdrs(operation_id: str, schema: str, filters: dict[str, str], *others: JsonObject) -> JsonObject:
    parameters = [
        {"name": name, "in": "query", "description": text, "schema": _STRING_SCHEMA} for name, text in filters.items()
    ]
    found = {200: _build_response(CDR_SCHEMAS[schema]["description"], schema)}
    return {"get": _build_operation("cdrs", operation_id, found) | {"parameters": [*parameters, *others]}}


def _build_operation(tag: str, operation_id: str, success_responses: dict[int, JsonObject], *errors: int) -> JsonObject:
    failures = {
        status: _build_response(ERROR_DESCRIPTIONS[status], "Problem", PROBLEM_CONTENT_TYPE)
        for status in (*_COMMON_ERROR_STATUSES, *errors)
    }
    return {
        "operationId": operation_id,
        "summary": operation_id.replace("_", " ").capitalize(),
        "tags": [tag],
        "responses": {str(status): item for status, item in sorted((success_responses | failures).items())},
    }


def _response_model(resource: ApiResource) -> str:
    """Return the name of the OpenAPI schema that describes a resource's records in responses.

    Users have a separate response schema, which omits the credentials.
    """
    return "UserInfo" if resource.body_model is User else resource.record_model.__name__


def _request_body(model: type[BaseModel]) -> JsonObject:
    is_required = any(field.is_required() for field in model.model_fields.values())
    return {"required": is_required, "content": {JSON_CONTENT_TYPE: {"schema": _schema_ref(model.__name__)}}}


def _build_response(description: str, schema: str, content_type: str = JSON_CONTENT_TYPE) -> JsonObject:
    return {"description": description, "content": {content_type: {"schema": _schema_ref(schema)}}}


def _object_schema(**properties: JsonObject) -> JsonObject:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _schema_ref(name: str) -> JsonObject:
    return {"$ref": _SCHEMA_REF_PREFIX + name}
