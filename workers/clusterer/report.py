"""Reports the cluster's state to operators: a status report in shared memory for `sipherd ctl`,
statistics counters and log messages.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import orjson

from proxy.cluster import status
from proxy.cluster.cluster import Cluster
from proxy.errors import ShmError
from proxy.limits import counters as counter_ids
from proxy.shm.history import EventKind, HistoryEvent
from workers.clusterer.handover import NodeHealthGossip
from workers.clusterer.lease.status import describe_outage
from workers.clusterer.link_faults import LinkDiagnosis
from workers.clusterer.readiness import FailoverReadiness
from workers.clusterer.saved_state import WRITE_RETRY_DELAY_MS
from workers.clusterer.tag_watch import SharingTagManager
from workers.clusterer.topology import ClusterTopology
from workers.runtime.health_problems import (
    STATUS_KEY_FOR_ADDRESS_OBSTACLES,
    STATUS_KEY_FOR_HEALTHIER_NODE_ID,
    STATUS_KEY_FOR_HOMES,
    STATUS_KEY_FOR_LEASE_RANKS,
    STATUS_KEY_FOR_OUTAGES,
)
from workers.settings.replicated_data import OPENSIPS_CAPABILITY_BY_COUNTER_TYPE

# Mapping from the bus's and the clusters' counter names to statistics counters.
_STAT_ID_BY_CLUSTER_LINK_COUNTER: Final = {
    "sent": counter_ids.CLUSTER_FRAMES_SENT,
    "sent_bytes": counter_ids.CLUSTER_BYTES_SENT,
    "received": counter_ids.CLUSTER_FRAMES_RECEIVED,
    "received_bytes": counter_ids.CLUSTER_BYTES_RECEIVED,
    "dropped_frames": counter_ids.CLUSTER_FRAMES_DROPPED,
    "dropped_beats": counter_ids.CLUSTER_HEARTBEATS_DROPPED,
    "bad_frames": counter_ids.CLUSTER_BAD_FRAMES,
    "impostors": counter_ids.CLUSTER_FRAMES_WITH_SPOOFED_NODE_ID,
    "refused_connections": counter_ids.CLUSTER_CONNECTIONS_REFUSED,
}
_STAT_ID_BY_CLUSTER_COUNTER: Final = {
    "bad_frames": counter_ids.CLUSTER_BAD_FRAMES,
    "stale_frames": counter_ids.CLUSTER_FRAMES_FROM_BEFORE_RESTART,
    "unknown_frames": counter_ids.CLUSTER_UNKNOWN_FRAMES,
    "relayed": counter_ids.CLUSTER_FRAMES_RELAYED,
    "resends": counter_ids.REPLICATION_BATCHES_RESENT,
    "gaps": counter_ids.REPLICATION_BATCHES_MISSED,
    "records": counter_ids.CLUSTER_RECORDS_SENT,
    "applied": counter_ids.CLUSTER_RECORDS_APPLIED,
    "refused": counter_ids.CLUSTER_RECORDS_NOT_APPLIED,
    "counts_refused": counter_ids.LIMIT_COUNTS_FROM_PEERS_DROPPED,
    "clock_leads": counter_ids.REPLICATION_BATCHES_WITH_CLOCK_SKEW,
    "hellos_refused": counter_ids.CLUSTER_HANDSHAKES_REJECTED,
    "overruns": counter_ids.REPLICATION_RING_BUFFER_OVERRUNS,
    "snapshots": counter_ids.CLUSTER_SNAPSHOTS_TRANSFERRED,
    "snapshots_failed": counter_ids.CLUSTER_SNAPSHOTS_FAILED,
    "repaired": counter_ids.CLUSTER_RECORDS_REPAIRED,
}
# Events by log level: error, warning and notice. All others are logged as info.
_EVENTS_LOGGED_AS_ERROR: Final = {"node rejected"}
_EVENTS_LOGGED_AS_WARNING: Final = {"node down", "clock leads", "changes lost", "bad frame"}
_EVENTS_LOGGED_AS_NOTICE: Final = {"node up", "node removed", "synced", "sharing tag changed"}
REPEATED_WARNING_INTERVAL_MS: Final = 60_000
PEER_DISCOVERY_GRACE_MS: Final = 5_000  # time after startup for peers to be seen


class ClusterStatusReporter:
    """Reports the cluster's state to operators. It writes a status report to shared memory for
    `sipherd ctl`, updates the statistics and logs cluster events.
    """

    def __init__(
        self, topology: ClusterTopology, command_results: dict[str, str], tags: SharingTagManager | None = None
    ) -> None:
        self._tags, self._link_diagnosis = tags, LinkDiagnosis(topology)
        self._readiness = None if tags is None else FailoverReadiness(topology, tags, self._link_diagnosis)
        self._link_faults: dict[int, str] = {}
        self._topology = topology
        self._control_command_results = command_results  # results of control commands
        self._counters = topology.process_context.tables.process_table.counters(
            topology.process_context.process_table_row
        )
        self._last_reported_counter_values: dict[int, Counter[str]] = {}
        self._health_exchange_with_peers = NodeHealthGossip(topology, None if tags is None else tags.lease_keeper)
        self._next_save_retry_at = 0
        self._startup_grace_ends_at = -1
        self._has_never_seen_any_peer = False  # this node has never seen a peer
        self._last_logged_at_by_warning: dict[tuple[object, ...], int] = {}

    def tick(self, now: int, wall_time: int) -> None:
        """Update the cluster statistics, log new cluster events, save the clusterer's state file
        and write the status report that `sipherd ctl` reads.
        """
        topology = self._topology
        self._update_counters(0, topology.peer_connections.traffic_counters, _STAT_ID_BY_CLUSTER_LINK_COUNTER)
        for cluster_id, cluster in topology.clusters.items():
            self._update_counters(cluster_id, cluster.outbox.counters, _STAT_ID_BY_CLUSTER_COUNTER)
            self._log_cluster_events(cluster_id, cluster)
        rejected_hosts = topology.peer_connections.pop_rejected_client_addresses()
        rejecting_peers = topology.peer_connections.pop_peers_that_rejected_our_auth()
        self._link_faults = self._link_diagnosis.find_faults(rejected_hosts, rejecting_peers, now)
        for address in rejected_hosts:
            self._warn_rate_limited(now, "cluster connection rejected", source=address)
        for node in rejecting_peers:
            self._warn_rate_limited(now, "this node is refused", by=node)
        self._save_sync_state(now)
        self._log_peer_changes(now, wall_time)
        self._write_status_to_shared_memory(now, wall_time)

    def _warn_rate_limited(self, now: int, event: str, **fields: object) -> None:
        """Log a warning at most once a minute, because a rejected peer retries every 2 seconds."""
        self._last_logged_at_by_warning = {
            warning: warned_at
            for warning, warned_at in self._last_logged_at_by_warning.items()
            if now - warned_at < REPEATED_WARNING_INTERVAL_MS
        }
        if (event, *fields.values()) not in self._last_logged_at_by_warning:
            self._last_logged_at_by_warning[event, *fields.values()] = now
            self._topology.process_context.log.warning(event, **fields)

    def _update_counters(self, source: int, counts: Counter[str], columns: dict[str, int]) -> None:
        reported = self._last_reported_counter_values.setdefault(source, Counter())
        for name, column in columns.items():
            if counts[name] != reported[name]:
                self._counters.add(column, counts[name] - reported[name])
                reported[name] = counts[name]

    def _log_cluster_events(self, cluster_id: int, cluster: Cluster) -> None:
        log = self._topology.process_context.log
        for event, detail in cluster.drain_log_events():
            if event in _EVENTS_LOGGED_AS_ERROR:
                log.error(event, cluster=cluster_id, what=detail)
            elif event in _EVENTS_LOGGED_AS_WARNING:
                log.warning(event, cluster=cluster_id, what=detail)
            elif event in _EVENTS_LOGGED_AS_NOTICE:
                log.notice(event, cluster=cluster_id, what=detail)
            else:
                log.info(event, cluster=cluster_id, what=detail)

    def _save_sync_state(self, now: int) -> None:
        saved_state, clusters = self._topology.saved_state, self._topology.clusters
        if saved_state.write_error and now >= self._next_save_retry_at:
            self._next_save_retry_at = now + WRITE_RETRY_DELAY_MS
            saved_state.write()
        synced = sorted(
            cluster_id for cluster_id, cluster in clusters.items() if cluster.anti_entropy.has_completed_initial_sync
        )
        if clusters and synced != saved_state.synced_clusters:
            saved_state.synced_clusters = synced
            saved_state.write()

    def _log_peer_changes(self, now: int, wall_time: int) -> None:
        """Add a history event for each peer that has become unreachable or reachable again,
        including changes during a restart of this node.
        """
        saved_state = self._topology.saved_state
        links = [link for cluster in self._topology.clusters.values() for link in cluster.link_by_peer.values()]
        reachable = {link.peer_node_id for link in links if link.next_hop_node_id}
        if self._startup_grace_ends_at < 0:
            self._startup_grace_ends_at = now + PEER_DISCOVERY_GRACE_MS
            self._has_never_seen_any_peer = saved_state.reachable_peers is None
        was_reachable = {*(saved_state.reachable_peers or ())}
        if now < self._startup_grace_ends_at:
            if self._has_never_seen_any_peer and reachable - was_reachable:  # seen for the first time
                saved_state.reachable_peers = sorted(reachable | was_reachable)
                saved_state.write()
            return
        lost = was_reachable & {link.peer_node_id for link in links} - reachable
        # log before saving, so that a crash repeats the event rather than losing it
        for node in sorted(lost | reachable - was_reachable):
            kind = EventKind.NODE_LOST if node in lost else EventKind.NODE_BACK
            self._topology.process_context.log.add_to_event_history(HistoryEvent(kind, wall_time, b"node %d" % node))
        if sorted(reachable) != saved_state.reachable_peers:
            saved_state.reachable_peers = sorted(reachable)
            saved_state.write()

    def _write_status_to_shared_memory(self, now: int, wall_time: int) -> None:
        topology = self._topology
        page = topology.process_context.tables.cluster_status
        assert page is not None
        page_data: dict[str, Any] = {
            "at": wall_time,
            "epoch": topology.saved_state.start_epoch,
            "answers": self._control_command_results,
            STATUS_KEY_FOR_HEALTHIER_NODE_ID: self._health_exchange_with_peers.tick(now),
            "clusters": [self._format_cluster_status(cluster, now) for cluster in topology.clusters.values()],
        }
        if self._tags is not None and self._readiness is not None:
            page_data[STATUS_KEY_FOR_ADDRESS_OBSTACLES] = self._tags.list_address_obstacles(now)
            page_data |= self._report_leases(now)
            page_data["failover"] = self._readiness.tick(now, self._link_faults)
            page_data[STATUS_KEY_FOR_HOMES] = self._readiness.describe_homes(now)
        try:
            page.write(orjson.dumps(page_data))
        except ShmError as error:  # too many nodes for the page; the clusterer keeps running
            topology.process_context.log.error("cluster status too large", reason=error)

    def _report_leases(self, now: int) -> dict[str, Any]:
        """Return what the health check needs to know of the leases, and log it if no node serves a virtual IP."""
        leases = {} if self._tags is None or self._tags.lease_keeper is None else self._tags.lease_keeper.leases
        outages = [text for each in leases.values() if (text := describe_outage(each, now))]
        for text in outages:
            self._warn_rate_limited(now, "outage", what=text)
        return {
            STATUS_KEY_FOR_LEASE_RANKS: {name: each.rank for name, each in leases.items()},
            STATUS_KEY_FOR_OUTAGES: outages,
        }

    def _format_cluster_status(self, cluster: Cluster, now: int) -> dict[str, Any]:
        replication: dict[str, Any] = status.cluster_status(cluster, now)
        for peer in replication["peers"]:
            if fault := self._link_faults.get(peer["node_id"]):
                replication["nodes"][f"node {peer['node_id']}"] = peer["link_fault"] = fault
        return {
            "status": replication,
            "list": self._format_node_list(cluster, now),
            "topology": status.node_neighbours_report(cluster, now),
            "capabilities": self._format_capabilities(cluster),
            "tags": status.sharing_tags_report(cluster),
        }

    def _format_node_list(self, cluster: Cluster, now: int) -> dict[str, Any]:
        """Return one cluster's entry in the output of the `clusterer_list` command.

        Each peer is listed with its columns from the `clusterer` table. Disabled peers are
        included.
        """
        topology = self._topology
        cluster_id = cluster.settings.cluster
        listing: dict[str, Any] = status.peer_links_report(cluster, now)
        rows = {row["node_id"]: row for row in listing["Nodes"]}
        nodes = []
        for node in sorted(topology.nodes, key=lambda cluster_node: cluster_node.node_id):
            if node.cluster_id != cluster_id or node.node_id == cluster.settings.node:
                continue
            disabled_fields = {"link_state": "Down", "state": "disabled", "next_hop": "none"}
            nodes.append(
                {
                    "node_id": node.node_id,
                    "db_id": node.db_id,
                    "url": f"tcp://{node.url}",
                    **disabled_fields,
                    **rows.get(node.node_id, {}),
                    "description": node.description or "none",
                    "sip_addr": node.sip_addr or "none",
                }
            )
        return {**listing, "Nodes": nodes}

    def _format_capabilities(self, cluster: Cluster) -> dict[str, Any]:
        listing: dict[str, Any] = status.replicated_tables_report(cluster)
        for kind in self._topology.replicated_counter_types(cluster.settings.cluster):
            is_disabled = kind in cluster.profile_and_rate_limit_counts.disabled_count_kinds
            # Counts are refreshed continuously, so they never need a sync.
            listing["Capabilities"].append(
                {
                    "name": OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[kind],
                    "state": "Ok",
                    "enabled": "no" if is_disabled else "yes",
                }
            )
        return listing
