"""Functions that read and modify an encoded location record without decoding it.

layout.py defines the offsets.
"""

from __future__ import annotations

import cython

from proxy.registrar.layout import (
    ALLOWED_METHODS_OFFSET,
    BINDING_HEADER_BYTES,
    BINDING_STRING_COUNT,
    BINDING_VERSION_OFFSET,
    CONTACT_STRING_INDEX,
    CSEQ_OFFSET,
    EXPIRES_OFFSET,
    FLAGS_OFFSET,
    FORMAT_VERSION,
    HEADER_BYTES,
    IS_UNRESPONSIVE_OFFSET,
    MAX_BINDING_VERSION,
    MIN_TOMBSTONE_AGE_S,
    MODIFIED_TIME_OFFSET,
    NEVER_EXPIRES,
    NO_Q_VALUE,
    ORIGIN_NODE_OFFSET,
    Q_VALUE_OFFSET,
    REG_ID_OFFSET,
    SIP_INSTANCE_STRING_INDEX,
    STRING_LENGTHS_OFFSET,
    STRINGS_START_OFFSET,
    TOMBSTONE_FLAG,
)
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
    from proxy.sip.grammar import slice_equals

_record_buffer = BytesBuilder()


def binding_count(payload: bytes) -> int:
    """Return the number of bindings in a location record, or -1 if it is malformed."""
    return binding_count_in_buffer(payload, len(payload))


def binding_count_in_buffer(p: bytes, size: int) -> int:
    """Return `binding_count` for the record in `p[:size]`."""
    if size < HEADER_BYTES or p[0] != FORMAT_VERSION or get_u32(p, 4) != size:
        return -1
    count = p[1]
    strings_offset = HEADER_BYTES + count * BINDING_HEADER_BYTES
    if count == 0 or strings_offset > size:
        return -1
    offset = HEADER_BYTES
    end = strings_offset
    while offset < strings_offset:
        start = get_u32(p, offset + STRINGS_START_OFFSET)
        if start < end:
            return -1
        end = start
        for field in range(BINDING_STRING_COUNT):
            end += get_u16(p, offset + STRING_LENGTHS_OFFSET + 2 * field)
        if end > size or get_u64(p, offset) == MAX_BINDING_VERSION:
            return -1
        offset += BINDING_HEADER_BYTES
    return count


def offset_after_binding_strings(payload: bytes, offset: int) -> int:
    """Return the end offset of the strings and optional fields of the binding at `offset`."""
    p = payload
    offset += BINDING_HEADER_BYTES
    return (
        get_u32(p, offset + STRINGS_START_OFFSET)
        if offset < HEADER_BYTES + p[1] * BINDING_HEADER_BYTES
        else len(payload)
    )


def offset_of_binding_string(record: bytes, offset: int, string_index: int) -> int:
    """Return the offset in a location record at which a text field of the binding at `offset`
    starts. `string_index` selects the field and is a constant from layout.py, such as
    `CONTACT_STRING_INDEX`.
    """
    start = get_u32(record, offset + STRINGS_START_OFFSET)
    for i in range(string_index):
        start += get_u16(record, offset + STRING_LENGTHS_OFFSET + 2 * i)
    return start


def read_binding_text_field(location_record: bytes, binding_offset: int, field_index: int) -> bytes:
    """Return a text field of the binding at `binding_offset` in an encoded location record.
    `field_index` selects the field and is a constant from layout.py, such as `CONTACT_STRING_INDEX`
    or `CALL_ID_STRING_INDEX`.
    """
    p = location_record
    start = offset_of_binding_string(p, binding_offset, field_index)
    return p[start : start + get_u16(p, binding_offset + STRING_LENGTHS_OFFSET + 2 * field_index)]


def _append_binding_text_field(draft: BytesBuilder, payload: bytes, offset: int, string_index: int) -> None:
    """Append a text field of the binding at `offset` to the buffer `draft`. `string_index` selects
    the field, for example `CONTACT_STRING_INDEX`.
    """
    p = payload
    start = offset_of_binding_string(p, offset, string_index)
    draft.add_slice(payload, start, start + get_u16(p, offset + STRING_LENGTHS_OFFSET + 2 * string_index))


def binding_text_field_equals(payload: bytes, offset: int, string_index: int, value: bytes) -> bool:
    """Return True if a text field of the binding at `offset` equals `value`. `string_index` selects
    the field, for example `CALL_ID_STRING_INDEX`.
    """
    p = payload
    length = get_u16(p, offset + STRING_LENGTHS_OFFSET + 2 * string_index)
    if length != len(value):
        return False
    if length == 0:
        return True
    start = offset_of_binding_string(p, offset, string_index)
    return slice_equals(p, start, start + length, value)


def is_binding_live(payload: bytes, offset: int, now: int) -> bool:
    """Return True if the binding at `offset` is permanent or has not expired at `now`."""
    expires = get_u32(payload, offset + EXPIRES_OFFSET)
    return expires == 0 or expires > now


def find_contact_offset(payload: bytes, count: int, contact: bytes) -> int:
    """Return the offset of the binding whose Contact URI is exactly `contact`, or -1 if there is
    none. `payload` is an encoded location record with `count` bindings.
    """
    offset = HEADER_BYTES
    for _ in range(count):
        if binding_text_field_equals(payload, offset, CONTACT_STRING_INDEX, contact):
            return offset
        offset += BINDING_HEADER_BYTES
    return -1


def next_binding_cleanup_time(location_record: bytes, binding_count: int) -> int:
    """Return the Unix time at which a location record next needs cleaning up, or `NEVER_EXPIRES`.

    That is when its first binding expires, or when the tombstone of a removed binding may be
    dropped.
    """
    p = location_record
    earliest = NEVER_EXPIRES
    offset = HEADER_BYTES
    for _ in range(binding_count):
        expires = get_u32(p, offset + EXPIRES_OFFSET)
        if get_u16(p, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG:
            removable_at = (get_u64(p, offset + BINDING_VERSION_OFFSET) >> 16) // 1000 + MIN_TOMBSTONE_AGE_S
            expires = removable_at if removable_at < NEVER_EXPIRES else NEVER_EXPIRES
        if expires != 0 and expires < earliest:
            earliest = expires
        offset += BINDING_HEADER_BYTES
    return earliest


def _is_tombstone(payload: bytes, offset: int) -> bool:
    """Return True if the entry at `offset` only marks a removed binding for other cluster nodes."""
    return get_u16(payload, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG != 0


def count_bindings_without_tombstones(payload: bytes, entry_count: int) -> int:
    """Return the amount that a location record contributes to the table's binding count.

    This is normally the record's number of bindings, not counting tombstones (removal markers). The
    table adds up these amounts in `total_item_count`.

    A record that holds only tombstones contributes the large constant
    `COUNT_INCREMENT_PER_UNREGISTERED_AOR` instead, so that the number of such records can be read
    from the same total.
    """
    increment = 0
    offset = HEADER_BYTES
    for _ in range(entry_count):
        increment += not _is_tombstone(payload, offset)
        offset += BINDING_HEADER_BYTES
    return increment if increment else COUNT_INCREMENT_PER_UNREGISTERED_AOR


def copy_with_refreshed_binding(
    payload: bytes, offset: int, version: int, expires: int, cseq: int, modified: int, methods: int, q: int, origin: int
) -> bytes:
    """Return a copy of the encoded location record `payload` in which the binding at `offset` has
    been refreshed by a REGISTER. The other arguments are the binding's new values. Its strings are
    unchanged.
    """
    draft = _record_buffer
    draft.reset()
    draft.add(payload)
    p = draft.buffer
    put_u64(p, offset + BINDING_VERSION_OFFSET, version)
    put_u32(p, offset + EXPIRES_OFFSET, expires)
    put_u32(p, offset + CSEQ_OFFSET, cseq)
    put_u32(p, offset + ALLOWED_METHODS_OFFSET, methods)
    put_u32(p, offset + MODIFIED_TIME_OFFSET, modified)
    put_u16(p, offset + Q_VALUE_OFFSET, NO_Q_VALUE if q < 0 else q)
    put_u16(p, offset + ORIGIN_NODE_OFFSET, origin)
    put_u16(p, offset + IS_UNRESPONSIVE_OFFSET, 0)
    return draft.to_bytes()


def highest_replication_version(payload: bytes, binding_count: int) -> int:
    """Return the highest replication version among the `binding_count` bindings of the encoded
    location record `payload`.
    """
    p = payload
    highest = 0
    offset = HEADER_BYTES + BINDING_VERSION_OFFSET
    for _ in range(binding_count):
        version = get_u64(p, offset)
        if version > highest:
            highest = version
        offset += BINDING_HEADER_BYTES
    return highest


def count_live_bindings(payload: bytes, count: int, now: int) -> int:
    """Return the number of unexpired bindings in the encoded location record `payload`. `count` is
    the total number of bindings in it.
    """
    live = 0
    for index in range(count):
        live += is_binding_live(payload, HEADER_BYTES + index * BINDING_HEADER_BYTES, now)
    return live


def build_contact_header_lines(payload: bytes, count: int, now: int) -> bytes:
    """Build the Contact header lines for a 200 to REGISTER, one for each unexpired binding with its
    remaining seconds. `payload` is the encoded location record, which has `count` bindings.
    """
    draft = _record_buffer
    draft.reset()
    offset = HEADER_BYTES
    for _ in range(count):
        if is_binding_live(payload, offset, now):
            _add_contact_line(draft, payload, offset, now)
        offset += BINDING_HEADER_BYTES
    return draft.to_bytes()


def _add_contact_line(draft: BytesBuilder, payload: bytes, offset: int, now: int) -> None:
    """Append a Contact header line for the binding at `offset` of the location record `payload` to
    the buffer `draft`.
    """
    p = payload
    expires = get_u32(p, offset + EXPIRES_OFFSET)
    draft.add(b"Contact: <")
    _append_binding_text_field(draft, payload, offset, CONTACT_STRING_INDEX)
    q = get_u16(p, offset + Q_VALUE_OFFSET)
    if q == NO_Q_VALUE:
        draft.add(b">;expires=")
    else:
        draft.add(b">;q=")
        draft.add(format_q(q))
        draft.add(b";expires=")
    # A permanent binding has no expiry, but RFC 3261 §10.3, step 8, requires one.
    remaining_s = 3600 if expires == 0 else expires - now
    draft.add_number(remaining_s)
    if get_u16(p, offset + STRING_LENGTHS_OFFSET + 2 * SIP_INSTANCE_STRING_INDEX):
        draft.add(b';+sip.instance="')
        _append_binding_text_field(draft, payload, offset, SIP_INSTANCE_STRING_INDEX)
        draft.add(b'"')
        reg_id = get_u32(p, offset + REG_ID_OFFSET)
        if reg_id:
            draft.add(b";reg-id=")
            draft.add_number(reg_id)
    draft.add(b"\r\n")


def format_q(q: int) -> bytes:
    """Format a q value given in thousandths, such as 0, 0.5, 0.125 or 1."""
    if q >= 1000:
        return b"1"
    if q <= 0:
        return b"0"
    return b"0." + str(1000 + q)[1:].rstrip("0").encode()
