"""Parses and validates the URL, headers and body of a provisioning request."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from http import HTTPStatus
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import parse_qsl, unquote

import orjson
from pydantic import BaseModel, ValidationError

from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, MAX_CURSOR_CHARS, MAX_PAGE_SIZE
from workers.control.web.exchange import API_PATH
from workers.provisioning.changes import WriteRequest
from workers.provisioning.models import MAX_RECORDS_PER_BATCH_REQUEST
from workers.provisioning.problems import ApiProblem, FieldPath, make_invalid_value_error, problem_from_validation_error
from workers.provisioning.resources import API_RESOURCES_BY_NAME, ApiResource
from workers.provisioning.store import ApiWriteOperation
from workers.settings.sections import Config

BASE_PATH: Final = API_PATH
_HTTP_METHODS_FOR_COLLECTION: Final = ("GET", "HEAD", "PATCH")
_HTTP_METHODS_FOR_ONE_RECORD: Final = ("GET", "HEAD", "PUT", "DELETE")

ModelT = TypeVar("ModelT", bound=BaseModel)


class ResolvedApiPath(NamedTuple):
    """The collection or single record that the path of an API request refers to.

    `path_segments` holds the URL-encoded path segments after the resource name, which identify the
    record. It is empty if the path refers to the whole collection.
    """

    resource: ApiResource
    path_segments: list[str]

    @property
    def allowed_http_methods(self) -> tuple[str, ...]:
        """The HTTP methods that the path supports."""
        return _HTTP_METHODS_FOR_ONE_RECORD if self.path_segments else _HTTP_METHODS_FOR_COLLECTION


def resolve_api_path(path: str) -> ResolvedApiPath | None:
    """Return the collection or record that a provisioning API path refers to, or None if the path is unknown."""
    name, *segments = path.removeprefix(f"{BASE_PATH}/").split("/")
    resource = API_RESOURCES_BY_NAME.get(name)
    if resource is None or len(segments) not in (0, len(resource.path_parameters)):
        return None
    return ResolvedApiPath(resource, segments)


def parse_record_id(target: ResolvedApiPath, config: Config) -> str:
    """Extract the record id from the path of an API request, and return it in the normalized
    spelling under which it is stored. Raise `ApiProblem` if it is malformed.
    """
    values = []
    for parameter, segment in zip(target.resource.path_parameters, target.path_segments, strict=True):
        try:
            values.append(parameter.type_adapter.validate_python(unquote(segment, errors="strict")))
        except UnicodeDecodeError:
            raise make_invalid_value_error((parameter.name,), "is not UTF-8") from None
        except ValidationError:
            reason = f'is malformed; an example is "{parameter.example}"'
            raise make_invalid_value_error((parameter.name,), reason) from None
    path = (target.resource.path_parameters[0].name,)
    return _canonical_id(target.resource, "/".join(values), path, config)


def parse_query(known_names: Collection[str], query: str) -> dict[str, str]:
    """Return the parameters of a query string, each of which must be known and be given once."""
    # Many ids and numbers start with a "+" that the client has not encoded. Only a search may have spaces.
    pairs = parse_qsl("&".join(map(_protect_plus, query.split("&"))), keep_blank_values=True)
    values = dict(pairs)
    for name in values:
        if name not in known_names:
            raise make_invalid_value_error(
                (name,), f"is not a query parameter; use {' and '.join(known_names) or 'none'}"
            )
        if sum(name == given_name for given_name, _ in pairs) > 1:
            raise make_invalid_value_error((name,), "is given more than once")
    return values


def _protect_plus(parameter: str) -> str:
    is_text = parameter.startswith(("q=", "column=", "sheet="))
    return parameter.replace("=+", "=%2B", 1) if is_text else parameter.replace("+", "%2B")


def parse_flag(name: str, text: str) -> bool:
    """Return the value of a boolean query parameter."""
    if text not in ("true", "false"):
        raise make_invalid_value_error((name,), "must be true or false")
    return text == "true"


def parse_list_query(filter_names: Collection[str], query: str) -> tuple[str, int, dict[str, str]]:
    """Return the `after` and `limit` parameters of a query string, and the filters in it."""
    values = parse_query(("after", "limit", *filter_names), query)
    after, limit = values.pop("after", ""), values.pop("limit", str(DEFAULT_PAGE_SIZE))
    if len(after) > MAX_CURSOR_CHARS or "\0" in after:
        raise make_invalid_value_error(("after",), "must be the value of `next` from the previous page")
    is_number = limit.isascii() and limit.isdecimal() and len(limit) < 10
    if not is_number or not 1 <= int(limit) <= MAX_PAGE_SIZE:
        raise make_invalid_value_error(("limit",), f"must be an integer from 1 to {MAX_PAGE_SIZE}")
    return after, int(limit), values


def _is_create_only(headers: dict[str, str]) -> bool:
    condition = headers.get("if-none-match")
    if condition not in (None, "*"):
        raise make_invalid_value_error(("If-None-Match",), "must be *, because records have no entity tags")
    return condition is not None


def parse_put(resource: ApiResource, record_id: str, body: bytes, headers: dict[str, str]) -> WriteRequest:
    """Parse and validate a provisioning PUT request, and return the write that it asks for."""
    fields = _load_json(body)
    if isinstance(fields, dict) and fields.get("id") == record_id:
        del fields["id"]  # lets a client send back what it got from GET
    entry = ApiWriteOperation(record_id, _validate(resource.body_model, fields))
    return WriteRequest(resource.store_class, [entry], is_create_only=_is_create_only(headers))


def parse_batch(resource: ApiResource, body: bytes, headers: dict[str, str], config: Config) -> WriteRequest:
    """Parse and validate a provisioning PATCH request, and return the writes and deletions that it asks for."""
    batch: Any = _validate(resource.patch_request_model, _load_json(body))
    if len(batch.put) + len(batch.delete) > MAX_RECORDS_PER_BATCH_REQUEST:
        raise make_invalid_value_error(
            (), f"put and delete may have {MAX_RECORDS_PER_BATCH_REQUEST:,} entries in total"
        )
    is_create_only, entries, ids = _is_create_only(headers), [], list[tuple[str, FieldPath]]()
    for index, record in enumerate(batch.put):
        record_id = _canonical_id(resource, record.id, ("put", index, "id"), config)
        entries.append(ApiWriteOperation(record_id, record, ("put", index)))
    for index, raw_id in enumerate(batch.delete):
        path = ("delete", index)
        ids.append((_canonical_id(resource, raw_id, path, config), path))
    _reject_duplicates([*((item.id, (*item.location_in_batch, "id")) for item in entries), *ids])
    return WriteRequest(resource.store_class, entries, ids, is_create_only)


def _reject_duplicates(ids: Iterable[tuple[str, FieldPath]]) -> None:
    seen = set()
    for record_id, path in ids:
        if record_id in seen:
            raise make_invalid_value_error(path, f"{record_id} occurs more than once")
        seen.add(record_id)


def _canonical_id(resource: ApiResource, record_id: str, path: FieldPath, config: Config) -> str:
    try:
        return resource.store_class.normalize_record_id(record_id, config)
    except ValueError as error:
        raise make_invalid_value_error(path, str(error)) from None


def _load_json(body: bytes) -> Any:
    """Parse a body as JSON, whatever its Content-Type. No body counts as an empty object."""
    try:
        return orjson.loads(body or b"{}")
    except orjson.JSONDecodeError as error:
        reason = f"is not valid JSON in UTF-8 (line {error.lineno}, column {error.colno})"
        raise ApiProblem(HTTPStatus.BAD_REQUEST, errors=[((), reason)]) from None


def _validate(model: type[ModelT], fields: Any) -> ModelT:
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        raise problem_from_validation_error(error) from None
