"""The policy's work by the clock (`@every`), as one worker sees it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from proxy.api.server import Task, Work
from proxy.core.context import WorkerContext
from proxy.limits.counters import TIMED_RUNS
from proxy.shm.timed_runs import TimedRuns


class TimedWork:
    """Looks once a second what is due; of all workers of a node the first to look runs it.

    `is_there` says whether a row has a process, and `acts` whether this node is active for a
    sharing tag.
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
        """Run these from now on; what is under way goes on."""
        self._works = works

    def look(self) -> None:
        """Begin what is due."""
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
    """One run of such work, which may wait as a request's policy does."""

    def __init__(self, worker: WorkerContext, work: Work, over: Callable[[], None]) -> None:
        super().__init__(worker)
        self._name = work.__name__
        self._over = over
        # A script that is replaced meanwhile stays for as long as somebody has its handler.
        self._handler = work.__globals__.get("on_request")

    def ended(self) -> None:
        """It has returned."""
        self._over()

    def mistaken(self, error: BaseException) -> None:
        """It has failed: the log says so, and it runs again at its time."""
        super().mistaken(error)
        self._over()

    def concerned(self) -> dict[str, object]:
        """Which work a line of the log is about."""
        return {"work": self._name}
