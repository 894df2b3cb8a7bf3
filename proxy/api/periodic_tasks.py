"""Scheduling of the policy's periodic jobs (`@every`) in one worker."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, NamedTuple

from proxy.api.background_task import PolicyBackgroundTask
from proxy.core.context import WorkerContext
from proxy.limits.counters import PERIODIC_JOB_RUNS
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator


class PeriodicJob(NamedTuple):
    """A policy's `@every` handler with its schedule."""

    name: str
    interval_s: float
    sharing_tag: str  # "" runs it on every node
    run: Callable[[Any], Coroutine[Any, Any, None]]


class PeriodicJobs:
    """Checks every second which of the policy's periodic (`@every`) jobs are due, and runs them.

    Every worker has such a scheduler, and the first one on the node that finds a job due runs it.

    Args:
        is_process_alive: Tells whether a process, given by its row in the process table, is alive.
        is_active_for_tag: Tells whether this node is active for a sharing tag.
    """

    def __init__(
        self,
        worker: WorkerContext,
        coordinator: PeriodicTaskCoordinator,
        is_process_alive: Callable[[int], bool],
        is_active_for_tag: Callable[[str], bool],
    ) -> None:
        self._worker = worker
        self._job_runs_of_all_workers = coordinator
        self._is_process_alive = is_process_alive
        self._is_active_for_sharing_tag = is_active_for_tag
        self._jobs: Iterable[PeriodicJob] = ()

    def set_jobs(self, jobs: Iterable[PeriodicJob]) -> None:
        """Replace the scheduled jobs with those of a newly loaded
        policy. Jobs that are running are not interrupted.
        """
        self._jobs = jobs

    def run_due_jobs(self) -> None:
        """Start the periodic jobs that are due."""
        now_ms = int(1_000 * self._worker.now)
        for job in self._jobs:
            name, interval_ms = job.name.encode(), int(1_000 * job.interval_s)
            if job.sharing_tag and not self._is_active_for_sharing_tag(job.sharing_tag):
                continue
            if self._job_runs_of_all_workers.try_begin_task_run(name, interval_ms, now_ms, self._is_process_alive):
                self._worker.counters.add(PERIODIC_JOB_RUNS, 1)
                PeriodicJobRun(self._worker, job, partial(self._job_runs_of_all_workers.end_run, name)).start(job.run)


class PeriodicJobRun(PolicyBackgroundTask):
    """One run of a policy's periodic (`@every`) function, as a coroutine that may await."""

    def __init__(self, worker: WorkerContext, job: PeriodicJob, on_finished: Callable[[], None]) -> None:
        super().__init__(worker)
        self._job_name = job.name
        self._on_finished = on_finished

    def on_policy_returned(self) -> None:
        """Mark the job's run as finished."""
        self._on_finished()

    def on_policy_error(self, error: BaseException) -> None:
        """Log the job's exception and mark its run as finished; it runs again on schedule."""
        super().on_policy_error(error)
        self._on_finished()

    def extra_log_fields(self) -> dict[str, object]:
        """Return the job's name as a context field for log lines."""
        return {"work": self._job_name}
