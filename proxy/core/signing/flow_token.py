"""Flow tokens (RFC 5626 §5.2): each party's real address, carried in our Record-Route.

Requests to a phone behind NAT must go to its source address, whatever its Contact says. The
Route header of each party's in-dialog requests therefore carries the other party's address:

    <sip:192.0.2.100:5060;lr;callee=203.0.113.8:5062~0123456789abcdef;k=0123456789abcdef>

A token is signed for its call and for the Contact that it replaces. If a party later sends another
Contact, the token no longer applies.
"""

from __future__ import annotations

import re

import cython

from proxy.constants import SIP_PORT
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, uri_with

if not cython.compiled:
    from proxy.core.signing.signer import matches_hex16
    from proxy.sip.grammar import find_byte, find_text, scan_number, slice_bytes, slice_equals

    # Characters that a URI parameter cannot contain, and their replacements.
    ESCAPE_TABLE = bytes.maketrans(b";=", b"~+")
    UNESCAPE_TABLE = bytes.maketrans(b"~+", b";=")

    def _format_flow_token(param_prefix: bytes, nat_address: bytes, mac: int) -> bytes:
        """Build a flow token from its parameter prefix, address and MAC."""
        return b"%b%b~%016x" % (param_prefix, nat_address.translate(ESCAPE_TABLE), mac)

    def _unescape_flow_address(tokens: bytes, start: int, end: int) -> bytes:
        """Return the unescaped address between two offsets of a flow token."""
        return tokens[start:end].translate(UNESCAPE_TABLE)


CALLER_FLOW_TOKEN_PARAM = b";caller="
CALLEE_FLOW_TOKEN_PARAM = b";callee="
CALLEE_CONTACT_TOKEN_PARAM = b";callee-contact="
ROUTE_SIGNATURE_PARAM = b";k="
_MAC_HEX_DIGITS = 16
_TRANSPORT_PARAMS_PATTERN = re.compile(rb";(?:transport|flow)=[^;@]*(?=;|$)", re.IGNORECASE)


def build_flow_token(
    signer: BranchAndRouteSigner, param_prefix: bytes, call_id: bytes, contact: bytes, nat_address: bytes
) -> bytes:
    """Build a flow token: a signed Record-Route parameter with the real address of a party.

    `nat_address` is the address at which the party is reached through NAT, and `contact` its
    Contact URI. `param_prefix` is the parameter's prefix, `;caller=` or `;callee=`.
    """
    return _format_flow_token(param_prefix, nat_address, _flow_token_mac(signer, call_id, contact, nat_address))


def nat_address_from_flow_tokens(
    signer: BranchAndRouteSigner, tokens: bytes, param_prefix: bytes, call_id: bytes, contact: bytes
) -> bytes:
    """Return a party's real (NAT) address from the flow tokens in a Route entry. The result is
    empty if no token is validly signed for this Call-ID and Contact.
    """
    offset = find_text(tokens, param_prefix)
    while offset >= 0:
        start = offset + len(param_prefix)
        end = find_byte(tokens, start, len(tokens), ord(";"))
        if end < 0:
            end = len(tokens)
        if end - start > _MAC_HEX_DIGITS and tokens[end - _MAC_HEX_DIGITS - 1] == ord("~"):
            nat_address = _unescape_flow_address(tokens, start, end - _MAC_HEX_DIGITS - 1)
            if matches_hex16(tokens, end - _MAC_HEX_DIGITS, _flow_token_mac(signer, call_id, contact, nat_address)):
                return nat_address
        tokens = slice_bytes(tokens, end, len(tokens))
        offset = find_text(tokens, param_prefix)
    return b""


def _flow_token_mac(signer: BranchAndRouteSigner, call_id: bytes, contact: bytes, nat_address: bytes) -> int:
    """Return the message authentication code (MAC) of a flow token. It covers the Call-ID, the host
    and port of the Contact, and the party's NAT address.
    """
    p = contact
    size = len(contact)
    start = end = find_byte(p, 0, size, ord("@")) + 1
    while end < size and (48 <= p[end] <= 57 or p[end] == ord(".")):
        end += 1
    if 0 < start < end < size and p[end] == ord(":"):  # fast path for an IPv4 address
        params_start = find_byte(p, end, size, ord(";"))
        port = scan_number(p, end + 1, params_start if params_start >= 0 else size, 65_535)
        if port > 0:
            return signer.flow_token_mac(call_id, slice_bytes(contact, start, end), port, nat_address)
    uri = parse_uri(contact)
    return signer.flow_token_mac(call_id, uri.host, uri.port or SIP_PORT, nat_address)


def build_edits_to_add_callee_flow_token(
    signer: BranchAndRouteSigner, own_record_route_prefix: bytes, response: Message, contact: bytes, nat_address: bytes
) -> tuple[tuple[int, bytes | None], ...]:
    """Return the header edits that add the callee's flow token to a response's Record-Route.

    The token carries `nat_address`, the NAT address of the callee whose Contact URI is `contact`.
    A proxy may give each party a different Record-Route (RFC 3261 §16.7 step 8).

    `own_record_route_prefix` is the start of this server's Record-Route entry. The result is one
    (header index, new value) pair, or empty if that entry is not the top one.
    """
    index = response.first_header_index(RECORD_ROUTE)
    if index < 0 or not contact:
        return ()
    start = response.value_start[index]
    if not slice_equals(response.data, start, start + len(own_record_route_prefix), own_record_route_prefix):
        return ()
    value = response.value(index)
    token = build_flow_token(signer, CALLEE_FLOW_TOKEN_PARAM, response.call_id, contact, nat_address)
    offset = find_text(value, ROUTE_SIGNATURE_PARAM)
    if offset < 0 or token in value:
        return ()
    return ((index, value[:offset] + token + value[offset:]),)


def sign_callee_contact(signer: BranchAndRouteSigner, message: Message, contact: bytes, host: bytes) -> bytes:
    """Return a signed Record-Route parameter which proves that a Contact came from the callee.

    A caller could dial a new number by putting it into the Request-URI of an in-dialog request.
    With this parameter, a node can detect that even if it has no record of the dialog.

    Args:
        message: The callee's 2xx or a later request from the caller; it supplies the Call-ID and
            From tag.
        contact: The Contact URI in the 2xx. Only its user part is signed.
        host: The host that sent the 2xx, which is signed too.
    """
    signed_data = b"%b%b %b" % (CALLEE_CONTACT_TOKEN_PARAM, parse_uri(contact).user, host)
    return CALLEE_CONTACT_TOKEN_PARAM + signer.sign_record_route(message.call_id, message.from_tag, signed_data)


def rewrite_contact_with_nat_address(contact_uri: bytes, nat_address: bytes) -> bytes:
    """Return a Contact value whose host and port are replaced by `nat_address`.

    This is used for a party whose NAT mapping has changed.
    """
    hostport, _, params = nat_address.partition(b";")
    host, _, port = hostport.rpartition(b":")
    uri = uri_with(parse_uri(contact_uri), None, host, int(port))
    if params:  # a parameter must not occur twice (RFC 3261 §19.1.1)
        uri = _TRANSPORT_PARAMS_PATTERN.sub(b"", uri) + b";" + params
    return b"<" + uri + b">"
