"""Holds back the 200 for a new binding until the peers have it, so that the phone can be called through any of them.

The wait never fails a REGISTER, and a refresh does not wait. The response is built at once and only its datagram is
held, so a policy sees no difference.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.limits.counters import UNCONFIRMED_BINDINGS
from proxy.registrar.registration import ParsedRegister
from proxy.registrar.save import RegisterResult
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_CLUSTER
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.transaction.timers import TimerOwner

_MAX_WAIT_S: Final = 0.25  # well below T1, after which the phone retransmits
_POLL_INTERVAL_S: Final = 0.005
_MAX_HELD_RESPONSES: Final = 2_000
_CONTACT_REMOVED: Final = 3  # see `BindingUpdate.event_type_for_history`


class _HeldResponse(NamedTuple):
    ring_position: int
    deadline: float
    datagram: bytes
    address: Address
    listener: int


class NewBindingWait(Feature):
    """One worker's REGISTER responses that wait for the peers."""

    def __init__(self, worker: WorkerContext, change_ring: ChangeLogRingBuffer) -> None:
        self._worker, self._change_ring = worker, change_ring
        self.queue: deque[_HeldResponse] = deque()
        self._new_registration: Message | None = None
        self._log_binding_event = worker.registrar.on_binding_event
        worker.registrar.on_binding_event = self._on_binding_event

    def _on_binding_event(self, kind: int, registration: ParsedRegister) -> None:
        # A woken app must get its 200 before the INVITE that waits for it (RFC 8599 §5.6.2).
        if kind != _CONTACT_REMOVED and not registration.push_tokens:
            self._new_registration = registration.request
        if self._log_binding_event is not None:
            self._log_binding_event(kind, registration)

    def delay_register_response(self, request: ServerRequest, result: RegisterResult) -> bool:
        """Hold the 200 if the REGISTER has added or moved a contact; return False if it can be sent at once."""
        if request.message is not self._new_registration:
            return False
        worker, outbox = self._worker, self._worker.transaction_layer.outbox
        if len(self.queue) >= _MAX_HELD_RESPONSES:
            worker.counters.add(UNCONFIRMED_BINDINGS, 1)
            return False
        position, length = worker.registrar.location_table.ring_position_of_last_write, len(outbox)
        request.send_response(result.status, result.reason, result.headers, b"")
        if len(outbox) > length:
            if not self.queue:
                self._schedule_poll(worker.now)
            self.queue.append(_HeldResponse(position, worker.now + _MAX_WAIT_S, *outbox.pop(length)[:3]))
        return True

    def send_due_responses(self, now: float) -> None:
        """Send the responses whose bindings the peers have acknowledged, and those that have waited too long."""
        queue, replicated = self.queue, self._change_ring.position_processed_by_reader(CHANGE_LOG_READER_ID_FOR_CLUSTER)
        while queue and (queue[0].ring_position <= replicated or queue[0].deadline <= now):
            held = queue.popleft()
            if held.ring_position > replicated:
                self._worker.counters.add(UNCONFIRMED_BINDINGS, 1)
            self._worker.transaction_layer.send_stateless(held.datagram, held.address, held.listener)
        if queue:
            self._schedule_poll(now)

    def _schedule_poll(self, now: float) -> None:
        self._worker.transaction_layer.timers.start(now, _POLL_INTERVAL_S, _PollTimer(self), 0)


class _PollTimer(TimerOwner):
    def __init__(self, wait: NewBindingWait) -> None:
        self._wait = wait

    def on_timer(self, timer: int, now: float) -> None:
        """Check the held responses."""
        self._wait.send_due_responses(now)
