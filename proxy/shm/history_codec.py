"""Encoded history events (history.py): building, indexing and comparing them without decoding.

    0   u8  kind            1   u8  length of the account           2   u16 status code
    4   u16 node            6   u8  length of the transferor        7   u8  length of the details
    8   u64 time in ms      16  u32 duration in ms      20  u32 times       24  u32 until, in s
    28  u8  lengths of: who, other, source, Call-ID, refuser, phrase, gateways, number
    36  those eight texts, and then account, transferor and details, which 0.1.0 does not know

Some events are also linked into a list per category. The second u32 of the ring's event header is
the distance to the previous event of the category, in units of 8 bytes (0: none). The file header
points to the newest event of each category.
"""

from __future__ import annotations

import cython

from proxy.shm.event_ring import EVENT_HEADER_BYTES, EventRing, bucket_for_name_slice
from proxy.shm.layout import KIND_WORDS_AT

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
    from proxy.sip.grammar import find_byte, ranges_equal

MAX_TEXT_BYTES = 120  # maximum size of each text field
MAX_DETAILS_BYTES = 200
CATEGORY_LINK_AT = 4
HEADS_AT = KIND_WORDS_AT + 24  # after the ring's own header words
CARRIED_CATEGORY = 3
CALL_KIND = 1
AT_NODE = 4

# Cython compiles these to C constants.
_MAX_TEXT_BYTES = MAX_TEXT_BYTES
_MAX_DETAILS_BYTES = MAX_DETAILS_BYTES
_AT_CODE = 2
_AT_NODE = AT_NODE
_AT_TIME = 8
_TEXTS_AT = 36
_LENGTH_OFFSETS = bytes((*range(28, 36), 1, 6, 7))  # in the order of the texts
_WHO, _OTHER, _SOURCE, _CALL_ID, _GATEWAYS, _TRANSFEROR, _DETAILS, _TEXTS = 0, 1, 2, 3, 6, 9, 10, 11
_MAX_U32 = 0xFFFFFFFF
_SUCCESS = 200
_SAME_CALL_ID_DEPTH = 4  # events of a Call-ID's bucket that are checked for a duplicate
_COLON, _BRACKET, _CLOSING_BRACKET, _PLUS, _AT_SIGN = list(b":[]+@")


def encode_event(
    kind: int,
    at_ms: int,
    texts: tuple[bytes, ...],
    code: int,
    duration_ms: int,
    times: int,
    until_s: int,
    node: int,
) -> bytes:
    """Return an encoded event. The eleven `texts` are in layout order, and are cut to size."""
    offsets = _LENGTH_OFFSETS
    size = _TEXTS_AT
    for field in range(_TEXTS):
        size += _stored_length(texts[field], field)
    body = zeroed_buffer(size)
    p = body
    p[0] = kind
    put_u16(p, _AT_CODE, code)
    put_u16(p, _AT_NODE, node)
    put_u64(p, _AT_TIME, at_ms)
    put_u32(p, 16, min(duration_ms, _MAX_U32))
    put_u32(p, 20, times)
    put_u32(p, 24, until_s)
    at = _TEXTS_AT
    for field in range(_TEXTS):
        text = texts[field]
        size = _stored_length(text, field)
        p[offsets[field]] = size
        put_bytes(p, at, text, 0, size)
        at += size
    return frozen_copy(body)


def join_events(bodies: list[bytes]) -> bytes:
    """Return encoded events as one message, each after its u16 length."""
    size = 0
    for body in bodies:
        size += 2 + len(body)
    batch = zeroed_buffer(size)
    at = 0
    for body in bodies:
        put_u16(batch, at, len(body))
        put_bytes(batch, at + 2, body, 0, len(body))
        at += 2 + len(body)
    return frozen_copy(batch)


def split_events(batch: bytes) -> list[bytes]:
    """Return the complete events in a message from `join_events`."""
    p = batch
    bodies = []
    at = 2
    while at <= len(batch) and at + get_u16(p, at - 2) <= len(batch):
        bodies.append(p[at : at + get_u16(p, at - 2)])
        at += get_u16(p, at - 2) + 2
    return bodies


def _stored_length(text: bytes, field: int) -> int:
    return min(len(text), _MAX_DETAILS_BYTES if field == _DETAILS else _MAX_TEXT_BYTES)


def _text_offset(p: bytes, field: int) -> int:
    """Return the offset of a text, or for `_TEXTS` the size of the event."""
    offsets = _LENGTH_OFFSETS
    at = _TEXTS_AT
    for before in range(field):
        at += p[offsets[before]]
    return at


def is_answered_call(body: bytes) -> bool:
    """Return True if `body` is the complete event of an answered call."""
    p = body
    if len(body) < _TEXTS_AT or len(body) < _text_offset(p, _TEXTS):
        return False
    return p[0] == CALL_KIND and get_u16(p, _AT_CODE) == _SUCCESS


def add_answered_call(ring: EventRing, body: bytes) -> bool:
    """Append the event of an answered call; return False if it is already stored."""
    p = body
    bucket = _bucket_of_name(p, _CALL_ID)
    position = ring.newest_in_bucket(bucket)
    for _ in range(_SAME_CALL_ID_DEPTH):
        if not ring.has_event(position):
            break
        if ring.arena.u64(ring.file_offset(position) + EVENT_HEADER_BYTES + _AT_TIME) == get_u64(
            p, _AT_TIME
        ):
            before = ring.read_body(position)
            if _have_same_parties(body, before) and _have_same_text(body, before, _CALL_ID):
                return False
        position = ring.previous_in_bucket(position, bucket)
    has_gateways = _text_offset(p, _GATEWAYS + 1) > _text_offset(p, _GATEWAYS)
    append_event(ring, body, CARRIED_CATEGORY if has_gateways else 0)
    return True


def list_similar_events(ring: EventRing, body: bytes, depth: int) -> list[tuple[int, bytes]]:
    """Return the position and body of each recent event that `body` may duplicate or repeat.

    The newest `depth` events of the user's index bucket are searched.
    """
    p = body
    bucket = _bucket_of_name(p, _WHO)
    position = ring.newest_in_bucket(bucket)
    found = []
    for _ in range(depth):
        if not ring.has_event(position):
            break
        before = ring.read_body(position)
        if _have_same_parties(body, before):
            is_repeat = get_u16(before, _AT_CODE) == get_u16(p, _AT_CODE) != _SUCCESS
            if is_repeat or get_u64(before, _AT_TIME) == get_u64(p, _AT_TIME):
                found.append((position, before))
        position = ring.previous_in_bucket(position, bucket)
    return found


def _have_same_parties(body: bytes, other: bytes) -> bool:
    """Return True if two events have the same kind, user and other party."""
    if len(other) < _TEXTS_AT or body[0] != other[0]:
        return False
    return _have_same_text(body, other, _WHO) and _have_same_text(body, other, _OTHER)


def _have_same_text(body: bytes, other: bytes, field: int) -> bool:
    p, q, offsets = body, other, _LENGTH_OFFSETS
    size, at = p[offsets[field]], _text_offset(q, field)
    if size != q[offsets[field]] or at + size > len(other):
        return False
    return ranges_equal(p, _text_offset(p, field), q, at, size)


def append_event(ring: EventRing, body: bytes, category: int) -> None:
    """Append a complete event, and link it into its indexes and its category, unless that is 0.

    It is indexed by user, other party, source host and Call-ID. If a user's transfer created the
    call, the transferor takes the place of the source host. After a crash, a stored event may be
    missing from its category's list.
    """
    p = body
    by_user = find_byte(p, _text_offset(p, _TRANSFEROR), _text_offset(p, _DETAILS), _AT_SIGN) >= 0
    source = _bucket_of_name(p, _TRANSFEROR) if by_user else _bucket_of_source(p)
    who = _bucket_of_name(p, _WHO)
    ring.append(body, who, _bucket_of_name(p, _OTHER), source, _bucket_of_name(p, _CALL_ID))
    if category:
        position, head = ring.newest_in_bucket(who), HEADS_AT + 8 * category
        before = ring.arena.u64(head)
        if ring.has_event(before):
            link_at = ring.file_offset(position) + CATEGORY_LINK_AT
            ring.arena.put_u32(link_at, (position - before) // 8)
        ring.arena.put_u64(head, position)


def _bucket_of_name(p: bytes, field: int) -> int:
    """Return the index bucket of a text in its normalized form (`normalize_search_name`)."""
    at, end = _text_offset(p, field), _text_offset(p, field + 1)
    return bucket_for_name_slice(p, at + 1 if at < end and p[at] == _PLUS else at, end)


def _bucket_of_source(p: bytes) -> int:
    """Return the index bucket of the source address without its port (`strip_port`)."""
    at, end = _text_offset(p, _SOURCE), _text_offset(p, _SOURCE + 1)
    colon = end - 1
    while colon > at and p[colon] != _COLON:
        colon -= 1
    end = colon if colon > at else end
    if at < end and p[at] == _BRACKET:
        at += 1
    return bucket_for_name_slice(
        p, at, end - 1 if at < end and p[end - 1] == _CLOSING_BRACKET else end
    )
