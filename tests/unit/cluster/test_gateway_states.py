"""Replicated gateway state: the last writer wins on every node."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.digests import AntiEntropyDigests
from proxy.cluster.frames import decode_records
from proxy.cluster.gateway_states import (
    MIN_TOMBSTONE_AGE_S,
    RECORD_KIND_ADMIN_STATE,
    RECORD_KIND_GATEWAY_HEALTH,
    GatewayStateStore,
    decode_state_record,
    gateway_state_key,
    sweep_tombstones,
)
from proxy.cluster.merge import encode_tombstone
from proxy.cluster.messages import CHANGE_BATCH_HEADER_STRUCT
from proxy.cluster.store import RecordExpiryCutoffs
from proxy.errors import TableFull
from proxy.limits import bounds
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.table_ids import GATEWAY_STATES_TABLE_ID
from proxy.versions.hlc import HybridClock, version_timestamp_ms
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import GatewayStateReplicationAdapter

NORTH = b"berlin\0north"
UP, DOWN = b"\0", b"\1no answer"
NOW = 1_700_000_000_000
AT_ONCE = RecordExpiryCutoffs(1, 0, 0, 0)


class Side:
    """One cluster node with its destination table."""

    def __init__(self, number: int, directory: Path) -> None:
        self.table = DestinationHealthTable.create(str(directory / f"{number}.table"), 64)
        self.ring = ChangeLogRingBuffer.create(None, 256)
        self.table.enable_change_log(self.ring, GATEWAY_STATES_TABLE_ID)
        self.states = GatewayStateStore(self.table, number, HybridClock())
        self.store = ReplicatedTableStore(self.ring, [GatewayStateReplicationAdapter(self.table)])

    def replicate_to(self, other: Side) -> int:
        """Replicate the local changes to `other`; return how many were new there."""
        encoder = ChangeEncoder(AntiEntropyDigests(), self.store.record_codec_by_table_id, set())
        encoder.begin_change_batch(0)
        assert self.store.encode_unread_changes(100, 0, encoder) >= 0
        encoder.finish_collecting_changes()
        return sum(
            other.store.merge_peer_record(*record, AT_ONCE) is not None
            for batch in encoder.batches.values()
            for record in decode_records(batch[1], CHANGE_BATCH_HEADER_STRUCT.size)
        )


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Side, Side]]:
    pair = Side(1, tmp_path), Side(2, tmp_path)
    yield pair
    for side in pair:
        side.table.close()


def test_state_is_stored_and_unchanged_state_is_not_rewritten(pair):
    one, _ = pair
    assert one.states.get(RECORD_KIND_GATEWAY_HEALTH, NORTH) is None
    assert one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW)
    assert not one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW + 1)
    record = one.states.get(RECORD_KIND_GATEWAY_HEALTH, NORTH)
    assert record is not None
    assert (record.gateway_or_node_key, record.payload, record.writer_node) == ((b"berlin", b"north"), DOWN, 1)
    assert version_timestamp_ms(record.version) == NOW
    assert list(one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)) == [record]
    assert (
        list(one.states.iter_states_of_type(RECORD_KIND_ADMIN_STATE))
        == list(one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH[:-1]))
        == []
    )
    assert not one.table.scan_expired(2**32 - 1, 0, 99)[0]
    assert (one.table.count, one.table.total_item_count) == (1, 1)


def test_last_writer_wins_on_both_nodes(pair):
    one, two = pair
    one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW)
    two.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, UP, NOW + 5)
    assert one.replicate_to(two) == 0
    assert two.replicate_to(one) == 1
    assert one.states.get(RECORD_KIND_GATEWAY_HEALTH, NORTH) == two.states.get(RECORD_KIND_GATEWAY_HEALTH, NORTH)
    # the clock is behind
    assert one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW - 60_000)
    assert one.replicate_to(two) == 1
    assert [record.payload for record in two.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)] == [DOWN]


def test_write_is_retried_after_a_concurrent_write(pair):
    one, _ = pair

    class Slow:
        def next_version(self, now_ms: int, floor: int) -> int:
            one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, UP, NOW)
            return floor + 1

    assert GatewayStateStore(one.table, 1, Slow()).write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW)  # type: ignore[arg-type]
    assert [record.payload for record in one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)] == [DOWN]


def test_each_site_has_its_own_gateway_state(pair):
    one, two = pair
    one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW)
    two.states.write_state(RECORD_KIND_GATEWAY_HEALTH, b"munich\0north", UP, NOW + 5)
    one.replicate_to(two)
    two.replicate_to(one)
    payload_by_site = {
        record.gateway_or_node_key[0]: record.payload
        for record in one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)
    }
    assert payload_by_site == {b"berlin": DOWN, b"munich": UP}


def test_removed_state_is_not_resurrected(pair):
    one, two = pair
    one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, DOWN, NOW)
    late = one.table.read_with_cas_token(gateway_state_key(RECORD_KIND_GATEWAY_HEALTH, NORTH))[0]
    one.replicate_to(two)
    assert two.states.remove_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, NOW + 1)
    assert not two.states.remove_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, NOW + 2)
    two.replicate_to(one)
    assert (
        list(one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH))
        == list(two.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH))
        == []
    )
    assert late is not None
    assert (
        one.store.merge_peer_record(
            GATEWAY_STATES_TABLE_ID, gateway_state_key(RECORD_KIND_GATEWAY_HEALTH, NORTH), late, AT_ONCE
        )
        is None
    )
    assert two.table.read_with_cas_token(gateway_state_key(RECORD_KIND_GATEWAY_HEALTH, NORTH))[0] == encode_tombstone(
        NOW + 1 << 16, 2
    )
    assert (two.table.count, two.table.total_item_count) == (1, 0)
    later = (NOW + 1) // 1_000 + MIN_TOMBSTONE_AGE_S
    assert sweep_tombstones(one.table, later - 1, 2**64 - 1) == 0
    assert sweep_tombstones(one.table, later, 0) == 0
    assert sweep_tombstones(one.table, later, 2**64 - 1) == 1
    assert one.table.count == 0


def test_listing_and_sweep_span_several_scan_steps(pair, monkeypatch):
    monkeypatch.setattr("proxy.cluster.gateway_states.RECORDS_PER_SCAN_BATCH", 2)
    (one, _), names = pair, [b"%02d" % number for number in range(40)]
    for name in names:
        one.states.write_state(RECORD_KIND_ADMIN_STATE, name, UP, NOW)
    assert (
        sorted(record.gateway_or_node_key[0] for record in one.states.iter_states_of_type(RECORD_KIND_ADMIN_STATE))
        == names
    )
    for name in names:
        one.states.remove_state(RECORD_KIND_ADMIN_STATE, name, NOW)
    assert (sweep_tombstones(one.table, 2**32 - 1, 2**64 - 1), one.table.count) == (40, 0)


def test_corrupt_record_is_treated_as_absent(pair):
    one, _ = pair
    key = gateway_state_key(RECORD_KIND_GATEWAY_HEALTH, NORTH)
    assert decode_state_record(key, b"garbage") is None
    one.table.commit(key, 0, b"garbage", 0, 1)
    assert one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, NORTH, UP, NOW)


def test_long_names_are_truncated_and_a_full_table_accepts_updates(pair):
    one, _ = pair
    assert one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, b"x" * 1_000, b"r" * 1_000, NOW)
    (record,) = one.states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)
    assert len(record.gateway_or_node_key[0]) == bounds.MAX_GATEWAY_URI_BYTES
    assert len(record.payload) == bounds.MAX_GATEWAY_DOWN_REASON_BYTES

    def fill() -> None:
        for number in range(1_000):
            one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, b"%d" % number, UP, NOW)

    with pytest.raises(TableFull):
        fill()
    assert one.states.write_state(RECORD_KIND_GATEWAY_HEALTH, b"x" * 1_000, DOWN, NOW)
