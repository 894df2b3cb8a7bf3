"""The tracer process: sends copies of SIP messages to Homer, sngrep and opensips-cli as HEP 3.

Workers put the copies into a ring buffer in shared memory, each with a bit mask of the traces that
it matches. Operator commands and the messages of failed calls arrive through the same buffer.
The workers read the list of active traces from shared memory, where only the tracer writes it.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

import orjson

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import bounds
from proxy.limits.counters import MESSAGES_TRACED, TRACED_MESSAGES_LOST
from proxy.tracing import hep
from proxy.tracing.traces import (
    CONFIG_FILE_TRACE_NAME,
    FAILED_CALL_MASK,
    OUTGOING_MESSAGE_FLAG,
    STATUS_PAGE_AS_TRACE_DESTINATION,
    Trace,
    decode_traces,
    encode_traces,
)
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers
from workers.runtime.periodic_loop import run_periodic_loop
from workers.tracer.collectors import TraceCollector, create_trace_collector
from workers.tracer.kept_calls import KeptCallWriter
from workers.tracer.trace_store import TracedMessageRecorder

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext, ReloadCommitCallback

MESSAGES_PER_BATCH: Final = 500  # messages per loop iteration
MESSAGE_BATCH_INTERVAL_MS: Final = 20  # time for messages to accumulate
IDLE_SLEEP_MS: Final = 2_000  # sleep while no trace is active; starting one wakes the process
_TRACER_NICE_VALUE: Final = 5  # call processing has priority
TRACE_MASK_BIT_COUNT: Final = 14  # bits available for traces; a new trace gets a long-unused one
_MASK_BIT_OF_CONFIGURED_HEP_TRACE: Final = 0  # the bit of [trace] hep
_IPV6_FAMILY_BYTE: Final = 10  # first byte of an IPv6 sockaddr (AF_INET6)


def run(process_context: ChildProcessContext) -> int:
    """Run the tracer until told to stop; return the exit code."""
    tracer = Tracer(process_context)
    process_context.heartbeat()
    os.nice(_TRACER_NICE_VALUE)
    return run_periodic_loop(process_context, tracer.run_iteration)


class Tracer:
    """Manages this node's active traces and forwards traced messages to their collectors."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._shared_active_trace_list = process_context.tables.traces
        self._traced_message_ring = process_context.tables.tracer_inbox
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._collectors: dict[int, TraceCollector] = {}  # by trace bit number
        # [trace] hep
        self._is_configured_hep_trace_enabled = (
            process_context.tables.hep_disabled_in_config_revision.read() != self._config_revision
        )
        # the bit of the last trace that began
        self._last_allocated_trace_mask_bit = _MASK_BIT_OF_CONFIGURED_HEP_TRACE
        # left by a previous tracer, whose TCP connections are gone
        for trace in decode_traces(self._shared_active_trace_list.read()):
            if trace.ends_at and trace.collector.startswith(("udp:", STATUS_PAGE_AS_TRACE_DESTINATION)):
                self._collectors[trace.number] = create_trace_collector(trace, time.monotonic())
                self._last_allocated_trace_mask_bit = trace.number
        self._traced_message_recorder = TracedMessageRecorder(process_context)
        self._kept_calls = KeptCallWriter(process_context)
        self._set_configured_hep_collector(process_context.config.trace.hep)
        process_context.reload_prepare_callback = self._prepare_reload

    @property
    def _config_revision(self) -> bytes:
        """The number of the configuration revision that the tracer is running, as bytes.

        When an operator pauses tracing with `trace mode=off`, this number is stored with the pause.
        The next reload changes the number, which ends the pause.
        """
        return b"%d" % self._process_context.config_reload_state.get_active_revision(
            self._process_context.process_table_row
        )

    def _prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback:
        hep_address = process_context.config.trace.hep

        def commit() -> None:
            self._is_configured_hep_trace_enabled = True
            self._set_configured_hep_collector(hep_address)

        return commit

    def run_iteration(self, now: float, wall_ms: int) -> int:
        """Take the SIP messages that workers have queued for tracing, and send them to the trace
        collectors. Also run any queued trace commands. Return the milliseconds until the next
        iteration.
        """
        messages, wall = self._traced_message_ring.pop_batch(MESSAGES_PER_BATCH), wall_ms // 1_000
        for trace_mask, addresses, moment_ns, data in messages:
            if trace_mask == LISTENER_ID_FOR_IPC_MESSAGES:
                self._on_command(data, now)
            elif trace_mask == FAILED_CALL_MASK:
                self._kept_calls.store(data)
            else:
                self._send_message_to_collectors(trace_mask, addresses, moment_ns, data)
        for collector in list(self._collectors.values()):
            collector.poll(now)
            self._counters.add(TRACED_MESSAGES_LOST, collector.dropped_packet_count)
            collector.dropped_packet_count = 0
            if 0 < collector.sip_trace.ends_at <= wall:
                collector.trace_end_reason = "time limit reached"
            if collector.trace_end_reason:
                self._end_trace(collector)
        self._traced_message_recorder.delete_expired_messages(now, wall)
        self._kept_calls.delete_expired_calls(now, wall_ms)
        if len(messages) == MESSAGES_PER_BATCH:
            return 0
        return MESSAGE_BATCH_INTERVAL_MS if self._collectors else IDLE_SLEEP_MS

    def _send_message_to_collectors(self, trace_mask: int, addresses: bytes, timestamp_ns: int, data: bytes) -> None:
        collectors = [candidate for number, candidate in self._collectors.items() if trace_mask >> number & 1]
        if not collectors:
            return
        size = 28 if addresses[0] == _IPV6_FAMILY_BYTE else 16
        local, remote = addresses[:size], addresses[size:]
        source, destination = (local, remote) if trace_mask & OUTGOING_MESSAGE_FLAG else (remote, local)
        is_stream = len(remote) > size
        message = hep.redact_secrets(data)
        node = self._process_context.config.node.id
        packet = hep.encode_hep(source, destination, is_stream, timestamp_ns, node, message)
        for collector in collectors:
            collector.send(packet)
        self._traced_message_recorder.store_message(source, destination, timestamp_ns // 1_000, message)
        self._counters.add(MESSAGES_TRACED, 1)

    # -- starting and stopping traces --------------------------------------------------------------

    def _on_command(self, command: bytes, now: float) -> None:
        """Run an operator's trace command, which the control process has sent as JSON.

        It starts a trace, stops one, or pauses or resumes tracing to the `[trace] hep` collector.
        """
        fields = orjson.loads(command)
        if "begin" in fields:
            if len(self._collectors) < bounds.MAX_CONCURRENT_SIP_TRACES:
                self._start_trace(Trace(number=self._allocate_trace_mask_bit(), **fields["begin"]), now)
        elif "end" in fields:
            for collector in list(self._collectors.values()):
                if collector.sip_trace.name == fields["end"]:
                    collector.trace_end_reason = "stopped by command"
                    self._end_trace(collector)
        else:
            self._is_configured_hep_trace_enabled = fields["on"]
            self._set_configured_hep_collector(self._process_context.config.trace.hep)

    def _allocate_trace_mask_bit(self) -> int:
        bit = self._last_allocated_trace_mask_bit
        while bit in {*self._collectors, _MASK_BIT_OF_CONFIGURED_HEP_TRACE, self._last_allocated_trace_mask_bit}:
            bit = bit % TRACE_MASK_BIT_COUNT + 1
        self._last_allocated_trace_mask_bit = bit
        return bit

    def _start_trace(self, trace: Trace, now: float) -> None:
        self._collectors[trace.number] = create_trace_collector(trace, now)
        self._process_context.log.notice("trace started", name=trace.name, collector=trace.collector)
        self._publish_active_traces()

    def _end_trace(self, collector: TraceCollector) -> None:
        collector.close()
        del self._collectors[collector.sip_trace.number]
        self._process_context.log.notice(
            "trace ended", name=collector.sip_trace.name, reason=collector.trace_end_reason
        )
        self._publish_active_traces()

    def _set_configured_hep_collector(self, hep_address: str | None) -> None:
        """Start, change or stop the trace to the `[trace] hep` collector."""
        self._process_context.tables.hep_disabled_in_config_revision.write(
            b"" if self._is_configured_hep_trace_enabled else self._config_revision
        )
        previous = self._collectors.get(_MASK_BIT_OF_CONFIGURED_HEP_TRACE)
        if previous is not None and (
            not self._is_configured_hep_trace_enabled or previous.sip_trace.collector != hep_address
        ):
            previous.close()
            del self._collectors[_MASK_BIT_OF_CONFIGURED_HEP_TRACE]
        if (
            hep_address is not None
            and self._is_configured_hep_trace_enabled
            and _MASK_BIT_OF_CONFIGURED_HEP_TRACE not in self._collectors
        ):
            trace = Trace(_MASK_BIT_OF_CONFIGURED_HEP_TRACE, CONFIG_FILE_TRACE_NAME, hep_address)
            self._collectors[_MASK_BIT_OF_CONFIGURED_HEP_TRACE] = create_trace_collector(trace, time.monotonic())
        self._publish_active_traces()

    def _publish_active_traces(self) -> None:
        """Write the list of active traces to shared memory and tell the workers to reread it.

        The workers also check the list once a second.
        """
        self._shared_active_trace_list.write(
            encode_traces([collector.sip_trace for collector in self._collectors.values()])
        )
        broadcast_to_workers(self._process_context, InternalMessage.TRACES_CHANGED, b"")
