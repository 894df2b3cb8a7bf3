"""Exchange of dialog profile counts and rate-limit pipe counts with the cluster.

This node's absolute counts go to its clusters. The peers' counts go into the shared tables that
workers check when they enforce a limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.counts import PIPE, PROFILE
from proxy.dialog.layout import AT_OWNER, SHARING_TAG
from proxy.dialog.profiles import BUILTIN_PROFILES, QUOTA_KEY_PREFIX
from proxy.dialog.record import is_record_well_formed, read_dialog_id, read_dialog_string
from proxy.errors import ShmError
from proxy.limits.counters import CLUSTER_COUNTS_REFUSED
from proxy.shm import pipe_view
from proxy.shm.cluster_page import SharedClusterState
from proxy.shm.dialog_table import DialogTable
from proxy.shm.group_counts import ProfileCountTracker
from proxy.shm.profile_table import ProfileTable
from proxy.shm.words import get_u16
from workers.runtime.child import ChildProcessContext
from workers.settings.cluster_rules import clusters_sharing_profile_counts
from workers.settings.contents import DIALOGS, LIMITS

UPDATE_BATCH_SIZE: Final = 500  # peer counts applied per iteration, about 2 ms of work
MEMBER_BATCH_SIZE: Final = 2_000
# fraction of the groups available to peers; the rest is for local calls
PEER_GROUP_FRACTION: Final = 0.7
TABLE_EPOCH: Final = 1  # constant epoch for the tables; the cluster handles peer restarts


class ClusterCountExchange:
    """Shares dialog profile counts and rate-limit counts with the other nodes.

    Local counts are read from the shared tables and passed to each cluster. The counts of peers are
    written to the shared tables, where workers use them to enforce cluster-wide limits.
    """

    def __init__(self, child: ChildProcessContext, clusters: Mapping[int, Cluster]) -> None:
        tables, config = child.tables, child.config
        contents = {each.id: config.replicated_contents(each) for each in config.cluster.clusters}
        self._clusters = clusters
        self._pipes = tables.pipes
        self._counters = tables.slots.counters(child.slot)
        self._pipe_clusters = [number for number, each in contents.items() if LIMITS in each]
        self._dialog_clusters = [number for number, each in contents.items() if DIALOGS in each]
        self._profile_clusters = clusters_sharing_profile_counts(config)
        self._busy: set[bytes] = set()  # pipes that had a nonzero count
        self._published_to: dict[int, tuple[Cluster, bool]] = {}
        self._members: LocalProfileCounts | None = None
        if self._profile_clusters and tables.profiles is not None and tables.dialogs is not None:
            acting = None
            if self._dialog_clusters and tables.cluster is not None:
                acting = ActiveCallCounter(
                    tables.cluster, tables.dialogs, bool(config.dialog.sharing_tag)
                )
            self._members = LocalProfileCounts(tables.profiles, acting)
        declared = config.dialog.profiles + config.dialog.profiles_no_value
        self._names = {*BUILTIN_PROFILES, *(name.encode() for name in declared)}

    def publish_local_counts(self, now: int) -> None:
        """Pass the local pipe and profile counts to the clusters; called five times a second."""
        if self._pipe_clusters:
            self._publish_pipes(now)
        if self._members is not None:
            self._publish_profiles(self._members)

    def apply_peer_counts(self, now: int, wall: int) -> bool:
        """Store the peers' dialog profile and rate-limit counts where the workers can read them.

        Return True if more received counts are waiting to be stored.
        """
        more = False
        for cluster in self._clusters.values():
            news = cluster.counts.drain_peer_updates(UPDATE_BATCH_SIZE, now)
            more |= len(news) == UPDATE_BATCH_SIZE
            if news:
                self._apply_updates(cluster, news, now, wall)
        return more

    def _apply_updates(
        self, cluster: Cluster, news: list[tuple[int, int, bytes, int]], now: int, wall: int
    ) -> None:
        alike = self._dialog_peers()
        until = (wall + cluster.counts.expire_ms) // 1000
        for node, kind, name, count in news:
            if kind == PIPE:
                pipe_view.store_peer_count(self._pipes, name, node, TABLE_EPOCH, count, now)
            elif kind == PROFILE and self._members is not None and node not in alike:
                self._store_profile_count(self._members, name, node, count, until, wall // 1000)

    def _publish_pipes(self, now: int) -> None:
        counts = dict(pipe_view.local_pipe_counts(self._pipes, now))
        for number in self._pipe_clusters:
            cluster = self._clusters.get(number)
            if cluster is None:
                continue
            for name, count in counts.items():
                cluster.counts.set_local_count(PIPE, name, count)
                if name not in self._busy:
                    self._catch_up(cluster, name, now)
            for name in self._busy - counts.keys():
                cluster.counts.set_local_count(PIPE, name, 0)
        self._busy = set(counts)

    def _catch_up(self, cluster: Cluster, name: bytes, now: int) -> None:
        """Store the request counts already received from peers in the local rate limit pipe `name`.

        The pipe may have been created on this node after those counts arrived.
        """
        for node in cluster.links:
            if told := cluster.counts.peer_count(node, PIPE, name, now):
                pipe_view.store_peer_count(self._pipes, name, node, TABLE_EPOCH, told, now)

    def _publish_profiles(self, members: LocalProfileCounts) -> None:
        changed = members.poll_changed_counts()
        for number in self._profile_clusters:
            cluster = self._clusters.get(number)
            if cluster is None:
                continue
            listener = (cluster, PROFILE in cluster.counts.disabled)
            knows = self._published_to.get(number) == listener
            self._published_to[number] = listener
            for key, count in (changed if knows else members.published_counts).items():
                cluster.counts.set_local_count(PROFILE, key, count)

    def _dialog_peers(self) -> set[int]:
        """Return the IDs of the peers that replicate their dialogs to this node.

        Their calls are already in the local dialog profile counts, so their reported counts must
        not be added again.
        """
        found: set[int] = set()
        for number in self._dialog_clusters:
            if number in self._clusters:
                found.update(self._clusters[number].links)
        return found

    def _store_profile_count(
        self, members: LocalProfileCounts, key: bytes, node: int, count: int, until: int, now_s: int
    ) -> None:
        """Store a peer's count for one profile value, if the profile is declared here."""
        if key.partition(b"\0")[0] not in self._names:
            return
        try:
            taken = members.can_store_peer_count(key) and members.table.store_peer_count(
                key, node, TABLE_EPOCH, count, until, now_s
            )
        except ShmError:  # the peer sends the count again
            taken = False
        if not taken and count:
            self._counters.add(CLUSTER_COUNTS_REFUSED, 1)


class LocalProfileCounts:
    """The number of calls that this node is responsible for, per dialog profile value."""

    def __init__(self, table: ProfileTable, acting: ActiveCallCounter | None) -> None:
        self.table = table
        self.published_counts: dict[bytes, int] = {}
        self._acting = acting  # None if all calls in the table are local
        self._groups = ProfileCountTracker(table)
        self._here: dict[bytes, int] = {}
        self._made = 0  # groups created for peers since the last count
        self._knows_all = acting is None  # the published counts covered all calls at the last poll

    def can_store_peer_count(self, key: bytes) -> bool:
        """Return True if the profile table has room for a peer's count of this profile value.

        Part of the table is reserved for local calls.
        """
        if self.table.has_group(key):
            return True
        if self._groups.groups_in_use + self._made >= PEER_GROUP_FRACTION * self.table.groups:
            return False
        self._made += 1
        return True

    def poll_changed_counts(self) -> dict[bytes, int]:
        """Return the dialog profile counts that have changed since the previous poll."""
        changed = self._groups.changed_counts()
        news = {
            key: count for key, count in changed.items() if not key.startswith(QUOTA_KEY_PREFIX)
        }
        self._made = 0
        _apply_count_changes(self._here, news)
        for_all = True if self._acting is None else self._acting.is_active_for_all_calls()
        if for_all and self._knows_all:
            _apply_count_changes(self.published_counts, news)
            return news
        self._knows_all = bool(for_all)
        if for_all is None and self._acting is not None:
            counted = self._acting.count_next_batch(self.table)
            return {} if counted is None else self._replace_counts(counted)
        return self._replace_counts(dict(self._here) if for_all else {})

    def _replace_counts(self, counts: dict[bytes, int]) -> dict[bytes, int]:
        news = {
            key: count for key, count in counts.items() if self.published_counts.get(key) != count
        }
        news.update(dict.fromkeys(self.published_counts.keys() - counts.keys(), 0))
        self.published_counts = counts
        return news


class ActiveCallCounter:
    """Counter of the replicated calls for which this node is active, per dialog profile value.

    The sharing tag of a call decides which node is active for it. Only that node reports the call
    to peers, so that it is counted once.
    """

    def __init__(self, page: SharedClusterState, dialogs: DialogTable, all_have_tags: bool) -> None:
        self._page = page
        self._dialogs = dialogs
        self._all_have_tags = all_have_tags
        self._cursor = 0
        self._counted: Counter[bytes] = Counter()

    def is_active_for_all_calls(self) -> bool | None:
        """Return whether this node is the active node, by sharing tag, for every replicated call.

        True means that it is active for all calls, and False that it is active for none. None means
        that each call must be checked individually.
        """
        if not self._all_have_tags:
            return None
        acts = {self._page.is_active_for_tag(tag.encode()) for tag in self._page.tags}
        return acts.pop() if len(acts) == 1 else None

    def count_next_batch(self, table: ProfileTable) -> dict[bytes, int] | None:
        """Continue counting, per dialog profile value, the calls for which this node is active.

        Each step scans one batch of the profile table. Return the counts by profile key when the
        scan is complete, and None before that.
        """
        rows, self._cursor = table.scan_members(self._cursor, MEMBER_BATCH_SIZE)
        for _, key, did, dialog_hash, _ in rows:
            if key and not key.startswith(QUOTA_KEY_PREFIX) and self._is_ours(did, dialog_hash):
                self._counted[key] += 1
        if self._cursor:
            return None
        counted, self._counted = self._counted, Counter()
        return dict(counted)

    def _is_ours(self, did: bytes, dialog_hash: int) -> bool:
        for _, payload, _ in self._dialogs.bucket_records(dialog_hash):
            if is_record_well_formed(payload) and read_dialog_id(payload) == did:
                tag = read_dialog_string(payload, SHARING_TAG)
                return self._page.is_responsible_for(tag, get_u16(payload, AT_OWNER))
        return False


def _apply_count_changes(counts: dict[bytes, int], news: dict[bytes, int]) -> None:
    for key, count in news.items():
        if count:
            counts[key] = count
        else:
            counts.pop(key, None)
