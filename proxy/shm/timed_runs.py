"""Cross-process scheduling of a policy's periodic tasks, so that runs never overlap.

Each task has one word: the u48 monotonic ms at which its last run started, and the u16 process
table row of the running process plus 1 (0 once the run has ended). A run starts with a
compare-and-swap. After a crash, the word names a process that no longer exists.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.shm.named_words import NamedSharedIntegers

_RUNNER: Final = 0xFFFF


class PeriodicTaskRuns:
    """The run state of a node's periodic tasks. Times are monotonic ms; `row` is this process."""

    def __init__(self, words: NamedSharedIntegers, row: int) -> None:
        self._words = words
        self._arena = words.arena
        self._row = row
        for at in words.word_offsets():  # end the runs of this row's previous process
            self._end(at)

    def try_begin_run(
        self, name: bytes, every_ms: int, now_ms: int, is_row_alive: Callable[[int], bool]
    ) -> bool:
        """Claim a run of the named task; return True if it is due and not running elsewhere."""
        at = self._words.find_or_allocate(name)
        word = self._arena.u64(at)
        runner = word & _RUNNER
        if word and (now_ms < (word >> 16) + every_ms or (runner and is_row_alive(runner - 1))):
            return False
        return self._arena.compare_swap_u64(at, word, now_ms << 16 | self._row + 1)

    def end_run(self, name: bytes) -> None:
        """Mark this process's run of the named task as finished."""
        at = self._words.find_offset(name)
        if at:
            self._end(at)

    def _end(self, at: int) -> None:
        word = self._arena.u64(at)
        if word & _RUNNER == self._row + 1:
            self._arena.compare_swap_u64(at, word, word & ~_RUNNER)
