"""Keeps a worker's trace tap in sync with the tracer's list of active traces."""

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
    """Installs a tap on a worker's traffic while traces are active, and removes it afterwards."""

    def __init__(self, child: Child, worker: WorkerContext, traffic: Traffic) -> None:
        self.page, self.ring = child.tables.traces, child.tables.traced
        self.worker = worker
        self.traffic = traffic
        self.seen: tuple[int, Identity | None] = (0, None)
        worker.internal_messages[int(InternalMessage.TRACES)] = self.hear

    def hear(self, data: bytes) -> None:
        """Handle the internal message that a trace has started or ended."""
        self.look()

    def look(self) -> None:
        """Rebuild the tap if the active traces or the listeners changed; called once a second."""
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
