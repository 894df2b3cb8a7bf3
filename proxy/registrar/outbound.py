"""The registrar's confirmation that it uses SIP Outbound for a registration (RFC 5626 §6)."""

from __future__ import annotations

from typing import Final

from proxy.errors import BadMessage
from proxy.registrar.registration import contact_reg_id
from proxy.sip.header_ids import CONTACT, PATH, REQUIRE, SUPPORTED
from proxy.sip.headers import parse_contacts, parse_routes
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

REQUIRE_OUTBOUND: Final = b"Require: outbound\r\n"


def require_outbound_line(request: Message, accepts_path: bool) -> bytes:
    """Return the Require line for the 200 to a REGISTER; empty if Outbound does not apply.

    It applies if the phone supports it and registers a flow, and the first hop keeps that flow:
    either this server, or an edge proxy whose Path has the `ob` parameter.
    """
    options = [each.lower() for each in (*request.values(SUPPORTED), *request.values(REQUIRE))]
    if b"outbound" not in options:
        return b""
    if not any(contact_reg_id(each) for each in parse_contacts(request.headers(CONTACT))):
        return b""
    if request.via_count == 1 or (accepts_path and _has_outbound_edge(request)):
        return REQUIRE_OUTBOUND
    return b""


def _has_outbound_edge(request: Message) -> bool:
    """Return True if an entry of a REGISTER's Path has the `ob` parameter."""
    try:
        hops = [parse_uri(each.uri) for each in parse_routes(request.values(PATH))]
    except BadMessage:
        return False
    return any(hop.param(b"ob") is not None for hop in hops)
