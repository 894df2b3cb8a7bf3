"""Merging replicated records gives the same result in any order."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.merge import LastWriterWinsCodec, encode_non_tombstone_record, encode_tombstone, strip_version_header
from proxy.cluster.store import RecordExpiryCutoffs
from proxy.versions.record_codec import merge_peer_record

CODEC = LastWriterWinsCodec()
VERSIONS = st.integers(1, 5)  # few values, so that they collide
BODIES = st.one_of(
    st.builds(encode_non_tombstone_record, VERSIONS, st.integers(1, 3), st.binary(max_size=2), st.integers(0, 3)),
    st.builds(encode_tombstone, VERSIONS, st.integers(1, 3)),
)


@given(BODIES, BODIES)
def test_merge_is_commutative(a, b):
    assert CODEC.merge(a, b) == CODEC.merge(b, a)


@given(BODIES, BODIES, BODIES)
def test_merge_is_associative(a, b, c):
    assert CODEC.merge(CODEC.merge(a, b), c) == CODEC.merge(a, CODEC.merge(b, c))


@given(BODIES, BODIES)
def test_merge_is_idempotent(a, b):
    assert CODEC.merge(a, bytes(bytearray(a))) is a
    once = CODEC.merge(a, b)
    assert CODEC.merge(once, b) is once
    assert CODEC.merge(once, a) is once


@given(BODIES, BODIES)
def test_newer_version_changes_the_fingerprints(a, b):
    assert CODEC.is_valid_body(a)
    merged = CODEC.merge(a, b)
    assert CODEC.highest_replication_version(merged) == max(
        CODEC.highest_replication_version(a), CODEC.highest_replication_version(b)
    )
    if CODEC.highest_replication_version(a) != CODEC.highest_replication_version(b):
        assert CODEC.data_and_tombstone_checksums(a) != CODEC.data_and_tombstone_checksums(b)


def test_merge_orders_by_version_origin_tombstone_then_bytes():
    rising = [
        encode_non_tombstone_record(1, 2, b"z"),
        encode_non_tombstone_record(1, 256, b"a"),
        encode_non_tombstone_record(1, 256, b"b"),
        encode_tombstone(1, 256),
    ]
    for loser, winner in pairwise([*rising, encode_non_tombstone_record(256, 1, b"")]):
        assert CODEC.merge(loser, winner) == winner


def test_tombstone_has_a_tombstone_fingerprint_and_no_payload():
    live, dead = CODEC.data_and_tombstone_checksums(encode_non_tombstone_record(7, 1, b"x"))
    assert (live != 0, dead) == (True, 0)
    live, dead = CODEC.data_and_tombstone_checksums(encode_tombstone(7, 1))
    assert (live, dead != 0) == (0, True)
    assert strip_version_header(encode_non_tombstone_record(7, 1, b"x")) == b"x"
    assert strip_version_header(encode_tombstone(7, 1)) is None


def test_malformed_bodies_are_rejected():
    for body in (
        b"",
        bytes(15),
        encode_non_tombstone_record(0, 1, b""),
        encode_non_tombstone_record(1, 0, b""),
        encode_tombstone(1, 1) + b"x",
    ):
        assert not CODEC.is_valid_body(body)


def test_replica_expires_after_its_grace_period():
    body = encode_non_tombstone_record(7, 1, b"x", expires_at_s=100)
    assert CODEC.copy_without_expired_entries(body, 1, 99, 5, 0) is body
    assert CODEC.copy_without_expired_entries(body, 1, 100, 5, 0) is None
    assert CODEC.copy_without_expired_entries(body, 2, 104, 5, 0) is body
    assert CODEC.copy_without_expired_entries(body, 2, 105, 5, 0) is None
    assert CODEC.copy_without_expired_entries(encode_non_tombstone_record(7, 1, b"x"), 1, 10**9, 0, 10**9) is not None


def test_old_tombstone_is_pruned():
    body = encode_tombstone(7, 1)
    assert CODEC.copy_without_expired_entries(body, 1, 10**9, 0, 7) is body
    assert CODEC.copy_without_expired_entries(body, 1, 10**9, 0, 8) is None


def test_expired_record_is_not_inserted_but_replaces_an_older_one():
    cutoffs = RecordExpiryCutoffs(2, 200, 5, 0)
    over = encode_non_tombstone_record(7, 1, b"short", expires_at_s=100)
    assert merge_peer_record(CODEC, None, over, cutoffs) is None
    assert merge_peer_record(CODEC, encode_non_tombstone_record(6, 1, b"long", expires_at_s=900), over, cutoffs) == over
    assert merge_peer_record(CODEC, over, encode_non_tombstone_record(6, 1, b"long", expires_at_s=900), cutoffs) is None
