"""Encodes and decodes the messages that cluster nodes exchange, and specifies their wire format.
Each message is the body of one frame. The format of the replicated records that some frames carry
is defined elsewhere.

Every decoder reads the fields that it knows, validates each number and skips the rest.

A node sends HELLO to each reachable peer to subscribe to its changes, and retransmits it every 500
ms until WELCOME arrives. The HELLO ID stays the same, so a late response still counts.

HELLO (1):

    u64       HELLO ID
    u64       the peer's epoch for which we have its changes; 0 if we lack some
    u64       position up to which we have them
    u64       our wall clock in milliseconds
    u16       number of tables, then one u8 each, ascending
    16 bytes  fingerprint of our secret
    u8        1, without which release 1.4 would give its calls dialog IDs in another format
    u8        1 if we take part in gateway channel quotas
    u8        number of optional tables, then one u8 each

An optional table is replicated and included in the digests only while every reachable node has it.

Nodes with different tables do not replicate: they need one cluster for each set of tables that they
share. Nor do nodes with different secrets: they would store each other's calls but reject their
requests, because branches and route cookies derive from the secret. The fingerprint is the first
half of HMAC-SHA-256 over `sipherd: which secret a node has` and the `u16` cluster ID; the key is
BLAKE2b-256 of the `[node]` secret. A mismatching HELLO is counted (`hellos_refused`) and gets
no response. Both nodes stay in GREETING, unsynced, and give the reason in their status and once a
minute in the log. Heartbeats and sharing tags continue, so that one node is still active.

A peer whose frames show an unsupported release (proxy/releases.py) is rejected until it restarts:
it gets no route, and only its heartbeats and BYE are read.

WELCOME (2): `u64` HELLO ID · `u64` position from which our changes follow · `u8` resumed. The
stream resumes if the epoch is ours and the position is still in our backlog. Otherwise it starts at
the current position, and the peer must resynchronize.

An unsolicited WELCOME has HELLO ID 0 and means: changes follow from this position; resynchronize
unless you are already there. It goes to a peer that has fallen behind the backlog, and to a peer
that has been reachable for a second without sending HELLO (it has not noticed the outage). While no
change is in flight, it is repeated every second until an ACK for that position has the `synced`
flag.

DATA is accepted only in CATCHING_UP and FOLLOWING. The state table is in `proxy/cluster/link.py`.

DATA (3): the sequence is the batch's end position · `u64` the position that it follows · records.
The batch holds the *current* state of every record changed between the two positions, once each,
because the backlog stores keys rather than values. A receiver at position P applies it if `follows
<= P < end` and moves to `end`. If `end <= P`, it is a duplicate. If `follows > P`, there is a gap
and the receiver requests a retransmission.

ACK (4): the sequence is the receiver's position *after its commit* · `u64` epoch of those changes ·
`u16` credit · `u8` gap · `u8` synced. At most `credit` frames (32) are unacknowledged. `synced`
means that no older change is missing either (FOLLOWING). On `gap` the sender rewinds to that
position, at most once in 100 ms, and treats the receiver as unsynced until it says otherwise.
Unacknowledged frames are retransmitted after 400 ms; the timeout doubles up to 2 s.

A node with a disabled table never reports `synced`, and its `stable` time stops. All nodes keep
their tombstones as if it were down, until it has resynchronized.

A sender keeps its last 65,536 changes. If a peer is further behind, or the change ring overflows,
it sends WELCOME with ID 0. A slow peer costs the sender no further memory and never blocks a
worker.

A peer's change can arrive after a local change to the same record but before that change's ring
entry is read. The merged record then contains data that the peers have not received, so it is
replicated like any other change.

HEARTBEAT (10) is the heartbeat. It goes to every peer every 250 ms regardless of other traffic, and
at once when a peer comes back. The sequence counts heartbeats.

    u64  wall clock in milliseconds
    u64  stable: local changes before this time of our clock have reached every node
    u64  root digest
    u64  our position
    u8   has a baseline
    u8   is a seed
    u16  snapshots being served or deferred
    u8   enabled (0 if an operator has disabled the node)
    u16  number of neighbours; each: u16 node, u8 the link is two-way
    u16  number of sharing tags; each: u64 epoch, u16 holder, u8 name length, name
    u64  steady clock in milliseconds (proxy/dialog/billing/clock_steps.py); 0 if there is none

A node is down after 1500 ms without a heartbeat. A direct route needs two-way connectivity;
otherwise the next hop is the reachable node with the lowest ID that reaches the destination.

BYE (12): the sender is leaving, so do not wait for the timeout. `u8` 1 if it accepts no more calls.

COUNTS (11): the sequence increases with each round · `u16` number of entries (at most 1024); each:
`u64` count, `u8` kind (1 profile, 2 pipe), `u8` name length, name.

Counts are absolute. Changed counts are sent every 200 ms. All counts, including those that fell to
0, are sent every 5 s, and at once when a node becomes reachable or restarts. For each name, the
highest sequence of the highest epoch wins. A count expires after 10 s without a refresh, or when
its node leaves. The cluster's count is the sum over all nodes. A profile count is named by the
profile, a zero byte and the value. It is sent only in clusters that do not replicate dialogs, and
covers only the calls for which the sender is active.

QUOTA_REPORT (13) and QUOTA_ASSIGNMENT (14) distribute gateway channel quotas; see
`QuotaReportMessage` and `QuotaAssignmentMessage`.

PROVISIONED_ROWS (20): messages between storage processes about provisioned rows; see
`proxy/storage/row_messages.py`.

HISTORY_EVENT (21): a registration or call event, encoded by `proxy/shm/history.py`.

HISTORY_EVENT_BATCH (26): several such events, each after its `u16` length.

ANYCAST_HANDOVER (22): a datagram for a transaction in progress on the receiving node; see
`workers/runtime/anycast_messages.py`.

ANYCAST_CALL_DUE (32): the body of a worker's BRIDGED_LEG_WORK_DUE message. The sender has stored a
step in a call that belongs to another node.

ANYCAST_DATAGRAM_COPY (23): a bare datagram. A request means that the sender is processing it. A
response means that the sender does not need it and that the receiver may have forwarded the same
request.

LEASE (33): claims and votes, sent like a heartbeat; see `proxy/cluster/lease/messages.py`.

DROP_CREDENTIALS (24): drop cached credentials. It is retransmitted until DROP_CREDENTIALS_ACK (25)
returns the same body; see `workers/clusterer/credential_sync.py`.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct, error
from typing import NamedTuple

from proxy.cluster.digests import BUCKET_CHECKSUM_ARRAY_BYTES, CHECKSUM_BUCKET_COUNT
from proxy.cluster.settings import SECRET_FINGERPRINT_BYTES
from proxy.errors import BadClusterFrame, UnsupportedPeerVersion
from proxy.limits import bounds

_HELLO_STRUCT = Struct("<QQQQH")
_HELLO_OPTIONS_STRUCT = Struct(f"<{SECRET_FINGERPRINT_BYTES}sBBB")
_WELCOME_STRUCT = Struct("<QQB")
_REPLICATION_ACK_STRUCT = Struct("<QHBB")
_SNAPSHOT_REQUEST_STRUCT = Struct("<QH")
_SNAPSHOT_END_STRUCT = Struct("<QQQ")
_SNAPSHOT_ACK_STRUCT = Struct("<QB")
MAX_STEADY_CLOCK_MS = 1 << 48
_HEARTBEAT_STRUCT = Struct("<QQQQBBHBH")
_HEARTBEAT_PEER_STRUCT = Struct("<HB")
_HEARTBEAT_SHARING_TAG_STRUCT = Struct("<QHB")
_PROFILE_OR_RATE_COUNT_STRUCT = Struct("<QBB")


class FrameKind(IntEnum):
    """Cluster frame types. A node counts and drops frames of an unknown type."""

    HELLO = 1
    WELCOME = 2
    DATA = 3
    ACK = 4
    SNAPSHOT_REQUEST = 5
    SNAPSHOT_DEFERRED = 6
    SNAPSHOT = 7
    SNAPSHOT_END = 8
    SNAPSHOT_ACK = 9
    HEARTBEAT = 10
    COUNTS = 11
    BYE = 12
    QUOTA_REPORT = 13
    QUOTA_ASSIGNMENT = 14
    PROVISIONED_ROWS = 20
    HISTORY_EVENT = 21
    ANYCAST_HANDOVER = 22
    ANYCAST_DATAGRAM_COPY = 23
    DROP_CREDENTIALS = 24
    DROP_CREDENTIALS_ACK = 25
    HISTORY_EVENT_BATCH = 26
    HEALTH = 30
    NODE_REPORT = 31
    ANYCAST_CALL_DUE = 32
    LEASE = 33
    PEER_COMMAND = 50
    PEER_COMMAND_RESULT = 51
    CDR_COPY = 60  # workers/archiver/exchange.py has the body


class HelloMessage(NamedTuple):
    """Cluster message (HELLO) with which a node subscribes to a peer's record changes.

    It states up to which position the sender already has that peer's changes, so that the peer can
    resume from there.
    """

    hello_id: int
    epoch_of_received_changes: int  # the recipient's epoch for which the sender has all changes, or 0
    received_change_position: int
    wall_clock_ms: int
    replicated_tables: tuple[int, ...]
    node_secret_fingerprint: bytes = bytes(SECRET_FINGERPRINT_BYTES)
    supports_gateway_quotas: bool = False  # takes part in gateway channel quotas
    optional_tables: tuple[int, ...] = ()  # tables that a peer need not have

    def encode(self) -> bytes:
        """Serialize this HELLO message into the body of a cluster frame."""
        head = _HELLO_STRUCT.pack(
            self.hello_id,
            self.epoch_of_received_changes,
            self.received_change_position,
            self.wall_clock_ms,
            len(self.replicated_tables),
        )
        options = _HELLO_OPTIONS_STRUCT.pack(
            self.node_secret_fingerprint, 1, self.supports_gateway_quotas, len(self.optional_tables)
        )
        return head + bytes(self.replicated_tables) + options + bytes(self.optional_tables)

    @classmethod
    def decode(cls, body: bytes) -> HelloMessage:
        """Parse the body of a HELLO frame, with which a peer subscribes to this node's record changes."""
        hello_id, epoch, position, wall_ms, count = unpack_integers(_HELLO_STRUCT, body, 0)
        tables = read_bytes(body, _HELLO_STRUCT.size, count)
        offset = _HELLO_STRUCT.size + count
        if len(body) - offset in (0, SECRET_FINGERPRINT_BYTES):
            raise UnsupportedPeerVersion("0.1")
        fingerprint, _, has_quotas, optional_count = _HELLO_OPTIONS_STRUCT.unpack(
            read_bytes(body, offset, _HELLO_OPTIONS_STRUCT.size)
        )
        optional_tables = tuple(read_bytes(body, offset + _HELLO_OPTIONS_STRUCT.size, optional_count))
        return cls(hello_id, epoch, position, wall_ms, tuple(tables), fingerprint, bool(has_quotas), optional_tables)


class WelcomeMessage(NamedTuple):
    """Cluster message that accepts a peer's subscription (HELLO) to the sender's record changes.

    The changes follow from `change_stream_start_position`. Unless `is_replication_resumed` is set,
    the recipient must fetch older changes with a snapshot. A `hello_id` of 0 marks an unsolicited
    WELCOME, for example when the recipient has fallen too far behind.
    """

    hello_id: int
    change_stream_start_position: int
    is_replication_resumed: bool

    def encode(self) -> bytes:
        """Serialize this WELCOME message into the body of a cluster frame."""
        return _WELCOME_STRUCT.pack(self.hello_id, self.change_stream_start_position, self.is_replication_resumed)

    @classmethod
    def decode(cls, body: bytes) -> WelcomeMessage:
        """Parse the body of a WELCOME frame, with which a peer accepts this node's subscription to
        its record changes.
        """
        hello_id, position, is_resumed = unpack_integers(_WELCOME_STRUCT, body, 0)
        return cls(hello_id, position, bool(is_resumed))


# the position that the batch follows; the frame's sequence is its end
CHANGE_BATCH_HEADER_STRUCT = Struct("<Q")
# the request ID; the frame's sequence is its number in the snapshot
SNAPSHOT_HEADER_STRUCT = Struct("<Q")


class ReplicationAck(NamedTuple):
    """Cluster message that acknowledges replicated record changes (not a SIP ACK).

    The sender has stored all of the recipient's changes up to the position in the frame's sequence
    field.
    """

    epoch_of_acked_changes: int  # epoch of the acknowledged changes
    max_frames_in_flight: int
    has_missing_changes: bool  # changes are missing: retransmit from this position
    has_all_changes_up_to_ack: bool  # no older changes are missing either

    def encode(self) -> bytes:
        """Serialize this replication acknowledgement into the body of a cluster frame."""
        return _REPLICATION_ACK_STRUCT.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> ReplicationAck:
        """Parse the body of the cluster frame in which a peer acknowledges replicated changes."""
        epoch, credit, has_gap, is_complete = unpack_integers(_REPLICATION_ACK_STRUCT, body, 0)
        return cls(epoch, credit, bool(has_gap), bool(is_complete))


class SnapshotRequest(NamedTuple):
    """Cluster message (SNAPSHOT_REQUEST) that asks a peer for a snapshot of the records that differ.

    Records are grouped into buckets. The message carries the sender's checksum of each bucket, and
    the peer sends all records of the buckets whose checksums differ from its own.
    """

    request_id: int
    bucket_checksums: bytes

    def encode(self) -> bytes:
        """Serialize this snapshot request into the body of a cluster frame."""
        return _SNAPSHOT_REQUEST_STRUCT.pack(self.request_id, CHECKSUM_BUCKET_COUNT) + self.bucket_checksums

    @classmethod
    def decode(cls, body: bytes) -> SnapshotRequest:
        """Parse the body of a SNAPSHOT_REQUEST frame, in which a peer asks for the records that differ from its own."""
        request_id, buckets = unpack_integers(_SNAPSHOT_REQUEST_STRUCT, body, 0)
        if buckets != CHECKSUM_BUCKET_COUNT:
            raise BadClusterFrame(f"checksums for {buckets} buckets instead of {CHECKSUM_BUCKET_COUNT}")
        return cls(request_id, read_bytes(body, _SNAPSHOT_REQUEST_STRUCT.size, BUCKET_CHECKSUM_ARRAY_BYTES))


class SnapshotEnd(NamedTuple):
    """Cluster message that ends a snapshot, with a record count and checksum to verify it."""

    request_id: int
    record_count: int
    records_checksum: int

    def encode(self) -> bytes:
        """Serialize this end-of-snapshot message into the body of a cluster frame."""
        return _SNAPSHOT_END_STRUCT.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> SnapshotEnd:
        """Parse the body of a SNAPSHOT_END frame, which ends a bulk copy of a peer's records."""
        return cls(*unpack_integers(_SNAPSHOT_END_STRUCT, body, 0))


class SnapshotAck(NamedTuple):
    """Cluster message (SNAPSHOT_ACK) that acknowledges received snapshot frames.

    The frame's sequence field holds the number of the next snapshot frame that the sender expects.
    """

    request_id: int
    has_missing_frames: bool

    def encode(self) -> bytes:
        """Serialize this snapshot acknowledgement into the body of a cluster frame."""
        return _SNAPSHOT_ACK_STRUCT.pack(*self)

    @classmethod
    def decode(cls, body: bytes) -> SnapshotAck:
        """Parse the body of a SNAPSHOT_ACK frame, in which a peer acknowledges part of a bulk copy
        of this node's records.
        """
        request_id, has_gap = unpack_integers(_SNAPSHOT_ACK_STRUCT, body, 0)
        return cls(request_id, bool(has_gap))


class ClusterHeartbeat(NamedTuple):
    """Cluster message (HEARTBEAT) that a node sends periodically to show that it is alive.

    It also carries the node's sync state, the peers that it can reach and its sharing tags.
    """

    wall_clock_ms: int
    fully_replicated_until_ms: int  # the sender's changes before this time have reached every node
    checksum_of_all_records: int
    change_stream_end_position: int  # end of the sender's change stream
    has_completed_initial_sync: bool
    is_seed_node: bool
    pending_snapshot_count: int  # snapshots that the sender is serving or has deferred
    is_node_enabled: bool
    live_peers: tuple[tuple[int, bool], ...]  # live peers, and whether each link is two-way
    sharing_tags: tuple[tuple[str, int, int], ...]  # name, epoch, active node
    steady_clock_ms: int = 0

    def encode(self) -> bytes:
        """Serialize this heartbeat into the body of a cluster frame."""
        pieces = [
            _HEARTBEAT_STRUCT.pack(
                self.wall_clock_ms,
                self.fully_replicated_until_ms,
                self.checksum_of_all_records,
                self.change_stream_end_position,
                self.has_completed_initial_sync,
                self.is_seed_node,
                self.pending_snapshot_count,
                self.is_node_enabled,
                len(self.live_peers),
            )
        ]
        pieces += [_HEARTBEAT_PEER_STRUCT.pack(node, is_two_way) for node, is_two_way in self.live_peers]
        pieces.append(len(self.sharing_tags).to_bytes(2, "little"))
        for name, epoch, active_node in self.sharing_tags:
            text = name.encode()
            pieces += [_HEARTBEAT_SHARING_TAG_STRUCT.pack(epoch, active_node, len(text)), text]
        pieces.append(self.steady_clock_ms.to_bytes(8, "little"))
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> ClusterHeartbeat:
        """Parse a heartbeat frame body."""
        (wall_ms, replicated_until_ms, root, position, is_synced, seed, snapshot_count, enabled, count) = (
            unpack_integers(_HEARTBEAT_STRUCT, body, 0)
        )
        if count > bounds.MAX_CLUSTER_NODES:
            raise BadClusterFrame(f"too many neighbours: {count}")
        offset = _HEARTBEAT_STRUCT.size
        neighbours = []
        for _ in range(count):
            node, is_two_way = unpack_integers(_HEARTBEAT_PEER_STRUCT, body, offset)
            neighbours.append((node, bool(is_two_way)))
            offset += _HEARTBEAT_PEER_STRUCT.size
        tags, offset = cls._decode_sharing_tags(body, offset)
        if offset == len(body):
            raise UnsupportedPeerVersion("0.1")
        steady_ms = int.from_bytes(read_bytes(body, offset, 8), "little")
        return cls(
            wall_ms,
            replicated_until_ms,
            root,
            position,
            bool(is_synced),
            bool(seed),
            snapshot_count,
            bool(enabled),
            tuple(neighbours),
            tags,
            steady_ms if steady_ms < MAX_STEADY_CLOCK_MS else 0,
        )

    @classmethod
    def _decode_sharing_tags(cls, body: bytes, offset: int) -> tuple[tuple[tuple[str, int, int], ...], int]:
        """Decode the sharing tags at `offset` in a heartbeat body; return them and the next offset."""
        count = int.from_bytes(read_bytes(body, offset, 2), "little")
        if count > bounds.MAX_SHARING_TAGS:
            raise BadClusterFrame(f"too many sharing tags: {count}")
        offset += 2
        tags = []
        for _ in range(count):
            epoch, active_node, length = unpack_integers(_HEARTBEAT_SHARING_TAG_STRUCT, body, offset)
            offset += _HEARTBEAT_SHARING_TAG_STRUCT.size
            tags.append((_decode_sharing_tag_name(read_bytes(body, offset, length)), epoch, active_node))
            offset += length
        return tuple(tags), offset


class CallAndRateCountsMessage(NamedTuple):
    """Cluster message (COUNTS) with a node's dialog profile and rate-limit counts.

    Each entry is (kind, name, count), with an absolute count rather than an increment. The frame's
    sequence number determines which values are newer.
    """

    profile_and_rate_counts: tuple[tuple[int, bytes, int], ...]

    def encode(self) -> bytes:
        """Serialize these dialog profile and rate-limit counts into the body of a cluster frame."""
        pieces = [len(self.profile_and_rate_counts).to_bytes(2, "little")]
        for kind, name, count in self.profile_and_rate_counts:
            pieces += [_PROFILE_OR_RATE_COUNT_STRUCT.pack(count, kind, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> CallAndRateCountsMessage:
        """Parse the body of the cluster frame in which a peer reports its dialog profile and rate-limit counts."""
        entry_count = int.from_bytes(read_bytes(body, 0, 2), "little")
        if entry_count > bounds.MAX_CLUSTER_COUNTERS_PER_FRAME:
            raise BadClusterFrame(f"invalid number of counters: {entry_count}")
        offset = 2
        counts = []
        for _ in range(entry_count):
            count, kind, length = unpack_integers(_PROFILE_OR_RATE_COUNT_STRUCT, body, offset)
            offset += _PROFILE_OR_RATE_COUNT_STRUCT.size
            counts.append((kind, read_bytes(body, offset, length), count))
            offset += length
        return cls(tuple(counts))


def decode_snapshot_request_id(body: bytes) -> int:
    """Return the ID of the request for a bulk copy of records (snapshot) that a frame responds to.

    `body` is the body of a SNAPSHOT or SNAPSHOT_DEFERRED frame.
    """
    request_id: int = unpack_integers(SNAPSHOT_HEADER_STRUCT, body, 0)[0]
    return request_id


def unpack_integers(struct_format: Struct, frame_body: bytes, offset: int) -> tuple[int, ...]:
    """Unpack integers at `offset`; raise `BadClusterFrame` if the body is too short."""
    try:
        return struct_format.unpack_from(frame_body, offset)
    except error:
        raise BadClusterFrame(f"a truncated body of {len(frame_body)} bytes") from None


def read_bytes(body: bytes, offset: int, length: int) -> bytes:
    """Return `length` bytes at `offset`; raise `BadClusterFrame` if the body is too short."""
    if offset + length > len(body):
        raise BadClusterFrame(f"a truncated body of {len(body)} bytes")
    return body[offset : offset + length]


def _decode_sharing_tag_name(name: bytes) -> str:
    """Decode a sharing tag name; raise `BadClusterFrame` if it is invalid."""
    if not 0 < len(name) <= bounds.MAX_SHARING_TAG_BYTES:
        raise BadClusterFrame(f"invalid sharing tag name of {len(name)} bytes")
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise BadClusterFrame("a sharing tag name that is not UTF-8") from None
