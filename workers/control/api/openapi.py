"""Generates the OpenAPI 3.1 document of the provisioning API from its resources and models."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from typing import Any, Final

from pydantic import BaseModel, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from workers.control.api.operation_routes import OPERATIONS, Operation
from workers.control.api.recording import RECORDING_PATH, RECORDING_SCHEMAS
from workers.control.api.requests import BASE_PATH
from workers.control.api.responses import JSON_CONTENT_TYPE, PENDING_HEADER, PROBLEM_CONTENT_TYPE
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, MAX_CURSOR_CHARS, MAX_PAGE_SIZE
from workers.control.operations.results import Download, Result
from workers.control.operations.setting_schemas import JsonSchema
from workers.control.web.exchange import MAX_BODY_BYTES, MAX_HEADER_BYTES, MAX_UPLOAD_BYTES
from workers.provisioning.models import DomainId, StoredUserId, User
from workers.provisioning.resources import ApiResource
from workers.provisioning.user_stores import DIGEST_ALGORITHM_BY_COLUMN
from workers.system.version import VERSION

_SCHEMA_REF_PREFIX: Final = "#/components/schemas/"

JsonObject = dict[str, Any]

ERROR_DESCRIPTIONS: Final = {
    400: "The body is not JSON.",
    401: "The token is missing or wrong.",
    403: "The request has an Origin header, or the account's access level or tenant does not allow it.",
    404: "The record does not exist.",
    409: "The request conflicts with other records or with the table's columns.",
    412: "The record exists, and the request has `If-None-Match: *`.",
    413: f"The body exceeds {MAX_BODY_BYTES:,} bytes, or a file {MAX_UPLOAD_BYTES:,} bytes.",
    422: "A field or parameter is invalid.",
    429: "Too many requests are in progress, or too many had a wrong token.",
    431: f"The URL and the headers exceed {MAX_HEADER_BYTES:,} bytes. This response has no body.",
    503: "A database or the server is unavailable. Repeat the request.",
}
_COMMON_ERROR_STATUSES: Final = (401, 403, 409, 422, 429, 503)
_STRING_SCHEMA: Final = {"type": "string"}
_FILE_SCHEMA: Final = {"type": "string", "format": "binary"}
_INTEGER_SCHEMA: Final = {"type": "integer"}
_FILTER_SCHEMAS: Final = {
    "user": TypeAdapter(StoredUserId).json_schema(),
    "tenant": TypeAdapter(DomainId).json_schema(),
}
_ERASE_PARAMETER: Final = {
    "name": "erase",
    "in": "query",
    "description": "Also erase the user's history, and the user's values in the change log.",
    "schema": {"type": "boolean"},
}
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


def build_document(resources: Collection[ApiResource], setting_fields: Mapping[str, JsonSchema]) -> JsonObject:
    """Return the OpenAPI document. `setting_fields` has the schema of each setting that the policy declares."""
    paths: dict[str, JsonObject] = {}
    for resource in resources:
        collection = f"{BASE_PATH}/{resource.name}"
        placeholders = "/".join(f"{{{parameter.name}}}" for parameter in resource.path_parameters)
        paths[collection] = _operations_for_collection(resource)
        paths[f"{collection}/{placeholders}"] = _operations_for_one_record(resource)
    paths[RECORDING_PATH] = _operations_for_recording()
    for operation in OPERATIONS:
        paths.setdefault(operation.template, {})[operation.method.lower()] = _describe_operation(operation)
    schemas = _build_schemas(resources) | RECORDING_SCHEMAS
    _add_settings(schemas, setting_fields)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "sipherd REST API",
            "version": VERSION,
            "description": "A change is in effect on all nodes when the response arrives, except for those that the "
            f"response header {PENDING_HEADER} names.",
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas,
        },
    }


def _build_schemas(resources: Collection[ApiResource]) -> JsonObject:
    bodies = [model for resource in resources for model in (resource.body_model, resource.patch_request_model)]
    results = [model for each in OPERATIONS if issubclass(model := each.types["return"], Result)]
    _, generated = models_json_schema(
        [*((model, "validation") for model in bodies), *((model, "serialization") for model in dict.fromkeys(results))],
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
        "Erasure": _object_schema(remains={"type": "array", "items": _STRING_SCHEMA}),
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
    schemas["UserState"]["properties"]["user"] = _schema_ref("UserInfo")
    schemas["TenantState"]["properties"]["tenant"] = _schema_ref("TenantRecord")
    for resource in resources:
        items = {"type": "array", "items": _schema_ref(_response_model(resource))}
        schemas[f"{resource.body_model.__name__}Page"] = _object_schema(items=items, next={"type": ["string", "null"]})
    return schemas


def _add_settings(schemas: JsonObject, fields: Mapping[str, JsonSchema]) -> None:
    """Give the records' settings the policy's schema. A stored value may be one that the model has come to reject."""
    properties = {
        name: {"anyOf": [{key: field[key] for key in field.keys() - {"title", "default"}}, {"type": "null"}]}
        | {key: field[key] for key in ("description", "writeOnly") if key in field}
        | {"x-title": field.get("title", name), "x-default": field.get("default")}
        for name, field in fields.items()
    }
    description = "The settings that the policy declares. Those omitted are kept, and null removes one."
    schemas["Settings"] = {"type": "object", "description": description, "properties": properties}
    for name in ("User", "UserRecord", "UserInfo", "Tenant", "TenantRecord"):
        for field in schemas[name]["properties"].keys() & {"settings", "inherited_settings"}:
            schemas[name]["properties"][field] |= _schema_ref("Settings")


def _describe_operation(operation: Operation) -> JsonObject:
    result = operation.types["return"]
    if result is Download:
        success = {200: {"description": "The file.", "content": {"application/octet-stream": {"schema": _FILE_SCHEMA}}}}
    elif issubclass(result, Result):
        success = {200: _build_response(inspect.getdoc(result) or "", result.__name__)}
    else:
        success = {204: {"description": "The change is in effect."}}
    errors = (404, 413) if operation.takes_file else (404,)
    described = _build_operation(operation.path.split("/")[1], operation.function.__name__, success, *errors)
    described |= {"description": inspect.getdoc(operation.function), "parameters": _list_parameters(operation)}
    body = {"required": True, "content": {"application/octet-stream": {"schema": _FILE_SCHEMA}}}
    return described | {"requestBody": body} if operation.takes_file else described


def _list_parameters(operation: Operation) -> list[JsonObject]:
    model = operation.parameter_model.model_json_schema(schema_generator=_SchemaGeneratorWithoutTitles)
    parameters = []
    for name, field in model["properties"].items():
        is_in_path = f"{{{name}}}" in operation.path
        parameter = {"name": name, "in": "path" if is_in_path else "query", "description": field.pop("description")}
        parameter |= {"required": True} if name in model.get("required", ()) else {}
        parameter |= {"example": examples[0]} if (examples := field.pop("examples", ())) and is_in_path else {}
        parameters.append(parameter | {"schema": field["anyOf"][0] if "anyOf" in field else field})  # never null
    return parameters


def _operations_for_collection(resource: ApiResource) -> JsonObject:
    name = resource.name
    page = _build_response("One page. `next` is null on the last one.", f"{resource.body_model.__name__}Page")
    counts = _build_response("All changes are stored and in effect.", "BatchResult")
    filters = [
        {"name": key, "in": "query", "description": text, "schema": _FILTER_SCHEMAS[key]}
        for key, text in resource.filters.items()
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
    deleted: dict[int, JsonObject] = {204: {"description": "Deleted."}}
    erasure = {"parameters": [_ERASE_PARAMETER]} if resource.body_model is User else {}
    deleted |= (
        {200: _build_response("Erased. The sentences say what remains until when.", "Erasure")} if erasure else {}
    )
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
        "delete": _build_operation(resource.name, f"delete_{name}", deleted, 404) | erasure,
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


def _build_operation(tag: str, operation_id: str, success_responses: dict[int, JsonObject], *errors: int) -> JsonObject:
    failures = {
        status: _build_response(ERROR_DESCRIPTIONS[status], "Problem", PROBLEM_CONTENT_TYPE)
        for status in (*_COMMON_ERROR_STATUSES, *errors)
    }
    failures[431] = {"description": ERROR_DESCRIPTIONS[431]}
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
