"""Cluster nodes, tested frame by frame."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest

from proxy.cluster.anti_entropy import AntiEntropy
from proxy.cluster.cluster import Cluster
from proxy.cluster.digests import BUCKET_CHECKSUM_ARRAY_BYTES
from proxy.cluster.frames import ClusterFrame, decode_frame, decode_records, encode_frame, encode_records
from proxy.cluster.link import ReplicationLinkState
from proxy.cluster.merge import encode_non_tombstone_record
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    SNAPSHOT_HEADER_STRUCT,
    CallAndRateCountsMessage,
    FrameKind,
    HelloMessage,
    ReplicationAck,
    SnapshotAck,
    SnapshotEnd,
    SnapshotRequest,
    WelcomeMessage,
)
from proxy.cluster.peer_status import describe_peer_status
from proxy.cluster.settings import ClusterTimers
from proxy.cluster.status import replicated_tables_report
from proxy.errors import TableFull
from proxy.limits import bounds
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.record import binding_count
from tests.support.cluster.manual_cluster import WALL, ManualCluster, deliver_all
from tests.support.cluster.simulated_store import DESTINATIONS, LOCATION, NEWER_TABLE, MemoryStore


def test_tombstone_retention_horizon():
    """Tombstones go after ten minutes if all nodes have them, else once the record has expired."""
    pair = ManualCluster(3)
    pair.skew_ms[2] = 1_200
    pair.run(7_000, 50)
    replication, wall, pace = pair.clusters[1].replication, pair.wall(1), ClusterTimers()
    before = (wall - 1_000 * pace.min_tombstone_age_s) << 16
    assert tuple(replication.compute_expiry_cutoffs(wall)) == (
        1,
        wall // 1_000,
        pace.replica_expiry_grace_s + 3,
        before,
    )
    settled = replication.fully_replicated_version()
    assert before < settled
    lead = replication.settings.max_clock_lead_ms
    assert lead <= wall - (settled >> 16) <= lead + pace.heartbeat_interval_ms + 50
    replication.is_low_on_table_space = True
    assert replication.tombstone_cutoff_version(wall) == settled
    replication.is_low_on_table_space = False
    assert replication.tombstone_cutoff_version(wall + 2_000_000) == settled, "no later version has been replicated"
    wall += 100_000_000
    left = wall - 1_000 * (pace.max_replicated_record_lifetime_s + pace.replica_expiry_grace_s) - 2 * lead
    assert replication.tombstone_cutoff_version(wall) == left << 16
    # with 0, records may live forever
    for_ever = ManualCluster(timers=ClusterTimers(max_replicated_record_lifetime_s=0)).clusters[1]
    assert for_ever.replication.tombstone_cutoff_version(wall) == 0


def test_change_is_acknowledged_after_the_commit(pair):
    store = pair.stores[2]
    order: list[str] = []
    store.on_commit = lambda *change: order.append("commit")
    pair.frame_filter = lambda s, t, frame: order.append(FrameKind(frame.kind).name) is None
    pair.put(1, b"call")
    pair.run(20)
    assert [step for step in order if step in ("commit", "ACK")] == ["commit", "ACK"]


def test_short_peer_timeout_keeps_the_heartbeat_rate_when_idle():
    pair = ManualCluster(timers=ClusterTimers(heartbeat_interval_ms=250, peer_failure_timeout_ms=750))
    pair.run(7000)
    pair.frames.clear()
    pair.run(5000)
    assert len(pair.sent(FrameKind.HEARTBEAT, 1)) >= 17


@pytest.mark.parametrize("lie", ["record_count", "records_checksum"])
def test_snapshot_with_wrong_count_or_digest_is_incomplete(lie):
    pair = ManualCluster()
    del pair.clusters[2]
    pair.put(1, b"call")
    pair.run(6000)
    joiner = pair.boot(2)
    genuine = joiner._frame_handlers[FrameKind.SNAPSHOT_END]

    def altered(link: object, frame: ClusterFrame, now: int, wall: int) -> None:
        end = SnapshotEnd.decode(frame.body)
        frame.body = end._replace(**{lie: getattr(end, lie) + 1}).encode()
        genuine(link, frame, now, wall)  # type: ignore[arg-type]

    joiner._frame_handlers[FrameKind.SNAPSHOT_END] = altered
    pair.run(1000)
    assert pair.has_record(2, b"call")
    assert not joiner.anti_entropy.is_synced()
    assert joiner.outbox.counters["snapshots_failed"] in (1, 2), "it backs off before the next request"
    reason = "the snapshot of node 1 was aborted: its record count or digest does not match the received data"
    assert joiner.anti_entropy.describe_sync_state() == f"not synced: {reason}"
    joiner._frame_handlers[FrameKind.SNAPSHOT_END] = genuine
    pair.run(1500)
    assert joiner.anti_entropy.is_synced()


def drop_every_third(trio: ManualCluster) -> None:
    """Drop every third snapshot frame."""
    pattern = itertools.cycle((True, True, False))
    kinds = FrameKind.SNAPSHOT, FrameKind.SNAPSHOT_END
    trio.frame_filter = lambda source, target, frame: frame.kind not in kinds or next(pattern)


@pytest.mark.parametrize(
    "happens",
    [
        lambda trio, donor: trio.boot(donor, keep_tables=True),
        lambda trio, donor: trio.clusters.pop(donor),
        lambda trio, donor: trio.clusters[2].set_peers((4 - donor,), {}),
        lambda trio, donor: [trio.clusters[each].set_peers((4 - donor,), {}) for each in (donor, 2)],
        lambda trio, donor: trio.boot(2),
        lambda trio, donor: drop_every_third(trio),
    ],
    ids=["donor restarts", "donor crashes", "donor removed", "both removed", "joiner restarts", "losses"],
)
def test_interrupted_snapshot_still_completes(happens):
    trio = ManualCluster(3)
    del trio.clusters[2]
    for number in range(300):
        trio.put(1, b"call%d" % number, bytes(1000))
    trio.run(6000, 50)
    joiner = trio.boot(2)
    while joiner.anti_entropy.incoming_snapshot is None or not joiner.anti_entropy.incoming_snapshot.record_count:
        trio.run(2, 2)
    donor = joiner.anti_entropy.incoming_snapshot.source_node
    count = joiner.anti_entropy.incoming_snapshot.record_count
    assert joiner.anti_entropy.describe_sync_state() == f"a snapshot of node {donor} is coming: {count} records"
    happens(trio, donor)
    trio.run(15_000, 50)
    assert trio.clusters[2].anti_entropy.is_synced()
    assert len(trio.stores[2].records) == 300
    for cluster in trio.clusters.values():
        assert (
            cluster.anti_entropy.incoming_snapshot,
            cluster.anti_entropy.count_peers_awaiting_snapshot(trio.now),
        ) == (None, 0)


@pytest.mark.parametrize("has_requested", [False, True])
def test_node_removed_by_one_peer_syncs_with_the_others(has_requested):
    trio = ManualCluster(3)
    trio.run(7_000, 50)
    trio.put(1, b"before")
    trio.run(100)
    joiner = trio.boot(2)
    while has_requested and joiner.anti_entropy.incoming_snapshot is None:
        trio.run(2, 2)
    trio.clusters[1].set_peers((3,), {})
    trio.run(20_000, 50)
    link = joiner.link_by_peer[1]
    assert link.next_hop_node_id == 3, "reachable through node 3"
    assert trio.has_record(2, b"before")
    assert joiner.anti_entropy.describe_sync_state() == "synced: by a snapshot of node 3, 1 records"
    assert joiner.anti_entropy.is_synced()
    assert describe_peer_status(joiner, link, trio.now).startswith("silent")
    trio.put(1, b"meanwhile")
    trio.clusters[1].set_peers((2, 3), {})
    trio.run(3_000, 50)
    assert trio.has_record(2, b"meanwhile")
    assert joiner.anti_entropy.is_synced()
    assert describe_peer_status(joiner, link, trio.now) == "has everything"


def start_node_with_large_snapshot() -> tuple[ManualCluster, AntiEntropy, AntiEntropy]:
    """Start a second node that has 300 kB to fetch; return the pair and both `AntiEntropy`s."""
    pair = ManualCluster()
    del pair.clusters[2]
    for number in range(300):
        pair.put(1, b"call%d" % number, bytes(1000))
    pair.run(6000, 50)
    donor, joiner = pair.clusters[1].anti_entropy, pair.boot(2).anti_entropy
    return pair, donor, joiner


def test_counts_over_the_per_node_limit_increment_a_counter(pair, monkeypatch):
    monkeypatch.setattr(bounds, "MAX_CLUSTER_COUNTERS_PER_NODE", 1)
    counts_report = CallAndRateCountsMessage(tuple((1, name, 1) for name in (b"a", b"b", b"c")))
    for sequence in (7, 8):
        pair.inject_frame(FrameKind.COUNTS, 1, 2, counts_report.encode(), sequence)
    assert pair.clusters[2].outbox.counters["counts_refused"] == 4


def test_replication_resumes_after_one_way_loss_unnoticed_by_the_peer(pair):
    pair.run(1_000)
    pair.frame_filter = lambda source, target, frame: source != 1
    while pair.clusters[2].link_by_peer[1].next_hop_node_id:
        pair.run(10)
    pair.frame_filter = deliver_all
    pair.inject_frame(FrameKind.HEARTBEAT, 1, 2, pair.sent(FrameKind.HEARTBEAT, 1)[-1].body)
    pair.run(1_000)
    assert pair.clusters[2].link_by_peer[1].receiver.state == ReplicationLinkState.FOLLOWING


def test_frames_for_an_earlier_sync_request_are_ignored():
    pair, donor, joiner = start_node_with_large_snapshot()
    while (
        donor.outgoing_snapshot is None or joiner.incoming_snapshot is None or not joiner.incoming_snapshot.record_count
    ):
        pair.run(2, 2)
    pull, serving = joiner.incoming_snapshot, donor.outgoing_snapshot
    before = replace(pull), serving.next_frame_number, len(serving.frames_in_flight)
    old = pull.request_id - 1
    head = SNAPSHOT_HEADER_STRUCT.pack(old)
    pair.inject_frame(FrameKind.SNAPSHOT_DEFERRED, 1, 2, head)
    pair.inject_frame(FrameKind.SNAPSHOT, 1, 2, encode_records(head, []), pull.next_frame_number)
    end = SnapshotEnd(old, pull.record_count, pull.records_checksum)
    pair.inject_frame(FrameKind.SNAPSHOT_END, 1, 2, end.encode(), pull.next_frame_number)
    pair.inject_frame(
        FrameKind.SNAPSHOT_REQUEST, 2, 1, SnapshotRequest(old, bytes(BUCKET_CHECKSUM_ARRAY_BYTES)).encode()
    )
    pair.inject_frame(FrameKind.SNAPSHOT_ACK, 2, 1, SnapshotAck(old, False).encode(), serving.next_frame_number)
    assert joiner.incoming_snapshot is pull
    assert donor.outgoing_snapshot is serving
    assert (pull, serving.next_frame_number, len(serving.frames_in_flight)) == before
    assert joiner.is_transferring_snapshot
    assert donor.is_transferring_snapshot
    pair.run(1_500)
    assert joiner.is_synced()
    assert len(pair.stores[2].records) == 300
    assert not joiner.is_transferring_snapshot
    assert not donor.is_transferring_snapshot


@pytest.mark.parametrize("cause", ["ring overrun", "table out"])
def test_change_missed_during_a_snapshot_is_fetched_by_the_next(cause):
    """The current snapshot has already passed the record."""
    pair, _, joiner = start_node_with_large_snapshot()
    while joiner.incoming_snapshot is None or not joiner.incoming_snapshot.record_count:
        pair.run(2, 2)
    pair.stores[1].overrun = cause == "ring overrun"
    pair.clusters[2].set_table_replication(DESTINATIONS, cause != "table out", pair.now)
    pair.put(1, b"call0", b"new")
    pair.run(2, 2)
    pair.clusters[2].set_table_replication(DESTINATIONS, True, pair.now)
    for _ in range(100):
        pair.run(20)
        assert not joiner.is_synced() or pair.stores[2].records == pair.stores[1].records
    assert joiner.is_synced()


def test_lost_snapshot_frames_are_resent_but_not_for_every_nack():
    pair, donor, _ = start_node_with_large_snapshot()
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.SNAPSHOT
    while donor.outgoing_snapshot is None or len(donor.outgoing_snapshot.frames_in_flight) < 16:
        pair.run(2, 2)
    nack, again = SnapshotAck(donor.outgoing_snapshot.request_id, True).encode(), []
    for wait_ms, has in ((99, 3), (1, 3), (99, 5), (1, 5)):
        pair.now += wait_ms
        pair.inject_frame(FrameKind.SNAPSHOT_ACK, 2, 1, nack, has)
        again.append([decode_frame(data).sequence for _, _, data in pair.clusters[1].drain_outbox()])
    assert again == [[], [*range(3, 16)], [], [*range(5, 16)]]


def test_removed_peer_gets_no_snapshot(pair):
    pair.inject_frame(
        FrameKind.SNAPSHOT_REQUEST, 2, 1, SnapshotRequest(1 << 60, bytes(BUCKET_CHECKSUM_ARRAY_BYTES)).encode()
    )
    pair.clusters[1].set_peers((), {})
    pair.run(100)
    assert not pair.clusters[1].anti_entropy.is_transferring_snapshot


@pytest.mark.parametrize(("has", "response_kind"), [(0, FrameKind.WELCOME), (1, FrameKind.DATA)])
def test_peer_behind_the_backlog_must_resync(has, response_kind):
    pair = ManualCluster(backlog_capacity=2)
    pair.run(1_000, 50)
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.DATA
    for key in (b"a", b"b", b"c"):
        pair.put(1, key)
        pair.run(10)
    pair.inject_frame(FrameKind.ACK, 2, 1, ReplicationAck(pair.epochs[1], 32, True, False).encode(), has)
    pair.clusters[1].replication.process_local_changes(pair.now, pair.wall(1))
    assert [decode_frame(data).kind for _, _, data in pair.clusters[1].drain_outbox()] == [response_kind]


@pytest.mark.parametrize("lost", [FrameKind.WELCOME, FrameKind.ACK])
@pytest.mark.parametrize("cause", ["ring overrun", "forgotten"])
def test_resync_notice_is_repeated_until_the_peer_is_in_sync(pair, cause, lost):
    one = pair.clusters[1]
    pair.stores[1].overrun = cause == "ring overrun"
    pair.frame_filter = lambda source, target, frame: source == 2  # node 2 notices nothing
    one.set_peers(() if cause == "forgotten" else (2,), {})
    pair.put(1, b"call")
    pair.run(10)
    one.set_peers((2,), {})
    pair.run(500, 50)
    pair.frame_filter = lambda source, target, frame: frame.kind != lost
    pair.run(2_500, 50)
    # a stale ACK
    pair.inject_frame(FrameKind.ACK, 2, 1, ReplicationAck(pair.epochs[1], 32, False, True).encode(), 0)
    assert describe_peer_status(one, one.link_by_peer[2], pair.now) == "compares, catching up"
    pair.frame_filter = deliver_all
    pair.run(1_500, 50)
    assert pair.has_record(2, b"call")
    assert describe_peer_status(one, one.link_by_peer[2], pair.now) == "has everything"
    pair.frames.clear()
    pair.run(1_500, 50)
    assert not pair.sent(FrameKind.WELCOME)


def test_disabled_table_stays_disabled_and_other_tables_replicate(pair):
    cluster = pair.clusters[2]
    for enabled in (True, False, False):
        cluster.set_table_replication(DESTINATIONS, enabled, pair.now)
        assert cluster.anti_entropy.is_synced()
    phone = Binding(b"sip:alice@192.0.2.1", b"c", 1)
    phone.replication_version, phone.origin_node = pair.put(1, b"call"), 1
    pair.stores[1].commit(LOCATION, b"alice", encode_bindings([phone]), "edge")
    pair.run(50)
    assert [*pair.stores[2].records] == [(LOCATION, b"alice")]
    cluster.set_table_replication(DESTINATIONS, True, pair.now)
    assert cluster.anti_entropy.describe_sync_state() == "comparing with node 1"
    cluster.set_table_replication(LOCATION, True, pair.now)
    assert cluster.replication.disabled_tables == set()


@pytest.mark.parametrize("remover", [1, 2])
def test_tombstone_is_kept_until_a_node_with_the_table_disabled_has_it(remover):
    """Otherwise that node would resurrect the record."""
    pair = ManualCluster(
        max_clock_lead_ms=100, timers=ClusterTimers(seed_node_snapshot_wait_ms=0, min_tombstone_age_s=0)
    )

    def may_forget() -> list[bool]:
        pair.run(2_000, 50)
        both = pair.clusters.values()
        return [node.replication.tombstone_cutoff_version(pair.wall(1)) > removed for node in both]

    pair.put(1, b"call")
    pair.run(2_000, 50)
    pair.clusters[2].set_table_replication(DESTINATIONS, False, pair.now)
    removed = pair.put(remover, b"call", None)
    assert may_forget() == [False, False]
    pair.frame_filter = lambda source, target, frame: (frame.kind, target) != (FrameKind.SNAPSHOT_REQUEST, remover)
    pair.clusters[2].set_table_replication(DESTINATIONS, True, pair.now)
    assert may_forget() == [False, False], "the peer has not compared the table yet"
    pair.frame_filter = deliver_all
    assert may_forget() == [True, True]
    assert pair.stores[1].records == pair.stores[2].records


def test_only_the_welcome_for_the_latest_hello_is_accepted():
    pair = ManualCluster()
    pair.frame_filter = lambda s, t, frame: frame.kind != FrameKind.WELCOME
    pair.run(1_500)
    pair.boot(1)  # the restart triggers a new HELLO
    pair.run(1_500)
    receiver = pair.clusters[2].link_by_peer[1].receiver
    last = receiver.last_hello_id
    assert last > 1
    for greeting, state in ((last - 1, ReplicationLinkState.GREETING), (last, ReplicationLinkState.CATCHING_UP)):
        pair.inject_frame(FrameKind.WELCOME, 1, 2, WelcomeMessage(greeting, 0, False).encode())
        assert receiver.state == state
    pair.inject_frame(FrameKind.WELCOME, 1, 2, WelcomeMessage(last, 9, False).encode())
    assert receiver.applied_change_position == 0, "the HELLO already has its WELCOME"


def test_concurrent_changes_on_two_nodes_both_reach_the_third():
    """Node 2 receives node 1's change before it has read its own from the change ring."""
    trio = ManualCluster(3)
    trio.run(7_000, 50)
    for number in (1, 2):
        phone = Binding(b"sip:alice@192.0.2.%d" % number, b"c", 1)
        phone.replication_version, phone.origin_node = trio.wall(number) << 16, number
        trio.stores[number].commit(LOCATION, b"alice", encode_bindings([phone]), "edge")
    trio.run(100)
    assert binding_count(trio.stores[3].records[LOCATION, b"alice"]) == 2


@pytest.mark.parametrize(
    ("kind", "cluster", "target", "hops", "is_taken"),
    [
        (FrameKind.COUNTS, 1, 1, 0, True),
        (FrameKind.COUNTS, 2, 1, 0, False),
        (FrameKind.COUNTS, 1, 3, 0, True),
        (FrameKind.COUNTS, 1, 3, 1, False),  # a frame is relayed only once
        (FrameKind.HEARTBEAT, 1, 3, 0, False),
        (FrameKind.BYE, 1, 3, 0, False),
        (FrameKind.COUNTS, 1, 9, 0, False),
    ],
)
def test_frames_are_accepted_relayed_or_rejected_by_their_header(kind, cluster, target, hops, is_taken):
    trio = ManualCluster(3)
    trio.run(1_000, 50)
    node = trio.clusters[1]
    bad, relayed = (node.outbox.counters[name] for name in ("bad_frames", "relayed"))
    frame = ClusterFrame(kind, cluster, 2, target, trio.epochs[2], 10**6, CallAndRateCountsMessage(()).encode(), hops)
    node.on_frame(encode_frame(frame), trio.now, trio.wall(1))
    passed = [
        decode_frame(data).relay_hop_count
        for _, _, data in node.drain_outbox()
        if decode_frame(data).sender_node_id == 2
    ]
    assert passed == [1] * (is_taken and target == 3)
    assert node.outbox.counters["bad_frames"] - bad == (not is_taken)
    assert node.outbox.counters["relayed"] - relayed == (is_taken and target == 3)
    if target == 3:
        node.settings = replace(node.settings, allows_relay_via_peers=False)
        node.on_frame(encode_frame(frame), trio.now, trio.wall(1))
        assert node.outbox.counters["bad_frames"] - bad == 1 + (not is_taken)


def test_starting_node_scans_its_tables_before_reporting_drained():
    pair = ManualCluster()
    for number in range(3_000):
        pair.put(1, b"call%d" % number)
    replication = pair.boot(1, keep_tables=True).replication
    while not replication.is_checksum_scan_complete:
        assert not replication.are_checksums_current
        pair.run(10)
    pair.run(10)
    assert replication.are_checksums_current
    assert replication.checksums_of_records.live_record_count == 3_000


def test_peer_without_a_hello_hides_no_table():
    """Otherwise all tables would be rescanned whenever a node joins."""
    pair = ManualCluster(optional_tables=(NEWER_TABLE,))
    pair.frame_filter = lambda s, t, frame: frame.kind != FrameKind.HELLO
    pair.run(1_000)
    assert pair.clusters[1].link_by_peer[2].next_hop_node_id == 2
    assert pair.clusters[1].replication.tables_unsupported_by_peers == set()


def test_slow_snapshot_does_not_time_out_while_frames_arrive():
    pair = ManualCluster()
    del pair.clusters[2]
    for number in range(200):
        pair.put(1, b"call%d" % number, bytes(9_000))
    pair.run(6_000, 50)
    joiner = pair.boot(2).anti_entropy
    pair.run(7_000, 100)
    assert joiner.incoming_snapshot is not None
    assert joiner.incoming_snapshot.request_id == joiner.incoming_snapshot.requested_at << 16 | 1, (
        "the first request is still in progress"
    )
    pair.run(9_000, 100)
    assert joiner.is_synced()
    assert len(pair.stores[2].records) == 200


def test_long_search_for_differences_does_not_time_out(pair):
    """With few loop iterations, as on a busy node, the search outlasts the timeout."""
    for number in range(7_000):
        for node in (1, 2):
            pair.stores[node].records[DESTINATIONS, b"%d" % number] = encode_non_tombstone_record(1, 1, b"")
    pair.put(1, b"call")
    pair.run(20)
    pair.stores[2].commit(DESTINATIONS, b"call", None, "lost")
    pair.clusters[2].resync_now(pair.now)
    pair.run(10_000, 500)
    assert pair.has_record(2, b"call")
    assert pair.clusters[2].anti_entropy.is_synced()
    assert not pair.clusters[2].outbox.counters["snapshots_failed"]
    assert len(pair.sent(FrameKind.SNAPSHOT, 1)) >= 5, "a progress frame after each second of searching"


@pytest.mark.parametrize("is_compatible", [True, False])
def test_resync_is_accepted_during_the_handshake_unless_the_peer_is_incompatible(is_compatible):
    pair = ManualCluster()
    pair.frame_filter = lambda source, _target, frame: (source, frame.kind) != (1, FrameKind.HELLO)
    pair.put(2, b"call")
    pair.run(600)
    if not is_compatible:
        pair.inject_frame(FrameKind.HELLO, 2, 1, HelloMessage(9, 0, 0, 0, (1,)).encode())
    assert not pair.clusters[1].link_by_peer[2].receiver.accepts_changes
    assert pair.clusters[1].resync_now(pair.now) == is_compatible
    pair.frame_filter = lambda *_: True
    pair.run(7_000)
    assert pair.has_record(1, b"call")


def test_snapshot_completes_under_continuous_writes():
    pair = ManualCluster()
    del pair.clusters[2]
    for number in range(1000):
        pair.put(1, b"call%d" % number, bytes(100))
    pair.run(6000)
    joiner = pair.boot(2)
    for number in range(150):
        pair.put(1, b"call%d" % (number % 1000), b"fresh")
        pair.run(10)
    assert joiner.anti_entropy.is_synced()
    stable_ms = pair.clusters[1].replication.fully_replicated_until_ms
    assert pair.wall(1) - stable_ms < 100, "tombstones are not kept longer under continuous writes"
    pair.run(30)
    assert pair.stores[2].records == pair.stores[1].records


def test_cluster_events_are_reported_for_logging(pair):
    one = pair.clusters[1]

    def logged(ms: int = 0) -> list[str]:
        pair.run(ms, 50)
        return [f"{event}: {detail}" for event, detail in one.drain_log_events()]

    up = ["next hop: node 2 is reached via 2", "node up: node 2"]
    assert logged() == [*up, "synced: a seed, and no node was synced"]
    del pair.clusters[2]
    assert logged(2_000) == ["next hop: node 2 is reached via no route", "node down: node 2"]
    two = pair.boot(2)
    assert logged(2_000) == up
    for node, action, expected in (
        (two, Cluster.activate_sharing_tag, "held by 2"),
        (two, Cluster.deactivate_sharing_tag, "held by no node"),
        (one, Cluster.activate_sharing_tag, "active here"),
        (one, Cluster.deactivate_sharing_tag, "backup here"),
    ):
        epoch = action(node, "vip", pair.now, pair.wall(1))
        assert logged(500) == [f"sharing tag changed: vip is {expected} since {epoch}"]
    pair.stores[1].ring = 1
    pair.put(1, b"a"), pair.put(1, b"b")
    assert logged(500) == ["changes lost: the change ring was overrun: comparing everything"]
    pair.put(2, b"call", later=4_000_050)
    assert logged(2_000) == ["clock leads: node 2 sends versions 4000000 ms ahead of our clock"]
    one.set_peers((), {})
    for _ in range(999):
        one.on_frame(b"?", pair.now, WALL)
    assert logged() == ["node removed: node 2", *["bad frame: invalid frame size: 1 bytes"] * 255]


def test_a_single_node_is_synced():
    single = ManualCluster(1)
    single.run(20)
    assert single.clusters[1].anti_entropy.is_synced()


def test_frames_are_not_relayed_through_a_disabled_node():
    trio = ManualCluster(4)
    trio.run(7_000, 50)
    trio.clusters[3].set_enabled(False)
    trio.frame_filter = lambda s, t, frame: {s, t} != {1, 2}
    trio.run(2_500, 50)
    trio.put(1, b"call")
    trio.run(100)
    assert trio.clusters[1].link_by_peer[2].next_hop_node_id == 4
    assert trio.has_record(2, b"call")
    assert not trio.has_record(3, b"call")
    assert trio.clusters[3].membership.is_peer_alive(1, trio.now), "the disabled node still tracks its peers"


def test_quarantine_ends_when_its_records_arrive_by_another_path():
    """A third node delivers them; the origin sends nothing more, yet nothing is missing."""
    trio = ManualCluster(3)
    trio.run(7_000)
    trio.frame_filter = lambda s, t, frame: (s, t) != (3, 2) or frame.kind != FrameKind.DATA
    trio.put(3, b"call")
    trio.run(100)
    cluster = trio.clusters[2]
    receiver = cluster.link_by_peer[3].receiver
    sent = [(DESTINATIONS, b"call", trio.stores[3].records[DESTINATIONS, b"call"])]
    assert cluster.replication.apply_records(cluster.link_by_peer[3], sent, WALL - 2 * 3_600_000) == 0
    assert receiver.rejected_future_record_version
    assert not cluster.anti_entropy.is_synced()
    assert cluster.replication.apply_records(cluster.link_by_peer[1], sent, WALL) == 2
    trio.run(1_000)
    assert trio.has_record(2, b"call")
    assert not receiver.rejected_future_record_version
    assert cluster.anti_entropy.is_synced()
    assert describe_peer_status(cluster, cluster.link_by_peer[3], trio.now) == "has everything"


def test_version_hours_ahead_is_quarantined_until_the_clock_catches_up(pair):
    pair.put(1, b"call", later=3_700_000)
    pair.run(1000)
    assert not pair.has_record(2, b"call")
    assert "lead" in pair.clusters[2].link_by_peer[1].replication_stall_reason
    pair.run(99_000, 500)
    while not pair.has_record(2, b"call") and pair.now < 120_000:
        pair.run(50, 50)
    assert pair.has_record(2, b"call")
    link = pair.clusters[2].link_by_peer[1]
    assert (link.receiver.rejected_future_record_version, link.replication_stall_reason) == (0, "")
    pair.run(6_000, 100)
    assert pair.clusters[2].anti_entropy.is_synced()
    assert describe_peer_status(pair.clusters[2], pair.clusters[2].link_by_peer[1], pair.now) == "has everything"


@pytest.mark.parametrize(
    ("lead_ms", "origin", "counted"), [(3_600_000, 1, "applied"), (3_600_001, 1, "clock_leads"), (0, 0, "bad_frames")]
)
def test_batch_is_applied_only_if_its_last_record_is_valid_too(lead_ms, origin, counted):
    pair = ManualCluster()
    pair.run(1_000, 50)
    records = [
        (DESTINATIONS, b"first", encode_non_tombstone_record(pair.wall(2) << 16, 1, b"")),
        (DESTINATIONS, b"last", encode_non_tombstone_record(pair.wall(2) + lead_ms << 16, origin, b"")),
    ]
    pair.inject_frame(FrameKind.DATA, 1, 2, encode_records(CHANGE_BATCH_HEADER_STRUCT.pack(0), records), 2)
    assert pair.clusters[2].outbox.counters[counted]
    assert len(pair.stores[2].records) == 2 * (counted == "applied")


def test_operations_apply_to_every_tag_and_peer():
    trio = ManualCluster(3, tags=("vip", "other"), timers=ClusterTimers(seed_node_snapshot_wait_ms=0))
    one = trio.clusters[1]
    for tag, node in (("vip", 2), ("other", 3)):
        trio.clusters[node].activate_sharing_tag(tag, trio.now, trio.wall(node))
    trio.run(2_000, 50)
    assert [one.sharing_tags.get(tag).active_node for tag in one.sharing_tags.names] == [2, 3]
    for enabled in (False, True):
        one.set_table_replication(DESTINATIONS, enabled, trio.now)
    assert one.anti_entropy.describe_sync_state() == "comparing with node 2, 3"
    one.set_peers((), {})
    assert (one.link_by_peer, one.anti_entropy.is_synced()) == ({}, True)


def test_rejected_peer_is_logged_once_a_minute():
    one, logged = ManualCluster().clusters[1], []
    hello = encode_frame(ClusterFrame(FrameKind.HELLO, 1, 2, 1, 1, 0, HelloMessage(1, 0, 0, 0, (1,)).encode()))
    for now in (0, 59_999, 60_000):
        one.on_frame(hello, now, WALL + now)
        logged.append([event for event, _ in one.drain_log_events()])
    assert logged == [["node rejected"], [], ["node rejected"]]


def test_relayed_version_from_the_future_is_rejected(pair):
    trio = ManualCluster(3)
    trio.run(7000)
    trio.frame_filter = lambda source, target, frame: {source, target} != {1, 2}
    trio.run(3000)
    trio.put(1, b"call", later=70_000)
    trio.run(1000)
    assert trio.has_record(3, b"call")
    assert not trio.has_record(2, b"call")


def test_full_table_is_reported(pair):
    store = pair.stores[2]
    apply = MemoryStore.merge_peer_record

    def full(*arguments: object) -> None:
        raise TableFull("the table holds its 1 records")

    store.merge_peer_record = full  # type: ignore[method-assign,assignment]
    for key in (b"other", b"call"):
        pair.put(1, key)
        pair.run(50)
    cluster = pair.clusters[2]
    assert cluster.outbox.counters["refused"] == 2
    assert not cluster.anti_entropy.is_synced()
    assert "holds its 1 records" in cluster.anti_entropy.describe_sync_state()
    assert not pair.sent(FrameKind.SNAPSHOT_REQUEST, 2), "a full table requests no snapshot"
    store.merge_peer_record = apply.__get__(store)  # type: ignore[method-assign]
    pair.run(6_000, 50)
    assert pair.has_record(2, b"call")
    assert cluster.anti_entropy.is_synced()
    assert describe_peer_status(cluster, cluster.link_by_peer[1], pair.now) == "has everything"


def test_nodes_with_different_tables_do_not_replicate(pair):
    link = pair.clusters[1].link_by_peer[2]
    hello = HelloMessage(1, 0, 0, 0, (1,)).encode()
    frame = ClusterFrame(FrameKind.HELLO, 1, 2, 1, pair.epochs[2], 0, hello)
    before = link.sender.sent_backlog_position
    pair.clusters[1].on_frame(encode_frame(frame), pair.now, WALL)
    assert link.replication_stall_reason == "it keeps the tables (1,) and we (1, 3)"
    assert link.sender.sent_backlog_position == before
    pair.put(1, b"call")
    pair.run(100)
    assert not pair.has_record(2, b"call")


def root_digests(nodes: ManualCluster) -> set[Any]:
    """Return the distinct checksums that the nodes have computed over all their records."""
    return {each.replication.checksums_of_records.root_digest for each in nodes.clusters.values()}


def test_optional_table_waits_until_every_node_has_it():
    trio = ManualCluster(3, optional_tables=(NEWER_TABLE,), secret_fingerprint=b"the same on all.")
    trio.settings["optional_tables"] = ()
    trio.boot(3)

    def hold(number: int, key: bytes) -> None:
        trio.stores[number].commit(
            NEWER_TABLE, key, encode_non_tombstone_record(WALL + trio.now << 16, number, b"x"), "edge"
        )

    def holders(key: bytes) -> list[int]:
        return [number for number, store in trio.stores.items() if (NEWER_TABLE, key) in store.records]

    def is_listed() -> bool:
        status: Any = replicated_tables_report(trio.clusters[1])["Capabilities"]
        return str(NEWER_TABLE) in {entry["name"] for entry in status}

    hold(1, b"before")
    trio.run(8_000)
    hold(1, b"meanwhile")
    trio.put(1, b"call")
    trio.run(500)
    sent_records = [
        record
        for _, target, frame in trio.frames
        if target == 3 and frame.kind in (FrameKind.DATA, FrameKind.SNAPSHOT)
        for record in decode_records(frame.body, CHANGE_BATCH_HEADER_STRUCT.size)
    ]
    assert sent_records
    assert all(table != NEWER_TABLE for table, _, _ in sent_records)
    assert all(trio.has_record(number, b"call") for number in (2, 3))
    assert all(cluster.anti_entropy.is_synced() for cluster in trio.clusters.values())
    assert len(root_digests(trio)) == 1

    assert not is_listed()
    trio.clusters[3].announce_shutdown()
    trio.settings["optional_tables"] = (NEWER_TABLE,)
    trio.boot(3, keep_tables=True)
    trio.run(8_000)
    hold(2, b"after")
    trio.run(500)
    assert is_listed()
    for key in (b"before", b"meanwhile", b"after"):
        assert holders(key) == [1, 2, 3]
    assert len(root_digests(trio)) == 1


def test_changes_missed_while_a_table_was_hidden_are_fetched_later():
    """Only node 1 peers with the older node."""
    trio = ManualCluster(3, optional_tables=(NEWER_TABLE,), secret_fingerprint=b"the same on all.")
    trio.settings["optional_tables"] = ()
    for cluster in (trio.clusters[2], trio.boot(3)):
        cluster.set_peers((1,), {})
    trio.run(7_000, 50)
    trio.stores[2].commit(NEWER_TABLE, b"key", encode_non_tombstone_record(trio.wall(2) << 16, 2, b"x"), "edge")
    trio.put(2, b"call")
    trio.run(100)
    assert [*trio.stores[1].records] == [(DESTINATIONS, b"call")]
    trio.leave(3)
    trio.run(300)
    assert (NEWER_TABLE, b"key") in trio.stores[1].records


def test_relay_with_the_lower_priority_value_is_chosen():
    trio = ManualCluster(4)
    trio.frame_filter = lambda source, target, frame: {source, target} != {1, 4}
    trio.run(3_000)
    assert trio.clusters[1].link_by_peer[4].next_hop_node_id == 2
    trio.clusters[1].set_peers((2, 3, 4), {2: 90, 3: 10})
    trio.run(500)
    assert trio.clusters[1].link_by_peer[4].next_hop_node_id == 3


def test_heartbeats_use_their_own_channel_and_frames_carry_the_cluster_id():
    trio = ManualCluster(3, cluster=7)
    trio.frame_filter = lambda source, target, frame: {source, target} != {2, 3}
    trio.run(2_000, 50)
    one = trio.clusters[1]
    one.on_frame(encode_frame(ClusterFrame(FrameKind.COUNTS, 7, 2, 3, 1, 0)), trio.now, WALL)
    trio.put(1, b"call")
    one.tick(trio.now + 500, WALL)
    one.announce_shutdown()
    left = {(FrameKind(decode_frame(data).kind).name, channel) for _, channel, data in one.drain_outbox()}
    assert left == {("COUNTS", 0), ("DATA", 0), ("HEARTBEAT", 1), ("BYE", 1)}
    assert {frame.cluster_id for _, _, frame in trio.frames} == {7}
    beats = [frame.sequence for frame in trio.sent(FrameKind.HEARTBEAT, 2)]
    assert beats == [*range(1, len(beats) + 1)]


def test_disabled_node_neither_accepts_nor_relays_frames():
    trio = ManualCluster(3)
    trio.run(1_000, 50)
    one, report = trio.clusters[1], CallAndRateCountsMessage(((1, b"trunk", 4),)).encode()
    one.set_enabled(False)
    for target in (1, 3):
        one.on_frame(encode_frame(ClusterFrame(FrameKind.COUNTS, 1, 2, target, 1, 99, report)), trio.now, WALL)
    assert (one.drain_outbox(), one.profile_and_rate_limit_counts.sum_over_all_nodes(1, b"trunk", trio.now)) == ([], 0)


def test_cluster_honours_its_settings():
    trio = ManualCluster(3, allows_relay_via_peers=False, max_clock_lead_ms=5_000, tables=(3, 1))
    trio.frame_filter = lambda source, target, frame: {source, target} != {1, 3}
    trio.skew_ms[2] = 9_000
    trio.clusters[2].activate_sharing_tag("vip", trio.now, trio.wall(2))
    trio.run(900, 50)
    one = trio.clusters[1]
    assert [(link.next_hop_node_id, link.replication_stall_reason) for link in one.link_by_peer.values()] == [
        (2, ""),
        (0, ""),
    ]
    assert HelloMessage.decode(trio.sent(FrameKind.HELLO)[0].body).replicated_tables == (1, 3)
    assert one.sharing_tags.get("vip").active_node == 0
    trio.skew_ms[2] = 300
    trio.run(500, 50)
    assert one.sharing_tags.get("vip").active_node == 2, "its clock skew is within the limit now"


@pytest.mark.parametrize(("epoch", "position"), [(2, 0), (1, 2)], ids=["other epoch", "future position"])
def test_stream_resumes_only_from_a_valid_epoch_and_position(pair, epoch, position):
    pair.put(1, b"call")
    pair.run(20)
    pair.inject_frame(FrameKind.HELLO, 2, 1, HelloMessage(9, epoch, position, 0, (1, 3)).encode())
    assert [decode_frame(data).body for _, _, data in pair.clusters[1].drain_outbox()] == [
        WelcomeMessage(9, 1, False).encode()
    ]


@pytest.mark.parametrize(("credit", "frames"), [(2, 2), (9, 3)])
def test_smaller_of_send_window_and_credit_applies(credit, frames):
    pair = ManualCluster(send_window_frames=3)
    pair.run(1_500, 50)
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.ACK
    pair.inject_frame(FrameKind.ACK, 2, 1, ReplicationAck(1, credit, False, True).encode())
    for number in range(5):
        pair.put(1, b"%d" % number)
        pair.run(10)
    assert len(pair.sent(FrameKind.DATA)) == frames


def test_settled_version_follows_the_slowest_node():
    trio = ManualCluster(3, max_clock_lead_ms=0)
    trio.run(2_000, 50)
    one, two = trio.clusters[1].replication, trio.clusters[2].replication
    trio.put(1, b"first")
    trio.run(10)
    trio.frame_filter = lambda source, target, frame: (target, frame.kind) != (3, FrameKind.DATA)
    trio.run(100)
    version = trio.put(1, b"second")
    for key in (b"third", b"fourth"):
        trio.run(400, 50)
        trio.put(1, key)
    assert one.fully_replicated_version() <= version
    assert two.fully_replicated_version() == version
    trio.clusters[2].set_peers((1, 3, 4), {})
    assert two.fully_replicated_version() == 0, "the state of a new node is unknown"


def test_a_change_is_stable_once_it_is_confirmed_though_later_ones_are_not():
    pair, versions = ManualCluster(), []
    pair.run(1_500, 50)
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.ACK
    for key in (b"first", b"second"):
        versions.append(pair.put(1, key))
        pair.run(20)
    pair.inject_frame(FrameKind.ACK, 2, 1, ReplicationAck(pair.epochs[1], 32, False, True).encode(), 1)
    pair.run(10)
    assert versions[0] < pair.clusters[1].replication.fully_replicated_until_ms << 16 <= versions[1]


def test_tick_is_due_immediately_while_changes_are_pending(pair):
    one = pair.clusters[1]
    one.set_peers((), {})
    for number in range(1_100):
        pair.put(1, b"%d" % number, None if number % 2 else b"")
    for has_more in (True, True, False):
        assert (one.tick(pair.now, 2 * WALL) == pair.now) == has_more
        assert (one.replication.fully_replicated_until_ms < 2 * WALL) == has_more
    assert (
        one.replication.checksums_of_records.live_record_count,
        one.replication.checksums_of_records.tombstone_record_count,
    ) == (550, 550)


def test_change_from_a_peer_is_not_sent_back(pair):
    for number in (2, 1):
        pair.frames.clear()
        phone = Binding(b"sip:alice@192.0.2.%d" % number, b"c", 1)
        phone.replication_version, phone.origin_node = pair.put(number, b"call", None), number
        pair.stores[number].commit(LOCATION, b"alice", encode_bindings([phone]), "edge")
        pair.run(50)
        assert [frame.sender_node_id for frame in pair.sent(FrameKind.DATA)] == [number]


def test_change_missed_between_hello_and_welcome_prevents_resuming(pair):
    cluster, receiver = pair.clusters[2], pair.clusters[2].link_by_peer[1].receiver
    cluster.set_table_replication(DESTINATIONS, False, pair.now)
    pair.frame_filter = lambda source, target, frame: False
    pair.run(2_000, 100)
    pair.frame_filter = lambda source, target, frame: frame.kind != FrameKind.WELCOME
    pair.run(1_000, 50)
    pair.inject_frame(FrameKind.WELCOME, 1, 2, WelcomeMessage(0, 9, False).encode())
    assert receiver.applied_change_position == 0, "no WELCOME has been accepted"
    cluster.set_table_replication(DESTINATIONS, True, pair.now)
    pair.inject_frame(FrameKind.WELCOME, 1, 2, WelcomeMessage(receiver.last_hello_id, 0, True).encode())
    assert receiver.state == ReplicationLinkState.CATCHING_UP


def test_sync_does_not_wait_for_an_unresponsive_peer():
    trio = ManualCluster(3, timers=ClusterTimers(seed_node_snapshot_wait_ms=0))
    trio.run(2_000, 50)
    trio.clusters[1].set_peers((3,), {})
    trio.clusters[2].resync_now(trio.now)
    trio.run(12_000, 100)
    assert trio.clusters[2].link_by_peer[1].next_hop_node_id == 3
    assert trio.clusters[2].anti_entropy.is_synced()
