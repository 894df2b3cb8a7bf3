"""An authenticated HTTP request and its response, in a form that can be sent to another process."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final, NamedTuple

from workers.control.operators import Operator

API_PATH: Final = "/api/v1"
LOGIN_PATH: Final = "/login"
MAX_HEADER_BYTES: Final = 16_384  # the request line and all headers
MAX_BODY_BYTES: Final = 1 << 20
MAX_UPLOAD_BYTES: Final = 32 << 20  # for the paths that take a file
READ_METHODS: Final = ("GET", "HEAD")
TEXT_PLAIN: Final = "text/plain; charset=utf-8"
_MAX_FILE_NAME_CHARS: Final = 200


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


def make_download_response(name: str, content: bytes) -> WebResponse:
    """Return a file that a browser saves. Unusual characters in its name are replaced."""
    safe_name = re.sub(r"[^A-Za-z0-9@+._-]", "_", name)[-_MAX_FILE_NAME_CHARS:]
    headers = ("Content-Disposition", f'attachment; filename="{safe_name}"'), ("Cache-Control", "no-store")
    return WebResponse(HTTPStatus.OK, content, "application/octet-stream", headers)


class Rejection(Exception):
    """Rejects a request in the control process. An underscore in a header's name stands for a hyphen."""

    def __init__(self, status: HTTPStatus, reason: str = "", **headers: str) -> None:
        super().__init__(reason or status.phrase)
        self.status = status
        self.headers = tuple((name.replace("_", "-"), value) for name, value in headers.items())

    def to_text_response(self) -> WebResponse:
        """Return the rejection as plain text."""
        return WebResponse(self.status, f"{self}\n".encode(), TEXT_PLAIN, self.headers)
