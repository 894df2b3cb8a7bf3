"""A worker's part in tracing: what it copies follows the tracer's page."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.tracing.selection import Selection
from proxy.tracing.traces import decode
from workers.runtime.internal_messages import InternalMessage
from workers.udp.tap import Tap

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.local_names import Identity
    from workers.runtime.child import Child
    from workers.udp.traffic import Traffic


class TraceFollower:
    """Taps the traffic while there are traces; without any nothing is in its way."""

    def __init__(self, child: Child, worker: WorkerContext, traffic: Traffic) -> None:
        self.page, self.ring = child.tables.traces, child.tables.traced
        self.worker = worker
        self.traffic = traffic
        self.seen: tuple[int, Identity | None] = (0, None)
        worker.internal_messages[int(InternalMessage.TRACES)] = self.hear

    def hear(self, data: bytes) -> None:
        """Somebody has begun to trace, or ended it."""
        self.look()

    def look(self) -> None:
        """Once a second: copy what is wanted by now."""
        identity = self.worker.identity
        if self.seen == (self.page.serial, identity):
            return
        self.seen = (self.page.serial, identity)
        traces, before = decode(self.page.read()), self.traffic.tap
        if not traces:
            self.traffic.tap = None
            return
        selection = Selection(traces)
        if before is not None:
            selection.inherit(before.selection)
        own = tuple(each.sockaddr[: 28 if each.is_v6 else 16] for each in identity.listeners)
        self.traffic.tap = Tap(self.ring, selection, own, self.traffic.counters)
