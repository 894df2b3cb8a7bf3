"""The work that one process repeats because the dialog table was full or locked."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

_MAX_CHANGES_PER_CALL: Final = 32


class RetryQueue(deque[Callable[[], object]]):
    """Functions to call again, oldest first. It also keeps the unwritten changes of each call in their order.

    A call's next message must not overtake them: an ACK means nothing to a record that still lacks its 2xx.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(maxlen=limit)
        self._changes: dict[bytes, deque[Callable[[], bool]]] = {}  # by dialog key

    def add_change(self, key: bytes, write: Callable[[], bool]) -> None:
        """Queue a change of a call. `write` returns False if it fails again."""
        if key not in self._changes:
            if len(self._changes) == self.maxlen:
                del self._changes[next(iter(self._changes))]
            self._changes[key] = deque(maxlen=_MAX_CHANGES_PER_CALL)
            self.append(partial(self._retry_call, key))
        self._changes[key].append(write)

    def has_changes(self, key: bytes) -> bool:
        """Return True if a call has unwritten changes."""
        return key in self._changes

    def write_changes(self, key: bytes) -> None:
        """Write the queued changes of a call, up to the first that fails again."""
        changes = self._changes.pop(key, None)
        while changes and changes[0]():
            changes.popleft()
        if changes:
            self._changes[key] = changes

    def _retry_call(self, key: bytes) -> None:
        self.write_changes(key)
        if self.has_changes(key):
            self.append(partial(self._retry_call, key))
