"""Conversion of an ended call into an event for the call history."""

from __future__ import annotations

import cython

from proxy.dialog.clock_steps import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
    decode_clock_step,
)
from proxy.dialog.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.default_cause import CAUSE_FIELD, default_cause
from proxy.dialog.fields import read_optional_field_value
from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    ENDED_MS_OFFSET,
    FLAG_ACK_MISSING,
    FLAG_CALLER_ANONYMOUS,
    FLAG_CALLER_AUTHENTICATED,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_USES_MEDIA_RELAY,
    FLAGS_OFFSET,
    FROM_URI_INDEX,
    SOURCE_ADDRESS_INDEX,
    TO_URI_INDEX,
)
from proxy.dialog.record import read_dialog_string
from proxy.dialog.states import EndReason
from proxy.limits import causes
from proxy.shm.history import MAX_BYTES_PER_TEXT_FIELD, EventKind, HistoryEvent
from proxy.shm.history_codec import append_cause, encode_event

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64

_HISTORY_EVENT_KIND_CALL = int(EventKind.CALL)
_MAX_EVENT_TEXT_BYTES = MAX_BYTES_PER_TEXT_FIELD
STATUS_OK = 200
# optional field of a failed call: the Reason and Warning headers of the response
FAILURE_DETAILS_FIELD = b"details"
EMPTY_BYTES = b""
COLON = ord(":")
SEMICOLON = ord(";")
_QUESTION_MARK = ord("?")
_MAX_CLOCK_STEP_MS = 0xFFFF_FFFF_FFFF  # a peer may send any value
_CAUSE_BY_END_REASON = {
    int(EndReason.LIFETIME_TIMEOUT): causes.MAX_DURATION,
    int(EndReason.PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.REINVITE_PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.SETUP_TIMEOUT): causes.NO_ACK,
}
_AUDIO_OVERDUE_MS = 2_000
_MEDIA_STATISTICS_WAIT_S = 15


def encode_call_event(key: bytes, encoded_dialog: bytes, node: int) -> bytes:
    """Return the serialized call history event for an ended call's dialog record. An anonymous
    caller is listed under its authenticated account.
    """
    p, key_bytes = encoded_dialog, key
    is_answered = get_u64(p, ANSWERED_MS_OFFSET) > 0
    is_anonymous = get_u32(p, FLAGS_OFFSET) & FLAG_CALLER_ANONYMOUS
    account = read_optional_field_value(encoded_dialog, b"account")
    texts = (
        account if is_anonymous else extract_user_at_host(read_dialog_string(encoded_dialog, FROM_URI_INDEX)),
        extract_user_at_host(read_dialog_string(encoded_dialog, TO_URI_INDEX)),
        read_dialog_string(encoded_dialog, SOURCE_ADDRESS_INDEX),
        key_bytes[: _index_of(key_bytes, 0, len(key), 0)],
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, b"refuser"),
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, b"phrase"),
        read_optional_field_value(encoded_dialog, b"gateways"),
        read_optional_field_value(encoded_dialog, b"number"),
        EMPTY_BYTES if is_anonymous else account,
        read_optional_field_value(encoded_dialog, b"transferred_by"),
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, FAILURE_DETAILS_FIELD),
    )
    connected_ms = read_time_without_clock_jumps_ms(
        encoded_dialog, ENDED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD
    ) - read_time_without_clock_jumps_ms(encoded_dialog, ANSWERED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)
    duration_ms = connected_ms if is_answered and connected_ms > 0 else 0
    code = STATUS_OK if is_answered else get_u16(p, END_STATUS_CODE_OFFSET)
    event = encode_event(_HISTORY_EVENT_KIND_CALL, get_u64(p, CREATED_MS_OFFSET), texts, code, duration_ms, 1, 0, node)
    return append_cause(event, read_failure_cause(encoded_dialog))


def awaits_media_statistics(encoded_dialog: bytes, now: int) -> bool:
    """Return True while an ended call's cause may still change, because its media relay has not reported yet."""
    p = encoded_dialog
    if not get_u32(p, FLAGS_OFFSET) & FLAG_USES_MEDIA_RELAY or not get_u64(p, ANSWERED_MS_OFFSET):
        return False
    return now < get_u64(p, ENDED_MS_OFFSET) // 1000 + _MEDIA_STATISTICS_WAIT_S


def read_failure_cause(encoded_dialog: bytes) -> bytes:
    """Return the cause of a call's failure (proxy/limits/causes.py), or empty bytes if it has not failed."""
    p = encoded_dialog
    answered_ms, flags = get_u64(p, ANSWERED_MS_OFFSET), get_u32(p, FLAGS_OFFSET)
    if not answered_ms:
        rejected_by, status = read_optional_field_value(encoded_dialog, b"refuser"), get_u16(p, END_STATUS_CODE_OFFSET)
        stored = read_optional_field_value(encoded_dialog, CAUSE_FIELD) if rejected_by else EMPTY_BYTES
        return stored or (default_cause(rejected_by, status) if status else EMPTY_BYTES)
    if flags & FLAG_ACK_MISSING:
        return causes.NO_ACK
    cause = _CAUSE_BY_END_REASON.get(get_u16(p, END_REASON_OFFSET), EMPTY_BYTES)
    # the audio of a bridged call may have been counted for the other call
    if cause or flags & FLAG_HAS_BRIDGE_STATE or get_u64(p, ENDED_MS_OFFSET) < answered_ms + _AUDIO_OVERDUE_MS:
        return cause
    silent_parties = read_optional_field_value(encoded_dialog, b"heard").count(b'"packets":0')
    if not silent_parties:
        return EMPTY_BYTES
    return causes.ONE_WAY_AUDIO if silent_parties == 1 else causes.NO_AUDIO


def build_call_history_entry(record: DialogRecord) -> HistoryEvent:
    """Return the entry for the call history that describes the call in the dialog record `record`."""
    return HistoryEvent.decode(encode_call_event(record.key, encode_dialog_record(record), 0))


def read_time_without_clock_jumps_ms(encoded_dialog: bytes, timestamp_offset: int, clock_jump_field: bytes) -> int:
    """Read the wall clock time in ms at `timestamp_offset` of a dialog record, and subtract how far
    the system clock had been adjusted by then. The difference of two such times is a true duration.

    `clock_jump_field` is the optional field that stores the adjustment (clock_steps.py).
    """
    step, wall_ms = (
        read_optional_field_value(encoded_dialog, clock_jump_field),
        get_u64(encoded_dialog, timestamp_offset),
    )
    if len(step) < 8:
        return wall_ms
    step_ms = get_u64(step, 0) if cython.compiled else decode_clock_step(step)  # signed in C
    return wall_ms - step_ms if -_MAX_CLOCK_STEP_MS < step_ms < _MAX_CLOCK_STEP_MS else wall_ms


def read_caller_account(encoded_dialog: bytes) -> bytes:
    """Return the caller's user@domain as verified by `authorize()`, or empty bytes."""
    account = read_optional_field_value(encoded_dialog, b"account")
    if account or not get_u32(encoded_dialog, FLAGS_OFFSET) & FLAG_CALLER_AUTHENTICATED:
        return account
    return extract_user_at_host(read_dialog_string(encoded_dialog, FROM_URI_INDEX))


def caller_account(record: DialogRecord) -> bytes:
    """Return the caller's authenticated user@domain from a decoded record, or empty bytes."""
    if record.caller_account or not record.flags & FLAG_CALLER_AUTHENTICATED:
        return record.caller_account
    return extract_user_at_host(record.from_uri)


def extract_user_at_host(uri: bytes) -> bytes:
    """Return the user@host part of a URI."""
    p = uri
    offset = _find_start_of_user_at_host(p, len(uri))
    return p[offset : min(_find_end_of_user_at_host(p, offset, len(uri)), offset + _MAX_EVENT_TEXT_BYTES)]


def _index_of(data: bytes, offset: int, end: int, byte: int) -> int:
    """Return the index of `byte` in `data[offset:end]`, or `end` if it is absent."""
    while offset < end and data[offset] != byte:
        offset += 1
    return offset


def _find_start_of_user_at_host(data: bytes, end: int) -> int:
    """Return the offset at which user@host starts in a URI."""
    offset = _index_of(data, 0, end, COLON)
    return offset + 1 if offset < end else 0


def _find_end_of_user_at_host(data: bytes, offset: int, end: int) -> int:
    """Return the offset at which user@host ends, before any port, parameters or headers."""
    host_end = offset
    while host_end < end and data[host_end] != SEMICOLON and data[host_end] != _QUESTION_MARK:
        host_end += 1
    port_start = host_end
    while port_start > offset and 48 <= data[port_start - 1] <= 57:
        port_start -= 1
    return port_start - 1 if port_start > offset and data[port_start - 1] == COLON else host_end
