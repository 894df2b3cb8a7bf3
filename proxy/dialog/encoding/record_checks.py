"""Validation of dialog records that come from a peer or a database.

`is_record_well_formed` checks only lengths and offsets, which is enough for records that this node
wrote. Strings from other sources end up in SIP messages and their numbers in arithmetic, so a
record may contain nothing that sipherd would not have written.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.layout import (
    CALLER_SDP_INDEX,
    CREATED_MS_OFFSET,
    END_REASON_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_END_REASON_OFFSET,
    LEG_HEADER_BYTES,
    LEG_OPTIONAL_FIELDS_INDEX,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_SDP_INDEX,
    LEG_STRING_LENGTHS_OFFSET,
    LEG_STRINGS_OFFSET,
    OPTIONAL_FIELDS_INDEX,
    PROFILE_COUNT_OFFSET,
    PROFILES_INDEX,
    RECORD_HEADER_BYTES,
    STRING_LENGTHS_OFFSET,
    VARIABLES_INDEX,
)
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.states import EndReason
from proxy.limits.bounds import (
    MAX_CALL_ID_BYTES,
    MAX_CSEQ,
    MAX_DIALOG_CONTACT_BYTES,
    MAX_DIALOG_LEGS,
    MAX_DIALOG_PROFILE_NAME_BYTES,
    MAX_DIALOG_PROFILE_VALUE_BYTES,
    MAX_DIALOG_ROUTES_BYTES,
    MAX_DIALOG_SDP_BYTES,
    MAX_DIALOG_URI_BYTES,
    MAX_ENCODED_DIALOG_VARIABLES_BYTES,
    MAX_FROM_TO_TAG_BYTES,
    MAX_PROFILES_WITH_FORWARDS,
    MAX_SHARING_TAG_BYTES,
)

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64
    from proxy.shm.named_values import validate_and_count_name_value_pairs
    from proxy.sip.grammar import find_byte

_MAX_END_REASON_ID = int(max(EndReason))
_MAX_TIMESTAMP_MS = 0xFFFFFFFF * 1000  # the latest time whose seconds fit into 32 bits
_MAX_HOST_PORT_BYTES = 96  # an IPv6 address with port, transport and flow
NAME_VALUE_LENGTH_PREFIX_BYTES = 3  # bytes per list entry in addition to the name and value
MAX_VARIABLES_BYTES = MAX_ENCODED_DIALOG_VARIABLES_BYTES
_MAX_PROFILES_BYTES = MAX_PROFILES_WITH_FORWARDS * (
    NAME_VALUE_LENGTH_PREFIX_BYTES + MAX_DIALOG_PROFILE_NAME_BYTES + MAX_DIALOG_PROFILE_VALUE_BYTES
)
# Maximum length of each string, in layout order.
_MAX_BYTES_BY_DIALOG_STRING_INDEX = (
    MAX_DIALOG_URI_BYTES,
    MAX_DIALOG_URI_BYTES,
    MAX_DIALOG_CONTACT_BYTES,
    MAX_DIALOG_ROUTES_BYTES,
    _MAX_HOST_PORT_BYTES,
    MAX_SHARING_TAG_BYTES,
    MAX_VARIABLES_BYTES,
    _MAX_PROFILES_BYTES,
    _MAX_HOST_PORT_BYTES,
    MAX_DIALOG_SDP_BYTES,
    _MAX_HOST_PORT_BYTES,
    MAX_DIALOG_URI_BYTES,
    MAX_DIALOG_URI_BYTES,
)
_MAX_BYTES_BY_LEG_STRING_INDEX = (
    MAX_FROM_TO_TAG_BYTES,
    MAX_DIALOG_CONTACT_BYTES,
    MAX_DIALOG_ROUTES_BYTES,
    _MAX_HOST_PORT_BYTES,
    _MAX_HOST_PORT_BYTES,
    MAX_DIALOG_SDP_BYTES,
    _MAX_HOST_PORT_BYTES,
)

_HIGHEST_CSEQ = MAX_CSEQ
_MAX_VARIABLE_OR_FIELD_NAME_BYTES = 0xFF
_MAX_OPTIONAL_FIELDS_BYTES = 0xFFFF  # the content of optional fields is not validated
_LEG_CSEQ_OFFSETS = (
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET,
)
_TAB = 0x09
_SPACE = 0x20
ASCII_DEL = 0x7F


def is_valid_dialog_entry(key: bytes, encoded_dialog: bytes) -> bool:
    """Return True if a dialog key and record could have been created by a sipherd node."""
    return is_valid_dialog_key(key) and is_valid_dialog_record(encoded_dialog)


def is_valid_dialog_key(key: bytes) -> bool:
    """Return True if `key` is a Call-ID, a tag and an optional dialog ID, all printable."""
    p = key
    start = part = 0
    while start <= len(key):
        end = find_byte(p, start, len(key), 0)
        end = len(key) if end < 0 else end
        max_bytes = MAX_FROM_TO_TAG_BYTES if part == 1 else MAX_CALL_ID_BYTES
        if not 0 < end - start <= max_bytes or not _is_header_safe(key, start, end):
            return False
        start, part = end + 1, part + 1
    return 2 <= part <= 3


def is_valid_dialog_record(record: bytes) -> bool:
    """Return True if a dialog record from a peer or the database is safe to use.

    It must be well formed, with strings that are safe in SIP headers and numbers that are in range.
    """
    if not is_record_well_formed(record):
        return False
    p = record
    leg_count = p[LEG_COUNT_OFFSET]
    if leg_count > MAX_DIALOG_LEGS or get_u16(p, END_REASON_OFFSET) > _MAX_END_REASON_ID:
        return False
    if not _are_valid_timestamps(record, CREATED_MS_OFFSET, 3):
        return False
    if get_u32(p, INVITE_CSEQ_OFFSET) > _HIGHEST_CSEQ:
        return False
    start = RECORD_HEADER_BYTES + leg_count * LEG_HEADER_BYTES
    for field in range(OPTIONAL_FIELDS_INDEX):
        end = start + get_u16(p, STRING_LENGTHS_OFFSET + 2 * field)
        if end - start > _MAX_BYTES_BY_DIALOG_STRING_INDEX[field]:
            return False
        if field == VARIABLES_INDEX:
            if (
                validate_and_count_name_value_pairs(
                    record, start, end, _MAX_VARIABLE_OR_FIELD_NAME_BYTES, MAX_VARIABLES_BYTES
                )
                < 0
            ):
                return False
        elif field == PROFILES_INDEX:
            if p[PROFILE_COUNT_OFFSET] > MAX_PROFILES_WITH_FORWARDS or p[
                PROFILE_COUNT_OFFSET
            ] != validate_and_count_name_value_pairs(
                record, start, end, MAX_DIALOG_PROFILE_NAME_BYTES, MAX_DIALOG_PROFILE_VALUE_BYTES
            ):
                return False
        elif field != CALLER_SDP_INDEX and not _is_header_safe(record, start, end):
            return False
        start = end
    end = start + get_u16(p, STRING_LENGTHS_OFFSET + 2 * OPTIONAL_FIELDS_INDEX)
    if (
        end <= len(record)
        and validate_and_count_name_value_pairs(
            record, start, end, _MAX_VARIABLE_OR_FIELD_NAME_BYTES, _MAX_OPTIONAL_FIELDS_BYTES
        )
        < 0
    ):
        return False
    leg = RECORD_HEADER_BYTES
    while leg < RECORD_HEADER_BYTES + leg_count * LEG_HEADER_BYTES and _is_plausible_leg(record, leg):
        start = RECORD_HEADER_BYTES + leg_count * LEG_HEADER_BYTES
        start += get_u32(p, leg + LEG_STRINGS_OFFSET)
        if start < end:  # overlapping strings would be corrupted by a later change
            return False
        end = start
        for field in range(LEG_OPTIONAL_FIELDS_INDEX + 1):
            end += get_u16(p, leg + LEG_STRING_LENGTHS_OFFSET + 2 * field)
        leg += LEG_HEADER_BYTES
    return leg == RECORD_HEADER_BYTES + leg_count * LEG_HEADER_BYTES


def _is_plausible_leg(encoded_dialog: bytes, leg_offset: int) -> bool:
    p = encoded_dialog
    if get_u16(p, leg_offset + LEG_END_REASON_OFFSET) > _MAX_END_REASON_ID or not _are_valid_timestamps(
        encoded_dialog, leg_offset + LEG_ANSWERED_MS_OFFSET, 2
    ):
        return False
    for offset in _LEG_CSEQ_OFFSETS:
        if get_u32(p, leg_offset + offset) > _HIGHEST_CSEQ:
            return False
    start = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES + get_u32(p, leg_offset + LEG_STRINGS_OFFSET)
    for field in range(LEG_OPTIONAL_FIELDS_INDEX):
        end = start + get_u16(p, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * field)
        if end - start > _MAX_BYTES_BY_LEG_STRING_INDEX[field]:
            return False
        if field != LEG_SDP_INDEX and not _is_header_safe(encoded_dialog, start, end):
            return False
        start = end
    end = start + get_u16(p, leg_offset + LEG_STRING_LENGTHS_OFFSET + 2 * LEG_OPTIONAL_FIELDS_INDEX)
    return (
        validate_and_count_name_value_pairs(
            encoded_dialog, start, end, _MAX_VARIABLE_OR_FIELD_NAME_BYTES, _MAX_OPTIONAL_FIELDS_BYTES
        )
        >= 0
    )


def _are_valid_timestamps(encoded_dialog: bytes, offset: int, count: int) -> bool:
    """Return True if `count` millisecond timestamps at `offset` fit into 32-bit seconds."""
    while count > 0 and get_u64(encoded_dialog, offset) <= _MAX_TIMESTAMP_MS:
        count -= 1
        offset += 8
    return count == 0


def _is_header_safe(encoded_dialog: bytes, start: int, end: int) -> bool:
    """Return True if a byte range is safe in a header: no control characters except tab."""
    p = encoded_dialog
    for index in range(start, end):  # noqa: SIM110 - a cdef function has no closures
        if (p[index] < _SPACE and p[index] != _TAB) or p[index] == ASCII_DEL:
            return False
    return True
