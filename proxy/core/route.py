"""Route preprocessing (RFC 3261 §16.4): removal and verification of our own Route entries.

Each entry is signed. The signature is the `k` parameter, which the code calls the cookie.
"""

from __future__ import annotations

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.local_names import ServerIdentity
from proxy.core.rewritten_routes import is_position_of_own_route
from proxy.core.signing.from_to_token import CALLER_CONTACT_TOKEN_PARAM
from proxy.sip.header_ids import ROUTE
from proxy.sip.headers import NameAddr, parse_routes
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import contains_text, find_byte, slice_bytes, slice_equals

_ROUTE_COOKIE_BYTES = 16


def remove_own_routes(forwarding_state: ForwardingState) -> bool:
    """Remove this server's own entries from a request's Route (RFC 3261 §16.4).

    Return True if the request belongs to a dialog that was routed through this server. That is so
    if a removed entry has a valid signature, or else if the request matches a tracked dialog.

    If a strict router has put this server's entry into the Request-URI, the real Request-URI is
    first restored from the last Route value.
    """
    if try_remove_own_route_fast(forwarding_state):
        return True
    cookie_seen = False
    did: bytes | None = None
    routes: list[NameAddr] = parse_routes(forwarding_state.message.values(ROUTE))
    identity = forwarding_state.worker.server_identity
    request_uri = parse_uri(forwarding_state.request_uri)
    if routes and _is_own_record_route(identity, request_uri) and not _is_bridged_uri(identity, request_uri, routes):
        # a strict router put our Record-Route into the Request-URI and the target last
        cookie_seen = _has_valid_route_signature(forwarding_state, request_uri)
        forwarding_state.request_uri = routes.pop().uri
        forwarding_state.drops_last_route_value = True
    for route in routes[forwarding_state.own_route_count :]:
        uri = parse_uri(route.uri)
        # Path and Service-Route entries often have a user part, as in <sip:term@proxy;lr>.
        if uri.user and not uri.lr:
            break
        if not identity.is_ours(uri) and not (
            contains_text(uri.params, b"k=")
            and is_position_of_own_route(forwarding_state, routes)
            and _has_valid_route_signature(forwarding_state, uri)
        ):
            break
        # All our Record-Route entries are signed. An unsigned one that only names a local domain
        # belongs to another proxy of that domain, such as an edge proxy.
        if cookie_seen and not (uri.param(b"k") or identity.is_listening_address(uri.host, uri.port)):
            break
        forwarding_state.own_route_count += 1
        if not cookie_seen:
            cookie_seen = _has_valid_route_signature(forwarding_state, uri)
            did = did or uri.param(b"did")
        if cookie_seen:
            # the second of our two Record-Routes names the outgoing listener (RFC 5658)
            forwarding_state.outgoing_listener = identity.listener_for_route_uri(uri, forwarding_state.listener)
        if (
            contains_text(uri.params, b"calle")
            or contains_text(uri.params, b"names=")
            or contains_text(uri.params, b"phone=")
        ):
            forwarding_state.flow_tokens += b";" + uri.params
        # the second of two Path entries names the phone's listener
        if contains_text(forwarding_state.flow_tokens, b";phone="):
            forwarding_state.outgoing_listener = identity.listener_for_route_uri(uri, forwarding_state.listener)
    if cookie_seen and contains_text(forwarding_state.flow_tokens, CALLER_CONTACT_TOKEN_PARAM):
        forwarding_state.put_caller_contact_in_request_uri()
    return cookie_seen or (
        forwarding_state.own_route_count > 0 and _matches_tracked_dialog(forwarding_state, did or b"")
    )


def try_remove_own_route_fast(forwarding_state: ForwardingState) -> bool:
    """Remove this server's Route entry without parsing it (fast path); return True on success.

    This works only if the request has a single Route value, exactly as this server wrote it for the
    dialog. Otherwise the result is False.
    """
    message = forwarding_state.message
    index = message.first_header_index(ROUTE)
    if index < 0 or message.next_header_index(index) >= 0 or contains_text(forwarding_state.request_uri, b";k="):
        return False
    data = message.data
    route = forwarding_state.worker.server_identity.record_route_prefixes[forwarding_state.listener]
    start = message.value_start[index]
    own_end = start + len(route)
    end = message.value_end[index]
    offset = end - 20  # ;k=, sixteen digits, >
    if offset < own_end or not slice_equals(data, start, own_end, route):
        return False
    if not slice_equals(data, offset, offset + 3, b";k=") or data[end - 1] != ord(">"):
        return False
    did = tokens = b""
    did_end = own_end
    if offset > own_end + 5 and slice_equals(data, own_end, own_end + 5, b";did="):
        did_end = find_byte(data, own_end + 5, offset + 1, ord(";"))
        did = slice_bytes(data, own_end + 5, did_end)
    if offset > did_end:
        tokens = slice_bytes(data, did_end, offset)
        if not tokens.startswith((b";calle", b";names")) or contains_text(tokens, b">"):
            return False
    if not _verify_route_signature(forwarding_state, data, offset + 3, did):
        return False
    forwarding_state.remove_single_route_header(did, tokens)
    return True


def is_topology_hiding_contact(uri: bytes) -> bool:
    """Return True if a Request-URI looks like a Contact masked by topology hiding."""
    p = uri
    end = len(uri) - 1
    return end > 4 and p[end - 1] == ord("=") and slice_equals(uri, end - 4, end, b";th=")


def _is_own_record_route(identity: ServerIdentity, uri: Uri) -> bool:
    """Return True if a Request-URI is one of our Record-Route URIs."""
    return (
        not uri.user
        and uri.params != b""
        and (uri.param(b"k") is not None or uri.param(b"did") is not None)
        and identity.is_ours(uri)
    )


def _is_bridged_uri(identity: ServerIdentity, uri: Uri, routes: list[NameAddr]) -> bool:
    """Return True for a masked Contact of this server that a server further on has passed through a bridge."""
    return uri.param(b"th") is not None and not identity.is_ours(parse_uri(routes[-1].uri))


def _has_valid_route_signature(forwarding_state: ForwardingState, uri: Uri) -> bool:
    """Return True if this server's Route URI has a valid signature for the request's dialog."""
    cookie = uri.param(b"k")
    if cookie is None or len(cookie) != _ROUTE_COOKIE_BYTES:
        return False
    did = uri.param(b"did") or b""
    if not _verify_route_signature(forwarding_state, cookie, 0, did):
        return False
    forwarding_state.dialog_id = did
    return True


def _matches_tracked_dialog(forwarding_state: ForwardingState, dialog_id: bytes) -> bool:
    """Return True if a request belongs to a tracked dialog despite having no valid cookie.

    The cookie is the signature in this server's Route entry. It is missing if OpenSIPS created the
    dialog, and invalid if the dialog was created under another secret.

    The request is accepted if its Call-ID, both tags and `dialog_id` match the dialog. `dialog_id`
    may be empty only for a dialog from OpenSIPS.
    """
    tracker = forwarding_state.worker.dialog_tracker
    if tracker is None:
        return False
    dialog = tracker.match_dialog(forwarding_state.message, dialog_id)
    if dialog is None or (not dialog_id and dialog.dialog_id_epoch):
        return False
    forwarding_state.dialog_id = dialog.did
    forwarding_state.is_sent_by_caller = dialog.from_caller
    return True


def _verify_route_signature(forwarding_state: ForwardingState, data: bytes, offset: int, dialog_id: bytes) -> bool:
    """Return True if the Route signature at `offset` in `data` is valid for the request's dialog.
    The request may come from either the caller or the callee.
    """
    message = forwarding_state.message
    signer = forwarding_state.worker.branch_and_route_signer
    call_id = message.call_id
    forwarding_state.is_sent_by_caller = signer.verify_record_route_signature(
        data, offset, call_id, message.from_tag, dialog_id
    )
    return forwarding_state.is_sent_by_caller or signer.verify_record_route_signature(
        data, offset, call_id, message.to_tag, dialog_id
    )
