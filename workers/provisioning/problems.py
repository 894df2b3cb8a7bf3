"""Errors of the provisioning API, in the format of RFC 9457."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Any, Final

from pydantic import ValidationError

_MAX_INVALID_FIELDS_REPORTED: Final = 20
_MAX_FIELD_NAME_CHARS: Final = 100  # the name of an unknown field comes from the client

# Replacements for pydantic's messages that mention regular expressions or Python classes.
_REASON_BY_ERROR_TYPE: Final = {
    "string_pattern_mismatch": "is malformed or contains a character that is not allowed",
    "model_type": "must be a JSON object",
    "extra_forbidden": "is not a known field",
}

FieldPath = tuple[str | int, ...]


class ApiProblem(Exception):
    """A rejected request. `errors` holds the path of each invalid field and the reason."""

    def __init__(self, status: HTTPStatus, detail: str = "", errors: Iterable[tuple[FieldPath, str]] = ()) -> None:
        self.status = status
        self.errors = [(_format_field_path(path), reason) for path, reason in errors][:_MAX_INVALID_FIELDS_REPORTED]
        super().__init__(detail or "; ".join(map(": ".join, self.errors)) or status.phrase)

    def to_problem_json(self) -> dict[str, Any]:
        """Return the body of the `application/problem+json` response."""
        return {
            "type": "about:blank",
            "title": self.status.phrase,
            "status": self.status.value,
            "detail": str(self),
            "errors": [{"field": field, "detail": reason} for field, reason in self.errors],
        }


def make_invalid_value_error(field_path: FieldPath, reason: str) -> ApiProblem:
    """Return a 422 error for a request value that is invalid regardless of the database's contents."""
    return ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=[(field_path, reason)])


def make_http_409_error(field_path: FieldPath, reason: str) -> ApiProblem:
    """Return an HTTP 409 error for a request value that conflicts with existing data or does not
    fit its database column. `field_path` locates the field in the request body.
    """
    return ApiProblem(HTTPStatus.CONFLICT, errors=[(field_path, reason)])


def problem_from_validation_error(error: ValidationError) -> ApiProblem:
    """Convert a pydantic validation error to an HTTP 422 error of the provisioning API. The invalid
    values are left out, because they may be passwords.
    """
    errors = [
        (item["loc"], _REASON_BY_ERROR_TYPE.get(item["type"]) or item["msg"].removeprefix("Value error, "))
        for item in error.errors(include_input=False)
    ]
    return ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=errors)


def _format_field_path(path: Sequence[str | int]) -> str:
    """Format a field path, such as put[2].password. The empty path is the whole body."""
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
    return text.removeprefix(".")[:_MAX_FIELD_NAME_CHARS] or "body"
