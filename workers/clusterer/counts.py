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
from proxy.dialog.profiles import PLACES, UNDECLARED
from proxy.dialog.record import did_of, is_sound, string
from proxy.errors import ShmError
from proxy.limits.counters import CLUSTER_COUNTS_REFUSED
from proxy.shm import pipe_view
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.dialog_table import DialogTable
from proxy.shm.group_counts import GroupCounts
from proxy.shm.profile_table import ProfileTable
from proxy.shm.words import get_u16
from workers.runtime.child import Child
from workers.settings.cluster_rules import hearing_profiles
from workers.settings.contents import DIALOGS, LIMITS

NEWS_AT_A_TIME: Final = 500  # peer counts applied per iteration, about 2 ms of work
MEMBERS_AT_A_TIME: Final = 2_000
# fraction of the groups available to peers; the rest is for local calls
GROUPS_FOR_OTHERS: Final = 0.7
ONE: Final = 1  # constant epoch for the tables; the cluster handles peer restarts


class ClusterCounts:
    """Copies counts between the shared tables and this node's `clusters`, keyed by cluster ID."""

    def __init__(self, child: Child, clusters: Mapping[int, Cluster]) -> None:
        tables, config = child.tables, child.config
        contents = {each.id: config.contents_of(each) for each in config.cluster.clusters}
        self._clusters = clusters
        self._pipes = tables.pipes
        self._counters = tables.slots.counters(child.slot)
        self._of_pipes = [number for number, each in contents.items() if LIMITS in each]
        self._of_dialogs = [number for number, each in contents.items() if DIALOGS in each]
        self._of_profiles = hearing_profiles(config)
        self._busy: set[bytes] = set()  # pipes that had a nonzero count
        self._told_to: dict[int, tuple[Cluster, bool]] = {}
        self._members: Members | None = None
        if self._of_profiles and tables.profiles is not None and tables.dialogs is not None:
            acting = None
            if self._of_dialogs and tables.cluster is not None:
                acting = Acting(tables.cluster, tables.dialogs, bool(config.dialog.sharing_tag))
            self._members = Members(tables.profiles, acting)
        declared = config.dialog.profiles + config.dialog.profiles_no_value
        self._names = {*UNDECLARED, *(name.encode() for name in declared)}

    def tell(self, now: int) -> None:
        """Pass the local pipe and profile counts to the clusters; called five times a second."""
        if self._of_pipes:
            self._tell_pipes(now)
        if self._members is not None:
            self._tell_profiles(self._members)

    def hear(self, now: int, wall: int) -> bool:
        """Write received peer counts into the shared tables; return True if more are pending."""
        more = False
        for cluster in self._clusters.values():
            news = cluster.counts.take_news(NEWS_AT_A_TIME, now)
            more |= len(news) == NEWS_AT_A_TIME
            if news:
                self._take(cluster, news, now, wall)
        return more

    def _take(
        self, cluster: Cluster, news: list[tuple[int, int, bytes, int]], now: int, wall: int
    ) -> None:
        alike = self._nodes_with_our_calls()
        until = (wall + cluster.counts.expire_ms) // 1000
        for node, kind, name, count in news:
            if kind == PIPE:
                pipe_view.accept(self._pipes, name, node, ONE, count, now)
            elif kind == PROFILE and self._members is not None and node not in alike:
                self._accept(self._members, name, node, count, until, wall // 1000)

    def _tell_pipes(self, now: int) -> None:
        counts = dict(pipe_view.own_counts(self._pipes, now))
        for number in self._of_pipes:
            cluster = self._clusters.get(number)
            if cluster is None:
                continue
            for name, count in counts.items():
                cluster.counts.put(PIPE, name, count)
                if name not in self._busy:
                    self._catch_up(cluster, name, now)
            for name in self._busy - counts.keys():
                cluster.counts.put(PIPE, name, 0)
        self._busy = set(counts)

    def _catch_up(self, cluster: Cluster, name: bytes, now: int) -> None:
        """Apply the peers' earlier counts to a pipe that may be new on this node."""
        for node in cluster.links:
            if told := cluster.counts.of(node, PIPE, name, now):
                pipe_view.accept(self._pipes, name, node, ONE, told, now)

    def _tell_profiles(self, members: Members) -> None:
        changed = members.changed()
        for number in self._of_profiles:
            cluster = self._clusters.get(number)
            if cluster is None:
                continue
            listener = (cluster, PROFILE in cluster.counts.disabled)
            knows = self._told_to.get(number) == listener
            self._told_to[number] = listener
            for key, count in (changed if knows else members.told).items():
                cluster.counts.put(PROFILE, key, count)

    def _nodes_with_our_calls(self) -> set[int]:
        """Return the peers that replicate dialogs to this node, whose calls are already counted."""
        found: set[int] = set()
        for number in self._of_dialogs:
            if number in self._clusters:
                found.update(self._clusters[number].links)
        return found

    def _accept(
        self, members: Members, key: bytes, node: int, count: int, until: int, now_s: int
    ) -> None:
        """Store a peer's count for one profile value, if the profile is declared here."""
        if key.partition(b"\0")[0] not in self._names:
            return
        try:
            taken = members.has_room(key) and members.table.accept(
                key, node, ONE, count, until, now_s
            )
        except ShmError:  # the peer sends the count again
            taken = False
        if not taken and count:
            self._counters.add(CLUSTER_COUNTS_REFUSED, 1)


class Members:
    """Per profile value, the number of calls that this node is responsible for."""

    def __init__(self, table: ProfileTable, acting: Acting | None) -> None:
        self.table = table
        self.told: dict[bytes, int] = {}
        self._acting = acting  # None if all calls in the table are local
        self._groups = GroupCounts(table)
        self._here: dict[bytes, int] = {}
        self._made = 0  # groups created for peers since the last count
        self._knows_all = acting is None  # the published counts covered all calls at the last poll

    def has_room(self, key: bytes) -> bool:
        """Return True if a peer's count can be stored; some groups are reserved for local calls."""
        if self.table.has(key):
            return True
        if self._groups.used + self._made >= GROUPS_FOR_OTHERS * self.table.groups:
            return False
        self._made += 1
        return True

    def changed(self) -> dict[bytes, int]:
        """Return the profile counts that have changed since the last call."""
        changed = self._groups.changed()
        news = {key: count for key, count in changed.items() if not key.startswith(PLACES)}
        self._made = 0
        _update(self._here, news)
        for_all = True if self._acting is None else self._acting.for_all()
        if for_all and self._knows_all:
            _update(self.told, news)
            return news
        self._knows_all = bool(for_all)
        if for_all is None and self._acting is not None:
            counted = self._acting.count(self.table)
            return {} if counted is None else self._become(counted)
        return self._become(dict(self._here) if for_all else {})

    def _become(self, counts: dict[bytes, int]) -> dict[bytes, int]:
        news = {key: count for key, count in counts.items() if self.told.get(key) != count}
        news.update(dict.fromkeys(self.told.keys() - counts.keys(), 0))
        self.told = counts
        return news


class Acting:
    """Selects which replicated calls this node must count, by their sharing tags."""

    def __init__(self, page: ClusterPage, dialogs: DialogTable, all_have_tags: bool) -> None:
        self._page = page
        self._dialogs = dialogs
        self._all_have_tags = all_have_tags
        self._cursor = 0
        self._counted: Counter[bytes] = Counter()

    def for_all(self) -> bool | None:
        """Return True if this node is active for all calls, False for none, None if it varies."""
        if not self._all_have_tags:
            return None
        acts = {self._page.acts(tag.encode()) for tag in self._page.tags}
        return acts.pop() if len(acts) == 1 else None

    def count(self, table: ProfileTable) -> dict[bytes, int] | None:
        """Count the next batch of profile members; return the totals when done, otherwise None."""
        rows, self._cursor = table.rows(self._cursor, MEMBERS_AT_A_TIME)
        for _, key, did, dialog_hash, _ in rows:
            if key and not key.startswith(PLACES) and self._is_ours(did, dialog_hash):
                self._counted[key] += 1
        if self._cursor:
            return None
        counted, self._counted = self._counted, Counter()
        return dict(counted)

    def _is_ours(self, did: bytes, dialog_hash: int) -> bool:
        for _, payload, _ in self._dialogs.alike(dialog_hash):
            if is_sound(payload) and did_of(payload) == did:
                tag = string(payload, SHARING_TAG)
                return self._page.acts_for(tag, get_u16(payload, AT_OWNER))
        return False


def _update(counts: dict[bytes, int], news: dict[bytes, int]) -> None:
    for key, count in news.items():
        if count:
            counts[key] = count
        else:
            counts.pop(key, None)
