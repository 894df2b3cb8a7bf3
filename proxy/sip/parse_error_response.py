"""Best-effort error responses to requests that fail to parse. If in doubt, none is sent."""

from __future__ import annotations

import re

from proxy.constants import UDP
from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, TO, VIA, header_id
from proxy.sip.headers import parse_via, split_commas
from proxy.sip.message import LINE_FOLD_PATTERN
from proxy.sip.patching import response_address

_REQUEST_LINE_PATTERN = re.compile(rb"(?:\r\n)*([A-Za-z0-9!%*_+`'~.-]{1,64}) [^\r\n]* SIP/[0-9.]{1,8}[ \t]*\r\n")
_VIA_START_PATTERN = re.compile(rb"(?i)SIP[ \t]*/[ \t]*[0-9.]+[ \t]*/[ \t]*[A-Z]+[ \t]+[][A-Za-z0-9._:-]+")
_HEADER_LINE_PATTERN = re.compile(rb"([A-Za-z0-9!%*_+`'~.-]{1,64})[ \t]*:[ \t]*(.*)", re.DOTALL)
_CONTROL_CHARACTER_PATTERN = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")
_HEADERS_COPIED_FROM_REQUEST = {FROM: b"From", TO: b"To", CALL_ID: b"Call-ID", CSEQ: b"CSeq"}
_PARAM_NAME_END_PATTERN = re.compile(rb"[ \t=]")
_SERVER_ADDED_VIA_PARAMS = (b"received", b"rport")
_MAX_COPIED_HEADER_BYTES = 2048  # maximum size of a header copied from a malformed request


def _extract_headers(data: bytes, start: int) -> tuple[list[bytes], dict[int, bytes]]:
    """Extract all Via values and the first From, To, Call-ID and CSeq from a bad request."""
    head = data[start:].partition(b"\r\n\r\n")[0]
    vias: list[bytes] = []
    headers: dict[int, bytes] = {}
    for line in LINE_FOLD_PATTERN.sub(b" ", head).split(b"\r\n"):
        match = _HEADER_LINE_PATTERN.fullmatch(line)
        if match is None or len(line) > _MAX_COPIED_HEADER_BYTES or _CONTROL_CHARACTER_PATTERN.search(line):
            continue
        line_id = header_id(match[1])
        if line_id == VIA:
            vias.append(match[2].strip())
        elif line_id in _HEADERS_COPIED_FROM_REQUEST and line_id not in headers:
            headers[line_id] = match[2].strip()
    return vias, headers


def _top_via_for_response(value: bytes, source: Address | None) -> bytes:
    """Return the top Via for the response to a malformed request, with received and rport set.

    A Via that cannot be parsed is copied unchanged if it at least starts with a protocol and a
    host. Otherwise BadMessage is raised.
    """
    top_via, *rest = split_commas(value)
    try:
        via = parse_via(top_via)
    except BadMessage:
        if _VIA_START_PATTERN.match(top_via):
            return value
        raise
    if source is not None:
        parts = [part.strip() for part in via.params.split(b";") if part.strip()]
        kept_params = [
            part for part in parts if _PARAM_NAME_END_PATTERN.split(part.lower())[0] not in _SERVER_ADDED_VIA_PARAMS
        ]
        params = b"".join(b";" + part for part in kept_params)
        needs_received = via.rport >= 0 or via.host != source.host  # as in `top_via_with_received`
        rport = b";rport" + source.via_rport_received_params if needs_received else b""
        received = b"" if rport else b";received=" + source.host
        top_via = b"SIP/2.0/%b %b%b%b%b" % (via.transport, via.hostport, params, rport, received)
    return b", ".join([top_via, *rest])


def build_parse_error_response(data: bytes, error: BadMessage, source: Address | None = None) -> bytes | None:
    """Build the error response to a request that failed to parse.

    Return None if the message must be dropped because it is a response, is an ACK or has no usable
    Via. The response is larger than the request by at most the length of the reason phrase and the
    Via `received` parameter.
    """
    match = _REQUEST_LINE_PATTERN.match(data)
    if match is None or match[1] == b"ACK":  # an ACK never gets a response (RFC 3261 §17.2.1)
        return None
    vias, headers = _extract_headers(data, match.end())
    try:
        if not vias:
            return None
        vias[0] = _top_via_for_response(vias[0], source)
    except (BadMessage, ValueError):
        return None
    lines = [b"SIP/2.0 %d %b" % (error.status, error.reason.encode("ascii", "replace"))]
    lines += [b"Via: " + value for value in vias]
    lines += [
        name + b": " + headers[number] for number, name in _HEADERS_COPIED_FROM_REQUEST.items() if number in headers
    ]
    return b"\r\n".join([*lines, b"Content-Length: 0", b"", b""])


def destination_of_parse_error_response(response: bytes, source: Address) -> Address:
    """Return the destination of a parse error response: its top Via, or else `source`.

    On a stream transport it is always the request's connection (RFC 3261 §18.2.2).
    """
    if source.transport != UDP:
        return source
    value = response.partition(b"\r\nVia: ")[2].partition(b"\r\n")[0]
    try:
        return response_address(parse_via(split_commas(value)[0])) or source
    except BadMessage:  # the malformed Via was copied unchanged
        return source
