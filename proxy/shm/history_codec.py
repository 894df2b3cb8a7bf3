"""The binary format of call and registration history events (history.py). The functions here build,
index and compare events without decoding them. An event is a 36-byte header followed by eleven text
fields. The table gives each field's byte offset, type and meaning.

    0   u8  kind            1   u8  length of the account           2   u16 status code
    4   u16 node            6   u8  length of the transferor        7   u8  length of the details
    8   u64 time in ms      16  u32 duration in ms      20  u32 occurrences 24  u32 repeat span in s
    28  u8  lengths of: user, callee, source, Call-ID, rejecter, phrase, gateways, number
    36  those eight texts, and then account, transferor and details (added after sipherd 0.1.0)
        optionally `CAUSE_MARKER`, a cause and a NUL; the marker is longer than the ring's padding
        optionally `SUMMARY_MARKER`, the four lines of a call's summary (see `HistoryEvent`) and a NUL

Some events are also linked into a list per category. The second u32 of the ring's event header is
the distance to the previous event of the category, in units of 8 bytes (0: none). The file header
points to the newest event of each category.
"""

from __future__ import annotations

import cython

from proxy.shm.event_ring import EVENT_HEADER_BYTES, EventRing, hash_byte_range_to_bucket
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u64, immutable_copy, put_u16, put_u32, put_u64, zeroed_buffer
    from proxy.sip.bytes_builder import put_bytes
    from proxy.sip.grammar import find_byte, ranges_equal

MAX_TEXT_BYTES = 120  # maximum size of each text field
MAX_DETAILS_BYTES = 200
PREVIOUS_EVENT_IN_CATEGORY_OFFSET = 4
CATEGORY_LIST_HEADS_OFFSET = FILE_SPECIFIC_HEADER_OFFSET + 24  # after the ring's own header words
GATEWAY_CALLS_CATEGORY = 3
EVENT_KIND_CALL = 1
EVENT_KIND_REGISTERED = 2
NODE_ID_OFFSET = 4
CAUSE_MARKER = b"\0\0cause="
SUMMARY_MARKER = b"\0\0summary="
MAX_SUMMARY_JSON_BYTES = 1_200  # of the failed attempts, and of the media statistics

# Cython compiles these to C constants.
_MAX_TEXT_BYTES = MAX_TEXT_BYTES
_MAX_DETAILS_BYTES = MAX_DETAILS_BYTES
_STATUS_CODE_OFFSET = 2
_NODE_ID_OFFSET = NODE_ID_OFFSET
_TIMESTAMP_OFFSET = 8
_TEXT_FIELDS_OFFSET = 36
_TEXT_LENGTH_OFFSETS = bytes((*range(28, 36), 1, 6, 7))  # in the order of the texts
(
    _USER_TEXT_INDEX,
    _CALLEE_TEXT_INDEX,
    _SOURCE_ADDRESS_TEXT_INDEX,
    _CALL_ID_TEXT_INDEX,
    _GATEWAYS_TEXT_INDEX,
    _TRANSFEROR_TEXT_INDEX,
    _DETAILS_TEXT_INDEX,
    _TEXT_FIELD_COUNT,
) = 0, 1, 2, 3, 6, 9, 10, 11
_MAX_U32 = 0xFFFFFFFF
_STATUS_OK = 200
_MAX_PADDING_BYTES = 7
# how many events of a Call-ID's bucket are checked for a duplicate
_MAX_EVENTS_CHECKED_FOR_DUPLICATE = 4
_COLON, _LEFT_SQUARE_BRACKET, _RIGHT_SQUARE_BRACKET, _PLUS_SIGN, _AT_SIGN = list(b":[]+@")


def encode_event(
    kind: int,
    at_ms: int,
    texts: tuple[bytes, ...],
    code: int,
    duration_ms: int,
    occurrences: int,
    repeat_span_s: int,
    node: int,
) -> bytes:
    """Serialize a call or registration event for the history.

    `texts` holds the event's eleven text fields, such as the user and the Call-ID, in the order
    given in the module docstring. A text that is too long is truncated.
    """
    offsets = _TEXT_LENGTH_OFFSETS
    size = _TEXT_FIELDS_OFFSET
    for field in range(_TEXT_FIELD_COUNT):
        size += _truncated_text_length(texts[field], field)
    body = zeroed_buffer(size)
    p = body
    p[0] = kind
    put_u16(p, _STATUS_CODE_OFFSET, code)
    put_u16(p, _NODE_ID_OFFSET, node)
    put_u64(p, _TIMESTAMP_OFFSET, at_ms)
    put_u32(p, 16, min(duration_ms, _MAX_U32))
    put_u32(p, 20, occurrences)
    put_u32(p, 24, repeat_span_s)
    offset = _TEXT_FIELDS_OFFSET
    for field in range(_TEXT_FIELD_COUNT):
        text = texts[field]
        size = _truncated_text_length(text, field)
        p[offsets[field]] = size
        put_bytes(p, offset, text, 0, size)
        offset += size
    return immutable_copy(body)


def append_cause(encoded_event: bytes, cause: bytes) -> bytes:
    """Return the encoded event with its cause, if `cause` is not empty."""
    return encoded_event + CAUSE_MARKER + cause + b"\0" if cause else encoded_event


def encode_summary(lines: tuple[bytes, ...]) -> bytes:
    """Return the summary of a call as it follows an event and its cause; empty if all lines are."""
    summary = b"\n".join(lines)
    return b"" if len(summary) < len(lines) else SUMMARY_MARKER + summary + b"\0"


def concatenate_events(encoded_events: list[bytes]) -> bytes:
    """Concatenate encoded history events into one message, each preceded by its u16 length."""
    size = 0
    for body in encoded_events:
        size += 2 + len(body)
    batch = zeroed_buffer(size)
    offset = 0
    for body in encoded_events:
        put_u16(batch, offset, len(body))
        put_bytes(batch, offset + 2, body, 0, len(body))
        offset += 2 + len(body)
    return immutable_copy(batch)


def split_events(batch: bytes) -> list[bytes]:
    """Split a batch of length-prefixed history events into single encoded events, ignoring a truncated last one."""
    p = batch
    bodies = []
    offset = 2
    while offset <= len(batch) and offset + get_u16(p, offset - 2) <= len(batch):
        bodies.append(p[offset : offset + get_u16(p, offset - 2)])
        offset += get_u16(p, offset - 2) + 2
    return bodies


def _truncated_text_length(text: bytes, field_index: int) -> int:
    return min(len(text), _MAX_DETAILS_BYTES if field_index == _DETAILS_TEXT_INDEX else _MAX_TEXT_BYTES)


def _text_offset(event: bytes, field_index: int) -> int:
    """Return the offset of the text field with the index `field_index` in the encoded event `event`.

    For `_TEXT_FIELD_COUNT`, the index after the last field, the result is the event's size.
    """
    offsets = _TEXT_LENGTH_OFFSETS
    offset = _TEXT_FIELDS_OFFSET
    for i in range(field_index):
        offset += event[offsets[i]]
    return offset


def is_answered_call(encoded_event: bytes) -> bool:
    """Return True if the encoded history event is not truncated and describes an answered call without a cause."""
    p = encoded_event
    if len(encoded_event) < _TEXT_FIELDS_OFFSET:
        return False
    end = _text_offset(p, _TEXT_FIELD_COUNT)
    if not (0 <= len(encoded_event) - end <= _MAX_PADDING_BYTES or encoded_event.startswith(SUMMARY_MARKER, end)):
        return False
    return p[0] == EVENT_KIND_CALL and get_u16(p, _STATUS_CODE_OFFSET) == _STATUS_OK


def add_answered_call_to_history(ring: EventRing, body: bytes) -> bool:
    """Append the event of an answered call; return False if it is already stored."""
    p = body
    bucket = _search_bucket_for_text_field(p, _CALL_ID_TEXT_INDEX)
    position = ring.newest_position_in_bucket(bucket)
    for _ in range(_MAX_EVENTS_CHECKED_FOR_DUPLICATE):
        if not ring.has_event(position):
            break
        if ring.arena.u64(ring.file_offset(position) + EVENT_HEADER_BYTES + _TIMESTAMP_OFFSET) == get_u64(
            p, _TIMESTAMP_OFFSET
        ):
            earlier = ring.read_event_body(position)
            if _have_same_parties(body, earlier) and _have_same_text(body, earlier, _CALL_ID_TEXT_INDEX):
                return False
        position = ring.previous_event_in_hash_chain(position, bucket)
    has_gateways = _text_offset(p, _GATEWAYS_TEXT_INDEX + 1) > _text_offset(p, _GATEWAYS_TEXT_INDEX)
    append_and_index_history_event(ring, body, GATEWAY_CALLS_CATEGORY if has_gateways else 0)
    return True


def add_first_registration_to_history(ring: EventRing, body: bytes, node: int, search_depth: int) -> bytes:
    """Append the event of a new binding, with `node` unless it has one, and return it as it was stored.

    Return b"" and store nothing if it is another kind of event, or may have to be merged with an earlier one.
    """
    if len(body) < _TEXT_FIELDS_OFFSET or body[0] != EVENT_KIND_REGISTERED:
        return b""
    if len(body) != _text_offset(body, _TEXT_FIELD_COUNT) or find_similar_recent_events(ring, body, search_depth):
        return b""
    if not get_u16(body, _NODE_ID_OFFSET):
        body = body[:_NODE_ID_OFFSET] + node.to_bytes(2, "little") + body[_NODE_ID_OFFSET + 2 :]
    append_and_index_history_event(ring, body, 0)
    return body


def find_similar_recent_events(ring: EventRing, encoded_event: bytes, search_depth: int) -> list[tuple[int, bytes]]:
    """Find recent history events that `encoded_event` repeats or duplicates.

    Return a list of (position, encoded event). A match has the same kind and parties as
    `encoded_event`. A duplicate also has the same timestamp, and a repeat has the same status code,
    which must not be 200.

    Only the newest `search_depth` events in the user's bucket of the search index are examined.
    """
    p = encoded_event
    bucket = _search_bucket_for_text_field(p, _USER_TEXT_INDEX)
    position = ring.newest_position_in_bucket(bucket)
    events = []
    for _ in range(search_depth):
        if not ring.has_event(position):
            break
        earlier = ring.read_event_body(position)
        if _have_same_parties(encoded_event, earlier):
            is_repeat = get_u16(earlier, _STATUS_CODE_OFFSET) == get_u16(p, _STATUS_CODE_OFFSET) != _STATUS_OK
            if is_repeat or get_u64(earlier, _TIMESTAMP_OFFSET) == get_u64(p, _TIMESTAMP_OFFSET):
                events.append((position, earlier))
        position = ring.previous_event_in_hash_chain(position, bucket)
    return events


def _have_same_parties(body: bytes, other_body: bytes) -> bool:
    """Return True if two encoded history events are of the same kind and involve the same two parties."""
    if len(other_body) < _TEXT_FIELDS_OFFSET or body[0] != other_body[0]:
        return False
    return _have_same_text(body, other_body, _USER_TEXT_INDEX) and _have_same_text(body, other_body, _CALLEE_TEXT_INDEX)


def _have_same_text(body: bytes, other_body: bytes, field_index: int) -> bool:
    p, q, offsets = body, other_body, _TEXT_LENGTH_OFFSETS
    size, offset = p[offsets[field_index]], _text_offset(q, field_index)
    if size != q[offsets[field_index]] or offset + size > len(other_body):
        return False
    return ranges_equal(p, _text_offset(p, field_index), q, offset, size)


def append_and_index_history_event(ring: EventRing, encoded_event: bytes, category: int) -> None:
    """Append an encoded event to the history and add it to the search indexes.

    The event is indexed by user, other party, source host and Call-ID. If a user's transfer created
    the call, the transferor is indexed instead of the source host.

    Unless `category` is 0, the event is then linked into the list of events of that category. After
    a crash between the two steps, the event is stored but missing from that list.
    """
    p = encoded_event
    has_transferor_aor = (
        find_byte(p, _text_offset(p, _TRANSFEROR_TEXT_INDEX), _text_offset(p, _DETAILS_TEXT_INDEX), _AT_SIGN) >= 0
    )
    source = (
        _search_bucket_for_text_field(p, _TRANSFEROR_TEXT_INDEX)
        if has_transferor_aor
        else _search_bucket_for_source_host(p)
    )
    user_bucket = _search_bucket_for_text_field(p, _USER_TEXT_INDEX)
    ring.append(
        encoded_event,
        user_bucket,
        _search_bucket_for_text_field(p, _CALLEE_TEXT_INDEX),
        source,
        _search_bucket_for_text_field(p, _CALL_ID_TEXT_INDEX),
    )
    if category:
        position = ring.newest_position_in_bucket(user_bucket)
        head = CATEGORY_LIST_HEADS_OFFSET + 8 * category
        previous = ring.arena.u64(head)
        if ring.has_event(previous):
            link_offset = ring.file_offset(position) + PREVIOUS_EVENT_IN_CATEGORY_OFFSET
            ring.arena.put_u32(link_offset, (position - previous) // 8)
        ring.arena.put_u64(head, position)


def _search_bucket_for_text_field(event: bytes, field_index: int) -> int:
    """Return the search index bucket for one text field, such as the user, of an encoded event.

    The text is normalized as in `normalize_search_term`.
    """
    offset, end = _text_offset(event, field_index), _text_offset(event, field_index + 1)
    return hash_byte_range_to_bucket(event, offset + 1 if offset < end and event[offset] == _PLUS_SIGN else offset, end)


def _search_bucket_for_source_host(event: bytes) -> int:
    """Return the hash bucket in which a search of the history by source host finds this encoded
    event. The port and any IPv6 brackets are ignored.
    """
    offset, end = (_text_offset(event, _SOURCE_ADDRESS_TEXT_INDEX), _text_offset(event, _SOURCE_ADDRESS_TEXT_INDEX + 1))
    colon = end - 1
    while colon > offset and event[colon] != _COLON:
        colon -= 1
    end = colon if colon > offset else end
    if offset < end and event[offset] == _LEFT_SQUARE_BRACKET:
        offset += 1
    return hash_byte_range_to_bucket(
        event, offset, end - 1 if offset < end and event[end - 1] == _RIGHT_SQUARE_BRACKET else end
    )
