"""Conversion of an ended call into an event for the call history."""

from __future__ import annotations

import cython

from proxy.dialog.decoded import DialogRecord
from proxy.dialog.layout import (
    ANONYMOUS_FROM,
    AT_ANSWERED,
    AT_CREATED,
    AT_ENDED,
    AT_LENGTHS,
    AUTHENTICATED_FROM,
    EXTENSIONS,
    FROM_URI,
    SOURCE,
    TO_URI,
)
from proxy.dialog.record import read_dialog_string
from proxy.shm.event_ring import EventRing, bucket_for_name_slice
from proxy.shm.history import MAX_TEXT_BYTES, EventKind, HistoryEvent

if not cython.compiled:
    from proxy.shm.words import (
        frozen_copy,
        get_u16,
        get_u64,
        put_u16,
        put_u32,
        put_u64,
        zeroed_buffer,
    )
    from proxy.sip.draft import put_bytes

CALL = int(EventKind.CALL)
MAX_EVENT_TEXT_BYTES = MAX_TEXT_BYTES
SUCCESS = 200
# extension field of a failed call: the Reason and Warning headers of the response
FAILURE_DETAILS = b"details"
NOTHING = b""
COLON = ord(":")
SEMICOLON = ord(";")
QUESTION_MARK = ord("?")
BRACKET = ord("[")
MAX_DURATION_MS = 0xFFFFFFFF
EVENT_HEADER_BYTES = 36  # size of the fixed header, as in `HistoryEvent.encode`
AT_SIZES = 28


def add_answered_call_to_history(ring: EventRing, key: bytes, payload: bytes, node: int) -> bytes:
    """Append an ordinary answered call to the history ring and return the encoded event.

    This is the fast path for calls answered by a registered phone: it does the work of
    `call_history_event` and `History.add` without creating an object. It returns empty bytes for
    any other call.
    """
    p = payload
    answered = get_u64(p, AT_ANSWERED)
    if (
        answered == 0
        or get_u16(p, AT_LENGTHS + 2 * EXTENSIONS)
        or not get_u16(p, AT_LENGTHS + 2 * SOURCE)
    ):
        return NOTHING
    caller, callee = read_dialog_string(payload, FROM_URI), read_dialog_string(payload, TO_URI)
    source = read_dialog_string(payload, SOURCE)
    who, other = _address_at(caller, len(caller)), _address_at(callee, len(callee))
    who_size = _clamp_text_length(_end_of_address(caller, who, len(caller)) - who)
    other_size = _clamp_text_length(_end_of_address(callee, other, len(callee)) - other)
    source_size, call_size = (
        _clamp_text_length(len(source)),
        _clamp_text_length(_index_of(key, 0, len(key), 0)),
    )
    made = zeroed_buffer(EVENT_HEADER_BYTES + who_size + other_size + source_size + call_size)
    q = made
    q[0] = CALL
    put_u16(q, 2, SUCCESS)
    put_u16(q, 4, node)
    put_u64(q, 8, get_u64(p, AT_CREATED))
    talked = max(get_u64(p, AT_ENDED), answered) - answered  # node clocks can differ or be set back
    put_u32(q, 16, talked if talked < MAX_DURATION_MS else MAX_DURATION_MS)
    put_u32(q, 20, 1)
    q[AT_SIZES] = who_size
    q[AT_SIZES + 1] = other_size
    q[AT_SIZES + 2] = source_size
    q[AT_SIZES + 3] = call_size
    put_bytes(q, EVENT_HEADER_BYTES, caller, who, who_size)
    put_bytes(q, EVENT_HEADER_BYTES + who_size, callee, other, other_size)
    put_bytes(q, EVENT_HEADER_BYTES + who_size + other_size, source, 0, source_size)
    put_bytes(q, len(made) - call_size, key, 0, call_size)
    body = frozen_copy(made)
    call = bucket_for_name_slice(key, 0, call_size)
    newest = ring.newest_in_bucket(call)
    if ring.has_event(newest) and ring.read_body(newest).startswith(body):
        return body  # already added by a process that died before removing the call
    callers = bucket_for_name_slice(caller, who, who + who_size)
    callees = bucket_for_name_slice(callee, other, other + other_size)
    ring.append(body, callers, callees, _bucket_of_host(source, source_size), call)
    return body


def _bucket_of_host(p: bytes, end: int) -> int:
    """Return the history index bucket for a source address, ignoring its port."""
    while end > 0 and p[end - 1] != COLON:
        end -= 1
    if p[0] == BRACKET:
        return bucket_for_name_slice(p, 1, end - 2)
    return bucket_for_name_slice(p, 0, end - 1)


def _index_of(p: bytes, at: int, end: int, byte: int) -> int:
    """Return the index of `byte` in `p[at:end]`, or `end` if it is absent."""
    while at < end and p[at] != byte:
        at += 1
    return at


def _address_at(p: bytes, end: int) -> int:
    """Return the offset at which user@host starts in a URI."""
    at = _index_of(p, 0, end, COLON)
    return at + 1 if at < end else 0


def _end_of_address(p: bytes, at: int, end: int) -> int:
    """Return the offset at which user@host ends, before any port, parameters or headers."""
    stop = at
    while stop < end and p[stop] != SEMICOLON and p[stop] != QUESTION_MARK:
        stop += 1
    port = stop
    while port > at and 48 <= p[port - 1] <= 57:
        port -= 1
    return port - 1 if port > at and p[port - 1] == COLON else stop


def _clamp_text_length(size: int) -> int:
    """Clamp a string length to the maximum that a history event can hold."""
    return size if 0 <= size <= MAX_EVENT_TEXT_BYTES else MAX_EVENT_TEXT_BYTES if size > 0 else 0


def caller_account(record: DialogRecord) -> bytes:
    """Return the caller's user@domain as verified by `authorize()`, or empty bytes."""
    if record.caller_account or not record.flags & AUTHENTICATED_FROM:
        return record.caller_account
    return user_at_host(record.from_uri)


def call_history_event(record: DialogRecord) -> HistoryEvent:
    """Return the history event for an ended call. An anonymous caller is listed by account."""
    answered_ms = record.answered_ms
    is_hidden = record.flags & ANONYMOUS_FROM
    return HistoryEvent(
        CALL,
        record.created_ms,
        record.caller_account if is_hidden else user_at_host(record.from_uri),
        user_at_host(record.to_uri),
        record.source,
        record.call_id,
        b"" if answered_ms else record.rejected_by,
        b"" if answered_ms else record.rejection_phrase,
        record.gateways_tried,
        record.sent_number,
        SUCCESS if answered_ms else record.end_code,
        max(0, record.ended_ms - answered_ms) if answered_ms else 0,
        account=b"" if is_hidden else record.caller_account,
        transferred_by=record.transferred_by,
        details=b"" if answered_ms else dict(record.unknown).get(FAILURE_DETAILS, b""),
    )


def user_at_host(uri: bytes) -> bytes:
    """Return the user@host part of a URI."""
    at = _address_at(uri, len(uri))
    return uri[at : _end_of_address(uri, at, len(uri))][:MAX_EVENT_TEXT_BYTES]
