"""Tests for reading and writing optional fields in an encoded dialog record."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import (
    DIALOG_LAYOUT,
    DialogRecord,
    LegRecord,
    decode_dialog_record,
    encode_dialog_record,
)
from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.record import replace_dialog_field
from proxy.dialog.encoding.tombstone import make_dialog_tombstone
from proxy.errors import CorruptRecord
from tests.support.calls.call_messages import invite, response
from tests.support.cluster.dialog_node import KEY, Node

CHANGES = st.tuples(st.sampled_from([b"media", b"hidden", b"number"]), st.binary(max_size=300))


def full_record() -> DialogRecord:
    """Return a record with strings before and after its optional fields."""
    callees = [LegRecord(b"one", b"sip:b@192.0.2.2"), LegRecord(b"two", route_set=b"<sip:p;lr>")]
    return DialogRecord(KEY, from_uri=b"sip:a@x", variables={b"price": b"3"}, callees=callees)


@given(st.lists(CHANGES, max_size=8))
def test_changes_in_place_equal_changes_of_the_decoded_record(changes):
    payload = encode_dialog_record(full_record())
    expected = decode_dialog_record(KEY, payload)
    for name, value in changes:
        payload = copy_with_optional_field(payload, name, value)
        expected = replace(expected, **{DIALOG_LAYOUT.attribute_by_stored_key[name]: value})
        assert read_optional_field_value(payload, name) == value
        assert decode_dialog_record(KEY, payload) == expected


def test_unchanged_fields_return_the_same_object():
    payload = copy_with_optional_field(encode_dialog_record(full_record()), b"number", b"+4930")
    assert copy_with_optional_field(payload, b"number", b"+4930") is payload
    assert copy_with_optional_field(payload, b"absent", b"") is payload


def test_tombstone_with_a_length_but_no_data_has_no_fields():
    tombstone = make_dialog_tombstone(encode_dialog_record(full_record()))
    tombstone[layout.STRING_LENGTHS_OFFSET + 2 * layout.OPTIONAL_FIELDS_INDEX] = 11
    assert read_optional_field_value(bytes(tombstone), b"media") == b""


def test_truncated_list_and_oversized_value_are_rejected():
    with pytest.raises(CorruptRecord):
        read_optional_field_value(
            replace_dialog_field(encode_dialog_record(full_record()), layout.OPTIONAL_FIELDS_INDEX, b"no"), b"media"
        )
    with pytest.raises(CorruptRecord):
        copy_with_optional_field(encode_dialog_record(full_record()), b"media", bytes(0xFFFF))


def test_dialog_keeps_fields_that_another_process_has_written(tmp_path):
    node = Node(tmp_path, 1)
    dialog = node.tracker.create(invite(), b"s:1")
    node.dialog().set_optional_field(b"media", b"relay")
    dialog.set_optional_field(b"branches", b"two")
    assert dialog.update(Dialog.put_optional_field, b"number", b"1")
    assert not dialog.update(Dialog.put_optional_field, b"number", b"1")
    assert dialog.get_optional_field(b"branches") == b"two"
    dialog.queue_optional_field_for_next_write(b"branches", b"")
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    record = dialog.record()
    assert (record.media_relay_state, record.outgoing_called_number, record.unknown_optional_fields) == (
        b"relay",
        b"1",
        [],
    )
