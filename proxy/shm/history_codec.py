"""The binary format of call and registration history events (history.py). The functions here build,
index and compare events without decoding them. An event is a 36-byte header followed by eleven text
fields. The table gives each field's byte offset, type and meaning.

    0   u8  kind            1   u8  length of the account           2   u16 status code
    4   u16 node            6   u8  length of the transferor        7   u8  length of the details
    8   u64 time in ms      16  u32 duration in ms      20  u32 occurrences 24  u32 repeat span in s
    28  u8  lengths of: user, callee, source, Call-ID, rejecter, phrase, gateways, number
    36  those eight texts, and then account, transferor and details (added after sipherd 0.1.0)
        optionally `_ACCOUNTS_MARKER`, a u16 size, and the texts of `encode_accounts`, each with its u16 size
        optionally `CAUSE_MARKER`, a cause and a NUL; the marker is longer than the ring's padding
        optionally `SUMMARY_MARKER`, the four lines of a call's summary (see `HistoryEvent`) and a NUL

The accounts come first because their place must not depend on a search for a marker, which a header could contain.
"""

from __future__ import annotations

import cython

from proxy.shm.event_log import EventLog

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u64, immutable_copy, put_u16, put_u32, put_u64, zeroed_buffer
    from proxy.sip.bytes_builder import put_bytes
    from proxy.sip.grammar import find_byte, ranges_equal

MAX_TEXT_BYTES = 120  # maximum size of each text field
MAX_DETAILS_BYTES = 200
GATEWAY_CALLS_CATEGORY = 3
EVENT_KIND_CALL = 1
EVENT_KIND_REGISTERED = 2
EVENT_KIND_EXPIRED = 5
NODE_ID_OFFSET = 4
MIN_INDEXED_DIGITS = 6  # a number is indexed by this many of its last digits, which all its notations share
CAUSE_MARKER = b"\0\0cause="
SUMMARY_MARKER = b"\0\0summary="
MAX_SUMMARY_JSON_BYTES = 1_200  # of the failed attempts, and of the media statistics

# Cython compiles these to C constants.
_KIND_CALL = EVENT_KIND_CALL
_KIND_REGISTERED = EVENT_KIND_REGISTERED
_KIND_EXPIRED = EVENT_KIND_EXPIRED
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
_MIN_INDEXED_DIGITS = MIN_INDEXED_DIGITS
_ACCOUNTS_MARKER = 1
_SAME_TEXT = b"="  # stands for the text that an account usually equals
_ACCOUNT_TEXT_COUNT = 7
_MAX_KEYS = 64
_RECENT_SEGMENTS = 4  # of the log, in which a duplicate or a repeat is looked for
_CATEGORY_KEYS = tuple(bytes((0, category)) for category in range(4))
# how many events of a Call-ID are checked for a duplicate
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


def encode_accounts(user: bytes, callee: bytes, texts: list[bytes]) -> bytes:
    """Return the part of an event that names its local users; empty if all `texts` are.

    `texts` is changed. It has these fields of `HistoryEvent`: `caller_account`, `billed_to`, `cost`, `callee_account`,
    `other_accounts`, `forwards` and `is_withheld`. `user` and `callee` are the event's first two text fields.
    """
    count = len(texts)
    while count > 0 and len(texts[count - 1]) == 0:
        count -= 1
    if count == 0:
        return b""
    caller, payer, callee_account = texts[0], texts[1], texts[3]
    if len(payer) > 0 and payer == caller:
        texts[1] = _SAME_TEXT
    if 0 < len(user) <= _MAX_TEXT_BYTES and caller == user:
        texts[0] = _SAME_TEXT
    if 0 < len(callee) <= _MAX_TEXT_BYTES and callee_account == callee:
        texts[3] = _SAME_TEXT
    size = 3
    for index in range(count):
        text = texts[index]
        size += 2 + len(text)
    encoded = zeroed_buffer(size)
    p = encoded
    p[0] = _ACCOUNTS_MARKER
    put_u16(p, 1, size - 3)
    offset = 3
    for index in range(count):
        text = texts[index]
        put_u16(p, offset, len(text))
        put_bytes(p, offset + 2, text, 0, len(text))
        offset += 2 + len(text)
    return immutable_copy(encoded)


def decode_accounts(event: bytes) -> list[bytes]:
    """Return the `texts` that were passed to `encode_accounts`. The event's text fields must be complete."""
    start = _text_offset(event, _TEXT_FIELD_COUNT)
    texts = split_events(event[start + 3 : find_end_of_accounts(event)])[:_ACCOUNT_TEXT_COUNT]
    while len(texts) < _ACCOUNT_TEXT_COUNT:
        texts.append(b"")
    if texts[0] == _SAME_TEXT:
        texts[0] = _read_text(event, _USER_TEXT_INDEX)
    if texts[1] == _SAME_TEXT:
        texts[1] = texts[0]
    if texts[3] == _SAME_TEXT:
        texts[3] = _read_text(event, _CALLEE_TEXT_INDEX)
    return texts


def find_end_of_accounts(event: bytes) -> int:
    """Return the offset of what follows an event's text fields and accounts."""
    start = _text_offset(event, _TEXT_FIELD_COUNT)
    if start + 3 > len(event) or event[start] != _ACCOUNTS_MARKER:
        return start
    return start + 3 + get_u16(event, start + 1)


def _add_account_keys(keys: list[bytes], event: bytes, user: bytes, callee: bytes) -> None:
    """Add the keys of the accounts that `decode_accounts` would return, without decoding the other texts."""
    p = event
    if _KIND_REGISTERED <= p[0] <= _KIND_EXPIRED:
        _add_account_key(keys, user)
    offset, end = _text_offset(p, _TEXT_FIELD_COUNT) + 3, min(find_end_of_accounts(event), len(event))
    for index in range(5):
        start = offset + 2
        if start > end or start + get_u16(p, offset) > end:
            return
        offset = start + get_u16(p, offset)
        if offset == start or 0 < index < 3:
            continue
        if index == 4:
            for account in p[start:offset].split(b"\n"):
                _add_account_key(keys, account)
        elif offset == start + 1:  # `_SAME_TEXT`
            _add_account_key(keys, callee if index else user)
        else:
            _add_account_key(keys, p[start:offset])


def _add_account_key(keys: list[bytes], account: bytes) -> None:
    p = account
    start = len(account) - 1
    while start > 0 and p[start] != _AT_SIGN:
        start -= 1
    if start >= 0:
        _add_key(keys, account)
        _add_key(keys, p[start : len(account)])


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


def _read_text(event: bytes, field_index: int) -> bytes:
    p, offsets = event, _TEXT_LENGTH_OFFSETS
    start = min(_text_offset(p, field_index), len(event))
    return p[start : min(start + p[offsets[field_index]], len(event))]


def read_event_user(encoded_event: bytes) -> bytes:
    """Return the first text field of an encoded event, whose header must be complete."""
    return _read_text(encoded_event, _USER_TEXT_INDEX)


def is_answered_call(encoded_event: bytes) -> bool:
    """Return True if the encoded history event is not truncated and describes an answered call without a cause."""
    p = encoded_event
    if len(encoded_event) < _TEXT_FIELDS_OFFSET:
        return False
    end = find_end_of_accounts(encoded_event)
    if not (0 <= len(encoded_event) - end <= _MAX_PADDING_BYTES or encoded_event.startswith(SUMMARY_MARKER, end)):
        return False
    return p[0] == EVENT_KIND_CALL and get_u16(p, _STATUS_CODE_OFFSET) == _STATUS_OK


def add_answered_call_to_history(log: EventLog, body: bytes) -> bool:
    """Append the event of an answered call; return False if it is already stored."""
    key = make_name_key(_read_text(body, _CALL_ID_TEXT_INDEX))
    for _, earlier in log.list_recent(key, _MAX_EVENTS_CHECKED_FOR_DUPLICATE, _RECENT_SEGMENTS):
        is_same_call = _have_same_parties(body, earlier) and _have_same_text(body, earlier, _CALL_ID_TEXT_INDEX)
        if is_same_call and get_u64(earlier, _TIMESTAMP_OFFSET) == get_u64(body, _TIMESTAMP_OFFSET):
            return False
    has_gateways = _text_offset(body, _GATEWAYS_TEXT_INDEX + 1) > _text_offset(body, _GATEWAYS_TEXT_INDEX)
    log.append(body, list_index_keys(body, GATEWAY_CALLS_CATEGORY if has_gateways else 0))
    return True


def add_first_registration_to_history(log: EventLog, body: bytes, node: int, search_depth: int) -> bytes:
    """Append the event of a new binding, with `node` unless it has one, and return it as it was stored.

    Return b"" and store nothing if it is another kind of event, or may have to be merged with an earlier one.
    """
    if len(body) < _TEXT_FIELDS_OFFSET or body[0] != EVENT_KIND_REGISTERED:
        return b""
    if len(body) != _text_offset(body, _TEXT_FIELD_COUNT) or find_similar_recent_events(log, body, search_depth):
        return b""
    if not get_u16(body, _NODE_ID_OFFSET):
        body = body[:_NODE_ID_OFFSET] + node.to_bytes(2, "little") + body[_NODE_ID_OFFSET + 2 :]
    log.append(body, list_index_keys(body, 0))
    return body


def find_similar_recent_events(log: EventLog, encoded_event: bytes, search_depth: int) -> list[tuple[int, bytes]]:
    """Find recent history events that `encoded_event` repeats or duplicates.

    Return a list of (position, encoded event). A match has the same kind and parties as
    `encoded_event`. A duplicate also has the same timestamp, and a repeat has the same status code,
    which must not be 200.

    Only the user's newest `search_depth` events are examined.
    """
    p = encoded_event
    events = []
    for event in log.list_recent(_make_sender_key(encoded_event), search_depth, _RECENT_SEGMENTS):
        earlier = event[1]
        if _have_same_parties(encoded_event, earlier):
            is_repeat = get_u16(earlier, _STATUS_CODE_OFFSET) == get_u16(p, _STATUS_CODE_OFFSET) != _STATUS_OK
            if is_repeat or get_u64(earlier, _TIMESTAMP_OFFSET) == get_u64(p, _TIMESTAMP_OFFSET):
                events.append(event)
    return events


def _make_sender_key(event: bytes) -> bytes:
    """Return the most selective key that an event shares with its repeats. Many tenants have the same extensions."""
    owner = decode_accounts(event)[0]
    if EVENT_KIND_REGISTERED <= event[0] <= EVENT_KIND_EXPIRED:
        owner = _read_text(event, _USER_TEXT_INDEX)
    return owner or make_name_key(_read_text(event, _USER_TEXT_INDEX))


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


def list_index_keys(event: bytes, category: int) -> list[bytes]:
    """Return the keys under which the log lists an encoded event.

    They are the result of `make_name_key` for its parties, Call-ID and source host; user@domain and @domain for each
    of its accounts; and unless `category` is 0, the result of `make_category_key` alone and with each gateway.
    """
    user, callee = _read_text(event, _USER_TEXT_INDEX), _read_text(event, _CALLEE_TEXT_INDEX)
    keys = [make_name_key(user)]
    call_id = _read_text(event, _CALL_ID_TEXT_INDEX)
    if event[0] == _KIND_CALL or len(call_id) > 0:
        keys.append(make_name_key(callee))
        keys.append(make_name_key(call_id))
    _add_key(keys, _read_source_host(event))
    transferor = _read_text(event, _TRANSFEROR_TEXT_INDEX)
    if find_byte(transferor, 0, len(transferor), _AT_SIGN) >= 0:
        keys.append(make_name_key(transferor))
    _add_account_keys(keys, event, user, callee)
    if category:
        keys.append(make_category_key(category, b""))
        gateways = _read_text(event, _GATEWAYS_TEXT_INDEX)
        if len(gateways) > 0:
            for gateway in gateways.split() if find_byte(gateways, 0, len(gateways), ord(" ")) >= 0 else [gateways]:
                _add_key(keys, make_category_key(category, gateway))
    return keys


def _add_key(keys: list[bytes], key: bytes) -> None:
    if len(key) > 0 and len(keys) < _MAX_KEYS:
        keys.append(key)


def make_category_key(category: int, gateway: bytes) -> bytes:
    """Return the key of a category's events, or of those among them for which a gateway was tried."""
    key = _CATEGORY_KEYS[category]
    return key + gateway


def make_name_key(text: bytes) -> bytes:
    """Return the key of a user, number, host or Call-ID. Case, the domain and a leading "+" do not affect it."""
    p = text
    end = find_byte(p, 0, len(text), _AT_SIGN)
    end = len(text) if end < 0 else end
    start = 1 if end > 0 and p[0] == _PLUS_SIGN else 0
    is_number = True
    for offset in range(start, end):
        if not 48 <= p[offset] <= 57:
            if 65 <= p[offset] <= 90:
                return p[start:end].lower()
            is_number = False
    return p[max(start, end - _MIN_INDEXED_DIGITS) if is_number else start : end]


def _read_source_host(event: bytes) -> bytes:
    """Return the source of an encoded event without its port and any IPv6 brackets."""
    p = event
    start, end = _text_offset(p, _SOURCE_ADDRESS_TEXT_INDEX), _text_offset(p, _SOURCE_ADDRESS_TEXT_INDEX + 1)
    colon = end - 1
    while colon > start and p[colon] != _COLON:
        colon -= 1
    end = colon if colon > start else end
    if start < end and p[start] == _LEFT_SQUARE_BRACKET:
        start += 1
    return p[start : end - 1 if start < end and p[end - 1] == _RIGHT_SQUARE_BRACKET else end]
