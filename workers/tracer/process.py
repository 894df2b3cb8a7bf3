"""The process that sends copies of messages to Homer, sngrep and opensips-cli, by HEP 3.

Workers leave copies in its ring, each with a bit for every trace that wants it. Orders of operators
come by the same ring. What is traced stands on a page that this process alone writes.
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
from proxy.tracing.traces import CONFIGURED, PAGE, SENT, Trace, decode, encode
from workers.runtime.internal_messages import InternalMessage, tell_workers
from workers.runtime.periodic_loop import take_turns
from workers.tracer.collectors import Collector, collector_of
from workers.tracer.trace_store import TraceMemory

if TYPE_CHECKING:
    from workers.runtime.child import Child, Commit

BATCH: Final = 500  # messages of a turn
TURN_MS: Final = 20  # in which messages gather
IDLE_MS: Final = 2_000  # while nobody traces: who wants to rings the bell
NICENESS: Final = 5  # calls go before it
NUMBERS: Final = 14  # of bits for traces; the next trace gets one that has long been idle
FIRST: Final = 0  # the bit of [trace] hep
V6: Final = 10  # how a sockaddr begins


def run(child: Child) -> int:
    """Send until asked to stop."""
    tracer = Tracer(child)
    child.beat()
    os.nice(NICENESS)
    return take_turns(child, tracer.turn)


class Tracer:
    """All traces of this node, and their collectors."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self._page, self._ring = child.tables.traces, child.tables.traced
        self._counters = child.tables.slots.counters(child.slot)
        self._collectors: dict[int, Collector] = {}  # by the bits of their traces
        self._is_on = child.tables.trace_off.read() != self._edition  # [trace] hep
        self._last = FIRST  # the bit of the last trace that began
        for trace in decode(self._page.read()):  # of a dead predecessor, whose connections are gone
            if trace.ends_at and trace.collector.startswith(("udp:", PAGE)):
                self._collectors[trace.number] = collector_of(trace, time.monotonic())
                self._last = trace.number
        self._memory = TraceMemory(child)
        self._use(child.config.trace.hep)
        child.prepare = self._prepare

    @property
    def _edition(self) -> bytes:
        """That which this process serves by: `mode=off` holds until there is another."""
        return b"%d" % self._child.board.active(self._child.slot)

    def _prepare(self, child: Child) -> Commit:
        wanted = child.config.trace.hep

        def commit() -> None:
            self._is_on = True
            self._use(wanted)

        return commit

    def turn(self, now: float, wall_ms: int) -> int:
        """Send what there is; the milliseconds until the next turn."""
        messages, wall = self._ring.pop(BATCH), wall_ms // 1_000
        for wanted, addresses, moment_ns, data in messages:
            if wanted == INTERNAL_LISTENER:
                self._obey(data, now)
            else:
                self._pass_on(wanted, addresses, moment_ns, data)
        for collector in list(self._collectors.values()):
            collector.attend(now)
            self._counters.add(TRACE_DROPS, collector.lost)
            collector.lost = 0
            if 0 < collector.trace.ends_at <= wall:
                collector.ended = "its time is over"
            if collector.ended:
                self._end(collector)
        self._memory.tick(now, wall)
        if len(messages) == BATCH:
            return 0
        return TURN_MS if self._collectors else IDLE_MS

    def _pass_on(self, wanted: int, addresses: bytes, moment_ns: int, data: bytes) -> None:
        takers = [one for number, one in self._collectors.items() if wanted >> number & 1]
        if not takers:
            return
        size = 28 if addresses[0] == V6 else 16
        own, other = addresses[:size], addresses[size:]
        source, to = (own, other) if wanted & SENT else (other, own)
        is_stream = len(other) > size
        message = hep.without_logins(data)
        node = self._child.config.node.id
        packet = hep.encode(source, to, is_stream, moment_ns, node, message)
        for collector in takers:
            collector.send(packet)
        self._memory.keep(source, to, moment_ns // 1_000, message)
        self._counters.add(TRACED, 1)

    # -- what is traced ----------------------------------------------------------------------------

    def _obey(self, order: bytes, now: float) -> None:
        """Begin a trace, end one, or switch that of the configuration off or on."""
        wanted = orjson.loads(order)
        if "begin" in wanted:
            if len(self._collectors) < bounds.TRACES:
                self._begin(Trace(number=self._free(), **wanted["begin"]), now)
        elif "end" in wanted:
            for collector in list(self._collectors.values()):
                if collector.trace.name == wanted["end"]:
                    collector.ended = "asked to"
                    self._end(collector)
        else:
            self._is_on = wanted["on"]
            self._use(self._child.config.trace.hep)

    def _free(self) -> int:
        number = self._last
        while number in {*self._collectors, FIRST, self._last}:
            number = number % NUMBERS + 1
        self._last = number
        return number

    def _begin(self, trace: Trace, now: float) -> None:
        self._collectors[trace.number] = collector_of(trace, now)
        self._child.log.notice("trace began", name=trace.name, collector=trace.collector)
        self._publish()

    def _end(self, collector: Collector) -> None:
        collector.close()
        del self._collectors[collector.trace.number]
        self._child.log.notice("trace ended", name=collector.trace.name, reason=collector.ended)
        self._publish()

    def _use(self, wanted: str | None) -> None:
        """Send everything to the collector of the configuration, if there is to be one."""
        self._child.tables.trace_off.write(b"" if self._is_on else self._edition)
        before = self._collectors.get(FIRST)
        if before is not None and (not self._is_on or before.trace.collector != wanted):
            before.close()
            del self._collectors[FIRST]
        if wanted is not None and self._is_on and FIRST not in self._collectors:
            trace = Trace(FIRST, CONFIGURED, wanted)
            self._collectors[FIRST] = collector_of(trace, time.monotonic())
        self._publish()

    def _publish(self) -> None:
        """Let every worker know at once; who misses it looks a second later."""
        self._page.write(encode([each.trace for each in self._collectors.values()]))
        tell_workers(self._child, InternalMessage.TRACES, b"")
