"""Renders the console's pages from a process's tables, without HTTP."""

from types import SimpleNamespace
from urllib.parse import urlencode

from tests.support.servers.console_site import Page
from tests.support.workers.control_client import OPERATOR
from workers.control import console
from workers.control.commands import CommandRegistry
from workers.control.operations.kept_resources import KeptResources
from workers.control.web.exchange import WebRequest


def page(context, path: str = "", results=None, operator=OPERATOR, **fields: str) -> str:
    """Return the HTML at a path, by default the overview or a search. `results` replace those of some commands."""
    console.preload()
    commands = CommandRegistry(context)
    stubs = SimpleNamespace(call=lambda name, params: (results or {}).get(name) or commands.call(name, params))
    request = WebRequest("GET", path or ("/search" if fields else "/"), urlencode(fields), {}, b"", operator)
    while True:
        response = console.Console(context, stubs, KeptResources(context), -1).handle(request)
        if response.status != 303:
            assert response.status != 500
            return response.body.decode()
        path, _, query = dict(response.headers)["Location"].partition("?")
        request = request._replace(path=path, query=query)


def visible_text(html: str) -> str:
    return Page(200, {"Content-Type": "text/html"}, html.encode()).text
