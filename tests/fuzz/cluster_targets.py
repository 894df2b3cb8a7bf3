"""Fuzz targets for a cluster node that receives arbitrary data from an authenticated peer."""

from __future__ import annotations

import json

from proxy.cluster import frames
from proxy.cluster.cluster import Cluster
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record, encode_dialog_record
from proxy.dialog.legs.local_requests import NO_CONTENT, build_in_dialog_request, in_dialog_destination_of
from proxy.dialog.legs.pending_byes import mark_byes_pending
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.states import EndReason
from proxy.dialog.timers.deadlines import due_keepalive_method, next_dialog_timer_deadline, reason_to_end_call_now
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.dialog.view import DialogView
from proxy.errors import BadClusterFrame, BadMessage
from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.layout import FORMAT_VERSION_WITHOUT_STRINGS
from proxy.registrar.replica_merge import BindingsCodec
from proxy.versions.hlc import HybridClock
from tests.fuzz.frames import BODIES, WALL, make_frame
from tests.support.cluster.simulated_store import MemoryStore

KNOWN_RECORD = encode_bindings([Binding(b"sip:a@192.0.2.1", b"c", 1)])
# HEARTBEAT, HELLO and WELCOME bring the link up, so that changes are accepted.
HANDSHAKE_FRAMES = [
    make_frame(kind, BODIES[kind]) for kind in (FrameKind.HEARTBEAT, FrameKind.HELLO, FrameKind.WELCOME)
]


def frame(data: bytes) -> None:
    """Check that a frame is rejected or survives an encode/decode round trip."""
    try:
        read = frames.decode_frame(data)
    except BadClusterFrame:
        return
    again = frames.decode_frame(frames.encode_frame(read))
    assert (again.kind, again.sequence, again.body) == (read.kind, read.sequence, read.body)
    try:
        records = frames.decode_records(read.body, 8)
    except BadClusterFrame:
        return
    assert frames.decode_records(frames.encode_records(read.body[:8], records), 8) == records


def location_records(data: bytes) -> None:
    """Check that a location record is rejected, or merges with itself and prunes validly."""
    form = BindingsCodec()
    if not form.is_valid_body(data):
        return
    if data[0] == FORMAT_VERSION_WITHOUT_STRINGS:
        assert form.highest_replication_version(data) > 0
        assert form.rebuild_record_from_delta(data, KNOWN_RECORD) is None
        return
    assert form.rebuild_record_from_delta(form.encode_delta(data, form.hash_static_fields(data)), data) == data
    assert form.merge(data, bytes(bytearray(data))) is data
    pruned = form.copy_without_expired_entries(data, 1, 10**9, 5, 10**18)
    assert pruned is None or form.is_valid_body(pruned)


def dialog_records(data: bytes) -> None:
    """Check that a dialog record is rejected or supports every dialog operation."""
    form = DialogCodec()
    if not form.is_valid_body(data):
        return
    assert form.merge(data, bytes(bytearray(data))) is data
    assert form.copy_without_expired_entries(data, 1, 10**9, 5, 2**64 - 1) in (None, data)
    record = decode_dialog_record(b"call\0tag", data)
    json.dumps(build_cdr(record, record.variables))
    call, intervals = DialogView(record.key, data), DialogTimerSettings()
    parties = [party for callee in call.callees for party in (callee, callee.other)]
    for now in (0, call.next_check_at, 2**32 - 1):
        reason_to_end_call_now(call, now, intervals)
        for party in parties:
            due_keepalive_method(party, now, intervals)
        call.next_check_at = min(next_dialog_timer_deadline(call, now, intervals), 2**32 - 1)
    mark_byes_pending(call, EndReason.LIFETIME_TIMEOUT, 0)
    assert decode_dialog_record(call.key, encode_dialog_record(call.record())) == call.record()
    for party in parties:
        try:
            routing = in_dialog_destination_of(party.contact, party.route_set, party.nat_address)
        except BadMessage:
            continue
        bye = build_in_dialog_request(party, "BYE", party.cseq, routing, b"Via: x\r\n", NO_CONTENT)
        assert bye.count(b"\n") == bye.count(b"\r\n") == 9 + bool(routing.routes), bye


def node() -> Cluster:
    """Return node 1 of two, just after the handshake with node 2."""
    settings = ClusterProtocolSettings(node=1, peers=(2,), tables=(1, 2, 3), tags=("vip",))
    cluster = Cluster(settings, MemoryStore(100), HybridClock(), 1)
    for data in HANDSHAKE_FRAMES:
        cluster.on_frame(data, 0, WALL)
        cluster.tick(0, WALL)
        cluster.drain_outbox()
    return cluster


def peer(data: bytes) -> None:
    """Feed a node a frame (kind byte, then body) and check that its state stays valid."""
    cluster = node()
    kind, body = data[0] if data else 0, data[1:]
    for sequence, epoch in ((0, 1), (1, 1), (2**64 - 1, 1), (1, 2)):
        cluster.on_frame(make_frame(kind, body, sequence, epoch), 10, WALL + 10)
        cluster.tick(20, WALL + 20)
        for _, _, response in cluster.drain_outbox():
            frames.decode_frame(response)
    check(cluster)
    for handshake_frame in HANDSHAKE_FRAMES:
        cluster.on_frame(handshake_frame, 30, WALL + 30)
    cluster.tick(40, WALL + 40)


def check(cluster: Cluster) -> None:
    """Assert that a node's records and status are valid."""
    store = cluster.replication.replicated_tables
    assert isinstance(store, MemoryStore)
    for (table, _), body in store.records.items():
        assert store.record_codec_by_table_id[table].is_valid_body(body)
    assert cluster.replication.backlog_of_local_changes.next_change_position == 0, (
        "changes received from a peer are never forwarded"
    )
    assert not cluster.sharing_tags.is_active("vip")
    assert not cluster.anti_entropy.has_completed_initial_sync
    assert set(cluster.link_by_peer) == {2}


TARGETS = {"frame": frame, "location": location_records, "dialogs": dialog_records, "peer": peer}
