"""Tests for sharing tags: commands, virtual IPs and peers decide which node is active."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock, patch

import pytest

from proxy.cluster.cluster import Cluster
from proxy.cluster.settings import ClusterTimers
from proxy.shm import layout
from proxy.shm.shared_cluster_state import SharedClusterState
from tests.support.cluster.manual_cluster import WALL, ManualCluster
from tests.support.cluster.virtual_ip import VIP, FakeAddressWatcher
from workers.clusterer import tag_watch as module
from workers.clusterer.tag_watch import SharingTagManager, should_inherit_sharing_tags
from workers.clusterer.topology import ClusterTopology
from workers.runtime.logs import Log
from workers.settings.cluster import ClusterMembershipSettings
from workers.settings.sections import Config

LOCAL_NODE, OTHER = 1, 2


class Node:
    """One node's `SharingTagManager`, on a simulated cluster."""

    def __init__(self, number: int, trio: ManualCluster, log: Log, address: str = "") -> None:
        self.trio, self.number, self.log = trio, number, log
        self.page = SharedClusterState.create(None, number, ("vip",), (1, 2, 3))
        self.config = Config.model_validate(
            {
                "node": {"id": number},
                "cluster": {
                    "bind": f"tcp://127.0.0.{number}:6400",
                    "tags": {"vip": {"address": address} if address else "backup"},
                },
            }
        )
        self.start()

    def start(self, clusters: dict[int, Cluster] | None = None) -> None:
        """Start the clusterer's tag watch on the existing cluster page."""
        self.location = SimpleNamespace(total_item_count=0, usable_capacity=1_000, count=0)
        tables = SimpleNamespace(cluster_state=self.page, location=self.location)
        tables.worker_table = SimpleNamespace(is_stopping=False)
        tables.periodic_task_runs = SimpleNamespace(find_integer_offset=lambda _: 0)
        tables.process_table = SimpleNamespace(counter_total=lambda _: 0)
        context = SimpleNamespace(tables=tables, config=self.config, log=self.log)
        self.clusters = {1: self.trio.clusters[self.number]} if clusters is None else clusters
        saved_state = SimpleNamespace(is_in_maintenance=False)
        topology = SimpleNamespace(process_context=context, clusters=self.clusters, saved_state=saved_state)
        self.watch = SharingTagManager(cast(ClusterTopology, topology))

    def tick(self) -> bool:
        times = self.trio.now, WALL + self.trio.now
        has_changed = self.watch.tick(*times)
        return (self.watch.lease_keeper is not None and self.watch.update_leases(*times)) or has_changed

    def run(self, milliseconds: int, *others: Node) -> None:
        """Let time pass. A peer that is not among `others` is a standby that never has the virtual IP."""
        if not others and self.watch.lease_keeper is not None:
            others = (self.standby,)
        for _ in range(milliseconds // 50):
            for node in (self, *others):
                node.tick()
            self.trio.run(50)

    @cached_property
    def standby(self) -> Node:
        with patch.object(module, "NetlinkAddressWatcher", FakeAddressWatcher):
            return Node(OTHER, self.trio, Mock(), str(VIP))

    @property
    def is_active(self) -> bool:
        return self.page.is_sharing_tag_active_here(b"vip")


@pytest.fixture
def address_watcher(monkeypatch: pytest.MonkeyPatch) -> FakeAddressWatcher:
    fake = FakeAddressWatcher()
    monkeypatch.setattr(module, "NetlinkAddressWatcher", lambda: fake)
    return fake


@pytest.fixture
def trio() -> ManualCluster:
    manual_cluster = ManualCluster(2)
    manual_cluster.run(3_000)
    return manual_cluster


def test_tag_is_activated_and_released_with_its_address(trio, log, lines, address_watcher):
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    node.start({2: ManualCluster(tags=()).clusters[LOCAL_NODE], 1: trio.clusters[LOCAL_NODE]})
    assert node.watch.ip_address_monitor_fd == address_watcher.fd
    assert node.watch.list_address_obstacles(node.trio.now) == {"vip": "this node is looking for its peers"}
    node.run(1_000)
    assert node.watch.list_address_obstacles(node.trio.now) == {"vip": ""}
    address_watcher.local_addresses.add(VIP)
    node.tick()
    assert not node.is_active, "the peer has not voted yet"
    for each in (node.standby, node):  # the request for votes, and its response
        trio.run(10)
        each.tick()
    assert node.is_active
    assert not node.tick()
    assert node.page.lease_deadline_ms() == trio.now + 600
    address_watcher.local_addresses.clear()
    assert node.tick()
    assert (node.is_active, node.page.lease_deadline_ms()) == (False, 0)
    assert trio.clusters[LOCAL_NODE].sharing_tags.get("vip").active_node == 0
    events = ["virtual IP acquired", "lease acquired", "virtual IP lost", "lease lost"]
    assert [event for line in lines for event in events if event in line] == events
    assert [line.split()[1] for line in lines if "lease state changed" not in line] == [
        "notice",
        "notice",
        "warning",
        "warning",
    ]


def test_no_decision_during_netlink_dump(trio, log, address_watcher):
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    address_watcher.local_addresses.add(VIP)
    node.run(1_000)
    address_watcher.local_addresses.clear()
    address_watcher.is_initial_netlink_dump_complete = False
    assert not node.tick()
    assert node.is_active


@pytest.mark.parametrize("first", [0, 1])
def test_holder_keeps_the_tag_until_it_loses_the_address(first, trio, log, monkeypatch):
    kernels = [FakeAddressWatcher(), FakeAddressWatcher()]
    nodes = []
    for number, each in zip((1 + first, 2 - first), kernels, strict=True):
        monkeypatch.setattr(module, "NetlinkAddressWatcher", lambda each=each: each)
        nodes.append(Node(number, trio, log, str(VIP)))
    node, two = nodes

    def active_states() -> tuple[bool, bool]:
        node.run(400, two)
        return node.is_active, two.is_active

    kernels[0].local_addresses.add(VIP)
    assert active_states() == (True, False)
    kernels[1].local_addresses.add(VIP)  # for a moment both have it
    assert active_states() == (True, False)
    kernels[0].local_addresses.clear()
    assert active_states() == (False, True)
    kernels[1].local_addresses.clear()
    assert active_states() == (False, False)
    for each in kernels:
        each.local_addresses.add(VIP)
    assert active_states() == (not first, bool(first)), "the lower node ID wins a tie"


@pytest.mark.parametrize(
    ("says_so", "address", "takes_part"),
    [(True, "", True), (False, "", True), (True, str(VIP), True), (True, "", False)],
)
def test_a_node_that_stops_hands_its_tags_over(says_so, address, takes_part, log, lines, address_watcher):
    trio = ManualCluster(3)
    trio.run(3_000)
    nodes = {number: Node(number, trio, log, address) for number in (2, 3)}
    trio.clusters[1].activate_sharing_tag("vip", trio.now, trio.wall(1))
    trio.run(500)
    if says_so:
        trio.clusters[1].announce_shutdown()
        for hop, _, data in trio.clusters[1].drain_outbox():
            trio.deliver(1, hop, data)
    trio.clusters[2].enabled = takes_part
    assert should_inherit_sharing_tags(trio.clusters[2], 1, trio.now) == (says_so and takes_part)
    del trio.clusters[1]
    for _ in range(3):
        trio.run(1_000)
        for node in nodes.values():
            node.tick()
            assert not (address and node.is_active)
    is_left = says_so and not address  # a killed node either comes back or loses its address
    assert sum("sharing tag taken over tag=vip node=1" in line for line in lines) == is_left
    assert (nodes[2].is_active, nodes[3].is_active) == (
        is_left and takes_part,
        is_left and not takes_part,  # node 2 was disabled for maintenance
    )


def test_all_tags_of_all_clusters_are_watched(log, address_watcher):
    names = ("idle", "kept", "near", "vip")
    second = ManualCluster(tags=names)
    node = Node(LOCAL_NODE, second, log)
    node.page = SharedClusterState.create(None, LOCAL_NODE, names, (1, 2))
    node.page.set_sharing_tag_state(b"kept", WALL << 16 | LOCAL_NODE, True)  # set by the previous clusterer
    second_cluster = ClusterMembershipSettings.model_validate({"id": 2, "tags": {"near": {"address": str(VIP)}}})
    settings = node.config.cluster.model_copy(update={"further": (second_cluster,)})
    node.config = node.config.model_copy(update={"cluster": settings})
    node.start({1: ManualCluster(tags=()).clusters[LOCAL_NODE], 2: second.clusters[LOCAL_NODE]})
    with patch.object(module, "NetlinkAddressWatcher", FakeAddressWatcher):
        peer = Node(OTHER, second, Mock())
        peer.page = SharedClusterState.create(None, OTHER, names, (1, 2))
        peer.config = peer.config.model_copy(update={"cluster": settings})
        peer.start({1: ManualCluster(tags=()).clusters[OTHER], 2: second.clusters[OTHER]})
    address_watcher.local_addresses.add(VIP), node.run(1_000, peer)
    second.clusters[OTHER].activate_sharing_tag("vip", 0, WALL)
    second.run(1_000, 50), second.leave(OTHER)
    assert not node.watch.are_all_tags_stable
    node.tick()
    assert [name for name in names if node.page.is_sharing_tag_active_here(name.encode())] == ["kept", "near", "vip"]


def test_peer_that_cannot_reach_this_node_is_not_chosen_as_successor():
    trio = ManualCluster(3)
    trio.run(1_000)
    successor, now = trio.clusters[3], trio.now
    successor.membership.mark_down(1)
    assert not should_inherit_sharing_tags(successor, 1, now)
    peer = successor.membership.peers[2]
    successor.membership.on_heartbeat(2, peer.last_heartbeat._replace(live_peers=()), now, trio.wall(3))
    assert should_inherit_sharing_tags(successor, 1, now)


def test_restarted_clusterer_keeps_tag_epoch(trio, log, address_watcher):
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    address_watcher.local_addresses.add(VIP)
    node.run(1_000)
    epoch = node.page.version_of_sharing_tag(b"vip")
    trio.boot(LOCAL_NODE)
    node.start()
    assert not node.tick()
    assert node.is_active
    assert node.page.version_of_sharing_tag(b"vip") == epoch
    node.run(3_000)
    assert (node.is_active, node.page.version_of_sharing_tag(b"vip")) == (True, epoch)
    assert node.page.lease_deadline_ms() > trio.now


@pytest.mark.parametrize("knows_nodes", [True, False])
def test_restarted_clusterer_of_the_holder_never_denies_it_the_address(trio, log, address_watcher, knows_nodes):
    """keepalived would remove the address after a single such report."""
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    address_watcher.local_addresses.add(VIP)
    node.run(1_000)
    trio.boot(LOCAL_NODE)
    node.start(None if knows_nodes else {})
    for _ in range(80):
        assert node.watch.list_address_obstacles(node.trio.now) == {"vip": ""}
        node.run(50)


def test_tag_follows_its_address_while_node_list_is_unknown(trio, log, lines, address_watcher):
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    address_watcher.local_addresses.add(VIP)
    node.run(1_000)
    trio.boot(LOCAL_NODE)
    node.start({})  # the database is unreachable
    node.tick()
    assert node.is_active
    address_watcher.local_addresses.clear()
    node.tick()
    assert not node.is_active
    address_watcher.local_addresses.add(VIP)
    node.run(2_900)
    assert not node.is_active
    node.run(200)
    assert (node.is_active, node.watch.list_address_obstacles(node.trio.now)) == (True, {"vip": ""})
    epoch, node.clusters[1] = node.page.version_of_sharing_tag(b"vip"), trio.clusters[LOCAL_NODE]
    node.run(2_000)
    assert (node.is_active, node.page.version_of_sharing_tag(b"vip")) == (True, epoch)


@pytest.mark.parametrize("holder", [LOCAL_NODE, OTHER, 0])
def test_restarted_clusterer_keeps_holder_of_tag_without_address(holder, trio, log):
    node = Node(LOCAL_NODE, trio, log)
    epoch = trio.clusters[holder or LOCAL_NODE].activate_sharing_tag("vip", trio.now, WALL + trio.now)
    if not holder:
        epoch = trio.clusters[LOCAL_NODE].deactivate_sharing_tag("vip", trio.now, WALL + trio.now)
    trio.run(500)
    node.tick()
    trio.boot(LOCAL_NODE)
    node.start()
    for _ in range(2):  # before and after it has received frames from its peer
        node.tick()
        assert (node.is_active, node.page.version_of_sharing_tag(b"vip")) == (holder == LOCAL_NODE, epoch)
        assert trio.clusters[LOCAL_NODE].sharing_tags.get("vip").active_node == holder
        trio.run(3_000)


def test_restarted_node_is_backup(trio, log):
    node = Node(LOCAL_NODE, trio, log)
    trio.clusters[LOCAL_NODE].activate_sharing_tag("vip", trio.now, WALL + trio.now)
    trio.run(1_000)
    assert trio.clusters[OTHER].sharing_tags.get("vip").active_node == LOCAL_NODE
    trio.boot(LOCAL_NODE)
    node = Node(LOCAL_NODE, trio, log)  # a new supervisor has made a new page
    trio.run(3_000)
    node.tick()
    assert not node.is_active
    assert trio.clusters[OTHER].sharing_tags.get("vip").active_node == 0


def test_cluster_page_has_expiry_horizon_and_synced_state(trio, log):
    node = Node(LOCAL_NODE, trio, log)
    cluster = trio.clusters[LOCAL_NODE]
    cluster.settings = replace(cluster.settings, tables=(), optional_tables=(1, 3))
    node.tick()
    wall = WALL + trio.now
    assert node.page.clusterer_instance_id() == cluster.outbox.node_start_epoch
    assert node.page.is_synced(1) == cluster.anti_entropy.is_synced()
    cutoffs = cluster.replication.compute_expiry_cutoffs(wall)
    assert node.page.expiry_cutoffs() == (LOCAL_NODE, cutoffs.replica_expiry_grace_s, cutoffs.tombstone_cutoff_version)
    assert node.page.replication_watermark() == cluster.replication.fully_replicated_version()
    trio.run(20_000, 50)
    node.tick()
    assert node.page.is_synced(1)
    assert node.page.replication_watermark() >> 16 > wall - 60_000
    cluster.resync_now(trio.now), node.tick()
    assert not node.page.is_synced(1)
    trio.boot(LOCAL_NODE)
    node.clusters[1] = trio.clusters[LOCAL_NODE]
    node.tick()
    assert not node.page.is_synced(1)


@pytest.mark.parametrize("is_first", [True, False])
def test_more_conservative_cluster_sets_expiry_horizon(is_first, trio, log):
    younger = ManualCluster(2, tags=(), timers=ClusterTimers(min_tombstone_age_s=3_000))
    younger.skew_ms[OTHER] = 9_000
    trio.run(20_000, 50), younger.run(3_000)
    node = Node(LOCAL_NODE, trio, log)
    both = [trio, younger] if is_first else [younger, trio]
    node.start({number: each.clusters[LOCAL_NODE] for number, each in enumerate(both, 1)})
    # this cluster needs no tombstones
    node.clusters[3] = of_counts = ManualCluster(2, tags=()).clusters[LOCAL_NODE]
    of_counts.settings = replace(of_counts.settings, tables=(), optional_tables=())
    node.tick()
    old, new = (simulated.clusters[LOCAL_NODE].replication for simulated in (trio, younger))
    expected = [replication.compute_expiry_cutoffs(WALL + trio.now) for replication in (old, new)]
    assert expected[0].replica_expiry_grace_s < expected[1].replica_expiry_grace_s
    assert expected[0].tombstone_cutoff_version > expected[1].tombstone_cutoff_version
    assert old.fully_replicated_version() > new.fully_replicated_version()
    assert node.page.expiry_cutoffs() == (
        LOCAL_NODE,
        expected[1].replica_expiry_grace_s,
        expected[1].tombstone_cutoff_version,
    )
    assert node.page.replication_watermark() == new.fully_replicated_version()
    node.location.total_item_count, node.location.count = (251 * layout.COUNT_INCREMENT_PER_UNREGISTERED_AOR, 251)
    trio.now += 1_000
    node.tick()
    assert (old.is_low_on_table_space, new.is_low_on_table_space) == (True, True)


def test_crowded_table_drops_tombstones_once_all_nodes_have_them(trio, log):
    node = Node(LOCAL_NODE, trio, log)
    cluster = trio.clusters[LOCAL_NODE]
    trio.run(20_000, 50)
    node.tick()
    assert node.page.expiry_cutoffs()[2] < node.page.replication_watermark()
    node.location.total_item_count, node.location.count = (251 * layout.COUNT_INCREMENT_PER_UNREGISTERED_AOR, 251)
    trio.run(1_000, 50)
    node.tick()
    assert (
        node.page.expiry_cutoffs()[2]
        == node.page.replication_watermark()
        == cluster.replication.fully_replicated_version()
    )
    node.location.total_item_count, node.location.count = 0, 0
    trio.run(1_000, 50)
    node.tick()
    assert node.page.expiry_cutoffs()[2] < node.page.replication_watermark()


def test_tags_are_polled_often_while_takeover_may_be_needed(trio, log, address_watcher):
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    assert not node.watch.are_all_tags_stable, "the addresses have not been checked yet"
    node.tick()
    assert node.watch.are_all_tags_stable
    other = trio.clusters[OTHER]
    other.activate_sharing_tag("vip", trio.now, trio.wall(OTHER) + 1)
    trio.run(500)
    assert node.watch.are_all_tags_stable
    del trio.clusters[OTHER]
    trio.run(3_000)
    assert not node.watch.are_all_tags_stable, "the active node is unreachable"


def test_tag_watch_keeps_running_without_netlink(trio, log, lines, monkeypatch):
    def refused() -> None:
        raise OSError(97, "Address family not supported by protocol")

    monkeypatch.setattr(module, "NetlinkAddressWatcher", refused)
    node = Node(LOCAL_NODE, trio, log, str(VIP))
    assert node.watch.ip_address_monitor_fd == -1
    assert not node.tick()
    assert 'cannot monitor local addresses reason="[Errno 97]' in lines[-1]
