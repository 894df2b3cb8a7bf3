"""Passes each request to the policy's handler for it, or applies the built-in default action if there is none.

The defaults run in compiled code, so a BYE or an OPTIONS ping never enters the interpreter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import cython

from proxy.api.public.reply import to_public_reply
from proxy.api.public.request import to_public_request
from proxy.api.public.request_dialog import recipient_supports
from proxy.api.public.request_pbx import transfer_call
from proxy.constants import DIALOG_FORMING_METHODS
from proxy.core.proxy_request import ProxyRequest
from proxy.errors import BadMessage
from proxy.features.blf.subscribe import handle_blf_subscribe
from proxy.features.media.quality_reports import accept_quality_report
from proxy.limits.causes import PRELOADED_ROUTE
from proxy.sip.header_ids import ROUTE

ANY_METHOD = "*"  # the key of a handler for all methods that have none of their own


class InitialRequestHandler:
    """A policy's `on_request` handler for one SIP method, with the decorator's options.

    The options say whether to add Record-Route, and whether to accept requests with a preloaded
    Route.
    """

    def __init__(
        self, method: str, function: Callable[..., Any], adds_record_route: bool, allows_preloaded_route: bool
    ) -> None:
        self.function = function
        self.adds_record_route = adds_record_route and method in DIALOG_FORMING_METHODS
        self.allows_preloaded_route = allows_preloaded_route


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class UnhandledRequestAction:
    """The awaitable that handles a request for which the policy has no handler. It replies with
    `status`, or relays the request if that is 0.

    It acts only when awaited, so that its exceptions are handled like those of a policy's handler.
    """

    request: ProxyRequest
    status: int
    reason: str
    headers: bytes

    def __await__(self) -> UnhandledRequestAction:
        return self

    def __next__(self) -> None:
        if self.status:
            self.request.reply(self.status, self.reason, self.headers, b"")
        else:
            self.request.relay(None, None, None, False)
        raise StopIteration


class HandlerDispatcher:
    """Holds the handlers that a policy has registered, and selects the one to run for each request."""

    def __init__(
        self,
        initial_handlers: dict[str, InitialRequestHandler],
        in_dialog: dict[str, Callable[..., Any]],
        on_reply: Any,
        accepts_quality_reports: bool,
    ) -> None:
        self._fallback_initial_handler = initial_handlers.get(ANY_METHOD)
        self._fallback_in_dialog_handler = in_dialog.get(ANY_METHOD)
        self._initial_request_handlers = initial_handlers
        self._in_dialog_handlers = in_dialog
        self._reply_handler = on_reply
        self._accepts_quality_reports = accepts_quality_reports
        self._allow_header = build_allow_header(initial_handlers)

    def route(self, request: ProxyRequest) -> Any:
        """Choose the policy's handler for a request, and return the awaitable that runs it."""
        try:
            if request.message.max_forwards == 0 and not _is_local_register_or_options(request):
                return _make_default_action(request, 483)
            if request.in_dialog:
                return self._route_in_dialog(request)
            return self._route_initial(request)
        except BadMessage as error:
            return _raise_parse_error_when_awaited([error])

    def run_on_reply_handler(self, request: ProxyRequest, reply: Any) -> None:
        """Call the policy's `on_reply` handler with a response that is about to be forwarded, and
        with the request that it belongs to.
        """
        self._reply_handler(to_public_request(request), to_public_reply(request, reply))

    def _route_initial(self, request: ProxyRequest) -> Any:
        method = request.method
        handler = self._initial_request_handlers.get(method)
        has_route = request.message.has(ROUTE) and len(request.forwarding.get_remaining_routes()) > 0
        if handler is None:
            is_ping = method == "OPTIONS" and not has_route and request.is_for_us
            if is_ping and not request._parsed_uri().user:
                return _make_default_action(request, 200)
            handler = self._fallback_initial_handler
        if has_route and (handler is None or not handler.allows_preloaded_route):
            request.failure_cause = PRELOADED_ROUTE
            return _make_default_action(request, 403, "Preload Route denied")
        if handler is None:
            return _make_default_action(request, 405, "", self._allow_header)
        if handler.adds_record_route:
            request.forwarding.adds_record_route = True
        return handler.function(to_public_request(request))

    def _route_in_dialog(self, request: ProxyRequest) -> Any:
        if not request.has_own_route:
            return _handle_in_dialog_without_own_route(request, self._accepts_quality_reports)
        if not self._in_dialog_handlers:
            return _default_in_dialog_action(request)
        handler = self._in_dialog_handlers.get(request.method, self._fallback_in_dialog_handler)
        return _default_in_dialog_action(request) if handler is None else _run_in_dialog_handler(handler, request)


class CatchAllRequestDispatcher:
    """The dispatcher of a policy that passes all requests to its `on_every_request` handler."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._handler = function

    def route(self, request: ProxyRequest) -> Any:
        """Call the policy's `on_every_request` handler with a request, and return the resulting coroutine."""
        return self._handler(to_public_request(request))


def build_allow_header(methods: Collection[str]) -> bytes:
    """Return the Allow header line for a 405 response. `methods` are the SIP methods for which the
    policy has handlers.
    """
    call_methods = ["INVITE", "ACK", "CANCEL", "BYE"] if "INVITE" in methods else []
    other_methods = sorted({*methods, "OPTIONS"} - {"INVITE", ANY_METHOD, *call_methods})
    return f"Allow: {', '.join(call_methods + other_methods)}\r\n".encode()


def _is_local_register_or_options(request: ProxyRequest) -> bool:
    """Return True for a REGISTER or OPTIONS to this server, which may have Max-Forwards 0. See RFC
    3261 §16.3 step 3.
    """
    return request.method in ("REGISTER", "OPTIONS") and request.is_for_us


def _default_in_dialog_action(request: ProxyRequest) -> Any:
    """Return the awaitable that handles an in-dialog request by default. The request is relayed,
    unless it is a REFER and its recipient does not support REFER. The server then performs the
    transfer itself.
    """
    may_be_refer = request.message.data[request.message.start] == ord("R")  # cheaper than a str
    if may_be_refer and request.method == "REFER" and not recipient_supports(request, "REFER"):
        return transfer_call(request)
    return _make_default_action(request, 0)


async def _run_in_dialog_handler(handler: Callable[..., Any], request: ProxyRequest) -> None:
    """Run an `on_in_dialog` handler; apply the default if it did not reply, relay or drop."""
    await handler(to_public_request(request))
    is_handled = request.final_status or request.dropped or request.fallback_response_status
    if not is_handled and request.outcome is None:
        await _default_in_dialog_action(request)


async def _handle_in_dialog_without_own_route(request: ProxyRequest, accepts_quality_reports: bool) -> None:
    """Handle an in-dialog request that lacks the signed Route entry from this server's Record-Route.

    A BLF or presence SUBSCRIBE is served locally, and so is a voice quality report if
    `accepts_quality_reports` is set. Any other request gets 404.
    """
    if request.method == "SUBSCRIBE" and await handle_blf_subscribe(request, False):
        return
    if not (accepts_quality_reports and accept_quality_report(request)):
        request.reply(404, "Not here")


async def _raise_parse_error_when_awaited(errors: list[BadMessage]) -> None:
    """Raise the `BadMessage` of a malformed request. This coroutine runs in place of the policy's
    handler, so that the request is rejected with the error's status code. The error is passed in a
    list to avoid a reference cycle.
    """
    raise errors.pop()


def _make_default_action(request: ProxyRequest, status: int, reason: str = "", headers: bytes = b"") -> Any:
    action = UnhandledRequestAction.__new__(UnhandledRequestAction)
    action.request = request
    action.status = status
    action.reason = reason
    action.headers = headers
    return action
