"""Policy table records: concurrent increments on several nodes merge in any order."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import CorruptRecord
from proxy.limits.bounds import MAX_NODES_INCREMENTING_ONE_COUNTER, MAX_SCRIPT_TABLE_VALUE_BYTES
from proxy.script_tables.codec import KeyValueRecordCodec
from proxy.script_tables.record import (
    NEVER_EXPIRES,
    NodeShareOfTableValue,
    ScriptTableRecord,
    decode_script_table_record,
    encode_script_table_record,
)

CODEC = KeyValueRecordCodec()
NOW = 1_000_000


def version_at(at_ms: int, node: int) -> tuple[int, int]:
    return at_ms << 16, node


def altered(part: NodeShareOfTableValue, **fields) -> NodeShareOfTableValue:
    names = ("version_at_creation", "change_count", "expires_at_ms", "value")
    return NodeShareOfTableValue(**{name: getattr(part, name) for name in names} | fields)


def counted(record: ScriptTableRecord, node: int, by: int = 1, at_ms: int = NOW) -> ScriptTableRecord:
    return record.with_counter_incremented(by, at_ms + 1_000, version_at(at_ms, node), at_ms)


def test_concurrent_increments_on_two_nodes_add_up():
    one = counted(counted(ScriptTableRecord(), 1), 1, at_ms=NOW + 1)
    two = counted(ScriptTableRecord(), 2, by=40)
    assert one.merged_with(two) == two.merged_with(one)
    assert one.merged_with(two).value(NOW) == 42
    assert CODEC.merge(encode_script_table_record(one), encode_script_table_record(two)) == encode_script_table_record(
        one.merged_with(two)
    )
    remote = encode_script_table_record(one.merged_with(two))
    assert CODEC.merge(encode_script_table_record(one), remote) is remote, "the local record adds nothing to replicate"
    both = counted(one.merged_with(two), 2, at_ms=NOW + 500)
    assert both.merged_with(one).value(NOW + 500) == 43
    assert both.value(NOW + 999) == 43
    assert both.value(NOW + 1_001) is None  # the increment did not extend its lifetime
    third = counted(one, 3, at_ms=NOW + 500)
    assert (third.value(NOW + 999), third.value(NOW + 1_001)) == (3, None)
    late = counted(ScriptTableRecord(), 2, by=40, at_ms=NOW + 500)
    assert one.merged_with(late).value(NOW + 1_200) == 40, "expired parts no longer count"
    assert third.merged_with(counted(one, 1, at_ms=NOW + 600)).value(NOW + 600) == 4


def test_decrement_wins_over_the_earlier_higher_count():
    incremented = counted(ScriptTableRecord(), 1, by=5)
    decremented = counted(incremented, 1, by=-2)
    assert decremented.merged_with(incremented) == incremented.merged_with(decremented) == decremented
    assert decremented.value(NOW) == 3


def test_node_that_lost_its_tables_continues_counting():
    before = counted(counted(ScriptTableRecord(), 1), 1, at_ms=NOW + 1)
    restarted = counted(ScriptTableRecord(), 1, at_ms=NOW + 5)
    assert restarted.merged_with(before).value(NOW + 5) == 3
    assert counted(restarted.merged_with(before), 1, at_ms=NOW + 6).value(NOW + 6) == 4


def test_set_or_remove_overrides_earlier_but_not_later_increments():
    old = counted(ScriptTableRecord(), 2, by=7)
    for new, value in (
        (old.with_value(b"text", NOW + 900, version_at(NOW + 1, 1), NOW + 1), b"text"),
        (old.with_value(5, NOW + 900, version_at(NOW + 1, 1), NOW + 1), 5),
        (old.as_tombstone(version_at(NOW + 1, 1), NOW + 1), None),
    ):
        assert new.merged_with(old) == old.merged_with(new) == new
        assert new.value(NOW + 2) == value
        # kept for as long as the replaced value could return
        assert new.expires_at_ms == NOW + 1_000
    later = counted(old.as_tombstone(version_at(NOW + 1, 1), NOW + 1), 2, at_ms=NOW + 2)
    assert later.merged_with(old).value(NOW + 2) == 1


def test_one_of_two_concurrent_sets_wins():
    for before in (ScriptTableRecord(), counted(ScriptTableRecord(), 3, at_ms=NOW - 1)):
        one, two = (before.with_value(5, NOW + 900, version_at(NOW, node), NOW) for node in (1, 2))
        assert one.merged_with(two) == two.merged_with(one) == two


def test_numeric_string_can_be_incremented():
    record = ScriptTableRecord().with_value(b"-5", NEVER_EXPIRES, version_at(NOW, 1), NOW)
    assert counted(record, 2, at_ms=NOW + 1).value(NOW + 1) == -4
    with pytest.raises(ValueError, match="stored value is a string"):
        counted(ScriptTableRecord().with_value(b"5 calls", NEVER_EXPIRES, version_at(NOW, 1), NOW), 2, at_ms=NOW + 1)


def test_change_discards_expired_and_replaced_parts():
    """No other node can bring back an expired or replaced part."""
    over, live = (
        NodeShareOfTableValue(version_at(NOW - 9, 2), 1, NOW, 7),
        NodeShareOfTableValue(version_at(NOW - 8, 3), 1, NOW + 9, 8),
    )
    record, now = ScriptTableRecord((5, 1), 50, (over, live)), version_at(NOW, 1)
    own = NodeShareOfTableValue(now, 1, NOW + 9, 2)
    assert record.with_counter_incremented(2, NOW + 1_000, now, NOW) == ScriptTableRecord(
        over.version_at_creation, 50, (live, own)
    )
    assert record.as_tombstone(now, NOW) == ScriptTableRecord(now, NOW + 9)
    assert record.with_value(2, NOW + 9, now, NOW) == ScriptTableRecord(version_at(NOW, 0), NOW + 9, (own,))
    assert [script_record.newest_version for script_record in (record, ScriptTableRecord(now))] == [
        live.version_at_creation[0],
        now[0],
    ]
    changed = ScriptTableRecord((5, 1), 50, (over, altered(live, change_count=2, expires_at_ms=NOW + 1)))
    assert changed.merged_with(record) == record.merged_with(changed) == changed


def test_record_lifetime_covers_all_of_its_parts():
    ends = NOW - 1, NOW, NOW + 5, NOW + 9, NOW + 7
    parts = tuple(NodeShareOfTableValue(version_at(NOW - 9, node), 1, end, 1) for node, end in enumerate(ends, 1))
    record = ScriptTableRecord(node_values=parts)
    assert record.expires_at_ms == record.as_tombstone(version_at(NOW, 1), NOW).tombstone_expires_at_ms == NOW + 9
    assert counted(record, 9).deleted_up_to_version == parts[1].version_at_creation, (
        "the version of the last expired part"
    )


def test_latest_of_a_string_and_numbers_wins():
    """One node wrote a number without having seen the string, or the reverse."""
    text, early, late, own = (
        NodeShareOfTableValue(version_at(NOW - 9, 1), 1, NOW + 9, b"x"),
        NodeShareOfTableValue(version_at(NOW - 8, 1), 1, NOW + 5, 2),
        NodeShareOfTableValue(version_at(NOW - 7, 1), 1, NOW + 7, 4),
        NodeShareOfTableValue(version_at(NOW, 2), 1, NOW + 7, 1),
    )
    record = ScriptTableRecord(node_values=(text, early, late))
    assert record.value(NOW) == 6
    assert counted(record, 2).node_values == (text, early, late, own)
    assert counted(record, 1).node_values == (text, early, altered(late, change_count=2, value=5))
    assert (
        ScriptTableRecord(node_values=(early, altered(text, version_at_creation=own.version_at_creation))).value(NOW)
        == b"x"
    )
    assert (
        ScriptTableRecord(tombstone_expires_at_ms=NEVER_EXPIRES)
        .as_tombstone(own.version_at_creation, NOW)
        .tombstone_expires_at_ms
        == NEVER_EXPIRES
    )


def test_nodes_agree_on_any_two_states_of_a_part():
    states = [(1, NOW, b"x"), (1, NOW, 7), (1, NOW + 1, 6), (70_000, NOW, 5)]  # later entries win
    bodies = [
        encode_script_table_record(ScriptTableRecord(node_values=(NodeShareOfTableValue(version_at(NOW, 1), *state),)))
        for state in states
    ]
    for before, after in pairwise(bodies):
        assert CODEC.merge(before, after) == CODEC.merge(after, before) == after
    assert decode_script_table_record(bodies[-1]).node_values[0].change_count == 70_000
    assert not any(CODEC.is_valid_body(body[:-1]) for body in bodies)


def test_only_the_newest_parts_are_kept_when_too_many_nodes_count():
    parts = tuple(
        NodeShareOfTableValue(version_at(NOW, node), 1, NOW, 1)
        for node in range(1, MAX_NODES_INCREMENTING_ONE_COUNTER + 2)
    )
    many, last = (ScriptTableRecord(node_values=parts[:-1]), ScriptTableRecord(node_values=parts[-1:]))
    assert many.merged_with(last).node_values == last.merged_with(many).node_values == parts[1:]
    assert (
        decode_script_table_record(encode_script_table_record(many)).value(NOW - 1)
        == MAX_NODES_INCREMENTING_ONE_COUNTER
    )


changes = st.lists(
    st.tuples(
        st.sampled_from(["count", "set", "text", "remove", "hear"]),
        st.integers(0, 2),
        st.integers(0, 2),
        st.integers(1, 700),
    ),
    max_size=30,
)


@given(changes)
def test_nodes_converge(steps):
    nodes, now = [ScriptTableRecord(), ScriptTableRecord(), ScriptTableRecord()], NOW
    for operation, node, other, passes_ms in steps:
        now += passes_ms
        record, version = nodes[node], version_at(now, node + 1)
        if operation == "hear":
            nodes[node] = record.merged_with(nodes[other])
        elif operation == "remove":
            nodes[node] = record.as_tombstone(version, now)
        elif operation == "count" and not isinstance(record.value(now), bytes):
            nodes[node] = record.with_counter_incremented(1, now + 1_000, version, now)
        elif operation != "count":
            value = b"text" if operation == "text" else 3
            nodes[node] = record.with_value(value, now + 1_000, version, now)
    one, two, three = nodes
    merged = one.merged_with(two).merged_with(three)
    assert merged == three.merged_with(one).merged_with(two) == merged.merged_with(two)
    assert decode_script_table_record(encode_script_table_record(merged)) == merged
    body = encode_script_table_record(merged)
    assert CODEC.merge(body, encode_script_table_record(two)) is body, (
        "otherwise nodes would replicate the record endlessly"
    )
    assert CODEC.is_valid_body(body)


def test_a_record_is_kept_until_the_clocks_of_all_nodes_have_passed_its_end():
    body = encode_script_table_record(
        ScriptTableRecord((0, 0), 0, (NodeShareOfTableValue(version_at(NOW, 1), 1, NOW, b"x"),))
    )
    remaining = [CODEC.copy_without_expired_entries(body, 1, NOW // 1_000 + later, 30, 0) for later in (-1, 0, 29, 30)]
    assert remaining == [body, body, body, None]
    ever = encode_script_table_record(ScriptTableRecord().with_value(b"x", NEVER_EXPIRES, version_at(NOW, 1), NOW))
    assert CODEC.copy_without_expired_entries(ever, 1, NOW, 30, version_at(NOW + 1, 1)[0]) is ever
    for until_ms, expected in ((NEVER_EXPIRES, [True, False]), (NOW + 1, [True, True])):
        tombstone = encode_script_table_record(ScriptTableRecord((7, 1), until_ms))
        assert [
            CODEC.copy_without_expired_entries(tombstone, 1, NOW // 1_000, 0, cutoff) is tombstone for cutoff in (7, 8)
        ] == expected


def test_live_and_removed_records_have_separate_fingerprints():
    CODEC.compute_anti_entropy_checksums(encode_script_table_record(live := counted(ScriptTableRecord(), 1)))
    assert CODEC.live_data_fingerprint
    assert not CODEC.tombstone_fingerprint
    CODEC.compute_anti_entropy_checksums(encode_script_table_record(live.as_tombstone(version_at(NOW + 1, 1), NOW + 1)))
    assert CODEC.tombstone_fingerprint
    assert not CODEC.live_data_fingerprint
    fingerprints = {
        CODEC.data_and_tombstone_checksums(encode_script_table_record(record))
        for record in (live, counted(live, 1), counted(live, 2))
    }
    assert len(fingerprints) == 3, "each counter state has its own fingerprint"
    assert CODEC.highest_replication_version(encode_script_table_record(live)) == version_at(NOW, 1)[0]


def test_impossible_records_are_rejected():
    one, two = (
        NodeShareOfTableValue(version_at(NOW, 1), 1, 5, b"x"),
        NodeShareOfTableValue(version_at(NOW, 2), 1, 5, b"x" * MAX_SCRIPT_TABLE_VALUE_BYTES),
    )
    assert decode_script_table_record(
        encode_script_table_record(ScriptTableRecord((0, 0), 9, (one, two)))
    ).node_values == (one, two)
    for parts in (
        (two, one),
        (one, one),
        (altered(one, version_at_creation=version_at(NOW, 0)),),
        (altered(two, value=b"x" * (MAX_SCRIPT_TABLE_VALUE_BYTES + 1)),),
    ):
        with pytest.raises(CorruptRecord):
            decode_script_table_record(encode_script_table_record(ScriptTableRecord((0, 0), 9, parts)))
    with pytest.raises(CorruptRecord):
        # a part older than the record's cut-off
        decode_script_table_record(encode_script_table_record(ScriptTableRecord(version_at(NOW, 1), 9, (one,))))


@given(st.binary(max_size=80))
def test_random_bytes_are_either_valid_or_rejected(body):
    if CODEC.is_valid_body(body):
        CODEC.compute_anti_entropy_checksums(body)
        assert CODEC.merge(body, body) is body
        assert (
            encode_script_table_record(decode_script_table_record(body))
            == body[: len(encode_script_table_record(decode_script_table_record(body)))]
        )
    else:
        with pytest.raises(CorruptRecord):
            decode_script_table_record(body)


def test_increment_can_restart_the_expiry_of_the_own_part():
    shared = counted(ScriptTableRecord(), 1).merged_with(counted(ScriptTableRecord(), 2, by=40))
    later = shared.with_counter_incremented(1, NOW + 5_000, version_at(NOW + 1, 1), NOW + 1, True)
    assert [later.value(NOW + ms) for ms in (999, 1_000, 5_000)] == [42, 2, None]
    assert shared.merged_with(later) == later
    joined = shared.with_counter_incremented(7, NOW + 5_000, version_at(NOW + 1, 3), NOW + 1, True)
    assert joined.value(NOW + 4_999) == 7
    text = ScriptTableRecord().with_value(b"5", NOW + 9, version_at(NOW, 1), NOW)
    assert text.with_counter_incremented(1, NOW + 5_000, version_at(NOW + 1, 1), NOW, True).value(NOW + 4_999) == 6
