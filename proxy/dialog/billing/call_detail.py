"""Call detail records (CDRs): formats one line of the CDR file from an encoded dialog record.

The fields are described in cdr_fields.py.
"""

from __future__ import annotations

from collections.abc import Iterable

import cython
import orjson

from proxy.dialog.billing.account import read_caller_account
from proxy.dialog.billing.answer_margin import MAX_ANSWER_MARGIN_MS
from proxy.dialog.billing.call_accounts import is_caller_withheld
from proxy.dialog.billing.call_end import FLAG_BY_END_BASIS
from proxy.dialog.billing.cdr_fields import CallDetailRecord
from proxy.dialog.billing.charge import PRICED_BY_DECK, find_priced_charge, read_duration_ms
from proxy.dialog.billing.ended_call import END_REASON_NAMES, read_failure_cause, read_hangup_reason
from proxy.dialog.billing.rejection_sources import REMOTE_REJECTION_SOURCES
from proxy.dialog.encoding.decoded import DialogRecord, decode_numbers, encode_dialog_record
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import (
    count_legs,
    leg_offset_at,
    read_answered_ms,
    read_created_ms,
    read_creator_node,
    read_end_code,
    read_end_reason,
    read_ended_ms,
    read_flags,
    read_id_epoch,
    read_id_number,
    read_leg_answered_ms,
    read_leg_ended_ms,
    read_steady_answer_ms,
    read_steady_end_ms,
    read_steady_start_ms,
)
from proxy.dialog.encoding.layout import (
    FLAG_ANSWER_INFERRED_FROM_BYE,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_END_UNCONFIRMED,
    FLAG_RECORDED,
    FROM_URI_INDEX,
    GATEWAY_BYE_PENDING_FLAGS,
    LEG_CONTACT_INDEX,
    LEG_DESTINATION_INDEX,
    LEG_ROUTES_INDEX,
    LEG_TAG_INDEX,
    PROFILES_INDEX,
    SOURCE_ADDRESS_INDEX,
    TO_URI_INDEX,
    VARIABLES_INDEX,
)
from proxy.dialog.encoding.optional_fields import (
    ANSWER_MARGIN_FIELD,
    ATTEST_FIELD,
    BRIDGE_FIELD,
    CALLED_NUMBER_FIELD,
    CALLED_USER_FIELD,
    CALLEES_FIELD,
    FAILED_ATTEMPTS_FIELD,
    FAILURE_DETAILS_FIELD,
    FORWARDED_BY_FIELD,
    FORWARDS_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
    MEDIA_STATS_FIELD,
    ORIGID_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
    REMOTE_PHONES_FIELD,
    TRANSFEROR_FIELD,
    TRANSFERRED_BY_FIELD,
    VERSTAT_FIELD,
)
from proxy.dialog.encoding.record import read_dialog_string, read_leg_field
from proxy.dialog.feature_state.bridge import Bridge
from proxy.dialog.feature_state.recording import format_recording_for_cdr
from proxy.dialog.legs.nat import host_of
from proxy.dialog.legs.remote_phones import find_remote_address
from proxy.dialog.profiles import CALL_INDEX_PROFILE
from proxy.dialog.states import EndReason
from proxy.dialog.view import DialogView
from proxy.shm.named_values import decode_pairs, find_value_by_name
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.reason import find_q850_cause

if not cython.compiled:
    from proxy.sip.grammar import find_byte

_ENDING_PARTY_BY_REASON = {
    EndReason.DOWNSTREAM_BYE: b"caller",  # OpenSIPS names the direction in which the BYE travels
    EndReason.UPSTREAM_BYE: b"callee",
    EndReason.CANCELLED: b"caller",
    EndReason.FAILED: b"callee",
}
_ENDING_PARTY_BY_REASON_ID = tuple(_ENDING_PARTY_BY_REASON.get(reason, b"proxy") for reason in EndReason)
END_REASON_FAILED = int(EndReason.FAILED)
STATUS_OK = 200
EMPTY_BYTES = b""
HEX_DIGITS = b"0123456789abcdef"
# 1 for each byte that needs no escaping in a JSON string
_IS_PLAIN_JSON_BYTE = bytes(0x20 <= byte < 0x7F and byte not in b'"\\' for byte in range(256))
_cdr_buffer = BytesBuilder()


def build_cdr(record: DialogRecord, variables: Iterable[bytes] = ()) -> CallDetailRecord:
    """Return the CDR of a call; `variables` names the dialog variables to include."""
    cdr: CallDetailRecord = orjson.loads(
        format_cdr(DialogView(record.key, encode_dialog_record(record)), tuple(variables))
    )
    return cdr


def format_cdr(call: DialogView, variables: tuple[bytes, ...]) -> bytes:
    """Return the CDR of a call as one line of JSON, with its line feed."""
    line, key, encoded_dialog = _cdr_buffer, call.key, call.encoded_record
    line.reset()
    leg = _find_answering_leg_offset(encoded_dialog)
    _add_party_fields_to_cdr(key, encoded_dialog, leg)
    _add_time_fields_to_cdr(encoded_dialog)
    _add_outcome_fields_to_cdr(encoded_dialog)
    _add_profiles_and_variables_to_cdr(encoded_dialog, variables)
    _add_optional_fields_to_cdr(encoded_dialog, leg)
    line.add(b"}\n")
    return line.to_bytes()


def _add_party_fields_to_cdr(key: bytes, encoded_dialog: bytes, leg_offset: int) -> int:
    """Append the CDR fields that identify the call, its caller and callee, and the billed user."""
    p, key_bytes, line = encoded_dialog, key, _cdr_buffer
    line.add(b'{"did":"')
    _add_hex_number_to_cdr(read_creator_node(p))
    line.add(b".")
    _add_hex_number_to_cdr(read_id_epoch(p))
    line.add(b".")
    _add_hex_number_to_cdr(read_id_number(p))
    line.add(b'","node":')
    line.add_number(read_creator_node(p))
    tag_at = find_byte(key_bytes, 0, len(key), 0) + 1
    tag_end = find_byte(key_bytes, tag_at, len(key), 0)
    _add_json_string_to_cdr(b',"call_id":"', key_bytes[: tag_at - 1] if tag_at else key)
    _add_json_string_to_cdr(
        b',"caller_tag":"', key_bytes[tag_at : tag_end if tag_end >= 0 else len(key)] if tag_at else EMPTY_BYTES
    )
    _add_json_string_to_cdr(
        b',"callee_tag":"', read_leg_field(encoded_dialog, leg_offset, LEG_TAG_INDEX) if leg_offset else EMPTY_BYTES
    )
    _add_json_string_to_cdr(b',"caller":"', read_dialog_string(encoded_dialog, FROM_URI_INDEX))
    _add_json_string_to_cdr(b',"callee":"', read_dialog_string(encoded_dialog, TO_URI_INDEX))
    account, forwarder = (
        read_caller_account(encoded_dialog),
        read_optional_field_value(encoded_dialog, FORWARDED_BY_FIELD),
    )
    source = read_dialog_string(encoded_dialog, SOURCE_ADDRESS_INDEX)
    bridge = read_optional_field_value(encoded_dialog, BRIDGE_FIELD)
    _add_json_string_to_cdr(b',"account":"', account)
    _add_json_string_to_cdr(b',"forwarded_by":"', forwarder)
    _add_json_string_to_cdr(b',"transferred_by":"', read_optional_field_value(encoded_dialog, TRANSFERRED_BY_FIELD))
    _add_json_string_to_cdr(b',"billed_to":"', forwarder or account or host_of(source))
    _add_json_string_to_cdr(b',"joined":"', Bridge.decode(bridge).bridged_unique_dialog_id if bridge else EMPTY_BYTES)
    _add_json_string_to_cdr(b',"source":"', source)
    destination = read_leg_field(encoded_dialog, leg_offset, LEG_DESTINATION_INDEX) if leg_offset else EMPTY_BYTES
    remote_phones = read_optional_field_value(encoded_dialog, REMOTE_PHONES_FIELD)
    if remote_phones and leg_offset:
        destination = find_remote_address(
            remote_phones,
            destination,
            read_leg_field(encoded_dialog, leg_offset, LEG_CONTACT_INDEX),
            read_leg_field(encoded_dialog, leg_offset, LEG_ROUTES_INDEX),
        )
    return _add_json_string_to_cdr(b',"destination":"', destination)


def _add_time_fields_to_cdr(encoded_dialog: bytes) -> int:
    """Append the call's timestamps and durations to the CDR being built.

    Timestamps are wall-clock times. Durations are unaffected by changes of the system clock
    (clock_steps.py).
    """
    p = encoded_dialog
    answered_ms = read_answered_ms(p)
    _add_seconds_to_cdr(b',"start":', read_created_ms(p))
    _add_time_or_null_to_cdr(b',"answer":', answered_ms)
    _add_seconds_to_cdr(b',"end":', read_ended_ms(p))
    start = read_steady_start_ms(encoded_dialog)
    end = read_steady_end_ms(encoded_dialog)
    answer_time_ms = read_steady_answer_ms(encoded_dialog) if answered_ms else end
    _add_seconds_to_cdr(b',"setup_time":', answer_time_ms - start if answer_time_ms > start else 0)
    return _add_seconds_to_cdr(b',"duration":', end - answer_time_ms if end > answer_time_ms else 0)


def _add_outcome_fields_to_cdr(encoded_dialog: bytes) -> int:
    """Append the CDR fields that say how the call ended and where it was routed."""
    p = encoded_dialog
    is_answered, reason = read_answered_ms(p) > 0, read_end_reason(p)
    rejected_by = EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, REJECTED_BY_FIELD)
    is_local = (
        reason == END_REASON_FAILED and len(rejected_by) > 0 and not rejected_by.startswith(REMOTE_REJECTION_SOURCES)
    )
    _cdr_buffer.add(b',"code":')
    _cdr_buffer.add_number(STATUS_OK if is_answered else read_end_code(p))
    _add_json_string_to_cdr(b',"reason":"', END_REASON_NAMES[reason])
    _add_json_string_to_cdr(b',"hung_up":"', b"proxy" if is_local else _ENDING_PARTY_BY_REASON_ID[reason])
    _add_json_string_to_cdr(b',"refused_by":"', rejected_by)
    _add_json_string_to_cdr(
        b',"phrase":"',
        EMPTY_BYTES if is_answered else read_optional_field_value(encoded_dialog, REJECTION_PHRASE_FIELD),
    )
    _add_json_string_to_cdr(b',"gateways":"', read_optional_field_value(encoded_dialog, GATEWAYS_TRIED_FIELD))
    return _add_json_string_to_cdr(b',"number":"', read_optional_field_value(encoded_dialog, CALLED_NUMBER_FIELD))


def _add_profiles_and_variables_to_cdr(encoded_dialog: bytes, variables: tuple[bytes, ...]) -> int:
    """Append the call's dialog profiles to the CDR, and the dialog variables named in `variables`."""
    line = _cdr_buffer
    line.add(b',"profiles":[')
    separator = b'["'
    for name, value in decode_pairs(read_dialog_string(encoded_dialog, PROFILES_INDEX)):
        if name == CALL_INDEX_PROFILE:  # whose labels are hashes
            continue
        _add_json_string_to_cdr(separator, name)
        _add_json_string_to_cdr(b',"', value)
        line.add(b"]")
        separator = b',["'
    line.add(b'],"variables":{')
    separator = b'"'
    for index in range(len(variables)):
        name = variables[index]
        variable = find_value_by_name(read_dialog_string(encoded_dialog, VARIABLES_INDEX), name)
        if variable is not None and variables.index(name) == index:
            _add_json_string_to_cdr(separator, name)
            _add_json_string_to_cdr(b':"', variable)
            separator = b',"'
    return line.add(b"}")


def _add_optional_fields_to_cdr(encoded_dialog: bytes, leg_offset: int) -> int:
    """Append the CDR fields that are omitted when they do not apply to the call."""
    p, line = encoded_dialog, _cdr_buffer
    _add_invoice_fields_to_cdr(encoded_dialog)
    _add_cost_to_cdr(encoded_dialog)
    cause = read_failure_cause(encoded_dialog)
    if cause:
        _add_json_string_to_cdr(b',"cause":"', cause)
    _add_reason_headers_to_cdr(encoded_dialog)
    _add_stored_json_to_cdr(b',"failed_attempts":', read_optional_field_value(encoded_dialog, FAILED_ATTEMPTS_FIELD))
    forwards = read_optional_field_value(encoded_dialog, FORWARDS_FIELD)
    if forwards:
        _add_stored_json_to_cdr(b',"forwards":', format_forwards(forwards))
    _add_stored_json_to_cdr(b',"media":', read_optional_field_value(encoded_dialog, MEDIA_STATS_FIELD))
    _add_other_answered_legs_to_cdr(encoded_dialog, leg_offset)
    attest, verstat = (
        read_optional_field_value(encoded_dialog, ATTEST_FIELD),
        read_optional_field_value(encoded_dialog, VERSTAT_FIELD),
    )
    if attest or verstat:
        _add_json_string_to_cdr(b',"attest":"', attest)
        _add_json_string_to_cdr(b',"origid":"', read_optional_field_value(encoded_dialog, ORIGID_FIELD))
        _add_json_string_to_cdr(b',"verstat":"', verstat)
    flags = read_flags(p)
    if flags & FLAG_RECORDED:
        line.add(b',"siprec":' + format_recording_for_cdr(encoded_dialog))
    if flags & FLAG_END_UNCONFIRMED or flags & GATEWAY_BYE_PENDING_FLAGS == GATEWAY_BYE_PENDING_FLAGS:
        line.add(b',"unconfirmed":true')
    is_end_inferred = flags & FLAG_END_INFERRED_FROM_TIMEOUT != 0
    if cause and read_end_reason(p) == EndReason.SETUP_TIMEOUT and not read_answered_ms(p):
        is_end_inferred = True  # the server has missed the final response, which may have been a 2xx
    margin = read_optional_field_value(encoded_dialog, ANSWER_MARGIN_FIELD)
    if is_end_inferred or margin or flags & FLAG_ANSWER_INFERRED_FROM_BYE:
        _add_inferences_to_cdr(flags, margin, is_end_inferred)
    return 0


def _add_inferences_to_cdr(flags: int, margin: bytes, is_end_inferred: bool) -> None:
    """Append the fields that say which times no message proves. `margin` is the stored margin of the answer."""
    is_answer_missed = flags & FLAG_ANSWER_INFERRED_FROM_BYE
    names = [b'"answer"'] if is_answer_missed or margin else []
    _cdr_buffer.add(b',"inferred":[%b]' % b",".join([*names, b'"end"'] if is_end_inferred else names))
    if margin and not is_answer_missed:
        _add_seconds_to_cdr(b',"answer_margin":', min(decode_numbers(margin, 1)[0], MAX_ANSWER_MARGIN_MS))
    bases = [basis for basis, flag in FLAG_BY_END_BASIS.items() if flags & flag]
    if is_end_inferred and bases:
        _add_json_string_to_cdr(b',"end_basis":"', bases[0].encode())


def format_forwards(stored: bytes) -> bytes:
    """Return the dialog record's list of forwards as a JSON array."""
    return b"[" + b",".join([entry for _, entry in decode_pairs(stored)]) + b"]"


def _add_reason_headers_to_cdr(encoded_dialog: bytes) -> int:
    """Append the Reason header of the BYE, CANCEL or failure response that ended the call, and its Q.850 cause."""
    prefix, reasons = b',"hangup_reason":"', read_hangup_reason(encoded_dialog)
    if not reasons and not read_answered_ms(encoded_dialog):
        prefix, reasons = b',"details":"', read_optional_field_value(encoded_dialog, FAILURE_DETAILS_FIELD)
    if not reasons:
        return 0
    _add_json_string_to_cdr(prefix, reasons)
    cause = find_q850_cause(reasons)
    return _cdr_buffer.add(b',"q850_cause":%d' % cause) if cause else 0


def _add_invoice_fields_to_cdr(encoded_dialog: bytes) -> int:
    numbers = read_optional_field_value(encoded_dialog, INVOICE_NUMBERS_FIELD)
    separator = find_byte(numbers, 0, len(numbers), 0)
    if separator >= 0:
        _add_json_string_to_cdr(b',"dialled":"', numbers[:separator])
        end = find_byte(numbers, separator + 1, len(numbers), 0)
        _add_json_string_to_cdr(b',"caller_id":"', numbers[separator + 1 : end if end >= 0 else len(numbers)])
        if end >= 0:
            _cdr_buffer.add(b',"withheld":true')
    elif is_caller_withheld(encoded_dialog):
        _cdr_buffer.add(b',"withheld":true')
    user = read_optional_field_value(encoded_dialog, CALLED_USER_FIELD)
    callees = read_optional_field_value(encoded_dialog, CALLEES_FIELD)
    if callees and callees != user:
        _cdr_buffer.add(b',"addressed_users":' + orjson.dumps(decode_utf8_for_json(callees).split("\n")))
    transferor = read_optional_field_value(encoded_dialog, TRANSFEROR_FIELD)
    if transferor and transferor != read_optional_field_value(encoded_dialog, FORWARDED_BY_FIELD):
        _add_json_string_to_cdr(b',"transferor":"', transferor)
    return _add_json_string_to_cdr(b',"called_user":"', user) if user else 0


def _add_cost_to_cdr(encoded_dialog: bytes) -> int:
    charge = find_priced_charge(encoded_dialog)
    if charge is None:
        return 0
    rate, duration_ms = charge.rate, read_duration_ms(encoded_dialog)
    _add_amount_to_cdr(b',"cost":"', rate.cost(duration_ms))
    _add_amount_to_cdr(b',"price_per_minute":"', rate.per_minute)
    _cdr_buffer.add(b',"billed_seconds":')
    _cdr_buffer.add_number(rate.round_up_s(duration_ms))
    return 0 if charge.price_source == PRICED_BY_DECK else _cdr_buffer.add(b',"cost_estimated":true')


def _add_amount_to_cdr(prefix: bytes, amount: int) -> int:
    """Append `prefix`, which ends with the opening quote, and an amount as `format_amount` writes it."""
    _cdr_buffer.add(prefix)
    _add_decimal_to_cdr(amount, 1_000_000, 2)
    return _cdr_buffer.add(b'"')


def _add_decimal_to_cdr(value: int, scale: int, min_digits: int) -> int:
    """Append `value / scale`, with at least `min_digits` after the point and no further trailing zeros."""
    line = _cdr_buffer
    line.add_number(value // scale)
    line.add(b".")
    rest, unit = value % scale, scale // 10
    while rest or min_digits > 0:
        line.add_slice(HEX_DIGITS, rest // unit, rest // unit + 1)
        rest %= unit
        unit //= 10
        min_digits -= 1
    return 0


def _add_stored_json_to_cdr(prefix: bytes, stored: bytes) -> int:
    """Append `prefix` and a JSON value, unless that is empty or another node has sent invalid JSON."""
    if not stored:
        return 0
    try:
        return _cdr_buffer.add(prefix + orjson.dumps(orjson.loads(stored)))
    except (orjson.JSONDecodeError, orjson.JSONEncodeError):
        return 0


def _add_other_answered_legs_to_cdr(encoded_dialog: bytes, main_leg_offset: int) -> int:
    """Append to the CDR the additional callees that answered a forked INVITE.

    `main_leg_offset` is the offset of the leg that the CDR already names as the callee.
    """
    p, line = encoded_dialog, _cdr_buffer
    has_forks = False
    index = cython.declare(cython.int)
    for index in range(count_legs(p)):
        leg = leg_offset_at(index)
        if leg != main_leg_offset and read_leg_answered_ms(p, leg):
            line.add(b"," if has_forks else b',"forks":[')
            has_forks = True
            _add_json_string_to_cdr(b'{"callee_tag":"', read_leg_field(encoded_dialog, leg, LEG_TAG_INDEX))
            _add_json_string_to_cdr(b',"destination":"', read_leg_field(encoded_dialog, leg, LEG_DESTINATION_INDEX))
            _add_seconds_to_cdr(b',"answer":', read_leg_answered_ms(p, leg))
            _add_time_or_null_to_cdr(b',"end":', read_leg_ended_ms(p, leg))
            line.add(b"}")
    return line.add(b"]") if has_forks else 0


def _find_answering_leg_offset(encoded_dialog: bytes) -> int:
    """Return the offset in a dialog record of the callee leg whose answer is the call's.

    A merge can give another leg an earlier time, from a 2xx that a peer could not forward. If no leg has the call's
    time, return the one that answered first. If none answered, return the last leg, or 0 if there are no legs.
    """
    p = encoded_dialog
    answering_leg = last_leg = 0
    index = cython.declare(cython.int)
    for index in range(count_legs(p)):
        leg = leg_offset_at(index)
        answered_ms = read_leg_answered_ms(p, leg)
        if answered_ms and answered_ms == read_answered_ms(p):
            return leg
        if answered_ms and (not answering_leg or answered_ms < read_leg_answered_ms(p, answering_leg)):
            answering_leg = leg
        last_leg = leg
    return answering_leg or last_leg


def _add_json_string_to_cdr(prefix: bytes, text: bytes) -> int:
    """Append `text` as a JSON string to the CDR being built, after `prefix`, which ends with the opening quote."""
    p, is_plain, line = text, _IS_PLAIN_JSON_BYTE, _cdr_buffer
    line.add(prefix)
    for index in range(len(text)):
        if not is_plain[p[index]]:
            return line.add(orjson.dumps(decode_utf8_for_json(text))[1:])
    line.add(text)
    return line.add(b'"')


def _add_seconds_to_cdr(prefix: bytes, milliseconds: int) -> int:
    """Append `prefix`, and then `milliseconds` as decimal seconds, to the CDR being built."""
    _cdr_buffer.add(prefix)
    return _add_decimal_to_cdr(milliseconds, 1_000, 1)


def _add_time_or_null_to_cdr(prefix: bytes, milliseconds: int) -> int:
    if milliseconds:
        return _add_seconds_to_cdr(prefix, milliseconds)
    _cdr_buffer.add(prefix)
    return _cdr_buffer.add(b"null")


def _add_hex_number_to_cdr(number: int) -> int:
    if not cython.compiled:
        digits = bytearray(16)
    start = 16
    while number or start == 16:
        start -= 1
        digits[start] = HEX_DIGITS[number & 15]
        number >>= 4
    return _cdr_buffer.add_slice(digits, start, 16)  # type: ignore[arg-type]


def ms_to_seconds(milliseconds: int) -> float:
    """Convert a Unix time in milliseconds to seconds."""
    return milliseconds / 1000


def decode_utf8_for_json(text: bytes) -> str:
    """Decode bytes from a SIP message for JSON output, escaping invalid UTF-8."""
    return text.decode("utf-8", "backslashreplace")
