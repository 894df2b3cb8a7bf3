"""Tests for profile and pipe counts shared between nodes that join, leave and crash."""

from __future__ import annotations

from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import cast

import pytest

from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT, ClusterCallAndRateCounts
from proxy.cluster.membership import Membership
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE, gateway_quota_key
from proxy.dialog.states import DialogState
from proxy.limits import counters as counter_ids
from proxy.limits.algorithms import ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP
from proxy.shm import layout
from proxy.shm.dialog_table import DialogTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import REQUEST_ADMITTED, RateLimitTable
from proxy.shm.shared_cluster_state import SharedClusterState
from tests.support.cluster.manual_cluster import WALL, ManualCluster
from workers.clusterer.counts import CallAndRateCountReplicator, _drop_counts_of_replaced_nodes
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config

ITERATION_MS = 200
KEY = b"trunk\0carrier"


class Site:
    """Node with its tables, which outlive its clusterer."""

    def __init__(self, number: int, sites: Sites, contents: list[str], pair: list[int]) -> None:
        self.number, self.sites = number, sites
        self.pipes = RateLimitTable.create(None, 2_000, RateLimitIntervals(), seed=number)
        self.profiles = DialogProfileTable.create(None, 1_000, 4_000, hash_seed=number)
        with TemporaryDirectory() as directory:
            self.dialogs = DialogTable.create(f"{directory}/dialogs", 1_000, seed=number)
        self.page = SharedClusterState.create(None, number, ("vip", "other"))
        self.slots = ProcessTable.create(None, 4, counter_ids.COUNTER_COUNT)
        cluster: dict[str, object] = {
            "bind": f"tcp://127.0.0.{number}:6400",
            "tags": {"vip": "backup", "other": "backup"},
        }
        membership = {"id": 1, "contents": contents}
        if pair:
            cluster |= {"id": 9, "contents": ["dialogs"], "further": [membership]}
        else:
            cluster |= membership
        self.pair = pair
        declared = {"profiles": ["trunk"], "profiles_no_value": ["all"]}
        dialog = {"enabled": True, **declared, "sharing_tag": sites.sharing_tag}
        self.config = Config.model_validate({"node": {"id": number}, "cluster": cluster, "dialog": dialog})
        self.start()

    def start(self) -> None:
        """Start the node's clusterer."""
        tables = SimpleNamespace(
            rate_limits=self.pipes,
            dialog_profiles=self.profiles,
            dialogs=self.dialogs,
            cluster_state=self.page,
            process_table=self.slots,
        )
        context = SimpleNamespace(tables=tables, config=self.config, process_table_row=1)
        clusters = {1: self.sites.trio.clusters[self.number]}
        if self.pair:  # only the membership of this cluster matters
            clusters[9] = cast(
                "object",
                SimpleNamespace(  # type: ignore[assignment]
                    link_by_peer=dict.fromkeys(self.pair), profile_and_rate_limit_counts=self.sites.silent
                ),
            )
        self.counts = CallAndRateCountReplicator(cast(ChildProcessContext, context), clusters)

    def call(self, number: int, tag: bytes = b"vip", key: bytes = KEY) -> bytes:
        """Add a call to the dialog table and to a profile, and return its dialog ID."""
        record = DialogRecord(
            key=b"call%d\0a" % number,
            node=1,
            dialog_id_epoch=1,
            dialog_id_serial_number=number,
            state=DialogState.CONFIRMED,
            owner_node=1,
            sharing_tag=tag,
            callees=[LegRecord(state=DialogState.CONFIRMED)],
        )
        payload = encode_dialog_record(record)
        self.dialogs.commit(record.key, 0, payload, 2**31, 0)
        did = payload[16:32]
        now_s = (WALL + self.sites.trio.now) // 1000
        assert self.profiles.add_dialog_within_limit(key, did, self.dialogs.hash_key(record.key), 0, now_s)
        return did

    def hang_up(self, did: bytes, key: bytes = KEY) -> None:
        assert self.profiles.remove_dialog_from_profile(key, did, (WALL + self.sites.trio.now) // 1000)

    def size(self, key: bytes = KEY) -> int:
        return self.profiles.member_count(key, (WALL + self.sites.trio.now) // 1000)

    def passing(self, algorithm: int, limit: int, offered: int, name: bytes = b"p") -> int:
        now = self.sites.trio.now
        return sum(self.pipes.check_request(name, limit, algorithm, now) == REQUEST_ADMITTED for _ in range(offered))


class Sites:
    """Nodes of one cluster; each of `pairs` also replicates dialogs in a second cluster."""

    def __init__(
        self,
        nodes: int = 2,
        contents: tuple[str, ...] = ("profiles", "limits"),
        pairs: tuple[tuple[int, int], ...] = (),
        sharing_tag: str = "vip",
    ) -> None:
        self.trio = ManualCluster(nodes)
        self.sharing_tag = sharing_tag
        self.silent = SimpleNamespace(drain_peer_count_updates=lambda limit, now: [], peer_count_ttl_ms=10_000)
        pair_of = {each: [one for one in pair if one != each] for pair in pairs for each in pair}
        self.nodes = [Site(number, self, list(contents), pair_of.get(number, [])) for number in self.trio.numbers]
        self.dead: set[int] = set()
        self.run(3_000)

    def run(self, ms: int) -> None:
        for _ in range(ms // ITERATION_MS):
            for site in self.nodes:
                if site.number not in self.dead:
                    site.counts.publish_local_counts(self.trio.now)
            self.trio.run(ITERATION_MS)
            self.deliver()

    def deliver(self) -> None:
        for site in self.nodes:
            while site.number not in self.dead and site.counts.apply_counts_from_peers(
                self.trio.now, WALL + self.trio.now
            ):
                pass

    def kill(self, number: int) -> None:
        """Kill the node's clusterer, which makes the node unreachable for its peers."""
        self.dead.add(number)
        del self.trio.clusters[number]

    def restart(self, number: int) -> None:
        self.dead.discard(number)
        self.trio.boot(number)
        self.nodes[number - 1].start()

    def sizes(self, key: bytes = KEY) -> list[int]:
        return [site.size(key) for site in self.nodes]


# -- profiles -------------------------------------------------------------------------------------


def test_the_size_of_a_profile_is_the_sum_over_the_nodes():
    sites = Sites(3)
    one, two, three = sites.nodes
    calls = [one.call(number) for number in range(5)]
    two.call(11)
    sites.run(1_000)
    assert sites.sizes() == [6, 6, 6]
    one.hang_up(calls[0])
    one.hang_up(calls[1])
    three.call(21)
    three.call(22, key=gateway_quota_key(b"north"))  # gateway channels are not shared as counts
    one.call(31, key=b"all\0"), one.call(32, key=GATEWAY_CALLS_PROFILE + b"\0north")
    one.call(33, key=b"trunk\0any\0value")
    sites.run(1_000)
    assert sites.sizes() == [5, 5, 5]
    assert sites.sizes(b"trunk\0any\0value") == [1, 1, 1]
    assert sites.sizes(b"all\0") == sites.sizes(GATEWAY_CALLS_PROFILE + b"\0north") == [1, 1, 1]
    assert sites.trio.clusters[3].profile_and_rate_limit_counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, KEY): 1}


def test_profile_limit_is_cluster_wide_except_for_updates_in_flight():
    sites = Sites()
    one, two = sites.nodes
    now_s = WALL // 1000
    limit = 10
    admitted = 0
    for step in range(40):  # one call at each site every 50 ms
        for site in (one, two):
            did = bytes((site.number, step)) + bytes(14)
            admitted += site.profiles.add_dialog_within_limit(KEY, did, 1, limit, now_s)
        sites.trio.run(50)
        sites.deliver()
        if step % 4 == 3:
            for site in (one, two):
                site.counts.publish_local_counts(sites.trio.now)
    # in the 200 ms between two updates, each node admits four calls unknown to the other
    assert limit < admitted <= limit + 4
    assert not one.profiles.add_dialog_within_limit(KEY, bytes(16), 1, limit, now_s)


def test_counts_of_crashed_peer_expire():
    sites = Sites()
    one, two = sites.nodes
    one.call(1)
    two.call(11)
    two.call(12)
    sites.run(60_000)
    assert sites.sizes() == [3, 3], "unchanged counts do not expire"
    sites.kill(2)
    sites.run(4_000)
    assert one.size() == 3, "its calls may continue, because perhaps only the link is down"
    sites.run(8_000)
    assert one.size() == 1


def test_peer_counts_expire_without_local_clusterer():
    sites = Sites()
    one, two = sites.nodes
    two.call(1)
    sites.run(1_000)
    sites.kill(1)
    sites.run(3_000)
    assert one.size() == 1
    sites.run(8_000)
    assert one.size() == 0


def test_counts_do_not_drift_across_peer_restarts():
    sites = Sites()
    one, two = sites.nodes
    calls = [two.call(number) for number in range(8)]
    for _ in range(3):
        sites.run(1_000)
        assert one.size() == 8
        sites.kill(2)
        two.hang_up(calls.pop())
        calls.append(two.call(100 + len(calls)))
        sites.run(600)
        sites.restart(2)
        sites.run(4_000)
        assert sites.sizes() == [8, 8]
    for did in calls:
        two.hang_up(did)
    sites.run(1_000)
    assert sites.sizes() == [0, 0]
    assert not one.profiles.has_profile_entry(KEY)


def test_restarted_clusterer_receives_peer_counts_again():
    sites = Sites()
    one, two = sites.nodes
    two.call(1)
    sites.run(1_000)
    sites.kill(1)
    two.call(2)
    sites.run(400)
    sites.restart(1)
    sites.run(2_000)  # sooner than the periodic full update
    assert one.size() == 2


@pytest.mark.parametrize(("heartbeat_age_ms", "count"), [(0, 5), (2_000, 0)], ids=["returning", "failed"])
def test_counts_of_a_node_that_is_not_up_are_dropped_unless_it_is_returning(heartbeat_age_ms, count):
    membership, counts = Membership(1, (3, 4), 1_500, False), ClusterCallAndRateCounts(10_000)
    membership.peers[3].last_seen_at = 10_000 - heartbeat_age_ms
    counts.on_counts_from_peer(3, 1, 1, [(COUNT_KIND_DIALOG_PROFILE, KEY, 5)], 10_000)
    links = {3: SimpleNamespace(next_hop_node_id=0), 4: SimpleNamespace(next_hop_node_id=4)}
    cluster = SimpleNamespace(link_by_peer=links, membership=membership, profile_and_rate_limit_counts=counts)
    _drop_counts_of_replaced_nodes(cluster, (3, 4), 10_000)
    assert counts.get_count_of_peer(3, COUNT_KIND_DIALOG_PROFILE, KEY, 10_000) == count


def test_profile_value_keeps_count_when_its_slot_changes():
    sites = Sites()
    one, _two = sites.nodes
    did = one.call(1)
    sites.run(1_000)
    one.hang_up(did)
    one.call(2, key=b"trunk\0another")
    one.call(3)
    sites.run(1_000)
    assert sites.sizes() == [1, 1]
    assert sites.sizes(b"trunk\0another") == [1, 1]


def test_counts_of_undeclared_profile_are_ignored():
    sites = Sites()
    one, two = sites.nodes
    one.call(1, key=b"undeclared\0x")
    sites.run(1_000)
    assert not two.profiles.has_profile_entry(b"undeclared\0x")


def test_peer_counts_leave_capacity_for_local_values():
    sites = Sites()
    _one, two = sites.nodes
    cluster = sites.trio.clusters[1]
    for number in range(3_000):
        cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"trunk\0%d" % number, 1)
    sites.run(4_000)
    values = two.profiles.dialog_counts_by_key_prefix(b"trunk", WALL // 1000)
    assert 0.65 * two.profiles.profile_entry_capacity < len(values) <= 1 + 0.7 * two.profiles.profile_entry_capacity
    assert two.slots.counter_total(counter_ids.LIMIT_COUNTS_FROM_PEERS_DROPPED) >= 3_000 - len(values)
    cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, values[0][0], 7)
    sites.run(500)
    assert (values[0][0], 0, 7) in two.profiles.dialog_counts_by_key_prefix(b"trunk", WALL // 1000), (
        "an existing value is still updated"
    )
    two.call(1)
    assert two.size() == 1
    for key, *_ in values:
        cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, key, 0)
    sites.run(400)
    cluster.profile_and_rate_limit_counts.set_local_count(COUNT_KIND_DIALOG_PROFILE, b"trunk\0new", 1)
    sites.run(400)
    assert two.size(b"trunk\0new") == 1, "capacity is free again"


def test_count_lost_to_lock_timeout_is_counted_and_applied_later():
    sites = Sites()
    one, two = sites.nodes
    did = one.call(1)
    stripe_at = layout.HEADER_BYTES + (two.profiles.hash_profile_key(KEY) & 255) * layout.CACHE_LINE_BYTES
    two.profiles.arena.lock(stripe_at)
    sites.run(600)
    two.profiles.arena.unlock(stripe_at)
    assert (two.size(), two.slots.counter_total(counter_ids.LIMIT_COUNTS_FROM_PEERS_DROPPED)) == (0, 1)
    sites.run(5_000)
    assert two.size() == 1
    two.profiles.arena.lock(stripe_at)
    one.hang_up(did), sites.run(400)
    two.profiles.arena.unlock(stripe_at)
    assert two.slots.counter_total(counter_ids.LIMIT_COUNTS_FROM_PEERS_DROPPED) == 1, (
        "the lost count of 0 is counted as refused"
    )


def test_large_update_is_applied_in_batches(monkeypatch):
    sites = Sites(3, pairs=((1, 3),))
    monkeypatch.setattr("workers.clusterer.counts.COUNTS_FROM_PEERS_PER_BATCH", 2)
    counts = [(COUNT_KIND_DIALOG_PROFILE, b"trunk\0%d" % number, 1) for number in range(3)]
    sites.trio.clusters[1].profile_and_rate_limit_counts.on_counts_from_peer(2, 1, 99, counts, sites.trio.now)
    one = sites.nodes[0]
    for more, sizes in ((True, [1, 1, 0]), (False, [1, 1, 1])):
        assert one.counts.apply_counts_from_peers(sites.trio.now, sites.trio.wall(1)) == more
        assert [one.size(key) for _, key, _ in counts] == sizes


# -- a pair of nodes at each site -----------------------------------------------------------------


@pytest.fixture
def pair_and_site() -> Sites:
    """Return three nodes: 1 and 2 replicate their dialogs, 3 is at another site."""
    return Sites(3, ("profiles",), pairs=((1, 2),))


def test_node_with_active_tags_reports_calls_of_its_pair(pair_and_site):
    sites = pair_and_site
    one, two, three = sites.nodes
    for number in range(4):
        one.call(number)
        two.call(number)  # replicated
    three.call(10)
    ended = one.call(20, key=b"all\0")
    sites.run(200)
    one.hang_up(ended, b"all\0")
    for active in (one, two, one):
        for site in (one, two):
            site.page.set_sharing_tag_state(b"vip", 1, is_active=site is active)
            site.page.set_sharing_tag_state(b"other", 1, is_active=site is active)
        sites.run(1_000)
        assert sites.sizes() == [5, 5, 5]
        assert sites.trio.clusters[active.number].profile_and_rate_limit_counts.local_counts == {
            (COUNT_KIND_DIALOG_PROFILE, KEY): 4
        }
    last = one.call(21, key=b"all\0")
    one.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 1)  # the cluster has no "limits"
    sites.run(200)
    one.hang_up(last, b"all\0")  # just as the tags move
    for tag in (b"vip", b"other"):
        one.page.set_sharing_tag_state(tag, 2, is_active=False)
    sites.run(200)
    assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {}


def test_each_node_reports_calls_of_its_active_tag(pair_and_site, monkeypatch):
    # a full pass takes three iterations
    monkeypatch.setattr("workers.clusterer.counts.PROFILED_DIALOGS_PER_SCAN_BATCH", 40)
    sites = pair_and_site
    one, two, _three = sites.nodes
    for number in range(6):
        for site in (one, two):
            site.call(number, b"vip" if number < 4 else b"other")
            site.call(100 + number, b"vip", key=gateway_quota_key(b"north"))
    one.page.set_sharing_tag_state(b"vip", 1, is_active=True)
    two.page.set_sharing_tag_state(b"other", 1, is_active=True)
    sites.run(2_000)
    assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, KEY): 4}
    assert sites.trio.clusters[2].profile_and_rate_limit_counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, KEY): 2}
    assert sites.sizes() == [6, 6, 6]
    two.page.set_sharing_tag_state(b"other", 2, is_active=False)
    one.page.set_sharing_tag_state(b"other", 2, is_active=True)
    sites.run(2_000)
    assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, KEY): 6}
    assert sites.sizes() == [6, 6, 6]
    for active, calls in ((False, 4), (True, 6)):  # and all that once more
        one.page.set_sharing_tag_state(b"other", 3, is_active=active)
        sites.run(1_000)
        assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {
            (COUNT_KIND_DIALOG_PROFILE, KEY): calls
        }


def test_calls_in_same_hash_bucket_are_distinguished(pair_and_site):
    sites = pair_and_site
    one = sites.nodes[0]
    hashes = [one.dialogs.hash_key(b"call%d\0a" % number) for number in range(9_000)]
    colliding = [n for n, hash32 in enumerate(hashes) if hash32 & one.dialogs.bucket_mask == 5]
    for number, tag in zip(colliding, (b"vip", b"other", b"vip"), strict=False):
        one.call(number, tag)
    assert one.profiles.add_dialog_within_limit(KEY, b"a call that went", 5, 0, 1)
    one.page.set_sharing_tag_state(b"vip", 1, is_active=True)
    sites.run(2_000)
    assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, KEY): 2}


def test_without_tags_each_node_reports_calls_it_owns():
    sites = Sites(3, ("profiles",), pairs=((1, 2),), sharing_tag="")
    one, two, three = sites.nodes
    for number in range(3):
        one.call(number, b"")  # node 1 owns all that call() makes
        two.call(number, b"")
    sites.run(2_000)
    assert three.size() == 3
    assert sites.trio.clusters[2].profile_and_rate_limit_counts.local_counts == {}


# -- pipes ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP])
def test_rate_limit_is_cluster_wide(algorithm):
    sites = Sites()
    one, two = sites.nodes
    for site in (one, two):
        site.pipes.find_or_create_limiter(b"p", 100, algorithm, sites.trio.now)
    limit = 100 if algorithm == ALGORITHM_SLOT_BASED_TAILDROP else 10  # the window is ten seconds
    passed = one.passing(algorithm, limit, 60)
    sites.run(600)
    passed += two.passing(algorithm, limit, 200)
    assert 95 <= passed <= 105
    sites.run(600)
    assert one.passing(algorithm, limit, 100) <= 5


def test_concurrent_nodes_exceed_rate_only_by_updates_in_flight():
    sites = Sites()
    window_ms, limit, step_ms = 10_000, 500, 20
    times: list[int] = []
    for step in range(40_000 // step_ms):
        for site in sites.nodes:
            # each is offered four times its share
            times += [sites.trio.now] * site.passing(ALGORITHM_SLOT_BASED_TAILDROP, limit, 2)
        sites.trio.run(step_ms)
        sites.deliver()
        if step % (ITERATION_MS // step_ms) == 0:
            for site in sites.nodes:
                site.counts.publish_local_counts(sites.trio.now)
    worst = 0
    for start in range(0, 30_000, 500):
        first = times[0] + start
        worst = max(worst, sum(first <= at < first + window_ms - 200 for at in times))
    unknown = 2 * ((ITERATION_MS + step_ms) // step_ms) * 2  # admitted before the peer's update arrives
    assert limit <= worst <= limit + unknown


@pytest.mark.parametrize("is_new", [True, False])
def test_pipe_learns_peer_counts_within_one_update_interval(is_new):
    sites = Sites(3)
    one, two, three = sites.nodes
    if not is_new:
        two.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 1), sites.run(200)
    assert (one.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 5), three.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 3)) == (
        5,
        3,
    )
    sites.run(3_000)
    if is_new:
        assert (two.pipes.limiter_count, two.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 1)) == (0, 1)
        sites.run(200)
    assert two.passing(ALGORITHM_SLOT_BASED_TAILDROP, 10, 10) == 1


def test_a_restarted_peers_pipes_do_not_count_twice():
    sites = Sites()
    one, two = sites.nodes
    one.passing(ALGORITHM_SLOT_BASED_TAILDROP, 100, 40)
    two.passing(ALGORITHM_SLOT_BASED_TAILDROP, 100, 20)
    sites.run(1_000)
    sites.kill(2)
    sites.run(400)
    sites.restart(2)
    sites.run(4_000)
    assert one.passing(ALGORITHM_SLOT_BASED_TAILDROP, 100, 100) == 40


def test_idle_pipes_are_reported_as_zero():
    sites = Sites()
    one, two = sites.nodes
    for name in (b"p", b"q"):
        one.passing(ALGORITHM_RED, 10, 5, name)
        two.passing(ALGORITHM_RED, 10, 1, name)
    sites.run(1_000)
    assert (
        sites.trio.clusters[2].profile_and_rate_limit_counts.get_count_of_peer(
            1, COUNT_KIND_RATE_LIMIT, b"p", sites.trio.now
        )
        == 5
    )
    sites.run(40_000)
    assert (
        sites.trio.clusters[2].profile_and_rate_limit_counts.get_count_of_peer(
            1, COUNT_KIND_RATE_LIMIT, b"p", sites.trio.now
        )
        == 0
    )
    assert sites.trio.clusters[1].profile_and_rate_limit_counts.local_counts == {}


def test_counts_are_resent_when_reenabled():
    sites = Sites()
    one, two = sites.nodes
    one.call(1)
    sites.run(1_000)
    counts = sites.trio.clusters[1].profile_and_rate_limit_counts
    counts.set_replication_enabled(COUNT_KIND_DIALOG_PROFILE, False)
    sites.run(1_000)
    assert two.size() == 0
    counts.set_replication_enabled(COUNT_KIND_DIALOG_PROFILE, True)
    sites.run(1_000)
    assert two.size() == 1
