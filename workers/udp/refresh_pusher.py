"""Runs a worker's part of the refresh pushes (proxy/features/push/refresh.py) between its messages."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.features.push.refresh import RefreshPushScheduler

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from workers.runtime.child import ChildProcessContext
    from workers.udp.event_loop import WorkerEventLoop

_SHARE_OF_CONCURRENT_PUSHES: Final = 0.25  # of `[push] at_once`; the rest is kept for calls


class RefreshPusher:
    """Divides the refresh pushes among the serving workers."""

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext, loop: WorkerEventLoop) -> None:
        self._process_context = process_context
        self._loop = loop
        self._scheduler = RefreshPushScheduler(worker, process_context.tables.cluster_state)

    def tick(self) -> None:
        """Start sending the pushes that are due, unless this worker is draining."""
        context = self._process_context
        workers = context.tables.worker_table.serving_slots()
        if context.index in workers:
            max_pending = max(1, int(context.config.push.at_once * _SHARE_OF_CONCURRENT_PUSHES / len(workers)))
            self._loop.background_steps[self] = partial(
                self._scheduler.send_due_pushes, workers.index(context.index), len(workers), max_pending
            )
