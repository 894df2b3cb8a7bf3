"""The tracer: sends copies of SIP messages to Homer, sngrep and opensips-cli as HEP 3.

Workers put copies into its ring, each with one bit per matching trace. Operator commands arrive
through the same ring. The active traces are published on a shared page that only this process
writes.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

import orjson

from proxy.constants import INTERNAL_LISTENER
from proxy.limits import bounds
from proxy.limits.counters import TRACE_DROPS, TRACED
from proxy.tracing import hep
from proxy.tracing.traces import (
    CONFIGURED_TRACE_NAME,
    OUTGOING_FLAG,
    STATUS_PAGE_COLLECTOR,
    Trace,
    decode_traces,
    encode_traces,
)
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers
from workers.runtime.periodic_loop import run_periodic_loop
from workers.tracer.collectors import TraceCollector, create_trace_collector
from workers.tracer.trace_store import TracedMessageRecorder

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext, CommitReload

MESSAGES_PER_BATCH: Final = 500  # messages per loop iteration
BATCH_INTERVAL_MS: Final = 20  # time for messages to accumulate
IDLE_SLEEP_MS: Final = 2_000  # sleep while no trace is active; starting one wakes the process
NICENESS: Final = 5  # call processing has priority
TRACE_BIT_COUNT: Final = 14  # bits available for traces; a new trace gets a long-unused one
CONFIGURED_TRACE_BIT: Final = 0  # the bit of [trace] hep
IPV6_FAMILY_BYTE: Final = 10  # first byte of an IPv6 sockaddr (AF_INET6)


def run(child: ChildProcessContext) -> int:
    """Run the tracer until told to stop; return the exit code."""
    tracer = Tracer(child)
    child.heartbeat()
    os.nice(NICENESS)
    return run_periodic_loop(child, tracer.run_iteration)


class Tracer:
    """Manages this node's active traces and forwards traced messages to their collectors."""

    def __init__(self, child: ChildProcessContext) -> None:
        self._child = child
        self._active_traces_page, self._traced_message_ring = (
            child.tables.traces,
            child.tables.traced_messages,
        )
        self._counters = child.tables.process_table.counters(child.process_row)
        self._collectors: dict[int, TraceCollector] = {}  # by trace bit number
        self._is_configured_trace_on = (
            child.tables.trace_disabled_revision.read() != self._config_revision
        )  # [trace] hep
        self._last_trace_bit = CONFIGURED_TRACE_BIT  # the bit of the last trace that began
        # left by a previous tracer, whose TCP connections are gone
        for trace in decode_traces(self._active_traces_page.read()):
            if trace.ends_at and trace.collector.startswith(("udp:", STATUS_PAGE_COLLECTOR)):
                self._collectors[trace.number] = create_trace_collector(trace, time.monotonic())
                self._last_trace_bit = trace.number
        self._recorder = TracedMessageRecorder(child)
        self._set_configured_collector(child.config.trace.hep)
        child.prepare_reload = self._prepare_reload

    @property
    def _config_revision(self) -> bytes:
        """The number of the configuration revision that the tracer is running, as bytes.

        It is stored when an operator runs `trace mode=off`, so that the pause ends at the next
        reload.
        """
        return b"%d" % self._child.revision_board.get_active_revision(self._child.process_row)

    def _prepare_reload(self, child: ChildProcessContext) -> CommitReload:
        hep_address = child.config.trace.hep

        def commit() -> None:
            self._is_configured_trace_on = True
            self._set_configured_collector(hep_address)

        return commit

    def run_iteration(self, now: float, wall_ms: int) -> int:
        """Forward pending messages; return the milliseconds until the next iteration."""
        messages, wall = self._traced_message_ring.pop_batch(MESSAGES_PER_BATCH), wall_ms // 1_000
        for trace_mask, addresses, moment_ns, data in messages:
            if trace_mask == INTERNAL_LISTENER:
                self._on_command(data, now)
            else:
                self._forward_message(trace_mask, addresses, moment_ns, data)
        for collector in list(self._collectors.values()):
            collector.poll(now)
            self._counters.add(TRACE_DROPS, collector.dropped_packets)
            collector.dropped_packets = 0
            if 0 < collector.trace.ends_at <= wall:
                collector.end_reason = "time limit reached"
            if collector.end_reason:
                self._end_trace(collector)
        self._recorder.tick(now, wall)
        if len(messages) == MESSAGES_PER_BATCH:
            return 0
        return BATCH_INTERVAL_MS if self._collectors else IDLE_SLEEP_MS

    def _forward_message(
        self, trace_mask: int, addresses: bytes, timestamp_ns: int, data: bytes
    ) -> None:
        collectors = [
            candidate for number, candidate in self._collectors.items() if trace_mask >> number & 1
        ]
        if not collectors:
            return
        size = 28 if addresses[0] == IPV6_FAMILY_BYTE else 16
        local, remote = addresses[:size], addresses[size:]
        source, to = (local, remote) if trace_mask & OUTGOING_FLAG else (remote, local)
        is_stream = len(remote) > size
        message = hep.redact_secrets(data)
        node = self._child.config.node.id
        packet = hep.encode_hep(source, to, is_stream, timestamp_ns, node, message)
        for collector in collectors:
            collector.send(packet)
        self._recorder.store_message(source, to, timestamp_ns // 1_000, message)
        self._counters.add(TRACED, 1)

    # -- starting and stopping traces --------------------------------------------------------------

    def _on_command(self, command: bytes, now: float) -> None:
        """Run an operator's trace command, which the control process has sent as JSON.

        It starts a trace, stops one, or pauses or resumes tracing to the `[trace] hep` collector.
        """
        fields = orjson.loads(command)
        if "begin" in fields:
            if len(self._collectors) < bounds.MAX_TRACES:
                self._start_trace(Trace(number=self._allocate_trace_bit(), **fields["begin"]), now)
        elif "end" in fields:
            for collector in list(self._collectors.values()):
                if collector.trace.name == fields["end"]:
                    collector.end_reason = "stopped by command"
                    self._end_trace(collector)
        else:
            self._is_configured_trace_on = fields["on"]
            self._set_configured_collector(self._child.config.trace.hep)

    def _allocate_trace_bit(self) -> int:
        number = self._last_trace_bit
        while number in {*self._collectors, CONFIGURED_TRACE_BIT, self._last_trace_bit}:
            number = number % TRACE_BIT_COUNT + 1
        self._last_trace_bit = number
        return number

    def _start_trace(self, trace: Trace, now: float) -> None:
        self._collectors[trace.number] = create_trace_collector(trace, now)
        self._child.log.notice("trace started", name=trace.name, collector=trace.collector)
        self._publish_active_traces()

    def _end_trace(self, collector: TraceCollector) -> None:
        collector.close()
        del self._collectors[collector.trace.number]
        self._child.log.notice(
            "trace ended", name=collector.trace.name, reason=collector.end_reason
        )
        self._publish_active_traces()

    def _set_configured_collector(self, hep_address: str | None) -> None:
        """Start, change or stop the trace to the `[trace] hep` collector."""
        self._child.tables.trace_disabled_revision.write(
            b"" if self._is_configured_trace_on else self._config_revision
        )
        before = self._collectors.get(CONFIGURED_TRACE_BIT)
        if before is not None and (
            not self._is_configured_trace_on or before.trace.collector != hep_address
        ):
            before.close()
            del self._collectors[CONFIGURED_TRACE_BIT]
        if (
            hep_address is not None
            and self._is_configured_trace_on
            and CONFIGURED_TRACE_BIT not in self._collectors
        ):
            trace = Trace(CONFIGURED_TRACE_BIT, CONFIGURED_TRACE_NAME, hep_address)
            self._collectors[CONFIGURED_TRACE_BIT] = create_trace_collector(trace, time.monotonic())
        self._publish_active_traces()

    def _publish_active_traces(self) -> None:
        """Write the list of active traces to shared memory and tell the workers to reread it.

        The workers also check the list once a second.
        """
        self._active_traces_page.write(
            encode_traces([collector.trace for collector in self._collectors.values()])
        )
        broadcast_to_workers(self._child, InternalMessage.TRACES_CHANGED, b"")
