"""Sends NAT keepalive pings to registered contacts. Each worker pings a part of the contacts (see
proxy/registrar/nat_pings.py).
"""

from __future__ import annotations

import secrets
from array import array
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.limits.counters import (
    DATAGRAMS_DROPPED_AFTER_WORKER_STALL,
    DATAGRAMS_DROPPED_BY_KERNEL,
    NAT_PINGS,
    RESPONSES_RECEIVED,
    SENT_DATAGRAMS,
)
from proxy.limits.measures import BASE_COLUMN_OF_REQUESTS_SENT, COUNTED_SIP_METHODS
from proxy.registrar.edit import LocationEditor
from proxy.registrar.nat_pings import NatPingScheduler
from proxy.registrar.ping_batch import PingBatch
from proxy.registrar.ping_counts import PingResponses
from proxy.sip.scanner import hash_call_id
from workers.runtime.internal_messages import InternalMessage, send_internal_message

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from workers.runtime.child import ChildProcessContext
    from workers.udp.event_loop import WorkerEventLoop

TICK_INTERVAL_S: Final = 1.0  # the responses of one tick arrive together, and share their wake-ups
# Fewer than a loop iteration reads, so that the responses cannot pile up. A message waits for one slice at most.
_PINGS_PER_SLICE: Final = 32
_OPTIONS_SENT: Final = BASE_COLUMN_OF_REQUESTS_SENT + COUNTED_SIP_METHODS.index("OPTIONS")
_MAX_SLICE_MS: Final = 1_000  # of the schedule; the scheduler takes a longer step for a pause
_MAX_LAG_MS: Final = 2_500  # pings that are later wait for the next round
PING_RESPONSES_PER_IPC_MESSAGE: Final = 4_096  # ping numbers per internal message
# each try succeeds with probability 1 / number of workers
_MAX_CALL_ID_GENERATION_ATTEMPTS: Final = 1_000


class NatPinger:
    """Sends one worker's NAT keepalive pings to registered contacts and processes the responses.

    It runs once a second. The socket layer collects the responses without parsing them,
    because handling each as a SIP message would cost several times as much.
    """

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext, loop: WorkerEventLoop) -> None:
        self.process_context = process_context
        self.worker = worker
        self.datagram_dispatcher, self.traffic_stats = loop.call_dispatcher, loop.traffic_stats
        self._loop = loop
        self._dropped_datagram_count = self._count_dropped_datagrams()
        self.next_tick_at = 0.0
        self.call_id_of_pings = b""
        registrar = worker.registrar
        self.ping_scheduler = NatPingScheduler(
            registrar.location_table,
            LocationEditor(registrar.location_table, registrar.rules, registrar.record_version_clock),
            worker.server_identity.listener_by_socket,
            process_context.tables.cluster_state,
        )
        worker.nat_ping_scheduler = self.ping_scheduler
        worker.internal_message_handlers[int(InternalMessage.NAT_PING_RESPONSES)] = self._on_responses_from_other_worker

    def tick(self, now: float) -> None:
        """Process collected keepalive responses and send the NAT pings that are due."""
        if now < self.next_tick_at:
            return
        interval = self.process_context.config.nat.ping
        workers = self.process_context.tables.worker_table.serving_slots()
        # The workers take turns, so that their pings do not occupy all cores at once.
        position = workers.index(self.process_context.index) if self.process_context.index in workers else -1
        phase_s = TICK_INTERVAL_S * position / len(workers) if position > 0 else 0.0
        self.next_tick_at = now + TICK_INTERVAL_S - (now - phase_s) % TICK_INTERVAL_S
        responses = self.datagram_dispatcher.received_keepalive_responses
        if responses is not None and responses.count:
            try:
                self._on_keepalive_responses(responses, workers)
            finally:
                responses.clear()
        if not interval or self.traffic_stats.sip_trace_tap is not None:  # a trace sees only the normal path
            self.datagram_dispatcher.received_keepalive_responses = None
        elif responses is None:
            self.datagram_dispatcher.received_keepalive_responses = PingResponses()
        aor_count = self.worker.registrar.location_table.approximate_count
        if not interval or not aor_count:
            return
        if position < 0:
            return  # this worker is draining
        self._apply_config()
        call_id = self._generate_ping_call_id()
        if not call_id:
            return  # other workers already own its calls
        if (dropped := self._count_dropped_datagrams()) > self._dropped_datagram_count:
            # Marking the phones whose responses were dropped would add to the overload.
            self.ping_scheduler.ignores_misses_until = self.worker.wall + interval + 1
        self._dropped_datagram_count = dropped
        slice_ms = min(1 + 1_000 * interval * len(workers) * _PINGS_PER_SLICE // aor_count, _MAX_SLICE_MS)
        send_slice = partial(
            self._send_slice, self.worker.wall_ms, slice_ms, (interval, position, len(workers), call_id)
        )
        self._loop.background_steps.pop(self, None)
        if send_slice():
            self._loop.background_steps[self] = send_slice

    def _send_slice(self, until_ms: int, slice_ms: int, schedule: tuple[int, int, int, bytes]) -> bool:
        """Send the pings of the next `slice_ms` of the schedule; return True if more are due before `until_ms`."""
        sent_until_ms = self.ping_scheduler.last_run_at_ms
        end_ms = sent_until_ms + slice_ms if slice_ms < until_ms - sent_until_ms <= _MAX_LAG_MS else until_ms
        due = self.ping_scheduler.collect_due_pings(end_ms, *schedule)
        self.worker.counters.add(NAT_PINGS, due.count)
        if self.traffic_stats.sip_trace_tap is None:
            self._send_directly(due)
        if due.unsent_offset < due.end_offset:  # the outbox traces, waits for a full socket, and logs errors
            for datagram, address, listener in due:
                self.worker.transaction_layer.send_stateless(datagram, address, listener)
        return end_ms < until_ms

    def _send_directly(self, pings: PingBatch) -> None:
        """Send from the batch's buffer, up to the first error."""
        while (sock := self._loop.socket_by_listener.get(pings.listener_at(pings.unsent_offset))) is not None:
            if not (count := sock.send_pings(pings)):
                return
            self.worker.counters.add(SENT_DATAGRAMS, count)
            self.worker.counters.add(_OPTIONS_SENT, count)

    def _count_dropped_datagrams(self) -> int:
        counters = self.worker.counters
        return counters.get(DATAGRAMS_DROPPED_BY_KERNEL) + counters.get(DATAGRAMS_DROPPED_AFTER_WORKER_STALL)

    def _on_keepalive_responses(self, responses: PingResponses, workers: list[int]) -> None:
        """Record a batch of responses to NAT keepalive pings.

        Responses that match none of this worker's pings are passed to the other workers, whose
        indexes are in `workers`.
        """
        self.traffic_stats.count_keepalive_responses(responses)
        self.worker.counters.add(RESPONSES_RECEIVED, responses.count)
        remaining = self.ping_scheduler.record_ping_responses(responses, self.worker.wall_ms)
        for start in range(0, len(remaining), PING_RESPONSES_PER_IPC_MESSAGE):
            payload = array("I", remaining[start : start + PING_RESPONSES_PER_IPC_MESSAGE]).tobytes()
            for worker in workers:
                if worker != self.process_context.index:
                    send_internal_message(self.process_context, worker, InternalMessage.NAT_PING_RESPONSES, payload)

    def _on_responses_from_other_worker(self, data: bytes) -> None:
        """Record keepalive responses that another worker received and passed on."""
        self.ping_scheduler.record_ping_responses(PingResponses(array("I", data)), self.worker.wall_ms)

    def _apply_config(self) -> None:
        """Apply the current configuration to the NAT pings."""
        self.ping_scheduler.location_editor.registrar_rules = self.worker.registrar.rules
        self.ping_scheduler.listeners = self.worker.server_identity.listener_by_socket
        self.ping_scheduler.advertised_addresses = self.worker.server_identity.advertised_addresses
        config = self.process_context.config
        self.ping_scheduler.via_node_parameter = b";node=%d" % config.node.id if config.cluster.anycast else b""

    def _generate_ping_call_id(self) -> bytes:
        """Return a Call-ID for NAT pings whose responses will be delivered to this worker.

        Random Call-IDs are tried until one hashes to this worker. Return b"" if none is found.
        """
        shards = self.process_context.tables.worker_by_call_id_shard
        for _ in range(_MAX_CALL_ID_GENERATION_ATTEMPTS):
            if (
                self.call_id_of_pings
                and shards.owning_worker(hash_call_id(self.call_id_of_pings)) == self.process_context.index
            ):
                return self.call_id_of_pings
            self.call_id_of_pings = b"nat-" + secrets.token_hex(8).encode()
        return b""
