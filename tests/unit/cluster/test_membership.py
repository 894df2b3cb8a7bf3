"""Cluster membership, next-hop selection and status output."""

from __future__ import annotations

from typing import Any

import pytest

from proxy.cluster import status
from proxy.cluster.membership import NO_NEXT_HOP, Membership
from proxy.cluster.messages import ClusterHeartbeat, FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.limits.bounds import MAX_CLUSTER_NODES, MAX_NODE_ID, MAX_SHARING_TAG_BYTES, MAX_SHARING_TAGS
from tests.support.cluster.manual_cluster import WALL, ManualCluster


def heartbeat(*neighbours: tuple[int, bool], wall: int = 0, enabled: bool = True) -> ClusterHeartbeat:
    return ClusterHeartbeat(wall, 0, 0, 0, True, False, 0, enabled, neighbours, ())


def new_membership(rerouting: bool = True) -> Membership:
    return Membership(1, (4, 3, 2), 1500, rerouting)


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"peers": (2, MAX_NODE_ID)}, ""),
        ({"peers": (2, MAX_NODE_ID + 1)}, f"a node id is from 1 to {MAX_NODE_ID}"),
        ({"node": 0}, f"a node id is from 1 to {MAX_NODE_ID}"),
        ({"peers": (0, 2)}, f"a node id is from 1 to {MAX_NODE_ID}"),
        ({"peers": (1, 2)}, "node 1 is its own peer"),
        ({"peers": (2, 2)}, f"at most {MAX_CLUSTER_NODES - 1} peers, each once"),
        ({"peers": tuple(range(2, MAX_CLUSTER_NODES + 1))}, ""),
        ({"peers": tuple(range(2, MAX_CLUSTER_NODES + 2))}, f"at most {MAX_CLUSTER_NODES - 1} peers"),
        ({"tags": ("vip",) * MAX_SHARING_TAGS}, ""),
        ({"tags": ("vip",) * (MAX_SHARING_TAGS + 1)}, f"more than {MAX_SHARING_TAGS} sharing tags"),
        ({"tags": ("é" * (MAX_SHARING_TAG_BYTES // 2),)}, ""),
        ({"tags": ("é" * (MAX_SHARING_TAG_BYTES // 2) + "e",)}, "name is too long or empty"),
        ({"tags": ("",)}, "name is too long or empty"),
    ],
)
def test_invalid_cluster_settings_are_reported(settings, error):
    wrong = ClusterProtocolSettings(**{"node": 1, **settings}).validate()
    assert len(wrong) == (error != "")
    assert error in "".join(wrong)


def test_peer_times_out_without_heartbeats():
    membership = new_membership()
    membership.on_heartbeat(2, heartbeat((1, True)), 1000, 0)
    membership.set_peers((2, 3), {3: 9})
    assert membership.is_peer_alive(2, 2499)
    assert not membership.is_peer_alive(2, 2500)
    assert not membership.is_peer_alive(3, 0)


def test_next_hop_is_chosen_by_priority_then_lowest_node_id():
    membership = new_membership()
    membership.on_heartbeat(4, heartbeat((1, True), (2, True)), 0, 0)
    membership.on_heartbeat(3, heartbeat((1, True), (2, True)), 0, 0)
    assert membership.next_hop_node_id(2, 0) == 3
    for priority, hop in ((49, 4), (51, 3)):  # the others have 50
        membership.set_peers((2, 3, 4), {4: priority})
        assert membership.next_hop_node_id(2, 0) == hop
    membership.on_heartbeat(3, heartbeat((1, True), (2, False)), 0, 0)
    assert membership.next_hop_node_id(2, 0) == 4
    assert membership.next_hop_node_id(2, 1500) == NO_NEXT_HOP
    assert membership.next_hop_node_id(9, 0) == NO_NEXT_HOP


def test_without_rerouting_only_direct_links_are_used():
    membership = new_membership(rerouting=False)
    membership.on_heartbeat(3, heartbeat((1, True), (2, True)), 0, 0)
    assert membership.next_hop_node_id(2, 0) == NO_NEXT_HOP
    assert membership.next_hop_node_id(3, 0) == 3


def test_clock_offsets_of_peers_are_tracked():
    membership = new_membership()
    membership.on_heartbeat(2, heartbeat(wall=5_000), 0, 8_000)
    membership.on_heartbeat(3, heartbeat(wall=8_100), 0, 8_000)
    assert membership.peers[2].clock_offset_ms == -3_000
    assert (membership.worst_clock_offset_ms(3), membership.worst_clock_offset_ms(77)) == (100, 3_000)
    assert [membership.future_timestamp_tolerance_ms(node, 99) for node in (2, 3, 4)] == [3_600_000, 99, 99]
    assert membership.future_timestamp_tolerance_ms(2, 9_000_000) == 9_000_000


# -- Status output --------------------------------------------------------------------------------


def test_clusterer_commands_use_the_opensips_format():
    trio = ManualCluster(3, table_names={1: "usrloc-contact-repl", 3: "dialog-dlg-repl"})
    cluster = trio.clusters[1]
    assert status.replicated_tables_report(cluster)["Capabilities"] == [
        {"name": "usrloc-contact-repl", "state": "not synced", "enabled": "yes"},
        {"name": "dialog-dlg-repl", "state": "not synced", "enabled": "yes"},
    ]
    trio.run(7000)
    cluster.set_table_replication(3, False, trio.now)
    cluster.activate_sharing_tag("vip", trio.now, WALL + trio.now)
    assert status.peer_links_report(cluster, trio.now) == {
        "cluster_id": 1,
        "Nodes": [
            {"node_id": 2, "link_state": "Up", "state": "enabled", "next_hop": "2"},
            {"node_id": 3, "link_state": "Up", "state": "enabled", "next_hop": "3"},
        ],
    }
    assert status.node_neighbours_report(cluster, trio.now) == {
        "cluster_id": 1,
        "Nodes": [
            {"node_id": 1, "Neighbours": [2, 3]},
            {"node_id": 2, "Neighbours": [1, 3]},
            {"node_id": 3, "Neighbours": [1, 2]},
        ],
    }
    assert status.replicated_tables_report(cluster)["Capabilities"] == [
        {"name": "usrloc-contact-repl", "state": "Ok", "enabled": "yes"},
        {"name": "dialog-dlg-repl", "state": "Ok", "enabled": "no"},
    ]
    assert status.sharing_tags_report(cluster) == [{"Tag": "vip", "Cluster": 1, "State": "active"}]
    del trio.clusters[3]
    trio.run(2_000)
    nodes: Any = status.node_neighbours_report(cluster, trio.now)["Nodes"]
    assert nodes[2] == {"node_id": 3, "Neighbours": []}, "the neighbours of an unreachable node are unknown"


def test_link_states_are_reported():
    trio = ManualCluster(2)
    trio.run(7000)
    trio.frame_filter = lambda s, t, frame: (s, t) != (1, 2)
    trio.run(2500)
    cluster = trio.clusters[1]
    assert status.link_state(cluster, cluster.link_by_peer[2], trio.now) == "Probe"
    assert status.peer_links_report(cluster, trio.now)["Nodes"] == [
        {"node_id": 2, "link_state": "Probe", "state": "enabled", "next_hop": "none"}
    ]
    trio.clusters[2].set_enabled(False)
    trio.run(500)
    assert status.peer_links_report(cluster, trio.now)["Nodes"] == [
        {"node_id": 2, "link_state": "Probe", "state": "disabled", "next_hop": "none"}
    ]
    del trio.clusters[2]
    trio.run(2000)
    assert status.link_state(cluster, cluster.link_by_peer[2], trio.now) == "Down"


def test_cluster_status_reports_peer_state_and_lag():
    trio = ManualCluster(2)
    trio.skew_ms[1] = 300
    trio.run(7000)
    trio.frame_filter = lambda s, t, frame: frame.kind == FrameKind.HEARTBEAT
    for number in range(5):
        trio.put(1, b"call%d" % number)
    trio.run(300)
    peer = {"node_id": 2, "state": "following", "next_hop": 2, "clock_offset_ms": -300}
    times = {"heard_ms_ago": 270, "lag_ms": 290, "equal_ms_ago": 650}
    assert status.cluster_status(trio.clusters[1], trio.now) == {
        "cluster_id": 1,
        "node_id": 1,
        "enabled": True,
        "synced": True,
        "why": "synced: a seed, and no node was synced",
        "nodes": {"node 2": "has everything"},
        "records": 5,
        "tombstones": 0,
        "digest": "7eb92d8b167be202",
        "last_repair": {"node": 2, "records": 0, "new": 0, "seconds_ago": 6},
        "frames": {"briefs": 0, "records": 5, "repaired": 0, "snapshots": 1},
        "peers": [{**peer, **times, "behind": 0, "it_is_behind": 5, "trouble": ""}],
    }
    (other,) = status.cluster_status(trio.clusters[2], trio.now)["peers"]  # type: ignore[misc]
    assert (other["behind"], other["it_is_behind"]) == (5, 0)
    trio.frame_filter = lambda s, t, frame: True
    trio.run(1_000)
    fields = ("behind", "it_is_behind", "heard_ms_ago", "equal_ms_ago")
    for cluster in trio.clusters.values():
        cluster.set_peers((3 - cluster.settings.node, 9), {})
        connected, unreachable = status.cluster_status(cluster, trio.now)["peers"]  # type: ignore[misc]
        assert [connected[field] for field in fields[:2]] == [0, 0]
        assert [unreachable[field] for field in fields] == [None] * 4


def test_cluster_status_reports_problems():
    trio = ManualCluster(3, cluster=7, tables=(3,), optional_tables=(1,), secret_fingerprint=b"the same on all.")
    trio.frame_filter = lambda source, target, frame: {source, target} != {1, 2}
    trio.clusters[2].anti_entropy.mark_initial_sync_complete("")
    assert trio.clusters[2].anti_entropy.describe_sync_state() == "synced"
    trio.run(2_500, 50)
    trio.put(1, b"gone", None)
    trio.run(20)
    trio.put(1, b"call", later=90_000)
    trio.run(20)
    cluster = trio.clusters[2]
    cluster.set_enabled(False)
    reported: Any = status.cluster_status(cluster, trio.now)
    fields = ("cluster_id", "node_id", "enabled", "synced", "tombstones")
    assert [reported[field] for field in fields] == [7, 2, False, False, 1]
    peer = reported["peers"][0]
    assert (peer["next_hop"], peer["behind"]) == (3, 0)
    assert peer["trouble"].startswith("its versions lead our clock")
    assert status.node_neighbours_report(cluster, trio.now)["cluster_id"] == 7
    tables = [{"name": name, "state": "not synced", "enabled": "yes"} for name in "13"]
    assert status.replicated_tables_report(cluster) == {"cluster_id": 7, "Capabilities": tables}
    assert status.cluster_status(trio.boot(2), trio.now)["digest"] == "0" * 16
