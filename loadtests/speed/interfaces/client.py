"""A member of staff without a browser."""

from __future__ import annotations

import re
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from typing import Any, Final
from urllib.parse import urlencode

from loadtests.nodes.servers import PASSWORD, ServerFailed
from workers.control.web.exchange import API_PATH

_BOUNDARY: Final = "benchmark-boundary"
_DELIMITER: Final = f"--{_BOUNDARY}".encode()


class ConsoleClient:
    """Logs in to the console. For the REST API, it sends the account's name as its token."""

    def __init__(self, port: int, name: str) -> None:
        self._port, self._name, self._cookies = port, name, SimpleCookie()
        self._csrf = _find_csrf_token(self.request("GET", "/login"))
        fields = {"name": name, "password": PASSWORD, "next": "/changes"}
        self._csrf = _find_csrf_token(self.request("POST", "/login", self.encode_form(fields)))

    def encode_form(self, fields: dict[str, Any], file: bytes | None = None) -> bytes:
        """Return the body of a form, which with a file is multipart."""
        fields = {"csrf": self._csrf, **fields}
        if file is None:
            return urlencode(fields).encode()
        head = b'%b\r\nContent-Disposition: form-data; name="%b"%b\r\n\r\n'
        parts = [head % (_DELIMITER, name.encode(), b"") + f"{value}".encode() for name, value in fields.items()]
        parts += [head % (_DELIMITER, b"file", b'; filename="file.csv"') + file, _DELIMITER + b"--\r\n"]
        return b"\r\n".join(parts)

    def request(self, method: str, url: str, body: bytes | None = None) -> bytes:
        """Return the body of the response, after any redirect. Raise ServerFailed for an error."""
        headers = {
            "Cookie": "; ".join(f"{name}={each.value}" for name, each in self._cookies.items()),
            "Content-Type": "application/x-www-form-urlencoded",
            "Origin": f"http://127.0.0.1:{self._port}",
        }
        if body and body.startswith(_DELIMITER):
            headers["Content-Type"] = f"multipart/form-data; boundary={_BOUNDARY}"
        if url.startswith(API_PATH):
            headers = {"Authorization": f"Bearer token-{self._name}"}
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=300)) as connection:
            connection.request(method, url, body, headers)
            response = connection.getresponse()
            content = response.read()
        for cookie in response.headers.get_all("Set-Cookie", []):
            self._cookies.load(cookie)
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise ServerFailed(f"{method} {url}: {response.status} {content[:2_000]!r}")
        return self.request("GET", location) if (location := response.headers["Location"]) else content


def _find_csrf_token(page: bytes) -> str:
    match = re.search(rb'name="csrf" value="([^"]+)"', page)
    assert match is not None
    return match[1].decode()
