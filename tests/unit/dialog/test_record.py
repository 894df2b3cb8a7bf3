"""Tests for the binary dialog record format: round trips and corruption detection."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from functools import partial

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import (
    DialogRecord,
    DialogRecordLayout,
    LegRecord,
    declare_optional_field,
    decode_dialog_record,
    encode_dialog_record,
)
from proxy.dialog.encoding.record import (
    copy_with_added_leg,
    dialog_key,
    find_leg_offset,
    format_dialog_id,
    is_record_well_formed,
    new_dialog_record,
    packed_early_and_active_count,
    read_dialog_string,
    read_leg_field,
    replace_dialog_field,
    replace_leg_field,
)
from proxy.dialog.encoding.record_checks import is_valid_dialog_record
from proxy.dialog.encoding.tombstone import make_dialog_tombstone
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.errors import CorruptRecord
from proxy.limits import bounds
from proxy.shm.named_values import decode_pairs, encode_pairs, find_value_by_name

KEY = dialog_key(b"a84b4c76e66710@pc33.example.com", b"1928301774")


def full_record() -> DialogRecord:
    return DialogRecord(
        key=KEY,
        node=7,
        dialog_id_epoch=0x68E4F2A1,
        dialog_id_serial_number=2**40 + 5,
        state=4,
        version=2**63 + 1,
        owner_node=8,
        created_ms=1_700_000_000_001,
        answered_ms=1_700_000_000_002,
        ended_ms=3,
        timeout_at=4,
        lifetime_s=5,
        next_check_at=6,
        flags=7,
        user_flags=8,
        invite_cseq=9,
        end_reason=1,
        end_code=486,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        sharing_tag=b"vip",
        variables={b"account": b"17", b"": b"\0\xff"},
        profiles=[(b"caller", b"alice"), (b"all", b"")],
        caller=LegRecord(b"1928301774", b"sip:a@192.0.2.1", b"<sip:p1;lr>,<sip:p2;lr>", b"s:1", state=4),
        callees=[
            LegRecord(b"bob", b"sip:b@192.0.2.2", b"", b"s:2", 4, 1, 2, 3, 4, 5, 6, 7, 8),
            LegRecord(b"bob2", b"", b"<sip:p3;lr>", b"", 2),
        ],
    )


def test_record_round_trip():
    record = full_record()
    payload = encode_dialog_record(record)
    assert is_record_well_formed(payload)
    assert decode_dialog_record(KEY, payload) == record
    assert record.did == "7.68e4f2a1.10000000005"
    assert format_dialog_id(payload) == record.did.encode()
    assert record.call_id == b"a84b4c76e66710@pc33.example.com"
    assert record.end_reason_text == "Upstream BYE"


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1), st.integers(1, 0xFFFF))
@example(0xABC, 0xFEDC_BA98, 0xABCD)
def test_dialog_id_text_is_same_from_payload_and_record(counter, epoch, node):
    """A counter with the highest bit set is an OpenSIPS `dlg_id`."""
    edges = 0x8000_0010_0000_0010, 0x8000_000F_0000_000F
    for number in (counter & ~(1 << 63), counter | 1 << 63, *edges):
        record = DialogRecord(KEY, node=node, dialog_id_epoch=epoch, dialog_id_serial_number=number, state=1)
        assert format_dialog_id(encode_dialog_record(record)) == record.did.encode()


def test_new_payload_equals_encoded_record():
    strings = (b"sip:alice@example.com", b"sip:bob@example.com", b"sip:a@h", b"", b"s:1") + (b"",) * 3
    wide, narrow = (2**63 + 11, 2**15 + 3, 2**40 + 12), [2**31 - n for n in range(13, 18)]
    payload = new_dialog_record(bytes(range(14)) + b"\0\0", *wide, *narrow, strings)
    record = decode_dialog_record(KEY, payload)
    assert encode_dialog_record(record) == payload
    assert (record.state, record.version, record.owner_node, record.created_ms) == (1, *wide)
    assert [
        record.next_check_at,
        record.lifetime_s,
        record.flags,
        record.invite_cseq,
        record.invite_branch_hash,
    ] == narrow
    assert record.caller.contact == b"sip:a@h"


def test_legs_are_added_and_found():
    payload = new_dialog_record(bytes(16), 1, 1, 1, 1, 1, 0, 1, 0, (b"from", b"to", b"", b"", b"", b"", b"", b""))
    assert find_leg_offset(payload, b"") == -1
    for number in range(5):
        payload = copy_with_added_leg(payload, 2, number, number, b"tag%d" % number, b"c", b"", b"s", b"d", b"")
        assert is_record_well_formed(payload)
    for number in range(5):
        at = find_leg_offset(payload, b"tag%d" % number)
        assert at == layout.RECORD_HEADER_BYTES + number * layout.LEG_HEADER_BYTES
        assert read_leg_field(payload, at, layout.LEG_TAG_INDEX) == b"tag%d" % number
    assert find_leg_offset(payload, b"tag") == find_leg_offset(payload, b"tag55") == -1
    assert read_dialog_string(payload, layout.TO_URI_INDEX) == b"to"


def test_record_may_exceed_64_kib():
    """16 callees with SDP exceed 64 KiB. Likewise, a CSeq may exceed 16 bits."""
    record = full_record()
    record.callees = [LegRecord(b"t%d" % n, route_set=b"r" * 999, sdp=b"s" * 4_096) for n in range(15)]
    payload = copy_with_added_leg(
        encode_dialog_record(record), 2, 2**31 - 1, 2**40, b"last", b"c", b"", b"s", b"d", b""
    )
    last = LegRecord(b"last", b"c", b"", b"s", 2, caller_cseq=2**31 - 1, answered_at_ms=2**40)
    last.destination = b"d"
    record.callees.append(last)
    assert payload == encode_dialog_record(record)
    leg = find_leg_offset(payload, b"last")
    assert leg == layout.RECORD_HEADER_BYTES + 15 * layout.LEG_HEADER_BYTES
    record.to_uri, last.contact = b"sip:x", b"sip:y"
    payload = replace_dialog_field(payload, layout.TO_URI_INDEX, b"sip:x")
    payload = replace_leg_field(payload, leg, layout.LEG_CONTACT_INDEX, b"sip:y")
    assert (payload, decode_dialog_record(KEY, payload)) == (encode_dialog_record(record), record)
    assert is_valid_dialog_record(payload)
    last.contact = b"sip:\n"
    assert not is_valid_dialog_record(encode_dialog_record(record))
    beyond = bytearray(payload)
    beyond[leg + layout.LEG_STRINGS_OFFSET + 2] += 1
    assert not is_record_well_formed(bytes(beyond))
    assert DialogCodec().is_valid_body(bytes(make_dialog_tombstone(encode_dialog_record(replace(record, state=5)))))
    assert is_record_well_formed(new_dialog_record(bytes(16), 1, 1, 1, 1, 1, 0, 1, 0, (b"x" * 40_000,) * 2))


def test_any_string_field_can_be_replaced_in_payload():
    """The result is compared with decoding, changing and re-encoding the record."""
    rng = random.Random(3)
    for _ in range(300):
        record = full_record()
        record.callees = [
            LegRecord(b"t%d" % n, *(bytes(rng.choice((0, 0, 3)) * [65]) for _ in range(3)))
            for n in range(rng.randrange(4))
        ]
        record.sharing_tag = bytes(rng.choice((0, 2)))
        record.variables = {}
        record.profiles = []
        value = bytes(rng.choice((0, 1, 20)))
        payload = encode_dialog_record(record)
        if record.callees and rng.random() < 0.6:
            leg_index = rng.randrange(len(record.callees))
            field, name = rng.choice(((1, "contact"), (2, "route_set"), (3, "socket")))
            payload = replace_leg_field(
                payload, layout.RECORD_HEADER_BYTES + leg_index * layout.LEG_HEADER_BYTES, field, value
            )
            setattr(record.callees[leg_index], name, value)
        else:
            field, name = rng.choice(((0, "from_uri"), (1, "to_uri"), (5, "sharing_tag")))
            payload = replace_dialog_field(payload, field, value)
            setattr(record, name, value)
        assert decode_dialog_record(KEY, payload) == record


@dataclass(slots=True)
class NextLeg(LegRecord):
    """A `LegRecord` with an extra field, as a future version might define it."""

    colour: bytes = declare_optional_field(b"colour")


def test_optional_field_is_preserved_by_versions_that_do_not_know_it():
    form = DialogRecordLayout(NextLeg, layout.LEG_STRING_FIELD_COUNT)
    texts = form.encode_fields(bytearray(layout.LEG_HEADER_BYTES), NextLeg(b"bob", colour=b"red"))
    record = full_record()
    record.callees = [LegRecord(b"bob", unknown_optional_fields=decode_pairs(texts[-1]))]
    record.unknown_optional_fields = [(b"weather", b"\r\n" * 3_000), (b"wind", b"")]
    payload = copy_with_added_leg(encode_dialog_record(record), 2, 1, 1, b"carol", b"c", b"", b"s", b"d", b"")
    payload = replace_dialog_field(
        replace_dialog_field(payload, layout.TO_URI_INDEX, b"x" * 99), layout.CALLER_SDP_INDEX, b""
    )
    assert is_valid_dialog_record(payload)
    dialog_record = decode_dialog_record(KEY, payload)
    assert dialog_record.unknown_optional_fields == record.unknown_optional_fields
    assert [leg.unknown_optional_fields for leg in dialog_record.callees] == [[(b"colour", b"red")], []]
    assert decode_dialog_record(KEY, encode_dialog_record(dialog_record)) == dialog_record
    read = form.decode_fields(
        bytes(layout.LEG_HEADER_BYTES), lambda at: read_leg_field(payload, layout.RECORD_HEADER_BYTES, at)
    )
    assert NextLeg(**read).colour == b"red"
    for encoded in (payload, encode_dialog_record(DialogRecord(KEY))):
        assert not is_valid_dialog_record(replace_dialog_field(encoded, layout.OPTIONAL_FIELDS_INDEX, b"no list"))


def test_tombstone_written_by_0_1_0_is_read_as_ended():
    record = full_record()
    record.state, record.unknown_optional_fields = 5, [(b"media", b"v=0")]
    left = make_dialog_tombstone(encode_dialog_record(record))
    # that version does not know this length
    left[layout.STRING_LENGTHS_OFFSET + 2 * layout.OPTIONAL_FIELDS_INDEX] = 11
    assert DialogCodec().is_valid_body(bytes(left))
    assert decode_dialog_record(KEY, bytes(left)).unknown_optional_fields == []
    assert read_dialog_string(bytes(left), layout.OPTIONAL_FIELDS_INDEX) == b""


def test_corruption_is_detected():
    payload = encode_dialog_record(full_record())
    for size in range(len(payload)):
        assert not is_record_well_formed(payload[:size])
    for where in (layout.STATE_OFFSET, layout.RECORD_HEADER_BYTES + layout.LEG_HEADER_BYTES + layout.LEG_STATE_OFFSET):
        states = [payload[:where] + bytes([state]) + payload[where + 1 :] for state in range(7)]
        assert [*map(is_record_well_formed, states)] == [False, *[True] * 5, False]
    rng = random.Random(4)
    for _ in range(3000):
        bad = bytearray(payload)
        bad[rng.randrange(len(bad))] = rng.randrange(256)
        try:
            decode_dialog_record(KEY, bytes(bad))
        except (CorruptRecord, ValueError):
            continue
    with pytest.raises(CorruptRecord):
        decode_dialog_record(KEY, b"")


def test_legs_with_overlapping_strings_are_rejected():
    """Changing one leg's strings would corrupt those of the other leg."""
    payload = bytearray(encode_dialog_record(DialogRecord(KEY, callees=[LegRecord(b"a", state=2)] * 2)))
    assert is_valid_dialog_record(bytes(payload))
    payload[layout.RECORD_HEADER_BYTES + layout.LEG_STRINGS_OFFSET] += 1
    assert not is_valid_dialog_record(bytes(payload))


def test_oversized_fields_are_rejected():
    payload, long = encode_dialog_record(full_record()), b"x" * 0x10000
    for field in (layout.FROM_URI_INDEX, layout.TO_URI_INDEX):
        grown = replace_dialog_field(payload, field, long[1:])
        assert (read_dialog_string(grown, field), decode_dialog_record(KEY, grown).callees) == (
            long[1:],
            full_record().callees,
        )
        with pytest.raises(CorruptRecord, match="longer than 65535"):
            replace_dialog_field(payload, field, long)
    assert decode_dialog_record(KEY, encode_dialog_record(DialogRecord(KEY, to_uri=long[1:]))).to_uri == long[1:]
    assert is_record_well_formed(copy_with_added_leg(payload, 2, 1, 1, b"tag", b"", long[1:], b"", b"", b""))
    with pytest.raises(CorruptRecord, match="longer than 65535"):
        copy_with_added_leg(payload, 2, 1, 1, b"tag", b"", long, b"", b"", b"")
    for name, value in (("from_uri", long), ("profiles", [(b"p", b"%d" % n) for n in range(256)])):
        record = full_record()
        setattr(record, name, value)
        with pytest.raises(CorruptRecord, match="than"):
            encode_dialog_record(record)


def test_name_value_list_encoding():
    pairs = [(b"a", b"1"), (b"", b""), (b"b" * 255, b"\0" * 0xFFFF)]
    assert decode_pairs(encode_pairs(pairs)) == pairs
    assert [find_value_by_name(encode_pairs(pairs), name) for name, _ in pairs] == [value for _, value in pairs]
    assert find_value_by_name(encode_pairs(pairs), b"c") is None
    for size in range(1, 7):
        for read in (decode_pairs, partial(find_value_by_name, name=b"ab")):
            with pytest.raises(CorruptRecord):
                read(encode_pairs([(b"ab", b"cd")])[:size])
    with pytest.raises(CorruptRecord):
        encode_pairs([(b"x" * 256, b"")])


def test_peers_accept_record_with_maximum_length_names():
    record = full_record()
    record.variables = {b"n" * 255: b"v"}
    name, value = (b"p" * bounds.MAX_DIALOG_PROFILE_NAME_BYTES, b"v" * bounds.MAX_DIALOG_PROFILE_VALUE_BYTES)
    for profile, is_taken in (((name, value), 1), ((name + b"p", b""), 0), ((b"", value + b"v"), 0)):
        record.profiles = [profile]
        assert is_valid_dialog_record(encode_dialog_record(record)) == is_taken


def test_gauge_units_per_dialog_state():
    assert [packed_early_and_active_count(state) for state in range(1, 6)] == [0, 1, 1 << 16, 1 << 16, 0]
