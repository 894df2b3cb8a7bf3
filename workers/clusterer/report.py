"""Clusterer reporting: the status page for `sipherd ctl`, statistics and log messages."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import orjson

from proxy.cluster import status
from proxy.cluster.cluster import Cluster
from proxy.errors import ShmError
from proxy.limits import counters as ids
from proxy.shm.history import Event, EventKind
from workers.clusterer.saved_state import AGAIN_MS
from workers.clusterer.topology import Topology
from workers.settings.contents import COUNTS

# Mapping from the bus's and the clusters' counter names to statistics counters.
OF_THE_BUS: Final = {
    "sent": ids.CLUSTER_FRAMES_SENT,
    "sent_bytes": ids.CLUSTER_BYTES_SENT,
    "received": ids.CLUSTER_FRAMES_RECEIVED,
    "received_bytes": ids.CLUSTER_BYTES_RECEIVED,
    "dropped_frames": ids.CLUSTER_FRAMES_DROPPED,
    "dropped_beats": ids.CLUSTER_BEATS_DROPPED,
    "bad_frames": ids.CLUSTER_BAD_FRAMES,
    "impostors": ids.CLUSTER_IMPOSTORS,
    "refused_connections": ids.CLUSTER_CONNECTIONS_REFUSED,
}
OF_A_CLUSTER: Final = {
    "bad_frames": ids.CLUSTER_BAD_FRAMES,
    "stale_frames": ids.CLUSTER_STALE_FRAMES,
    "unknown_frames": ids.CLUSTER_UNKNOWN_FRAMES,
    "relayed": ids.CLUSTER_FRAMES_RELAYED,
    "resends": ids.CLUSTER_RESENDS,
    "gaps": ids.CLUSTER_GAPS,
    "records": ids.CLUSTER_RECORDS_SENT,
    "applied": ids.CLUSTER_RECORDS_APPLIED,
    "refused": ids.CLUSTER_RECORDS_REFUSED,
    "counts_refused": ids.CLUSTER_COUNTS_REFUSED,
    "clock_leads": ids.CLUSTER_CLOCK_LEADS,
    "hellos_refused": ids.CLUSTER_HELLOS_REFUSED,
    "overruns": ids.CLUSTER_OVERRUNS,
    "snapshots": ids.CLUSTER_SNAPSHOTS,
    "snapshots_failed": ids.CLUSTER_SNAPSHOTS_FAILED,
    "repaired": ids.CLUSTER_RECORDS_REPAIRED,
}
# Events by log level: error, warning and notice. All others are logged as info.
ERRORS: Final = {"node rejected"}
ALARMS: Final = {"node down", "clock leads", "changes lost", "bad frame"}
NOTICES: Final = {"node up", "node removed", "synced", "sharing tag changed"}
WARN_AGAIN_MS: Final = 60_000
SETTLING_MS: Final = 5_000  # time after startup for peers to be seen


class ClusterReport:
    """Publishes the clusterer's state to the status page, the counters and the log."""

    def __init__(self, topology: Topology, answers: dict[str, str]) -> None:
        self._topology = topology
        self._answers = answers  # results of control commands
        self._counters = topology.child.tables.slots.counters(topology.child.slot)
        self._told: dict[int, Counter[str]] = {}
        self._write_at = 0
        self._watch_at = -1
        self._is_new = False  # this node has never seen a peer
        self._warned: dict[tuple[object, ...], int] = {}

    def tick(self, now: int, wall: int) -> None:
        """Update the counters, the log, the saved state and the status page."""
        topology = self._topology
        self._count(0, topology.bus.tallies, OF_THE_BUS)
        for number, cluster in topology.clusters.items():
            self._count(number, cluster.wire.tallies, OF_A_CLUSTER)
            self._log(number, cluster)
        for address in topology.bus.take_refused():
            self._warn(now, "cluster connection rejected", source=address)
        for node in topology.bus.take_closed():
            self._warn(now, "this node is refused", by=node)
        self._remember(now)
        self._watch(now, wall)
        self._show(now, wall)

    def _warn(self, now: int, event: str, **who: object) -> None:
        """Log a warning at most once a minute, because a rejected peer retries every 2 seconds."""
        self._warned = {each: at for each, at in self._warned.items() if now - at < WARN_AGAIN_MS}
        if (event, *who.values()) not in self._warned:
            self._warned[event, *who.values()] = now
            self._topology.child.log.warning(event, **who)

    def _count(self, source: int, tallies: Counter[str], columns: dict[str, int]) -> None:
        told = self._told.setdefault(source, Counter())
        for name, column in columns.items():
            if tallies[name] != told[name]:
                self._counters.add(column, tallies[name] - told[name])
                told[name] = tallies[name]

    def _log(self, number: int, cluster: Cluster) -> None:
        log = self._topology.child.log
        for event, detail in cluster.events():
            if event in ERRORS:
                log.error(event, cluster=number, what=detail)
            elif event in ALARMS:
                log.warning(event, cluster=number, what=detail)
            elif event in NOTICES:
                log.notice(event, cluster=number, what=detail)
            else:
                log.info(event, cluster=number, what=detail)

    def _remember(self, now: int) -> None:
        memory, clusters = self._topology.memory, self._topology.clusters
        if memory.failure and now >= self._write_at:
            self._write_at = now + AGAIN_MS
            memory.write()
        synced = sorted(
            number for number, cluster in clusters.items() if cluster.comparison.baseline
        )
        if clusters and synced != memory.synced:
            memory.synced = synced
            memory.write()

    def _watch(self, now: int, wall: int) -> None:
        """Add a history event when a peer is lost or returns, even across a restart."""
        memory = self._topology.memory
        links = [link for each in self._topology.clusters.values() for link in each.links.values()]
        reached = {link.peer for link in links if link.next_hop}
        if self._watch_at < 0:
            self._watch_at = now + SETTLING_MS
            self._is_new = memory.reached is None
        before = {*(memory.reached or ())}
        if now < self._watch_at:
            if self._is_new and reached - before:  # seen for the first time
                memory.reached = sorted(reached | before)
                memory.write()
            return
        lost = before & {link.peer for link in links} - reached
        # log before saving, so that a crash repeats the event rather than losing it
        for node in sorted(lost | reached - before):
            kind = EventKind.NODE_LOST if node in lost else EventKind.NODE_BACK
            self._topology.child.log.keep(Event(kind, wall, b"node %d" % node))
        if sorted(reached) != memory.reached:
            memory.reached = sorted(reached)
            memory.write()

    def _show(self, now: int, wall: int) -> None:
        topology = self._topology
        page = topology.child.tables.cluster_status
        assert page is not None
        shown: dict[str, Any] = {
            "at": wall,
            "epoch": topology.memory.epoch,
            "answers": self._answers,
            "clusters": [self._cluster(cluster, now) for cluster in topology.clusters.values()],
        }
        try:
            page.write(orjson.dumps(shown))
        except ShmError as error:  # too many nodes for the page; the clusterer keeps running
            topology.child.log.error("cluster status too large", reason=error)

    def _cluster(self, cluster: Cluster, now: int) -> dict[str, Any]:
        return {
            "status": status.cluster_status(cluster, now),
            "list": self._list(cluster, now),
            "topology": status.clusterer_list_topology(cluster, now),
            "capabilities": self._capabilities(cluster),
            "tags": status.clusterer_list_shtags(cluster),
        }

    def _list(self, cluster: Cluster, now: int) -> dict[str, Any]:
        """Return the clusterer_list entry with each node's table columns, including disabled
        nodes.
        """
        topology = self._topology
        number = cluster.settings.cluster
        shown: dict[str, Any] = status.clusterer_list(cluster, now)
        rows = {row["node_id"]: row for row in shown["Nodes"]}
        nodes = []
        for node in sorted(topology.nodes, key=lambda each: each.node):
            if node.cluster != number or node.node == cluster.settings.node:
                continue
            off = {"link_state": "Down", "state": "disabled", "next_hop": "none"}
            nodes.append(
                {
                    "node_id": node.node,
                    "db_id": node.db_id,
                    "url": f"tcp://{node.url}",
                    **off,
                    **rows.get(node.node, {}),
                    "description": node.description or "none",
                    "sip_addr": node.sip_addr or "none",
                }
            )
        return {**shown, "Nodes": nodes}

    def _capabilities(self, cluster: Cluster) -> dict[str, Any]:
        shown: dict[str, Any] = status.clusterer_list_cap(cluster)
        for kind in self._topology.kinds(cluster.settings.cluster):
            off = kind in cluster.counts.disabled
            # Counts are refreshed continuously, so they never need a sync.
            shown["Capabilities"].append(
                {"name": COUNTS[kind], "state": "Ok", "enabled": "no" if off else "yes"}
            )
        return shown
