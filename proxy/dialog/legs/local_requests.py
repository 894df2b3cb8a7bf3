"""In-dialog requests that the proxy generates on behalf of a party (RFC 3261 §12.2.1.1)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    build_topology_hiding_contact,
    read_hiding_state,
)
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri

MAX_FORWARDS = 70
_MAX_FORWARDS_LINE = b"Max-Forwards: %d\r\n" % MAX_FORWARDS
# Without UPDATE, because the party's next peer may not support it; a re-INVITE always works.
B2BUA_ALLOW_LINE = b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, PRACK, INFO, NOTIFY, REFER, MESSAGE\r\n"
# Extra headers of a generated request must be complete header lines.
HEADER_LINES_PATTERN = re.compile(rb"(?:[A-Za-z0-9.!%*_+`'~-]+:[^\r\n\0]*\r\n)+")


class InDialogDestination:
    """The Request-URI and Route values of an in-dialog request, and the URI of its next hop."""

    def __init__(self, request_uri: bytes, routes: tuple[bytes, ...], next_hop: bytes) -> None:
        self.request_uri, self.routes, self.next_hop = request_uri, routes, next_hop


@dataclass(frozen=True, slots=True)
class HeadersAndBody:
    """Extra header lines and body for a generated in-dialog request."""

    headers: bytes = b""
    body: bytes = b""
    content_type: bytes = b"application/sdp"
    contact_parameters: bytes = b""


NO_CONTENT = HeadersAndBody()
_builder = BytesBuilder()


def in_dialog_destination_of(contact: bytes, route_set: bytes, nat_address: bytes) -> InDialogDestination:
    """Return the Request-URI, Route and next hop of an in-dialog request.

    Without a route set, a `nat_address` replaces the Contact as the next hop. Raise `BadMessage` if `contact` is empty.
    """
    if not contact:
        raise BadMessage("the remote target of the dialog is not known")
    routes = tuple(split_commas(route_set)) if route_set else ()
    if not routes:
        return InDialogDestination(contact, (), b"sip:" + nat_address if nat_address else contact)
    first_uri = parse_name_addr(routes[0]).uri
    if parse_uri(first_uri).lr:
        return InDialogDestination(contact, routes, first_uri)
    # A strict router goes into the Request-URI, and the remote target last into Route.
    return InDialogDestination(first_uri, (*routes[1:], b"<" + contact + b">"), first_uri)


def build_in_dialog_request(
    recipient: Party,
    method: str,
    cseq: int,
    destination: InDialogDestination,
    via_line: bytes,
    content: HeadersAndBody,
    contact_host: bytes = b"",
) -> bytes:
    """Build an in-dialog request to a party, on behalf of the other. `via_line` is this server's complete Via line.

    `contact_host` replaces the host, port and parameters of the Contact, for a gateway with `our_name`.
    """
    call, method_name = recipient.dialog, method.encode()
    sender, receiver = build_from_and_to_headers(recipient)
    call_id = call.call_id if recipient.is_caller else call.callee_call_id or call.call_id
    route = b"Route: " + b", ".join(destination.routes) + b"\r\n" if destination.routes else b""
    contact = _contact_line(recipient.other, method, contact_host)
    if content is not NO_CONTENT and content.contact_parameters and contact:
        contact = contact[:-2] + content.contact_parameters + b"\r\n"
    content_type = b"Content-Type: " + content.content_type + b"\r\n" if content.body else b""
    _builder.reset()
    for part in (
        method_name, b" ", destination.request_uri, b" SIP/2.0\r\n", via_line, _MAX_FORWARDS_LINE, route,
        b"From: ", sender, b"\r\nTo: ", receiver, b"\r\nCall-ID: ", call_id, b"\r\nCSeq: ",
    ):  # fmt: skip
        _builder.add(part)
    _builder.add_number(cseq)
    for part in (b" ", method_name, b"\r\n", contact, content.headers, content_type, b"Content-Length: "):
        _builder.add(part)
    _builder.add_number(len(content.body))
    _builder.add(b"\r\n\r\n")
    return _builder.to_bytes() + content.body


def build_from_and_to_headers(recipient: Party) -> tuple[bytes, bytes]:
    """Return the From and To values of a request to a party. A callee knows the URIs as the policy rewrote them."""
    call = recipient.dialog
    if recipient.is_caller:
        sender, receiver = call.to_uri, call.from_uri
    else:
        sender, receiver = call.mangled_from_uri or call.from_uri, call.mangled_to_uri or call.to_uri
    return _name_addr(sender, recipient.other.tag), _name_addr(receiver, recipient.tag)


def _name_addr(uri: bytes, tag: bytes) -> bytes:
    return b"".join((b"<", uri, b">;tag=" if tag else b">", tag))


def _contact_line(sender: Party, method: str, host: bytes) -> bytes:
    """Return the Contact line for an in-dialog request that this server sends for a party. It
    repeats the Contact that the recipient knows, so that the remote target does not change (RFC
    3261 §12.2.1.1).
    """
    contact, hiding_state = sender.contact, read_hiding_state(sender)
    if hiding_state is not None:
        direction = DIRECTION_TO_CALLER if sender.is_caller else DIRECTION_TO_CALLEE
        return b"Contact: %b\r\n" % build_topology_hiding_contact(hiding_state, direction, contact)
    if method == "BYE" or method == "ACK":
        return b""
    if host:
        contact = b"".join(contact.rpartition(b"@")[:2] if b"@" in contact else [b"sip:"]) + host
    return b"Contact: <%b>\r\n" % contact if contact else b""
