"""The UDP worker: connects the proxy core to its sockets and the other processes, and runs the main loop.

event_loop.py describes one iteration. The worker only ever waits for datagrams, its inbox, timers
and the resolver.
"""

from __future__ import annotations

import gc
import os
import select
import sys
import time
from contextlib import suppress
from functools import partial

import proxy.api.public.handlers  # noqa: F401 - policies need it, and so all workers inherit it from the supervisor
from proxy.api.periodic_tasks import PeriodicJobs
from proxy.constants import TCP, TRANSPORT_NAMES, UDP
from proxy.core.call_jobs import JobRunner
from proxy.core.context import WorkerContext
from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
from proxy.core.signing.released_tokens import select_token_cipher
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.errors import ConfigError
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.required_tables import DatabaseReadinessGate
from proxy.features.b2bua.other_sites import OPERATIONS
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.lookups.http_lookup import HttpLookupClient
from proxy.features.lookups.sql_query import PolicySqlClient
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.new_bindings.replication_wait import NewBindingWait
from proxy.features.sql_location.delayed_responses import DelayedRegisterResponses
from proxy.features.sql_location.on_demand import OnDemandBindingLoader
from proxy.features.sql_location.sql_only import SqlOnlyLocationClient
from proxy.features.stored_requests.request_store import RequestStore
from proxy.limits.counters import IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.shm.location_table import LocationTable
from proxy.shm.maintenance import TableMaintenance
from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, publish_health_value
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from proxy.shm.policy_events import publish_event_subscriptions
from proxy.shm.process_table import Counters
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE
from proxy.shm.worker_table import WorkerCommand
from proxy.storage.modes import MIRRORED_TO_DB_MODES, SQL_ONLY, SYNCHRONOUS_WRITE_MODES
from proxy.storage.rejected_writes import RejectedWritesCache
from workers.policy.policy_script import RoutingScript, run_script
from workers.runtime.assembly import WorkerAssembly, WorkerResources, WorkerServices
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import DialogStateLogger, open_worker_dialog_tables
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.storage_client import StorageClient, wait_for_storage_ready
from workers.system import memory, priority
from workers.system.clocks import wall_ms
from workers.system.memory import MemoryTrimmer
from workers.tables.location import create_process_local_location_table
from workers.udp.authentication import setup_database_access
from workers.udp.counter_publisher import WorkerCounterPublisher
from workers.udp.datagrams import DatagramSocket, SystemPoller
from workers.udp.dispatch import CallToWorkerDispatcher, DrainingWorker
from workers.udp.dns_store import LastKnownDnsResults
from workers.udp.due_dialogs import RoutineDialogs, UrgentDialogs
from workers.udp.event_loop import HEARTBEAT_INTERVAL_S, WorkerEventLoop
from workers.udp.garbage import CycleCollector, MemoryGuard, run_with_memory_reserve
from workers.udp.gateways import GatewayConfigUpdater
from workers.udp.job_handover import JobHandover
from workers.udp.lifecycle import WorkerLifecycle
from workers.udp.loop_io import Poller
from workers.udp.media import MediaRelayListUpdater, MediaRelaySockets
from workers.udp.nat_pinger import NatPinger
from workers.udp.overload import LostRequestWatch, OverloadLogger, random_salt_for_load_shedding
from workers.udp.policy_tasks import TaskLinks
from workers.udp.readiness_gate import create_readiness_gate
from workers.udp.refresh_pusher import RefreshPusher
from workers.udp.request_recovery import RequestRecoveryAfterCrash
from workers.udp.resolver import DnsResolver, SocketStateCallback
from workers.udp.revision import PreparedWorkerConfig
from workers.udp.scheduling import CpuSchedulerTuner
from workers.udp.socket_filter import LoadSheddingSocketFilter
from workers.udp.stream_sender import StreamSender, on_request_send_failed
from workers.udp.tracing import SipTraceController

_MAX_SHUTDOWN_ITERATIONS = 1_000
_IDLE_TIME_BEFORE_LONG_SLEEP_S = 1.0  # idle time after which the worker sleeps longer
# that longer sleep; one second without a heartbeat counts as frozen (health.py)
_LONG_IDLE_SLEEP_S = 0.5
# database wait at start-up; less than the supervisor's boot deadline
_INITIAL_DATA_LOAD_TIMEOUT_S = 20.0
RESTART_DATA_LOAD_TIMEOUT_S = 1.0  # the same wait for a restarted worker, whose calls are waiting
_STARTUP_POLL_INTERVAL_MS = 5
MAX_DATAGRAMS_BUFFERED_AT_STARTUP = 1_000  # datagrams from other workers buffered during start-up


class UdpWorker(WorkerServices):
    """One UDP worker: its sockets, inbox, timers, proxy core and main loop.

    `poller_class` provides the event loop's clocks and epoll calls. The default class reads the
    clocks through the `time` module, so a simulation can patch them.
    """

    def __init__(self, process_context: ChildProcessContext, poller_class: type[Poller] = Poller) -> None:
        self.process_context = process_context
        revision = PreparedWorkerConfig(process_context, load_initial_policy(process_context))
        counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.memory_trimmer = MemoryTrimmer()
        sockets = wrap_datagram_sockets(process_context.sockets)
        dispatch = _create_datagram_dispatcher(process_context, counters)
        self.poller = select.epoll()
        self.resolver = create_resolver(process_context, self.watch_socket)
        self.watched_fds: set[int] = set()
        self._revision = revision
        assembly = WorkerAssembly(process_context.config, revision.policy_script, self._list_resources(counters))
        self.worker_context = assembly.worker
        self.transaction_layer = assembly.worker.transaction_layer
        self.policy_tasks = assembly.policy_events
        self.dialog_state_logger = DialogStateLogger(process_context.log)
        pass_to_owner = dispatch.pass_stateful_request_to_owner_worker
        self.worker_context.hand_over_to_call_id_owner = pass_to_owner
        self._setup_http_lookups()
        self.loop = WorkerEventLoop(
            assembly.core,
            sockets,
            dispatch,
            process_context.tables.inbox(process_context.index),
            process_context.inbox_eventfds[process_context.index],
            process_context.waker_for_table_change_readers,
            self.resolver,
            poller_class(self.poller),
        )
        self.policy_script = revision.policy_script
        self.task_links = TaskLinks(process_context, self.policy_script, self.loop, self.poller)
        error_counts = self.worker_context.registrar.error_counts
        self.counter_publisher = WorkerCounterPublisher(
            counters, self.transaction_layer, self.resolver, error_counts, sockets
        )
        self.lifecycle = WorkerLifecycle(
            process_context,
            self.loop,
            self.poller,
            self.counter_publisher,
            _find_draining_workers(process_context),
            self._install_policy,
        )
        self.worker_context.set_time(time.monotonic(), wall_ms())
        self._schedule_once_per_second_tasks()
        self._setup_dialog_tasks()
        assembly.install_features(self)
        self._publish_settings()

    def _list_resources(self, counters: Counters) -> WorkerResources:
        context = self.process_context
        return WorkerResources(
            secret=context.secret,
            pid=os.getpid(),
            server_identity=self._revision.server_identity,
            registrar_rules=self._revision.registrar_rules,
            counters=counters,
            log=context.log,
            resolve=self.resolver.resolve,
            location=_select_location_table(context),
            dialog_tables=open_worker_dialog_tables(context),
            stored_requests=context.tables.requests_awaiting_phones,
            rate_limits=context.tables.rate_limits,
            script_tables=context.tables.script_tables,
        )

    def connect_policy_services(self) -> None:
        """Set up overload control, the policy's periodic tasks, its bans and its counters."""
        self._setup_overload_control()
        self._setup_periodic_tasks()
        self._revision.apply_to_worker(self.worker_context, self.loop)
        if self.database_lists is not None:
            self.database_lists.choose_offered_digest_algorithms()

    def _setup_http_lookups(self) -> None:
        """Connect the worker to the `lookups` child process, which performs HTTP requests for it.
        Do nothing if the node has no such process.
        """
        process_context = self.process_context
        if process_context.lookups_mailbox is not None:
            self.worker_context.features[HttpLookupClient] = create_http_lookup_client(
                process_context, process_context.lookups_mailbox, self.worker_context
            )

    def _schedule_once_per_second_tasks(self) -> None:
        """Schedule the once-a-second tasks that every worker has."""
        tracing = SipTraceController(self.process_context, self.worker_context, self.loop.traffic_stats)
        self.loop.once_per_second_tasks.extend(
            [
                self.counter_publisher.copy_counters_to_shared_memory,
                self._trim_memory,
                self._maintain_task_links,
                tracing.apply_active_traces,
                self._select_token_cipher,
            ]
        )
        self._select_token_cipher()

    def _select_token_cipher(self) -> None:
        worker = self.worker_context
        select_token_cipher(worker.branch_and_route_signer, self.process_context.tables.location.arena, worker.wall)

    def connect_gateways(self) -> None:
        """Create the worker's `GatewayConfigUpdater`, which applies changed gateway definitions once a second."""
        self.gateways = GatewayConfigUpdater(self.process_context, self.worker_context, self.media_relay_updater)
        self.loop.once_per_second_tasks.append(self.gateways.tick)

    def _setup_overload_control(self) -> None:
        """Set up overload control: load shedding, its logging and the socket filter."""
        process_context, loop, shedder = (self.process_context, self.loop, self.worker_context.load_shedder)
        shedder.hash_salt = random_salt_for_load_shedding()
        loop.once_per_second_tasks.append(
            OverloadLogger(shedder, loop.counters, process_context.log).log_overload_start_or_end
        )
        socket_filter = LoadSheddingSocketFilter(
            shedder, lambda: loop.sockets_being_read, loop.counters, process_context.log
        )
        loop.timeout_check_callbacks.append(socket_filter.update_filters)
        auth = self.worker_context.features.get(Authentication)
        if auth is not None and auth.challenge_watch is not None:
            watch = LostRequestWatch(process_context.tables, auth.challenge_watch.on_requests_lost)
            loop.once_per_second_tasks.append(watch.tick)

    def _setup_media_relays(self) -> None:
        """Set up the media relay sockets and updater; requires dialog tracking."""
        self.media_relay_sockets = MediaRelaySockets(self._watch_media_relay_socket)
        self.media_relay_updater: MediaRelayListUpdater | None = None
        if CallTracker in self.worker_context.features:
            self.media_relay_updater = MediaRelayListUpdater(
                self.process_context, self.worker_context, self.media_relay_sockets
            )
            self.loop.once_per_second_tasks.append(self.media_relay_updater.tick)
            self.loop.once_per_second_tasks.append(self.media_relay_updater.ping_relays)

    def _watch_media_relay_socket(self, fd: int) -> None:
        """Register a new media relay socket with the event loop."""
        client = self.worker_context.features[MediaAnchor].relay_client
        self.loop.read_handler_by_fd[fd] = partial(self.media_relay_sockets.receive, fd, client, self.loop.proxy_core)
        self.poller.register(fd, select.EPOLLIN)

    def connect_relays(self) -> None:
        """Set up the media relays, NAT keepalives, and routing via a contact's home node."""
        self._setup_media_relays()
        self.loop.timeout_check_callbacks.append(NatPinger(self.process_context, self.worker_context, self.loop).tick)
        self.worker_context.features[RegistrarNodeRouter] = build_registrar_node_router(
            self.process_context, self.worker_context.branch_and_route_signer
        )

    def connect_phones(self) -> None:
        """Set up refresh pushes, and sending over TCP, TLS and WebSocket connections."""
        self.stored_requests = self.worker_context.features[RequestStore]
        if self.process_context.config.push.supported_providers:
            pusher = RefreshPusher(self.process_context, self.worker_context, self.loop)
            self.loop.once_per_second_tasks.append(pusher.tick)
        streams = self.process_context.stream_tables
        if streams is not None:
            self.worker_context.open_connection_tables = streams.flow_tables
            limit = self.process_context.config.streams.udp_bytes
            if limit and TRANSPORT_NAMES[TCP] in self.worker_context.server_identity.transports:
                self.worker_context.tcp_selector_for_large_requests = TcpFallbackForLargeRequests(limit)
            self.loop.stream_sender = StreamSender(streams)
            on_unsent = partial(on_request_send_failed, self.worker_context)
            self.worker_context.internal_message_handlers[int(InternalMessage.REQUEST_SEND_FAILED)] = on_unsent

    def connect_storage(self) -> None:
        """Set up the storage client and the configured features that depend on the database."""
        process_context, worker, loop = self.process_context, self.worker_context, self.loop
        self.storage_client = StorageClient(process_context, worker, os.getpid() << 16)
        worker.features[PolicySqlClient] = PolicySqlClient(self.storage_client.query, worker.counters, worker.log)
        storage = process_context.config.storage
        # before sql-only, which starts the policy
        worker.features[DatabaseReadinessGate] = create_readiness_gate(process_context.config, self.policy_script)
        if storage.mode in MIRRORED_TO_DB_MODES:
            worker.features[OnDemandBindingLoader] = OnDemandBindingLoader(
                worker, self.storage_client.query, process_context.tables.storage_status.read
            )
        sql_only_client = _setup_sql_only_location_client(process_context, worker, self.storage_client)
        if sql_only_client is not None:
            loop.timeout_check_callbacks.append(sql_only_client.expire_fetched_records)
            private_table = TableMaintenance(worker.registrar.location_table, pause=lambda: None)
            loop.timeout_check_callbacks.append(private_table.compact_if_due)
        self.database_lists = setup_database_access(process_context, worker, self.storage_client.query)
        if self.database_lists is not None:
            loop.once_per_second_tasks.append(self.database_lists.tick)
        delayed_responses = setup_delayed_register_responses(process_context, worker)
        if delayed_responses is not None:
            loop.timeout_check_callbacks.append(delayed_responses.reject_timed_out_registers)
        elif process_context.config.cluster.has_several_active_nodes:
            worker.features[NewBindingWait] = NewBindingWait(worker, process_context.tables.change_ring)

    def _publish_settings(self) -> None:
        """Tell the other processes what the policy and the settings require, unless their reload is still undecided."""
        context, script = self.process_context, self.policy_script
        if context.has_committed_revision:
            profiles = {event: [each.profile for each in handlers] for event, handlers in script.on_event.items()}
            publish_event_subscriptions(context.tables.periodic_task_runs, profiles)
            reads_subscribers = context.config.auth.enabled and script.find_password is None
            publish_health_value(context.tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY, reads_subscribers)
            self.gateways.publish_disabled_flags()

    def _maintain_task_links(self) -> None:
        self.task_links.tick(keeps_processes=not self.lifecycle.is_replaced_and_idle)

    def _install_policy(self) -> None:
        """Install the policy in the core, wrapped to reject new requests if the worker is stopping."""
        self.loop.proxy_core.policy = self.lifecycle.wrap_policy_for_draining(self.policy_script.on_request)

    def _setup_periodic_tasks(self) -> None:
        """Schedule the policy's periodic tasks."""
        self.periodic_tasks = create_task_scheduler(self.process_context, self.worker_context)
        self.periodic_tasks.set_jobs(self.policy_script.periodic_tasks)
        self.loop.once_per_second_tasks.append(self._run_periodic_tasks)

    def _run_periodic_tasks(self) -> None:
        """Start the policy's due periodic tasks, unless the worker is draining."""
        if self.lifecycle.current_supervisor_command is WorkerCommand.SERVE:
            self.periodic_tasks.run_due_jobs()

    def schedule_garbage_collection(self, collector: CycleCollector) -> None:
        """Let the event loop collect reference cycles and watch the memory limit."""
        gc.collect()  # so that the first tick does not examine everything that the policy has loaded
        guard = MemoryGuard(self.process_context.config.workers.memory_mb, collector.is_incremental)
        layer, errors = self.transaction_layer, self.worker_context.policy_error_counter

        def check_memory() -> None:
            guard.check(layer.capacity_slots_used, errors.memory_error_count)

        self.loop.timeout_check_callbacks.append(collector.tick)
        self.loop.once_per_second_tasks.append(check_memory)

    def serve(self) -> int:
        """Run the main loop until told to exit; return the exit code 0."""
        process_context, loop, lifecycle = self.process_context, self.loop, self.lifecycle
        # Edge-triggered, so the eventfd's counter never needs to be read.
        self.poller.register(loop.wake_fd, select.EPOLLIN | select.EPOLLET)
        for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd):
            self.poller.register(fd, select.EPOLLIN)
        self.counter_publisher.copy_counters_to_shared_memory()
        last_checked_at = -HEARTBEAT_INTERVAL_S
        self.wait_for_initial_data()
        if not lifecycle.wait_until_started():
            return 0
        self._publish_settings()
        recovery = RequestRecoveryAfterCrash(process_context, loop.proxy_core, self.stored_requests)
        loop.lease_fence = recovery.create_lease_fence()
        loop.cluster_wait = recovery.create_cluster_wait()
        recovery.resume_orphaned_requests()
        loop.timeout_check_callbacks.append(recovery.tick)
        if self.worker_context.open_connection_tables is not None:
            loop.once_per_second_tasks.append(recovery.watch_streams_processes)
        scheduling = CpuSchedulerTuner(loop.counters, tune_process_for_throughput)
        loop.run_iteration()
        while True:
            if self.worker_context.now - last_checked_at >= HEARTBEAT_INTERVAL_S:
                last_checked_at = self.worker_context.now
                process_context.heartbeat()
                scheduling.adapt_to_load()
                if not lifecycle.execute_supervisor_command():
                    return self.finish_and_exit()
                loop.max_next_sleep_s = self.max_idle_between_heartbeats_s()
            ready = loop.run_until_heartbeat_or_control_event(last_checked_at)
            for fd, events in ready:
                if fd == process_context.supervisor_liveness_fd:
                    return 0
                if fd == process_context.stop_fd:
                    lifecycle.reset_supervisor_eventfd()
                    last_checked_at = -HEARTBEAT_INTERVAL_S
                elif fd in self.watched_fds:
                    self.on_socket_event(fd, events)
            if ready:
                loop.run_iteration()

    def max_idle_between_heartbeats_s(self) -> float:
        """Return the maximum idle sleep in seconds; it is longer when no timeouts are pending."""
        worker, config = self.worker_context, self.process_context.config
        table, delayed = (worker.registrar.location_table, worker.features.get(DelayedRegisterResponses))
        is_busy = (
            worker.now - self.loop.last_received_at < _IDLE_TIME_BEFORE_LONG_SLEEP_S
            or self.lifecycle.current_supervisor_command is not WorkerCommand.SERVE
            or worker.pending_policy_operations.count
            or self.resolver.active_lookups
            or SqlOnlyLocationClient in worker.features
            or (delayed is not None and delayed.queue)
            or (worker.dialog_tracker is not None and worker.dialog_tracker.store.commit_retry_queue)
            or (config.nat.ping and table.approximate_count)
        )
        if is_busy:
            return HEARTBEAT_INTERVAL_S
        return min(_LONG_IDLE_SLEEP_S, config.workers.slow_seconds / 4)

    def on_socket_event(self, fd: int, events: int) -> None:
        """Handle an epoll event on a DNS socket."""
        self.worker_context.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        # Socket errors, such as ECONNREFUSED, are consumed by reading.
        readable, writable = bool(events & ~select.EPOLLOUT), bool(events & select.EPOLLOUT)
        try:
            self.resolver.process_ready_socket(fd, readable, writable)
        except Exception as error:  # noqa: BLE001 - one request must not end a worker
            self.loop.proxy_core.log_internal_error(error)

    def wait_for_initial_data(self) -> None:
        """Wait at start-up until the domains, addresses, dialplan and gateways are loaded from the
        database. SIP messages are buffered meanwhile.
        """
        timeout_s = (
            RESTART_DATA_LOAD_TIMEOUT_S
            if self.process_context.predecessor_last_heartbeat_at
            else _INITIAL_DATA_LOAD_TIMEOUT_S
        )
        deadline = time.monotonic() + timeout_s
        self._wait_for_task_processes(deadline)
        buffered: list[tuple[int, bytes, int, bytes]] = []
        sources = () if self.database_lists is None else (self.database_lists, self.gateways)
        while not all(source.is_initial_load_done for source in sources):
            buffered += self.loop.process_ipc_messages_at_startup()
            for source in sources:
                # now, rather than at the next once-per-second check
                source.apply_updates_from_shared_memory()
            if len(buffered) > MAX_DATAGRAMS_BUFFERED_AT_STARTUP:
                self.loop.counters.add(
                    IPC_MESSAGES_LOST_TO_FULL_INBOX, len(buffered) - MAX_DATAGRAMS_BUFFERED_AT_STARTUP
                )
                del buffered[MAX_DATAGRAMS_BUFFERED_AT_STARTUP:]
            if not self.lifecycle.wait_for_supervisor(_STARTUP_POLL_INTERVAL_MS):
                return
            if self.lifecycle.worker_table.get_supervisor_command(self.lifecycle.worker_index) is WorkerCommand.EXIT:
                return
            if time.monotonic() > deadline:
                self.process_context.log.warning("serving before the database is fully loaded")
                break
        # in case something was published since the last check
        self.gateways.apply_updates_from_shared_memory()
        self.worker_context.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        self.policy_tasks.run_start_handlers()
        self.loop.proxy_core.receive_batch(buffered)

    def _wait_for_task_processes(self, deadline: float) -> None:
        """Wait at start-up until the tasks are ready. If one cannot start, only a restarted worker continues."""
        try:
            while not self.task_links.poll_ready() and time.monotonic() < deadline:
                self.lifecycle.wait_for_supervisor(_STARTUP_POLL_INTERVAL_MS)
        except ConfigError:
            if not self.process_context.predecessor_last_heartbeat_at:
                raise

    def finish_and_exit(self) -> int:
        """Process the remaining queued messages and return the exit code 0."""
        for _ in range(_MAX_SHUTDOWN_ITERATIONS):
            if not self.loop.run_iteration() and self.loop.ipc_inbox.is_empty:
                break
        self.counter_publisher.copy_counters_to_shared_memory()
        return 0

    def _trim_memory(self) -> None:
        """Return memory to the system after a traffic flood."""
        self.memory_trimmer.record_transaction_count(self.transaction_layer.capacity_slots_used)

    def _setup_dialog_tasks(self) -> None:
        """Register the periodic tasks of dialog tracking, if it is enabled."""
        tracker = self.worker_context.dialog_tracker
        if tracker is not None:
            handlers = self.worker_context.internal_message_handlers
            runner = self.worker_context.features[JobRunner]
            runner.call_soon = partial(self.loop.background_steps.__setitem__, runner)
            runner.read_queue_delay_s = lambda: self.loop.queue_delay_ns / 1e9
            self.lifecycle.job_handover = JobHandover(self.process_context, self.worker_context)
            arguments = self.loop.proxy_core, tracker.store.table, handlers[InternalMessage.DIALOG_TIMER_EXPIRED]
            handlers[InternalMessage.DIALOG_TIMER_EXPIRED] = UrgentDialogs(*arguments).add
            handlers[InternalMessage.ROUTINE_DIALOGS_DUE] = RoutineDialogs(*arguments).add_encoded
            self.loop.timeout_check_callbacks.append(tracker.store.retry_failed_commits)
            self.loop.once_per_second_tasks.append(partial(self.dialog_state_logger.enable_if_debug_level, tracker))
        if (profiles := self.process_context.tables.dialog_profiles) is not None:
            self.loop.once_per_second_tasks.append(profiles.allow_long_lock_wait)

    def watch_socket(self, fd: int, readable: bool, writable: bool) -> None:
        """Add, modify or remove a DNS socket in the epoll set."""
        mask = (select.EPOLLIN if readable else 0) | (select.EPOLLOUT if writable else 0)
        if not mask:
            self.watched_fds.discard(fd)
            with suppress(OSError):
                self.poller.unregister(fd)
        elif fd in self.watched_fds:
            self.poller.modify(fd, mask)
        else:
            self.watched_fds.add(fd)
            self.poller.register(fd, mask)


def load_initial_policy(process_context: ChildProcessContext) -> RoutingScript:
    """Load the routing policy when the worker starts.

    Raise `ConfigError` if the policy has lint errors.
    Only the server's first worker checks that, because it is slow; a reload or an upgrade has its own validation.
    """
    file = process_context.config.routing.script
    script = run_script(process_context.policy_bytecode, file, process_context.config.service)
    has_predecessor = process_context.predecessor_last_heartbeat_at or process_context.listener_ids_by_draining_worker
    if process_context.is_first_process_of_role and not has_predecessor:
        from workers.policy.policy_check import check_compiled_policy

        check_compiled_policy(process_context.policy_bytecode, script, process_context.config)
    return script


def create_task_scheduler(process_context: ChildProcessContext, worker: WorkerContext) -> PeriodicJobs:
    """Create the scheduler for the policy's periodic tasks."""
    process_table = process_context.tables.process_table
    cluster_state = process_context.tables.cluster_state

    def is_active_for_tag(tag: str) -> bool:
        return cluster_state is None or cluster_state.is_sharing_tag_active_here(tag.encode())

    runs = PeriodicTaskCoordinator(process_context.tables.periodic_task_runs, process_context.process_table_row)
    return PeriodicJobs(worker, runs, lambda row: process_table.read_row(row).pid > 0, is_active_for_tag)


def wrap_datagram_sockets(listeners: list[list[int]]) -> list[DatagramSocket]:
    """Return a `DatagramSocket` for each UDP socket of this worker. `listeners` holds one list of
    file descriptors per listening address.
    """
    return [DatagramSocket(fd, number) for number, fds in enumerate(listeners) for fd in fds]


def _create_datagram_dispatcher(process_context: ChildProcessContext, counters: Counters) -> CallToWorkerDispatcher:
    """Create the dispatcher that passes datagrams to the workers that own their calls."""
    shards, inboxes = process_context.tables.worker_by_call_id_shard, process_context.tables.inboxes
    return CallToWorkerDispatcher(process_context.index, shards, inboxes, process_context.inbox_eventfds, counters)


def _select_location_table(process_context: ChildProcessContext) -> LocationTable:
    """Return the location table in shared memory. In the sql-only storage mode, where bindings are
    stored only in the database, return a scratch table private to this worker.
    """
    if process_context.config.storage.mode == SQL_ONLY:
        return create_process_local_location_table(process_context.config, f"worker-{process_context.index + 1}")
    return process_context.tables.location


def build_registrar_node_router(
    process_context: ChildProcessContext, signer: BranchAndRouteSigner
) -> RegistrarNodeRouter | None:
    """Create the router that forwards a request via the cluster node at which the phone registered.

    That node is called the contact's home node. Return None if `[cluster] homes` lists no other
    node, which means that this node can reach every contact directly.
    """
    own_home, peer_homes = b"", {}
    for cluster in process_context.config.cluster.clusters:
        for address, nodes in cluster.homes.items():
            if process_context.config.node.id in nodes:
                own_home = address.encode()
            else:
                peer_homes.update(dict.fromkeys(nodes, address.encode()))
    router = RegistrarNodeRouter(signer, own_home, peer_homes)
    if process_context.config.dialog.enabled:
        router.operations.update(OPERATIONS)
    return router if peer_homes else None


def _find_draining_workers(process_context: ChildProcessContext) -> list[DrainingWorker]:
    """Return the older workers that may still be draining calls."""
    inboxes, draining_calls = (process_context.tables.inboxes, process_context.tables.calls_of_draining_workers)
    return [
        DrainingWorker(worker_index, calls, inbox, listeners)
        for worker_index, listeners in process_context.listener_ids_by_draining_worker.items()
        if (calls := draining_calls[worker_index]) is not None and (inbox := inboxes[worker_index]) is not None
    ]


def _retry_after_header(process_context: ChildProcessContext) -> bytes:
    """Return the Retry-After header line for requests that are rejected because of the database.

    Its value is `[registrar] retry_after`, but at least one second.
    """
    return b"Retry-After: %d\r\n" % max(1, process_context.config.registrar.retry_after)


def _setup_sql_only_location_client(
    process_context: ChildProcessContext, worker: WorkerContext, storage_client: StorageClient
) -> SqlOnlyLocationClient | None:
    """Set up the client that accesses bindings directly in the database. Return None unless the
    storage mode is sql-only.
    """
    if process_context.config.storage.mode != SQL_ONLY:
        return None
    client = SqlOnlyLocationClient(worker, storage_client.query, _retry_after_header(process_context))
    worker.features[SqlOnlyLocationClient] = client
    return client


def setup_delayed_register_responses(
    process_context: ChildProcessContext, worker: WorkerContext
) -> DelayedRegisterResponses | None:
    """Set up the queue that holds back REGISTER responses until the binding is in the database.

    Return None if the storage mode does not wait for database writes.
    """
    settings = process_context.config.storage
    if settings.mode not in SYNCHRONOUS_WRITE_MODES:
        return None
    delayed_responses = DelayedRegisterResponses(
        process_context.tables.change_ring,
        CHANGE_LOG_READER_ID_FOR_STORAGE,
        settings.wait_seconds,
        settings.parked,
        _retry_after_header(process_context),
        process_context.tables.process_table.counters(process_context.process_table_row),
        worker.record_version_clock,
        RejectedWritesCache(process_context.tables.registrations_rejected_by_db),
    )
    worker.features[DelayedRegisterResponses] = delayed_responses
    worker.internal_message_handlers[int(InternalMessage.DATABASE_WRITES_COMMITTED)] = (
        delayed_responses.send_responses_for_stored_bindings
    )
    return delayed_responses


def create_http_lookup_client(
    process_context: ChildProcessContext, mailbox: IpcMailbox, worker: WorkerContext
) -> HttpLookupClient:
    """Create the client that passes the policy's HTTP requests to the `lookups` child process, which performs them."""
    first_id = os.getpid() << 32
    lookups = HttpLookupClient(
        process_context.index, first_id, mailbox.put, worker.pending_policy_operations, worker.counters, worker.log
    )
    worker.internal_message_handlers[int(InternalMessage.HTTP_RESULT)] = lookups.on_result
    return lookups


def create_resolver(
    process_context: ChildProcessContext, register_socket_with_poller: SocketStateCallback
) -> DnsResolver:
    """Create the DNS resolver, limited to the address families and transports of the listeners.

    The resolver calls `register_socket_with_poller` to tell the event loop which of its sockets to
    poll.
    """
    settings = process_context.config.resolver
    streams = () if process_context.stream_tables is None else process_context.stream_tables.listen_addresses
    return DnsResolver(
        map(str, settings.nameservers),
        timeout=settings.timeout_seconds,
        families=sorted({6 if listener.is_v6 else 4 for listener in (*process_context.listeners, *streams)}),
        transports=sorted({UDP, *(stream.transport for stream in streams)}),
        on_socket=register_socket_with_poller,
        last_known=LastKnownDnsResults(process_context.tables.dns_results, wall_ms),
        on_stale_result=lambda query: process_context.log.warning(
            "DNS fails, using the last known records", name=query.name, type=query.record_type
        ),
    )


def tune_process_for_throughput(is_enabled: bool) -> None:
    """Use batch scheduling (SCHED_BATCH) for throughput if `is_enabled`, and otherwise normal scheduling."""
    if is_enabled:
        priority.use_batch_scheduling()
    else:
        priority.use_normal_scheduling(os.getpid())


def run(process_context: ChildProcessContext) -> int:
    """Run a UDP worker process and return its exit code."""
    memory.set_memory_limit(process_context.config.workers.memory_mb)
    collector = CycleCollector()  # before the policy is loaded, because its data may become garbage
    worker = UdpWorker(process_context, SystemPoller)
    if "logging" in sys.modules:  # otherwise the policy does not use it
        from workers.runtime.python_logging import redirect_python_logging

        redirect_python_logging(worker.policy_script, process_context.log)
    worker.schedule_garbage_collection(collector)
    wait_for_storage_ready(process_context)
    return run_with_memory_reserve(worker.serve, process_context.config.workers.memory_mb)
