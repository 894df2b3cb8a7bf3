"""Extraction of route sets and remote targets at a proxy (RFC 3261 §12.1, §16.12.1)."""

from __future__ import annotations

import cython

from proxy.limits.bounds import MAX_DIALOG_CONTACT_BYTES, MAX_DIALOG_ROUTES_BYTES
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.sip.grammar import URI_CHARS, find_byte, slice_bytes, slice_equals, span_uri

# length of the last parameter of our Record-Route URI
_ROUTE_SIGNATURE_PARAM_LENGTH = len(";k=0123456789abcdef")
_DIALOG_ID_PARAMETER = b";did="


def remote_target(message: Message) -> bytes:
    """Return the remote target URI in a message's Contact, or empty bytes if unusable."""
    index = message.first_header_index(CONTACT)
    if index < 0:
        return b""
    data = message.data
    start, end = message.value_start[index] + 1, message.value_end[index] - 1
    if (
        slice_equals(data, start - 1, start + 4, b"<sip:")
        and end > start + 4
        and data[end] == ord(">")
        and span_uri(data, start, end, URI_CHARS) == end
    ):
        uri = slice_bytes(data, start, end)  # the common case: a bare <sip:...>
    else:
        uri = contact_uri(message.value(index))
    return uri if len(uri) <= MAX_DIALOG_CONTACT_BYTES else b""


def has_contact_uri(message: Message, uri: bytes) -> bool:
    """Return True if a message's Contact is exactly `<uri>`; a fast check for a common case."""
    index = message.first_header_index(CONTACT)
    if index < 0:
        return False
    data = message.data
    start = message.value_start[index] + 1
    end = message.value_end[index] - 1
    return data[start - 1] == ord("<") and data[end] == ord(">") and slice_equals(data, start, end, uri)


def extract_route_set_to_caller(request: Message) -> bytes:
    """Return the route set towards the caller: the INVITE's Record-Route values, in order."""
    if not request.has(RECORD_ROUTE):
        return b""
    return _join_route_values(request.values(RECORD_ROUTE))


def extract_route_set_to_callee(response: Message, dialog_id: bytes) -> bytes:
    """Return the route set towards the callee: a response's Record-Route values above this server's
    own, in reverse order.
    """
    first_index = response.first_header_index(RECORD_ROUTE)
    if first_index < 0:
        return b""
    if _is_own_record_route(response, first_index, dialog_id):  # the common case
        return b""
    did_param = b";did=" + dialog_id
    routes: list[bytes] = []
    for value in response.values(RECORD_ROUTE):
        if value.find(did_param) >= 0:
            routes.reverse()
            return _join_route_values(routes)
        routes.append(value)
    return b""


def _is_own_record_route(response: Message, first_header_index: int, dialog_id: bytes) -> bool:
    """Return True if a response's top Record-Route value is this server's entry for dialog `dialog_id`.

    `first_header_index` is the index of the first Record-Route header line.
    """
    data = response.data
    start = response.value_start[first_header_index]
    end = find_byte(data, start, response.value_end[first_header_index], ord(">")) - _ROUTE_SIGNATURE_PARAM_LENGTH
    if end <= start or data[start] != ord("<"):
        return False
    offset = find_byte(data, start, end, ord(";"))
    while offset >= 0 and offset + len(_DIALOG_ID_PARAMETER) + len(dialog_id) <= end:
        start = offset + len(_DIALOG_ID_PARAMETER)
        if slice_equals(data, offset, start, _DIALOG_ID_PARAMETER):
            return slice_equals(data, start, start + len(dialog_id), dialog_id)
        offset = find_byte(data, offset + 1, end, ord(";"))
    return False


def _join_route_values(values: list[bytes]) -> bytes:
    """Join Route values with commas; return empty bytes if the result is too long to store."""
    line = b", ".join(values)
    return line if len(line) <= MAX_DIALOG_ROUTES_BYTES else b""
