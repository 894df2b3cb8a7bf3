"""The clusterer's main loop: receive frames, run timers, send frames.

It blocks only in its poll and holds no lock while sending. A dead, frozen or slow peer costs only
the memory of its queues and never affects a worker.
"""

from __future__ import annotations

import select
import time
from collections.abc import Container
from typing import Any, Final

from proxy.cluster.cluster import Cluster
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_CLUSTER
from workers.clusterer import saved_state
from workers.clusterer.acked_position import AckedPositionPublisher, is_acked
from workers.clusterer.bus import ClusterBus
from workers.clusterer.counts import CallAndRateCountReplicator
from workers.clusterer.credential_sync import CredentialCacheInvalidator
from workers.clusterer.database_nodes import NodeListLoader
from workers.clusterer.dialog_peers import DialogSyncStatusPublisher
from workers.clusterer.message_relays import CdrCopyRelay, DatabaseSyncRelay, HistoryEventForwarder
from workers.clusterer.nodes import configured_nodes
from workers.clusterer.operator_commands import ClusterCommandExecutor
from workers.clusterer.peer_commands import PeerCommandRelay
from workers.clusterer.poller import ZmqEpollPoller
from workers.clusterer.report import ClusterStatusReporter
from workers.clusterer.tag_watch import SharingTagManager
from workers.clusterer.throttle import MIN_TICK_INTERVAL_MS, ReplicationThrottle
from workers.clusterer.topology import ClusterTopology
from workers.clusterer.verdicts import VerdictPublisher
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.settings.cluster import DEFAULT_CLUSTER_TIMERS, read_cluster_secret_key
from workers.system.clocks import monotonic_ms, wall_ms

_FRAME_RECEIVE_BATCH_SIZE: Final = 8  # frames received between two clock checks
# maximum time spent receiving before heartbeats and timers run
_MAX_RECEIVE_TIME_PER_ITERATION_MS: Final = 20
_IDLE_TICK_INTERVAL_MS: Final = 250
MAILBOX_BATCH_SIZE: Final = 64
STATUS_REPORT_INTERVAL_MS: Final = 250  # status report interval while there is activity
_IDLE_PERIODIC_CHECK_INTERVAL_MS: Final = 1_000  # interval of the periodic checks while idle
# interval between checks of sharing tags that may need a takeover
_SHARING_TAG_CHECK_INTERVAL_MS: Final = 200
# at shutdown, how long to keep replicating the workers' changes
SHUTDOWN_REPLICATION_TIMEOUT_S: Final = 2.0
SHUTDOWN_ACK_WAIT_S: Final = 1.0  # at shutdown, how long to wait for the peers' ACKs


class ClustererProcess:
    """The process that replicates this node's shared tables to and from its cluster peers."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        config = process_context.config
        assert config.cluster.bind is not None
        assert process_context.clusterer_mailbox is not None
        self.process_context = process_context
        self.mailbox = process_context.clusterer_mailbox
        self.table_change_ring = process_context.tables.change_ring
        self.table_change_ring_eventfd = process_context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_CLUSTER]
        self.state_kept_across_restarts = saved_state.load_clusterer_state_file(process_context, wall_ms())
        key = config.cluster.key_file
        secret = None if config.cluster.insecure or key is None else read_cluster_secret_key(key)
        self.bus = ClusterBus(config.node.id, config.cluster.bind, secret)
        self.cluster_topology = ClusterTopology(
            process_context, self.bus, self.state_kept_across_restarts, self.request_immediate_tick
        )
        self.relay_for_provisioning_messages = DatabaseSyncRelay(self.cluster_topology)
        self.relay_for_history_events = HistoryEventForwarder(self.cluster_topology)
        self.relay_for_cdr_copies = CdrCopyRelay(self.cluster_topology)
        self.credential_invalidator = CredentialCacheInvalidator(self.cluster_topology)
        self.peer_commands = PeerCommandRelay(self.cluster_topology)
        self.publisher_of_dialog_sync_state = DialogSyncStatusPublisher(self.cluster_topology)
        self.acked_position = AckedPositionPublisher(self.cluster_topology)
        self.clusters_by_id = self.cluster_topology.clusters
        self.replicated_table_stores = self.cluster_topology.table_stores
        self.sharing_tag_manager = SharingTagManager(self.cluster_topology)
        self.lease_keeper = self.sharing_tag_manager.lease_keeper
        self.verdicts = VerdictPublisher(self.cluster_topology, self.lease_keeper, monotonic_ms())
        self.command_executor = ClusterCommandExecutor(
            self.cluster_topology, self.activate_sharing_tag, self._schedule_immediate_status_report, self.lease_keeper
        )
        self.node_list_loader = NodeListLoader(self.cluster_topology, self.command_executor)
        self.command_executor.node_list_reload_callback = self.node_list_loader.reload
        self.status_reporter = self._create_status_reporter()
        self.syncer_of_profile_and_rate_counts = CallAndRateCountReplicator(process_context, self.clusters_by_id)
        self.replication_loop_pacer = ReplicationThrottle(relays_datagrams=config.cluster.anycast)
        self.next_tick_at = self.next_status_report_at = self.next_sharing_tag_check_at = (
            self.next_profile_and_rate_sync_at
        ) = 0
        self.last_status_report_at = 0
        self.has_no_pending_tag_failover = False  # as of the last check
        # how long a report or tag check may be delayed to share a wake-up
        self.max_delay_of_periodic_work_ms = 0
        # records sent and applied: now, and at the last report
        self.replicated_record_count = self.replicated_count_at_last_status_report = 0
        # the events that interrupt a batching sleep
        self.poller_for_shutdown_events = ZmqEpollPoller()
        self._register_fds_with_pollers(process_context)
        if secret is None:
            process_context.log.warning("nodes are not authenticated", bind=config.cluster.bind)
        if not config.cluster.from_database:
            self.cluster_topology.set_nodes(configured_nodes(config))
            self.command_executor.replay_saved_commands()
        process_context.reload_prepare_callback = self.prepare_reload

    def _create_status_reporter(self) -> ClusterStatusReporter:
        results = self.command_executor.error_by_command_id
        return ClusterStatusReporter(self.cluster_topology, results, self.sharing_tag_manager)

    def _register_fds_with_pollers(self, process_context: ChildProcessContext) -> None:
        """Register the file descriptors that wake or stop this process."""
        for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd):
            self.poller_for_shutdown_events.register(fd)
            self.bus.poller.register(fd)
        for fd in (self.table_change_ring_eventfd, self.mailbox.eventfd, process_context.wakeup_fd):
            # edge-triggered, because they are never read
            self.bus.poller.register(fd, select.EPOLLIN | select.EPOLLET)
        if self.sharing_tag_manager.ip_address_monitor_fd >= 0:
            self.bus.poller.register(self.sharing_tag_manager.ip_address_monitor_fd)

    def prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback:
        """Prepare to reload the cluster's node list and keys. Return the function that applies the new settings."""
        cluster = process_context.config.cluster
        nodes = None if cluster.from_database else configured_nodes(process_context.config)

        def commit() -> None:
            self.cluster_topology.peer_public_keys = dict(cluster.peer_keys)
            self.syncer_of_profile_and_rate_counts.set_sites(process_context.config)
            self.next_status_report_at = 0  # `sipherd reload` prints the differences that remain
            if nodes is not None:
                self.command_executor.discard_saved_remove_node_commands()
            self.cluster_topology.set_nodes(self.cluster_topology.nodes if nodes is None else nodes)

        return commit

    # -- main loop ---------------------------------------------------------------------------------

    def serve(self) -> int:
        """Run the loop until asked to stop, then replicate the last changes."""
        process_context = self.process_context
        exit_fds = {process_context.stop_fd, process_context.supervisor_liveness_fd}
        self.status_reporter.tick(monotonic_ms(), wall_ms())
        self.run_iteration(frozenset())
        while True:
            ready = self._wait_for_work()
            if exit_fds & ready:
                return self.shut_down()
            self.run_iteration(ready)

    def _wait_for_work(self) -> set[Any]:
        """Wait for work and return the sockets and descriptors that are ready."""
        sleep_ms = self._sleep_ms_before_next_batch()
        if sleep_ms:
            self.next_tick_at = 0
            return self.poller_for_shutdown_events.poll(sleep_ms) or self.bus.poller.poll(0)
        return self.bus.poller.poll(self.prepare_poll_timeout_ms())

    def _sleep_ms_before_next_batch(self) -> int:
        """Return how many ms to sleep so that record changes accumulate and are sent as a batch.

        Return 0 if the load is low, or while a peer waits for a full copy (snapshot) of a table.
        """
        clusters = self.clusters_by_id.values()
        sent = sum(cluster.outbox.counters["records"] for cluster in clusters)
        applied = sum(cluster.outbox.counters["applied"] for cluster in clusters)
        self.replicated_record_count = sent + applied
        sleep_ms = self.replication_loop_pacer.sleep_ms_before_next_batch(sent, applied, time.thread_time_ns())
        is_peer_waiting = any(cluster.anti_entropy.is_transferring_snapshot for cluster in clusters)
        return 0 if is_peer_waiting else sleep_ms  # the peer is waiting for snapshot frames

    def prepare_poll_timeout_ms(self) -> int:
        """Return how many ms the main loop may wait for events.

        If it will sleep, other processes are asked to wake it when they send a message or change a
        table.
        """
        now = monotonic_ms()
        if not self.mailbox.prepare_to_sleep():
            return 0
        other_timers_at = (
            min(self.next_status_report_at, self.next_sharing_tag_check_at) + self.max_delay_of_periodic_work_ms
        )
        if self.lease_keeper is not None:
            other_timers_at = min(other_timers_at, self.lease_keeper.next_tick_at)
        wait_ms = max(0, min(self.next_tick_at, other_timers_at, now + _IDLE_PERIODIC_CHECK_INTERVAL_MS) - now)
        if wait_ms > MIN_TICK_INTERVAL_MS and not self._request_wakeup_on_change():
            self.next_tick_at = self.replication_loop_pacer.next_tick_at
            wait_ms = max(0, self.next_tick_at - now)
        return wait_ms

    def _request_wakeup_on_change(self) -> bool:
        if not self.replicated_table_stores:
            return True
        if not all(store.has_read_all_changes for store in self.replicated_table_stores):
            return False
        return self.table_change_ring.request_reader_wakeup(
            CHANGE_LOG_READER_ID_FOR_CLUSTER, self.replicated_table_stores[0].position_in_change_log
        )

    def run_iteration(self, ready_sockets: Container[object]) -> None:
        """Run one iteration of the main loop. Handle messages from this node's other processes and
        frames from peer nodes, run the timers, and send the queued frames.
        """
        self.process_context.heartbeat()
        self.table_change_ring.cancel_reader_wakeup(CHANGE_LOG_READER_ID_FOR_CLUSTER)
        now = monotonic_ms()
        self.sharing_tag_manager.on_iteration(now)
        if self.table_change_ring_eventfd in ready_sockets:
            self.next_tick_at = min(self.next_tick_at, max(now, self.replication_loop_pacer.next_tick_at))
        if self.sharing_tag_manager.ip_address_monitor_fd in ready_sockets or now >= self.next_sharing_tag_check_at:
            self._check_sharing_tags(now)
        if messages := self.mailbox.pop_messages(MAILBOX_BATCH_SIZE):
            # A worker that gets a datagram back because its node is down must already see that node as failed.
            self.sharing_tag_manager.adopt_failed_peers()
        for message in messages:
            self._on_message(message)
        self.bus.authenticate_peers(ready_sockets)
        if self.receive_frames(now, ready_sockets):
            deadline = min(cluster.next_deadline() for cluster in self.clusters_by_id.values())
            self.next_tick_at = min(self.next_tick_at, max(deadline, self.replication_loop_pacer.next_tick_at))
            self.sharing_tag_manager.publish_tag_states()
            self.has_no_pending_tag_failover = self.sharing_tag_manager.are_all_tags_stable
            if not self.has_no_pending_tag_failover:
                self.next_sharing_tag_check_at = min(
                    self.next_sharing_tag_check_at, now + _SHARING_TAG_CHECK_INTERVAL_MS
                )
        now = monotonic_ms()
        is_lease_due = self.lease_keeper is not None and now >= self.lease_keeper.next_tick_at
        if is_lease_due and self.sharing_tag_manager.update_leases(now, wall_ms()):
            self.next_tick_at = self.next_status_report_at = 0  # the health check reads the report
            self.publisher_of_dialog_sync_state.request_check()
        if now >= self.next_tick_at:
            self.tick(now)
        self.peer_commands.tick(now)
        self.send_frames()
        self.acked_position.publish()
        self.publisher_of_dialog_sync_state.tick(now, wall_ms())
        self.verdicts.tick(now, wall_ms())
        # wake the readers of changes received from peers
        self.process_context.waker_for_table_change_readers.wake_readers()
        is_idle = self.is_idle
        self.max_delay_of_periodic_work_ms = (
            _IDLE_TICK_INTERVAL_MS if is_idle and self.has_no_pending_tag_failover else 0
        )
        if not is_idle:
            self.next_status_report_at = min(
                self.next_status_report_at, self.last_status_report_at + STATUS_REPORT_INTERVAL_MS
            )
        if now >= self.next_status_report_at:
            self._run_periodic_work(now)

    def _run_periodic_work(self, now: int) -> None:
        self.last_status_report_at, self.next_status_report_at = (now, now + _IDLE_PERIODIC_CHECK_INTERVAL_MS)
        self.replicated_count_at_last_status_report = self.replicated_record_count
        self.node_list_loader.tick(now)
        self.relay_for_history_events.send_queued_events()
        self.credential_invalidator.retransmit_unacknowledged(now)
        self.cluster_topology.follow_peer_names()
        self.bus.reopen_failed_connections(now)
        self.status_reporter.tick(now, wall_ms())

    @property
    def is_idle(self) -> bool:
        """True if no record has been replicated since the last status report and no work is
        pending, so that the next report can be postponed.
        """
        return (
            self.replicated_record_count == self.replicated_count_at_last_status_report
            and not self.process_context.config.cluster.from_database
            and not self.bus.is_sending_to_any_peer_failing
            and not self.relay_for_history_events.has_backlog
            and all(cluster.is_idle and not cluster.outbox.events_to_log for cluster in self.clusters_by_id.values())
        )

    def receive_frames(self, now: int, ready_sockets: Container[object]) -> bool:
        """Pass the received frames to their clusters; return True if there were any."""
        has_frames = False
        deadline = now + _MAX_RECEIVE_TIME_PER_ITERATION_MS
        while True:
            frames = self.bus.receive(_FRAME_RECEIVE_BATCH_SIZE, ready_sockets)
            wall = wall_ms()
            for frame in frames:
                cluster = self.clusters_by_id.get(frame[6] | frame[7] << 8)
                if cluster is None:
                    self.bus.traffic_counters["bad_frames"] += 1
                else:
                    cluster.on_frame(frame, now, wall)
            has_frames |= bool(frames)
            now = monotonic_ms()
            if len(frames) < _FRAME_RECEIVE_BATCH_SIZE or now >= deadline:
                return has_frames

    def tick(self, now: int) -> None:
        """Run each cluster's timers and replication, and exchange dialog profile and rate-limit
        counts with the peers.
        """
        self.cluster_topology.last_tick_at = now
        self.replication_loop_pacer.on_tick(now)
        wall = wall_ms()
        if now >= self.next_profile_and_rate_sync_at:  # before the clusters' tick, which sends them
            self.next_profile_and_rate_sync_at = now + DEFAULT_CLUSTER_TIMERS.changed_limit_counts_interval_ms
            self.syncer_of_profile_and_rate_counts.publish_local_counts(now)
        has_more = self.syncer_of_profile_and_rate_counts.apply_counts_from_peers(now, wall)
        due_at = min(
            (cluster.tick(now, wall) for cluster in self.clusters_by_id.values()), default=now + _IDLE_TICK_INTERVAL_MS
        )
        if due_at > now:  # otherwise work is pending now
            due_at = now + MIN_TICK_INTERVAL_MS if has_more else max(due_at, now + MIN_TICK_INTERVAL_MS)
        self.next_tick_at = due_at

    def send_frames(self) -> None:
        """Send the replication and heartbeat messages (frames) that each cluster has queued to the peer nodes."""
        for cluster in self.clusters_by_id.values():
            for node, channel, frame in cluster.drain_outbox():
                self.bus.send(node, channel, frame)

    def request_immediate_tick(self) -> None:
        """Make the main loop run the cluster timers and check the sharing tags without delay.

        A newly created cluster then knows the state of its sharing tags before it handles its first
        frame.
        """
        self.next_tick_at = self.next_sharing_tag_check_at = 0

    def _schedule_immediate_status_report(self) -> None:
        """Make the main loop publish the clusterer's status at once. A control command is waiting
        for its result, which is part of that status.
        """
        self.next_status_report_at = -_IDLE_TICK_INTERVAL_MS
        # so that the counts reflect every command, even one that is soon undone
        self.next_tick_at = self.next_profile_and_rate_sync_at = 0

    def activate_sharing_tag(self, cluster: Cluster, tag: str) -> None:
        """Make this node active for a sharing tag. A tag with a virtual IP also needs the address."""
        if self.lease_keeper is not None and tag in self.lease_keeper.leases:
            self.lease_keeper.force(tag, monotonic_ms())
            return
        cluster.activate_sharing_tag(tag, monotonic_ms(), wall_ms())
        self.sharing_tag_manager.publish_tag_states()
        self.next_tick_at = 0

    def _check_sharing_tags(self, now: int) -> None:
        """Read the local addresses, and check the sharing tags that have no lease. This runs before any other work."""
        self.publisher_of_dialog_sync_state.tick(now, wall_ms())
        if self.sharing_tag_manager.tick(now, wall_ms()):
            self.next_tick_at = 0
        self.has_no_pending_tag_failover = self.sharing_tag_manager.are_all_tags_stable
        self.next_sharing_tag_check_at = now + (
            _IDLE_PERIODIC_CHECK_INTERVAL_MS if self.has_no_pending_tag_failover else _SHARING_TAG_CHECK_INTERVAL_MS
        )

    def _on_message(self, message: bytes) -> None:
        """Dispatch a message from another process of this node."""
        handlers = (
            self.relay_for_provisioning_messages.send,
            self.relay_for_history_events.send,
            self.relay_for_cdr_copies.send,
            self.credential_invalidator.send,
            self.peer_commands.send,
            self.node_list_loader.on_query_result,
        )
        if not any(handler(message) for handler in handlers):
            self.command_executor.on_message(message)

    # -- shutdown ----------------------------------------------------------------------------------

    def shut_down(self) -> int:
        """Send the workers' last table changes to the peers, wait for their acknowledgement, and
        announce this node's shutdown.
        """
        for fd in (self.process_context.stop_fd, self.process_context.supervisor_liveness_fd):
            self.bus.poller.unregister(fd)
        deadline = time.monotonic() + SHUTDOWN_REPLICATION_TIMEOUT_S
        while time.monotonic() < deadline:
            self._shutdown_iteration()
            if not self._has_workers():
                break
        deadline = time.monotonic() + SHUTDOWN_ACK_WAIT_S
        while time.monotonic() < deadline and any(map(_has_unacked_changes, self.clusters_by_id.values())):
            self._shutdown_iteration()
        for cluster in self.clusters_by_id.values():
            cluster.announce_shutdown(has_stopped_routing_calls=not self._has_workers())
        self.send_frames()
        self.status_reporter.tick(monotonic_ms(), wall_ms())
        self.bus.close()
        return 0

    def _has_workers(self) -> bool:
        rows = self.process_context.tables.process_table.occupied_rows()
        return any(row.role.startswith("udp worker") for row in rows)

    def _shutdown_iteration(self) -> None:
        self.next_tick_at = 0
        self.run_iteration(self.bus.poller.poll(10))


def _has_unacked_changes(cluster: Cluster) -> bool:
    """Return True if a reachable peer has not yet acknowledged all local changes."""
    return not is_acked(cluster, cluster.replication.backlog_of_local_changes.next_change_position)


def serve(process_context: ChildProcessContext) -> int:
    """Run the clusterer process until it is asked to stop."""
    return ClustererProcess(process_context).serve()
