"""Builds the REST API's responses."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Any, Final

import orjson

from workers.control.web.exchange import WebResponse
from workers.provisioning.problems import ApiProblem

JSON_CONTENT_TYPE: Final = "application/json"
PROBLEM_CONTENT_TYPE: Final = "application/problem+json"
PENDING_HEADER: Final = "Sipherd-Pending"


def json_response(status: HTTPStatus, document: Any, pending: Sequence[str] = ()) -> WebResponse:
    """Return a JSON response, without a body for None. `pending` says why nodes may lack a write."""
    headers = [("Cache-Control", "no-store")]
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        headers.append(("Retry-After", "5"))
    if pending:
        headers.append((PENDING_HEADER, re.sub(r"[^ -~]", "?", "; ".join(pending))))
    content_type = PROBLEM_CONTENT_TYPE if status >= HTTPStatus.BAD_REQUEST else JSON_CONTENT_TYPE
    body = b"" if document is None else orjson.dumps(document, default=str)
    return WebResponse(status, body, content_type, tuple(headers))


def problem_response(problem: ApiProblem, headers: Iterable[tuple[str, str]] = ()) -> WebResponse:
    """Return an error response (RFC 9457) with further headers."""
    response = json_response(problem.status, problem.to_problem_json())
    return response._replace(headers=tuple(dict((*response.headers, *headers)).items()))
