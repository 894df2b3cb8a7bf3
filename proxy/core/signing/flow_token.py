"""Flow tokens (RFC 5626 §5.2): where a side of a call really is, in our Record-Route.

What is sent to a phone behind a NAT has to go where its messages come from, whatever its Contact
says. Our Record-Route travels with the call, so each side brings back where the other one is:

    <sip:192.0.2.100:5060;lr;callee=203.0.113.8:5062~0123456789abcdef;k=0123456789abcdef>

A token is signed for its call and for the Contact that it stands in for: a side that names another
place later on is looked for there.
"""

from __future__ import annotations

import re

import cython

from proxy.constants import SIP_PORT
from proxy.core.signing.signer import Signer
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, uri_with

if not cython.compiled:
    from proxy.core.signing.signer import has_digits
    from proxy.sip.grammar import cut, find_byte, find_text, same_text, scan_number

    # What a parameter of a URI may not hold, and what stands there for it.
    WRITTEN = bytes.maketrans(b";=", b"~+")
    READ = bytes.maketrans(b"~+", b";=")

    def written(side: bytes, reach: bytes, mac: int) -> bytes:
        """A token, signed so."""
        return b"%b%b~%016x" % (side, reach.translate(WRITTEN), mac)

    def read(tokens: bytes, start: int, end: int) -> bytes:
        """The place that stands there in a token."""
        return tokens[start:end].translate(READ)


CALLER = b";caller="
CALLEE = b";callee="
COOKIE_IS = b";k="
MAC_BYTES = 16
WAY = re.compile(rb";(?:transport|flow)=[^;@]*(?=;|$)", re.IGNORECASE)


def flow_token(signer: Signer, side: bytes, call_id: bytes, contact: bytes, reach: bytes) -> bytes:
    """The parameter that says where whoever has this Contact is reached."""
    return written(side, reach, mac_of(signer, call_id, contact, reach))


def reach_in(signer: Signer, tokens: bytes, side: bytes, call_id: bytes, contact: bytes) -> bytes:
    """Where the tokens of a Route say that this Contact is reached; nothing if they do not."""
    at = find_text(tokens, side)
    while at >= 0:
        start = at + len(side)
        end = find_byte(tokens, start, len(tokens), ord(";"))
        if end < 0:
            end = len(tokens)
        if end - start > MAC_BYTES and tokens[end - MAC_BYTES - 1] == ord("~"):
            reach = read(tokens, start, end - MAC_BYTES - 1)
            if has_digits(tokens, end - MAC_BYTES, mac_of(signer, call_id, contact, reach)):
                return reach
        tokens = cut(tokens, end, len(tokens))
        at = find_text(tokens, side)
    return b""


def mac_of(signer: Signer, call_id: bytes, contact: bytes, reach: bytes) -> int:
    """The signature of a token."""
    p = contact
    size = len(contact)
    start = end = find_byte(p, 0, size, ord("@")) + 1
    while end < size and (48 <= p[end] <= 57 or p[end] == ord(".")):
        end += 1
    if 0 < start < end < size and p[end] == ord(":"):  # an IPv4 address, as nearly always
        after = find_byte(p, end, size, ord(";"))
        port = scan_number(p, end + 1, after if after >= 0 else size, 65_535)
        if port > 0:
            return signer.flow_mac(call_id, cut(contact, start, end), port, reach)
    uri = parse_uri(contact)
    return signer.flow_mac(call_id, uri.host, uri.port or SIP_PORT, reach)


def tell_caller(
    signer: Signer, route: bytes, response: Message, contact: bytes, reach: bytes
) -> tuple[tuple[int, bytes | None], ...]:
    """How a response says where the callee is, in `route`, our Record-Route, if that is on top.

    A proxy may give either side another Record-Route of its own (RFC 3261 §16.7 step 8).
    """
    index = response.first_of(RECORD_ROUTE)
    if index < 0 or not contact:
        return ()
    start = response.value_start[index]
    if not same_text(response.data, start, start + len(route), route):
        return ()
    value = response.value(index)
    token = flow_token(signer, CALLEE, response.call_id, contact, reach)
    at = find_text(value, COOKIE_IS)
    if at < 0 or token in value:
        return ()
    return ((index, value[:at] + token + value[at:]),)


def contact_at(contact: bytes, reach: bytes) -> bytes:
    """The Contact of a side that has moved behind its NAT since our Record-Route was made."""
    hostport, _, params = reach.partition(b";")
    host, _, port = hostport.rpartition(b":")
    uri = uri_with(parse_uri(contact), None, host, int(port))
    if params:  # none may stand twice (RFC 3261 §19.1.1)
        uri = WAY.sub(b"", uri) + b";" + params
    return b"<" + uri + b">"
