"""Snapshots: choosing a donor, serving joining nodes and recovering from failures."""

from __future__ import annotations

import pytest

from proxy.cluster.digests import BUCKET_CHECKSUM_ARRAY_BYTES
from proxy.cluster.frames import ClusterFrame, ReplicatedRecord, encode_records
from proxy.cluster.merge import encode_non_tombstone_record
from proxy.cluster.messages import (
    SNAPSHOT_HEADER_STRUCT,
    FrameKind,
    HelloMessage,
    SnapshotAck,
    SnapshotEnd,
    SnapshotRequest,
)
from proxy.cluster.settings import ClusterTimers
from proxy.cluster.snapshots import choose_snapshot_source, count_records_fitting_frame, snapshot_checksum
from proxy.errors import LockTimeout, TableFull
from proxy.limits import bounds
from tests.support.cluster.frame_text import describe_frame
from tests.support.cluster.manual_cluster import ManualCluster
from tests.support.cluster.simulated_store import DESTINATIONS

ONE, OTHER = ((DESTINATIONS, key, encode_non_tombstone_record(1, 2, b"")) for key in (b"one", b"other"))


def test_joiner_chooses_the_least_loaded_synced_donor():
    assert choose_snapshot_source(8, [1, 2], {2, 3}, {2: 1, 3: 0}, False) == 3
    assert choose_snapshot_source(9, [1, 2], set(), {}, False) in (1, 2)
    assert choose_snapshot_source(9, [], set(), {}, False) == 0


def test_joiners_spread_across_donors():
    assert {choose_snapshot_source(node, [], {1, 2, 3}, {}, False) for node in (4, 5, 6)} == {1, 2, 3}


def test_node_with_a_baseline_asks_only_peers_it_lacks_changes_from():
    assert choose_snapshot_source(9, [5], {2, 3}, {}, True) == 5
    assert choose_snapshot_source(9, [], {2, 3}, {}, True) == 0


def test_keys_count_towards_the_snapshot_frame_size():
    quarter = bytes(bounds.MAX_CLUSTER_SNAPSHOT_FRAME_BYTES // 4)
    assert count_records_fitting_frame([(DESTINATIONS, quarter, quarter)] * 3) == 2
    assert count_records_fitting_frame([(DESTINATIONS, b"", b"")] * 9_000) == bounds.MAX_REPLICATION_BATCH_RECORDS


class Scripted(ManualCluster):
    """Synced nodes; node 1 receives only the snapshot frames that the test injects."""

    def __init__(self, nodes: int = 3) -> None:
        super().__init__(nodes, timers=ClusterTimers(seed_node_snapshot_wait_ms=0))
        self.run(3_000, 50)
        self.snapshot_frames: list[str] = []
        self.frame_filter = self.intercept

    def intercept(self, source: int, target: int, frame: ClusterFrame) -> bool:
        is_kept = not FrameKind.SNAPSHOT_REQUEST <= frame.kind <= FrameKind.SNAPSHOT_ACK
        if source == 1 and not is_kept:
            self.snapshot_frames.append(f"{target} {describe_frame(frame)}")
        return is_kept

    def run_and_collect(self, ms: int = 50) -> list[str]:
        """Run for `ms` and return the snapshot frames that node 1 sent, with their targets."""
        self.run(ms, 50)
        frames, self.snapshot_frames = self.snapshot_frames, []
        return frames

    def request_snapshot(self, *nodes: int) -> None:
        for node in nodes:
            self.inject_frame(
                FrameKind.SNAPSHOT_REQUEST, node, 1, SnapshotRequest(5, bytes(BUCKET_CHECKSUM_ARRAY_BYTES)).encode()
            )

    def acknowledge(self, node: int, frames: int, gap: bool = False) -> None:
        self.inject_frame(FrameKind.SNAPSHOT_ACK, node, 1, SnapshotAck(5, gap).encode(), frames)

    def current_request(self) -> tuple[int, bytes]:
        """Return node 1's current donor and the header that its snapshot frames must have."""
        pull = self.clusters[1].anti_entropy.incoming_snapshot
        assert pull is not None
        return pull.source_node, SNAPSHOT_HEADER_STRUCT.pack(pull.request_id)

    def send_snapshot_frame(self, number: int, *records: ReplicatedRecord) -> None:
        donor, head = self.current_request()
        self.inject_frame(FrameKind.SNAPSHOT, donor, 1, encode_records(head, [*records]), number)

    def end(self, frames: int, *records: ReplicatedRecord) -> None:
        donor, head = self.current_request()
        end = SnapshotEnd(*SNAPSHOT_HEADER_STRUCT.unpack(head), len(records), snapshot_checksum([*records]))
        self.inject_frame(FrameKind.SNAPSHOT_END, donor, 1, end.encode(), frames)


def test_donor_serves_one_joiner_until_it_acknowledges_the_end():
    nodes = Scripted(4)
    donor = nodes.clusters[1].anti_entropy
    nodes.put(1, b"call")
    nodes.request_snapshot(2, 2, 3, 4)
    assert nodes.run_and_collect() == ["3 SNAPSHOT_DEFERRED", "4 SNAPSHOT_DEFERRED", "2 SNAPSHOT 1"]
    assert donor.count_peers_awaiting_snapshot(nodes.now) == 3
    nodes.acknowledge(3, 1)
    assert nodes.run_and_collect() == []
    nodes.acknowledge(2, 1)
    assert nodes.run_and_collect() == ["2 SNAPSHOT_END"]
    nodes.acknowledge(2, 0)
    nodes.acknowledge(2, 1, gap=True)
    assert (nodes.run_and_collect(), donor.is_transferring_snapshot) == ([], True)
    nodes.acknowledge(2, 1)
    assert (nodes.run_and_collect(), donor.is_transferring_snapshot) == ([], False)


def test_donor_reads_its_own_changes_before_comparing_digests():
    nodes = Scripted(2)
    nodes.stores[1].ring = 9_000
    for key in (*[b"busy"] * 4_096, b"last"):  # more than one iteration reads
        nodes.put(1, key)
    nodes.request_snapshot(2)
    assert nodes.run_and_collect(200) == ["2 SNAPSHOT 2"]


def test_joiner_tries_another_donor_and_reports_why_it_waits():
    nodes = Scripted()
    joiner = nodes.boot(1, seed=False).anti_entropy
    assert joiner.describe_sync_state() == "not synced: just started"
    nodes.run_and_collect(1_500)
    first, head = nodes.current_request()
    nodes.inject_frame(FrameKind.SNAPSHOT_DEFERRED, 5 - first, 1, head)
    assert nodes.current_request() == (first, head), "a response from a node that was not asked is ignored"
    nodes.inject_frame(FrameKind.SNAPSHOT_DEFERRED, first, 1, head)
    assert joiner.describe_sync_state() == f"not synced: node {first} is busy with another snapshot"
    assert nodes.run_and_collect() == [f"{5 - first} SNAPSHOT_REQUEST"]
    nodes.clusters[1].set_peers((first,), {})
    assert joiner.describe_sync_state() == f"not synced: node {5 - first} went down while sending its snapshot"


@pytest.mark.parametrize("busy", [2, 3])
def test_donor_that_is_serving_a_snapshot_is_asked_last(busy):
    nodes = Scripted()
    nodes.inject_frame(
        FrameKind.SNAPSHOT_REQUEST, 5 - busy, busy, SnapshotRequest(5, bytes(BUCKET_CHECKSUM_ARRAY_BYTES)).encode()
    )
    nodes.run_and_collect(500)
    nodes.clusters[1].resync_now(nodes.now)
    assert nodes.run_and_collect() == [f"{5 - busy} SNAPSHOT_REQUEST"]
    assert nodes.clusters[1].anti_entropy.describe_sync_state() == "comparing with node 2, 3"
    nodes.inject_frame(FrameKind.HELLO, busy, 1, HelloMessage(9, 0, 0, 0, (1,)).encode())
    problem = "it keeps the tables (1,) and we (1, 3)"
    assert nodes.clusters[1].anti_entropy.describe_sync_state() == f"comparing with node 2, 3; {problem}"


@pytest.mark.parametrize("frames", [2, 3])
def test_snapshot_is_accepted_only_in_order_and_complete(frames):
    nodes = Scripted(2)
    joiner = nodes.clusters[1].anti_entropy
    nodes.stores[1].commit(*ONE, "edge")
    nodes.clusters[1].resync_now(nodes.now)
    nodes.run_and_collect()
    (request_id,) = SNAPSHOT_HEADER_STRUCT.unpack(nodes.current_request()[1])
    nodes.send_snapshot_frame(1, OTHER)
    nodes.send_snapshot_frame(0, ONE)
    assert nodes.run_and_collect() == ["2 SNAPSHOT_ACK gap"]
    nodes.send_snapshot_frame(1, OTHER)
    assert nodes.run_and_collect() == ["2 SNAPSHOT_ACK"]
    for end_id in (request_id, request_id, request_id - 1):
        end = SnapshotEnd(end_id, 2, snapshot_checksum([ONE, OTHER]))
        nodes.inject_frame(FrameKind.SNAPSHOT_END, 2, 1, end.encode(), frames)
    assert joiner.is_synced() == (frames == 2)
    if frames == 2:
        assert joiner.last_snapshot_summary == {"node": 2, "records": 2, "new": 1, "at": nodes.now}
    assert nodes.run_and_collect() == ["2 SNAPSHOT_ACK"] * 2 * (frames == 2)


def test_joiner_reports_received_and_new_record_counts():
    nodes, third = Scripted(2), (DESTINATIONS, b"third", ONE[2])
    nodes.stores[1].commit(*ONE, "edge")
    joiner = nodes.boot(1, keep_tables=True, seed=False).anti_entropy
    nodes.run_and_collect(1_500)
    nodes.send_snapshot_frame(0, ONE, OTHER)
    nodes.send_snapshot_frame(1, third)
    assert joiner.describe_sync_state() == "a snapshot of node 2 is coming: 3 records"
    nodes.end(2, ONE, OTHER, third)
    assert joiner.describe_sync_state() == "synced: by a snapshot of node 2, 3 records"
    assert [joiner.outbox.counters[name] for name in ("applied", "repaired")] == [3, 2]


def test_started_snapshot_is_not_requested_again_and_times_out_after_5_s():
    nodes = Scripted(2)
    joiner = nodes.clusters[1].anti_entropy
    nodes.clusters[1].resync_now(nodes.now)
    nodes.run_and_collect()
    nodes.send_snapshot_frame(0, ONE)
    assert (nodes.run_and_collect(4_950), joiner.is_transferring_snapshot) == (["2 SNAPSHOT_ACK"], True)
    assert (nodes.run_and_collect(50), joiner.is_transferring_snapshot) == ([], False)


def test_complete_snapshot_ends_a_quarantine_even_if_empty():
    nodes = Scripted(2)
    cluster = nodes.clusters[1]
    cluster.resync_now(nodes.now)
    nodes.put(2, b"call", later=4_000_000)
    nodes.run_and_collect()
    assert "its versions lead our clock" in cluster.anti_entropy.describe_sync_state()
    nodes.end(0)
    assert (cluster.anti_entropy.is_synced(), cluster.link_by_peer[2].replication_stall_reason) == (True, "")


def test_node_that_cannot_resume_compares_at_once():
    nodes = Scripted(2)
    nodes.put(2, b"call")
    nodes.run_and_collect()
    nodes.boot(2)
    assert "2 SNAPSHOT_REQUEST" in nodes.run_and_collect(1_000)


@pytest.mark.parametrize("error", [TableFull, LockTimeout])
def test_failed_repair_is_reported_and_retried_soon(error):
    nodes = Scripted(2)
    cluster = nodes.clusters[1]
    cluster.link_by_peer[2].receiver.next_resync_at = 0
    cluster.set_enabled(True)
    assert (nodes.run_and_collect(), cluster.anti_entropy.is_synced()) == (["2 SNAPSHOT_REQUEST"], True)

    def refuse(*record: object) -> None:
        raise error("no room")

    nodes.stores[1].merge_peer_record = refuse  # type: ignore[method-assign,assignment]
    nodes.send_snapshot_frame(0, ONE, OTHER)
    assert cluster.anti_entropy.describe_sync_state() == "comparing with node 2; no room"
    assert [cluster.outbox.counters[name] for name in ("refused", "snapshots_failed")] == [1, 1]
    assert nodes.run_and_collect(ClusterTimers().first_resync_delay_ms - 50) == []
    assert nodes.run_and_collect(100) == ["2 SNAPSHOT_REQUEST"]


def test_donor_pauses_while_its_window_is_full():
    nodes = Scripted(2)
    for number in range(20):
        nodes.put(1, b"%d" % number, bytes(bounds.MAX_CLUSTER_SNAPSHOT_FRAME_BYTES))
    nodes.request_snapshot(2)
    nodes.run(30, 1)
    assert nodes.run_and_collect(0) == ["2 SNAPSHOT 1"] * 16
    assert nodes.clusters[1].next_deadline() > nodes.now
    assert nodes.run_and_collect(100) == []


def test_no_sync_request_until_local_digests_are_current():
    nodes = Scripted(2)
    nodes.stores[1].overrun = True
    nodes.clusters[1].resync_now(nodes.now)
    assert [nodes.run_and_collect(), nodes.run_and_collect()] == [[], ["2 SNAPSHOT_REQUEST"]]


def test_peer_restart_aborts_snapshots_and_quarantine():
    nodes = Scripted(2)
    cluster, link = nodes.clusters[1], nodes.clusters[1].link_by_peer[2]
    cluster.resync_now(nodes.now)
    nodes.request_snapshot(2)
    nodes.put(2, b"call", later=4_000_000)
    nodes.run_and_collect()
    assert link.receiver.rejected_future_record_version
    nodes.inject_frame(FrameKind.DATA, 2, 1, encode_records(bytes([9]) + bytes(7), []), 10)
    nodes.boot(2)
    nodes.acknowledge(2, 0)
    nodes.put(1, b"call")
    cluster.replication.process_local_changes(nodes.now, nodes.wall(1))
    assert cluster.drain_outbox() == []
    assert (cluster.anti_entropy.is_transferring_snapshot, link.receiver.rejected_future_record_version) == (False, 0)
