"""Fuzzing seeds for cluster frames: one valid frame of each kind."""

from __future__ import annotations

from hypothesis import strategies as st

from proxy.cluster.digests import AntiEntropyDigests
from proxy.cluster.frames import ClusterFrame, encode_frame, encode_records
from proxy.cluster.merge import encode_non_tombstone_record, encode_tombstone
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    SNAPSHOT_HEADER_STRUCT,
    CallAndRateCountsMessage,
    ClusterHeartbeat,
    FrameKind,
    HelloMessage,
    ReplicationAck,
    SnapshotAck,
    SnapshotEnd,
    SnapshotRequest,
    WelcomeMessage,
)
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.decoded import encode_dialog_record as encode_dialog
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED, FLAG_OPTIONS_PING_CALLEE, FLAG_REINVITE_PING_CALLER
from proxy.dialog.states import DialogState, EndReason
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG

WALL = 1_700_000_000_000


def location() -> bytes:
    """Return a location record with a binding and a tombstone."""
    live, tombstone = Binding(b"sip:a@192.0.2.1", b"call", 7), Binding(b"sip:b@192.0.2.1")
    live.replication_version, live.origin_node, live.instance, live.reg_id = (WALL << 16, 1, b"<urn:uuid:1>", 1)
    tombstone.replication_version, tombstone.origin_node, tombstone.flags, tombstone.expires_at = (
        WALL << 16 | 1,
        1,
        TOMBSTONE_FLAG,
        1,
    )
    return encode_bindings([live, tombstone])


def dialog() -> bytes:
    """Return the record of a confirmed dialog that also had another early branch."""
    return encode_dialog(
        DialogRecord(
            b"call\0tag",
            node=1,
            state=DialogState.CONFIRMED,
            version=WALL << 16,
            owner_node=1,
            created_ms=WALL,
            answered_ms=WALL + 1,
            timeout_at=WALL // 1000 + 99,
            flags=FLAG_REINVITE_PING_CALLER | FLAG_OPTIONS_PING_CALLEE | FLAG_END_REQUESTED,
            end_reason=EndReason.MI_TERMINATION,
            variables={b"account": b"4711"},
            profiles=[(b"caller", b"alice")],
            caller=LegRecord(b"tag", b"sip:a@192.0.2.1", b"<sip:p;lr>", b"192.0.2.9:5060", sdp=b"v=0"),
            callees=[
                LegRecord(b"x", b"sip:x@192.0.2.2", b"", b"192.0.2.9:5060", DialogState.DELETED),
                LegRecord(b"to", b"sip:b@192.0.2.2", b"<sip:q;lr>", b"192.0.2.9:5060", DialogState.CONFIRMED),
            ],
        )
    )


RECORDS = [
    (1, b"alice@example.com", location()),
    (3, b"1 192.0.2.1:5060", encode_non_tombstone_record(WALL << 16, 1, b"payload", WALL // 1000 + 99)),
    (3, b"1 192.0.2.2:5060", encode_tombstone(WALL << 16, 1)),
]
BODIES = {
    FrameKind.HELLO: HelloMessage(1, 0, 0, WALL, (1, 2, 3)).encode(),
    FrameKind.WELCOME: WelcomeMessage(1, 0, False).encode(),
    FrameKind.DATA: encode_records(CHANGE_BATCH_HEADER_STRUCT.pack(0), RECORDS),
    FrameKind.ACK: ReplicationAck(1, 32, False, True).encode(),
    FrameKind.SNAPSHOT_REQUEST: SnapshotRequest(1, AntiEntropyDigests().bucket_checksums).encode(),
    FrameKind.SNAPSHOT_DEFERRED: SNAPSHOT_HEADER_STRUCT.pack(1),
    FrameKind.SNAPSHOT: encode_records(SNAPSHOT_HEADER_STRUCT.pack(1), RECORDS),
    FrameKind.SNAPSHOT_END: SnapshotEnd(1, 3, 0).encode(),
    FrameKind.SNAPSHOT_ACK: SnapshotAck(1, False).encode(),
    FrameKind.HEARTBEAT: ClusterHeartbeat(
        WALL, 0, 0, 1, True, False, 0, True, ((1, True),), (("vip", WALL << 16 | 2, 2),)
    ).encode(),
    FrameKind.COUNTS: CallAndRateCountsMessage(((1, b"trunk", 3),)).encode(),
    FrameKind.BYE: b"",
}


def make_frame(kind: int, body: bytes, sequence: int = 1, epoch: int = 1) -> bytes:
    """Build a frame from node 2 to node 1 with valid checksums around any body."""
    return encode_frame(ClusterFrame(kind, 1, 2, 1, epoch, sequence, body))


SEEDS = [make_frame(kind, body) for kind, body in BODIES.items()]


@st.composite
def mutated(draw: st.DrawFn) -> tuple[int, bytes]:
    """Draw a frame kind and its body with a few bytes changed, deleted or inserted."""
    kind = draw(st.sampled_from(sorted(BODIES)))
    body = bytearray(BODIES[kind])
    for _ in range(draw(st.integers(0, 4))):
        at = draw(st.integers(0, max(0, min(len(body), 600) - 1)))
        mutation = draw(st.integers(0, 3))
        if mutation == 0 and body:
            body[at] = draw(st.sampled_from([0, 1, 0x7F, 0x80, 0xFF]))
        elif mutation == 1:
            del body[at : at + draw(st.integers(1, 8))]
        elif mutation == 2:
            body[at:at] = draw(st.binary(max_size=8))
        else:
            del body[at:]
    return kind, bytes(body)
