"""Incrementally updated digests that show where the tables of two nodes differ."""

from __future__ import annotations

from array import array

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.cluster import digests
from proxy.cluster.content_hashes import RecordContentHashTable
from proxy.cluster.digests import CHECKSUM_BUCKET_COUNT, AntiEntropyDigests
from proxy.shm.hash_functions import fnv1a, fnv1a_slice, mix64
from tests.support.sizes import sized

STAMPS = st.integers(0, 2**64 - 1)
CHANGES = st.lists(st.tuples(st.integers(1, 2), st.sampled_from([b"a", b"b", b"c"]), STAMPS, STAMPS), max_size=30)


def test_key_hash_matches_the_fnv1a_test_vectors():
    """Nodes of all versions must compute the same hash."""
    assert fnv1a(b"a", 0) == 0xAF63DC4C8601EC8C
    assert fnv1a(b"foobar", 0) == fnv1a_slice(b"<foobar>", 1, 7, 0) == 0x85944171F73967E8


def digests_of(changes: list[tuple[int, bytes, int, int]]) -> AntiEntropyDigests:
    digests = AntiEntropyDigests()
    for change in changes:
        digests.update_record_hashes(*change)
    return digests


@given(CHANGES)
def test_digests_depend_only_on_the_current_records(changes):
    last = {(table, key): (table, key, live, dead) for table, key, live, dead in changes}
    walked = digests_of(changes)
    direct = digests_of(list(last.values())[::-1])
    assert walked.bucket_checksums == direct.bucket_checksums
    assert walked.root_digest == direct.root_digest == sum(array("Q", walked.bucket_checksums)) % 2**64
    assert walked.live_record_count == sum(live != 0 for _, _, live, _ in last.values())
    assert walked.tombstone_record_count == sum(dead != 0 for _, _, _, dead in last.values())


def test_known_fingerprints_are_not_reported_as_a_change():
    digests = AntiEntropyDigests()
    assert digests.update_record_hashes(1, b"a", 5, 0)
    assert not digests.update_record_hashes(1, b"a", 5, 0)
    assert digests.update_record_hashes(1, b"a", 5, 6)
    unchanged = [digests.is_record_unchanged(1, b"a", *fingerprints) for fingerprints in ((5, 6), (5, 0), (4, 6))]
    assert unchanged == [True, False, False]
    assert digests.update_record_hashes(1, b"a", 0, 6)
    assert digests.update_record_hashes(1, b"a", 0, 0)
    assert not digests.update_record_hashes(1, b"a", 0, 0)
    assert digests.root_digest == 0


def test_unchanged_strings_are_recognized_until_a_peer_writes():
    checksums = AntiEntropyDigests()
    assert checksums.update_record_hashes(1, b"a", 5, 0, 77) == digests.UPDATE_RESULT_CHANGED
    assert checksums.update_record_hashes(1, b"a", 6, 0, 77) == digests.UPDATE_RESULT_DELTA_SUFFICES
    assert checksums.update_record_hashes(1, b"a", 6, 0, 77) == 0
    assert checksums.update_record_hashes(1, b"a", 7, 0, 78) == digests.UPDATE_RESULT_CHANGED
    # written by a peer, so not every node may have it
    assert checksums.update_record_hashes(1, b"a", 8, 0) == digests.UPDATE_RESULT_CHANGED
    assert checksums.update_record_hashes(1, b"a", 9, 0, 78) == digests.UPDATE_RESULT_CHANGED
    assert checksums.update_record_hashes(1, b"a", 0, 0) == digests.UPDATE_RESULT_CHANGED
    assert checksums.update_record_hashes(1, b"a", 9, 0, 78) == digests.UPDATE_RESULT_CHANGED


def test_one_differing_record_marks_one_bucket():
    local, remote = AntiEntropyDigests(), AntiEntropyDigests()
    for number in range(500):
        local.update_record_hashes(1, b"%d" % number, number + 1, 0)
        remote.update_record_hashes(1, b"%d" % number, number + 1, 0)
    assert local.differing_buckets(remote.bucket_checksums) == bytes(CHECKSUM_BUCKET_COUNT)
    remote.update_record_hashes(1, b"77", 1, 0)
    expected = local.differing_buckets(remote.bucket_checksums)
    assert [bucket for bucket in range(CHECKSUM_BUCKET_COUNT) if expected[bucket]] == [
        digests.digest_bucket_index(1, b"77")
    ]
    assert (
        AntiEntropyDigests().differing_buckets((bytes(7) + b"\1") * CHECKSUM_BUCKET_COUNT)
        == b"\1" * CHECKSUM_BUCKET_COUNT
    )


def test_tombstone_changes_the_digest():
    local, remote = AntiEntropyDigests(), AntiEntropyDigests()
    local.update_record_hashes(1, b"a", 0, 9)
    assert any(local.differing_buckets(remote.bucket_checksums))


def test_digests_of_the_wrong_size_are_rejected():
    for size in (0, 8 * CHECKSUM_BUCKET_COUNT - 1, 8 * CHECKSUM_BUCKET_COUNT + 8):
        with pytest.raises(ValueError, match=f"{size} bytes"):
            AntiEntropyDigests().differing_buckets(bytes(size))


def test_keys_spread_over_the_buckets():
    filled = {
        digests.digest_bucket_index(1, b"user%06d@example.com" % number) for number in range(4 * CHECKSUM_BUCKET_COUNT)
    }
    assert len(filled) > 0.95 * CHECKSUM_BUCKET_COUNT


def test_hash_values_match_the_protocol():
    """Other implementations must compute the same values."""
    assert mix64(0) == 0
    assert mix64(1) == 0xB456BCFC34C2CB2C
    assert digests.hash_bytes(b"", 0) == mix64(0xCBF29CE484222325)
    assert digests.hash_bytes(b"a", 0) == mix64(0xAF63DC4C8601EC8C)
    assert digests.hash_bytes(b"", 1) == mix64(0xCBF29CE484222325 ^ mix64(1))
    assert digests.compute_entry_checksum(1, 2, 3) == mix64(mix64(3) ^ 2)


def test_table_id_does_not_collide_with_the_first_key_byte():
    hashes = {digests.hash_bytes(key, table) for table in range(8) for key in (b"a", b"b", b"c")}
    assert len(hashes) == 24


def test_clear_resets_all_digests():
    digests = digests_of([(1, b"a", 5, 6)])
    digests.clear()
    assert (
        digests.root_digest,
        digests.live_record_count,
        digests.tombstone_record_count,
        set(digests.bucket_checksums),
    ) == (0, 0, 0, {0})


# -- The fingerprint table behaves like a dict


LAST = 2**64 - 1
# Few slots are used, so that keys collide, including across the end of the table.
NAMES = st.builds(
    lambda low, high: (high << 40 | low) & LAST, st.sampled_from([0, 1, 2, 61, 62, 63]), st.integers(0, 9)
)


@settings(max_examples=sized(50, full=200))
@given(st.lists(st.tuples(NAMES, st.sampled_from([0, 1, LAST])), max_size=120))
def test_fingerprint_table_behaves_like_a_dict(changes):
    table, model = RecordContentHashTable(), {}
    for name, value in changes:
        name = name or 1
        table.set_content_hash(name, value)
        if value:
            model[name] = value
        else:
            model.pop(name, None)
        assert table.used_entry_count == len(model)
    for name in {name or 1 for name, _ in changes}:
        assert table.get_content_hash(name) == model.get(name, 0)


def test_fingerprint_table_holds_many_entries():
    table = RecordContentHashTable()
    names = [(number * 0x9E3779B97F4A7C15 + 1) & LAST for number in range(20_000)]
    for name in names:
        table.set_content_hash(name, name)
    assert table.used_entry_count == len(names)
    assert all(table.get_content_hash(name) == name for name in names)
    for name in names[::2]:
        table.set_content_hash(name, 0)
    assert [table.get_content_hash(name) for name in names[:4]] == [0, names[1], 0, names[3]]
    assert table.used_entry_count == len(names) // 2


def test_fingerprint_table_keeps_the_extra_value_with_its_entry():
    table = RecordContentHashTable()
    for name in range(1, 1_000):
        table.set_content_hash(name << 3, name, name + 7)
    table.set_content_hash(16, 5, 9)
    table.set_content_hash(8, 0)
    offsets = {name: table.find_entry_offset(name << 3) for name in (1, 2, 3, 999)}
    assert [table.static_fields_hash_at_offset(at) for at in offsets.values()] == [0, 9, 10, 1_006]
    assert [table.content_hash_at_offset(at) for at in offsets.values()] == [0, 5, 3, 999]


def test_fingerprint_table_accepts_zero_as_a_key():
    table = RecordContentHashTable()
    assert table.get_content_hash(0) == 0
    table.set_content_hash(0, 5)
    assert (table.get_content_hash(0), table.used_entry_count) == (5, 1)
    table.set_content_hash(0, 0)
    assert (table.get_content_hash(0), table.used_entry_count) == (0, 0)
