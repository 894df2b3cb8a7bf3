"""Cross-process scheduling of a policy's periodic tasks, so that runs never overlap.

Each task has one 64-bit word. The upper 48 bits are the monotonic time in ms at which its last run
started. The lower 16 bits identify the process that is running the task, as its process table row
plus 1, or are 0 once the run has ended.

A process starts a run with a compare-and-swap of that word. If it crashes, the word refers to a
dead process, which does not prevent the next run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.shm.named_integers import NamedSharedIntegers

_TASK_OWNER_BITS_MASK: Final = 0xFFFF


class PeriodicTaskCoordinator:
    """Coordinator that lets only one process of a node run each periodic policy task at a time.

    `row` is this process's index in the shared process table. Times are monotonic milliseconds.
    """

    def __init__(self, task_states: NamedSharedIntegers, row: int) -> None:
        self._task_states = task_states
        self._shared_memory = task_states.arena
        self._own_process_index = row
        for offset in task_states.integer_offsets():  # end the runs of this row's previous process
            self._release_task_if_owned(offset)

    def try_begin_task_run(
        self, task_name: bytes, interval_ms: int, now_ms: int, is_process_alive: Callable[[int], bool]
    ) -> bool:
        """Try to start a run of a periodic policy task in this process.

        Return True if this process should run it now. That requires that `interval_ms` has passed
        since the last run started and that no live process is still running it.
        """
        offset = self._task_states.find_or_allocate_integer(task_name)
        state = self._shared_memory.u64(offset)
        runner = state & _TASK_OWNER_BITS_MASK
        if state and (now_ms < (state >> 16) + interval_ms or (runner and is_process_alive(runner - 1))):
            return False
        return self._shared_memory.compare_swap_u64(offset, state, now_ms << 16 | self._own_process_index + 1)

    def end_run(self, name: bytes) -> None:
        """Mark this process's run of the named task as finished."""
        offset = self._task_states.find_integer_offset(name)
        if offset:
            self._release_task_if_owned(offset)

    def _release_task_if_owned(self, offset: int) -> None:
        state = self._shared_memory.u64(offset)
        if state & _TASK_OWNER_BITS_MASK == self._own_process_index + 1:
            self._shared_memory.compare_swap_u64(offset, state, state & ~_TASK_OWNER_BITS_MASK)
