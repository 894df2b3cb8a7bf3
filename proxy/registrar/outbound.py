"""The registrar's confirmation that it uses SIP Outbound for a registration (RFC 5626 §6)."""

from __future__ import annotations

from typing import Final

import cython

from proxy.errors import BadMessage
from proxy.registrar.registration import contact_reg_id
from proxy.sip.header_ids import CONTACT, PATH, REQUIRE, SUPPORTED
from proxy.sip.headers import parse_contacts, parse_routes
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.sip.grammar import equals_ignore_case

_REQUIRE_OUTBOUND_HEADER: Final = b"Require: outbound\r\n"


def build_require_outbound_header(request: Message, accepts_path: bool) -> bytes:
    """Return `Require: outbound` for the 200 to a REGISTER, or b"" if SIP Outbound is not used.

    Outbound (RFC 5626) is used if all of these hold:

    - The REGISTER has the option tag `outbound`.
    - One of its contacts has an instance and a reg-id.
    - The first hop is this server, or an edge proxy whose Path has the `ob` parameter. The Path
      counts only if `accepts_path` is True.
    """
    if not _has_outbound_option_tag(request, SUPPORTED) and not _has_outbound_option_tag(request, REQUIRE):
        return b""
    if request.via_count > 1 and not (accepts_path and _has_path_with_ob_param(request)):
        return b""
    for contact in parse_contacts(request.headers(CONTACT)):
        if contact_reg_id(contact):
            return _REQUIRE_OUTBOUND_HEADER
    return b""


def _has_outbound_option_tag(request: Message, header: int) -> bool:
    """Return True if a Supported or Require header has the option tag `outbound`."""
    data = request.data
    index = request.first_header_index(header)
    while index >= 0:
        # Search in place first, because most REGISTERs have a Supported header without this tag.
        for start in range(request.value_start[index], request.value_end[index] - 7):
            if equals_ignore_case(data, start, start + 8, b"outbound"):
                return b"outbound" in [option.lower() for option in request.values(header)]
        index = request.next_header_index(index)
    return False


def _has_path_with_ob_param(request: Message) -> bool:
    """Return True if an entry of a REGISTER's Path has the `ob` parameter."""
    try:
        hops = [parse_uri(route.uri) for route in parse_routes(request.values(PATH))]
    except BadMessage:
        return False
    return any(hop.param(b"ob") is not None for hop in hops)
