"""Finds the page or the action of a request, and renders its outcome."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from importlib import import_module
from typing import Any, Final, NamedTuple

from workers.control.commands import CommandRegistry
from workers.control.console.labels import SettingLabels
from workers.control.console.rendering import ENVIRONMENT, HTML
from workers.control.console.visit import ACTIONS, PAGES, Done, Form, Redirect, View, Visit
from workers.control.operations import access
from workers.control.operations.context import OperationContext, reporting_bugs
from workers.control.operations.kept_resources import KeptResources
from workers.control.operations.results import Download
from workers.control.path_templates import match_path
from workers.control.web.exchange import WebRequest, WebResponse, make_download_response
from workers.provisioning.problems import ApiProblem
from workers.runtime.child import ChildProcessContext

_FORCE_REMEDY: Final = ", or force it"  # only the command line and the API can


def preload() -> None:
    """Import the pages and compile the templates, so that no fork has to."""
    import_module("workers.control.console.pages")
    for name in ENVIRONMENT.list_templates():
        ENVIRONMENT.get_template(name)


class FailedForm(NamedTuple):
    """A rejected form, which its page shows again with the submitted values."""

    id: str
    values: Form
    problem: ApiProblem

    @property
    def is_shown_at_fields(self) -> bool:
        """True if each error concerns a field of the form."""
        names = [re.sub(r"\[.*", "", name) for name, _ in self.problem.errors]
        return bool(self.id and names) and all(name in self.values or f"shown.{name}" in self.values for name in names)

    @property
    def explanation(self) -> str:
        """What is wrong, without the names that the API has for the fields."""
        reasons = "; ".join(dict.fromkeys(text for _, text in self.problem.errors))
        return (reasons if self.is_shown_at_fields else str(self.problem)).replace(_FORCE_REMEDY, "")

    def find_error(self, field: str) -> str:
        """Return what is wrong with a field, or with an item of it; "" if nothing is."""
        errors = self.problem.errors
        texts = (text for name, text in errors if name == field or name.startswith((f"{field}.", f"{field}[")))
        return "; ".join(texts).replace(_FORCE_REMEDY, "")


class Console:
    """Responds to authenticated requests. It runs in a fork, so it may block."""

    def __init__(
        self, process: ChildProcessContext, commands: CommandRegistry, resources: KeptResources, write_lock_fd: int
    ) -> None:
        self._make_context = partial(OperationContext, process, commands, resources, write_lock_fd)

    def handle(self, request: WebRequest) -> WebResponse:
        """Return the response to a GET of a page, or to the POST of a form."""
        exchange = _Exchange(self._make_context(request.operator), request)
        if request.method == "POST":
            return exchange.run_action()
        return exchange.show_page(f"{request.path}?{request.query}" if request.query else request.path)


class _Exchange:
    """One request, with what its page says about the action that has led to it."""

    def __init__(self, context: OperationContext, request: WebRequest) -> None:
        self._context, self._request = context, request
        self._done: Done | None = None
        self._failed: FailedForm | None = None

    def run_action(self) -> WebResponse:
        """Run a form's action, and show the page that follows it. A preview returns only its part of the page."""
        request, form = self._request, Form(self._request.form, self._request.files)
        back = form["back"] if _has_page(form["back"]) else "/"
        try:
            outcome = self._call(ACTIONS, request.path, Visit(self._context, request.query, form))
        except ApiProblem as problem:
            if "preview" in form:
                return self._render(View("parts/preview_error.html", {"problem": problem}), back, problem.status)
            request.operator.audit(self._context.process.log, f"POST {request.path}", problem.status.value)
            self._failed = FailedForm(form["form"], form, problem)
            return self.show_page(back, problem.status)
        if isinstance(outcome, View):
            return self._render(outcome, back, HTTPStatus.OK)
        self._done = outcome
        return self.show_page(outcome.url or back)

    def show_page(self, url: str, status: HTTPStatus = HTTPStatus.OK) -> WebResponse:
        """Return the page at a URL, or the one that says why it cannot be shown."""
        path, _, query = url.partition("?")
        try:
            outcome = self._call(PAGES, path, Visit(self._context, query))
            if isinstance(outcome, Download):
                return make_download_response(*outcome)
            if isinstance(outcome, Redirect) and self._request.method == "POST":
                return self.show_page(outcome.url, status)
            if isinstance(outcome, Redirect):
                return WebResponse(HTTPStatus.SEE_OTHER, b"", HTML, (("Location", outcome.url),))
            with reporting_bugs(self._context):
                return self._render(outcome, url, status)
        except ApiProblem as problem:
            return self._render(View("error.html", {"problem": problem}), url, problem.status)

    def _call(self, table: Mapping[str, Callable[..., Any]], path: str, visit: Visit) -> Any:
        for template, function in table.items():
            if (values := match_path(template, path)) is not None and "\0" not in "".join(values.values()):
                with reporting_bugs(self._context):
                    return function(visit, **values)
        raise ApiProblem(HTTPStatus.NOT_FOUND, "There is no such page.")

    def _render(self, view: View, url: str, status: HTTPStatus) -> WebResponse:
        context, operator = self._context, self._request.operator
        labels = SettingLabels(context.resources)
        shared = {
            "operator": operator,
            "may_sell": access.may_sell(operator),
            "has_database": context.has_database,
            "tracks_calls": context.config.dialog.enabled,
            "name_field": labels.name_field,
            "name_settings": labels.name_settings,
            "node_id": context.config.node.id,
            "csrf": self._request.csrf_token,
            "page_url": url if _has_page(url) else "/",
            "done": self._done,
            "failed": self._failed,
            "pending": context.pending,
        }
        return WebResponse(
            status, ENVIRONMENT.get_template(view.template).render(shared | view.variables).encode(), HTML
        )


def _has_page(url: str) -> bool:
    return any(match_path(template, url.partition("?")[0]) is not None for template in PAGES)
