"""The console's pages."""

from __future__ import annotations

import base64
import hashlib
import re
from functools import partial
from html import escape
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

from workers.control.api.kept_resources import KeptResources
from workers.control.commands import CommandRegistry
from workers.control.health import collect_health_check_inputs, evaluate_current_health
from workers.control.markup import SCRIPT, STYLESHEET
from workers.control.status_page import StatusPage, run_button_action
from workers.control.web.exchange import WebRequest, WebResponse
from workers.runtime.child import ChildProcessContext

STATIC_FILES: Final[dict[str, WebResponse]] = {}
_HTML: Final = "text/html; charset=utf-8"
_STYLE_HASH, _SCRIPT_HASH = (
    base64.b64encode(hashlib.sha256(text.encode()).digest()).decode() for text in (STYLESHEET, SCRIPT)
)
_POLICY: Final = (
    f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; script-src 'sha256-{_SCRIPT_HASH}'; "
    "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
)


def preload() -> None:
    """Prepare what all forks share. The status page needs only its imports."""


def render_login_page(message: str, next_path: str, csrf_token: str) -> bytes:
    """Return the login form."""
    return (
        f"<!doctype html><html lang=en><title>Log in</title><p>{escape(message)}<form method=post action=/login>"
        f'<input type=hidden name=csrf value="{csrf_token}"><input type=hidden name=next value="{escape(next_path)}">'
        "<label>Name <input name=name></label> <label>Password <input type=password name=password></label> "
        "<button>Log in</button></form>"
    ).encode()


def render_error_page(status: HTTPStatus, text: str) -> bytes:
    """Return a page that explains an error."""
    return f"<!doctype html><html lang=en><title>{status.phrase}</title><p>{escape(text)}".encode()


class Console:
    """Serves the status page, in a fork."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        commands: CommandRegistry,
        resources: KeptResources,
        write_lock_fd: int,
    ) -> None:
        self._context = process_context
        self._commands = commands

    def handle(self, request: WebRequest) -> WebResponse:
        """Return the response to an authenticated request."""
        operator = request.operator
        if operator.tenant:
            return _reject(HTTPStatus.FORBIDDEN, f"The account {operator.name} is limited to one tenant.")
        if request.path != "/":
            return _reject(HTTPStatus.NOT_FOUND, "There is no such page.")
        if request.method == "POST":
            outcome = run_button_action(partial(self._commands.call_as, operator), dict(request.form)).decode()
            if outcome.startswith("/"):
                return WebResponse(HTTPStatus.SEE_OTHER, b"", _HTML, (("Location", outcome),))
            return _reject(HTTPStatus.CONFLICT if operator.may_change_server else HTTPStatus.FORBIDDEN, outcome)
        health = evaluate_current_health(collect_health_check_inputs(self._context.tables))
        page = StatusPage(self._context, self._commands, health, operator.may_change_server)
        html = page.render(dict(parse_qsl(request.query, True)))
        field = f'<input type=hidden name=csrf value="{request.csrf_token}">'.encode()
        html = re.sub(rb"<form[^>]*method=.?post[^>]*>", lambda form: form[0] + field, html)
        return WebResponse(HTTPStatus.OK, html, _HTML, (("Content-Security-Policy", _POLICY),))


def _reject(status: HTTPStatus, text: str) -> WebResponse:
    return WebResponse(status, render_error_page(status, text), _HTML)
