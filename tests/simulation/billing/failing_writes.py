"""Writes to the shared dialog table that fail, as when it is full or a stopped process holds its lock."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from proxy.errors import LockTimeout, TableFull
from proxy.shm.dialog_table import DialogTable

_FAILURE_PROBABILITY: Final = 0.08
_MAX_FAILURES: Final = 3


class FailingWrites:
    """Makes a few of a table's commits raise TableFull or LockTimeout. `on_failure` gets the name of each error.

    It needs plain Python, because the methods of a compiled table cannot be replaced.
    """

    def __init__(self, table: DialogTable, rng: Random, on_failure: Callable[[str], object]) -> None:
        self._random, self._on_failure, self._failures_left = rng, on_failure, _MAX_FAILURES
        self._commit, table.commit = table.commit, self._commit_or_fail

    def _commit_or_fail(self, *arguments: object) -> bool:
        if self._failures_left and self._random.random() < _FAILURE_PROBABILITY:
            self._failures_left -= 1
            error = self._random.choice((TableFull, LockTimeout))
            self._on_failure(error.__name__)
            raise error("simulated")
        return self._commit(*arguments)
