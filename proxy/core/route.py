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
from proxy.sip.headers import NameAddr, parse_name_addr, parse_routes
from proxy.sip.uri import Uri, find_uri_param, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import contains_text, ranges_equal, slice_bytes, slice_equals

_ROUTE_COOKIE_BYTES = 16


def remove_own_routes(forwarding_state: ForwardingState) -> bool:
    """Remove this server's own entries from a request's Route (RFC 3261 §16.4).

    Return True if the request belongs to a dialog that was routed through this server. That is so
    if a removed entry has a valid signature, or else if the request matches a tracked dialog.

    If a strict router has put this server's entry into the Request-URI, the real Request-URI is
    first restored from the last Route value.
    """
    values = forwarding_state.message.values(ROUTE)
    routes: list[NameAddr] = parse_routes(values)
    is_signed = _undo_strict_routing(forwarding_state, routes)
    did: bytes | None = None
    while forwarding_state.own_route_count < len(routes):
        params, listener = _read_own_route(forwarding_state, routes, is_signed)
        if params is None:
            break
        forwarding_state.own_route_count += 1
        if not is_signed:
            is_signed = _has_valid_route_signature(forwarding_state, params)
        if not is_signed and not did:
            did = find_uri_param(params, b"did")
        if contains_text(params, b"calle") or contains_text(params, b"names=") or contains_text(params, b"phone="):
            forwarding_state.flow_tokens += b";" + params
        # The second of our two Record-Route or Path entries names the outgoing listener (RFC 5658).
        if is_signed or contains_text(forwarding_state.flow_tokens, b";phone="):
            forwarding_state.outgoing_listener = listener
    if values and not forwarding_state.drops_last_route_value:
        forwarding_state.remaining_routes = values[forwarding_state.own_route_count :]
    if is_signed and contains_text(forwarding_state.flow_tokens, CALLER_CONTACT_TOKEN_PARAM):
        forwarding_state.put_caller_contact_in_request_uri()
    return is_signed or (forwarding_state.own_route_count > 0 and _matches_tracked_dialog(forwarding_state, did or b""))


def _undo_strict_routing(forwarding_state: ForwardingState, routes: list[NameAddr]) -> bool:
    """Take the target from the end of `routes` if a strict router has put our entry into the Request-URI.

    Return True if it has, and that entry has a valid signature.
    """
    if contains_text(forwarding_state.request_uri, b"@"):  # our entries have no user part
        return False
    identity, request_uri = forwarding_state.worker.server_identity, parse_uri(forwarding_state.request_uri)
    if not _is_own_record_route(identity, request_uri):
        return False
    if not routes or (request_uri.param(b"r2") and b";r2=on;" in routes[-1].uri):
        _replace_lost_target(forwarding_state, request_uri, routes)
        return False
    if _is_bridged_uri(identity, request_uri, routes):
        return False
    forwarding_state.request_uri = routes.pop().uri
    forwarding_state.drops_last_route_value = True
    return _has_valid_route_signature(forwarding_state, request_uri.params)


def _replace_lost_target(forwarding_state: ForwardingState, own_entry: Uri, routes: list[NameAddr]) -> None:
    """Move our entry from the Request-URI back to the end of `routes`, and take the target from To.

    If a phone's Contact names its domain, that domain's proxy takes a request to it for the work of a strict router,
    and replaces the Contact with the last Route entry. The dialog record or the flow token then finds the phone.
    """
    message = forwarding_state.message
    if message.to_tag and own_entry.lr and _has_valid_route_signature(forwarding_state, own_entry.params):
        routes.append(parse_name_addr(b"<" + forwarding_state.request_uri + b">"))
        forwarding_state.replace_route(message.to_uri, [])


def _read_own_route(
    forwarding_state: ForwardingState, routes: list[NameAddr], follows_signed_entry: bool
) -> tuple[bytes | None, int]:
    """Return the URI parameters and the listener of the next Route entry. The parameters are None unless it is ours."""
    identity, listener = forwarding_state.worker.server_identity, forwarding_state.listener
    route: NameAddr = routes[forwarding_state.own_route_count]
    prefix: bytes = identity.record_route_prefixes[listener]  # from "<" to ";lr"
    text, size = route.uri, len(prefix) - 1
    if len(text) > size and text[size] == ord(";") and ranges_equal(text, 0, prefix, 1, size):
        return slice_bytes(text, size + 1, len(text)), listener
    uri = parse_uri(text)
    # Path and Service-Route entries often have a user part, as in <sip:term@proxy;lr>.
    if uri.user and not uri.lr:
        return None, listener
    if not identity.is_ours(uri) and not (
        contains_text(uri.params, b"k=")
        and is_position_of_own_route(forwarding_state, routes)
        and _has_valid_route_signature(forwarding_state, uri.params)
    ):
        return None, listener
    # All our Record-Route entries are signed. An unsigned one that only names a local domain
    # belongs to another proxy of that domain, such as an edge proxy.
    if follows_signed_entry and not (uri.param(b"k") or identity.is_listening_address(uri.host, uri.port)):
        return None, listener
    return uri.params, identity.listener_for_route_uri(uri, listener)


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


def _has_valid_route_signature(forwarding_state: ForwardingState, params: bytes) -> bool:
    """Return True if the parameters of our Route URI have a valid signature for the caller's or callee's request."""
    cookie = find_uri_param(params, b"k")
    if cookie is None or len(cookie) != _ROUTE_COOKIE_BYTES:
        return False
    did = find_uri_param(params, b"did") or b""
    message, signer = forwarding_state.message, forwarding_state.worker.branch_and_route_signer
    is_from_caller = signer.verify_record_route_signature(cookie, 0, message.call_id, message.from_tag, did)
    forwarding_state.is_sent_by_caller = is_from_caller
    if not is_from_caller and not signer.verify_record_route_signature(cookie, 0, message.call_id, message.to_tag, did):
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
