"""Conversion between dialog records and rows of OpenSIPS' `dialog` table, version 12.

An OpenSIPS row describes a caller and one callee. It has no columns for other callees, SDP or CSeq
shifts. That data goes into the `vars` column as two extra variables, in the same format as the
policy's variables:

- `_v` is the record's version. It comes first, at a fixed offset, so that SQL can
  compare it.
- `_sipherd` is the whole encoded record.

If another program has changed a column since the row was written, that column takes precedence over
the encoded record.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.opensips_fields import (
    OPENSIPS_INTERNAL_VARIABLES,
    OPENSIPS_SDP_VARIABLE_NAMES,
    VARIABLE_NAME_FOR_OPENSIPS_DATA,
    contact_variables_for_topology_hiding,
    encode_opensips_name_value_pairs,
    extract_opensips_data,
    integer_variable_names,
    parse_opensips_dialog_variables,
    parse_opensips_list,
    restore_opensips_only_fields_in_row,
)
from proxy.dialog.encoding.optional_fields import FAILURE_RESPONSE_FIELD, PENDING_CANCELS_FIELD, SETUP_STATE_FIELD
from proxy.dialog.encoding.record_checks import NAME_VALUE_LENGTH_PREFIX_BYTES, is_valid_dialog_entry
from proxy.dialog.states import DialogState
from proxy.dialog.timers.deadlines import confirm_dialog_without_ack, next_dialog_timer_deadline
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.dialog.view import DialogView
from proxy.errors import CorruptRecord
from proxy.limits import bounds
from proxy.sip.socket_names import convert_from_opensips_socket_name, to_opensips_socket

DialogRow = dict[str, Any]

VARS_COLUMN_PREFIX: Final = b"_v#1#"  # prefix of `vars` in a row written by sipherd
_LEGACY_VARS_COLUMN_PREFIX: Final = b"_v#"  # the prefix used by version 0.1.0
_DIALOG_VAR_FOR_RECORD_VERSION: Final = b"_v"
HEX_DIGITS: Final = b"0123456789abcdefABCDEF"
DIALOG_VAR_FOR_ENCODED_RECORD: Final = b"_sipherd"
# extra headers for a BYE; not accepted from the database, which others can write
_DIALOG_VAR_FOR_BYE_HEADERS: Final = b"end_headers"
_RESERVED_DIALOG_VARS: Final = OPENSIPS_INTERNAL_VARIABLES | {
    _DIALOG_VAR_FOR_RECORD_VERSION,
    DIALOG_VAR_FOR_ENCODED_RECORD,
    VARIABLE_NAME_FOR_OPENSIPS_DATA,
}
_DIALOG_VARS_IGNORED_ON_LOAD: Final = _RESERVED_DIALOG_VARS | {_DIALOG_VAR_FOR_BYE_HEADERS}
MAX_VARS_COLUMN_BYTES: Final = 65_535  # capacity of a BLOB column
_U32_MAX: Final = 0xFFFF_FFFF
STATES_STORED_IN_DATABASE: Final = (DialogState.CONFIRMED_NA, DialogState.CONFIRMED)
_FLAG_BY_OPENSIPS_BIT: Final = {  # OpenSIPS' bit in the `flags` column -> our flag
    1 << 3: layout.FLAG_BYE_ON_TIMEOUT,
    1 << 5: layout.FLAG_OPTIONS_PING_CALLER,
    1 << 6: layout.FLAG_OPTIONS_PING_CALLEE,
    1 << 11: layout.FLAG_REINVITE_PING_CALLER,
    1 << 12: layout.FLAG_REINVITE_PING_CALLEE,
    1 << 15: layout.FLAG_END_IF_CANCEL_CROSSES_2XX,
    1 << 16: layout.FLAG_CANCELLED,
    1 << 17: layout.FLAG_CANCEL_CROSSED_2XX,
}
_FLAGS_SHARED_WITH_OPENSIPS: Final = sum(_FLAG_BY_OPENSIPS_BIT.values())
# OpenSIPS' flags for "started" and "SDP seen". Without them, OpenSIPS looks for SDP in the response
# to a BYE, for a call that it has just deleted.
OPENSIPS_REQUIRED_FLAGS: Final = 1 << 4 | 1 << 13 | 1 << 14
KNOWN_OPENSIPS_FLAGS: Final = sum(_FLAG_BY_OPENSIPS_BIT) | OPENSIPS_REQUIRED_FLAGS
_OPENSIPS_REINVITE_PING: Final = 1 << 11 | 1 << 12
REINVITE_PING_FLAGS: Final = layout.FLAG_REINVITE_PING_CALLER | layout.FLAG_REINVITE_PING_CALLEE
COLUMN_WIDTHS: Final = {
    "callid": 255,
    "from_uri": 255,
    "from_tag": 64,
    "to_uri": 255,
    "to_tag": 64,
    "caller_contact": 255,
    "callee_contact": 255,
    "caller_sock": 64,
    "callee_sock": 64,
    "caller_route_set": 16_000,
    "callee_route_set": 16_000,
    "profiles": 16_000,
}


def _main_callee_leg(record: DialogRecord) -> LegRecord:
    """Return the one callee leg that goes into the call's row of the `dialog` table. That is the
    first confirmed leg, or else the first leg.
    """
    confirmed = (leg for leg in record.callees if leg.is_confirmed)
    return next(confirmed, record.callees[0] if record.callees else LegRecord())


def dialog_record_to_sql_row(record: DialogRecord) -> DialogRow:
    """Convert a dialog record to a row of the `dialog` table. Raise
    `CorruptRecord` if it is too large for the row.
    """
    leg = _main_callee_leg(record)
    row = {
        "dlg_id": record.db_id,
        "callid": _truncate_to_column("callid", record.call_id),
        "from_uri": _truncate_to_column("from_uri", record.from_uri),
        "from_tag": _truncate_to_column("from_tag", record.caller.tag),
        "to_uri": _truncate_to_column("to_uri", record.to_uri),
        "to_tag": _truncate_to_column("to_tag", leg.tag),
        "mangled_from_uri": _truncate_to_column("from_uri", record.mangled_from_uri) or None,
        "mangled_to_uri": _truncate_to_column("to_uri", record.mangled_to_uri) or None,
        # for each party, the last CSeq sent to it
        "caller_cseq": str(leg.cseq),
        "callee_cseq": str(leg.caller_cseq),
        "caller_ping_cseq": leg.proxy_cseq_to_caller,
        "callee_ping_cseq": leg.proxy_cseq_to_callee,
        "caller_route_set": _truncate_to_column("caller_route_set", record.caller.route_set) or None,
        "callee_route_set": _truncate_to_column("callee_route_set", leg.route_set) or None,
        "caller_contact": _truncate_to_column("caller_contact", record.caller.contact) or None,
        "callee_contact": _truncate_to_column("callee_contact", leg.contact) or None,
        "caller_sock": _truncate_to_column("caller_sock", to_opensips_socket(record.caller.socket)),
        "callee_sock": _truncate_to_column("callee_sock", to_opensips_socket(leg.socket)),
        "state": int(record.state),
        "start_time": (record.answered_ms or record.created_ms) // 1_000 & _U32_MAX,
        "timeout": record.timeout_at,
        "vars": _encode_vars_column(record),
        "profiles": _truncate_to_column("profiles", encode_opensips_name_value_pairs(record.profiles)) or None,
        "script_flags": None,
        "module_flags": 0,
        "flags": OPENSIPS_REQUIRED_FLAGS
        | sum(bit for bit, flag in _FLAG_BY_OPENSIPS_BIT.items() if record.flags & flag),
        "rt_on_answer": None,
        "rt_on_timeout": None,
        "rt_on_hangup": None,
    }
    if VARIABLE_NAME_FOR_OPENSIPS_DATA in record.variables:
        restore_opensips_only_fields_in_row(row, record.variables[VARIABLE_NAME_FOR_OPENSIPS_DATA], record.profiles)
    return row


def ascii_only_row(row: DialogRow) -> DialogRow:
    """Return an ASCII-only copy of a row, for databases that reject other characters.

    The original text is preserved in the encoded dialog record in the row's `vars` column.
    """
    return {
        name: value.encode("ascii", "replace").decode() if isinstance(value, str) else value
        for name, value in row.items()
    }


def read_row_version(row: Mapping[str, Any]) -> int:
    """Return the record version that sipherd wrote at the start of a row's `vars` column.

    The result is 0 if the column does not start with one, because another program wrote the row.
    """
    blob = _bytes_from_column(row["vars"])
    for prefix in (VARS_COLUMN_PREFIX, _LEGACY_VARS_COLUMN_PREFIX):
        digits = blob[len(prefix) : len(prefix) + 16]
        if blob.startswith(prefix) and len(digits) == 16 and not digits.strip(HEX_DIGITS):
            return int(digits, 16)
    return 0


def read_last_version_written_by_sipherd(row: Mapping[str, Any]) -> int:
    """Return the version that sipherd last wrote to a `dialog` row, even if another program has changed the row since.

    The other program is usually OpenSIPS. It may reorder the variables, so the whole `vars` column
    is searched. The result is 0 if the version was removed.
    """
    digits = dict(parse_opensips_list(_bytes_from_column(row["vars"]))).get(_DIALOG_VAR_FOR_RECORD_VERSION, b"")
    return 0 if len(digits) != 16 or digits.strip(HEX_DIGITS) else int(digits, 16)


def dialog_record_from_row(row: Mapping[str, Any], local_record: DialogRecord | None = None) -> DialogRecord:
    """Return the dialog record for a row written by sipherd or OpenSIPS.

    The record's version is 0 if another program has changed the row. `local_record` is this node's
    current record, needed because OpenSIPS sometimes empties `vars` and `profiles`. Raise
    `CorruptRecord` if the row is not a valid dialog or contains text that is unsafe in a SIP
    message.
    """
    row_variables = list(parse_opensips_dialog_variables(_bytes_from_column(row["vars"])))
    texts = {name: value for name, _, value in row_variables}
    record = _decode_embedded_record(texts.get(DIALOG_VAR_FOR_ENCODED_RECORD, b""))
    is_own_row = record is not None
    if record is None:
        record = _record_from_opensips_row(row, texts) if local_record is None else local_record
    expected_row: Mapping[str, Any] = dialog_record_to_sql_row(record) if is_own_row or local_record else {}
    old_payload = encode_dialog_record(record) if is_own_row else b""
    is_emptied = record is local_record and not row_variables
    leg = _main_callee_leg(record)
    for column, read_column in _COLUMN_READERS.items():
        value, expected = row[column], expected_row.get(column, "\0")
        if is_emptied and column == "profiles":
            continue
        if _normalize_column_text(value) not in (_normalize_column_text(expected), _to_ascii(expected)):
            read_column(record, leg, value)
    if not is_emptied:
        variables = {name: value for name, value in texts.items() if name not in _DIALOG_VARS_IGNORED_ON_LOAD}
        if opensips_data := extract_opensips_data(
            row, KNOWN_OPENSIPS_FLAGS, row_variables, _bytes_from_column(row["profiles"])
        ):
            variables[VARIABLE_NAME_FOR_OPENSIPS_DATA] = opensips_data
        variables = _dialog_vars_within_size_limit(variables.items())
        if variables != record.variables:
            record.variables = variables
    if _encode_and_validate_record(record) != old_payload:
        record.version = 0
    return record


def _decode_embedded_record(text: bytes) -> DialogRecord | None:
    """Decode the base64 copy of the whole dialog record that sipherd stores in the `vars` column of
    a `dialog` row. Return None if it is absent or invalid.
    """
    try:
        blob = b64decode(text, validate=True)
        size = int.from_bytes(blob[:2], "big")
        return decode_dialog_record(blob[2 : 2 + size], blob[2 + size :]) if blob else None
    except (binascii.Error, ValueError, CorruptRecord):
        return None


def _record_from_opensips_row(row: Mapping[str, Any], variables: Mapping[bytes, bytes]) -> DialogRecord:
    call_id, tag, to_tag = (_bytes_from_column(row[name]) for name in ("callid", "from_tag", "to_tag"))
    if not call_id or not tag or not to_tag or b"\0" in call_id + tag:
        raise CorruptRecord("the dialog row has no Call-ID or tag")
    started_ms = _int_from_column(row["start_time"]) * 1_000
    record = DialogRecord(
        key=call_id + b"\0" + tag,
        dialog_id_serial_number=layout.DIALOG_ID_OPENSIPS_FORMAT_BIT
        | _int_from_column(row["dlg_id"], layout.DIALOG_ID_OPENSIPS_FORMAT_BIT - 1),
        created_ms=started_ms,
        answered_ms=started_ms,
        from_uri=_bytes_from_column(row["from_uri"])[: bounds.MAX_DIALOG_URI_BYTES],
        to_uri=_bytes_from_column(row["to_uri"])[: bounds.MAX_DIALOG_URI_BYTES],
        mangled_from_uri=_bytes_from_column(row["mangled_from_uri"])[: bounds.MAX_DIALOG_URI_BYTES],
        mangled_to_uri=_bytes_from_column(row["mangled_to_uri"])[: bounds.MAX_DIALOG_URI_BYTES],
        caller=LegRecord(tag=tag, socket=convert_from_opensips_socket_name(_bytes_from_column(row["caller_sock"]))),
    )
    leg = LegRecord(
        tag=to_tag,
        socket=convert_from_opensips_socket_name(_bytes_from_column(row["callee_sock"])),
        answered_at_ms=started_ms,
    )
    if _int_from_column(row["flags"]) & _OPENSIPS_REINVITE_PING:
        for party, name in zip((record.caller, leg), OPENSIPS_SDP_VARIABLE_NAMES, strict=True):
            party.sdp = (
                variables.get(name, b"") if len(variables.get(name, b"")) <= bounds.MAX_DIALOG_SDP_BYTES else b""
            )
    record.callees.append(leg)
    return record


def _read_state(record: DialogRecord, leg: LegRecord, value: Any) -> None:
    record.state = leg.state = _int_from_column(value)


def _read_timeout(record: DialogRecord, _leg: LegRecord, value: Any) -> None:
    record.timeout_at = _int_from_column(value) or 1  # 0 would mean no timeout
    record.lifetime_s = max(record.timeout_at - record.answered_ms // 1_000, 1)


def _read_caller_cseq(_record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.cseq = _int_from_column(value, bounds.MAX_CSEQ)


def _read_callee_cseq(record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.caller_cseq = _int_from_column(value, bounds.MAX_CSEQ)
    record.invite_cseq = record.invite_cseq or leg.caller_cseq


def _read_caller_ping_cseq(_record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.proxy_cseq_to_caller = _int_from_column(value, bounds.MAX_CSEQ)


def _read_callee_ping_cseq(_record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.proxy_cseq_to_callee = _int_from_column(value, bounds.MAX_CSEQ)


def _read_caller_routes(record: DialogRecord, _leg: LegRecord, value: Any) -> None:
    record.caller.route_set = _bytes_from_column(value)


def _read_callee_routes(_record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.route_set = _bytes_from_column(value)


def _read_caller_contact(record: DialogRecord, _leg: LegRecord, value: Any) -> None:
    record.caller.contact = _uri_from_column(value)


def _read_callee_contact(_record: DialogRecord, leg: LegRecord, value: Any) -> None:
    leg.contact = _uri_from_column(value)


def _read_profiles(record: DialogRecord, _leg: LegRecord, value: Any) -> None:
    pairs = [(name.partition(b"/")[0], item) for name, item in parse_opensips_list(_bytes_from_column(value))]
    record.profiles = [
        (name, item)
        for name, item in dict.fromkeys(pairs)
        if len(name) <= bounds.MAX_DIALOG_PROFILE_NAME_BYTES and len(item) <= bounds.MAX_DIALOG_PROFILE_VALUE_BYTES
    ][: bounds.MAX_PROFILES_WITH_FORWARDS]


def _read_flags(record: DialogRecord, _leg: LegRecord, value: Any) -> None:
    opensips_flags = _int_from_column(value)
    record.flags &= ~_FLAGS_SHARED_WITH_OPENSIPS
    record.flags |= sum(flag for bit, flag in _FLAG_BY_OPENSIPS_BIT.items() if opensips_flags & bit)


_COLUMN_READERS: Final[dict[str, Callable[[DialogRecord, LegRecord, Any], None]]] = {
    "state": _read_state,
    "timeout": _read_timeout,
    "caller_cseq": _read_caller_cseq,
    "callee_cseq": _read_callee_cseq,
    "caller_ping_cseq": _read_caller_ping_cseq,
    "callee_ping_cseq": _read_callee_ping_cseq,
    "caller_route_set": _read_caller_routes,
    "callee_route_set": _read_callee_routes,
    "caller_contact": _read_caller_contact,
    "callee_contact": _read_callee_contact,
    "profiles": _read_profiles,
    "flags": _read_flags,
}


# -- the `vars` column -----------------------------------------------------------------------------


def _encode_vars_column(record: DialogRecord) -> bytes:
    """Build the `vars` column of a `dialog` table row.

    The column holds the record's version, the encoded record and the dialog variables. If they do
    not fit, SDP and early legs are left out of the encoded record. Raise `CorruptRecord` if it is
    still too large.
    """
    prefix = b"%b%016x|" % (VARS_COLUMN_PREFIX, record.version)
    opensips_data = record.variables.get(VARIABLE_NAME_FOR_OPENSIPS_DATA, b"")
    pairs = [(name, value) for name, value in record.variables.items() if name not in _RESERVED_DIALOG_VARS]
    if record.flags & REINVITE_PING_FLAGS:
        sdps = zip(OPENSIPS_SDP_VARIABLE_NAMES, (record.caller.sdp, _main_callee_leg(record).sdp), strict=True)
        pairs += [(name, sdp) for name, sdp in sdps if sdp]
    variables = encode_opensips_name_value_pairs(
        contact_variables_for_topology_hiding(opensips_data) + pairs,
        integer_variable_names(opensips_data) if opensips_data else (),
    )
    payload = copy_with_optional_field(
        encode_dialog_record(record), FAILURE_RESPONSE_FIELD, b""
    )  # only for a replacement worker
    payload = copy_with_optional_field(payload, PENDING_CANCELS_FIELD, b"")
    if record.state > DialogState.EARLY:  # the setup state holds the whole INVITE
        payload = copy_with_optional_field(payload, SETUP_STATE_FIELD, b"")
    free_bytes = (
        MAX_VARS_COLUMN_BYTES - len(prefix) - len(variables) - len(DIALOG_VAR_FOR_ENCODED_RECORD) - 16
    ) // 4 * 3 - len(record.key)
    if len(payload) > free_bytes:
        payload = encode_dialog_record(_copy_without_sdp_and_early_legs(record, payload))
    if len(payload) > free_bytes:
        raise CorruptRecord(f"a dialog of {len(payload)} bytes is too large for a row")
    blob = len(record.key).to_bytes(2, "big") + record.key + payload
    return b"%b%b#1#%b|%b" % (prefix, DIALOG_VAR_FOR_ENCODED_RECORD, b64encode(blob), variables)


def _copy_without_sdp_and_early_legs(record: DialogRecord, encoded_dialog: bytes) -> DialogRecord:
    """Return a smaller copy of a dialog record, without its SDP and its unconfirmed callee legs, so
    that it fits into a database row.
    """
    dialog_record = decode_dialog_record(record.key, encoded_dialog)
    dialog_record.callees = [leg for leg in dialog_record.callees if leg.is_confirmed] or dialog_record.callees[:1]
    for party in (dialog_record.caller, *dialog_record.callees):
        party.sdp = b""
    return dialog_record


# -- validation of untrusted database values ------------------------------------------------------


def _encode_and_validate_record(record: DialogRecord) -> bytes:
    """Encode a dialog record that was read from the database; raise `CorruptRecord` if invalid."""
    try:
        payload = encode_dialog_record(record)
        is_valid = is_valid_dialog_entry(record.key, payload)
    except (ValueError, OverflowError):  # a number too large for its field
        is_valid = False
    if not is_valid:
        raise CorruptRecord("the dialog row has invalid values")
    return payload


def _dialog_vars_within_size_limit(pairs: Iterable[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    """Return the dialog variables in `pairs` as a dict, without those that would exceed a dialog
    record's size limit.
    """
    accepted: dict[bytes, bytes] = {}
    size = 0
    for name, value in pairs:
        new_size = size + len(name) + len(value)
        fits = (
            new_size + NAME_VALUE_LENGTH_PREFIX_BYTES * (len(accepted) + 1) <= bounds.MAX_ENCODED_DIALOG_VARIABLES_BYTES
        )
        if fits and new_size <= bounds.MAX_DIALOG_VARIABLES_BYTES and len(name) <= 0xFF:
            accepted[name], size = value, new_size
    return accepted


def _truncate_to_column(column: str, value: bytes) -> str:
    return value.decode("utf-8", "replace").replace("\0", "\ufffd")[: COLUMN_WIDTHS[column]]


def _normalize_column_text(value: Any) -> str:
    """Normalize a column value for comparison: strip CHAR padding and treat NULL as empty."""
    if isinstance(value, bytes):
        value = value.decode("utf-8", "replace")
    return "" if value is None else str(value).rstrip(" ")


def _to_ascii(value: Any) -> str:
    return _normalize_column_text(value).encode("ascii", "replace").decode()


def _bytes_from_column(value: Any) -> bytes:
    if value is None:
        return b""
    return bytes(value) if isinstance(value, bytes) else str(value).encode("utf-8", "replace")


def _int_from_column(value: Any, maximum: int = _U32_MAX) -> int:
    try:
        return min(max(int(value or 0), 0), maximum)
    except (ValueError, OverflowError, TypeError):
        return 0


def _uri_from_column(value: Any) -> bytes:
    uri = _bytes_from_column(value)
    return uri[1:].partition(b">")[0] if uri.startswith(b"<") else uri


def resume_timers(record: DialogRecord, now: int, intervals: DialogTimerSettings) -> DialogRecord:
    """Return a call that was loaded from its row with its next deadline."""
    call = DialogView(record.key, encode_dialog_record(record))
    confirm_dialog_without_ack(call)  # the ACK reaches the callee before it reaches the database
    if call.state > DialogState.EARLY:
        call.next_check_at = next_dialog_timer_deadline(call, now, intervals)
    return call.record()
