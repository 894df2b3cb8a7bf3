"""A minimal client for the provisioning API."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, Final, NamedTuple

API_BEARER_TOKEN: Final = "token-for-tests"


class ApiResponse(NamedTuple):
    status: int
    body: Any  # parsed JSON, or None
    headers: dict[str, str]


def build_control_section_toml(port: int) -> str:
    """Return the `[control]` section that enables the API on a loopback port."""
    return f'[control]\nhttp = "127.0.0.1:{port}"\napi_token = "{API_BEARER_TOKEN}"\n'


class ApiClient:
    """Sends requests to the API of a node on this machine."""

    def __init__(self, port: int) -> None:
        self.port = port

    def request(self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> ApiResponse:
        """Send a request for a path below /api/v1. A body that is not `bytes` is sent as JSON."""
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
        all_headers = {"Authorization": f"Bearer {API_BEARER_TOKEN}", **(headers or {})}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(method, f"/api/v1/{path}", body, all_headers)
            response = connection.getresponse()
            data = response.read()
        return ApiResponse(response.status, json.loads(data) if data else None, dict(response.headers))

    def request_and_assert_status(self, status: int, method: str, path: str, body: Any = None) -> Any:
        """Send a request, assert its status, and return the response body."""
        reply = self.request(method, path, body)
        assert reply.status == status, (method, path, reply)
        return reply.body

    def is_up(self) -> bool:
        """Return True once the node accepts HTTP connections."""
        try:
            return self.request("GET", "openapi.json").status == 200
        except ConnectionError:
            return False
