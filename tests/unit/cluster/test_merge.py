"""Merging replicated records gives the same result in any order (R11)."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.merge import WholeForm, make, payload_of, tombstone
from proxy.cluster.store import Horizon
from proxy.versions.record_codec import joined

FORM = WholeForm()
VERSIONS = st.integers(1, 5)  # few values, so that they collide
BODIES = st.one_of(
    st.builds(make, VERSIONS, st.integers(1, 3), st.binary(max_size=2), st.integers(0, 3)),
    st.builds(tombstone, VERSIONS, st.integers(1, 3)),
)


@given(BODIES, BODIES)
def test_merge_is_commutative(a, b):
    assert FORM.merge(a, b) == FORM.merge(b, a)


@given(BODIES, BODIES, BODIES)
def test_merge_is_associative(a, b, c):
    assert FORM.merge(FORM.merge(a, b), c) == FORM.merge(a, FORM.merge(b, c))


@given(BODIES, BODIES)
def test_merge_is_idempotent(a, b):
    assert FORM.merge(a, bytes(bytearray(a))) is a
    once = FORM.merge(a, b)
    assert FORM.merge(once, b) is once
    assert FORM.merge(once, a) is once


@given(BODIES, BODIES)
def test_newer_version_changes_the_stamps(a, b):
    assert FORM.sound(a)
    merged = FORM.merge(a, b)
    assert FORM.newest(merged) == max(FORM.newest(a), FORM.newest(b))
    if FORM.newest(a) != FORM.newest(b):
        assert FORM.stamps(a) != FORM.stamps(b)


def test_merge_orders_by_version_origin_tombstone_then_bytes():
    rising = [make(1, 2, b"z"), make(1, 256, b"a"), make(1, 256, b"b"), tombstone(1, 256)]
    for loser, winner in pairwise([*rising, make(256, 1, b"")]):
        assert FORM.merge(loser, winner) == winner


def test_tombstone_has_a_dead_stamp_and_no_payload():
    live, dead = FORM.stamps(make(7, 1, b"x"))
    assert (live != 0, dead) == (True, 0)
    live, dead = FORM.stamps(tombstone(7, 1))
    assert (live, dead != 0) == (0, True)
    assert payload_of(make(7, 1, b"x")) == b"x"
    assert payload_of(tombstone(7, 1)) is None


def test_malformed_bodies_are_rejected():
    for body in (b"", bytes(15), make(0, 1, b""), make(1, 0, b""), tombstone(1, 1) + b"x"):
        assert not FORM.sound(body)


def test_replica_expires_after_its_grace_period():
    body = make(7, 1, b"x", expires=100)
    assert FORM.prune(body, 1, 99, 5, 0) is body
    assert FORM.prune(body, 1, 100, 5, 0) is None
    assert FORM.prune(body, 2, 104, 5, 0) is body
    assert FORM.prune(body, 2, 105, 5, 0) is None
    assert FORM.prune(make(7, 1, b"x"), 1, 10**9, 0, 10**9) is not None


def test_old_tombstone_is_pruned():
    body = tombstone(7, 1)
    assert FORM.prune(body, 1, 10**9, 0, 7) is body
    assert FORM.prune(body, 1, 10**9, 0, 8) is None


def test_expired_record_is_not_inserted_but_replaces_an_older_one():
    horizon = Horizon(2, 200, 5, 0)
    over = make(7, 1, b"short", expires=100)
    assert joined(FORM, None, over, horizon) is None
    assert joined(FORM, make(6, 1, b"long", expires=900), over, horizon) == over
    assert joined(FORM, over, make(6, 1, b"long", expires=900), horizon) is None
