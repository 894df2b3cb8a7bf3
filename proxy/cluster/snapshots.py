"""Snapshots: copying from a peer the replicated records that may differ from the local ones.

Records are grouped into hash buckets with one checksum each. The peer that sends the snapshot (the
donor) sends all records of the buckets whose checksums differ. An empty node differs in every
bucket and gets everything; a node that missed a few changes gets a few buckets. This is the only
catch-up and repair mechanism.

- SNAPSHOT_REQUEST (5): `u64` request ID, increasing · `u16` 4096 · `u64` the
  requester's checksum of each bucket.
- SNAPSHOT_DEFERRED (6): `u64` request ID. The donor is busy or is still scanning its
  tables.
- SNAPSHOT (7): the sequence is the frame number, from 0 · `u64` request ID · records
  of the differing buckets, including tombstones.
- SNAPSHOT_END (8): the sequence is the number of frames · `u64` request ID · `u64`
  number of records · `u64` digest, the sum of `mix64(key hash ^ body hash)` over the
  records sent.
- SNAPSHOT_ACK (9): the sequence is the next expected frame · `u64` request ID · `u8`
  gap.

Rules:

- A node sends one snapshot at a time and receives one at a time. Live changes continue
  in parallel. At most 16 snapshot frames of about 16 KiB are in flight.
- The donor compares the buckets once its checksums include all its changes so far.
  Later changes arrive as DATA frames.
- One SNAPSHOT_ACK may cover several frames. Out-of-order frames are dropped, and
  unacknowledged frames are retransmitted.
- Five seconds without progress abort the snapshot. A donor that has scanned its tables
  for one second therefore sends a frame even if the frame is empty.
- The snapshot is complete only if the frame count, record count and digest match what
  arrived. The receiver then has everything that the donor had.

A node compares its checksums with a peer's at once when the link is in state CATCHING_UP, 5 s after
a link recovers, and then every 30 s. The periodic comparison is skipped if the checksum over all
records (root digest) in the peer's recent heartbeats matched the local one. Lost data is therefore
always repaired, whatever the cause.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from proxy.cluster.digests import digest_bucket_index, hash_bytes
from proxy.cluster.frames import ReplicatedRecord, encode_records
from proxy.cluster.messages import SNAPSHOT_HEADER_STRUCT, SnapshotEnd
from proxy.cluster.store import ReplicatedTables
from proxy.limits import bounds
from proxy.shm.hash_functions import hash_64bit_words, mix64

# Kept small because this work delays other processes that wait for the CPU.
_RECORDS_PER_SNAPSHOT_SCAN = 64
_MAX_SCANS_PER_LOOP_PASS = 8
_MAX_FRAMES_PER_LOOP_PASS = 1
_MAX_BATCH_RECORDS = bounds.MAX_REPLICATION_BATCH_RECORDS
_MAX_CLUSTER_SNAPSHOT_FRAME_BYTES = bounds.MAX_CLUSTER_SNAPSHOT_FRAME_BYTES
_U64_MASK = 0xFFFF_FFFF_FFFF_FFFF  # a literal this large would be compiled to a Python int


def snapshot_checksum(records: list[ReplicatedRecord]) -> int:
    """Return a checksum over the replicated records of a snapshot that does not depend on their order."""
    total = 0
    for table, key, body in records:
        total = (total + mix64(hash_bytes(key, table) ^ hash_64bit_words(body, 0))) & _U64_MASK
    return total


def _filter_by_bucket(records: list[ReplicatedRecord], bucket_mask: bytes) -> list[ReplicatedRecord]:
    """Return the records that belong in a snapshot because their checksum bucket differs.

    `bucket_mask` has one byte per bucket, which is 1 if the peer's checksum differs from the local
    one.
    """
    selected: list[ReplicatedRecord] = []
    p = bucket_mask
    for record in records:
        table, key, _ = record
        if p[digest_bucket_index(table, key)]:
            selected.append(record)
    return selected


def count_records_fitting_frame(records: list[ReplicatedRecord]) -> int:
    """Return how many records from the start of `records` fit into one snapshot frame."""
    size = 0
    count = 0
    for _, key, body in records:
        size += len(key) + len(body)
        count += 1
        if size >= _MAX_CLUSTER_SNAPSHOT_FRAME_BYTES or count == _MAX_BATCH_RECORDS:
            break
    return count


@dataclass(slots=True)
class IncomingSnapshot:
    """The progress of a snapshot of replicated records that this node is receiving from a peer."""

    source_node: int
    request_id: int
    is_source_node_synced: bool
    requested_at: int
    last_progress_at: int
    next_frame_number: int = 0  # the number of the next frame
    record_count: int = 0
    records_checksum: int = 0
    changed_record_count: int = 0  # number of records that changed local data
    has_source_responded: bool = False
    is_ack_pending: bool = False
    has_missing_frames: bool = False  # the pending SNAPSHOT_ACK requests a retransmission

    def add_frame_if_in_order(self, frame_number: int, records: list[ReplicatedRecord], now: int) -> bool:
        """Add a received snapshot frame to the running record count and checksum.

        Return False if the frame is out of order and must be ignored.
        """
        if frame_number != self.next_frame_number:
            return False
        self.next_frame_number += 1
        self.record_count += len(records)
        self.records_checksum = (self.records_checksum + snapshot_checksum(records)) & _U64_MASK
        self.last_progress_at = now
        self.has_source_responded = True
        return True

    def is_complete(self, frame_count: int, end_message: SnapshotEnd) -> bool:
        """Return True if the whole snapshot has arrived.

        The frame count, record count and checksum must all match those in the peer's SNAPSHOT_END
        message.
        """
        return (frame_count, end_message.record_count, end_message.records_checksum) == (
            self.next_frame_number,
            self.record_count,
            self.records_checksum,
        )


@dataclass(slots=True)
class OutgoingSnapshot:
    """The state of a bulk copy (snapshot) of replicated records that this node is sending to a
    peer: what has been scanned, sent and acknowledged.
    """

    peer: int
    request_id: int
    requested_bucket_mask: bytes  # one byte per bucket
    excluded_tables: set[int]  # tables that are not replicated
    last_progress_at: int
    scan_cursor: int = 0
    is_scan_finished: bool = False
    next_frame_number: int = 0
    record_count: int = 0
    records_checksum: int = 0
    unsent_records: list[ReplicatedRecord] = field(default_factory=list)
    frames_in_flight: deque[tuple[int, bytes]] = field(default_factory=deque)
    end_message: SnapshotEnd | None = None
    is_end_message_sent: bool = False
    is_end_message_acked: bool = False
    last_sent_at: int = 0

    def next_frames(self, store: ReplicatedTables, window: int) -> list[tuple[int, bytes]]:
        """Return the next frames of the snapshot to send, as (frame number, body).

        At most `window` frames may be unacknowledged at a time.
        """
        frames: list[tuple[int, bytes]] = []
        scans = 0
        while (
            self.end_message is None
            and len(self.frames_in_flight) < window
            and len(frames) < _MAX_FRAMES_PER_LOOP_PASS
            and scans < _MAX_SCANS_PER_LOOP_PASS
        ):
            if not self.is_scan_finished and count_records_fitting_frame(self.unsent_records) == len(
                self.unsent_records
            ):
                self._scan_next_records(store)
                scans += 1
            elif self.unsent_records:
                frames.append(self.build_frame())
            else:
                self.end_message = SnapshotEnd(self.request_id, self.record_count, self.records_checksum)
        return frames

    def _scan_next_records(self, store: ReplicatedTables) -> None:
        records, self.scan_cursor = store.scan_records(self.scan_cursor, _RECORDS_PER_SNAPSHOT_SCAN)
        self.is_scan_finished = self.scan_cursor == 0
        if self.excluded_tables:
            records = [record for record in records if record[0] not in self.excluded_tables]
        self.unsent_records += _filter_by_bucket(records, self.requested_bucket_mask)

    def build_frame(self) -> tuple[int, bytes]:
        """Build the next snapshot frame from the records scanned so far."""
        count = count_records_fitting_frame(self.unsent_records)
        records = self.unsent_records[:count]
        del self.unsent_records[:count]
        frame = (self.next_frame_number, encode_records(SNAPSHOT_HEADER_STRUCT.pack(self.request_id), records))
        self.next_frame_number += 1
        self.record_count += count
        self.records_checksum = (self.records_checksum + snapshot_checksum(records)) & _U64_MASK
        self.frames_in_flight.append(frame)
        return frame

    def on_ack(self, next_frame_number: int, now: int) -> None:
        """Discard the sent snapshot frames below `next_frame_number`, which the peer has acknowledged."""
        while self.frames_in_flight and self.frames_in_flight[0][0] < next_frame_number:
            self.frames_in_flight.popleft()
            self.last_progress_at = now

    @property
    def are_records_acked(self) -> bool:
        """True if the peer has acknowledged every record of this snapshot.

        The SNAPSHOT_END frame, which follows the records, may still be unacknowledged.
        """
        return self.end_message is not None and not self.frames_in_flight


def choose_snapshot_source(
    node: int,
    peers_due_for_sync: list[int],
    synced_peers: set[int],
    snapshot_count_by_peer: dict[int, int],
    has_complete_copy: bool,
) -> int:
    """Return the peer from which to request the next data snapshot, or 0 if there is none.

    A node without a complete copy of the data (`has_complete_copy` is False) chooses among
    `synced_peers`, if there are any. Otherwise the candidates are `peers_due_for_sync`, the peers
    with which a data comparison is due.

    The candidate with the fewest snapshots to serve is chosen. Ties are broken by this node's ID,
    `node`, so that nodes that join together choose different peers.
    """
    candidates = sorted(synced_peers) if not has_complete_copy and synced_peers else sorted(peers_due_for_sync)
    if not candidates:
        return 0
    start = node % len(candidates)
    rotated = candidates[start:] + candidates[:start]
    return min(rotated, key=lambda peer: snapshot_count_by_peer.get(peer, 0))
