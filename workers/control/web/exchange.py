"""An authenticated HTTP request and its response, in a form that can be sent to another process."""

from __future__ import annotations

from http import HTTPStatus
from typing import NamedTuple

from workers.control.operators import Operator


class UploadedFile(NamedTuple):
    """A file from a multipart form. The client chooses its `name`, so that is no path."""

    name: str
    content: bytes


class WebRequest(NamedTuple):
    """A request to the console or the REST API."""

    method: str
    path: str  # percent-encoded
    query: str  # as received, without the question mark
    headers: dict[str, str]  # by lower-case name
    body: bytes  # empty if it was parsed into `form` and `files`
    operator: Operator
    form: tuple[tuple[str, str], ...] = ()
    files: dict[str, UploadedFile] = {}  # noqa: RUF012 - by field name; never modified
    csrf_token: str = ""  # for the field `csrf` of each form in the response


class WebResponse(NamedTuple):
    """The response to an HTTP request."""

    status: HTTPStatus
    body: bytes
    content_type: str
    headers: tuple[tuple[str, str], ...] = ()
