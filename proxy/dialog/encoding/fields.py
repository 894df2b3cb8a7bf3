"""Access to two lists in an encoded dialog record: its optional fields and its dialog profiles.

Optional fields are values that are stored by name; optional_fields.py declares them. For fields with a fixed
position, use record.py and the offsets in layout.py.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.layout import (
    LEG_COUNT_OFFSET,
    LEG_HEADER_BYTES,
    LEG_STRINGS_OFFSET,
    OPTIONAL_FIELDS_INDEX,
    PROFILE_COUNT_OFFSET,
    PROFILES_INDEX,
    RECORD_HEADER_BYTES,
    RECORD_LENGTH_OFFSET,
    STRING_LENGTHS_OFFSET,
)
from proxy.errors import CorruptRecord

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, immutable_copy, put_u16, put_u32, zeroed_buffer
    from proxy.sip.bytes_builder import put_bytes
    from proxy.sip.grammar import slice_equals

EMPTY_BYTES = b""
_NAME_VALUE_HEADER_BYTES = 3  # the lengths of the name and of the value
_MAX_FIELD_NAME_BYTES = 0xFF
_MAX_NAME_VALUE_LIST_BYTES = 0xFFFF


def read_optional_field_value(encoded_dialog: bytes, name: bytes) -> bytes:
    """Return the optional named field `name` of an encoded dialog record, or empty bytes."""
    p = encoded_dialog
    if not get_u16(p, STRING_LENGTHS_OFFSET + 2 * OPTIONAL_FIELDS_INDEX):
        return EMPTY_BYTES
    start = _dialog_string_offset(p, OPTIONAL_FIELDS_INDEX)
    end = _extension_list_end(p, len(encoded_dialog), start)
    offset = find_name_value_pair(p, start, end, name)
    if offset == end:
        return EMPTY_BYTES
    offset += p[offset] + _NAME_VALUE_HEADER_BYTES
    return p[offset : offset + get_u16(p, offset - 2)]


def copy_with_optional_field(encoded_dialog: bytes, name: bytes, value: bytes) -> bytes:
    """Return a record with one optional field set; an empty value removes the field.

    Return `encoded_dialog` itself if the field already has this value.
    """
    draft = mutable_copy_with_optional_field(encoded_dialog, len(encoded_dialog), name, value)
    return encoded_dialog if draft is None else immutable_copy(draft)


def mutable_copy_with_optional_field(record: bytes, record_size: int, name: bytes, value: bytes) -> bytearray | None:
    """Return a mutable copy of a dialog record of `record_size` bytes with one optional field set.

    `record` may also be a bytearray. An empty value removes the field. Return None if the field
    already has this value.
    """
    start = _dialog_string_offset(record, OPTIONAL_FIELDS_INDEX)
    end = _extension_list_end(record, record_size, start)
    offset = find_name_value_pair(record, start, end, name)
    old_end = offset if offset == end else _name_value_pair_end(record, offset, end)
    old_value_at = offset if offset == end else offset + record[offset] + _NAME_VALUE_HEADER_BYTES
    if slice_equals(record, old_value_at, old_end, value):
        return None
    return _splice_name_value_pair(
        record, record_size, OPTIONAL_FIELDS_INDEX, offset, old_end, name, value if value else None
    )


def is_in_dialog_profile(encoded_dialog: bytes, name: bytes, value: bytes) -> bool:
    """Return True if the call in an encoded dialog record belongs to the dialog profile `name` with
    the value `value`.
    """
    p = encoded_dialog
    offset = _dialog_string_offset(p, PROFILES_INDEX)
    end = offset + get_u16(p, STRING_LENGTHS_OFFSET + 2 * PROFILES_INDEX)
    offset = find_name_value_pair(p, offset, end, name)
    while offset < end:
        next_offset = _name_value_pair_end(p, offset, end)
        if slice_equals(p, offset + p[offset] + _NAME_VALUE_HEADER_BYTES, next_offset, value):
            return True
        offset = find_name_value_pair(p, next_offset, end, name)
    return False


def copy_dialog_with_profile_added(encoded_dialog: bytes, profile_name: bytes, profile_value: bytes) -> bytearray:
    """Return a writable copy of an encoded dialog record that also lists the dialog profile
    `profile_name` with the value `profile_value`.
    """
    end = _dialog_string_offset(encoded_dialog, PROFILES_INDEX + 1)
    draft = _splice_name_value_pair(
        encoded_dialog, len(encoded_dialog), PROFILES_INDEX, end, end, profile_name, profile_value
    )
    draft[PROFILE_COUNT_OFFSET] += 1
    return draft


def list_profile_keys(encoded_dialog: bytes) -> list[bytes]:
    """Return the keys in the profile table of all dialog profiles that a call belongs to. Each key
    consists of the profile's name, a zero byte and the value.
    """
    p = encoded_dialog
    offset = _dialog_string_offset(p, PROFILES_INDEX)
    end = offset + get_u16(p, STRING_LENGTHS_OFFSET + 2 * PROFILES_INDEX)
    keys = []
    while offset < end:
        next_offset = _name_value_pair_end(p, offset, end)
        value_at = offset + p[offset] + _NAME_VALUE_HEADER_BYTES
        key = zeroed_buffer(p[offset] + 1 + next_offset - value_at)
        put_bytes(key, 0, encoded_dialog, offset + 1, p[offset])
        put_bytes(key, p[offset] + 1, encoded_dialog, value_at, next_offset - value_at)
        keys.append(immutable_copy(key))
        offset = next_offset
    return keys


def _splice_name_value_pair(
    record: bytes, size: int, string_index: int, offset: int, old_end: int, name: bytes, value: bytes | None
) -> bytearray:
    """Return a copy of a dialog record with one name-value pair replaced, inserted or removed.

    The record `record` has `size` bytes. `record[offset:old_end]`, within the list `string_index`,
    is replaced by `name` and `value`, or removed if `value` is None.
    """
    new_end = offset if value is None else offset + _NAME_VALUE_HEADER_BYTES + len(name) + len(value)
    growth = new_end - old_end
    length = get_u16(record, STRING_LENGTHS_OFFSET + 2 * string_index) if size > RECORD_HEADER_BYTES else 0
    if len(name) > _MAX_FIELD_NAME_BYTES or length + growth > _MAX_NAME_VALUE_LIST_BYTES:
        raise CorruptRecord("a list in a dialog record is longer than 65535 bytes")
    draft = zeroed_buffer(size + growth)
    q = draft
    put_bytes(q, 0, record, 0, offset)
    if value is not None:
        q[offset] = len(name)
        put_bytes(q, offset + 1, name, 0, len(name))
        put_u16(q, offset + 1 + len(name), len(value))
        put_bytes(q, new_end - len(value), value, 0, len(value))
    put_bytes(q, new_end, record, old_end, size - old_end)
    put_u16(q, STRING_LENGTHS_OFFSET + 2 * string_index, length + growth)
    put_u32(q, RECORD_LENGTH_OFFSET, size + growth)
    leg = RECORD_HEADER_BYTES
    while leg < RECORD_HEADER_BYTES + record[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        put_u32(q, leg + LEG_STRINGS_OFFSET, get_u32(record, leg + LEG_STRINGS_OFFSET) + growth)
        leg += LEG_HEADER_BYTES
    return draft


def _dialog_string_offset(record: bytes, string_index: int) -> int:
    """Return the offset of a string in an encoded dialog record. The string is one that belongs to
    the whole dialog rather than to a callee leg, such as the From URI. `string_index` is its index
    in layout.py.
    """
    start = RECORD_HEADER_BYTES + record[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    for i in range(string_index):
        start += get_u16(record, STRING_LENGTHS_OFFSET + 2 * i)
    return start


def find_name_value_pair(record: bytes, offset: int, end: int, name: bytes) -> int:
    """Return the offset of the pair `name` in the name-value list `record[offset:end]`, or else `end`."""
    size = cython.declare(cython.Py_ssize_t, len(name))
    first_byte = cython.declare(cython.uchar, name[0] if size else 0)
    while offset < end:
        next_offset = _name_value_pair_end(record, offset, end)
        # Many names have the same length, and one byte is faster to compare.
        if (
            record[offset] == size
            and (size == 0 or record[offset + 1] == first_byte)
            and slice_equals(record, offset + 1, offset + 1 + size, name)
        ):
            return offset
        offset = next_offset
    return end


def _name_value_pair_end(record: bytes, offset: int, end: int) -> int:
    """Return the offset just after the name-value pair at `offset` in a dialog record. Raise
    `CorruptRecord` if the pair extends beyond `end`.
    """
    value_at = offset + record[offset] + _NAME_VALUE_HEADER_BYTES
    pair_end = value_at + get_u16(record, value_at - 2) if value_at <= end else value_at
    if pair_end > end:
        raise CorruptRecord("a list in a record is cut off")
    return pair_end


def _extension_list_end(record: bytes, size: int, start: int) -> int:
    """Return the offset at which a dialog record's optional named fields end.
    They begin at `start`, and the record has `size` bytes.
    """
    end = start + get_u16(record, STRING_LENGTHS_OFFSET + 2 * OPTIONAL_FIELDS_INDEX)
    # a tombstone from version 0.1.0 has the length field but no data
    return end if end <= size else start
