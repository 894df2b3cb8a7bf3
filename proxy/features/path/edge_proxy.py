"""Path support for an edge proxy in front of another registrar (RFC 3327, RFC 5626 §5.1).

The registrar stores our Path with the contact and routes all requests for the phone along it. Any
of our nodes can thus reach the phone's connection or NAT mapping without a table:

    Path: <sip:192.0.2.100:5060;lr;phone=203.0.113.8:40001~transport+tls~flow+1f~0123456789abcdef
           ;contact=10.0.0.7:5061~tls;socket=192.0.2.100:5061~tls;ob>

`phone` is the flow token. It holds the phone's real address, signed together with the host and port
of the phone's Contact.

`contact` repeats that host and port. Normally the Contact comes back as the Request-URI, but a
registrar may replace its host and port by ours (Asterisk's `rewrite_contact`). `contact` needs no
signature, because a forged value would make the flow token invalid.

`socket` is the listener that the phone uses. It is needed for registrars that keep only the first
of two Path entries.

A request without the Path is routed by the token in its Request-URI (upstream_contacts.py).
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

from proxy.core.branch import STATUS_FLOW_FAILED
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature
from proxy.core.next_hop.flows import is_reachable
from proxy.core.signing.binding_token import BINDING_TOKEN_PARAM, read_binding_token, remove_binding_token
from proxy.core.signing.flow_token import build_flow_token, nat_address_from_flow_tokens
from proxy.core.targets import retarget_if_flow_closed
from proxy.errors import BadMessage, RequestRejected
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.path.granted_bindings import copy_register_with_granted_expiry, copy_registrar_without_limits
from proxy.features.path.local_refresh import store_grants
from proxy.features.path.register_fork import RegisterFork
from proxy.features.path.upstream_contacts import add_binding_tokens, find_bindings, is_shared_contact
from proxy.registrar.layout import TARGET_FROM_REGISTRATION_FLAG
from proxy.registrar.lookup import Target, target_for
from proxy.registrar.methods import ALL_METHODS_MASK
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, SUPPORTED
from proxy.sip.headers import parse_contacts, parse_name_addr
from proxy.sip.message import parse
from proxy.sip.uri import Uri, parse_uri

_FLOW_TOKEN_PATH_PARAM: Final = b";phone="
_CONTACT_PATH_PARAM: Final = b";contact="
_SOCKET_PATH_PARAM: Final = b";socket="
# signed instead of a Call-ID, because the token is also used outside the REGISTER
_PATH_TOKEN_ENCRYPTION_CONTEXT: Final = b"path"
# host and port, then the transport
_HOSTPORT_TRANSPORT_PATTERN: Final = rb"([\w.:\[\]-]+)(?:~([a-z]+))?"
_TRANSPORT_PARAM_PATTERN: Final = re.compile(rb";transport=[^;]*", re.IGNORECASE)


def add_path(forwarding_state: ForwardingState, expires: int, contact_mode: str) -> None:
    """Add a Path header with flow tokens to a REGISTER.

    The registrar then sends requests for the phone through this server. `expires` and `contact_mode` are the
    options of `Request.add_path`, or 0 and "".

    Registrars reject Path without `Supported: path`, so that header is added if the phone did not
    send it. Such a phone may reject a response that contains Path.
    `forwarding_state.strips_path_from_response` is therefore set, which removes Path from the
    response.
    """
    message = forwarding_state.message
    signer, nat_address = (
        forwarding_state.worker.branch_and_route_signer,
        forwarding_state.source.hostport_with_uri_params,
    )
    add_binding_tokens(forwarding_state, expires, contact_mode)
    upstream = forwarding_state.upstream_registration
    params: list[bytes] = []
    for contact in parse_contacts(message.headers(CONTACT)):
        # Only the binding leads to the phone if the registrar gets our URI, or keeps the Path for longer.
        if contact.uri and (upstream is None or not upstream.contacts):
            params.append(
                build_flow_token(
                    signer, _FLOW_TOKEN_PATH_PARAM, _PATH_TOKEN_ENCRYPTION_CONTEXT, contact.uri, nat_address
                )
            )
            params.append(_build_hostport_path_param(_CONTACT_PATH_PARAM, parse_uri(contact.uri)))
    listener = forwarding_state.worker.server_identity.contact_address(forwarding_state.listener, b"")
    params.append(_build_hostport_path_param(_SOCKET_PATH_PARAM, parse_uri(b"sip:" + listener)))
    if message.via_count == 1:  # only the first hop has a flow to the phone (RFC 5626 §5.1)
        params.append(b";ob")
    forwarding_state.path_flow_tokens = b"".join(dict.fromkeys(params))
    if b"path" not in [option.lower() for option in message.values(SUPPORTED)]:
        forwarding_state.strips_path_from_response = True
        forwarding_state.header_changes().add(b"Supported", b"path")


class EdgeProxy(Feature):
    """The edge proxy role (RFC 3327): it routes requests from the registrar to phones by this
    server's Path entry or binding token, and keeps their NAT bindings open.
    """

    def __init__(self) -> None:
        # the registrar for accepted bindings, with the worker's rules that it was derived from
        self._registrar: tuple[RegistrarRules, Registrar] | None = None

    def target_from_route_token(self, forwarding_state: ForwardingState) -> Target | None:
        """Return the phone that our Path entry or binding token identifies, with its current connection.

        Raises:
            RequestRejected: With 430 Flow Failed (RFC 5626 §5.3), if the phone has no open connection, or if the Path
                is invalid and the Request-URI leads back to us. With 480, if there is neither a Path nor a binding.
        """
        worker, uri = forwarding_state.worker, forwarding_state.request_uri
        has_path = _FLOW_TOKEN_PATH_PARAM in forwarding_state.flow_tokens
        token = read_binding_token(worker.branch_and_route_signer, uri) if BINDING_TOKEN_PARAM in uri else None
        if token is None:
            return _target_from_path(forwarding_state, uri, b"") if has_path else None
        target = next(iter(find_bindings(worker, token, forwarding_state.message.method)), None)
        if has_path and (target is None or target.push_notification_data is None):
            return _target_from_path(forwarding_state, remove_binding_token(uri), token.aor)
        if target is None:
            raise RequestRejected("Temporarily Unavailable", 480)
        _remove_remaining_routes(forwarding_state)
        router = worker.features.get(RegistrarNodeRouter)
        return target if router is None else router.route_binding(worker, forwarding_state.message, uri, target)

    def select_contacts(self, request: Any, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Return only the bindings that a URI's token names, because a PBX forks to each of its contacts itself."""
        if BINDING_TOKEN_PARAM not in called_uri:
            return contacts
        token = read_binding_token(request.worker.branch_and_route_signer, called_uri)
        if token is None:
            return contacts
        return find_bindings(request.worker, token, request.method)

    def create_fork(self, forwarding_state: ForwardingState) -> Fork | None:
        """Return a `RegisterFork` for a REGISTER with our Path, and None for any other request."""
        return RegisterFork() if forwarding_state.path_flow_tokens else None

    def on_fork_succeeded(self, forwarding_state: ForwardingState) -> None:
        """Store a binding that the registrar has accepted, so that it gets NAT keepalives."""
        if not forwarding_state.path_flow_tokens:
            return
        worker = forwarding_state.worker
        if forwarding_state.source.flow and worker.open_connection_tables is not None:
            worker.open_connection_tables.mark_flow_as_used_by_registration(forwarding_state.source.flow)
        if self._registrar is None or self._registrar[0] is not worker.registrar.rules:
            self._registrar = (worker.registrar.rules, copy_registrar_without_limits(worker.registrar))
        local_address: Address = worker.server_identity.listeners[forwarding_state.listener]
        with suppress(BadMessage):  # the phone already has its 200
            response = parse(worker.transaction_layer.last_response(forwarding_state.message))
            granted = copy_register_with_granted_expiry(forwarding_state.message, response, worker.registrar.rules.push)
            self._registrar[1].save(
                granted, forwarding_state.source, local_address.hostport_with_uri_params, worker.wall_ms
            )
            if forwarding_state.upstream_registration is not None and forwarding_state.upstream_registration.contacts:
                store_grants(forwarding_state, response)


def take_route_to_shared_contact(forwarding_state: ForwardingState) -> bool:
    """Return True for an initial request to a Contact that stands for all of a user's devices, and drop its Route.

    That Route is only the Path of the device that has registered last.
    """
    uri = forwarding_state.request_uri
    if BINDING_TOKEN_PARAM not in uri or forwarding_state.message.to_tag:
        return False
    token = read_binding_token(forwarding_state.worker.branch_and_route_signer, uri)
    if token is None or not is_shared_contact(token):
        return False
    _remove_remaining_routes(forwarding_state)
    return True


def _remove_remaining_routes(forwarding_state: ForwardingState) -> None:
    """Remove the rest of the Path from a request to a binding, which has its own copy."""
    if forwarding_state.get_remaining_routes():
        forwarding_state.own_route_count += len(forwarding_state.get_remaining_routes())
        forwarding_state.replace_route(forwarding_state.request_uri, [])


def _target_from_path(forwarding_state: ForwardingState, request_uri: bytes, aor: bytes) -> Target | None:
    """Return the target for a request that follows our Path. `aor` is that of the phone, if it is known."""
    target = _build_target_from_flow_token(forwarding_state, request_uri)
    if target.received == forwarding_state.source.hostport_with_uri_params:
        return None  # the phone itself uses the Path as its route (RFC 5626 §5.3)
    if forwarding_state.get_remaining_routes():
        return _target_behind_proxy(target, forwarding_state.get_remaining_routes()[0])
    if not target.received:
        if forwarding_state.worker.server_identity.is_ours(parse_uri(target.uri)):
            raise RequestRejected("Flow Failed", STATUS_FLOW_FAILED)
        return None
    # like a local contact, so a large request does not try TCP
    target.methods, target.aor = ALL_METHODS_MASK, aor
    retarget_if_flow_closed(forwarding_state, target)
    if not is_reachable(forwarding_state.worker, target):
        raise RequestRejected("Flow Failed", STATUS_FLOW_FAILED)
    return target


def _build_target_from_flow_token(forwarding_state: ForwardingState, request_uri: bytes) -> Target:
    """Return the target for the phone that the flow token in this server's Path entry names.

    The target has the phone's Contact and real address. The listener that the phone uses becomes
    the request's outgoing listener. Without a valid token, the target is the Request-URI, and
    `Target.received` is empty.
    """
    signer, tokens = forwarding_state.worker.branch_and_route_signer, forwarding_state.flow_tokens
    for uri in (request_uri, *_rebuild_contact_uris_from_path(request_uri, tokens)):
        with suppress(BadMessage):
            if nat_address := nat_address_from_flow_tokens(
                signer, tokens, _FLOW_TOKEN_PATH_PARAM, _PATH_TOKEN_ENCRYPTION_CONTEXT, uri
            ):
                for endpoint in _parse_hostports_in_path_param(tokens, _SOCKET_PATH_PARAM)[:1]:
                    forwarding_state.outgoing_listener = forwarding_state.worker.server_identity.listener_for_route_uri(
                        parse_uri(b"sip:" + endpoint), forwarding_state.outgoing_listener
                    )
                target = target_for(uri)
                target.received = nat_address
                return target
    return target_for(request_uri)


def _target_behind_proxy(phone: Target, route: bytes) -> Target:
    """Return the target for a phone that registered through another proxy in front of this one.

    The request's remaining Route entries come from the Path of the REGISTER, so the REGISTER's
    sender chose them. If the next entry, `route`, is not that sender's address, the target is
    marked for toll fraud checks, so that it cannot lead to a gateway or another trusted host.
    """
    hop = parse_uri(parse_name_addr(route).uri)
    target = target_for(phone.uri)
    if not phone.received or (hop.maddr or hop.host) != parse_uri(b"sip:" + phone.received).host:
        target.uri_source_flags = TARGET_FROM_REGISTRATION_FLAG
    return target


def _rebuild_contact_uris_from_path(request_uri: bytes, tokens: bytes) -> list[bytes]:
    """Return the phone's possible Contact URIs, in case the registrar rewrote the Request-URI.

    This server's Path entry lists the host, port and transport of each registered Contact. For each
    of these Contacts, the result has a copy of the Request-URI with that host, port and transport.
    """
    scheme, _, rest = request_uri.partition(b":")
    user, at_sign, rest = rest.rpartition(b"@")
    _, semicolon, params = rest.partition(b";")
    params = _TRANSPORT_PARAM_PATTERN.sub(b"", semicolon + params)
    return [
        scheme + b":" + user + at_sign + endpoint + params
        for endpoint in _parse_hostports_in_path_param(tokens, _CONTACT_PATH_PARAM)
    ]


def _build_hostport_path_param(name: bytes, uri: Uri) -> bytes:
    """Build the Path URI parameter `name` that holds the host, port and transport of `uri`. The
    result is empty if they cannot be written as a parameter.
    """
    value = uri.hostport + (b"~" + uri.transport if uri.transport else b"")
    return name + value if re.fullmatch(_HOSTPORT_TRANSPORT_PATTERN, value) else b""


def _parse_hostports_in_path_param(tokens: bytes, name: bytes) -> list[bytes]:
    """Return the addresses in the Path parameter `name`, each as `host:port` with any transport.

    For example, `10.0.0.7:5061~tls` becomes `10.0.0.7:5061;transport=tls`.
    """
    return [
        hostport + (b";transport=" + transport if transport else b"")
        for hostport, transport in re.findall(name + _HOSTPORT_TRANSPORT_PATTERN, tokens)
    ]
