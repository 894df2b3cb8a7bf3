"""In-dialog requests that the proxy generates on behalf of a party (RFC 3261 §12.2.1.1)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    build_topology_hiding_contact,
    topology_hiding_state_of_leg,
)
from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri

MAX_FORWARDS = 70
# Extra headers of a generated request must be complete header lines.
HEADER_LINES_PATTERN = re.compile(rb"(?:[A-Za-z0-9.!%*_+`'~-]+:[^\r\n\0]*\r\n)+")


@dataclass(frozen=True, slots=True)
class InDialogDestination:
    """Routing of an in-dialog request to one party: Request-URI, Route, next hop and socket."""

    request_uri: bytes
    routes: tuple[bytes, ...]
    next_hop: bytes  # a URI
    socket: bytes  # our listening socket facing that party


@dataclass(frozen=True, slots=True)
class HeadersAndBody:
    """Extra header lines and body for a generated in-dialog request."""

    headers: bytes = b""
    body: bytes = b""
    content_type: bytes = b"application/sdp"


_EMPTY_REQUEST_CONTENT = HeadersAndBody()


def in_dialog_destination_of(party: Leg) -> InDialogDestination:
    """Return the Request-URI, Route, next hop and socket for an in-dialog request to `party`.

    If the party is behind NAT and has no route set, the next hop is its real address instead of the
    private address in its Contact. Raise `BadMessage` if the party's remote target is unknown.
    """
    if not party.contact:
        raise BadMessage("the remote target of the dialog is not known")
    routes = tuple(split_commas(party.route_set)) if party.route_set else ()
    if not routes:
        next_hop = b"sip:" + party.nat_address if party.nat_address else party.contact
        return InDialogDestination(party.contact, (), next_hop, party.socket)
    first_uri = parse_name_addr(routes[0]).uri
    if parse_uri(first_uri).lr:
        return InDialogDestination(party.contact, routes, first_uri, party.socket)
    # A strict router goes into the Request-URI, and the remote target last into Route.
    return InDialogDestination(first_uri, (*routes[1:], b"<" + party.contact + b">"), first_uri, party.socket)


def build_in_dialog_request(
    record: DialogRecord,
    callee_leg: Leg,
    to_caller: bool,
    method: str,
    cseq: int,
    destination: InDialogDestination,
    via_line: bytes,
    headers_and_body: HeadersAndBody = _EMPTY_REQUEST_CONTENT,
    contact_host: bytes = b"",
) -> bytes:
    """Build an in-dialog request to the caller if `to_caller` is True, or else to `callee_leg`.

    `via_line` is this server's complete Via line. The From and To URIs are the ones that the
    recipient has seen before, which differ between the parties if the policy rewrote them.
    `contact_host` replaces the host, port and parameters of the Contact, for a gateway with `our_name`.
    """
    method_name = method.encode()
    call_id = record.call_id if to_caller else record.callee_call_id or record.call_id
    if to_caller:
        sender = _name_addr_line(record.to_uri, callee_leg.tag)
        receiver = _name_addr_line(record.from_uri, record.caller.tag)
    else:
        sender = _name_addr_line(record.mangled_from_uri or record.from_uri, record.caller.tag)
        receiver = _name_addr_line(record.mangled_to_uri or record.to_uri, callee_leg.tag)
    lines = [
        b"%b %b SIP/2.0\r\n" % (method_name, destination.request_uri),
        via_line,
        b"Max-Forwards: %d\r\n" % MAX_FORWARDS,
        b"Route: " + b", ".join(destination.routes) + b"\r\n" if destination.routes else b"",
        b"From: " + sender,
        b"To: " + receiver,
        b"Call-ID: " + call_id + b"\r\n",
        b"CSeq: %d %b\r\n" % (cseq, method_name),
        _contact_line(record, callee_leg, to_caller, method, contact_host),
        headers_and_body.headers,
        b"Content-Type: " + headers_and_body.content_type + b"\r\n" if headers_and_body.body else b"",
        b"Content-Length: %d\r\n\r\n" % len(headers_and_body.body),
        headers_and_body.body,
    ]
    return b"".join(lines)


def _name_addr_line(uri: bytes, tag: bytes) -> bytes:
    return b"<%b>;tag=%b\r\n" % (uri, tag) if tag else b"<%b>\r\n" % uri


def _contact_line(record: DialogRecord, callee: Leg, to_caller: bool, method: str, host: bytes) -> bytes:
    """Return the Contact line for an in-dialog request that this server sends for a party. It
    repeats the Contact that the recipient knows, so that the remote target does not change (RFC
    3261 §12.2.1.1).
    """
    contact = callee.contact if to_caller else record.caller.contact
    hiding_state = topology_hiding_state_of_leg(record, callee) if record.topology_hiding else None
    if hiding_state is not None:
        direction = DIRECTION_TO_CALLEE if to_caller else DIRECTION_TO_CALLER
        return b"Contact: %b\r\n" % build_topology_hiding_contact(hiding_state, direction, contact)
    if method == "BYE" or method == "ACK":
        return b""
    if host:
        contact = b"".join(contact.rpartition(b"@")[:2] if b"@" in contact else [b"sip:"]) + host
    return b"Contact: <%b>\r\n" % contact if contact else b""
