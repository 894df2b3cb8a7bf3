"""Turns the copying of a worker's SIP messages to the tracer on and off as traces start and stop."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.limits.counters import TRACED_MESSAGES_LOST
from proxy.tracing.failed_calls import FailedCallRecorder
from proxy.tracing.selection import TraceSelector
from proxy.tracing.traces import FAILED_CALL_MASK, decode_traces
from workers.runtime.internal_messages import InternalMessage
from workers.udp.trace_tap import TraceTap

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.local_names import ServerIdentity
    from workers.runtime.child import ChildProcessContext
    from workers.udp.traffic import TrafficStats


class SipTraceController:
    """Turns the copying of a worker's SIP messages to the tracer on and off.

    A `TraceTap` is installed only while at least one trace is active. Failed calls are always passed on.
    """

    def __init__(
        self, process_context: ChildProcessContext, worker: WorkerContext, traffic_stats: TrafficStats
    ) -> None:
        self.active_traces = process_context.tables.traces
        self.tracer_inbox = process_context.tables.tracer_inbox
        self.worker = worker
        self.traffic_stats = traffic_stats
        self.applied_trace_list_version: tuple[int, ServerIdentity | None] = (0, None)
        worker.internal_message_handlers[int(InternalMessage.TRACES_CHANGED)] = self._on_traces_changed
        if process_context.config.control.history_hours:
            worker.features[FailedCallRecorder] = FailedCallRecorder(self._send_failed_call, self._find_listener)

    def _send_failed_call(self, encoded_call: bytes) -> None:
        if not self.tracer_inbox.push(FAILED_CALL_MASK, b"", 0, encoded_call):
            self.traffic_stats.counters.add(TRACED_MESSAGES_LOST, 1)

    def _find_listener(self, listener: int) -> bytes:
        return self.worker.server_identity.listeners[listener].hostport

    def _on_traces_changed(self, data: bytes) -> None:
        """Handle the notification from the tracer process that a SIP trace has started or ended."""
        self.apply_active_traces()

    def apply_active_traces(self) -> None:
        """Update which SIP messages this worker copies to the tracer; called once a second.

        The `TraceTap` is rebuilt only if the active traces or the listeners have changed.
        """
        identity = self.worker.server_identity
        if self.applied_trace_list_version == (self.active_traces.modification_count, identity):
            return
        self.applied_trace_list_version = (self.active_traces.modification_count, identity)
        traces, current_tap = (decode_traces(self.active_traces.read()), self.traffic_stats.sip_trace_tap)
        if not traces:
            self.traffic_stats.sip_trace_tap = None
            return
        selector = TraceSelector(traces)
        if current_tap is not None:
            selector.inherit_traced_calls(current_tap.trace_selector)
        listener_sockaddrs = tuple(listener.sockaddr[: 28 if listener.is_v6 else 16] for listener in identity.listeners)
        self.traffic_stats.sip_trace_tap = TraceTap(
            self.tracer_inbox, selector, listener_sockaddrs, self.traffic_stats.counters
        )
