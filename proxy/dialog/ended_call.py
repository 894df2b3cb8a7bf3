"""Conversion of an ended call into an event for the call history."""

from __future__ import annotations

import cython

from proxy.dialog.account import extract_user_at_host
from proxy.dialog.clock_steps import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
)
from proxy.dialog.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.default_cause import CAUSE_FIELD, default_cause
from proxy.dialog.fields import read_optional_field_value
from proxy.dialog.header import read_time_without_clock_jumps_ms
from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    ENDED_MS_OFFSET,
    FLAG_ACK_MISSING,
    FLAG_CALLER_ANONYMOUS,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_USES_MEDIA_RELAY,
    FLAGS_OFFSET,
    FROM_URI_INDEX,
    SOURCE_ADDRESS_INDEX,
    TO_URI_INDEX,
)
from proxy.dialog.record import read_dialog_string
from proxy.dialog.states import EndReason
from proxy.dialog.view import DialogView
from proxy.limits import causes
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.history_codec import append_cause, encode_event

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64

_HISTORY_EVENT_KIND_CALL = int(EventKind.CALL)
STATUS_OK = 200
# optional field of a failed call: the Reason and Warning headers of the response
FAILURE_DETAILS_FIELD = b"details"
EMPTY_BYTES = b""
_CAUSE_BY_END_REASON = {
    int(EndReason.LIFETIME_TIMEOUT): causes.MAX_DURATION,
    int(EndReason.PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.REINVITE_PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.SETUP_TIMEOUT): causes.NO_ACK,
}
_AUDIO_OVERDUE_MS = 2_000
_MEDIA_STATISTICS_WAIT_S = 15


def encode_call_event(call: DialogView, node: int) -> bytes:
    """Return the serialized call history event for an ended call's dialog record. An anonymous
    caller is listed under its authenticated account.
    """
    p = encoded_dialog = call.encoded_record
    is_answered = get_u64(p, ANSWERED_MS_OFFSET) > 0
    is_anonymous = get_u32(p, FLAGS_OFFSET) & FLAG_CALLER_ANONYMOUS
    account = read_optional_field_value(encoded_dialog, b"account")
    texts = (
        account if is_anonymous else extract_user_at_host(read_dialog_string(encoded_dialog, FROM_URI_INDEX)),
        extract_user_at_host(read_dialog_string(encoded_dialog, TO_URI_INDEX)),
        read_dialog_string(encoded_dialog, SOURCE_ADDRESS_INDEX),
        call.call_id,
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, b"refuser"),
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, b"phrase"),
        read_optional_field_value(encoded_dialog, b"gateways"),
        read_optional_field_value(encoded_dialog, b"number"),
        EMPTY_BYTES if is_anonymous else account,
        read_optional_field_value(encoded_dialog, b"transferred_by"),
        read_optional_field_value(encoded_dialog, b"moved" if is_answered else FAILURE_DETAILS_FIELD),
    )
    connected_ms = read_time_without_clock_jumps_ms(
        encoded_dialog, ENDED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD
    ) - read_time_without_clock_jumps_ms(encoded_dialog, ANSWERED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)
    duration_ms = connected_ms if is_answered and connected_ms > 0 else 0
    code = STATUS_OK if is_answered else get_u16(p, END_STATUS_CODE_OFFSET)
    event = encode_event(_HISTORY_EVENT_KIND_CALL, get_u64(p, CREATED_MS_OFFSET), texts, code, duration_ms, 1, 0, node)
    return append_cause(event, read_failure_cause(encoded_dialog))


def awaits_media_statistics(call: DialogView, now: int) -> bool:
    """Return True while an ended call's cause may still change, because its media relay has not reported yet."""
    p = call.encoded_record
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
    if cause and b'"lost":true' in read_optional_field_value(encoded_dialog, b"heard"):
        return causes.MEDIA_LOST
    # the audio of a bridged call may have been counted for the other call
    if cause or flags & FLAG_HAS_BRIDGE_STATE or get_u64(p, ENDED_MS_OFFSET) < answered_ms + _AUDIO_OVERDUE_MS:
        return cause
    silent_parties = read_optional_field_value(encoded_dialog, b"heard").count(b'"packets":0')
    if not silent_parties:
        return EMPTY_BYTES
    return causes.ONE_WAY_AUDIO if silent_parties == 1 else causes.NO_AUDIO


def build_call_history_entry(record: DialogRecord) -> HistoryEvent:
    """Return the entry for the call history that describes the call in the dialog record `record`."""
    return HistoryEvent.decode(encode_call_event(DialogView(record.key, encode_dialog_record(record)), 0))
