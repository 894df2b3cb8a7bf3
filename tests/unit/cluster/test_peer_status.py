"""The human-readable replication status of peers."""

from __future__ import annotations

from typing import Any

from proxy.cluster import status
from proxy.cluster.backlog import ReplicationBacklog
from proxy.cluster.messages import FrameKind
from proxy.cluster.peer_status import describe_changes_peer_is_missing
from proxy.shm import table_ids
from tests.support.cluster.manual_cluster import ManualCluster


def peer_statuses(trio: ManualCluster) -> object:
    """Return the status of the other nodes as reported by node 1."""
    return status.cluster_status(trio.clusters[1], trio.now)["nodes"]


def test_unsynced_peer_with_all_our_changes_is_catching_up():
    trio = ManualCluster(2)
    trio.boot(1, seed=False)
    trio.run(8_000)
    assert trio.clusters[1].link_by_peer[2].sender.is_peer_synced
    assert peer_statuses(trio) == {"node 2": "compares, catching up"}


def test_peer_without_acks_is_behind_after_1_s_and_stuck_after_5_s(pair):
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.ACK
    pair.put(1, b"north")
    pair.run(1, 1)
    for ms, expected in (
        (999, "has everything"),
        (1, "1 gateway behind, catching up"),
        (3_999, "1 gateway behind, catching up"),
        (1, "1 gateway behind, stalled for 5 s"),
    ):
        pair.run(ms // 100 * 100, 100)
        pair.now += ms % 100
        assert peer_statuses(pair) == {"node 2": expected}


def test_link_counts_only_if_it_works_in_both_directions():
    trio = ManualCluster(3)
    trio.frame_filter = lambda source, target, frame: (source, target) != (2, 1)
    trio.run(3_000)
    two = trio.clusters[2]

    def link_status() -> tuple[dict[int, list[int]], dict[int, tuple[str, str]]]:
        nodes: Any = status.node_neighbours_report(two, trio.now)["Nodes"]
        links: Any = status.peer_links_report(two, trio.now)["Nodes"]
        return (
            {node["node_id"]: node["Neighbours"] for node in nodes},
            {link["node_id"]: (link["link_state"], link["next_hop"]) for link in links},
        )

    assert link_status() == ({2: [3], 1: [3], 3: [1, 2]}, {1: ("Up", "3"), 3: ("Up", "3")})
    seen_by_three: Any = status.node_neighbours_report(trio.clusters[3], trio.now)["Nodes"]
    assert [each["Neighbours"] for each in seen_by_three] == [[1, 2], [3], [3]]
    del trio.clusters[3]
    trio.run(3_000)
    assert link_status() == ({2: [], 1: [], 3: []}, {1: ("Probe", "none"), 3: ("Down", "none")})
    peers: Any = status.cluster_status(two, trio.now)["peers"]
    assert [peer["heard_ms_ago"] // 1_000 for peer in peers] == [0, 3]


def test_missing_changes_are_summarized_by_table():
    backlog = ReplicationBacklog(5_000)
    for key in (b"a", b"b", b"a"):
        backlog.add(table_ids.LOCATION_TABLE_ID, key)
    backlog.add(table_ids.DIALOGS_TABLE_ID, b"a")
    backlog.add(99, b"a")
    assert describe_changes_peer_is_missing(backlog, 0) == "2 contacts, 1 call, 1 record"
    for number in range(2_000):
        backlog.add(table_ids.LOCATION_TABLE_ID, b"%d" % number)
    assert describe_changes_peer_is_missing(backlog, 5) == "2000 changes"
    assert describe_changes_peer_is_missing(backlog, 1_005) == "1000 contacts"
    small_backlog = ReplicationBacklog(2)
    for key in (b"a", b"b", b"c"):
        small_backlog.add(table_ids.LOCATION_TABLE_ID, key)
    assert [describe_changes_peer_is_missing(small_backlog, position) for position in (0, 1)] == [
        "3 changes",
        "2 contacts",
    ]
