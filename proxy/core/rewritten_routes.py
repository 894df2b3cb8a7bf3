"""Our Record-Route entries that the next hop has omitted from its response, or whose address it has changed.

With `rewrite_contact`, Asterisk puts the source address of a request into its top Record-Route. That is not a listener
if this server has opened a connection, or is behind NAT. The signature still identifies the entry, but it is not
enough alone, because all nodes of a cluster sign alike.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.core.branch import Branch
from proxy.core.forwarding import ForwardingState
from proxy.core.local_names import ServerIdentity
from proxy.core.privacy import is_trusted_address
from proxy.core.response_context import ResponseContext
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.headers import NameAddr
from proxy.sip.message import Message, parse
from proxy.sip.uri import Uri, parse_uri

_SIGNED_ENTRY: Final = re.compile(rb"(?P<address><sips?:[^<>]*?;lr)(?P<params>[^<>]*);k=(?P<signature>[0-9a-f]{16})>")
_DIALOG_ID: Final = re.compile(rb";did=([^;]*)")


def has_own_host(identity: ServerIdentity, uri: Uri) -> bool:
    """Return True if a URI has the host of one of our listeners, whatever its port is."""
    return any(host == uri.host for host, _ in identity.local_host_ports)


def is_position_of_own_route(forwarding: ForwardingState, routes: list[NameAddr]) -> bool:
    """Return True if the next Route entry to be processed is this node's, provided that its signature is valid."""
    first = parse_uri(routes[0].uri)
    if forwarding.own_route_count:  # the second of a pair (RFC 5658)
        return forwarding.own_route_count == 1 and first.param(b"r2") is not None
    worker = forwarding.worker
    return has_own_host(worker.server_identity, first) or is_trusted_address(worker, forwarding.source)


def restore_record_route(fork: ResponseContext, branch: Branch, response: Message, own_prefix: bytes) -> Message:
    """Repair a 1xx or 2xx that lacks our Record-Route entry, which starts with `own_prefix`."""
    if response.has(RECORD_ROUTE):
        signer = fork.worker.branch_and_route_signer
        return response if fork.is_in_dialog else _restore_address(signer, response, own_prefix)
    # Some callees do not copy the header (RFC 3261 §12.1.1). The caller's ACK and BYE would then lack our Route.
    creates_dialog = not fork.is_in_dialog and not fork.hides_topology and response.cseq_method == "INVITE"
    # In a dialog it need not be copied, but without it `rewrite_contact` makes this server the remote target.
    refreshes_target = fork.is_in_dialog and response.cseq_method in ("NOTIFY", "SUBSCRIBE")
    if fork.final_status or not (creates_dialog or refreshes_target):
        return response
    request = parse(fork.forwarding.build_branch_request(branch.target, branch.via_branch, branch.listener, 0))
    lines = b"".join(b"\r\nRecord-Route: " + value for value in request.headers(RECORD_ROUTE))
    return parse(response.data.replace(b"\r\n\r\n", lines + b"\r\n\r\n", 1))


def _restore_address(signer: BranchAndRouteSigner, response: Message, own_prefix: bytes) -> Message:
    """Put `own_prefix` back into a response's top Record-Route, if that has our signature."""
    entry = _SIGNED_ENTRY.match(response.header(RECORD_ROUTE) or b"")
    if entry is None:
        return response
    dialog_id = b"".join(_DIALOG_ID.findall(entry["params"]))
    if not signer.verify_record_route_signature(entry["signature"], 0, response.call_id, response.from_tag, dialog_id):
        return response
    return parse(response.data.replace(entry[0], own_prefix + entry[0][entry.end("address") :], 1))
