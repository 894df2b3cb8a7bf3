"""Cluster-wide counts of the calls in each dialog profile and of the requests under each rate limit.

Each node sends absolute values, never increments, so counts cannot drift or become negative. The
cluster's count is the sum over all nodes. A count that is not refreshed for ten seconds expires
(OpenSIPS' repl_prof_timeout), and a restarted node begins at zero.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice

from proxy.limits import bounds

CountKindAndName = tuple[int, bytes]  # kind, name
COUNT_KIND_DIALOG_PROFILE = 1
COUNT_KIND_RATE_LIMIT = 2


NodeIdAndCountKey = tuple[int, int, bytes]  # node, kind, name


@dataclass(slots=True)
class _PeerCounts:
    """The dialog profile and rate-limit counts most recently received from one peer.

    Each kind and name maps to (count, sequence number, receive time).
    """

    peer_process_generation: int = 0
    counts: dict[CountKindAndName, tuple[int, int, int]] = field(default_factory=dict)


class ClusterCallAndRateCounts:
    """Dialog profile and rate-limit counts of this node, and the latest ones of each peer."""

    def __init__(self, peer_count_ttl_ms: int) -> None:
        self.peer_count_ttl_ms = peer_count_ttl_ms
        self.local_counts: dict[CountKindAndName, int] = {}
        self.disabled_count_kinds: set[int] = set()  # kinds disabled by an operator
        self._changed_local_counts: dict[CountKindAndName, int] = {}
        # counts that fell to zero; sent once more in case a frame is lost
        self._zero_counts_to_resend: set[CountKindAndName] = set()
        self._counts_by_peer: dict[int, _PeerCounts] = {}
        # Peer counts received since the last poll, in order: changed values, and unchanged
        # refreshes.
        self._changed_peer_counts: dict[NodeIdAndCountKey, None] = {}
        self._peer_counts_only_refreshed: dict[NodeIdAndCountKey, None] = {}

    def set_local_count(self, count_type: int, name: bytes, count: int) -> None:
        """Set this node's value of a dialog profile count or rate-limit count."""
        if count < 0:
            raise ValueError("a count must not be negative")
        if count_type in self.disabled_count_kinds:
            count = 0
        if self.local_counts.get((count_type, name), 0) == count:
            return
        if count:
            self.local_counts[count_type, name] = count
        else:
            self.local_counts.pop((count_type, name), None)
            self._zero_counts_to_resend.add((count_type, name))
        self._changed_local_counts[count_type, name] = count

    def drain_changed_counts(self) -> list[tuple[int, bytes, int]]:
        """Return this node's changed dialog profile and rate-limit counts, to be sent to the peers.

        Each entry is (kind, name, count). A change is returned only once.
        """
        changes = [(kind, name, count) for (kind, name), count in self._changed_local_counts.items()]
        self._changed_local_counts.clear()
        return changes

    def all_local_counts(self) -> list[tuple[int, bytes, int]]:
        """Return all of this node's dialog profile and rate-limit counts, to refresh the peers.

        Each entry is (kind, name, count). Counts that have fallen to zero since this method last
        ran are included.
        """
        counts = {**dict.fromkeys(self._zero_counts_to_resend, 0), **self.local_counts}
        self._changed_local_counts.clear()
        self._zero_counts_to_resend.clear()
        return [(kind, name, count) for (kind, name), count in counts.items()]

    def on_counts_from_peer(
        self, node: int, epoch: int, sequence: int, counts: list[tuple[int, bytes, int]], now: int
    ) -> int:
        """Store the dialog profile and rate-limit counts received from a peer.

        `epoch` identifies the peer's process run, and `sequence` is the sequence number of the
        report; a higher one is newer. Return the number of counts dropped because the per-node
        limit was reached.
        """
        peer_counts, rejected_count = self._counts_by_peer.setdefault(node, _PeerCounts(epoch)), 0
        if epoch < peer_counts.peer_process_generation:
            return 0
        if epoch > peer_counts.peer_process_generation:
            peer_counts.peer_process_generation = epoch
            self.drop_node_counts(node)
        for kind, name, count in counts:
            if kind in self.disabled_count_kinds:
                continue
            previous = peer_counts.counts.get((kind, name))
            if previous is not None and previous[1] >= sequence:
                continue
            if previous is None and len(peer_counts.counts) >= bounds.MAX_CLUSTER_COUNTERS_PER_NODE:
                rejected_count += 1
                continue
            peer_counts.counts[kind, name] = (count, sequence, now)
            is_unchanged = previous is not None and previous[0] == count
            (self._peer_counts_only_refreshed if is_unchanged else self._changed_peer_counts)[node, kind, name] = None
        return rejected_count

    def set_replication_enabled(self, count_type: int, enabled: bool) -> None:
        """Enable or disable the exchange of dialog profile counts or rate-limit counts with peers.

        `count_type` selects which of the two. This implements `clusterer_set_cap_status`.
        """
        if enabled:
            self.disabled_count_kinds.discard(count_type)
            return
        self.disabled_count_kinds.add(count_type)
        for count_kind, name in list(self.local_counts):
            self.set_local_count(count_kind, name, self.local_counts[count_kind, name])
        for node, peer_counts in self._counts_by_peer.items():
            self._drop_peer_counts(node, [key for key in peer_counts.counts if key[0] == count_type])

    def drop_node_counts(self, node: int) -> None:
        """Discard a peer's dialog profile and rate-limit counts, because the peer has left the
        cluster or another node now handles its calls.
        """
        if node in self._counts_by_peer:
            self._drop_peer_counts(node, list(self._counts_by_peer[node].counts))

    def expire_counts_from_peers(self, now: int) -> None:
        """Discard the dialog profile and rate-limit counts that peers have not refreshed in time."""
        for node, peer_counts in self._counts_by_peer.items():
            expired = [key for key, entry in peer_counts.counts.items() if now - entry[2] >= self.peer_count_ttl_ms]
            self._drop_peer_counts(node, expired)

    def _drop_peer_counts(self, node: int, count_keys: list[CountKindAndName]) -> None:
        counts = self._counts_by_peer[node].counts
        for kind, name in count_keys:
            del counts[kind, name]
            self._changed_peer_counts[node, kind, name] = None

    def drain_peer_count_updates(self, limit: int, now: int) -> list[tuple[int, int, bytes, int]]:
        """Return up to `limit` dialog profile and rate-limit counts that have arrived from peers
        since the previous call.

        Each entry is (node, kind, name, count). Counts whose value changed come before those that
        were only refreshed.
        """
        updates: list[tuple[int, int, bytes, int]] = []
        for pending in (self._changed_peer_counts, self._peer_counts_only_refreshed):
            for key in list(islice(pending, limit - len(updates))):
                del pending[key]
                updates.append((*key, self.get_count_of_peer(*key, now)))
        return updates

    def get_count_of_peer(self, node: int, count_type: int, name: bytes, now: int) -> int:
        """Return a peer's dialog profile or rate-limit count; 0 if unknown or expired."""
        peer_counts = self._counts_by_peer.get(node)
        entry = peer_counts.counts.get((count_type, name)) if peer_counts is not None else None
        return entry[0] if entry is not None and now - entry[2] < self.peer_count_ttl_ms else 0

    def sum_over_all_nodes(self, count_type: int, name: bytes, now: int) -> int:
        """Return the sum of a dialog profile or rate-limit count over this node and all peers."""
        peers = sum(self.get_count_of_peer(node, count_type, name, now) for node in self._counts_by_peer)
        return self.local_counts.get((count_type, name), 0) + peers
