"""In-dialog requests that the proxy generates on behalf of a party (RFC 3261 §12.2.1.1)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.topology_hiding import TO_CALLEE, TO_CALLER, contact_here, hidden_with
from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri

MAX_FORWARDS = 70
# Extra headers of a generated request must be complete header lines.
HEADER_LINES = re.compile(rb"(?:[A-Za-z0-9.!%*_+`'~-]+:[^\r\n\0]*\r\n)+")


@dataclass(frozen=True, slots=True)
class Way:
    """Routing of an in-dialog request to one party: Request-URI, Route, next hop and socket."""

    request_uri: bytes
    routes: tuple[bytes, ...]
    next_hop: bytes  # a URI
    socket: bytes  # our listening socket facing that party


@dataclass(frozen=True, slots=True)
class Content:
    """Extra header lines and body for a generated in-dialog request."""

    headers: bytes = b""
    body: bytes = b""
    content_type: bytes = b"application/sdp"


NOTHING = Content()


def way_to(side: Leg) -> Way:
    """Return the routing to one party; raise `BadMessage` if its remote target is unknown.

    A party behind a NAT is sent to its real address instead of the private one in Contact.
    """
    if not side.contact:
        raise BadMessage("the remote target of the dialog is not known")
    routes = tuple(split_commas(side.routes)) if side.routes else ()
    if not routes:
        next_hop = b"sip:" + side.reached if side.reached else side.contact
        return Way(side.contact, (), next_hop, side.socket)
    first = parse_name_addr(routes[0]).uri
    if parse_uri(first).lr:
        return Way(side.contact, routes, first, side.socket)
    # A strict router goes into the Request-URI, and the remote target last into Route.
    return Way(first, (*routes[1:], b"<" + side.contact + b">"), first, side.socket)


def request_within(
    record: DialogRecord,
    callee: Leg,
    to_caller: bool,
    method: str,
    cseq: int,
    way: Way,
    via: bytes,
    content: Content = NOTHING,
) -> bytes:
    """Build an in-dialog request to the caller or `callee`; `via` is our complete Via line.

    Each party gets the From and To URIs that it has seen before.
    """
    name = method.encode()
    call_id = record.call_id if to_caller else record.callee_call_id or record.call_id
    if to_caller:
        sender = _party(record.to_uri, callee.tag)
        receiver = _party(record.from_uri, record.caller.tag)
    else:
        sender = _party(record.mangled_from_uri or record.from_uri, record.caller.tag)
        receiver = _party(record.mangled_to_uri or record.to_uri, callee.tag)
    lines = [
        b"%b %b SIP/2.0\r\n" % (name, way.request_uri),
        via,
        b"Max-Forwards: %d\r\n" % MAX_FORWARDS,
        b"Route: " + b", ".join(way.routes) + b"\r\n" if way.routes else b"",
        b"From: " + sender,
        b"To: " + receiver,
        b"Call-ID: " + call_id + b"\r\n",
        b"CSeq: %d %b\r\n" % (cseq, name),
        _contact(record, callee, to_caller, method),
        content.headers,
        b"Content-Type: " + content.content_type + b"\r\n" if content.body else b"",
        b"Content-Length: %d\r\n\r\n" % len(content.body),
        content.body,
    ]
    return b"".join(lines)


def _party(uri: bytes, tag: bytes) -> bytes:
    return b"<%b>;tag=%b\r\n" % (uri, tag) if tag else b"<%b>\r\n" % uri


def _contact(record: DialogRecord, callee: Leg, to_caller: bool, method: str) -> bytes:
    """Return the Contact line, which must not change the remote target (RFC 3261 §12.2.1.1)."""
    contact = callee.contact if to_caller else record.caller.contact
    hidden = hidden_with(record, callee) if record.hidden else None
    if hidden is not None:
        side = TO_CALLEE if to_caller else TO_CALLER
        return b"Contact: %b\r\n" % contact_here(hidden, side, contact)
    if method == "BYE" or method == "ACK":
        return b""
    return b"Contact: <%b>\r\n" % contact if contact else b""
