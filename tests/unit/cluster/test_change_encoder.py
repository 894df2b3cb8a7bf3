"""Encoding the changes of one loop iteration into batches, each record once and in order."""

from __future__ import annotations

from zlib import crc32

from proxy.cluster.backlog import decode_backlog_entries
from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.digests import AntiEntropyDigests
from proxy.cluster.frames import ClusterFrame, ReplicatedRecord, decode_records
from proxy.cluster.merge import encode_non_tombstone_record
from proxy.cluster.messages import CHANGE_BATCH_HEADER_STRUCT, FrameKind
from proxy.limits import bounds
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.layout import FORMAT_VERSION_WITHOUT_STRINGS
from tests.support.cluster.manual_cluster import ManualCluster
from tests.support.cluster.simulated_store import CODECS, DESTINATIONS, LOCATION


def key_of(number: int) -> bytes:
    return b"sip:gateway%d" % number


def encoder_with(states: list[tuple[int, bytes, bytes | None]], start: int = 2**40) -> ChangeEncoder:
    """Return an encoder that has been given `states` in one iteration."""
    encoder = ChangeEncoder(AntiEntropyDigests(), CODECS, set())
    take(encoder, states, start)
    return encoder


def take(encoder: ChangeEncoder, states: list[tuple[int, bytes, bytes | None]], start: int) -> None:
    encoder.begin_change_batch(start)
    for table, key, body in states:
        encoder.set_next_record_to_encode(table, key)
        encoder.add_record_if_changed(body)


def encoded_records(encoder: ChangeEncoder) -> list[ReplicatedRecord]:
    """Return the records of all batches, asserting that the batches have no gaps."""
    all_records: list[ReplicatedRecord] = []
    after = encoder.backlog_position_of_first_change
    while after in encoder.batches:
        upto, body, body_sum, records, _ = encoder.batches[after]
        assert CHANGE_BATCH_HEADER_STRUCT.unpack_from(body) == (after,)
        assert crc32(body) == body_sum
        batch = decode_records(body, CHANGE_BATCH_HEADER_STRUCT.size)
        assert len(batch) == records
        all_records += batch
        after = upto
    assert after == encoder.backlog_position_of_first_change + encoder.change_count
    return all_records


def phone(version: int, call_id: bytes = b"c") -> bytes:
    """Return a location record with one binding."""
    binding = Binding(b"sip:alice@192.0.2.1", call_id, 1)
    binding.replication_version, binding.origin_node = version, 1
    return encode_bindings([binding])


def test_new_changes_are_encoded_in_order_and_logged():
    bodies = [encode_non_tombstone_record(number, 1, b"state") for number in range(1, 5)]
    states = [(DESTINATIONS, key_of(n), body) for n, body in enumerate(bodies)]
    encoder = encoder_with([*states, states[0], states[3]])
    changes = encoder.finish_collecting_changes()
    assert encoded_records(encoder) == states
    assert encoder.change_count == 4
    assert decode_backlog_entries(changes, 0, 9) == [(DESTINATIONS, key_of(number)) for number in range(4)]
    assert decode_backlog_entries(changes, 2, 1) == [(DESTINATIONS, key_of(2))]


def test_purged_record_is_not_replicated():
    encoder = encoder_with([(DESTINATIONS, key_of(1), encode_non_tombstone_record(5, 1, b"state"))])
    take(encoder, [(DESTINATIONS, key_of(1), None)], 8)
    assert (encoder.finish_collecting_changes(), encoder.change_count, encoder.batches) == (b"", 0, {})
    assert encoder.anti_entropy_digests.root_digest == 0


def test_batch_is_limited_to_batch_records():
    states = [
        (DESTINATIONS, key_of(n), encode_non_tombstone_record(n, 1, b""))
        for n in range(1, bounds.MAX_REPLICATION_BATCH_RECORDS + 2)
    ]
    encoder = encoder_with(list(states))
    encoder.finish_collecting_changes()
    ends = [batch[0] - encoder.backlog_position_of_first_change for batch in encoder.batches.values()]
    assert ends == [bounds.MAX_REPLICATION_BATCH_RECORDS, bounds.MAX_REPLICATION_BATCH_RECORDS + 1]
    assert encoded_records(encoder) == states


def test_a_batch_ends_with_the_record_that_fills_it():
    overhead = 12 + len(key_of(1)) + len(encode_non_tombstone_record(1, 1, b""))
    # two records fill a batch exactly
    large = bytes((bounds.MAX_REPLICATION_BATCH_BYTES - 12) // 2 - overhead)
    states = [(DESTINATIONS, key_of(n), encode_non_tombstone_record(n, 1, large)) for n in range(1, 6)]
    encoder = encoder_with(list(states))
    encoder.finish_collecting_changes()
    assert [batch[3] for batch in encoder.batches.values()] == [2, 2, 1]
    assert encoded_records(encoder) == states


def test_disabled_table_advances_the_position_but_sends_no_records():
    encoder = ChangeEncoder(AntiEntropyDigests(), CODECS, {DESTINATIONS})
    states = [
        (DESTINATIONS, key_of(1), encode_non_tombstone_record(5, 1, b"state")),
        (LOCATION, b"alice@example.com", phone(5)),
    ]
    take(encoder, list(states), 0)
    encoder.finish_collecting_changes()
    assert encoder.change_count == 2
    assert encoded_records(encoder) == states[1:]


def test_refresh_is_a_delta_once_its_strings_were_sent():
    alice = b"alice@example.com"
    encoder = encoder_with([(LOCATION, alice, phone(5))])
    encoder.finish_collecting_changes()
    assert [body[0] == FORMAT_VERSION_WITHOUT_STRINGS for _, _, body in encoded_records(encoder)] == [False]
    for version, call_id, is_delta in ((6, b"c", True), (7, b"d", False), (8, b"d", True)):
        take(encoder, [(LOCATION, alice, phone(version, call_id))], version)
        encoder.finish_collecting_changes()
        assert [body[0] == FORMAT_VERSION_WITHOUT_STRINGS for _, _, body in encoded_records(encoder)] == [is_delta]
        assert [batch[4] for batch in encoder.batches.values()] == [is_delta]


def test_delta_record_is_counted_with_the_batch_that_it_fills():
    users = [b"%d@example.com" % number for number in range(bounds.MAX_REPLICATION_BATCH_RECORDS + 1)]
    disabled: set[int] = set()
    encoder, counted = ChangeEncoder(AntiEntropyDigests(), CODECS, disabled), []
    for version in (5, 6, 7):
        disabled |= {LOCATION} if version == 7 else set()
        take(encoder, [(LOCATION, user, phone(version)) for user in users], 0)
        encoder.finish_collecting_changes()
        counted.append([batch[4] for batch in encoder.batches.values()])
    assert counted == [[0, 0], [bounds.MAX_REPLICATION_BATCH_RECORDS, 1], [0, 0]]


# -- Refreshes omit the strings that the peer already has -----------------------------------------


ALICE, BOB = b"alice@example.com", b"bob@example.com"


def refresh(pair: ManualCluster, node: int = 1, user: bytes = ALICE, call_id: bytes = b"c") -> bytes:
    """Simulate a REGISTER at `node` and return the resulting record."""
    binding = Binding(b"sip:%b@192.0.2.1" % user, call_id, pair.now + 1)
    binding.replication_version, binding.origin_node = pair.wall(node) << 16, node
    record = encode_bindings([binding])
    pair.stores[node].commit(LOCATION, user, record, "edge")
    pair.run(10)
    return record


def delta_flags(frames: list[ClusterFrame]) -> list[bool]:
    """Return, for each record in the frames, whether it was a delta."""
    return [
        body[0] == FORMAT_VERSION_WITHOUT_STRINGS
        for frame in frames
        for _, _, body in decode_records(frame.body, CHANGE_BATCH_HEADER_STRUCT.size)
    ]


def stored_record(pair: ManualCluster, node: int) -> bytes:
    return pair.stores[node].records[LOCATION, ALICE]


def test_refresh_is_sent_as_a_delta(pair):
    for _ in range(3):
        record = refresh(pair)
        assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, True, True]
    assert pair.clusters[1].outbox.counters["briefs"] == 2
    assert pair.clusters[2].outbox.counters["incomplete"] == 0


def test_binding_with_changed_strings_is_sent_in_full(pair):
    refresh(pair)
    record = refresh(pair, call_id=b"d")
    assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, False]


def test_concurrent_registrations_of_one_aor_reach_all_nodes():
    """Node 1 receives a peer's change to the record before it has read its own local change."""
    trio, binding = ManualCluster(3), Binding(b"sip:desk@192.0.2.9", b"d", 1)
    trio.run(7_000)
    binding.replication_version, binding.origin_node = trio.wall(1) << 16, 1

    def register_first(source: int, target: int, frame: ClusterFrame) -> bool:
        if (frame.kind, target) == (FrameKind.DATA, 1) and binding.origin_node:
            trio.stores[1].commit(LOCATION, ALICE, encode_bindings([binding]), "edge")
            binding.origin_node = 0
        return True

    trio.frame_filter = register_first
    refresh(trio, 2)
    trio.run(100)
    for node in (1, 2, 3):
        assert len(decode_bindings(stored_record(trio, node))) == 2


def test_peer_without_the_strings_gets_full_records(pair):
    for user in (ALICE, BOB):
        refresh(pair, user=user)
        pair.stores[2].commit(LOCATION, user, None, "expired")
        pair.run(10)
    record = refresh(pair)
    refresh(pair, user=BOB)  # it is not yet known what else the peer lacks
    pair.run(30)
    assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, False, True, False, False]
    assert pair.clusters[2].outbox.counters["incomplete"] == 1
    refresh(pair)
    assert delta_flags(pair.sent(FrameKind.DATA))[5:] == [True]


def test_retransmitted_record_is_sent_in_full(pair):
    refresh(pair)
    pair.frame_filter = lambda s, t, frame: frame.kind != FrameKind.DATA
    refresh(pair)
    pair.frame_filter = lambda s, t, frame: True
    record = refresh(pair)
    pair.run(1_000)
    assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, True, False]
    pair.frame_filter = lambda s, t, frame: frame.kind != FrameKind.DATA
    refresh(pair)
    pair.frame_filter = lambda s, t, frame: True
    pair.run(500, 50)
    assert delta_flags(pair.sent(FrameKind.DATA))[3:] == [False], "also when no peer requested it"


def test_unsynced_peer_gets_full_records(pair):
    refresh(pair)
    pair.frame_filter = lambda s, t, frame: frame.kind not in (FrameKind.SNAPSHOT_REQUEST, FrameKind.SNAPSHOT)
    pair.boot(2)
    pair.run(1_000)
    record = refresh(pair)
    pair.run(20)
    assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, False]


def test_record_last_changed_by_a_peer_is_sent_in_full(pair):
    """A third node may not have received the peer's change."""
    refresh(pair)
    refresh(pair, 2, call_id=b"d")
    assert stored_record(pair, 1) == stored_record(pair, 2)
    record = refresh(pair, call_id=b"d")
    assert stored_record(pair, 2) == record
    assert delta_flags(pair.sent(FrameKind.DATA)) == [False, False, False]


def test_delta_record_in_a_snapshot_is_rejected(pair):
    refresh(pair)
    link, cluster = pair.clusters[2].link_by_peer[1], pair.clusters[2]
    codec = pair.stores[1].record_codec_by_table_id[LOCATION]
    whole = stored_record(pair, 1)
    delta = codec.encode_delta(whole, codec.hash_static_fields(whole))
    assert cluster.replication.apply_records(link, [(LOCATION, b"bob@example.com", delta)], pair.wall(2)) < 0
    assert (LOCATION, b"bob@example.com") not in pair.stores[2].records
