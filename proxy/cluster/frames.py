"""The format of the frames that cluster nodes exchange: a 44-byte header, a body, and the
replicated records in the body.

All integers are little-endian. Unknown trailing fields are skipped, so that two software versions
can share a cluster.

    0   u16     0x5053
    2   u8      the sender's protocol version, 1
    3   u8      kind
    4   u16     header length, 44; a later version may use a longer header
    6   u16     cluster
    8   u16     sender, not 0: the node that created the frame
    10  u16     destination
    12  u8      hops: the number of nodes that have relayed it
    13  u8, u16 zero
    16  u32     body length
    20  u64     the sender's epoch, not 0
    28  u64     sequence; its meaning depends on the kind
    36  u32     CRC-32 (zlib) of the body
    40  u32     CRC-32 of bytes 0 to 39

A frame has at most 1,048,576 bytes. It is dropped and counted (`bad_frames`) if it is shorter than
its header, has a wrong length, magic number or checksum, or comes from an unknown node or cluster.
Unknown kinds are dropped and counted separately. The whole frame, including every length and
record, is validated before any part is processed.

A frame whose epoch is lower than one already seen from its sender is dropped (`stale_frames`). A
higher epoch means that the peer has restarted: its position is reset to 0, the send state is
discarded, and the HELLO handshake is repeated.

A node relays a frame for another destination if hops is 0 and it has two-way connectivity with that
destination. It sets hops to 1 and recomputes the checksum. Otherwise it drops the frame. Heartbeats
and BYE are never relayed. One broken link among three nodes therefore costs only an extra hop.
`rerouting = false` disables relaying.

DATA and SNAPSHOT carry records: a `u32` count (at most 4096), then for each record:

    0   u32 record length, including this header
    4   u8  table
    5   u8  zero
    6   u16 key length (at most 1024)
    8   u32 body length (at most 262,144)
    12      key, body, and fields of later versions
"""

from __future__ import annotations

from struct import Struct
from zlib import crc32

import cython

from proxy.errors import BadClusterFrame
from proxy.limits import bounds
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, put_u16, put_u32

FRAME_MAGIC = 0x5053  # "SP"
PROTOCOL_VERSION = 1
FRAME_HEADER_BYTES = 44
RECORD_HEADER_BYTES = 12
_RECORD_HEADER_PLACEHOLDER = bytes(RECORD_HEADER_BYTES)
ReplicatedRecord = tuple[int, bytes, bytes]  # table, key, body
# the last two fields are the CRC-32 of the body and of the header
FRAME_HEADER_STRUCT = Struct("<HBBHHHHBBHIQQII")

# Cython compiles these to C constants.
MAX_RECORDS_PER_CLUSTER_FRAME = bounds.MAX_RECORDS_PER_CLUSTER_FRAME
_MAX_RECORD_KEY_BYTES = bounds.MAX_REPLICATED_KEY_BYTES
_MAX_RECORD_BODY_BYTES = bounds.MAX_REPLICATED_RECORD_BYTES


class ClusterFrame:
    """A decoded message between cluster nodes: its type, sender, destination, sequence number and
    body. It also carries the sender's start epoch, a number that identifies the sender's current
    process run.
    """

    __slots__ = (
        "body",
        "cluster_id",
        "destination_node_id",
        "kind",
        "relay_hop_count",
        "sender_node_id",
        "sender_start_epoch",
        "sequence",
    )

    def __init__(
        self,
        kind: int,
        cluster_id: int,
        sender_node_id: int,
        destination_node_id: int,
        sender_start_epoch: int,
        sequence: int,
        body: bytes = b"",
        relay_hop_count: int = 0,
    ) -> None:
        self.kind = kind
        self.cluster_id = cluster_id
        self.sender_node_id = sender_node_id
        self.destination_node_id = destination_node_id
        self.sender_start_epoch = sender_start_epoch
        self.sequence = sequence
        self.body = body
        self.relay_hop_count = relay_hop_count

    def __repr__(self) -> str:
        route = f"{self.sender_node_id}>{self.destination_node_id}"
        return f"<Frame {self.kind} {route} {self.sender_start_epoch}.{self.sequence} {len(self.body)} bytes>"


def encode_frame(frame: ClusterFrame, body_crc: int = -1) -> bytes:
    """Serialize a cluster frame. Pass `body_crc` if the body's CRC-32 is already known."""
    head = FRAME_HEADER_STRUCT.pack(
        FRAME_MAGIC,
        PROTOCOL_VERSION,
        frame.kind,
        FRAME_HEADER_BYTES,
        frame.cluster_id,
        frame.sender_node_id,
        frame.destination_node_id,
        frame.relay_hop_count,
        0,
        0,
        len(frame.body),
        frame.sender_start_epoch,
        frame.sequence,
        crc32(frame.body) if body_crc < 0 else body_crc,
        0,
    )[: FRAME_HEADER_BYTES - 4]
    return b"".join((head, crc32(head).to_bytes(4, "little"), frame.body))


def decode_frame(data: bytes) -> ClusterFrame:
    """Parse and validate a cluster frame; raise `BadClusterFrame` if it is malformed."""
    size = len(data)
    if not FRAME_HEADER_BYTES <= size <= bounds.MAX_CLUSTER_FRAME_BYTES:
        raise BadClusterFrame(f"invalid frame size: {size} bytes")
    fields = FRAME_HEADER_STRUCT.unpack_from(data)
    magic, version, kind, header, cluster, sender, destination, hops, _, _ = fields[:10]
    length, epoch, sequence, body_sum, head_sum = fields[10:]
    if magic != FRAME_MAGIC:
        raise BadClusterFrame("not a frame of this protocol")
    if version < PROTOCOL_VERSION or not FRAME_HEADER_BYTES <= header <= size or header + length != size:
        raise BadClusterFrame(f"invalid frame: version {version}, header size {header}, body size {length}")
    if crc32(data[: FRAME_HEADER_BYTES - 4]) != head_sum:
        raise BadClusterFrame("the checksum of a frame's header is wrong")
    body = data[header:]
    if crc32(body) != body_sum:
        raise BadClusterFrame("the checksum of a frame's body is wrong")
    if sender == 0 or epoch == 0:
        raise BadClusterFrame("the frame has no sender")
    return ClusterFrame(kind, cluster, sender, destination, epoch, sequence, body, hops)


def encode_records(body_prefix: bytes, records: list[ReplicatedRecord]) -> bytes:
    """Return the body of a cluster frame: `body_prefix`, followed by the encoded `records`. Each
    record is a tuple of table ID, key and record body.
    """
    builder = BytesBuilder()
    builder.add(body_prefix)
    builder.add(len(records).to_bytes(4, "little"))
    for table, key, body in records:
        append_frame_record(builder, table, key, body)
    return builder.to_bytes()


def append_frame_record(buffer: BytesBuilder, table: int, key: bytes, body: bytes) -> int:
    """Append one replicated record (table ID, key and body) to the frame body in `buffer`."""
    offset = buffer.length
    buffer.add(_RECORD_HEADER_PLACEHOLDER)
    p = buffer.buffer
    put_u32(p, offset, RECORD_HEADER_BYTES + len(key) + len(body))
    p[offset + 4] = table
    put_u16(p, offset + 6, len(key))
    put_u32(p, offset + 8, len(body))
    buffer.add(key)
    buffer.add(body)
    return 0


def decode_records(data: bytes, offset: int) -> list[ReplicatedRecord]:
    """Parse the replicated table records in a cluster frame's body, starting at `offset`. Raise
    `BadClusterFrame` if a length field is invalid.
    """
    p = data
    size = len(data)
    if offset + 4 > size:
        raise BadClusterFrame("a records frame is truncated before its record count")
    count = get_u32(p, offset)
    offset += 4
    if count > MAX_RECORDS_PER_CLUSTER_FRAME:
        raise BadClusterFrame(f"invalid record count: {count}")
    records: list[ReplicatedRecord] = []
    for _ in range(count):
        if offset + RECORD_HEADER_BYTES > size:
            raise BadClusterFrame("a record starts beyond the end of its frame")
        length = get_u32(p, offset)
        key_size = p[offset + 6] | p[offset + 7] << 8
        body_size = get_u32(p, offset + 8)
        if key_size > _MAX_RECORD_KEY_BYTES or body_size > _MAX_RECORD_BODY_BYTES:
            raise BadClusterFrame(f"invalid record: key size {key_size}, body size {body_size}")
        if RECORD_HEADER_BYTES + key_size + body_size > length or length > size - offset:
            raise BadClusterFrame(f"a record of {length} bytes does not fit into its frame")
        key_at = offset + RECORD_HEADER_BYTES
        body_at = key_at + key_size
        records.append((p[offset + 4], data[key_at:body_at], data[body_at : body_at + body_size]))
        offset += length
    return records
