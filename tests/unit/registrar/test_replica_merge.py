"""Merging two nodes' records of an AoR gives the same result in any order."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG, WILDCARD_CONTACT
from proxy.registrar.replica_merge import BindingsCodec, binding_merge_key
from proxy.registrar.tombstones import binding_key
from proxy.versions.record_codec import merge_peer_record

CODEC = BindingsCodec()
MAX_BINDINGS = 255


def binding(
    contact: bytes = b"sip:a@192.0.2.1",
    version: int = 1,
    origin: int = 1,
    flags: int = 0,
    expires: int = 0,
    call_id: bytes = b"c",
    flow: tuple[bytes, int] = (b"", 0),
) -> Binding:
    result = Binding(contact, call_id, 1)
    result.replication_version, result.origin_node, result.flags, result.expires_at = (version, origin, flags, expires)
    result.instance, result.reg_id = flow
    return result


BINDINGS = st.builds(
    binding,
    st.sampled_from([b"sip:a", b"sip:b", b"sip:c", WILDCARD_CONTACT]),
    st.integers(1, 5),
    st.integers(1, 3),
    st.sampled_from([0, 1, TOMBSTONE_FLAG]),
    st.integers(0, 9),
    st.sampled_from([b"", b"one", b"other"]),
    st.sampled_from([(b"", 0), (b"<urn:X>", 0), (b"<urn:X>", 1), (b"<urn:x>", 1), (b"<urn:x>", 2)]),
)


def as_record(bindings: list[Binding]) -> bytes:
    """Return a record in which each flow or contact appears once."""
    names = {binding_key(item): item for item in bindings}
    wildcard = names.get(WILDCARD_CONTACT)
    if wildcard is not None:
        wildcard.flags, wildcard.instance, wildcard.reg_id = TOMBSTONE_FLAG, b"", 0
        floor = (wildcard.replication_version, wildcard.origin_node)
        names = {name: one for name, one in names.items() if (one.replication_version, one.origin_node) >= floor}
    return encode_bindings(list(names.values()))


RECORDS = st.lists(BINDINGS, min_size=1, max_size=4).map(as_record)


def have_same_bindings(a: bytes, b: bytes) -> bool:
    """Return True if two records hold the same bindings, in any order."""
    return sorted(encode_bindings([item]) for item in decode_bindings(a)) == sorted(
        encode_bindings([item]) for item in decode_bindings(b)
    )


def test_wildcard_tombstone_removes_older_bindings_its_node_never_saw():
    wildcard = encode_bindings([binding(WILDCARD_CONTACT, version=5, flags=TOMBSTONE_FLAG, expires=1)])
    old, new = binding(b"sip:a", version=4), binding(b"sip:b", version=6)
    assert (
        CODEC.data_and_tombstone_checksums(wildcard)[0]
        == CODEC.data_and_tombstone_checksums(encode_bindings([old]))[1]
        == 0
    )
    assert CODEC.merge(encode_bindings([old]), wildcard) is wildcard
    assert CODEC.merge(wildcard, encode_bindings([old])) is wildcard
    both = CODEC.merge(encode_bindings([old, new]), wildcard)
    assert [item.contact for item in decode_bindings(both)] == [WILDCARD_CONTACT, b"sip:b"]
    assert CODEC.merge(both, encode_bindings([old])) is both
    assert CODEC.copy_without_expired_entries(both, 1, 0, 0, 6) == encode_bindings([new])
    for origin, left in ((1, 1), (2, 2)):  # for equal versions, the origin decides the order
        star = encode_bindings([binding(WILDCARD_CONTACT, origin=2, flags=TOMBSTONE_FLAG)])
        assert len(decode_bindings(CODEC.merge(encode_bindings([binding(origin=origin)]), star))) == left
    stale = encode_bindings([*decode_bindings(wildcard), old])
    assert CODEC.merge(encode_bindings([binding(b"sip:c", 3)]), stale) == wildcard
    assert CODEC.merge(stale, encode_bindings([binding(b"sip:c", 3)])) == wildcard
    # without REMOVED it is a plain contact, not a wildcard
    by_hand = encode_bindings([binding(WILDCARD_CONTACT, version=5)])
    assert len(decode_bindings(CODEC.merge(encode_bindings([old]), by_hand))) == 2


def test_merge_orders_by_version_then_origin_then_removal():
    states = ((1, 3, TOMBSTONE_FLAG, b"z"), (2, 1, TOMBSTONE_FLAG, b"z"), (2, 2, 0, b"z"), (2, 2, TOMBSTONE_FLAG, b"a"))
    records = [
        encode_bindings([binding(version=version, origin=origin, flags=flags, call_id=call_id)])
        for version, origin, flags, call_id in (*states, (2, 2, TOMBSTONE_FLAG, b"b"))
    ]
    records.append(encode_bindings([binding(version=2, origin=2, flags=TOMBSTONE_FLAG | 1, call_id=b"b")]))
    for lower, higher in pairwise(records):
        assert CODEC.merge(lower, higher) is CODEC.merge(higher, lower) is higher


@given(RECORDS, RECORDS)
def test_merge_is_commutative(a, b):
    assert have_same_bindings(CODEC.merge(a, b), CODEC.merge(b, a))


@given(RECORDS, RECORDS, RECORDS)
def test_merge_is_associative(a, b, c):
    assert have_same_bindings(CODEC.merge(CODEC.merge(a, b), c), CODEC.merge(a, CODEC.merge(b, c)))


@given(RECORDS, RECORDS)
def test_merge_is_idempotent(a, b):
    assert CODEC.merge(a, bytes(bytearray(a))) is a
    once = CODEC.merge(a, b)
    assert CODEC.merge(once, b) is once
    assert CODEC.merge(once, a) is once


@given(RECORDS, RECORDS)
def test_merged_record_is_valid_and_loses_nothing(a, b):
    merged = CODEC.merge(a, b)
    assert CODEC.is_valid_body(merged)
    assert CODEC.highest_replication_version(a) == max(item.replication_version for item in decode_bindings(a))
    assert CODEC.highest_replication_version(merged) == max(
        CODEC.highest_replication_version(a), CODEC.highest_replication_version(b)
    )
    both: dict[bytes, tuple[int, int]] = {}
    for record in (a, b):
        for i, one in enumerate(decode_bindings(record)):
            name = binding_merge_key(record, 8 + 56 * i)
            assert name == binding_key(one)
            both[name] = max(both.get(name, (0, 0)), (one.replication_version, one.origin_node))
    floor = both.get(WILDCARD_CONTACT, (0, 0))
    left = {name: version for name, version in both.items() if version >= floor}
    versions = [(item.replication_version, item.origin_node) for item in decode_bindings(merged)]
    assert {binding_merge_key(merged, 8 + 56 * i): each for i, each in enumerate(versions)} == left


@given(RECORDS, RECORDS)
def test_fingerprints_depend_on_versions_but_not_on_order(a, b):
    assert CODEC.data_and_tombstone_checksums(
        encode_bindings(decode_bindings(a)[::-1])
    ) == CODEC.data_and_tombstone_checksums(a)

    def essence(record: bytes) -> set[tuple[object, ...]]:
        return {
            (
                binding_merge_key(record, 8 + 56 * i),
                o.replication_version,
                o.origin_node,
                o.expires_at,
                o.flags & TOMBSTONE_FLAG,
            )
            for i, o in enumerate(decode_bindings(record))
        }

    assert (CODEC.data_and_tombstone_checksums(a) == CODEC.data_and_tombstone_checksums(b)) == (
        essence(a) == essence(b)
    )


@given(RECORDS, RECORDS, st.binary(max_size=200))
def test_delta_record_is_restored_only_from_matching_strings(a, b, noise):
    delta = CODEC.encode_delta(a, CODEC.hash_static_fields(a))
    assert CODEC.is_valid_body(delta)
    assert CODEC.highest_replication_version(delta) == CODEC.highest_replication_version(a)
    assert CODEC.rebuild_record_from_delta(delta, a) == a
    assert CODEC.rebuild_record_from_delta(a, b) is a
    assert CODEC.rebuild_record_from_delta(delta, b) in (None, a)
    assert CODEC.rebuild_record_from_delta(delta, noise) is None
    assert CODEC.rebuild_record_from_delta(delta, None) is None
    assert not CODEC.is_valid_body(delta[:-1])
    assert not CODEC.is_valid_body(delta + b"x")


@given(st.binary(min_size=64, max_size=160))
def test_random_delta_record_never_restores_to_an_invalid_record(noise):
    local = encode_bindings([binding()])
    for body in (b"\2" + noise, b"\2\1" + bytes(2) + (72).to_bytes(4, "little") + noise[:64]):
        if CODEC.is_valid_body(body):
            assert CODEC.rebuild_record_from_delta(body, local) is None or CODEC.is_valid_body(
                CODEC.rebuild_record_from_delta(body, local)
            )


def test_refresh_is_encoded_as_a_delta_record():
    """The receiver needs only the same strings to restore it."""
    local = encode_bindings([binding(b"sip:a", 5, expires=100), binding(b"sip:b", 5)])
    remote = encode_bindings([binding(b"sip:a", 9, expires=900), binding(b"sip:b", 5)])
    assert CODEC.hash_static_fields(local) == CODEC.hash_static_fields(remote)
    delta = CODEC.encode_delta(remote, CODEC.hash_static_fields(remote))
    assert len(delta) == 8 + 2 * 56 + 8
    assert CODEC.rebuild_record_from_delta(delta, local) == remote
    moved = encode_bindings([binding(b"sip:a", 9, call_id=b"d"), binding(b"sip:b", 5)])
    assert CODEC.hash_static_fields(moved) != CODEC.hash_static_fields(local)
    assert CODEC.rebuild_record_from_delta(CODEC.encode_delta(moved, CODEC.hash_static_fields(moved)), local) is None


def test_malformed_delta_records_are_rejected():
    def delta(*versions: int) -> bytes:
        record = encode_bindings([binding(b"sip:%d" % n, version) for n, version in enumerate(versions)])
        return CODEC.encode_delta(record, CODEC.hash_static_fields(record))

    good = delta(1, 2)
    empty = b"\2\0\0\0" + (16).to_bytes(4, "little") + bytes(8)
    fewer, longer = good[:1] + b"\1" + good[2:], good[:4] + bytes([good[4] + 1]) + good[5:]
    more = good[:1] + b"\3" + good[2:]
    wrong = (delta(1, 0), good[:64] + b"\xff" * 8 + good[72:], empty, b"\2", fewer, more, longer)
    assert [CODEC.is_valid_body(body) for body in (good, *wrong)] == [True] + [False] * len(wrong)


def test_wrong_string_lengths_are_detected_on_restore():
    local = encode_bindings([binding(b"sip:a", 5)])
    delta = bytearray(CODEC.encode_delta(local, CODEC.hash_static_fields(local)))
    delta[8 + 38] = 200  # the length of the contact
    assert CODEC.is_valid_body(bytes(delta))
    assert CODEC.rebuild_record_from_delta(bytes(delta), local) is None


def test_unreadable_record_loses_the_merge():
    good = encode_bindings([binding()])
    assert CODEC.merge(b"broken", good) is good
    assert CODEC.merge(good, b"broken") is good


def test_malformed_records_are_rejected():
    good = encode_bindings([binding()])
    assert CODEC.is_valid_body(good)
    for wrong in (
        b"",
        good[:-1],
        good + b"x",
        encode_bindings([binding(version=0)]),
        encode_bindings([binding(origin=0)]),
        encode_bindings([binding(b"")]),
        encode_bindings([binding(), binding(b"sip:second", origin=0)]),
    ):
        assert not CODEC.is_valid_body(wrong)


def test_prune_gives_bindings_of_other_nodes_a_grace_period():
    record = encode_bindings(
        [
            binding(b"sip:mine", origin=1, expires=100),
            binding(b"sip:theirs", origin=2, expires=100),
            binding(b"sip:ever", origin=2),
            binding(b"sip:gone", version=7, flags=TOMBSTONE_FLAG, expires=1),
        ]
    )

    def left(now_s: int, before: int) -> list[bytes]:
        remaining = CODEC.copy_without_expired_entries(record, 1, now_s, 5, before)
        return [item.contact for item in decode_bindings(remaining)] if remaining else []

    assert CODEC.copy_without_expired_entries(record, 1, 99, 5, 7) is record
    assert left(100, 7) == [b"sip:theirs", b"sip:ever", b"sip:gone"]
    assert left(105, 7) == [b"sip:ever", b"sip:gone"]
    assert left(105, 8) == [b"sip:ever"]
    assert CODEC.copy_without_expired_entries(encode_bindings([binding(expires=9)]), 1, 10, 5, 0) is None


def test_joining_a_peer_record_with_the_local_one():
    """Peers need the result only if it contains parts of both records."""
    form, cutoffs = BindingsCodec(), (1, 102, 5, 0)
    old, new, other = (encode_bindings([binding(*arguments)]) for arguments in ((b"a", 1), (b"a", 2), (b"b", 1)))
    both = encode_bindings([binding(b"a", 2), binding(b"b", 1)])
    own, remote = (encode_bindings([binding(origin=origin, expires=100)]) for origin in (1, 2))
    for local, received, becomes, mixed in (
        (other, new, both, True),
        (new, old, None, False),
        (old, new, new, False),
        (old, form.encode_delta(new, form.hash_static_fields(new)), new, False),
        (None, own, None, False),  # expired
        (None, remote, remote, False),  # another node's binding has a grace period
    ):
        assert (merge_peer_record(form, local, received, cutoffs), form.last_merge_mixed_local_and_peer) == (
            becomes,
            mixed,
        )
    assert [form.is_valid_key(key) for key in (b"", b"a")] == [False, True]


def test_tombstones_are_dropped_first_when_there_are_too_many_bindings():
    half = MAX_BINDINGS // 2 + 1
    local = encode_bindings([binding(b"sip:%03d" % n, 9) for n in range(half)])
    remote = encode_bindings([binding(b"sip:%03d" % n, 10, flags=TOMBSTONE_FLAG) for n in range(half, 2 * half)])
    wildcard = encode_bindings([binding(WILDCARD_CONTACT, 8, flags=TOMBSTONE_FLAG)])
    bindings = decode_bindings(CODEC.merge(CODEC.merge(local, wildcard), remote))
    assert len(bindings) == MAX_BINDINGS
    assert sum(not item.flags & TOMBSTONE_FLAG for item in bindings) == half
    assert WILDCARD_CONTACT in [item.contact for item in bindings], (
        "otherwise the bindings that it removed would reappear"
    )


def test_excess_bindings_of_equal_version_are_dropped_deterministically():
    local = encode_bindings([binding(b"sip:%03d" % n, origin=1) for n in range(200)])
    remote = encode_bindings([binding(b"sip:%03d" % n, origin=2) for n in range(200, 400)])
    remaining = [item.contact for item in decode_bindings(CODEC.merge(local, remote))]
    assert remaining == [b"sip:%03d" % n for n in (*range(MAX_BINDINGS - 200), *range(200, 400))]


def test_oversized_merge_keeps_live_bindings_and_the_newest_tombstones():
    dead = [binding(b"sip:%d-" % n + b"x" * 480, n + 1, flags=TOMBSTONE_FLAG) for n in range(120)]
    alive = [binding(b"sip:me", 1)]
    merged = CODEC.merge(encode_bindings(dead[:60] + alive), encode_bindings(dead[60:]))
    assert len(merged) <= 60_000
    bindings = decode_bindings(merged)
    assert b"sip:me" in [item.contact for item in bindings]
    versions = sorted(item.replication_version for item in bindings if item.flags & TOMBSTONE_FLAG)
    assert versions[-1] == 120
    assert versions == list(range(120 - len(versions) + 1, 121))


def test_optional_fields_stay_with_their_contact():
    one, two, three = binding(b"sip:1", 5), binding(b"sip:2", 6), binding(b"sip:3", 7)
    one.optional_fields, three.optional_fields = {b"colour": b"red"}, {b"colour": b"blue" * 100}
    merged = CODEC.merge(encode_bindings([one, two]), encode_bindings([three, binding(b"sip:2", 8)]))
    assert [item.optional_fields for item in decode_bindings(merged)] == [
        one.optional_fields,
        {},
        three.optional_fields,
    ]
    assert CODEC.is_valid_body(merged)
    without = binding(b"sip:1", 5)  # as forwarded by a 0.1.0 node
    assert (
        decode_bindings(CODEC.merge(encode_bindings([without]), encode_bindings([one])))[0].optional_fields
        == one.optional_fields
    )
    assert (
        decode_bindings(CODEC.merge(encode_bindings([one]), encode_bindings([without])))[0].optional_fields
        == one.optional_fields
    )
    broken = encode_bindings([one])[:-1] + b"red and more"
    assert not CODEC.is_valid_body(broken[:4] + len(broken).to_bytes(4, "little") + broken[8:])
