"""Runs a task's function and encodes its outcome, for task processes and for the policy test kit."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable
from typing import Any, Final

from proxy.core.context import EventLog
from proxy.core.policy_errors import PolicyErrorCounter, policy_error_location, should_log_nth_error
from proxy.features.tasks.plain_data import PlainDataCodec
from proxy.features.tasks.task import is_async_function
from proxy.limits.bounds import MAX_TASK_DATA_BYTES
from workers.policy.policy_script import RoutingScript
from workers.runtime.task_resources import collect_resources

_MAX_ERROR_CHARACTERS: Final = 500

Outcome = tuple[str, Any]  # ("", encoded result), or (failure reason, text)


class OutcomeEncoder:
    """Turns the result or the exception of one task into what its worker receives."""

    def __init__(self, name: str, codec: PlainDataCodec, log: EventLog) -> None:
        self._name = name
        self._codec = codec
        self._log = log
        self._errors = PolicyErrorCounter()

    def encode_result(self, result: object) -> Outcome:
        """Encode a result. Raise TypeError if it is not plain data."""
        data = self._codec.encode(result)
        if len(data) > MAX_TASK_DATA_BYTES:
            return "too_large", f"the result exceeds {MAX_TASK_DATA_BYTES} bytes"
        return "", data

    def encode_error(self, error: BaseException) -> Outcome:
        """Encode an exception and log it, with its traceback the first time."""
        count, trace = self._errors.record_error(error)
        text = "".join(traceback.format_exception_only(error)).strip()[:_MAX_ERROR_CHARACTERS]
        if should_log_nth_error(count):
            location = policy_error_location(error)
            self._log.error("exception in task", task=self._name, at=location, error=text, times=count, trace=trace)
        return "exception", text


def start_nested_call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Awaitable[Any]:
    """Start a task's function on the running asyncio loop, because another task calls it."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError("a blocking task cannot await another task: call its `.function`") from None
    is_async = is_async_function(function)
    return asyncio.ensure_future(
        function(*args, **kwargs) if is_async else asyncio.to_thread(function, *args, **kwargs), loop=loop
    )


async def close_resources(script: RoutingScript, log: EventLog) -> None:
    """Close a policy's open resources, the last one first, because it may use the earlier ones."""
    resources = collect_resources((script.namespace, *script.local_modules.values()))
    for resource in sorted(resources, key=lambda each: -each.opened_at):
        if resource.holder is not None and resource.holder.cancel():
            (outcome,) = await asyncio.gather(resource.holder, return_exceptions=True)
            if isinstance(outcome, Exception):
                log.error("cannot close resource", at=policy_error_location(outcome), error=repr(outcome))
