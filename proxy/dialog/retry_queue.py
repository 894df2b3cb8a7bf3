"""The work that one process repeats because the dialog table was full or locked."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

_MAX_CHANGES_PER_CALL: Final = 32


class RetryQueue(deque[Callable[[], object]]):
    """Functions to call again, oldest first. It also keeps the unwritten changes of each call in their order.

    A call's next message must not overtake them: an ACK means nothing to a record that still lacks its 2xx.
    """

    def __init__(self, limit: int, on_lost: Callable[[], object]) -> None:
        """`on_lost` is called for each function or change that is dropped, oldest first, because there are too many."""
        super().__init__(maxlen=limit)
        self._on_lost = on_lost
        self._changes: dict[bytes, deque[Callable[[], bool]]] = {}  # by dialog key

    def append(self, retry: Callable[[], object]) -> None:
        """Queue a function."""
        if len(self) == self.maxlen:
            oldest = self.popleft()
            for _ in self._changes.pop(oldest.key, ()) if isinstance(oldest, _CallRetry) else [oldest]:
                self._on_lost()
        super().append(retry)

    def add_change(self, key: bytes, write: Callable[[], bool]) -> None:
        """Queue a change of a call. `write` returns False if it fails again."""
        if key not in self._changes:
            self.append(_CallRetry(self, key))
            self._changes[key] = deque(maxlen=_MAX_CHANGES_PER_CALL)
        elif len(self._changes[key]) == _MAX_CHANGES_PER_CALL:
            self._on_lost()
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


@dataclass(frozen=True, slots=True)
class _CallRetry:
    """The entry that writes the queued changes of one call."""

    queue: RetryQueue
    key: bytes

    def __call__(self) -> None:
        self.queue.write_changes(self.key)
        if self.queue.has_changes(self.key):
            self.queue.append(self)
