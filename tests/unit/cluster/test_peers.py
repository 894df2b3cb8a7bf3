"""Authenticated peers that send invalid frames, have another secret or run a newer version."""

from __future__ import annotations

import hmac
from zlib import crc32

import pytest

from proxy.cluster.frames import ClusterFrame, decode_frame, encode_frame, encode_records
from proxy.cluster.link import ReplicationLinkState
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    SNAPSHOT_HEADER_STRUCT,
    FrameKind,
    ReplicationAck,
    SnapshotEnd,
    SnapshotRequest,
)
from proxy.cluster.peer_status import describe_peer_status
from proxy.cluster.settings import make_secret_fingerprint
from proxy.errors import BadClusterFrame
from tests.support.cluster.manual_cluster import WALL, ManualCluster
from tests.support.cluster.simulated_store import DESTINATIONS
from tests.unit.cluster.future_frames import EXTRA_BYTES, LATER_KIND, future_variants, with_extra_fields
from tests.unit.cluster.tape import Player, load, result


def state_of(pair: ManualCluster) -> list[object]:
    cluster = pair.clusters[2]
    receiver, sending = cluster.link_by_peer[1].receiver, cluster.link_by_peer[1].sender
    return [
        dict(pair.stores[2].records),
        (
            receiver.state,
            receiver.peer_start_epoch,
            receiver.applied_change_position,
            receiver.rejected_future_record_version,
        ),
        (sending.sent_backlog_position, sending.acked_backlog_position, sending.is_peer_synced),
        (cluster.replication.checksums_of_records.root_digest, cluster.replication.version_clock.last_version),
        (
            cluster.anti_entropy.incoming_snapshot,
            cluster.anti_entropy.outgoing_snapshot,
            cluster.anti_entropy.has_completed_initial_sync,
        ),
        cluster.sharing_tags.tag_states_for_heartbeat(),
    ]


def hostile_frames(pair: ManualCluster) -> list[ClusterFrame]:
    epoch = pair.epochs[1]
    good = (DESTINATIONS, b"key", b"\x01" + bytes(7) + b"\x01" + bytes(7))

    def data(*records: tuple[int, bytes, bytes]) -> bytes:
        return encode_records(
            CHANGE_BATCH_HEADER_STRUCT.pack(pair.clusters[2].link_by_peer[1].receiver.applied_change_position),
            [*records],
        )

    def frame(kind: int, body: bytes, sequence: int = 99, **other: int) -> ClusterFrame:
        to = {"cluster_id": 1, "sender_node_id": 1, "destination_node_id": 2, "sender_start_epoch": epoch, **other}
        return ClusterFrame(kind, sequence=sequence, body=body, **to)

    return [
        frame(FrameKind.DATA, data(good, (77, b"key", b"unknown table"))),
        frame(FrameKind.DATA, data(good, (DESTINATIONS, b"key", b"short"))),
        frame(FrameKind.DATA, data(good, (1, b"alice", b"no location record"))),
        frame(FrameKind.DATA, data(good)[:-1]),
        frame(FrameKind.DATA, b""),
        frame(FrameKind.SNAPSHOT, encode_records(SNAPSHOT_HEADER_STRUCT.pack(5), [good])),
        frame(FrameKind.SNAPSHOT_END, SnapshotEnd(5, 0, 0).encode(), 0),
        frame(FrameKind.ACK, ReplicationAck(pair.epochs[2], 1, False, True).encode(), 2**40),
        frame(FrameKind.ACK, ReplicationAck(77, 1, True, True).encode(), 0),
        frame(
            FrameKind.SNAPSHOT_REQUEST,
            SnapshotRequest(1, pair.clusters[1].replication.checksums_of_records.bucket_checksums).encode()[:-1],
        ),
        frame(FrameKind.HELLO, b"?"),
        frame(FrameKind.WELCOME, bytes(17)),
        frame(FrameKind.COUNTS, b"\xff\xff"),
        frame(FrameKind.HEARTBEAT, b"\x00" * 10),
        frame(200, b"a later kind"),
        frame(FrameKind.DATA, data(good), cluster_id=9),
        frame(FrameKind.DATA, data(good), sender_node_id=9),
        frame(FrameKind.DATA, data(good), destination_node_id=9),
        frame(FrameKind.BYE, b"", destination_node_id=1),
        frame(FrameKind.SNAPSHOT, encode_records(SNAPSHOT_HEADER_STRUCT.pack(5), [(77, b"key", b"x")])),
        frame(FrameKind.DATA, data(good, (DESTINATIONS, b"", good[2]))),
    ]


@pytest.mark.parametrize("index", range(21))
def test_hostile_frames_change_nothing(pair, index):
    pair.put(2, b"own")
    pair.run(50)
    before = state_of(pair)
    cluster = pair.clusters[2]
    counted = sum(cluster.outbox.counters.values())
    cluster.on_frame(encode_frame(hostile_frames(pair)[index]), pair.now, WALL + pair.now)
    assert state_of(pair) == before
    refused = sum(cluster.outbox.counters.values()) - counted
    assert refused == (0 if index in (5, 6, 7, 8, 11) else 1)


# -- Nodes with different [node] secrets could not continue each other's calls --------------------


def pair_with_fingerprints(first: bytes, second: bytes) -> ManualCluster:
    """Return two nodes started with the given secret fingerprints."""
    pair = ManualCluster(secret_fingerprint=first)
    pair.settings = {"secret_fingerprint": second}
    pair.boot(2)
    return pair


def test_nodes_with_different_secrets_do_not_sync_and_report_it():
    pair = pair_with_fingerprints(make_secret_fingerprint(b"one", 1), make_secret_fingerprint(b"another", 1))
    pair.put(1, b"call")
    pair.run(125_000, 50)
    for number, peer in ((1, 2), (2, 1)):
        cluster = pair.clusters[number]
        link = cluster.link_by_peer[peer]
        assert link.next_hop_node_id == peer, "the nodes reach each other directly"
        assert link.receiver.state == ReplicationLinkState.GREETING
        assert not cluster.anti_entropy.is_synced()
        assert "its [node] secret differs from ours" in cluster.anti_entropy.describe_sync_state()
        text = f"node {peer}: its [node] secret differs from ours"
        assert [detail for event, detail in cluster.drain_log_events() if event == "node rejected"] == [text] * 3
        assert cluster.outbox.counters["hellos_refused"] > 100
    assert not pair.has_record(2, b"call")
    assert not pair.sent(FrameKind.WELCOME) + pair.sent(FrameKind.DATA) + pair.sent(FrameKind.SNAPSHOT)
    pair.clusters[1].activate_sharing_tag("vip", pair.now, WALL + pair.now)
    pair.run(100)
    assert pair.clusters[2].sharing_tags.get("vip").active_node == 1, "sharing tags are still replicated"


def test_secret_fingerprint_matches_the_protocol():
    """Other implementations must compute the same value."""
    hashed_text = b"sipherd: which secret a node has\x02\x01"
    assert make_secret_fingerprint(b"key", 0x102) == hmac.digest(b"key", hashed_text, "sha256")[:16]
    assert make_secret_fingerprint(b"key", 1) != make_secret_fingerprint(b"key", 2)


# Rolling upgrade: this version peers with a newer one that sends unknown fields and frames.


class Upgrade(ManualCluster):
    """A cluster whose node 1 runs a newer version and sends longer and unknown frames."""

    def deliver(self, source: int, target: int, data: bytes) -> None:
        for variant in future_variants(data) if source == 1 else [data]:
            super().deliver(source, target, variant)


@pytest.mark.parametrize("stream", ["version-1.txt", "later-minor.txt"])
def test_recorded_stream_is_replayed_correctly(stream):
    """The current code peers with the recorded version, or with a later minor version."""
    frames, came_of_it = load(stream)
    player = Player()
    assert player.play(frames[:-1]) == len(frames) - 1
    cluster = player.cluster
    receiver = cluster.link_by_peer[1].receiver
    assert (receiver.state, cluster.anti_entropy.is_synced()) == (ReplicationLinkState.FOLLOWING, True)
    assert player.play(frames[-1:]) == 1
    assert not cluster.membership.is_peer_alive(1, player.now), "the peer has sent BYE"
    assert result(cluster) == came_of_it
    assert player.counted == 4
    assert not cluster.outbox.counters["bad_frames"]
    kinds = {frame[3] for frame in frames}
    since = {kind for kind in FrameKind if kind > FrameKind.BYE}
    assert kinds >= set(FrameKind) - {FrameKind.SNAPSHOT_DEFERRED} - since, "the recording contains every frame kind"
    assert cluster.outbox.counters["unknown_frames"] == sum(f[3] == LATER_KIND for f in frames)


def test_two_versions_share_a_cluster():
    pair = Upgrade(2)
    for number in range(300):
        pair.put(1, b"before %d" % number)
        pair.put(2, b"here %d" % number)
    pair.run(8_000)
    for number in range(300):
        pair.put(1, b"live %d" % number)
    pair.put(1, b"before 7", None)
    pair.run(2_000)
    one, two = pair.clusters[1], pair.clusters[2]
    assert one.replication.checksums_of_records.root_digest == two.replication.checksums_of_records.root_digest
    assert two.replication.checksums_of_records.live_record_count == 899
    assert two.link_by_peer[1].receiver.state == ReplicationLinkState.FOLLOWING
    assert two.anti_entropy.is_synced()
    assert not two.outbox.counters["bad_frames"]
    assert two.outbox.counters["unknown_frames"] > 10


def test_frame_of_a_later_version_is_decoded():
    frame = ClusterFrame(FrameKind.HEARTBEAT, 1, 1, 2, 3, 4, b"body")
    read = decode_frame(with_extra_fields(encode_frame(frame)))
    assert (read.kind, read.sender_node_id, read.sender_start_epoch, read.sequence) == (FrameKind.HEARTBEAT, 1, 3, 4)
    assert read.body == b"body" + EXTRA_BYTES


def test_frame_version_zero_is_rejected():
    data = bytearray(with_extra_fields(encode_frame(ClusterFrame(FrameKind.HEARTBEAT, 1, 1, 2, 3, 4))))
    data[2] = 0
    data[40:44] = crc32(bytes(data[:40])).to_bytes(4, "little")
    with pytest.raises(BadClusterFrame, match="version 0"):
        decode_frame(bytes(data))


@pytest.mark.parametrize("kind", [FrameKind.HELLO, FrameKind.HEARTBEAT])
def test_peer_of_an_unsupported_release_is_rejected_by_name_until_it_restarts(kind):
    pair = ManualCluster()
    pair.run(8_000)
    cluster, link = pair.clusters[1], pair.clusters[1].link_by_peer[2]
    cluster.drain_log_events()
    missing_bytes = 3 if kind == FrameKind.HELLO else 8
    for _ in range(2):
        pair.inject_frame(kind, 2, 1, pair.sent(kind, 2)[-1].body[:-missing_bytes])
    pair.put(1, b"ours")
    pair.put(2, b"theirs")
    pair.run(8_000)
    text = "runs sipherd 0.1: upgrade it to 1.4 first, or stop all nodes to upgrade them"
    assert [detail for event, detail in cluster.drain_log_events() if event == "node rejected"] == [f"node 2 {text}"]
    assert describe_peer_status(cluster, link, pair.now) == text
    assert (pair.has_record(2, b"ours"), pair.has_record(1, b"theirs")) == (False, False)
    pair.boot(2, keep_tables=True)
    pair.run(8_000)
    assert (pair.has_record(2, b"ours"), pair.has_record(1, b"theirs")) == (True, True)
