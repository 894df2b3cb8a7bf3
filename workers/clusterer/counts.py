"""Exchange of dialog profile counts and rate-limit pipe counts with the cluster.

This node sends its totals, not increments. The peers' counts go into the shared tables that
workers check when they enforce a limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT
from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding.header import read_owner_node
from proxy.dialog.encoding.record import is_record_well_formed, read_dialog_id
from proxy.dialog.profiles import BUILTIN_PROFILES, GATEWAY_QUOTA_KEY_PREFIX
from proxy.dialog.view import DialogView
from proxy.errors import ShmError
from proxy.limits.counters import LIMIT_COUNTS_FROM_PEERS_DROPPED
from proxy.shm import rate_limit_admin
from proxy.shm.dialog_table import DialogTable
from proxy.shm.profile_counts import DialogProfileCountChangeDetector
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.subscriptions.site_calls import CALL_STATE_PROFILES
from workers.runtime.child import ChildProcessContext
from workers.settings.cluster_rules import clusters_sharing_profile_counts
from workers.settings.replicated_data import CLUSTER_CONTENTS_DIALOGS, CLUSTER_CONTENTS_RATE_LIMITS
from workers.settings.sections import Config
from workers.system.clocks import wall_ms

COUNTS_FROM_PEERS_PER_BATCH: Final = 500  # peer counts applied per iteration, about 2 ms of work
PROFILED_DIALOGS_PER_SCAN_BATCH: Final = 2_000
# fraction of the groups available to peers; the rest is for local calls
_MAX_PROFILE_TABLE_FRACTION_FOR_PEERS: Final = 0.7
# constant epoch for the tables; the cluster handles peer restarts
_PLACEHOLDER_PEER_START_EPOCH: Final = 1


class CallAndRateCountReplicator:
    """Shares dialog profile counts and rate-limit counts with the other nodes.

    Local counts are read from the shared tables and passed to each cluster. The counts of peers are
    written to the shared tables, where workers use them to enforce cluster-wide limits.
    """

    def __init__(self, process_context: ChildProcessContext, clusters: Mapping[int, Cluster]) -> None:
        tables, config = process_context.tables, process_context.config
        contents = {item.id: config.replicated_data_kinds(item) for item in config.cluster.clusters}
        self._clusters = clusters
        self.set_sites(config)
        self._rate_limit_table = tables.rate_limits
        self._counters = tables.process_table.counters(process_context.process_table_row)
        self._rate_limit_cluster_ids = [
            number for number, item in contents.items() if CLUSTER_CONTENTS_RATE_LIMITS in item
        ]
        self._dialog_cluster_ids = [number for number, item in contents.items() if CLUSTER_CONTENTS_DIALOGS in item]
        self._profile_cluster_ids = clusters_sharing_profile_counts(config)
        self._rate_limits_with_nonzero_count: set[bytes] = set()  # pipes that had a nonzero count
        self._cluster_and_disabled_flag_by_id: dict[int, tuple[Cluster, bool]] = {}
        self._local_profile_counts: LocalDialogProfileCounts | None = None
        if self._profile_cluster_ids and tables.dialog_profiles is not None and tables.dialogs is not None:
            active_call_counter = None
            if self._dialog_cluster_ids and tables.cluster_state is not None:
                active_call_counter = ActiveCallCounter(
                    tables.cluster_state, tables.dialogs, bool(config.dialog.sharing_tag)
                )
            self._local_profile_counts = LocalDialogProfileCounts(tables.dialog_profiles, active_call_counter)
        profile_names = config.dialog.profiles + config.dialog.profiles_no_value
        self._profile_names = {*BUILTIN_PROFILES, *CALL_STATE_PROFILES, *(name.encode() for name in profile_names)}

    def set_sites(self, config: Config) -> None:
        """Store which nodes of each cluster share a SIP address."""
        self._sites = {item.id: list(item.homes.values()) for item in config.cluster.clusters}

    def publish_local_counts(self, now: int) -> None:
        """Pass this node's rate-limit and dialog profile counts to the clusters, which send them to
        the peers. Called five times a second.
        """
        if self._rate_limit_cluster_ids:
            self._publish_rate_limit_counts(now)
        if self._local_profile_counts is not None:
            self._publish_profile_counts(self._local_profile_counts)

    def apply_counts_from_peers(self, now: int, wall_time: int) -> bool:
        """Store the peers' dialog profile and rate-limit counts where the workers can read them.

        Return True if more received counts are waiting to be stored.
        """
        has_more = False
        for cluster_id, cluster in self._clusters.items():
            for site in self._sites.get(cluster_id, ()):
                _drop_counts_of_replaced_nodes(cluster, site, now)
            updates = cluster.profile_and_rate_limit_counts.drain_peer_count_updates(COUNTS_FROM_PEERS_PER_BATCH, now)
            has_more |= len(updates) == COUNTS_FROM_PEERS_PER_BATCH
            if updates:
                self._apply_updates(cluster, updates, now, wall_time)
        return has_more

    def _apply_updates(
        self, cluster: Cluster, updates: list[tuple[int, int, bytes, int]], now: int, wall_time: int
    ) -> None:
        dialog_peers = self._peers_replicating_dialogs()
        expires_at = (wall_time + cluster.profile_and_rate_limit_counts.peer_count_ttl_ms) // 1000
        for node, kind, name, count in updates:
            if kind == COUNT_KIND_RATE_LIMIT:
                rate_limit_admin.store_peer_request_count(
                    self._rate_limit_table, name, node, _PLACEHOLDER_PEER_START_EPOCH, count, now
                )
            elif (
                kind == COUNT_KIND_DIALOG_PROFILE
                and self._local_profile_counts is not None
                and node not in dialog_peers
            ):
                self._store_profile_count(self._local_profile_counts, name, node, count, expires_at, wall_time // 1000)

    def _publish_rate_limit_counts(self, now: int) -> None:
        counts = dict(rate_limit_admin.local_request_counts_by_limiter(self._rate_limit_table, now))
        for cluster_id in self._rate_limit_cluster_ids:
            cluster = self._clusters.get(cluster_id)
            if cluster is None:
                continue
            for name, count in counts.items():
                cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_RATE_LIMIT, name, count)
                if name not in self._rate_limits_with_nonzero_count:
                    self._load_peer_rate_limit_counts(cluster, name, now)
            for name in self._rate_limits_with_nonzero_count - counts.keys():
                cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_RATE_LIMIT, name, 0)
        self._rate_limits_with_nonzero_count = set(counts)

    def _load_peer_rate_limit_counts(self, cluster: Cluster, name: bytes, now: int) -> None:
        """Store the request counts already received from peers in the local rate limit pipe `name`.

        The pipe may have been created on this node after those counts arrived.
        """
        for node in cluster.link_by_peer:
            if count := cluster.profile_and_rate_limit_counts.get_count_of_peer(node, COUNT_KIND_RATE_LIMIT, name, now):
                rate_limit_admin.store_peer_request_count(
                    self._rate_limit_table, name, node, _PLACEHOLDER_PEER_START_EPOCH, count, now
                )

    def _publish_profile_counts(self, profile_counts: LocalDialogProfileCounts) -> None:
        changed = profile_counts.poll_changed_counts()
        for cluster_id in self._profile_cluster_ids:
            cluster = self._clusters.get(cluster_id)
            if cluster is None:
                continue
            listener = (
                cluster,
                COUNT_KIND_DIALOG_PROFILE in cluster.profile_and_rate_limit_counts.disabled_count_kinds,
            )
            is_published = self._cluster_and_disabled_flag_by_id.get(cluster_id) == listener
            self._cluster_and_disabled_flag_by_id[cluster_id] = listener
            for key, count in (changed if is_published else profile_counts.published_counts).items():
                cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, key, count)

    def _peers_replicating_dialogs(self) -> set[int]:
        """Return the IDs of the peers that replicate their dialogs to this node.

        Their calls are already in the local dialog profile counts, so their reported counts must
        not be added again.
        """
        peer_ids: set[int] = set()
        for cluster_id in self._dialog_cluster_ids:
            if cluster_id in self._clusters:
                peer_ids.update(self._clusters[cluster_id].link_by_peer)
        return peer_ids

    def _store_profile_count(
        self, profile_counts: LocalDialogProfileCounts, key: bytes, node: int, count: int, expires_at: int, now_s: int
    ) -> None:
        """Store the number of dialogs that the peer `node` reports for one dialog profile value.

        `key` is the profile name and value. The count is valid until `expires_at`. It is ignored if
        the profile is not configured on this node.
        """
        if key.partition(b"\0")[0] not in self._profile_names:
            return
        try:
            can_store = profile_counts.can_store_count_from_peer(
                key
            ) and profile_counts.profile_table.store_peer_dialog_count(
                key, node, _PLACEHOLDER_PEER_START_EPOCH, count, expires_at, now_s
            )
        except ShmError:  # the peer sends the count again
            can_store = False
        if not can_store and count:
            self._counters.add(LIMIT_COUNTS_FROM_PEERS_DROPPED, 1)


class LocalDialogProfileCounts:
    """The number of calls per dialog profile value that this node reports to its peers. If dialogs
    are replicated, only the calls for which this node is active are counted.
    """

    def __init__(self, profile_table: DialogProfileTable, active_call_counter: ActiveCallCounter | None) -> None:
        self.profile_table = profile_table
        self.published_counts: dict[bytes, int] = {}
        self._active_call_counter = active_call_counter  # None if all calls in the table are local
        self._profile_change_tracker = DialogProfileCountChangeDetector(profile_table)
        self._dialog_count_by_profile_key: dict[bytes, int] = {}
        # groups created for peers since the last count
        self._entries_added_for_peers_since_poll = 0
        # the published counts covered all calls at the last poll
        self._was_active_for_all_calls = active_call_counter is None

    def can_store_count_from_peer(self, profile_key: bytes) -> bool:
        """Return True if the profile table has room for a peer's count of this profile value.

        Part of the table is reserved for local calls.
        """
        if self.profile_table.has_profile_entry(profile_key):
            return True
        if (
            self._profile_change_tracker.used_profile_entry_count + self._entries_added_for_peers_since_poll
            >= _MAX_PROFILE_TABLE_FRACTION_FOR_PEERS * self.profile_table.profile_entry_capacity
        ):
            return False
        self._entries_added_for_peers_since_poll += 1
        return True

    def poll_changed_counts(self) -> dict[bytes, int]:
        """Return the dialog profile counts that have changed since the previous poll."""
        changed = self._profile_change_tracker.changed_dialog_counts()
        updates = {key: count for key, count in changed.items() if not key.startswith(GATEWAY_QUOTA_KEY_PREFIX)}
        self._entries_added_for_peers_since_poll = 0
        _apply_count_changes(self._dialog_count_by_profile_key, updates)
        is_active_for_all = (
            True if self._active_call_counter is None else self._active_call_counter.is_responsible_for_all_calls()
        )
        if is_active_for_all and self._was_active_for_all_calls:
            _apply_count_changes(self.published_counts, updates)
            return updates
        self._was_active_for_all_calls = bool(is_active_for_all)
        if is_active_for_all is None and self._active_call_counter is not None:
            active_counts = self._active_call_counter.count_calls_in_next_batch(self.profile_table)
            return {} if active_counts is None else self._replace_counts(active_counts)
        return self._replace_counts(dict(self._dialog_count_by_profile_key) if is_active_for_all else {})

    def _replace_counts(self, counts: dict[bytes, int]) -> dict[bytes, int]:
        updates = {key: count for key, count in counts.items() if self.published_counts.get(key) != count}
        updates.update(dict.fromkeys(self.published_counts.keys() - counts.keys(), 0))
        self.published_counts = counts
        return updates


class ActiveCallCounter:
    """Counter of the replicated calls for which this node is active, per dialog profile value.

    The sharing tag of a call decides which node is active for it. Only that node reports the call
    to peers, so that it is counted once. After an outage, a call is reported only once it has proved
    to be up, because the other site has been admitting calls in its place.
    """

    def __init__(self, cluster_state: SharedClusterState, dialogs: DialogTable, all_have_tags: bool) -> None:
        self._cluster_state = cluster_state
        self._dialog_table = dialogs
        self._all_calls_have_sharing_tags = all_have_tags
        self._outage = Outage(dialogs)
        self._is_after_outage = False
        self._scan_cursor = 0
        self._counts_of_scan_in_progress: Counter[bytes] = Counter()

    def is_responsible_for_all_calls(self) -> bool | None:
        """Return True if this node is responsible for all replicated calls, and False if for none.

        Return None if each call must be checked individually. A node is responsible for a call if
        it is the active node for the call's sharing tag.
        """
        self._is_after_outage = self._outage.is_recent(wall_ms())
        if self._is_after_outage or not self._all_calls_have_sharing_tags:
            return None
        active_flags = {
            self._cluster_state.is_sharing_tag_active_here(tag.encode()) for tag in self._cluster_state.sharing_tags
        }
        return active_flags.pop() if len(active_flags) == 1 else None

    def count_calls_in_next_batch(self, profile_table: DialogProfileTable) -> dict[bytes, int] | None:
        """Continue counting, per dialog profile value, the calls for which this node is active.

        Each step scans one batch of the profile table. Return the counts by profile key when the
        scan is complete, and None before that.
        """
        rows, self._scan_cursor = profile_table.scan_members(self._scan_cursor, PROFILED_DIALOGS_PER_SCAN_BATCH)
        for _, key, did, dialog_hash, _ in rows:
            if key and not key.startswith(GATEWAY_QUOTA_KEY_PREFIX) and self._is_active_node_for_call(did, dialog_hash):
                self._counts_of_scan_in_progress[key] += 1
        if self._scan_cursor:
            return None
        counts, self._counts_of_scan_in_progress = self._counts_of_scan_in_progress, Counter()
        return dict(counts)

    def _is_active_node_for_call(self, did: bytes, dialog_hash: int) -> bool:
        for key, payload, _ in self._dialog_table.records_in_hash_bucket(dialog_hash):
            if is_record_well_formed(payload) and read_dialog_id(payload) == did:
                if self._is_after_outage and self._outage.is_unverified(DialogView(key, payload)):
                    return False
                tag = DialogView(key, payload).sharing_tag
                return self._cluster_state.is_this_node_responsible_for_record(tag, read_owner_node(payload))
        return False


def _drop_counts_of_replaced_nodes(cluster: Cluster, site: Iterable[int], now: int) -> None:
    """Stop counting a failed node's calls if another node of its site is up, because that one reports them too.

    A node that returns sends its counts before it counts as up here, so its heartbeats suffice.
    """
    is_up = {node: bool(link.next_hop_node_id) for node in site if (link := cluster.link_by_peer.get(node))}
    for node in is_up if any(is_up.values()) else ():
        if not is_up[node] and not cluster.membership.is_peer_alive(node, now):
            cluster.profile_and_rate_limit_counts.drop_node_counts(node)


def _apply_count_changes(counts: dict[bytes, int], updates: dict[bytes, int]) -> None:
    for key, count in updates.items():
        if count:
            counts[key] = count
        else:
            counts.pop(key, None)
