"""A console that returns what it receives, for the tests of everything in front of the pages."""

from __future__ import annotations

import os
import time
from http import HTTPStatus
from typing import Any

import orjson
import pytest

from workers.control import console
from workers.control.web.exchange import WebRequest, WebResponse


class EchoConsole:
    def __init__(self, _context: Any, commands: Any, *_: Any) -> None:
        self._commands = commands

    def handle(self, request: WebRequest) -> WebResponse:
        if request.path == "/crash":
            os._exit(1)
        if request.path == "/hang":
            time.sleep(60)
        if request.path == "/download":
            return WebResponse(HTTPStatus.OK, bytes(range(256)) * int(request.query), "text/csv")
        fields = request._asdict() | {
            "operator": request.operator._asdict(),
            "files": {field: [file.name, len(file.content)] for field, file in request.files.items()},
            "body": len(request.body),
            "pid": os.getpid(),
            "warnings": self._commands.call("warnings", [])["Warnings"],
        }
        return WebResponse(HTTPStatus.OK, orjson.dumps(fields), "application/json")


def use_echo_console(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the console's pages by JSON."""

    def render_login_page(message: str, next_path: str, csrf_token: str) -> bytes:
        return orjson.dumps({"message": message, "next": next_path, "csrf_token": csrf_token})

    monkeypatch.setattr(console, "Console", EchoConsole)
    monkeypatch.setattr(console, "preload", lambda: None)
    monkeypatch.setattr(console, "render_login_page", render_login_page)
    monkeypatch.setattr(console, "render_error_page", lambda _, text: orjson.dumps({"message": text}))
    monkeypatch.setattr(console, "STATIC_FILES", {"/static/a.css": WebResponse(HTTPStatus.OK, b"{}", "text/css")})
