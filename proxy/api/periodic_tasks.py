"""Scheduling of the policy's periodic jobs (`@every`) in one worker."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from proxy.api.server import Task, Work
from proxy.core.context import WorkerContext
from proxy.limits.counters import TIMED_RUNS
from proxy.shm.timed_runs import TimedRuns


class TimedWork:
    """Checks every second for due periodic jobs; the node's first worker to see one runs it.

    `is_there` tells whether a process table row has a live process, and `acts` whether this node is
    active for a sharing tag.
    """

    def __init__(
        self,
        worker: WorkerContext,
        runs: TimedRuns,
        is_there: Callable[[int], bool],
        acts: Callable[[str], bool],
    ) -> None:
        self._worker = worker
        self._runs = runs
        self._is_there = is_there
        self._acts = acts
        self._works: Iterable[Work] = ()

    def use(self, works: Iterable[Work]) -> None:
        """Replace the set of periodic jobs; running ones continue."""
        self._works = works

    def look(self) -> None:
        """Start the periodic jobs that are due."""
        now_ms = int(1_000 * self._worker.now)
        for work in self._works:
            seconds, tag = work.every  # type: ignore[attr-defined]
            name, every_ms = work.__name__.encode(), int(1_000 * seconds)
            if tag and not self._acts(tag):
                continue
            if self._runs.begin(name, every_ms, now_ms, self._is_there):
                self._worker.counters.add(TIMED_RUNS, 1)
                Run(self._worker, work, partial(self._runs.end, name)).start(work)


class Run(Task):
    """One run of a periodic job, which can await like a request's policy."""

    def __init__(self, worker: WorkerContext, work: Work, over: Callable[[], None]) -> None:
        super().__init__(worker)
        self._name = work.__name__
        self._over = over
        # Holding the handler keeps the script alive if a reload replaces it meanwhile.
        self._handler = work.__globals__.get("on_request")

    def ended(self) -> None:
        """Mark the job's run as finished."""
        self._over()

    def mistaken(self, error: BaseException) -> None:
        """Log the job's exception and mark its run as finished; it runs again on schedule."""
        super().mistaken(error)
        self._over()

    def concerned(self) -> dict[str, object]:
        """Return the job's name as a context field for log lines."""
        return {"work": self._name}
