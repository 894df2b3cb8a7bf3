"""Conversion of an ended call into an event for the call history."""

from __future__ import annotations

import cython

from proxy.dialog.decoded import DialogRecord
from proxy.dialog.layout import (
    AT_ANSWERED,
    AT_CREATED,
    AT_ENDED,
    AT_LENGTHS,
    FROM_URI,
    LATER,
    SIGNED_FROM,
    SOURCE,
    TO_URI,
    WITHHELD_FROM,
)
from proxy.dialog.record import string
from proxy.shm.event_ring import EventRing, bucket_in
from proxy.shm.history import LONGEST, Event, EventKind

if not cython.compiled:
    from proxy.shm.words import blank, fixed, get_u16, get_u64, put_u16, put_u32, put_u64
    from proxy.sip.draft import put_bytes

CALL = int(EventKind.CALL)
LONGEST_TEXT = LONGEST
SUCCESS = 200
NOTHING = b""
COLON = ord(":")
SEMICOLON = ord(";")
QUESTION = ord("?")
BRACKET = ord("[")
LONGEST_MS = 0xFFFFFFFF
FIXED = 36  # size of the fixed header, as in `Event.encode`
AT_SIZES = 28


def keep_answered(ring: EventRing, key: bytes, payload: bytes, node: int) -> bytes:
    """Append an ordinary answered call to the history ring and return the encoded event.

    This is the fast path for calls answered by a registered phone: it does the work of `event_of`
    and `History.add` without creating an object. It returns empty bytes for any other call.
    """
    p = payload
    answered = get_u64(p, AT_ANSWERED)
    if (
        answered == 0
        or get_u16(p, AT_LENGTHS + 2 * LATER)
        or not get_u16(p, AT_LENGTHS + 2 * SOURCE)
    ):
        return NOTHING
    caller, callee = string(payload, FROM_URI), string(payload, TO_URI)
    source = string(payload, SOURCE)
    who, other = address_at(caller, len(caller)), address_at(callee, len(callee))
    who_size = at_most(end_of_address(caller, who, len(caller)) - who)
    other_size = at_most(end_of_address(callee, other, len(callee)) - other)
    source_size, call_size = at_most(len(source)), at_most(index_of(key, 0, len(key), 0))
    made = blank(FIXED + who_size + other_size + source_size + call_size)
    q = made
    q[0] = CALL
    put_u16(q, 2, SUCCESS)
    put_u16(q, 4, node)
    put_u64(q, 8, get_u64(p, AT_CREATED))
    talked = max(get_u64(p, AT_ENDED), answered) - answered  # node clocks can differ or be set back
    put_u32(q, 16, talked if talked < LONGEST_MS else LONGEST_MS)
    put_u32(q, 20, 1)
    q[AT_SIZES] = who_size
    q[AT_SIZES + 1] = other_size
    q[AT_SIZES + 2] = source_size
    q[AT_SIZES + 3] = call_size
    put_bytes(q, FIXED, caller, who, who_size)
    put_bytes(q, FIXED + who_size, callee, other, other_size)
    put_bytes(q, FIXED + who_size + other_size, source, 0, source_size)
    put_bytes(q, len(made) - call_size, key, 0, call_size)
    body = fixed(made)
    call = bucket_in(key, 0, call_size)
    newest = ring.newest(call)
    if ring.has(newest) and ring.body(newest).startswith(body):
        return body  # already added by a process that died before removing the call
    callers = bucket_in(caller, who, who + who_size)
    callees = bucket_in(callee, other, other + other_size)
    ring.append(body, callers, callees, bucket_of_host(source, source_size), call)
    return body


def bucket_of_host(p: bytes, end: int) -> int:
    """Return the history index bucket for a source address, ignoring its port."""
    while end > 0 and p[end - 1] != COLON:
        end -= 1
    if p[0] == BRACKET:
        return bucket_in(p, 1, end - 2)
    return bucket_in(p, 0, end - 1)


def index_of(p: bytes, at: int, end: int, byte: int) -> int:
    """Return the index of `byte` in `p[at:end]`, or `end` if it is absent."""
    while at < end and p[at] != byte:
        at += 1
    return at


def address_at(p: bytes, end: int) -> int:
    """Return the offset at which user@host starts in a URI."""
    at = index_of(p, 0, end, COLON)
    return at + 1 if at < end else 0


def end_of_address(p: bytes, at: int, end: int) -> int:
    """Return the offset at which user@host ends, before any port, parameters or headers."""
    stop = at
    while stop < end and p[stop] != SEMICOLON and p[stop] != QUESTION:
        stop += 1
    port = stop
    while port > at and 48 <= p[port - 1] <= 57:
        port -= 1
    return port - 1 if port > at and p[port - 1] == COLON else stop


def at_most(size: int) -> int:
    """Clamp a string length to the maximum that a history event can hold."""
    return size if 0 <= size <= LONGEST_TEXT else LONGEST_TEXT if size > 0 else 0


def account_of(record: DialogRecord) -> bytes:
    """Return the caller's user@domain as verified by `authorize()`, or empty bytes."""
    if record.hidden_account or not record.flags & SIGNED_FROM:
        return record.hidden_account
    return address_in(record.from_uri)


def event_of(record: DialogRecord) -> Event:
    """Return the history event for an ended call. An anonymous caller is listed by account."""
    answered_ms = record.answered_ms
    is_hidden = record.flags & WITHHELD_FROM
    return Event(
        CALL,
        record.created_ms,
        record.hidden_account if is_hidden else address_in(record.from_uri),
        address_in(record.to_uri),
        record.source,
        record.call_id,
        b"" if answered_ms else record.refuser,
        b"" if answered_ms else record.phrase,
        record.gateways,
        record.sent_number,
        SUCCESS if answered_ms else record.end_code,
        max(0, record.ended_ms - answered_ms) if answered_ms else 0,
        account=b"" if is_hidden else record.hidden_account,
        transferred_by=record.transferred_by,
    )


def address_in(uri: bytes) -> bytes:
    """Return the user@host part of a URI."""
    at = address_at(uri, len(uri))
    return uri[at : end_of_address(uri, at, len(uri))][:LONGEST_TEXT]
