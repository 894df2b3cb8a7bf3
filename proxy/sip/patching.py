"""Builders for outgoing SIP messages, which copy the unchanged parts of a received message."""

from __future__ import annotations

import cython

from proxy.constants import TRANSPORT_SPECS, UDP
from proxy.errors import BadMessage
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, MAX_FORWARDS, REASON, RECORD_ROUTE, ROUTE, TIMESTAMP, TO, VIA
from proxy.sip.headers import Via
from proxy.sip.message import Message, parse

if not cython.compiled:
    from proxy.sip.grammar import equals_ignore_case, scan_param, skip_lws, slice_bytes, slice_equals
    from proxy.sip.values import scan_name_addr

_DECIMAL_TEXT_BY_NUMBER = [b"%d" % number for number in range(256)]
_MAX_EDITS_PER_MESSAGE = 160  # more than the maximum number of header lines
_EMPTY_BODY_TRAILER = b"Content-Length: 0\r\n\r\n"
_reusable_message_builder = BytesBuilder()
_HEADERS_COPIED_TO_RESPONSE_MASK = 1 << VIA | 1 << FROM | 1 << TO | 1 << CALL_ID | 1 << CSEQ
_RECORD_ROUTE_HEADER_BIT = 1 << RECORD_ROUTE
_TIMESTAMP_HEADER_BIT = 1 << TIMESTAMP


def build_response(
    request: Message,
    status: int,
    reason: bytes,
    to_tag: bytes = b"",
    headers: bytes = b"",
    body: bytes = b"",
    via_params: bytes | None = None,
    record_route: bool = False,
    source: Address | None = None,
) -> bytes:
    """Build a response to a request (RFC 3261 §8.2.6.2).

    `via_params` replaces the top Via's parameters; with `source`, received and rport are filled in
    instead. `to_tag` is added if the request's To has no tag. `headers` are complete header lines.
    """
    data, via_offsets = request.data, request.via_offsets
    has_empty_rport = 0 <= via_offsets[9] == via_offsets[10] == via_offsets[11]
    fills_rport = source is not None and via_offsets[7] < 0 and has_empty_rport
    if source is not None and not fills_rport:
        via_params = top_via_with_received(request, source)
    draft = _reusable_message_builder
    draft.reset()
    draft.add(b"SIP/2.0 ")
    draft.add_number(status)
    draft.add(b" ")
    draft.add(reason)
    draft.add(b"\r\n")
    # §12.1.1 for Record-Route, §8.2.6.1 for Timestamp.
    copied_bits = _HEADERS_COPIED_TO_RESPONSE_MASK
    copied_bits |= _RECORD_ROUTE_HEADER_BIT if record_route else 0
    copied_bits |= _TIMESTAMP_HEADER_BIT if status == 100 else 0
    start, first_via = -1, True  # `start` is where the range that remains to be copied begins
    for index in range(request.header_count):
        line_id = request.header_id[index]
        if not (copied_bits >> line_id) & 1:
            if start >= 0:
                draft.add_slice(data, start, request.name_start[index])
                start = -1
            continue
        if start < 0:
            start = request.name_start[index]
        if line_id == VIA and first_via:
            first_via = False
            if via_params is not None:
                draft.add_slice(data, start, via_offsets[14])
                draft.add(via_params)
                start = via_offsets[13]
            elif fills_rport and source is not None:
                draft.add_slice(data, start, via_offsets[11])
                draft.add(source.via_rport_received_params)
                start = via_offsets[11]
        elif line_id == TO and to_tag and request.to_offsets[6] < 0:
            draft.add_slice(data, start, request.to_offsets[5])
            draft.add(b";tag=")
            draft.add(to_tag)
            start = request.to_offsets[5]
    if start >= 0:
        draft.add_slice(data, start, request.headers_end)
    return _finish_response(headers, body)  # type: ignore[no-any-return]


@cython.cfunc  # type: ignore[untyped-decorator]
def _finish_response(headers: bytes, body: bytes) -> bytes:
    """Append extra headers, Content-Length and the body to the response being built; return it."""
    _reusable_message_builder.add(headers)
    if body:
        _reusable_message_builder.add(b"Content-Length: ")
        _reusable_message_builder.add_number(len(body))
        _reusable_message_builder.add(b"\r\n\r\n")
        _reusable_message_builder.add(body)
    else:
        _reusable_message_builder.add(_EMPTY_BODY_TRAILER)
    return _reusable_message_builder.to_bytes()


def top_via_with_received(request: Message, source: Address) -> bytes:
    """Return the top Via with received and rport filled in (RFC 3261 §18.2.1, RFC 3581 §4).

    Values set by the sender are overwritten, because they decide where responses go. If sent-by
    differs from the source address, the sender is behind NAT and gets rport even without asking for
    it.
    """
    data = request.data
    via_offsets = request.via_offsets
    if via_offsets[7] >= 0 or (via_offsets[9] >= 0 and not via_offsets[9] == via_offsets[10] == via_offsets[11]):
        return _rewrite_top_via(data, via_offsets, source)
    if via_offsets[9] >= 0:
        draft = _reusable_message_builder
        draft.reset()
        draft.add_slice(data, via_offsets[14], via_offsets[11])
        draft.add(source.via_rport_received_params)
        draft.add_slice(data, via_offsets[11], via_offsets[13])
        return draft.to_bytes()
    value = slice_bytes(data, via_offsets[14], via_offsets[13])
    if _via_matches_source(data, via_offsets, source):
        return value
    return value + b";rport" + source.via_rport_received_params


def via_matches_source(request: Message, source: Address) -> bool:
    """Return True if the host in the topmost Via is the request's source address."""
    return _via_matches_source(request.data, request.via_offsets, source)


def _via_matches_source(data: bytes, via_offsets: list[int], source: Address) -> bool:
    if slice_equals(data, via_offsets[2], via_offsets[3], source.host):
        return True
    if data[via_offsets[2]] != ord("["):
        return False
    return parse_address(slice_bytes(data, via_offsets[2], via_offsets[3]), source.port).host == source.host


def _rewrite_top_via(data: bytes, via_offsets: list[int], source: Address) -> bytes:
    """Rebuild the top Via with received and rport set from the actual source address.

    Values that the sender put into these parameters are removed. This is the slow path of
    `top_via_with_received`.
    """
    p = data
    if not cython.compiled:
        p = data + b"\0"
        offsets = [0] * 24
    pieces = [slice_bytes(data, via_offsets[14], via_offsets[12])]
    i = via_offsets[12]
    end = via_offsets[13]
    while i < end:
        i = scan_param(p, i + 1, end, offsets)
        if offsets[20] == offsets[21] or equals_ignore_case(p, offsets[20], offsets[21], b"received"):
            continue
        if equals_ignore_case(p, offsets[20], offsets[21], b"rport"):
            continue
        pieces.append(b";" + data[offsets[20] : offsets[21] if offsets[22] < 0 else offsets[23]])
    if via_offsets[9] >= 0 or not _via_matches_source(data, via_offsets, source):
        pieces.append(b";rport" + source.via_rport_received_params)
    return b"".join(pieces)


def response_address(via: Via) -> Address | None:
    """Return the destination of a response with this top Via (RFC 3261 §18.2.2, RFC 3581 §4).

    Return None for a host name or a broadcast or multicast address (RFC 4475 §3.3.12). maddr is
    ignored, because it would let any sender direct our responses at a third party.
    """
    port = via.rport if via.rport > 0 else via.port if via.port else 5060
    try:
        address = parse_address(via.received if via.received else via.host, port)
    except ValueError:
        return None
    return address if address.is_unicast else None


def response_address_for_closed_flow(response: bytes, closed_flow: Address) -> Address | None:
    """Return the address for sending a response after its connection has closed (RFC 3261 §18.2.2).

    This is the request's source host with the port from the top Via. Return None for UDP, and for
    WebSocket clients, which accept no connections.
    """
    try:
        via = parse(response).via
    except BadMessage:  # a response to a malformed request
        return None
    transport = TRANSPORT_SPECS[closed_flow.transport]
    if closed_flow.transport == UDP or transport.is_websocket:
        return None
    address = parse_address(closed_flow.host, via.port or transport.default_port)
    return address_with_transport(address, closed_flow.transport, 0, via.host if transport.is_secure else b"")


class MessageEdits:
    """A list of byte ranges to delete or replace in a message, sorted by offset."""

    def __init__(self) -> None:
        if not cython.compiled:
            self.start_offsets = [0] * _MAX_EDITS_PER_MESSAGE
            self.end_offsets = [0] * _MAX_EDITS_PER_MESSAGE
        self.replacements: list[bytes] = [b""] * _MAX_EDITS_PER_MESSAGE
        self.count = 0

    def clear(self) -> int:
        """Remove all edits."""
        self.count = 0
        return 0

    def add(self, start: int, end: int, text: bytes) -> int:
        """Add an edit that replaces the bytes from `start` to `end` with `text`."""
        position = self.count
        if position == _MAX_EDITS_PER_MESSAGE:
            raise BadMessage("more edits than a message has lines")
        while position > 0 and self.start_offsets[position - 1] > start:
            self.start_offsets[position] = self.start_offsets[position - 1]
            self.end_offsets[position] = self.end_offsets[position - 1]
            self.replacements[position] = self.replacements[position - 1]
            position -= 1
        self.start_offsets[position] = start
        self.end_offsets[position] = end
        self.replacements[position] = text
        self.count += 1
        return 0

    def remove_routes(self, request: Message, count: int) -> int:
        """Add the edits that remove the first `count` Route values from `request`."""
        p = request.data
        if not cython.compiled:
            p = request.data + b"\0"
            offsets = [0] * 24
        index = request.first_header_index(ROUTE)
        while count > 0 and index >= 0:
            end = request.value_end[index]
            i = request.value_start[index]
            while count > 0 and i < end:
                i = scan_name_addr(p, i, end, offsets) + 1
                count -= 1
            if i < end:
                self.add(request.value_start[index], skip_lws(p, i, end), b"")
            else:
                self.add(request.name_start[index], request.name_start[index + 1], b"")
            index = request.next_header_index(index)
        return 0

    def add_header_edits(self, message: Message, edits: tuple[tuple[int, bytes | None], ...]) -> int:
        """Add edits from (header index, new value) pairs; a value of None removes the line."""
        for index, value in edits:
            if not 0 <= index < message.header_count:
                raise IndexError(index)
            if value is None:
                self.add(message.name_start[index], message.name_start[index + 1], b"")
            else:
                self.add(message.value_start[index], message.value_end[index], value)
        return 0

    def apply(self, output_buffer: BytesBuilder, message: Message) -> bytes:
        """Append the message's headers and body to `output_buffer` with all edits applied, and
        return the resulting bytes.
        """
        data = message.data
        copied_end = message.first_line_end
        for index in range(self.count):
            if self.start_offsets[index] < copied_end:
                raise ValueError("two edits of the same header line")
            output_buffer.add_slice(data, copied_end, self.start_offsets[index])
            output_buffer.add(self.replacements[index])
            copied_end = self.end_offsets[index]
        output_buffer.add_slice(data, copied_end, message.body_end)
        return output_buffer.to_bytes()


def build_forwarded_request(
    request: Message,
    request_uri: bytes,
    own_via: bytes,
    sender_via: bytes,
    max_forwards: int,
    drop_routes: int = 0,
    added_headers: bytes = b"",
    edits: tuple[tuple[int, bytes | None], ...] = (),
    branch: bytes = b"",
) -> bytes:
    """Build the forwarded copy of a request (RFC 3261 §16.6).

    Args:
        own_via: This proxy's Via line, which becomes the first header.
        sender_via: The value that replaces the sender's Via value.
        max_forwards: The new Max-Forwards; a negative value leaves it unchanged.
        drop_routes: The number of Route values to remove.
        added_headers: Extra header lines. They follow the Via lines at the top, which stay adjacent.
        edits: Pairs of header index and new value. None removes the line.
        branch: If given, it is appended to `own_via`, which must then end in `branch=`.
    """
    draft = _reusable_message_builder
    draft.reset()
    draft.add_slice(request.data, request.start, request.start + len(request.method) + 1)
    draft.add(request_uri)
    draft.add(b" SIP/2.0\r\n")
    draft.add(own_via)
    if branch:
        draft.add(branch)
        draft.add(b"\r\n")
    message_edits = _reusable_message_edits
    message_edits.clear()
    message_edits.add(request.via_offsets[14], request.via_offsets[13], sender_via)
    if max_forwards >= 0:
        index = request.first_header_index(MAX_FORWARDS)
        number = _DECIMAL_TEXT_BY_NUMBER[max_forwards]
        if index < 0:
            added_headers += b"Max-Forwards: " + number + b"\r\n"
        else:
            message_edits.add(request.value_start[index], request.value_end[index], number)
    if added_headers:
        index = 0
        while index < request.header_count and request.header_id[index] == VIA:
            index += 1
        message_edits.add(request.name_start[index], request.name_start[index], added_headers)
    if drop_routes:
        message_edits.remove_routes(request, drop_routes)
    if edits:
        message_edits.add_header_edits(request, edits)
    return message_edits.apply(draft, request)


def build_forwarded_response(
    response: Message, header_edits: tuple[tuple[int, bytes | None], ...] = (), extra_header_lines: bytes = b""
) -> bytes:
    """Build the response to forward, without its topmost Via value (RFC 3261 §16.7 step 3)."""
    data = response.data
    p = data
    if not cython.compiled:
        p = data + b"\0"
    index = response.first_header_index(VIA)
    end = response.value_end[index]
    next_via_start = skip_lws(p, response.via_offsets[13], end)
    # skip an extra ";", which is not part of the value
    while next_via_start < end and p[next_via_start] == ord(";"):
        next_via_start = skip_lws(p, next_via_start + 1, end)
    message_edits = _reusable_message_edits
    message_edits.clear()
    if next_via_start < end:  # another value follows a comma
        message_edits.add(response.via_offsets[14], skip_lws(p, next_via_start + 1, end), b"")
    elif response.next_header_index(index) < 0:
        raise BadMessage("Via: the response is for us")
    else:
        message_edits.add(response.name_start[index], response.name_start[index + 1], b"")
    if header_edits:
        message_edits.add_header_edits(response, header_edits)
    draft = _reusable_message_builder
    draft.reset()
    draft.add_slice(data, response.start, response.first_line_end)
    draft.add(extra_header_lines)
    return message_edits.apply(draft, response)


_reusable_message_edits = MessageEdits()


def _raw_header_lines(message: Message, header_id: int) -> bytes:
    """Return all lines of the header with ID `header_id`, exactly as received."""
    pieces = []
    index = message.first_header_index(header_id)
    while index >= 0:
        pieces.append(slice_bytes(message.data, message.name_start[index], message.name_start[index + 1]))
        index = message.next_header_index(index)
    return b"".join(pieces)


def _build_hop_by_hop_request(
    request_sent: Message, method: bytes, to_line: bytes, max_forwards: int, extra_headers: bytes = b""
) -> bytes:
    """Build a CANCEL or a non-2xx ACK that matches the previously sent request `request_sent`.

    The new request has the same Via branch, Request-URI, Route and Call-ID.
    """
    return b"".join(
        (
            method + b" " + request_sent.request_uri + b" SIP/2.0\r\nVia: ",
            slice_bytes(request_sent.data, request_sent.via_offsets[14], request_sent.via_offsets[13]),
            b"\r\nMax-Forwards: %d\r\n" % max_forwards,
            _raw_header_lines(request_sent, ROUTE),
            _raw_header_lines(request_sent, FROM),
            to_line,
            _raw_header_lines(request_sent, CALL_ID),
            b"CSeq: %d %b\r\n" % (request_sent.cseq, method),
            extra_headers,
            b"Content-Length: 0\r\n\r\n",
        )
    )


def build_ack(request_sent: Message, response: Message, max_forwards: int = 70) -> bytes:
    """Build a client transaction's ACK for a non-2xx final response (RFC 3261 §17.1.1.3)."""
    return _build_hop_by_hop_request(request_sent, b"ACK", _raw_header_lines(response, TO), max_forwards)


def build_cancel(request_sent: Message, max_forwards: int = 70, reason: bytes = b"") -> bytes:
    """Build the CANCEL for a sent request (RFC 3261 §9.1); `reason` holds Reason lines (RFC 3326)."""
    return _build_hop_by_hop_request(request_sent, b"CANCEL", _raw_header_lines(request_sent, TO), max_forwards, reason)


def reason_header_lines(cancel: Message) -> bytes:
    """Return the Reason header lines of a CANCEL."""
    return _raw_header_lines(cancel, REASON)
