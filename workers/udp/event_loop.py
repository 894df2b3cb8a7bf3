"""One iteration of a UDP worker's event loop.

1. Receive a batch of datagrams from every socket.
2. Pass the datagrams of other workers' calls to those workers.
3. Read the datagrams that other processes have put into this worker's inbox.
4. Run the proxy core on this worker's datagrams.
5. Fire the timers that are due, and send all output.
6. Sleep until the next event.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES, TRANSPORT_NAMES
from proxy.core.proxy_core import ProxyCore
from proxy.limits.backlog import BacklogMonitor
from proxy.limits.counters import (
    DATAGRAMS_DROPPED_AFTER_WORKER_STALL,
    DATAGRAMS_FROM_OTHER_WORKERS,
    EVENT_LOOP_ITERATIONS,
    RECEIVED_DATAGRAMS,
    SEND_ERRORS,
    SENT_DATAGRAMS,
    WORKER_WAKEUPS_BY_IPC_MESSAGE,
)
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.inbox import InterProcessQueue
from proxy.sip.address import Address
from proxy.transaction.layer import QueuedOutgoingDatagram
from proxy.transaction.states import TransactionEvent
from workers.system.wakeups import ChangeLogNotifier
from workers.udp.cluster_wait import ClusterWait
from workers.udp.departed_address import has_address_departed
from workers.udp.lease_fence import LeaseFence
from workers.udp.loop_io import BatchSocket, IncomingDatagram, Poller
from workers.udp.stream_sender import StreamSender
from workers.udp.traffic import TrafficStats

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket
    from workers.udp.dispatch import CallToWorkerDispatcher
    from workers.udp.draining import DrainingCallRegistry
    from workers.udp.resolver import DnsResolver

EpollEvent = tuple[int, int]  # a descriptor and its epoll event mask

_MAX_DATAGRAMS_PER_BATCH = 64
_MIN_DATAGRAMS_PER_BATCH = 8  # minimum batch size, however slow each message is
_MAX_PROCESSING_TIME_BEFORE_SEND_S = 0.002  # seconds of work after which responses should be sent
HEARTBEAT_INTERVAL_S = 0.1  # maximum sleep between heartbeats while the worker is busy
_HEARTBEAT_INTERVAL_S = HEARTBEAT_INTERVAL_S  # a C constant for compiled code
# after a stall this long, queued datagrams are considered stale
_DISCARD_QUEUE_AFTER_STALL_S = 2.5
_MIN_STALL_S = 0.75  # longer than the sleep of an idle worker
_TIMER_DELAY_AFTER_STALL_S = 0.2
_PERIODIC_TASK_INTERVAL_S = 1.0
# seconds to let NAT keepalive responses accumulate, saving wake-ups
_SLEEP_TO_BATCH_KEEPALIVE_RESPONSES_S = 0.002
_TIMEOUT_CALLBACK_INTERVAL_S = 0.05  # seconds between timeout checks
_TIMER_SLACK_S = 0.01  # seconds that timers may be delayed to share a wake-up
# poll interval for DNS and media relay sockets under constant load
_EPOLL_INTERVAL_UNDER_LOAD_S = 0.005
_EVENT_COUNT_IF_NOT_POLLED = -1
_MAX_MESSAGE_BYTES_IN_LOG = 80  # bytes of a message shown in the log
TRANSPORT_ERROR_STIMULUS = int(TransactionEvent.TRANSPORT_ERROR)


class WorkerEventLoop:
    """The event loop of a UDP worker. It receives datagrams from the sockets and from other
    processes, passes them to the proxy core, and sends the resulting messages.
    """

    def __init__(
        self,
        proxy_core: ProxyCore,
        sockets: list[DatagramSocket],
        call_dispatcher: CallToWorkerDispatcher,
        ipc_inbox: InterProcessQueue,
        wake_fd: int,
        waker_for_table_change_readers: ChangeLogNotifier,
        resolver: DnsResolver,
        poller: Poller,
    ) -> None:
        self.proxy_core = proxy_core
        self.worker = proxy_core.worker
        self.transaction_layer = proxy_core.worker.transaction_layer
        self.counters = proxy_core.worker.counters
        self.sockets = sockets
        self.sockets_being_read: list[DatagramSocket] = []  # the sockets currently being read
        self.poller = poller
        # events in the poller that the next iteration is to handle
        self.ready_epoll_event_count = _EVENT_COUNT_IF_NOT_POLLED
        self.socket_by_listener = {sock.listener: sock for sock in reversed(sockets)}
        self.call_dispatcher = call_dispatcher
        self.ipc_inbox = ipc_inbox
        self.wake_fd = wake_fd
        self.waker_for_table_change_readers = waker_for_table_change_readers
        self.resolver = resolver
        self.active_dns_lookups = resolver.active_lookups
        self.waiting_lookups_by_dns_query = resolver.waiting_lookups_by_dns_query
        # by descriptor: called in the iteration after epoll has found it readable
        self.read_handler_by_fd: dict[int, Callable[[], None]] = {}
        self.ready_read_handlers: list[Callable[[], None]] = []
        self.deferred_callbacks: list[Callable[[], None]] = []  # called once, at the end of the iteration
        # Long work in slices, by owner. Each iteration calls one, without sleeping in between, until it returns False.
        self.background_steps: dict[object, Callable[[], bool]] = {}
        self.flood_guard: FloodGuard | None = None
        self.lease_fence: LeaseFence | None = None  # None unless a sharing tag has a virtual IP
        self.cluster_wait: ClusterWait | None = None  # None without a cluster
        self.timeout_check_callbacks: list[Callable[[float], None]] = []  # called with `now`
        self.once_per_second_tasks: list[Callable[[], None]] = []
        self.next_timeout_check_at = self.next_once_per_second_run_at = 0.0  # iterations may be much more frequent
        self.last_iteration_at = 0.0  # start of the last iteration; 0 if no stale data can be queued
        self.sockets_emptied_at = 0.0  # start of the last iteration that emptied the sockets
        self.backlog_monitor = BacklogMonitor(self.worker.load_shedder, self.read_queue_fill)
        self.is_monitoring_backlog = False
        self.traffic_stats = TrafficStats(self.counters)
        self.queue_delay_ns = 0  # queueing time of the oldest datagram in this iteration
        self.oldest_backlog_wait_ns = 0  # that delay, for queues that were not emptied
        self.last_received_at = 0.0  # time of the last received message
        self.last_timers_run_at = self.timers_resume_at = 0.0
        self.max_next_sleep_s = _HEARTBEAT_INTERVAL_S  # reset after each sleep
        self.stream_sender: StreamSender | None = None  # None if only UDP is configured
        self.pending_keepalive_response_count = 0  # NAT keepalive responses not yet processed by the pinger
        self.must_pause_briefly = False  # for more keepalive responses, the lease or the peers
        self.call_id_publisher_while_draining: DrainingCallRegistry | None = None
        self.has_unread_datagrams = False  # the last iteration left datagrams in a socket
        self.next_epoll_under_load_at = 0.0
        self.batch_size = _MAX_DATAGRAMS_PER_BATCH  # current batch size
        self.cpu_seconds_after_last_full_batch = 0.0  # CPU time after the last full batch

    def run_until_heartbeat_or_control_event(self, last_heartbeat_at: float) -> list[EpollEvent]:
        """Run the event loop until the caller must handle an epoll event or send a heartbeat.

        Return the events of the descriptors that this loop does not handle itself. After handling
        them, the caller must call `run_iteration`.

        Return [] once a heartbeat interval has passed since `last_heartbeat_at`.
        """
        while True:
            other_events = None if self.has_unread_datagrams else self.wait_for_events()
            now = self.worker.now
            if self.ready_epoll_event_count == _EVENT_COUNT_IF_NOT_POLLED and now >= self.next_epoll_under_load_at:
                # Under overload the queues never empty, so epoll would never be polled.
                self.next_epoll_under_load_at = now + _EPOLL_INTERVAL_UNDER_LOAD_S
                other_events = self._poll(0.0)
            if other_events is not None:
                return other_events
            self.run_iteration()
            if self.worker.now - last_heartbeat_at >= _HEARTBEAT_INTERVAL_S:
                return []

    def run_iteration(self) -> bool:
        """Run one loop iteration: receive and route messages, fire timers and send. Return True if
        a receive batch was full, so more messages may be waiting.
        """
        received_ns = self._update_clocks()
        if not self._begin_iteration():
            return False
        batch: list[IncomingDatagram] = []
        count = self.receive_batch(received_ns, batch)
        is_full = self.has_unread_datagrams = self.oldest_backlog_wait_ns > 0
        inbox_batch = self.ipc_inbox.pop_batch(self.batch_size)
        if inbox_batch:
            self.counters.add(DATAGRAMS_FROM_OTHER_WORKERS, len(inbox_batch))
            inbox_received_ns = inbox_batch[0][2]
            if inbox_received_ns:  # otherwise it is not a datagram or has no timestamp
                self._record_queue_delay(received_ns - inbox_received_ns, len(inbox_batch) == self.batch_size)
        self._report_queue_delay(received_ns)
        if self.lease_fence is not None and self.lease_fence.is_restricting:
            inbox_batch, batch = self.lease_fence.filter_received([*(inbox_batch or ()), *batch], self.worker.now), []
        if (
            count
            and not (batch or inbox_batch or self.ready_read_handlers or self.background_steps)
            and self.worker.now < self.last_timers_run_at + _TIMER_SLACK_S
        ):
            self.last_received_at = self.last_iteration_at
            self.counters.add(RECEIVED_DATAGRAMS, count)
            self.counters.add(EVENT_LOOP_ITERATIONS, 1)
            self._decide_wait_for_keepalive_responses(count, is_full)
            return is_full  # only keepalive responses or handed-off datagrams: nothing to do
        self.last_timers_run_at = self.worker.now
        if self.ready_read_handlers:
            self._run_callbacks(self.ready_read_handlers)
        if inbox_batch:
            self.traffic_stats.count_received(inbox_batch)
            self.proxy_core.receive_batch(inbox_batch)
        if batch:
            self.traffic_stats.count_received(batch)
            self.proxy_core.receive_batch(batch)
        if self.worker.now >= self.timers_resume_at:
            self.run_timers(self.worker.now)
        if self.deferred_callbacks:
            self._run_callbacks(self.deferred_callbacks)
        self.waker_for_table_change_readers.wake_readers()
        if self.transaction_layer.outbox:
            self.send_queued_messages()
        if count or inbox_batch:
            self.last_received_at = self.last_iteration_at
            self.counters.add(RECEIVED_DATAGRAMS, count)
            self.counters.add(EVENT_LOOP_ITERATIONS, 1)
            elapsed_s = self.poller.monotonic() - self.worker.now
            self.traffic_stats.record_latency(self.queue_delay_ns, int(elapsed_s * 1e9))
        self._adapt_batch_size(self.oldest_backlog_wait_ns > 0)
        return is_full

    def _begin_iteration(self) -> bool:
        """Notice a stall. Return False if the worker must do nothing yet, and leave the messages in its queues."""
        stalled_s = self.worker.now - self.last_iteration_at
        if stalled_s > _MIN_STALL_S and self.last_iteration_at > 0:
            self._on_stall(stalled_s)
        if self.sockets_emptied_at <= 0:
            self.sockets_emptied_at = self.last_iteration_at if self.last_iteration_at > 0 else self.worker.now
        self.last_iteration_at = self.worker.now
        wait = self.cluster_wait
        if wait is None or not (wait.is_pending and wait.must_wait(self.worker.now)):
            if self.lease_fence is not None:
                self.lease_fence.follow_sharing_tags()
            return True
        self.timers_resume_at, self.has_unread_datagrams = self.worker.now + _TIMER_DELAY_AFTER_STALL_S, False
        self.must_pause_briefly = True
        return False

    def _run_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Remove and call each of the callbacks; an exception affects only one."""
        while callbacks:
            try:
                callbacks.pop()()
            except Exception as error:  # noqa: BLE001 - one call must not end a worker
                self.proxy_core.log_internal_error(error)

    def _decide_wait_for_keepalive_responses(self, count: int, has_backlog: bool) -> None:
        """Decide whether the worker may sleep briefly so that NAT keepalive responses accumulate.

        Handling these responses in batches saves wake-ups. Sleeping is allowed if there is no
        backlog and all `count` datagrams received in this iteration were keepalive responses. The
        decision is stored in `must_pause_briefly`.
        """
        responses = self.call_dispatcher.received_keepalive_responses
        response_count = 0 if responses is None else responses.count
        self.must_pause_briefly = not has_backlog and response_count == self.pending_keepalive_response_count + count
        self.pending_keepalive_response_count = response_count

    def process_ipc_messages_at_startup(self) -> list[IncomingDatagram]:
        """Process the control messages that other processes have queued for this worker while it
        starts. SIP datagrams in the same queue are not processed, but returned to the caller.
        """
        self._update_clocks()
        self._poll(0.0)  # the timers ping the media relays, and would mark them down if the responses stayed unread
        self._run_callbacks(self.ready_read_handlers)
        messages = self.ipc_inbox.pop_batch(_MAX_DATAGRAMS_PER_BATCH)
        self.proxy_core.receive_batch([item for item in messages if item[0] == LISTENER_ID_FOR_IPC_MESSAGES])
        self.run_timers(self.worker.now)
        return [item for item in messages if item[0] != LISTENER_ID_FOR_IPC_MESSAGES]

    def _adapt_batch_size(self, is_full: bool) -> None:
        """Adapt the number of datagrams per batch to the CPU time that a batch takes.

        No output is sent until the whole batch is processed, so long batches add latency. `is_full`
        says whether the last batch reached the size limit; only full batches are timed.
        """
        previous = self.cpu_seconds_after_last_full_batch
        self.cpu_seconds_after_last_full_batch = time.thread_time() if is_full else 0.0
        cpu_s = self.cpu_seconds_after_last_full_batch - previous if previous > 0 else 0.0
        if cpu_s > _MAX_PROCESSING_TIME_BEFORE_SEND_S:
            self.batch_size = max(self.batch_size // 2, _MIN_DATAGRAMS_PER_BATCH)
        elif cpu_s < _MAX_PROCESSING_TIME_BEFORE_SEND_S / 4:
            self.batch_size = min(self.batch_size * 2, _MAX_DATAGRAMS_PER_BATCH)

    def receive_batch(self, now_ns: int, batch: list[IncomingDatagram]) -> int:
        """Read datagrams from the readable sockets, and append to `batch` those that this worker must process itself.

        Return the total number read, including those that were passed to other workers.
        """
        now = self.worker.now
        # Cap queueing times, because the wall clock may have been changed.
        max_wait_ns = int((now - self.sockets_emptied_at) * 1e9)
        count = 0
        self.queue_delay_ns = self.oldest_backlog_wait_ns = 0
        for sock in self.sockets_being_read:
            if not self._may_be_readable(sock):
                continue
            received = sock.receive(self.call_dispatcher, now_ns, max_wait_ns, batch, self.batch_size)
            if received:
                count += received
                self._record_queue_delay(sock.last_batch_queue_delay_ns, received == self.batch_size)
        self.ready_epoll_event_count = _EVENT_COUNT_IF_NOT_POLLED
        if self.oldest_backlog_wait_ns == 0:
            self.sockets_emptied_at = now
        if len(batch) < count:
            self.call_dispatcher.wake_sleeping_workers()
        return count

    def _may_be_readable(self, sock: BatchSocket) -> bool:
        """Return True if a socket is worth reading: epoll has reported it as readable, or epoll was
        not called before this iteration.
        """
        for index in range(self.ready_epoll_event_count):
            if self.poller.ready_fds[index] == sock.fd:
                return True
        return self.ready_epoll_event_count == _EVENT_COUNT_IF_NOT_POLLED

    def _record_queue_delay(self, waited_ns: int, is_full: bool) -> None:
        """Record how long the oldest message of a received batch had been queued.

        If the batch was full, more messages are waiting, and the delay also counts as backlog for
        overload control.
        """
        self.queue_delay_ns = max(self.queue_delay_ns, waited_ns)
        if is_full:
            self.oldest_backlog_wait_ns = max(self.oldest_backlog_wait_ns, waited_ns, 1)

    def _report_queue_delay(self, now_ns: int) -> None:
        """Tell overload control how long messages are currently waiting in this worker's queues."""
        delay_s = self.oldest_backlog_wait_ns / 1e9
        if self.is_monitoring_backlog or delay_s > self.worker.load_shedder.target_queue_delay_s:
            self.is_monitoring_backlog = self.backlog_monitor.observe(delay_s, self.worker.now, now_ns)

    def read_queue_fill(self) -> float:
        """Return the used fraction of the fullest queue: a socket's receive buffer, or the inbox."""
        fills = [sock.receive_buffer_fill() for sock in self.sockets_being_read]
        fills.append(self.ipc_inbox.used_bytes / self.ipc_inbox.capacity_bytes)
        return max(fills)

    def _on_stall(self, stalled_s: float) -> None:
        """Delay the timers after the worker has not run for a while.

        Otherwise a timeout would fail a call whose response is still queued, or comes from a process that was
        stopped too.
        """
        if self.timers_resume_at <= self.last_iteration_at:  # a series of stalls must not stop the timers
            self.timers_resume_at = self.worker.now + _TIMER_DELAY_AFTER_STALL_S
        if self.cluster_wait is not None:
            self.cluster_wait.on_resume(self.worker.now)
        self.backlog_monitor.on_pause(stalled_s, self.worker.now)
        if stalled_s > _DISCARD_QUEUE_AFTER_STALL_S:
            self._discard_stale_datagrams(stalled_s)

    def _discard_stale_datagrams(self, stalled_s: float) -> None:
        """Discard the datagrams that were queued while this process was not running.

        The process was suspended or got no CPU time for `stalled_s` seconds. The senders will
        retransmit, or have failed over to another node in the meantime. Processing an old REGISTER
        now could undo a newer registration made on that node.
        """
        count = 0
        for sock in self.sockets_being_read:
            count += sock.discard_queued()
        self.counters.add(DATAGRAMS_DROPPED_AFTER_WORKER_STALL, count)
        self.worker.log.warning("stood still", seconds=round(stalled_s, 1), dropped=count)

    def set_flood_guard(self, guard: FloodGuard | None) -> None:
        """Install a new flood guard on all sockets, after a configuration change."""
        self.flood_guard = guard
        for sock in self.sockets:
            sock.flood_guard = guard

    def _update_clocks(self) -> int:
        """Store the current time in the worker context and in the flood guard.

        Return the wall-clock time in nanoseconds.
        """
        wall_ns = self.poller.wall_ns()
        self.worker.set_time(self.poller.monotonic(), wall_ns // 1_000_000)
        if self.flood_guard is not None:
            self.flood_guard.now_ms = int(self.worker.now * 1_000)
        return wall_ns

    def run_timers(self, now: float) -> None:
        """Fire due timers and periodic tasks; an exception affects only the timer that raised it."""
        try:
            if now >= self.transaction_layer.timers.next_wakeup_time():
                self.transaction_layer.timers.fire_due(now)
            if self.active_dns_lookups or self.waiting_lookups_by_dns_query:
                self.resolver.process_timeouts()
            if self.background_steps:
                owner = next(iter(self.background_steps))
                step = self.background_steps.pop(owner)  # an exception ends the work
                if step():
                    self.background_steps[owner] = step
            if now >= self.next_timeout_check_at:
                self.next_timeout_check_at = now + _TIMEOUT_CALLBACK_INTERVAL_S
                for check_timeouts in self.timeout_check_callbacks:
                    check_timeouts(now)
        except Exception as error:  # noqa: BLE001 - one transaction must not end a worker
            self.proxy_core.log_internal_error(error)
        if now >= self.next_once_per_second_run_at:
            self.next_once_per_second_run_at = now + _PERIODIC_TASK_INTERVAL_S
            for task in self.once_per_second_tasks:
                task()

    def send_queued_messages(self) -> None:
        """Send all queued outgoing messages, and the ACKs for failure responses last.

        An ACK stops the callee's retransmissions, which a replacement worker needs if this one
        crashes before it has forwarded the failure (rule R27 in ARCHITECTURE.md). The ACKs are a
        batch of their own, because a batch is reordered by listener, transport and size.
        """
        layer = self.transaction_layer
        acks = layer.pop_deferrable_non_2xx_acks() if layer.has_queued_failure_ack else None
        outbox, layer.outbox = layer.outbox, []
        self._send_batch(outbox)
        if acks:
            self._send_batch(acks)

    def _send_batch(self, outbox: list[QueuedOutgoingDatagram]) -> None:
        """Send messages, each through the socket of its listener."""
        if self.call_id_publisher_while_draining is not None:
            self.call_id_publisher_while_draining.publish_call_ids_of_outgoing_messages(outbox)
        failed: list[QueuedOutgoingDatagram] = []
        datagrams = outbox
        if self.lease_fence is not None and self.lease_fence.is_restricting:
            datagrams = self.lease_fence.filter_outgoing(outbox, failed)
        if self.stream_sender is not None:
            datagrams = self.stream_sender.send_requests(datagrams, failed)
        if len(self.socket_by_listener) == 1:
            sender = self.sockets[0]
            sender.send(datagrams, failed)
        else:
            for listener, sender in self.socket_by_listener.items():
                sender.send([entry for entry in datagrams if entry[2] == listener], failed)
        if self.stream_sender is not None:
            self.stream_sender.send_responses(failed)
        self.traffic_stats.count_sent(outbox)
        self.counters.add(SENT_DATAGRAMS, len(outbox) - len(failed))
        if failed:
            self.on_send_failures(failed)

    def on_send_failures(self, failed_entries: list[QueuedOutgoingDatagram]) -> None:
        """Log failed sends and signal a transport error to their transactions (RFC 3261 §17.1.4)."""
        self.counters.add(SEND_ERRORS, len(failed_entries))
        has_departed_by_listener: dict[int, bool] = {}
        for data, address, listener, transaction in failed_entries:
            if listener not in has_departed_by_listener:
                has_departed_by_listener[listener] = self._has_address_departed(listener)
            is_like_packet_loss = has_departed_by_listener[listener] and not address.transport
            if is_like_packet_loss and self.lease_fence is not None:
                continue  # the clusterer logs the loss of the address
            self.worker.log.warning(
                "send failed",
                message=data[:_MAX_MESSAGE_BYTES_IN_LOG].partition(b"\r\n")[0],
                address=address.hostport,
                transport=TRANSPORT_NAMES[address.transport],
                reason=self.describe_send_failure(address, listener),
            )
            if transaction is not None and not is_like_packet_loss:
                try:
                    self.transaction_layer.apply_event_to_state_machine(
                        transaction, TRANSPORT_ERROR_STIMULUS, None, self.worker.now
                    )
                except Exception as error:  # noqa: BLE001 - as in run_timers
                    self.proxy_core.log_internal_error(error)

    def _has_address_departed(self, listener: int) -> bool:
        """Return True if a listener is still open, but its last send has failed because the virtual IP has left.

        Without a lease, as in a cold standby, only the node's single SIP address can be a virtual IP.
        """
        sock, listeners = self.socket_by_listener.get(listener), self.worker.server_identity.listeners
        if sock is None:
            return False
        if self.lease_fence is None:
            has_one_address = len({each.host for each in listeners}) == 1
            return has_one_address and has_address_departed(listeners[0].host, sock.last_send_errno)
        is_open = listener not in self.lease_fence.closed_listeners
        return is_open and has_address_departed(listeners[listener].host, sock.last_send_errno)

    def describe_send_failure(self, address: Address, listener: int) -> str:
        """Return a log text that explains why a message could not be sent."""
        if self.lease_fence is not None and listener in self.lease_fence.closed_listeners:
            return "this node has no lease for the virtual IP"
        if address.transport:
            return "the connection is closed" if address.flow else "no streams process is available"
        sock = self.socket_by_listener.get(listener, self.sockets[0])
        return os.strerror(sock.last_send_errno)

    def wait_for_events(self) -> list[EpollEvent] | None:
        """Sleep until an epoll event arrives or the next timer is due.

        Return the events of the descriptors that this loop does not handle itself, or None if there
        are none.
        """
        if self.must_pause_briefly:
            self.must_pause_briefly = False
            time.sleep(_SLEEP_TO_BATCH_KEEPALIVE_RESPONSES_S)
        if not self.ipc_inbox.request_wakeup():
            return None
        other_events = self._poll(self.poll_timeout_s())
        self.max_next_sleep_s = _HEARTBEAT_INTERVAL_S
        self.ipc_inbox.cancel_wakeup_request()
        return other_events

    def _poll(self, timeout_s: float) -> list[EpollEvent] | None:
        """Call epoll and record which of this loop's descriptors are readable. Return the events of
        all other descriptors, or None if there are none.
        """
        self.ready_epoll_event_count = self.poller.wait(timeout_s)
        other_events: list[EpollEvent] | None = None
        for index in range(self.ready_epoll_event_count):
            fd = self.poller.ready_fds[index]
            if self._is_socket_being_read(fd):
                continue
            if fd == self.wake_fd:
                self.counters.add(WORKER_WAKEUPS_BY_IPC_MESSAGE, 1)
            elif fd in self.read_handler_by_fd:
                self.ready_read_handlers.append(self.read_handler_by_fd[fd])
            else:
                other_events = other_events or []
                other_events.append((fd, self.poller.ready_event_masks[index]))
        return other_events

    def _is_socket_being_read(self, fd: int) -> bool:
        for sock in self.sockets_being_read:  # noqa: SIM110 - Cython cannot type a generator
            if sock.fd == fd:
                return True
        return False

    def poll_timeout_s(self) -> float:
        """Return how long the worker may sleep, in seconds."""
        if self.transaction_layer.outbox or self.deferred_callbacks or self.background_steps:
            return 0.0
        wait_s = self.max_next_sleep_s
        now = self.poller.monotonic()
        if wait_s > _HEARTBEAT_INTERVAL_S:
            wait_s = min(wait_s, self.next_once_per_second_run_at - now)
        # delay timers slightly: a message will probably wake the worker anyway
        wait_s = min(wait_s, max(self.transaction_layer.timers.next_wakeup_time() - now, _TIMER_SLACK_S))
        return max(wait_s, 0.0)
