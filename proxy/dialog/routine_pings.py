"""The OPTIONS pings of an ordinary established call, scheduled and built without decoding its record.

These functions give the same results as those of deadlines.py, cseq_shift.py and local_requests.py.
"""

from __future__ import annotations

import cython

from proxy.dialog import layout
from proxy.dialog.cseq_shift import next_cseq_shift_state
from proxy.dialog.deadlines import FLAGS_NEEDING_CHECK_BEFORE_EXPIRY, OPTIONS_PING_FLAGS
from proxy.dialog.fields import read_optional_field_value
from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    CALLER_CONTACT_INDEX,
    CALLER_NAT_ADDRESS_INDEX,
    FLAG_OPTIONS_PING_CALLEE,
    FLAG_OPTIONS_PING_CALLER,
    FLAGS_OFFSET,
    FROM_URI_INDEX,
    LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_CONTACT_INDEX,
    LEG_COUNT_OFFSET,
    LEG_HEADER_BYTES,
    LEG_NAT_ADDRESS_INDEX,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET,
    LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET,
    LEG_STATE_OFFSET,
    LEG_TAG_INDEX,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    RECORD_HEADER_BYTES,
    REWRITTEN_FROM_URI_INDEX,
    REWRITTEN_TO_URI_INDEX,
    STATE_OFFSET,
    TIMEOUT_AT_S_OFFSET,
    TO_URI_INDEX,
)
from proxy.dialog.legs import read_party_routes
from proxy.dialog.record import read_dialog_string, read_leg_field
from proxy.dialog.states import DialogState
from proxy.limits.bounds import MAX_CSEQ
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.headers import split_commas

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, get_u64, put_u32

_AWAITING_ACK, _CONFIRMED = int(DialogState.CONFIRMED_NA), int(DialogState.CONFIRMED)
_UNUSUAL_FLAGS = FLAGS_NEEDING_CHECK_BEFORE_EXPIRY & ~OPTIONS_PING_FLAGS | layout.FLAG_GATEWAY_BYE_PENDING
_UNUSUAL_FIELDS = (b"hidden", b"call_id", b"trunks")
_builder = BytesBuilder()


def find_leg_to_ping(record: bytes, now: int, interval_s: int) -> int:
    """Return the offset of an ordinary call's answered leg if only its OPTIONS pings are due, and otherwise -1."""
    p = record
    answered_at, last_due_at = get_u64(p, ANSWERED_MS_OFFSET) // 1_000, _last_round_at(record, now, interval_s)
    if (
        p[STATE_OFFSET] != _CONFIRMED
        or get_u32(p, FLAGS_OFFSET) & _UNUSUAL_FLAGS
        or not (is_pinged(record, True) or is_pinged(record, False))
        or not answered_at < get_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET) <= last_due_at <= now
        or get_u32(p, TIMEOUT_AT_S_OFFSET) < last_due_at + interval_s
    ):
        return -1
    for name in _UNUSUAL_FIELDS:
        if read_optional_field_value(record, name):
            return -1
    found = -1
    for index in range(p[LEG_COUNT_OFFSET]):
        leg = RECORD_HEADER_BYTES + index * LEG_HEADER_BYTES
        if p[leg + LEG_STATE_OFFSET] == _CONFIRMED and found < 0:
            found = leg
        elif p[leg + LEG_STATE_OFFSET] in (_AWAITING_ACK, _CONFIRMED):
            return -1
    return found


def _last_round_at(record: bytes, now: int, interval_s: int) -> int:
    answered_at = get_u64(record, ANSWERED_MS_OFFSET) // 1_000
    return now - (now - answered_at) % interval_s


def is_pinged(record: bytes, is_caller: bool) -> bool:
    """Return True if the policy has asked for OPTIONS pings to a party."""
    return get_u32(record, FLAGS_OFFSET) & (FLAG_OPTIONS_PING_CALLER if is_caller else FLAG_OPTIONS_PING_CALLEE) != 0


def copy_with_next_round(record: bytes, now: int, interval_s: int) -> bytearray:
    """Return a copy of the record in which the next pings are scheduled."""
    draft = bytearray(record)
    put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, _last_round_at(record, now, interval_s) + interval_s)
    return draft


def allocate_ping_cseq(draft: bytearray, leg: int, to_caller: bool) -> int:
    """Allocate and return the CSeq of a ping; 0 if the numbers are running out."""
    received_at = leg + (LEG_CALLEE_CSEQ_OFFSET if to_caller else LEG_CALLER_CSEQ_OFFSET)
    own_at = leg + (LEG_OWN_CSEQ_TO_CALLER_OFFSET if to_caller else LEG_OWN_CSEQ_TO_CALLEE_OFFSET)
    base_at = leg + (LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET if to_caller else LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET)
    shift_at = leg + (LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET if to_caller else LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET)
    cseq, base, shift = next_cseq_shift_state(
        get_u32(draft, received_at), get_u32(draft, own_at), get_u32(draft, base_at), get_u32(draft, shift_at)
    )
    if cseq >= MAX_CSEQ:
        return 0
    put_u32(draft, own_at, cseq)
    put_u32(draft, base_at, base)
    put_u32(draft, shift_at, shift)
    return cseq


def read_party_contact(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return a party's remote target."""
    if is_caller:
        return read_dialog_string(record, CALLER_CONTACT_INDEX)
    return read_leg_field(record, leg, LEG_CONTACT_INDEX)


def read_party_nat_address(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return a party's real address; empty if its Contact is reachable."""
    if is_caller:
        return read_dialog_string(record, CALLER_NAT_ADDRESS_INDEX)
    return read_leg_field(record, leg, LEG_NAT_ADDRESS_INDEX)


def build_ping(key: bytes, record: bytes, leg: int, to_caller: bool, cseq: int, via: bytes) -> bytes:
    """Build an OPTIONS for a party that has no strict router. `via` is the Via line without its line end."""
    key_parts, routes = key.split(b"\0"), read_party_routes(record, leg, to_caller)
    caller_tag, callee_tag = key_parts[1], read_leg_field(record, leg, LEG_TAG_INDEX)
    from_uri, to_uri = read_dialog_string(record, FROM_URI_INDEX), read_dialog_string(record, TO_URI_INDEX)
    _builder.reset()
    _add(b"OPTIONS ", read_party_contact(record, leg, to_caller))
    _add(b" SIP/2.0\r\n", via)
    _builder.add(b"\r\nMax-Forwards: 70")
    if routes:
        _add(b"\r\nRoute: ", b", ".join(split_commas(routes)))
    if to_caller:
        _add_name_addr(b"\r\nFrom: <", to_uri, callee_tag)
        _add_name_addr(b"\r\nTo: <", from_uri, caller_tag)
    else:
        _add_name_addr(b"\r\nFrom: <", read_dialog_string(record, REWRITTEN_FROM_URI_INDEX) or from_uri, caller_tag)
        _add_name_addr(b"\r\nTo: <", read_dialog_string(record, REWRITTEN_TO_URI_INDEX) or to_uri, callee_tag)
    _add(b"\r\nCall-ID: ", key_parts[0])
    _builder.add(b"\r\nCSeq: ")
    _builder.add_number(cseq)
    _builder.add(b" OPTIONS")
    if contact := read_party_contact(record, leg, not to_caller):
        _add_name_addr(b"\r\nContact: <", contact, b"")
    _builder.add(b"\r\nContent-Length: 0\r\n\r\n")
    return _builder.to_bytes()


def _add(prefix: bytes, value: bytes) -> None:
    _builder.add(prefix)
    _builder.add(value)


def _add_name_addr(prefix: bytes, uri: bytes, tag: bytes) -> None:
    _add(prefix, uri)
    _add(b">;tag=" if tag else b">", tag)
