"""The location record codec: bindings round-trip, and corrupt records are rejected."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import CorruptRecord
from proxy.registrar.binding import Binding, LocationErrorCounts, decode_bindings, encode_bindings
from proxy.registrar.layout import MIN_TOMBSTONE_AGE_S, NEVER_EXPIRES, TOMBSTONE_FLAG
from proxy.registrar.lookup import lookup
from proxy.registrar.record import (
    binding_count,
    build_contact_header_lines,
    copy_with_refreshed_binding,
    count_bindings_without_tombstones,
    count_live_bindings,
    find_contact_offset,
    format_q,
    highest_replication_version,
    next_binding_cleanup_time,
)
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.shm.location_table import LocationTable

HOSTILE = [
    b"",
    b"'; DROP TABLE location; --",
    b'" OR "1"="1',
    b"%00",
    b"\x00\x01\x7f",
    b"\xbf\x27",
    b"\xff\xfe\xfd",
    "名前😀".encode(),
    b"\\",
    b"x" * 2048,
]
TEXT = st.one_of(st.binary(max_size=80), st.sampled_from(HOSTILE))
U16, U32 = st.integers(0, 2**16 - 1), st.integers(0, 2**32 - 1)
STRINGS = ("contact", "call_id", "received", "path", "socket", "instance", "user_agent", "sharing_tag")
NUMBERS = ("cseq", "expires_at", "modified_at", "allowed_methods_mask", "reg_id")


@st.composite
def bindings(draw: st.DrawFn) -> Binding:
    binding = Binding(b"")
    for name in STRINGS:
        setattr(binding, name, draw(TEXT))
    for name in NUMBERS:
        setattr(binding, name, draw(U32))
    binding.replication_version = draw(st.integers(0, 2**64 - 2))
    binding.flags, binding.origin_node = draw(U16), draw(U16)
    binding.q, binding.is_unresponsive = draw(st.integers(-1, 1000)), draw(st.booleans())
    return binding


def phone() -> Binding:
    """Return the binding of a typical desk phone behind NAT."""
    binding = Binding(b"sip:alice@192.168.1.10:5060;transport=udp;ob", b"3848276298220188511@192.168.1.10", 5)
    binding.received = b"203.0.113.77:40123"
    binding.socket = b"192.0.2.1:5060"
    binding.instance = b"<urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6>"
    binding.user_agent = b"Yealink SIP-T46S 66.84.0.15"
    binding.expires_at, binding.replication_version, binding.modified_at = 2_000, 77 << 16, 1_000
    return binding


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocationTable]:
    """Yield one table shared by all examples of a property test."""
    path = tmp_path_factory.mktemp("records") / "location.table"
    table = LocationTable.create(str(path), 10)
    yield table
    table.close()


@given(st.lists(bindings(), min_size=1, max_size=5))
def test_round_trip(stored):
    payload = encode_bindings(stored)
    read = decode_bindings(payload)
    for old, new in zip(stored, read, strict=True):
        for name in (*STRINGS, *NUMBERS, "replication_version", "flags", "origin_node", "q", "is_unresponsive"):
            assert getattr(old, name) == getattr(new, name), name
    assert read == stored
    assert encode_bindings(read) == payload
    assert binding_count(payload) == len(stored)
    assert highest_replication_version(payload, len(stored)) == max(b.replication_version for b in stored)
    assert next_binding_cleanup_time(payload, len(stored)) == min(map(due, stored))
    units = sum(not b.flags & TOMBSTONE_FLAG for b in stored)
    assert count_bindings_without_tombstones(payload, len(stored)) == (units or COUNT_INCREMENT_PER_UNREGISTERED_AOR)
    assert count_live_bindings(payload, len(stored), 77) == sum(b.is_live(77) for b in stored)


def test_typical_binding_fits_in_330_bytes():
    assert len(encode_bindings([phone()])) <= 330


def test_fields_of_a_later_version_are_preserved():
    binding, two = phone(), phone()
    two.contact, two.optional_fields = b"sip:other@198.51.100.2", {b"colour": b"\0\xff", b"": b""}
    for order in ([binding, two], [two, binding]):
        payload = encode_bindings(order)
        assert decode_bindings(payload) == order
        at = find_contact_offset(payload, 2, two.contact)
        assert decode_bindings(copy_with_refreshed_binding(payload, at, 99, 3_000, 6, 1, 2, 3, 4))[
            order.index(two)
        ].optional_fields
    binding.contact, binding.optional_fields = (two.contact, dict(reversed(two.optional_fields.items())))
    assert encode_bindings([binding]) == encode_bindings([two]), "nodes compare the encoded bytes"
    cut = encode_bindings([two])[:-1]
    (read,) = decode_bindings(cut[:4] + len(cut).to_bytes(4, "little") + cut[8:])
    assert (read.contact, read.optional_fields) == (two.contact, {}), "unreadable extensions do not lose the contact"


def test_patching_is_encoding_with_those_fields_changed():
    binding, two = phone(), phone()
    two.contact, two.is_unresponsive = b"sip:other@198.51.100.2", True
    payload = encode_bindings([binding, two])
    at = find_contact_offset(payload, 2, two.contact)
    two.is_unresponsive = False  # a refresh clears the flag
    two.replication_version, two.expires_at, two.cseq, two.modified_at = 99 << 16, 3_000, 6, 1_500
    two.allowed_methods_mask, two.origin_node = 5951, 7
    for two.q in (500, 0, -1):
        patched = copy_with_refreshed_binding(payload, at, 99 << 16, 3_000, 6, 1_500, 5951, two.q, 7)
        assert patched == encode_bindings([binding, two])


def test_a_contact_is_found_by_its_bytes():
    binding, two = phone(), phone()
    two.contact = binding.contact[:-1] + b"c"
    payload = encode_bindings([binding, two])
    assert find_contact_offset(payload, 2, binding.contact) == 8
    assert find_contact_offset(payload, 2, two.contact) == 64
    assert find_contact_offset(payload, 2, b"sip:nobody@example.com") == -1


def due(binding: Binding) -> int:
    if binding.flags & TOMBSTONE_FLAG:
        return min((binding.replication_version >> 16) // 1_000 + MIN_TOMBSTONE_AGE_S, NEVER_EXPIRES)
    return binding.expires_at or NEVER_EXPIRES


@given(st.data())
def test_corruption_never_raises_out_of_a_reader(shared, data):
    payload = bytearray(encode_bindings([phone(), phone()]))
    for _ in range(data.draw(st.integers(1, 8))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.one_of(st.just(len(payload)), st.integers(0, len(payload))))
    broken = bytes(payload[:cut])
    assert shared.commit(b"a@b", shared.read_with_cas_token(b"a@b")[1], broken, 1, 1)
    faults = LocationErrorCounts()
    targets = lookup(shared, b"a@b", "INVITE", 1, faults)
    assert (faults.corrupt_records == 1) is (binding_count(broken) < 0)
    assert len(targets) <= max(binding_count(broken), 0)
    try:
        read = decode_bindings(broken)
    except CorruptRecord:
        assert binding_count(broken) == -1
    else:
        assert len(read) == binding_count(broken)
        build_contact_header_lines(broken, len(read), 1)


# a version that no clock can reach
IMPOSSIBLE_VERSION = encode_bindings([phone()])[:8] + b"\xff" * 8 + encode_bindings([phone()])[16:]


@pytest.mark.parametrize(
    "broken", [b"", bytes(8), b"\1\0\0\0\x08\0\0\0", encode_bindings([phone()]) + b"x", IMPOSSIBLE_VERSION]
)
def test_invalid_record_is_rejected(broken):
    assert binding_count(broken) == -1
    with pytest.raises(CorruptRecord):
        decode_bindings(broken)


def test_all_layout_fields_of_a_record_are_validated():
    """These are format, binding count, length, and each binding's string offset and lengths."""
    payload = encode_bindings([phone(), phone()])
    raised = [payload[:at] + bytes([payload[at] + 1 & 255]) + payload[at + 1 :] for at in range(120)]
    checked = {at for at in range(120) if binding_count(raised[at]) < 0}
    each = {*range(28, 32), *range(38, 54)}
    assert checked == {0, 1, *range(4, 8), *(8 + at for at in each), *(64 + at for at in each)}


@pytest.mark.parametrize(
    ("count", "name", "value", "fits"),
    [
        (0, "replication_version", 1, False),
        (255, "replication_version", 1, True),
        (256, "replication_version", 1, False),
        (1, "replication_version", 2**64 - 2, True),
        (1, "replication_version", 2**64 - 1, False),
        (1, "contact", 65_535, True),
        (1, "contact", 65_536, False),
    ],
)
def test_record_size_limits(count, name, value, fits):
    binding = phone()
    setattr(binding, name, b"x" * value if name == "contact" else value)
    if fits:
        assert decode_bindings(encode_bindings([binding] * count)) == [binding] * count
    else:
        with pytest.raises(CorruptRecord):
            encode_bindings([binding] * count)


@pytest.mark.parametrize(
    ("q", "text"), [(0, b"0"), (1, b"0.001"), (100, b"0.1"), (500, b"0.5"), (750, b"0.75"), (1000, b"1")]
)
def test_q_value_is_formatted_per_the_grammar(q, text):
    assert format_q(q) == text


def test_contact_lines():
    binding, two, expired = phone(), phone(), phone()
    binding.q, binding.reg_id = 500, 70_000
    two.contact, two.instance, two.expires_at = b"sip:bob@198.51.100.2", b"", 0
    expired.expires_at = 1_000
    assert build_contact_header_lines(encode_bindings([binding, two, expired]), 3, 1_000) == (
        b"Contact: <sip:alice@192.168.1.10:5060;transport=udp;ob>;q=0.5;expires=1000"
        b';+sip.instance="<urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6>";reg-id=70000\r\n'
        b"Contact: <sip:bob@198.51.100.2>;expires=3600\r\n"
    )


def test_permanent_binding_is_counted_and_never_expires():
    binding, two = phone(), phone()
    two.expires_at = 0
    payload = encode_bindings([binding, two])
    assert (count_live_bindings(payload, 2, 1_999), next_binding_cleanup_time(payload, 2)) == (2, 2_000)
