"""How policies use what they get: they write names as text, and may forget an `await`.

What nobody awaits is noted at the moment when the policy lets go of it, and is the policy's
failure. `sipherd check` and every start look for it in the text; here is what they cannot see.
"""

from __future__ import annotations

import dis
import sys
import warnings
from collections.abc import Callable, Coroutine, Generator
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

from proxy.registrar import lookup
from proxy.sip.grammar import as_bytes

if TYPE_CHECKING:
    from proxy.core.pending import Pending

MOST: Final = 16
FORGOTTEN: Final[list[str]] = []  # by the policy that runs at this moment


class Unawaited(RuntimeError):
    """A policy goes on without what it has asked for."""


class Asked:
    """What comes of a question, for whoever awaits it."""

    __slots__ = ("_code", "_is_awaited", "_name", "_promise")

    def __init__(self, name: str, promise: Pending | Coroutine[Any, Any, Any]) -> None:
        frame = sys._getframe(1)
        while frame.f_back and str(frame.f_globals.get("__name__")).startswith("proxy."):
            frame = frame.f_back  # whose frames there are in plain Python alone
        self._code = frame.f_code
        self._is_awaited = False
        self._name = name
        self._promise = promise

    def __await__(self) -> Generator[Any, Any, Any]:
        self._is_awaited = True
        return self._promise.__await__()

    def __bool__(self) -> bool:
        self._is_awaited = True  # that is told now
        raise Unawaited(f"nobody has awaited {self._name}()")

    def __getattr__(self, name: str) -> Any:
        self._is_awaited = True
        raise AttributeError(f"nobody has awaited {self._name}(), so there is no `{name}` yet")

    def __del__(self) -> None:
        if self._is_awaited:
            return
        if isinstance(self._promise, Coroutine):
            self._promise.close()
        if not keeps_for_later(self._code) and len(FORGOTTEN) < MOST:
            FORGOTTEN.append(self._name)


@lru_cache(256)
def keeps_for_later(code: CodeType) -> bool:
    """Whether a function awaits a variable: it may ask early, and return without a need to know."""
    steps = pairwise(step for step in dis.get_instructions(code) if step.opname != "CACHE")
    return any(
        after.opname == "GET_AWAITABLE" and "CALL" not in step.opname for step, after in steps
    )


def note_coroutine(coroutine: Coroutine[Any, Any, Any]) -> None:
    """Python's own word of a coroutine that nobody has awaited."""
    if len(FORGOTTEN) < MOST:
        FORGOTTEN.append(getattr(coroutine, "__qualname__", "a coroutine"))


# Its warnings would say the same, but only once, to nobody, and not to the call that it is about.
warnings._warn_unawaited_coroutine = note_coroutine  # type: ignore[attr-defined]


def taking_text(method: Callable[..., Any]) -> Callable[..., Any]:
    """A method that takes names and values as bytes, for those who write them as text."""

    def called(self: Any, *texts: str | bytes) -> Any:
        return method(self, *map(as_bytes, texts))

    return called


def target_for(
    uri: str | bytes, next_hop: str | bytes = b"", socket: str | bytes = b""
) -> lookup.Target:
    """A target that no registration stands behind, named by text or bytes."""
    return _target_for(as_bytes(uri), as_bytes(next_hop), as_bytes(socket))


_target_for = lookup.target_for
lookup.target_for = target_for  # for scripts, which are loaded later; C calls the other
