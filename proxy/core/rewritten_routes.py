"""Our Record-Route entries whose address the next hop has changed.

With `rewrite_contact`, Asterisk puts the source address of a request into its top Record-Route. That is not a listener
if this server has opened a connection, or is behind NAT. The signature still identifies the entry, but it is not
enough alone, because all nodes of a cluster sign alike.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.privacy import is_trusted_address
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.headers import NameAddr
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri

_SIGNED_ENTRY: Final = re.compile(rb"(?P<address><sips?:[^<>]*?;lr)(?P<params>[^<>]*);k=(?P<signature>[0-9a-f]{16})>")
_DIALOG_ID: Final = re.compile(rb";did=([^;]*)")


def is_position_of_own_route(forwarding: ForwardingState, routes: list[NameAddr]) -> bool:
    """Return True if the next Route entry to be processed is this node's, provided that its signature is valid."""
    first = parse_uri(routes[0].uri)
    if forwarding.own_route_count:  # the second of a pair (RFC 5658)
        return forwarding.own_route_count == 1 and first.param(b"r2") is not None
    worker = forwarding.worker
    return worker.server_identity.is_local_user_uri(first) or is_trusted_address(worker, forwarding.source)


def restore_record_route(signer: BranchAndRouteSigner, response: Message, own_prefix: bytes) -> Message:
    """Put `own_prefix`, which a response lacks, back into its top Record-Route if that has our signature."""
    entry = _SIGNED_ENTRY.match(response.header(RECORD_ROUTE) or b"")
    if entry is None:
        return response
    dialog_id = b"".join(_DIALOG_ID.findall(entry["params"]))
    if not signer.verify_record_route_signature(entry["signature"], 0, response.call_id, response.from_tag, dialog_id):
        return response
    return parse(response.data.replace(entry[0], own_prefix + entry[0][entry.end("address") :], 1))
