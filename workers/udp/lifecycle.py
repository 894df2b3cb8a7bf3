"""A worker's lifecycle: executing the supervisor's commands and reporting its phase.

A worker prepares, serves, and eventually stops accepting new calls, because new workers have taken
over its sockets or the server is stopping. It then finishes its calls in progress, reports how many
remain, and exits when told to. The commands are defined in proxy/shm/worker_table.py.
"""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from proxy.features.new_bindings.replication_wait import NewBindingWait
from proxy.features.sql_location.delayed_responses import DelayedRegisterResponses
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from workers.udp.census import TransactionCensus
from workers.udp.draining import DrainingCallRegistry
from workers.udp.shutdown import (
    must_senders_fail_over,
    wrap_policy_to_drop_new_requests,
    wrap_policy_to_reject_new_requests,
)

if TYPE_CHECKING:
    from proxy.core.proxy_request import Policy
    from workers.runtime.child import ChildProcessContext
    from workers.udp.counter_publisher import WorkerCounterPublisher
    from workers.udp.dispatch import DrainingWorker
    from workers.udp.event_loop import WorkerEventLoop
    from workers.udp.job_handover import JobHandover

_HEARTBEAT_INTERVAL_MS: Final = 100
# wait for responses at shutdown; calls still ringing continue elsewhere
SHUTDOWN_RESPONSE_WAIT_S: Final = 3.0
SHUTDOWN_ACK_WAIT_S: Final = 1.0  # for the ACK of the last final response, within that time
_TYPICAL_RESTART_S: Final = 1.0  # without systemd, the requests of that time come as retransmissions
_MANY_TRANSACTIONS: Final = 5_000  # too many to count at every heartbeat
_SLOW_CENSUS_S: Final = 1.0
TIMESPEC_STRUCT: Final = struct.Struct("qq")
_COMMANDS_THAT_START_DRAINING: Final = frozenset({WorkerCommand.DRAIN, WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES})


class WorkerLifecycle:
    """Executes the supervisor's commands in a worker: prepare, serve, drain, reject, exit."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        event_loop: WorkerEventLoop,
        poller: select.epoll,
        counter_publisher: WorkerCounterPublisher,
        draining_workers: list[DrainingWorker],
        on_request_rejection_change: Callable[[], None],
    ) -> None:
        self.process_context = process_context
        self.counter_publisher = counter_publisher
        self.draining_workers = draining_workers
        self.worker_table = process_context.tables.worker_table
        self.worker_index = process_context.index
        self.event_loop = event_loop
        self.worker = event_loop.worker
        self.poller = poller
        self.supervisor_fd_poller = select.poll()
        for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd):
            self.supervisor_fd_poller.register(fd, select.POLLIN)
        self.current_supervisor_command = WorkerCommand.INITIALIZE
        self.seen_worker_table_version = -1
        self.stopping_since = 0.0  # the time of the shutdown command
        self.acks_expected_until = 0.0  # during the shutdown
        self.must_senders_fail_over = False  # during the shutdown
        self.census, self.census_at = TransactionCensus(self.worker.transaction_layer), 0.0
        self.last_layer_size = 0  # in capacity slots, at the last progress report
        # called when rejecting starts or stops
        self.on_request_rejection_change = on_request_rejection_change
        self.job_handover: JobHandover | None = None  # None without dialog tracking

    # -- before serving ----------------------------------------------------------------------------

    def wait_until_started(self) -> bool:
        """Tell the supervisor that this new worker is ready, and wait until it is told to serve.

        Return False if the worker must exit instead.
        """
        self.worker_table.report_phase(self.worker_index, WorkerPhase.READY)
        while True:
            command = self.worker_table.get_supervisor_command(self.worker_index)
            self.process_context.heartbeat()
            if command is not WorkerCommand.INITIALIZE:
                return command is not WorkerCommand.EXIT
            if not self.wait_for_supervisor(_HEARTBEAT_INTERVAL_MS):
                return False

    def wait_for_supervisor(self, timeout_ms: int) -> bool:
        """Wait up to `timeout_ms` for a wake-up from the supervisor; return False if it is gone."""
        for fd, _ in self.supervisor_fd_poller.poll(timeout_ms):
            if fd == self.process_context.supervisor_liveness_fd:
                return False
            self.reset_supervisor_eventfd()
        return True

    def reset_supervisor_eventfd(self) -> None:
        """Reset the eventfd through which the supervisor signals new commands."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.process_context.stop_fd)

    # -- commands ----------------------------------------------------------------------------------

    def execute_supervisor_command(self) -> bool:
        """Execute and acknowledge the supervisor's current command. Return False if the worker must exit."""
        version = self.worker_table.latest_command_number
        command = self.worker_table.get_supervisor_command(self.worker_index)
        if command is not self.current_supervisor_command:
            previous, self.current_supervisor_command = self.current_supervisor_command, command
            if previous is WorkerCommand.INITIALIZE and command is not WorkerCommand.EXIT:
                self._start_serving()
            if command in _COMMANDS_THAT_START_DRAINING and previous not in _COMMANDS_THAT_START_DRAINING:
                self._drain()
        if self.worker_table.is_stopping:
            if not self.stopping_since:
                self.stopping_since = self.worker.now
                self.must_senders_fail_over = must_senders_fail_over(self.process_context)
            self.on_request_rejection_change()
        if version != self.seen_worker_table_version:
            self.on_worker_table_change()
        if command is WorkerCommand.EXIT:
            self._set_sockets_to_read([])  # systemd keeps the queued datagrams for the next server
            return False
        if version != self.seen_worker_table_version:
            self.seen_worker_table_version = version
            self.worker_table.acknowledge_supervisor_commands(self.worker_index, version)
        if command is not WorkerCommand.SERVE:  # afterwards, because new workers wait for the acknowledgement
            self._report_drain_progress()
        return True

    def _start_serving(self) -> None:
        """Start reading this worker's sockets and enter the serving phase."""
        self._set_sockets_to_read(self.event_loop.sockets)
        waited_s = max((_oldest_datagram_age_s(socket.fd) for socket in self.event_loop.sockets), default=0.0)
        self.event_loop.backlog_monitor.on_pause(max(waited_s, _TYPICAL_RESTART_S), time.monotonic())
        # a restart: the loop discards datagrams that have been queued too long
        if self.process_context.predecessor_last_heartbeat_at:
            self.event_loop.last_iteration_at = max(
                self.process_context.predecessor_last_heartbeat_at, time.monotonic() - waited_s
            )
        drop_baseline = self.counter_publisher.start_counting_kernel_drops(
            self.worker_table.last_kernel_drop_count(self.worker_index)
        )
        self.worker_table.set_socket_drop_baseline(self.worker_index, drop_baseline)
        self.worker_table.report_phase(self.worker_index, WorkerPhase.SERVING)

    def _set_sockets_to_read(self, sockets: list[Any]) -> None:
        """Make the worker read from these sockets and no others, by updating the epoll set."""
        wanted_fds = {socket.fd for socket in sockets}
        current_fds = {socket.fd for socket in self.event_loop.sockets_being_read}
        for fd in current_fds - wanted_fds:
            self.poller.unregister(fd)
        for fd in wanted_fds - current_fds:
            self.poller.register(fd, select.EPOLLIN)
        self.event_loop.sockets_being_read = sockets

    def _drain(self) -> None:
        """Start draining: hand this worker's sockets to the new workers and keep handling only the
        calls in progress.
        """
        self.counter_publisher.stop_counting_kernel_drops()
        dispatch = self.event_loop.call_dispatcher
        # keep the old mapping; the shared one now belongs to the new workers
        dispatch.call_id_shard_table = dispatch.call_id_shard_table.copy()
        draining_calls = self.process_context.tables.calls_of_draining_workers[self.worker_index]
        assert draining_calls is not None
        registry = DrainingCallRegistry(draining_calls, self.worker.transaction_layer, self.job_handover)
        self.event_loop.call_id_publisher_while_draining = registry
        self.event_loop.timeout_check_callbacks.append(registry.tick)

    def on_worker_table_change(self) -> None:
        """Update this worker after the shared table of worker states has changed, for example
        because another worker is draining or has exited.

        This updates the list of old workers that still get their calls' messages, and the set of
        sockets that this worker reads.
        """
        worker_table = self.worker_table
        # a worker index may have been reused by a newer generation
        generation = worker_table.generation(self.worker_index)
        self.event_loop.call_dispatcher.set_draining_workers(
            [
                item
                for item in self.draining_workers
                if worker_table.get_supervisor_command(item.worker_index) is WorkerCommand.DRAIN
                and worker_table.generation(item.worker_index) < generation
            ]
        )
        if self.current_supervisor_command in _COMMANDS_THAT_START_DRAINING:
            retained_listeners = worker_table.listener_mask_of_draining_worker(self.worker_index)
            self._set_sockets_to_read(
                [item for item in self.event_loop.sockets if retained_listeners >> item.listener & 1]
            )
            self.on_request_rejection_change()

    # -- remaining work ----------------------------------------------------------------------------

    @property
    def is_replaced_and_idle(self) -> bool:
        """True if this worker has been replaced, and only absorbs retransmissions."""
        is_replaced = self.current_supervisor_command in _COMMANDS_THAT_START_DRAINING
        return is_replaced and not self.worker_table.active_calls(self.worker_index)

    def _report_drain_progress(self) -> None:
        """Report the draining phase and the number of unfinished requests to the supervisor."""
        self._update_census()
        if self.census.pending_invite_count:
            self.acks_expected_until = self.worker.now + SHUTDOWN_ACK_WAIT_S
        unfinished = self.count_unfinished_requests()
        has_more = bool(unfinished) or self.expects_acks_or_retransmissions()
        phase = WorkerPhase.DRAINING if has_more else WorkerPhase.EMPTY
        self.worker_table.report_phase(self.worker_index, phase, unfinished)

    def _update_census(self) -> None:
        """Recount the transactions as seldom as possible, because even an almost empty table is slow to scan."""
        layer, registry = self.worker.transaction_layer, self.event_loop.call_id_publisher_while_draining
        previous_size, self.last_layer_size = self.last_layer_size, layer.capacity_slots_used
        size = self.last_layer_size
        if registry is None or self.worker_table.is_stopping:
            if size < _MANY_TRANSACTIONS or self.worker.now >= self.census_at + _SLOW_CENSUS_S:
                self.census, self.census_at = TransactionCensus(layer), self.worker.now
            return
        if size < _MANY_TRANSACTIONS and (registry.census.pending_count or size > previous_size):
            registry.census = TransactionCensus(layer)
        self.census = registry.census  # the registry renews it with each sweep

    def count_unfinished_requests(self) -> int:
        """Return the number of requests that still await a response in this worker.

        During a shutdown, pending transactions are included only for the first few seconds. They
        need not delay the shutdown further, because the restarted server or another node takes them
        over.
        """
        worker = self.worker
        delayed = worker.features.get(DelayedRegisterResponses) or worker.features.get(NewBindingWait)
        delayed_count = 0 if delayed is None else len(delayed.queue)
        counts_transactions = (
            not self.worker_table.is_stopping or worker.now - self.stopping_since < SHUTDOWN_RESPONSE_WAIT_S
        )
        return (
            worker.pending_policy_operations.count
            + delayed_count
            + (self.census.pending_count if counts_transactions else 0)
        )

    def expects_acks_or_retransmissions(self) -> bool:
        """Return True if this worker should not exit yet, because retransmissions or ACKs for its
        transactions may still arrive. No other worker could handle them.
        """
        worker, layer = self.worker, self.worker.transaction_layer
        if not self.worker_table.is_stopping:
            return bool(len(layer.server_transactions) + len(layer.client_transactions))
        # On a busy node, some call has always just been answered.
        return worker.now < min(self.acks_expected_until, self.stopping_since + SHUTDOWN_RESPONSE_WAIT_S)

    def wrap_policy_for_draining(self, policy: Policy) -> Policy:
        """Return `policy`, wrapped to reject or drop new requests if this worker is about to exit.

        A stopping server whose senders have no other address serves them for as long as it waits for responses. A
        worker that is being replaced (draining) rejects requests on the listeners that no new worker has.
        """
        command = self.current_supervisor_command
        if self.must_senders_fail_over:
            return wrap_policy_to_reject_new_requests(policy, None, self.worker.counters)
        has_waited = self.worker.now - self.stopping_since >= SHUTDOWN_RESPONSE_WAIT_S
        if command is WorkerCommand.EXIT or (command is WorkerCommand.REJECT_NEW_REQUESTS and has_waited):
            return wrap_policy_to_drop_new_requests(policy, self.worker.counters)
        if self.current_supervisor_command in _COMMANDS_THAT_START_DRAINING and self.event_loop.sockets_being_read:
            closing = frozenset(item.listener for item in self.event_loop.sockets_being_read)
            return wrap_policy_to_reject_new_requests(policy, closing, self.worker.counters)
        return policy


def _oldest_datagram_age_s(fd: int) -> float:
    """Return how many seconds the oldest datagram has been queued in a socket, or 0."""
    with suppress(OSError), socket.socket(fileno=os.dup(fd)) as sock:
        ancillary_bytes = socket.CMSG_SPACE(TIMESPEC_STRUCT.size)
        for *_, timespec in sock.recvmsg(0, ancillary_bytes, socket.MSG_PEEK | socket.MSG_DONTWAIT)[1]:
            seconds, nanoseconds = TIMESPEC_STRUCT.unpack(timespec)
            return max(time.time() - float(seconds + nanoseconds / 1e9), 0.0)
    return 0.0
