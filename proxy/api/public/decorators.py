"""The decorators that register a policy's handlers.

A registration is stored in the namespace of the module that is being executed. So there is no
global state, and a module that the policy imports keeps its handlers when the policy is reloaded.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from types import FrameType
from typing import Any, Final, NamedTuple, Protocol, TypeVar, overload

from pydantic import BaseModel

from proxy.api.public.dispatch import ANY_METHOD
from proxy.api.public.records import Event
from proxy.api.public.reply import Reply
from proxy.api.public.request import Request
from proxy.api.public.server import Server
from proxy.api.public.values import Branch
from proxy.features.auth.user_settings import SETTINGS_MODEL_LIST_GLOBAL_NAME, SettingsSchema
from proxy.features.tasks.task import TASK_LIST_GLOBAL_NAME, Parameters, Result, Task
from proxy.limits.bounds import MAX_POLICY_LOOKUP_SECONDS
from proxy.shm.policy_events import CALL_EVENT_NAMES, EVENT_NAMES

MAX_JOB_INTERVAL_S: Final = 2_592_000  # longest interval of a periodic job: 30 days
# the name of the list in a module's namespace
HANDLER_LIST_GLOBAL_NAME: Final = "__sipherd_handlers__"
# The parameters of each kind of handler.
PARAMETERS_BY_HANDLER_KIND: Final[dict[str, dict[str, type]]] = {
    "on_request": {"request": Request},
    "on_in_dialog": {"request": Request},
    "on_every_request": {"request": Request},
    "on_reply": {"request": Request, "reply": Reply},
    "on_branch": {"request": Request, "branch": Branch},
    "on_start": {"server": Server},
    "on_event": {"server": Server, "event": Event},
    "every": {"server": Server},
    "password_source": {"server": Server, "username": str, "realm": str},
}
_SYNCHRONOUS_DECORATORS: Final = ("on_reply", "on_branch")
_METHOD_PATTERN: Final = re.compile(r"[A-Z][A-Z0-9_-]*")

RequestHandler = TypeVar("RequestHandler", bound=Callable[[Request], Coroutine[Any, Any, None]])
ReplyHandler = TypeVar("ReplyHandler", bound=Callable[[Request, Reply], None])
BranchHandler = TypeVar("BranchHandler", bound=Callable[[Request, Branch], None])
TaskHandler = TypeVar("TaskHandler", bound=Callable[[Server], Coroutine[Any, Any, None]])
EventHandler = TypeVar("EventHandler", bound=Callable[[Server, Event], Coroutine[Any, Any, None]])
PasswordSource = TypeVar("PasswordSource", bound=Callable[[Server, str, str], Coroutine[Any, Any, str | None]])
SettingsModel = TypeVar("SettingsModel", bound=type[BaseModel])


class HandlerRegistration(NamedTuple):
    """A policy function that a decorator such as `@on_request` has registered as a handler.
    `decorator_name` is the decorator's name, and `methods_or_events` are the SIP methods or event
    names to handle.
    """

    decorator_name: str
    function: Callable[..., Any]
    methods_or_events: tuple[str, ...]
    options: dict[str, Any]
    source_location: str  # "file:line" of the decorator


@overload
def on_request(handler: RequestHandler, /) -> RequestHandler: ...
@overload
def on_request(
    *methods: str, record_route: bool = True, preloaded_route: bool = False
) -> Callable[[RequestHandler], RequestHandler]: ...
def on_request(*methods: Any, record_route: bool = True, preloaded_route: bool = False) -> Any:
    """Register `async def handler(request)` for initial requests, which are outside a dialog.

    Without a handler, a method gets 405, and an OPTIONS request to the server itself gets 200.
    Forwarded and transferred calls enter the INVITE handler too.

    Args:
        methods: The methods to handle. With none, the handler gets all that have no other handler,
            except OPTIONS requests to the server itself.
        record_route: Add Record-Route to INVITE, SUBSCRIBE and REFER requests.
        preloaded_route: Also pass requests with a Route to another host, which otherwise get 403.
            `relay` follows such a Route, so the handler must trust the sender.

    Raises:
        TypeError: The handler is not an `async def` with one parameter.
        ValueError: A method is invalid, or is ACK or CANCEL, which the server handles.

    Example:
        @sipherd.on_request("INVITE", "MESSAGE")
        async def to_phones(request: sipherd.Request) -> None:
            request.relay(request.lookup())
    """
    options = {"adds_record_route": record_route, "allows_preloaded_route": preloaded_route}
    return _register_for_methods("on_request", methods, options)


@overload
def on_in_dialog(handler: RequestHandler, /) -> RequestHandler: ...
@overload
def on_in_dialog(*methods: str) -> Callable[[RequestHandler], RequestHandler]: ...
def on_in_dialog(*methods: Any) -> Any:
    """Register `async def handler(request)` for in-dialog requests that have our signed Route.

    If the handler neither replies, relays nor drops, the server then does what it would do without
    a handler: it carries out a call transfer, and relays any other request.

    Args:
        methods: The methods to handle. With none, the handler gets all that have no other handler.

    Raises:
        TypeError: The handler is not an `async def` with one parameter.
        ValueError: A method is invalid, or is ACK or CANCEL, which the server handles.

    Example:
        @sipherd.on_in_dialog("INVITE", "UPDATE")
        async def no_video(request: sipherd.Request) -> None:
            request.sdp.disable_media("video")
    """
    return _register_for_methods("on_in_dialog", methods, {})


@overload
def on_every_request(handler: RequestHandler) -> RequestHandler: ...
@overload
def on_every_request(
    *, acks: bool = False, default_checks: bool = True
) -> Callable[[RequestHandler], RequestHandler]: ...
def on_every_request(handler: Any = None, *, acks: bool = False, default_checks: bool = True) -> Any:
    """Register `async def handler(request)` for all requests, including those that the server would route itself.

    This is the model of a Kamailio or OpenSIPS script, so `sipherd convert` uses it. The handler
    itself must add Record-Route, check `came_by_our_route` before it relays an in-dialog request,
    reject preloaded routes and respond to OPTIONS. The server still handles CANCEL, and `save` and the
    relay methods check the sender and the caller ID as in any other handler. A policy with
    this handler can have no `on_request` or `on_in_dialog` handler.

    With `acks=True`, the handler runs for each retransmission of an ACK. By then the server has restored
    From and To, undone topology hiding, adjusted the CSeq, addressed the other leg of a transferred call,
    and passed the SDP through the media relay. The server still handles the ACK for a parked call, and
    that for a failure response unless a crash or a failover has lost the transaction. For an ACK:

    - `relay` forwards it statelessly to all targets, and ignores q values and timeouts. The status is 200
      at once, which does not prove delivery. It is 480 without targets, and 500 after `drop`, in a loop,
      or at the limit of Max-Forwards or Max-Breadth.
    - `relay_to` follows this server's Route. Without one, use `relay(next_hop=gateway.uri)` with
      `select_gateways` and the INVITE's `key`.
    - Without a relay, or after an exception, the ACK is dropped, and the callee ends the call after 32 s.
    - `reply`, `challenge`, `save`, `pick_up` and `unpark` do nothing, and `authorize` returns None
      (RFC 3261 §22.1). Other methods work as for a BYE.

    Args:
        acks: Also pass the ACKs that match no transaction, such as the ACK for a 2xx. The server
            then drops each one that the handler does not relay. Responses to an ACK are ignored.
        default_checks: With False, the server authenticates no sender, screens no caller ID, hides no withheld
            number and trusts all gateways alike, so the handler must do all that. It is for converted scripts.

    Raises:
        TypeError: The handler is not an `async def` with one parameter.

    Example:
        @sipherd.on_every_request
        async def route(request: sipherd.Request) -> None:
            if request.in_dialog and request.came_by_our_route:
                request.relay()
            elif request.in_dialog or request.has_route:
                request.reply(403)
            else:
                request.record_route()
                request.relay(request.lookup())
    """
    options = {"acks": acks, "default_checks": default_checks}
    register = partial(_register_handler, "on_every_request", options=options)
    return register if handler is None else register(handler)


def on_reply(handler: ReplyHandler) -> ReplyHandler:
    """Register `def handler(request, reply)` for each response that is forwarded upstream.

    That includes responses to in-dialog requests and retransmitted 2xx responses. If the handler
    raises an exception, the response is forwarded unchanged.

    Raises:
        TypeError: The handler is not a plain `def` with two parameters.

    Example:
        @sipherd.on_reply
        def hide_software(request: sipherd.Request, reply: sipherd.Reply) -> None:
            del reply.headers["Server"]
    """
    return _register_handler("on_reply", handler)


def on_branch(handler: BranchHandler) -> BranchHandler:
    """Register `def handler(request, branch)` for each target of an initial request.

    It runs inside `relay`, and inside `relay_to` for each gateway, before anything is sent.

    Raises:
        TypeError: The handler is not a plain `def` with two parameters.

    Example:
        @sipherd.on_branch
        def per_carrier(request: sipherd.Request, branch: sipherd.Branch) -> None:
            if branch.gateway == "south":
                branch.uri = branch.uri.replace(user=branch.uri.user.removeprefix("+"))
    """
    return _register_handler("on_branch", handler)


def on_start(handler: TaskHandler) -> TaskHandler:
    """Register `async def handler(server)` to run in each worker that has loaded the policy.

    That happens at start-up, after a reload, and when a worker is replaced. The worker already
    handles requests while the handler awaits something.

    Raises:
        TypeError: The handler is not an `async def` with one parameter.

    Example:
        @sipherd.on_start
        async def load_names(server: sipherd.Server) -> None:
            result = await server.sql_query("SELECT number, name FROM departments")  # at most 200 rows
            if not result.ok:
                server.log("names not loaded", "error", failure=result.failure)
            NAMES.update((row["number"], row["name"]) for row in result.rows)
    """
    return _register_handler("on_start", handler)


def on_event(*names: str, profile: str = "") -> Callable[[EventHandler], EventHandler]:
    """Register `async def handler(server, event)` for events of this node. No webhook is needed.

    One worker gets each event. An event is lost if that worker crashes or is overloaded, so use
    CDRs or the webhook for billing.

    Args:
        names: The event types of docs/webhook.md, such as "registered" or "call_ended".
        profile: Run the handler only for calls in this dialog profile. The events of other calls then cost much less.
            If `[dialog]` does not declare the profile, the handler never runs, and `sipherd check` warns.

    Raises:
        TypeError: The handler is not an `async def` with two parameters.
        ValueError: A name is unknown, none is given, or `profile` is given for an event that is not about a call.

    Example:
        @sipherd.on_event("registered")
        async def welcome(server: sipherd.Server, event: sipherd.Event) -> None:
            server.log("new phone", aor=event.data["aor"])
    """
    if not names or not all(name in EVENT_NAMES for name in names):
        raise ValueError(f"on_event() takes one or more of these names: {', '.join(EVENT_NAMES)}")
    if profile and not set(names) <= set(CALL_EVENT_NAMES):
        raise ValueError(f"on_event() takes a profile only with these names: {', '.join(CALL_EVENT_NAMES)}")
    return lambda handler: _register_handler("on_event", handler, names, {"profile": profile})


def every(seconds: float, *, tag: str = "") -> Callable[[TaskHandler], TaskHandler]:
    """Register `async def handler(server)` to run at start-up and then periodically.

    One worker per node runs it, and runs never overlap. A policy may have 32 such handlers.

    Args:
        seconds: The interval, from 1 second to 30 days.
        tag: Run only on the node that is active for this sharing tag.

    Raises:
        TypeError: The handler is not an `async def` with one parameter.
        ValueError: The interval is out of range.

    Example:
        @sipherd.every(300)
        async def clean_up(server: sipherd.Server) -> None:
            await server.sql_execute("DELETE FROM vouchers WHERE used = 1")
    """
    if not 1 <= seconds <= MAX_JOB_INTERVAL_S:
        raise ValueError(f"every() takes 1 to {MAX_JOB_INTERVAL_S} seconds, not {seconds!r}")
    return lambda handler: _register_handler("every", handler, options={"interval_s": seconds, "sharing_tag": tag})


def password_source(handler: PasswordSource) -> PasswordSource:
    """Register `async def handler(server, username, realm)` in place of the `subscriber` table.

    `realm` is the user's domain. If `[auth] realm` differs and that gives no user, the handler is called again with it.
    The handler returns the password, "0x" followed by an HA1, or None for an unknown user. It has
    two seconds. It raises LookupError or OSError if its source is down. Results are cached.

    Raises:
        TypeError: The handler is not an `async def` with three parameters.

    Example:
        @sipherd.password_source
        async def password(server: sipherd.Server, username: str, realm: str) -> str | None:
            return PASSWORDS.get(username)
    """
    return _register_handler("password_source", handler)


def user_settings(model: SettingsModel) -> SettingsModel:
    """Declare the pydantic model of `User.settings`. The command line, the REST API and CSV imports validate with it.

    A policy has at most one such model. Every field needs a default.

    Raises:
        TypeError: The class is not a pydantic model, or a field has no default or has an alias.

    Example:
        import pydantic


        @sipherd.user_settings
        class Service(pydantic.BaseModel):
            do_not_disturb: bool = False
            channels: pydantic.PositiveInt = 2
    """
    _loading_module_frame().f_globals.setdefault(SETTINGS_MODEL_LIST_GLOBAL_NAME, []).append(SettingsSchema(model))
    return model


class TaskDecorator(Protocol):
    """The type of `task(timeout=...)`."""

    @overload
    def __call__(self, function: Callable[Parameters, Coroutine[Any, Any, Result]], /) -> Task[Parameters, Result]: ...
    @overload
    def __call__(self, function: Callable[Parameters, Result], /) -> Task[Parameters, Result]: ...


@overload
def task(function: Callable[Parameters, Coroutine[Any, Any, Result]], /) -> Task[Parameters, Result]: ...
@overload
def task(function: Callable[Parameters, Result], /) -> Task[Parameters, Result]: ...
@overload
def task(*, timeout: float = 5.0) -> TaskDecorator: ...
def task(function: Any = None, /, *, timeout: float = 5.0) -> Any:
    """Make a function run in its own process, where it may use any library. Handlers await its calls.

    An `async def` runs on an asyncio loop, and a `def` in a thread pool. Arguments and results are plain data,
    dataclasses included. A call runs even if it is not awaited; awaiting a failed one raises `TaskError`.

    Args:
        timeout: The time limit of a call in seconds, at most 300. It is rounded to tenths.

    Raises:
        TypeError: The decorated object is not a function that returns a value.
        ValueError: The timeout is out of range.

    Example:
        @sipherd.task(timeout=0.5)
        async def carrier_for(number: str) -> bytes | None:
            return await redis_client.get(f"route:{number}")
    """
    if not 0 < timeout <= MAX_POLICY_LOOKUP_SECONDS:
        raise ValueError(f"a task's timeout must be positive and at most {MAX_POLICY_LOOKUP_SECONDS} seconds")
    if function is None:
        return partial(task, timeout=timeout)
    if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("write @sipherd.task or @sipherd.task(timeout=...) above a function without `yield`")
    new_task: Task[..., Any] = Task(function, timeout)
    _loading_module_frame().f_globals.setdefault(TASK_LIST_GLOBAL_NAME, []).append(new_task)
    return new_task


def _loading_module_frame() -> FrameType:
    """Return the stack frame of the module that is being executed."""
    frame = sys._getframe(1)
    while frame.f_code.co_name != "<module>" and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _register_for_methods(kind: str, methods: tuple[Any, ...], options: dict[str, Any]) -> Any:
    if len(methods) == 1 and callable(methods[0]):  # the decorator was written without ()
        return _register_handler(kind, methods[0], (ANY_METHOD,), options)
    for method in methods:
        if not isinstance(method, str) or not _METHOD_PATTERN.fullmatch(method):
            raise ValueError(f'{kind}() takes methods in upper case, as in "INVITE": {method!r}')
        if method == "ACK":
            raise ValueError("ACK never reaches a handler, except on_every_request(acks=True)")
        if method == "CANCEL":
            raise ValueError(f"{method} never reaches a handler, because the server handles it")
    return lambda handler: _register_handler(kind, handler, methods or (ANY_METHOD,), options)


HandlerFunction = TypeVar("HandlerFunction", bound=Callable[..., Any])


def _register_handler(
    kind: str, handler: HandlerFunction, methods_or_events: tuple[str, ...] = (), options: dict[str, Any] | None = None
) -> HandlerFunction:
    """Check the signature of a decorated policy function, and add the function to the handler list
    of the module that is being imported. `kind` is the decorator's name.
    """
    is_async = kind not in _SYNCHRONOUS_DECORATORS
    signature = f"{'async ' if is_async else ''}def handler({', '.join(PARAMETERS_BY_HANDLER_KIND[kind])})"
    if not inspect.isfunction(handler) or inspect.iscoroutinefunction(handler) != is_async:
        raise TypeError(f"@sipherd.{kind} must decorate `{signature}`")
    try:
        inspect.signature(handler).bind(*PARAMETERS_BY_HANDLER_KIND[kind])
    except TypeError:
        raise TypeError(f"@sipherd.{kind} must decorate `{signature}`") from None
    frame = _loading_module_frame()
    location = f"{frame.f_code.co_filename}:{frame.f_lineno}"
    registration = HandlerRegistration(kind, handler, methods_or_events, options or {}, location)
    frame.f_globals.setdefault(HANDLER_LIST_GLOBAL_NAME, []).append(registration)
    return handler
