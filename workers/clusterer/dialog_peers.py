"""Publishes in shared memory whether the peers' dialog replicas are in sync with this node.

The state is determined by proxy/cluster/peer_watch.py.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.peer_watch import DialogReplicationMonitor
from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.dialog.billing.outage import Outage
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.shm.shared_cluster_state import PEERS_HEARTBEAT_LATE, PEERS_IN_SYNC
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from proxy.shm.verdicts import Verdict, read_verdict
from proxy.versions.hlc import version_timestamp_ms
from workers.clusterer.dialog_adapter import DialogReplicationAdapter
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.topology import ClusterTopology

_PEER_STATE_PUBLISH_INTERVAL_MS: Final = 500
_HEARTBEAT_CHECK_INTERVAL_MS: Final = 50


class DialogSyncStatusPublisher:
    """Tracks whether the peer nodes' copies of the dialog table are in sync with this node's, and
    writes the result to shared memory for the other processes.
    """

    def __init__(self, topology: ClusterTopology) -> None:
        self._process_context = topology.process_context
        self._sync_trackers: list[DialogReplicationMonitor] = []
        self._next_publish_at = self._next_heartbeat_check_at = 0
        topology.cluster_created_callbacks.append(self._start_tracking_dialog_sync)

    def _start_tracking_dialog_sync(self, cluster: Cluster) -> None:
        store = cluster.replication.replicated_tables
        adapter = store.adapters.get(DIALOGS_TABLE_ID) if isinstance(store, ReplicatedTableStore) else None
        if isinstance(adapter, DialogReplicationAdapter):
            wait_ms = self._process_context.config.cluster.peer_wait_seconds * 1_000
            self._sync_trackers.append(DialogReplicationMonitor(cluster, wait_ms))
            adapter.get_stale_call_cutoff_ms = self._stale_call_cutoff_ms
            self._next_publish_at = self._next_heartbeat_check_at = 0

    def request_check(self) -> None:
        """Have the next `tick` look for silent peers, because this node may have taken their calls over."""
        self._next_heartbeat_check_at = 0

    def tick(self, now: int, wall_time: int) -> None:
        """Publish whether the peers' dialogs are in sync, at most twice a second.

        Also align the clock for call durations (`SteadyClock`) with the peers.
        """
        tables = self._process_context.tables
        if now < self._next_heartbeat_check_at or not self._sync_trackers:
            return
        self._next_heartbeat_check_at = now + _HEARTBEAT_CHECK_INTERVAL_MS
        assert tables.cluster_state is not None
        previous_state = tables.cluster_state.peer_sync_state()
        is_late = any(watch.is_any_peer_heartbeat_late(now) for watch in self._sync_trackers)
        if now < self._next_publish_at and not (is_late and previous_state == PEERS_IN_SYNC):
            return
        assert tables.dialogs is not None
        self._next_publish_at = now + _PEER_STATE_PUBLISH_INTERVAL_MS
        is_isolated = read_verdict(tables.cluster_state, b"").verdict is Verdict.ISOLATED
        state = max(watch.evaluate_sync_state(now, is_isolated) for watch in self._sync_trackers)
        if (state == PEERS_IN_SYNC) != (previous_state in (PEERS_IN_SYNC, PEERS_HEARTBEAT_LATE)):
            is_in_sync = state == PEERS_IN_SYNC
            self._process_context.log.info("wait for peers over" if is_in_sync else "waiting for peers")
        tables.cluster_state.set_peer_sync_state(PEERS_HEARTBEAT_LATE if is_late and state == PEERS_IN_SYNC else state)
        if all(watch.has_all_peer_changes for watch in self._sync_trackers):
            replicated_ms = min(self._replicated_until_ms(watch.cluster, wall_time) for watch in self._sync_trackers)
            DialogReplicationTimestamps(tables.dialogs).on_dialogs_synced_with_peers(
                wall_time, replicated_ms, self._peers_hash
            )
        peers = [peer for watch in self._sync_trackers for peer in watch.cluster.membership.peers.values()]
        Outage(tables.dialogs).note_peers_heard((wall_time - now + peer.last_seen_at for peer in peers), wall_time)
        clock = SteadyClock(tables.dialogs)
        clock.advance_to_match_peer_node(
            self._sync_trackers[0].clock_offset_to_cluster_ms(self._process_context.config.dialog.sharing_tag, now)
        )
        for watch in self._sync_trackers:
            watch.cluster.dialog_clock_minus_monotonic_ms = clock.offset_from_monotonic_ms
            for link in watch.cluster.link_by_peer.values():
                started_ms = link.receiver.peer_start_epoch
                if link.next_hop_node_id and started_ms and self._process_context.config.do_peers_receive_calls:
                    Outage(tables.dialogs).on_peer_running_since(started_ms)

    @property
    def _peers_hash(self) -> int:
        return sum(watch.cluster_membership_hash for watch in self._sync_trackers)

    @staticmethod
    def _replicated_until_ms(cluster: Cluster, wall_time: int) -> int:
        """Return the wall time up to which dialogs have been replicated to all nodes.

        The result is at most the current time minus the permitted clock skew between nodes.
        """
        replicated_ms = version_timestamp_ms(cluster.replication.fully_replicated_version())
        return max(0, min(replicated_ms, wall_time - cluster.settings.max_clock_lead_ms))

    def _stale_call_cutoff_ms(self) -> int:
        """Return the time before which all dialogs are known to have been replicated to this node.

        A peer that returns after an outage may send dialogs that have ended in the meantime. If
        such a dialog was created before this time and is no longer stored here, it has ended.

        Return 0, which disables that check, while all peers are in sync. Otherwise a clock that is
        set back could make new calls look old.
        """
        table = self._process_context.tables.dialogs
        if table is None or all(watch.has_all_peer_changes for watch in self._sync_trackers):
            return 0
        offset = max(watch.cluster.membership.worst_clock_offset_ms(0) for watch in self._sync_trackers)
        return max(0, DialogReplicationTimestamps(table).replicated_until_ms(self._peers_hash) - offset)
