"""Detects a missing `await` in policy code.

An awaitable that the policy discards without awaiting counts as a policy error. `sipherd check` and
startup find such errors statically; this module catches the rest at run time.
"""

from __future__ import annotations

import dis
import sys
import warnings
from collections.abc import Coroutine, Generator
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

import cython

if TYPE_CHECKING:
    from proxy.core.async_operations import AsyncOperation

MAX_RECORDED_MISSING_AWAITS: Final = 16
RECORDED_MISSING_AWAITS: Final[list[str]] = []  # discarded by the currently running policy


class MissingAwaitError(RuntimeError):
    """Raised when a policy continues without awaiting a result that it requested."""


class MissingAwaitDetector:
    """Wraps an awaitable of the policy API to detect a missing `await`. Using the wrapper as if it
    were the result raises an exception. Discarding it unawaited is recorded as a policy error.
    """

    __slots__ = ("_awaitable", "_calling_function_code", "_is_awaited", "_method_name")

    def __init__(self, name: str, awaitable: AsyncOperation | Coroutine[Any, Any, Any]) -> None:
        frame = sys._getframe(0)  # compiled functions have no frame
        if not cython.compiled:
            while frame.f_back and str(frame.f_globals.get("__name__")).startswith("proxy."):
                frame = frame.f_back
        self._calling_function_code = frame.f_code
        self._is_awaited = False
        self._method_name = name
        self._awaitable = awaitable

    def __await__(self) -> Generator[Any, Any, Any]:
        self._is_awaited = True
        return self._awaitable.__await__()

    def __bool__(self) -> bool:
        self._is_awaited = True  # the exception below reports it
        raise MissingAwaitError(f"missing await for {self._method_name}()")

    def __getattr__(self, name: str) -> Any:
        self._is_awaited = True
        raise AttributeError(f"missing await for {self._method_name}(), so `{name}` is not available")

    def __del__(self) -> None:
        if self._is_awaited:
            return
        if isinstance(self._awaitable, Coroutine):
            self._awaitable.close()
        if (
            not _function_awaits_stored_awaitable(self._calling_function_code)
            and len(RECORDED_MISSING_AWAITS) < MAX_RECORDED_MISSING_AWAITS
        ):
            RECORDED_MISSING_AWAITS.append(self._method_name)


@lru_cache(256)
def _function_awaits_stored_awaitable(code: CodeType) -> bool:
    """Return True if a function's code contains `await variable`, as opposed to `await call()`.

    A function that stores an awaitable in a variable may legitimately skip the `await` on some
    paths, so it is exempt from the check for a missing `await`.
    """
    pairs = pairwise(op for op in dis.get_instructions(code) if op.opname != "CACHE")
    return any(next_op.opname == "GET_AWAITABLE" and "CALL" not in op.opname for op, next_op in pairs)


def _record_unawaited_coroutine(coroutine: Coroutine[Any, Any, Any]) -> None:
    """Record a coroutine that Python reports as never awaited."""
    if len(RECORDED_MISSING_AWAITS) < MAX_RECORDED_MISSING_AWAITS:
        RECORDED_MISSING_AWAITS.append(getattr(coroutine, "__qualname__", "a coroutine"))


# Python's own warning would appear only once, unseen, and would not fail the request.
warnings._warn_unawaited_coroutine = _record_unawaited_coroutine  # type: ignore[attr-defined]
