"""Functions that read and modify an encoded dialog record without decoding it.

layout.py defines the offsets.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.layout import (
    ACTIVE_DIALOG_COUNT_INCREMENT,
    CREATED_MS_OFFSET,
    DIALOG_ID_EPOCH_OFFSET,
    DIALOG_ID_NODE_OFFSET,
    DIALOG_ID_OFFSET,
    EARLY_DIALOG_COUNT_INCREMENT,
    END_REASON_OFFSET,
    ENDED_MS_OFFSET,
    FLAGS_OFFSET,
    FORMAT_VERSION,
    INVITE_BRANCH_HASH_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_END_REASON_OFFSET,
    LEG_ENDED_MS_OFFSET,
    LEG_FLAG_BYE_SEEN,
    LEG_FLAGS_OFFSET,
    LEG_HEADER_BYTES,
    LEG_STATE_OFFSET,
    LEG_STRING_FIELD_COUNT,
    LEG_STRING_LENGTHS_OFFSET,
    LEG_STRINGS_OFFSET,
    LEG_TAG_INDEX,
    LIFETIME_S_OFFSET,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OFFSET_AFTER_DIALOG_ID,
    OPTIONAL_FIELDS_INDEX,
    OWNER_NODE_OFFSET,
    RECORD_HEADER_BYTES,
    RECORD_LENGTH_OFFSET,
    REPLICATION_VERSION_OFFSET,
    STATE_OFFSET,
    STRING_LENGTHS_OFFSET,
)
from proxy.dialog.states import DialogState
from proxy.errors import CorruptRecord

if not cython.compiled:
    from proxy.shm.little_endian import (
        get_u16,
        get_u32,
        get_u64,
        immutable_copy,
        put_u16,
        put_u32,
        put_u64,
        zeroed_buffer,
    )
    from proxy.sip.bytes_builder import put_bytes

    def _join_with_nul(first: bytes, second: bytes) -> bytes:
        """Concatenate two byte strings with a NUL between them."""
        return first + b"\0" + second


STATE_EARLY = int(DialogState.EARLY)
STATE_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
STATE_CONFIRMED = int(DialogState.CONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
_HIGHEST_DIALOG_STATE_VALUE = int(max(DialogState))
_MAX_DIALOG_FIELD_BYTES = 0xFFFF
HEX_DIGITS = b"0123456789abcdef"
_NO_SDP = b""
_MAX_DIALOG_ID_TEXT_BYTES = 32  # maximum length of a dialog ID as text


def dialog_key(call_id: bytes, caller_tag: bytes) -> bytes:
    """Return the dialog table key for a Call-ID and the caller's tag."""
    return _join_with_nul(call_id, caller_tag)


def displaced_dialog_key(key: bytes, did: bytes) -> bytes:
    """Return the key of the dialog with the ID `did` while another one with the same Call-ID and tag has `key`."""
    return _join_with_nul(key, did)


def packed_early_and_active_count(state: int) -> int:
    """Return the value that a dialog in `state` adds to the dialog table's combined counter of
    early and active dialogs.

    Both counts share one integer: early dialogs in the low half, and active ones in the high half.
    """
    if state in (STATE_CONFIRMED, STATE_AWAITING_ACK):
        return ACTIVE_DIALOG_COUNT_INCREMENT
    return EARLY_DIALOG_COUNT_INCREMENT if state == STATE_EARLY else 0


def is_record_well_formed(encoded_dialog: bytes) -> bool:
    """Return True if all lengths and offsets in an encoded dialog record are within it."""
    p = encoded_dialog
    size = len(encoded_dialog)
    if size < RECORD_HEADER_BYTES or p[0] != FORMAT_VERSION or get_u32(p, RECORD_LENGTH_OFFSET) != size:
        return False
    strings_offset = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    if strings_offset > size or not 0 < p[STATE_OFFSET] <= _HIGHEST_DIALOG_STATE_VALUE:
        return False
    end = strings_offset
    for field in range(OPTIONAL_FIELDS_INDEX):
        end += get_u16(p, STRING_LENGTHS_OFFSET + 2 * field)
    # a tombstone from 0.1.0 keeps this length without the data
    if end > size or end + get_u16(p, STRING_LENGTHS_OFFSET + 2 * OPTIONAL_FIELDS_INDEX) > size > RECORD_HEADER_BYTES:
        return False
    offset = RECORD_HEADER_BYTES
    while offset < strings_offset:
        end = strings_offset + get_u32(p, offset + LEG_STRINGS_OFFSET)
        for field in range(LEG_STRING_FIELD_COUNT):
            end += get_u16(p, offset + LEG_STRING_LENGTHS_OFFSET + 2 * field)
        if end > size or not 0 < p[offset + LEG_STATE_OFFSET] <= _HIGHEST_DIALOG_STATE_VALUE:
            return False
        offset += LEG_HEADER_BYTES
    return True


def read_dialog_id(encoded_dialog: bytes) -> bytes:
    """Return the 16-byte, globally unique dialog ID of an encoded record."""
    p = encoded_dialog
    return p[DIALOG_ID_OFFSET:OFFSET_AFTER_DIALOG_ID]


def format_binary_dialog_id(dialog_id: bytes) -> bytes:
    """Return the text form of a result of `read_dialog_id`."""
    return format_dialog_id(bytes(DIALOG_ID_OFFSET) + dialog_id)


def format_dialog_id(encoded_dialog: bytes) -> bytes:
    """Return the dialog ID as it appears in this server's Record-Route entry.

    It consists of both halves of OpenSIPS' `dlg_id` in hex, lowest digit first, so that OpenSIPS
    can find the call. If sipherd 0.1.0 created the call, the ID is node, epoch and counter instead.
    """
    half = cython.declare(cython.uint, 0)
    p = encoded_dialog
    if not cython.compiled:
        out = bytearray(_MAX_DIALOG_ID_TEXT_BYTES)
    if p[DIALOG_ID_OFFSET + 7] & 0x80:
        half = get_u32(p, DIALOG_ID_OFFSET + 4) & 0x7FFFFFFF
        offset = 0
        while half > 15:
            out[offset] = HEX_DIGITS[half & 15]
            half >>= 4
            offset += 1
        out[offset] = HEX_DIGITS[half]
        out[offset + 1] = ord(".")
        offset += 2
        half = get_u32(p, DIALOG_ID_OFFSET)
        while half > 15:
            out[offset] = HEX_DIGITS[half & 15]
            half >>= 4
            offset += 1
        out[offset] = HEX_DIGITS[half]
        text = out[: offset + 1]
        return text if cython.compiled else bytes(text)  # type: ignore[return-value]
    offset = _put_hex(out, _MAX_DIALOG_ID_TEXT_BYTES, get_u64(p, DIALOG_ID_OFFSET)) - 1
    out[offset] = ord(".")
    offset = _put_hex(out, offset, get_u32(p, DIALOG_ID_EPOCH_OFFSET)) - 1
    out[offset] = ord(".")
    offset = _put_hex(out, offset, get_u16(p, DIALOG_ID_NODE_OFFSET))
    text = out[offset:_MAX_DIALOG_ID_TEXT_BYTES]
    return text if cython.compiled else bytes(text)  # type: ignore[return-value]


def _put_hex(data: bytearray, end: int, value: int) -> int:
    """Write `value` in hex so that it ends before offset `end`; return its start offset."""
    digits = HEX_DIGITS
    while True:
        end -= 1
        data[end] = digits[value & 15]
        value >>= 4
        if value == 0:
            return end


def read_dialog_string(encoded_dialog: bytes, string_index: int) -> bytes:
    """Return one of a dialog record's own strings, such as the From URI, by its index in layout.py."""
    p = encoded_dialog
    start = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    for i in range(string_index):
        start += get_u16(p, STRING_LENGTHS_OFFSET + 2 * i)
    end = start + get_u16(p, STRING_LENGTHS_OFFSET + 2 * string_index)
    return p[start:end] if end <= len(encoded_dialog) else b""


def read_leg_field(encoded_dialog: bytes, leg_offset: int, string_index: int) -> bytes:
    """Return one of a callee leg's strings, such as its Contact, from an encoded dialog record.
    `leg_offset` is the offset of the leg's header, and `string_index` the string's index in
    layout.py.
    """
    p = encoded_dialog
    start = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES + get_u32(p, leg_offset + LEG_STRINGS_OFFSET)
    for i in range(string_index):
        start += get_u16(p, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * i)
    return p[start : start + get_u16(p, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * string_index)]


def find_leg_offset(encoded_dialog: bytes, tag: bytes) -> int:
    """Return the offset of the header of the callee leg with this tag, or -1."""
    p = encoded_dialog
    tag_bytes = tag
    length = len(tag)
    strings_offset = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    offset = RECORD_HEADER_BYTES
    while offset < strings_offset:
        if get_u16(p, offset + LEG_STRING_LENGTHS_OFFSET + 2 * LEG_TAG_INDEX) == length:
            start = strings_offset + get_u32(p, offset + LEG_STRINGS_OFFSET)
            index = 0
            while index < length and p[start + index] == tag_bytes[index]:
                index += 1
            if index == length:
                return offset
        offset += LEG_HEADER_BYTES
    return -1


def new_dialog_record(
    dialog_id: bytes,
    version: int,
    owner_node: int,
    now_ms: int,
    next_check_at: int,
    lifetime_s: int,
    flags: int,
    cseq: int,
    branch_hash: int,
    string_fields: tuple[bytes, ...],
) -> bytes:
    """Build the encoded dialog record for a new INVITE. `string_fields` are its string fields, in
    the order of layout.py.
    """
    size = RECORD_HEADER_BYTES + _checked_total_length(string_fields)
    record = zeroed_buffer(size)
    p = record
    p[0] = FORMAT_VERSION
    p[STATE_OFFSET] = 1
    put_bytes(p, DIALOG_ID_OFFSET, dialog_id, 0, OFFSET_AFTER_DIALOG_ID - DIALOG_ID_OFFSET)
    put_u64(p, REPLICATION_VERSION_OFFSET, version)
    put_u64(p, CREATED_MS_OFFSET, now_ms)
    put_u32(p, LIFETIME_S_OFFSET, lifetime_s)
    put_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET, next_check_at)
    put_u32(p, FLAGS_OFFSET, flags)
    put_u32(p, INVITE_CSEQ_OFFSET, cseq)
    put_u32(p, INVITE_BRANCH_HASH_OFFSET, branch_hash)
    put_u16(p, OWNER_NODE_OFFSET, owner_node)
    put_u32(p, RECORD_LENGTH_OFFSET, size)
    offset = STRING_LENGTHS_OFFSET
    end = RECORD_HEADER_BYTES
    for text in string_fields:
        length = len(text)
        put_u16(p, offset, length)
        put_bytes(p, end, text, 0, length)
        offset += 2
        end += length
    return immutable_copy(record)


def copy_with_added_leg(
    encoded_dialog: bytes,
    state: int,
    cseq: int,
    answered_ms: int,
    tag: bytes,
    contact: bytes,
    routes: bytes,
    socket: bytes,
    destination: bytes,
    nat_address: bytes,
) -> bytes:
    """Return a copy of an encoded record with one more callee leg."""
    draft = mutable_copy_with_added_leg(
        encoded_dialog, state, cseq, answered_ms, tag, contact, routes, socket, destination, nat_address
    )
    return immutable_copy(draft)


def mutable_copy_with_added_leg(
    encoded_dialog: bytes,
    state: int,
    cseq: int,
    answered_ms: int,
    tag: bytes,
    contact: bytes,
    routes: bytes,
    socket: bytes,
    destination: bytes,
    nat_address: bytes,
) -> bytearray:
    """Return a mutable copy of an encoded record with one more callee leg."""
    p = encoded_dialog
    leg_count = p[LEG_COUNT_OFFSET]
    leg = RECORD_HEADER_BYTES + leg_count * LEG_HEADER_BYTES
    size = len(encoded_dialog)
    strings = (tag, contact, routes, socket, destination, _NO_SDP, nat_address)
    end = size + LEG_HEADER_BYTES + _checked_total_length(strings)
    draft = zeroed_buffer(end)
    q = draft
    put_bytes(q, 0, encoded_dialog, 0, leg)
    put_bytes(q, leg + LEG_HEADER_BYTES, encoded_dialog, leg, size - leg)
    q[LEG_COUNT_OFFSET] = leg_count + 1
    put_u32(q, RECORD_LENGTH_OFFSET, end)
    q[leg + LEG_STATE_OFFSET] = state
    put_u32(q, leg + LEG_CALLER_CSEQ_OFFSET, cseq)
    put_u64(q, leg + LEG_ANSWERED_MS_OFFSET, answered_ms)
    put_u32(q, leg + LEG_STRINGS_OFFSET, size - leg)
    offset = leg + LEG_STRING_LENGTHS_OFFSET
    end = size + LEG_HEADER_BYTES
    for text in strings:
        length = len(text)
        put_u16(q, offset, length)
        put_bytes(q, end, text, 0, length)
        offset += 2
        end += length
    return draft


def replace_dialog_field(encoded_dialog: bytes, string_index: int, value: bytes) -> bytes:
    """Return a copy of an encoded dialog record in which one of the call's own strings, such as the
    From URI, is replaced by `value`. `string_index` is the string's index in layout.py.
    """
    p = encoded_dialog
    start = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    for i in range(string_index):
        start += get_u16(p, STRING_LENGTHS_OFFSET + 2 * i)
    return _replace_string(encoded_dialog, STRING_LENGTHS_OFFSET + 2 * string_index, start, value)


def replace_leg_field(encoded_dialog: bytes, leg_offset: int, string_index: int, value: bytes) -> bytes:
    """Return a copy of an encoded dialog record in which one string of a callee leg, such as its
    Contact, is replaced by `value`. `string_index` is the string's index in layout.py.
    """
    p = encoded_dialog
    start = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES + get_u32(p, leg_offset + LEG_STRINGS_OFFSET)
    for i in range(string_index):
        start += get_u16(p, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * i)
    return _replace_string(encoded_dialog, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * string_index, start, value)


def _replace_string(encoded_dialog: bytes, length_offset: int, start: int, value: bytes) -> bytes:
    """Return a copy of a record with one string replaced and later leg offsets adjusted."""
    p = encoded_dialog
    old_length = get_u16(p, length_offset)
    size = len(encoded_dialog)
    length = _checked_string_length(value)
    draft = zeroed_buffer(size + length - old_length)
    q = draft
    put_bytes(q, 0, encoded_dialog, 0, start)
    put_bytes(q, start, value, 0, length)
    put_bytes(q, start + length, encoded_dialog, start + old_length, size - start - old_length)
    put_u16(q, length_offset, length)
    put_u32(q, RECORD_LENGTH_OFFSET, size + length - old_length)
    strings_offset = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
    position = RECORD_HEADER_BYTES
    while position < strings_offset:
        if length_offset < position:  # strings are stored in the same order as their length fields
            offset = get_u32(p, position + LEG_STRINGS_OFFSET)
            put_u32(q, position + LEG_STRINGS_OFFSET, offset + length - old_length)
        position += LEG_HEADER_BYTES
    return immutable_copy(draft)


def _checked_total_length(strings: tuple[bytes, ...]) -> int:
    """Return the total length of `strings`; raise `CorruptRecord` if one is too long."""
    size = 0
    for text in strings:
        size += len(text)
    if size > _MAX_DIALOG_FIELD_BYTES:
        for text in strings:
            _checked_string_length(text)
    return size


def _checked_string_length(text: bytes) -> int:
    """Return the length of `text`; raise `CorruptRecord` if it exceeds 65535 bytes."""
    length = len(text)
    if length > _MAX_DIALOG_FIELD_BYTES:
        raise CorruptRecord("a string of a dialog is longer than 65535 bytes")
    return length


def end_all_legs(mutable_record: bytearray, reason: int, ended_ms: int) -> None:
    """Mark a call as ended in the writable dialog record, together with all its remaining callee
    legs, including ringing ones.
    """
    p = mutable_record
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        if p[offset + LEG_STATE_OFFSET] != STATE_DELETED:
            mutable_record[offset + LEG_STATE_OFFSET] = STATE_DELETED
            # keep the time of a BYE, because a peer that has seen the 2xx needs it
            if not p[offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN:
                put_u64(p, offset + LEG_ENDED_MS_OFFSET, ended_ms)
                put_u16(p, offset + LEG_END_REASON_OFFSET, reason)
        offset += LEG_HEADER_BYTES
    mutable_record[STATE_OFFSET] = STATE_DELETED
    put_u64(p, ENDED_MS_OFFSET, ended_ms)
    put_u16(p, END_REASON_OFFSET, reason)
