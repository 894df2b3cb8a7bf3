"""Turns a policy's decorated functions into the callbacks that a worker calls."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial, wraps
from typing import Any, Final

from proxy.api.branch_hook import BranchHandler
from proxy.api.periodic_tasks import PeriodicJob
from proxy.api.policy_tasks import EventSubscriber
from proxy.api.public.decorators import HandlerRegistration
from proxy.api.public.dispatch import ANY_METHOD, CatchAllRequestDispatcher, HandlerDispatcher, InitialRequestHandler
from proxy.api.public.records import Event
from proxy.api.public.request import to_public_request
from proxy.api.public.server import create_public_server_api
from proxy.api.public.values import create_public_branch, decode_text
from proxy.constants import DIALOG_FORMING_METHODS
from proxy.errors import ConfigError
from proxy.registrar.lookup import Target

_DECORATORS_ALLOWING_MANY_HANDLERS: Final = ("on_start", "on_event", "every")


class PolicyHandlers:
    """The handlers that one policy has registered with decorators, wrapped so that a worker can
    call them with its internal objects.
    """

    def __init__(
        self,
        registered_handlers: Sequence[HandlerRegistration],
        used_names: Collection[str],
    ) -> None:
        _reject_duplicate_handlers(registered_handlers)
        self.registered_handlers = registered_handlers
        by_method = {
            method: item
            for item in self._registered_handlers_of_kind("on_request")
            for method in item.methods_or_events
        }
        if ANY_METHOD in by_method:  # these methods need their own entries, which add Record-Route
            by_method = dict.fromkeys(DIALOG_FORMING_METHODS, by_method[ANY_METHOD]) | by_method
        initial_handlers = {
            method: InitialRequestHandler(method, item.function, **item.options) for method, item in by_method.items()
        }
        in_dialog = {
            key: item.function
            for item in self._registered_handlers_of_kind("on_in_dialog")
            for key in item.methods_or_events
        }
        on_reply = self._single_handler_of_kind("on_reply")
        on_branch = self._single_handler_of_kind("on_branch")
        dispatcher = HandlerDispatcher(initial_handlers, in_dialog, on_reply, "accept_quality_report" in used_names)
        on_every_request = self._single_handler_of_kind("on_every_request")
        self.route = dispatcher.route if on_every_request is None else CatchAllRequestDispatcher(on_every_request).route
        self.handles_invites = "INVITE" in initial_handlers or on_every_request is not None
        self.has_default_checks = all(item.options.get("default_checks", True) for item in registered_handlers)
        self.handles_acks = any(item.options.get("acks") for item in registered_handlers)
        self.on_reply = None if on_reply is None else dispatcher.run_on_reply_handler
        self.on_branch: BranchHandler | None = on_branch and partial(_call_on_branch, on_branch)
        source = self._single_handler_of_kind("password_source")
        self.find_password = source and _wrap_requestless_handler(source, _decode_password_arguments)
        self.on_start = [
            _wrap_requestless_handler(item.function) for item in self._registered_handlers_of_kind("on_start")
        ]
        self.periodic_jobs = [
            PeriodicJob(item.function.__name__, run=_wrap_requestless_handler(item.function), **item.options)
            for item in self._registered_handlers_of_kind("every")
        ]
        self.on_event: dict[str, list[EventSubscriber]] = {}
        for item in self._registered_handlers_of_kind("on_event"):
            run = partial(_call_on_event, item.function)
            handler = EventSubscriber(item.function.__name__, run, item.options["profile"])
            for name in item.methods_or_events:
                self.on_event.setdefault(name, []).append(handler)

    def _registered_handlers_of_kind(self, kind: str) -> list[HandlerRegistration]:
        return [registration for registration in self.registered_handlers if registration.decorator_name == kind]

    def _single_handler_of_kind(self, kind: str) -> Any:
        return next((registration.function for registration in self._registered_handlers_of_kind(kind)), None)


def _reject_duplicate_handlers(registered_handlers: Sequence[HandlerRegistration]) -> None:
    """Raise ConfigError if two handlers claim the same messages, or two jobs share a name."""
    first_by_key: dict[tuple[str, str], HandlerRegistration] = {}
    catch_all = next(
        (registration for registration in registered_handlers if registration.decorator_name == "on_every_request"),
        None,
    )
    for registration in registered_handlers:
        if catch_all is not None and registration.decorator_name in ("on_request", "on_in_dialog"):
            reason = f"on_every_request at {catch_all.source_location} gets all requests"
            raise ConfigError(
                [f"{registration.source_location}: {registration.decorator_name} would never run, because {reason}."]
            )
        if registration.decorator_name == "every":  # its schedule is stored under its name
            keys: Sequence[str] = (registration.function.__name__,)
        elif registration.decorator_name in _DECORATORS_ALLOWING_MANY_HANDLERS:
            continue
        else:
            keys = registration.methods_or_events or (ANY_METHOD,)
        for key in keys:
            earlier = first_by_key.setdefault((registration.decorator_name, key), registration)
            if earlier is not registration:
                description = (
                    registration.decorator_name if key == ANY_METHOD else f"{registration.decorator_name} for {key}"
                )
                raise ConfigError(
                    [f"{registration.source_location}: {description} is already at {earlier.source_location}."]
                )


def _call_on_branch(handler: Callable[..., Any], request: Any, target: Target, gateway: str | None) -> None:
    handler(to_public_request(request), create_public_branch(target, gateway))


def _wrap_requestless_handler(
    handler: Callable[..., Any], convert: Callable[..., Sequence[object]] = lambda: ()
) -> Any:
    """Adapt a policy handler that has no request, such as `on_start`, to receive a `sipherd.Server`.

    `convert` builds the handler's other arguments from the internal ones.
    """

    @wraps(handler)
    async def run_handler(runner: Any, *arguments: Any) -> Any:
        return await handler(create_public_server_api(runner), *convert(*arguments))

    return run_handler


def _decode_password_arguments(username: bytes, realm: bytes) -> tuple[str, str]:
    return decode_text(username), decode_text(realm)


def _call_on_event(handler: Callable[..., Any], fields: dict[str, Any], runner: Any) -> Any:
    event = Event(fields["type"], fields["time"], fields["node"], fields["data"])
    return handler(create_public_server_api(runner), event)
