"""Interrupts a simulated call at Ctrl-C, or when its policy does not return."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from proxy.errors import ConfigError

MAX_CPU_S_PER_CALL = 10.0


@contextmanager
def watch_calls() -> Iterator[Callable[[], None]]:
    """Raise KeyboardInterrupt or ConfigError from the block, although the core catches all that a policy raises.

    The block must call the function that it gets between two simulated calls.
    """
    errors: list[BaseException] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        while frame is not None and frame.f_globals.get("__name__") != "sipherd_routing":
            frame = frame.f_back
        location = "sipherd" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
        message = f"{location}: the policy has not returned after {MAX_CPU_S_PER_CALL:g} s of CPU time."
        errors.append(KeyboardInterrupt() if number == signal.SIGINT else ConfigError([message]))
        raise KeyboardInterrupt

    def restart() -> None:
        if errors:
            raise errors[0]
        signal.setitimer(signal.ITIMER_VIRTUAL, MAX_CPU_S_PER_CALL, MAX_CPU_S_PER_CALL)

    signal.signal(signal.SIGVTALRM, on_signal)
    previous_handler = signal.signal(signal.SIGINT, on_signal)
    try:
        restart()
        yield restart
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGINT, previous_handler)
        if errors:
            raise errors[0]
