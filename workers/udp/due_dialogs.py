"""Spreads the work that the timekeeper requests for dialogs over several iterations of the event loop.

A sweep reports the pings and ended calls of a whole second at once. A new call would otherwise wait for all of them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from workers.udp.event_loop import WorkerEventLoop

_DIALOGS_PER_SLICE: Final = 12
_MAX_WAITING_DIALOGS: Final = 512  # further ones are handled at once, so that a busy worker keeps up


class DueDialogs:
    """The keys of the dialogs that wait for `handler`. The next sweep repeats any that a crash has lost."""

    def __init__(self, loop: WorkerEventLoop, handler: Callable[[bytes], None]) -> None:
        self._loop, self._handler = loop, handler
        self._keys: OrderedDict[bytes, None] = OrderedDict()

    def add(self, key: bytes) -> None:
        """Queue a dialog, unless it is waiting already."""
        if len(self._keys) >= _MAX_WAITING_DIALOGS:
            self._handler(key)
            return
        self._keys[key] = None
        self._loop.background_steps[self] = self._run_slice

    def _run_slice(self) -> bool:
        for _ in range(min(len(self._keys), _DIALOGS_PER_SLICE)):
            try:
                self._handler(self._keys.popitem(last=False)[0])
            except Exception as error:  # noqa: BLE001 - one call must not delay the others
                self._loop.proxy_core.log_internal_error(error)
        return bool(self._keys)
