"""Conversion of an ended call into an event for the call history."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import orjson

from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.call_accounts import is_caller_withheld, list_callees, list_transferors
from proxy.dialog.billing.charge import NO_COST, read_cost, read_duration_ms
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rate import format_amount
from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import (
    has_flag,
    read_answered_ms,
    read_created_ms,
    read_end_code,
    read_end_reason,
    read_ended_ms,
    read_flags,
)
from proxy.dialog.encoding.layout import (
    FLAG_ACK_MISSING,
    FLAG_CALLER_ANONYMOUS,
    FLAG_CALLER_AUTHENTICATED,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_RECORDED,
    FLAG_USES_MEDIA_RELAY,
    FROM_URI_INDEX,
    SOURCE_ADDRESS_INDEX,
    TO_URI_INDEX,
)
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CALLEE_REASON_FIELD,
    CALLER_ACCOUNT_FIELD,
    CALLER_REASON_FIELD,
    CAUSE_FIELD,
    FAILED_ATTEMPTS_FIELD,
    FAILURE_DETAILS_FIELD,
    FORWARDED_BY_FIELD,
    FORWARDS_FIELD,
    GATEWAYS_TRIED_FIELD,
    MEDIA_STATS_FIELD,
    MEDIA_SUMMARY_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
    TRANSFERRED_BY_FIELD,
)
from proxy.dialog.encoding.record import read_dialog_string
from proxy.dialog.feature_state.recording import format_recording_for_history
from proxy.dialog.states import END_REASON_TEXTS, EndReason
from proxy.dialog.view import DialogView
from proxy.limits import causes
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.history_codec import MAX_SUMMARY_JSON_BYTES, append_cause, encode_accounts, encode_event, encode_summary
from proxy.shm.named_values import decode_pairs

_HISTORY_EVENT_KIND_CALL = int(EventKind.CALL)
STATUS_OK = 200
EMPTY_BYTES = b""
_CAUSE_BY_END_REASON = {
    int(EndReason.LIFETIME_TIMEOUT): causes.MAX_DURATION,
    int(EndReason.PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.REINVITE_PING_TIMEOUT): causes.PARTY_LOST,
    int(EndReason.SETUP_TIMEOUT): causes.NO_ACK,
}
END_REASON_NAMES = tuple(END_REASON_TEXTS[reason].encode() for reason in EndReason)
_SUMMARY_BY_END_REASON = tuple(encode_summary((name, b"", b"", b"")) for name in END_REASON_NAMES)
_REASON_FIELD_BY_END_REASON = {
    int(EndReason.DOWNSTREAM_BYE): CALLER_REASON_FIELD,
    int(EndReason.CANCELLED): CALLER_REASON_FIELD,
    int(EndReason.UPSTREAM_BYE): CALLEE_REASON_FIELD,
}
_AUDIO_OVERDUE_MS = 2_000
_MAX_OTHER_ACCOUNTS_BYTES = 1_500
_MEDIA_STATISTICS_WAIT_S = 15


def encode_call_event(call: DialogView, node: int) -> bytes:
    """Return the serialized call history event for an ended call's dialog record. An anonymous
    caller is listed under its authenticated account.
    """
    p = encoded_dialog = call.encoded_record
    is_answered = read_answered_ms(p) > 0
    is_anonymous = has_flag(p, FLAG_CALLER_ANONYMOUS)
    account = read_optional_field_value(encoded_dialog, CALLER_ACCOUNT_FIELD)
    texts = (
        account if is_anonymous else extract_user_at_host(read_dialog_string(encoded_dialog, FROM_URI_INDEX)),
        extract_user_at_host(read_dialog_string(encoded_dialog, TO_URI_INDEX)),
        read_dialog_string(encoded_dialog, SOURCE_ADDRESS_INDEX),
        call.call_id,
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, REJECTED_BY_FIELD),
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, REJECTION_PHRASE_FIELD),
        read_optional_field_value(encoded_dialog, GATEWAYS_TRIED_FIELD),
        read_optional_field_value(encoded_dialog, CALLED_NUMBER_FIELD),
        EMPTY_BYTES if is_anonymous else account,
        read_optional_field_value(encoded_dialog, TRANSFERRED_BY_FIELD),
        read_optional_field_value(encoded_dialog, MEDIA_SUMMARY_FIELD if is_answered else FAILURE_DETAILS_FIELD),
    )
    if is_answered and has_flag(p, FLAG_RECORDED):
        texts = (*texts[:-1], b", ".join(filter(None, (texts[-1], format_recording_for_history(encoded_dialog)))))
    duration_ms = read_duration_ms(encoded_dialog) if is_answered else 0
    code = STATUS_OK if is_answered else read_end_code(p)
    event = encode_event(_HISTORY_EVENT_KIND_CALL, read_created_ms(p), texts, code, duration_ms, 1, 0, node)
    if not account and has_flag(p, FLAG_CALLER_AUTHENTICATED):
        account = texts[0]
    event += encode_accounts(texts[0], texts[1], _list_account_texts(encoded_dialog, account))
    return append_cause(event, read_failure_cause(encoded_dialog)) + _encode_summary(encoded_dialog, is_answered)


def _list_account_texts(record: bytes, caller: bytes) -> list[bytes]:
    """Return a call's texts for `encode_accounts`."""
    others = list_callees(record)
    callee = others.pop(0) if others else EMPTY_BYTES
    payer = read_optional_field_value(record, FORWARDED_BY_FIELD)
    for user in list_transferors(record) if payer else ():
        if user != callee and user not in others:
            others.append(user)
    lines = b"\n".join(others) if others else EMPTY_BYTES
    if len(lines) > _MAX_OTHER_ACCOUNTS_BYTES:
        lines = lines[:_MAX_OTHER_ACCOUNTS_BYTES].rpartition(b"\n")[0]
    payer = payer or caller
    withheld = b"1" if is_caller_withheld(record) else EMPTY_BYTES
    amount = read_cost(record)
    cost = EMPTY_BYTES if amount == NO_COST else format_amount(amount).encode()
    return [caller, payer, cost, callee, lines, _format_forwards(record), withheld]


def _format_forwards(record: bytes) -> bytes:
    """Return the CDR's `forwards`, without the last ones if it is too long for the history."""
    stored = read_optional_field_value(record, FORWARDS_FIELD)
    if not stored:
        return EMPTY_BYTES
    entries = [entry for _, entry in decode_pairs(stored)]
    while len(b",".join(entries)) > MAX_SUMMARY_JSON_BYTES:
        entries.pop()
    return b"[" + b",".join(entries) + b"]"


def _encode_summary(encoded_dialog: bytes, is_answered: bool) -> bytes:
    reason, header = read_end_reason(encoded_dialog), read_hangup_reason(encoded_dialog)
    attempts = read_optional_field_value(encoded_dialog, FAILED_ATTEMPTS_FIELD)
    media = _read_media_summary(encoded_dialog) if is_answered else EMPTY_BYTES
    if header or attempts or media:
        return encode_summary((END_REASON_NAMES[reason], header, attempts, media))
    return _SUMMARY_BY_END_REASON[reason]


def _read_media_summary(encoded_dialog: bytes) -> bytes:
    """Return the CDR's `media`, without its moves and recordings if it is too long for the history."""
    media = read_optional_field_value(encoded_dialog, MEDIA_STATS_FIELD)
    if not media or len(media) <= MAX_SUMMARY_JSON_BYTES:
        return media
    try:
        kept = {name: value for name, value in orjson.loads(media).items() if name not in ("moves", "recording")}
        return orjson.dumps(kept)[:MAX_SUMMARY_JSON_BYTES]
    except (AttributeError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        return EMPTY_BYTES


def read_hangup_reason(encoded_dialog: bytes) -> bytes:
    """Return the Reason header of the BYE or CANCEL that ended a call; empty if there was none."""
    field = _REASON_FIELD_BY_END_REASON.get(read_end_reason(encoded_dialog))
    return EMPTY_BYTES if field is None else read_optional_field_value(encoded_dialog, field)


def add_gateway_calls(calls: Sequence[DialogView], usage: defaultdict[bytes, list[tuple[int, int]]]) -> None:
    """List the duration in ms and the cost of each call that a gateway has answered, under the CDR's `gateways`."""
    for call in calls:
        record = call.encoded_record
        gateways = read_optional_field_value(record, GATEWAYS_TRIED_FIELD)
        # Without a number, a phone has answered after the gateways failed.
        if gateways and read_answered_ms(record) and read_optional_field_value(record, CALLED_NUMBER_FIELD):
            usage[gateways].append((read_duration_ms(record), max(read_cost(record), 0)))


def awaits_media_statistics(call: DialogView, now: int) -> bool:
    """Return True while an ended call's cause may still change, because its media relay has not reported yet."""
    p = call.encoded_record
    if not has_flag(p, FLAG_USES_MEDIA_RELAY) or not read_answered_ms(p):
        return False
    return now < read_ended_ms(p) // 1000 + _MEDIA_STATISTICS_WAIT_S


def read_failure_cause(encoded_dialog: bytes) -> bytes:
    """Return the cause of a call's failure (proxy/limits/causes.py), or empty bytes if it has not failed."""
    p = encoded_dialog
    answered_ms, flags = read_answered_ms(p), read_flags(p)
    if not answered_ms:
        rejected_by, status = (
            read_optional_field_value(encoded_dialog, REJECTED_BY_FIELD),
            read_end_code(p),
        )
        stored = read_optional_field_value(encoded_dialog, CAUSE_FIELD) if rejected_by else EMPTY_BYTES
        return stored or (default_cause(rejected_by, status) if status else EMPTY_BYTES)
    if flags & FLAG_ACK_MISSING:
        return causes.NO_ACK
    cause = _CAUSE_BY_END_REASON.get(read_end_reason(p), EMPTY_BYTES)
    if cause == causes.MAX_DURATION:  # a call that cannot be paid for ends in the same way
        stored = read_optional_field_value(encoded_dialog, CAUSE_FIELD)
        if stored in (causes.SPENDING_CAP, causes.OVERLOAD):
            return stored
    if cause and b'"lost":true' in read_optional_field_value(encoded_dialog, MEDIA_STATS_FIELD):
        return causes.MEDIA_LOST
    # the audio of a bridged call may have been counted for the other call
    if cause or flags & FLAG_HAS_BRIDGE_STATE or read_ended_ms(p) < answered_ms + _AUDIO_OVERDUE_MS:
        return cause
    media = read_optional_field_value(encoded_dialog, MEDIA_STATS_FIELD)
    if not media or b'"on_hold":' in media:
        return EMPTY_BYTES
    silent_parties = media.count(b'"packets":0')
    if not silent_parties:
        return causes.ONE_WAY_AUDIO if b'"stopped":' in media else EMPTY_BYTES
    return causes.ONE_WAY_AUDIO if silent_parties == 1 else causes.NO_AUDIO


def build_call_history_entry(record: DialogRecord) -> HistoryEvent:
    """Return the entry for the call history that describes the call in the dialog record `record`."""
    return HistoryEvent.decode(encode_call_event(DialogView(record.key, encode_dialog_record(record)), 0))
