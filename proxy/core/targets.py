"""Routing of requests whose Request-URI is a phone's Contact instead of an AoR.

This applies to in-dialog requests, and to the INVITE of an attended transfer, whose Refer-To names
the transfer target's Contact (RFC 5589 §7). The Contact of a phone behind NAT or of a WebSocket
client is not routable, so the real address is taken from the dialog that Replaces names.
"""

from __future__ import annotations

from typing import Any

import cython

from proxy.constants import FIRST_STREAM_LISTENER_ID, SIP_PORT
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import get_topology_hiding_hooks
from proxy.core.next_hop.flows import (
    filter_reachable_targets,
    is_reachable,
    party_address_after_reconnect,
    switch_target_to_reconnected_flow,
)
from proxy.core.next_hop.leg_route import LegRoute
from proxy.core.next_hop.moved_phones import find_moved_party, find_moved_phone
from proxy.core.privacy import claimed_caller_uri
from proxy.dialog.legs.nat import is_private_address
from proxy.dialog.validation import is_same_user_host_and_port
from proxy.dialog.view import Party
from proxy.registrar.binding import Binding
from proxy.registrar.devices import device_address
from proxy.registrar.layout import TARGET_FROM_SIGNED_ROUTE_FLAG
from proxy.registrar.lookup import Target, has_tls_transport, is_sips, lookup, target_for
from proxy.registrar.methods import ALL_METHODS_MASK
from proxy.sip.address import Address
from proxy.sip.header_ids import REPLACES, ROUTE
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message
from proxy.sip.references import split_replaces_value
from proxy.sip.uri import aor_key, parse_uri, uri_with

if cython.compiled:
    from cython.cimports.proxy.dialog.legs.nat import host_of  # type: ignore[import-untyped]
    from cython.cimports.proxy.dialog.legs.party_location import read_nat_address  # type: ignore[import-untyped]
else:
    from proxy.dialog.legs.nat import host_of
    from proxy.dialog.legs.party_location import read_nat_address


def target_for_request_uri(forwarding_state: ForwardingState) -> Target:
    """Return the target of a request that is forwarded to its Request-URI (RFC 3261 §16.5).

    The Request-URI may be the Contact of a phone behind NAT, with no proxy in between. The phone's
    real address is then taken from the tracked dialog, or else from the flow token in this server's
    Route entry.

    The token is needed even in a tracked call if the call spirals through another registrar. The
    single dialog record may then lack the address, whereas each pass through this server has its
    own Route entry.
    """
    if not forwarding_state.message.to_tag:
        for feature in forwarding_state.worker.features.hooks_for_target_from_route_token:
            token_target = feature.target_from_route_token(forwarding_state)
            if token_target is not None:
                return token_target
        if not forwarding_state.get_remaining_routes():
            return _out_of_dialog_target(
                forwarding_state.worker, forwarding_state.message, forwarding_state.request_uri
            )
    target = target_for(forwarding_state.request_uri)
    if not forwarding_state.message.to_tag:
        return target
    target.uri_source_flags = TARGET_FROM_SIGNED_ROUTE_FLAG
    if forwarding_state.worker.server_identity.advertised_name_by_hostport:
        target.our_name = _own_host_name_from_route(forwarding_state)
    if not forwarding_state.get_remaining_routes():
        _set_nat_address(forwarding_state, target)
    if _needs_leg_route(forwarding_state, target):
        _set_leg_route(forwarding_state, target)
    return target


def _set_nat_address(forwarding_state: ForwardingState, target: Target) -> None:
    dialog = forwarding_state.dialog
    if dialog is not None and dialog.has_leg():
        _lead_to_party(forwarding_state.worker, target, dialog.recipient())
    if not target.received and forwarding_state.flow_tokens:
        target.received = forwarding_state.nat_address_from_flow_token(target.uri)
        if dialog is None and target.received:
            user_uri = forwarding_state.message.to_uri
            _lead_to_device(target, find_moved_phone(forwarding_state.worker, user_uri, target.uri, target.received))


def _lead_to_party(worker: WorkerContext, target: Target, party: Party) -> None:
    nat_address, device = read_nat_address(party), find_moved_party(worker, party)
    if (device is not None or nat_address) and is_same_user_host_and_port(party.contact, target.uri):
        target.received = nat_address
        _lead_to_device(target, device)


def _lead_to_device(target: Target, device: Binding | None) -> None:
    if device is not None:
        target.received, target.socket = device_address(device), device.socket


def _needs_leg_route(forwarding_state: ForwardingState, target: Target) -> bool:
    """Return False in the common case that `LegRoute` would only find the address that the request already has."""
    dialog, routes = forwarding_state.dialog, forwarding_state.get_remaining_routes()
    if forwarding_state.follows_record and dialog is not None:
        recipient = dialog.recipient()
        if recipient.stored_trunk() is not None:
            return True
        hop = routes[0] if routes else target.uri
        if not target.received and host_of(recipient.address) not in hop:
            return True
    if target.received:
        return not is_reachable(forwarding_state.worker, target)
    return forwarding_state.outgoing_listener >= FIRST_STREAM_LISTENER_ID


def _set_leg_route(forwarding_state: ForwardingState, target: Target) -> None:
    worker, dialog, listener = forwarding_state.worker, forwarding_state.dialog, forwarding_state.outgoing_listener
    socket = b"" if listener < 0 else worker.server_identity.listeners[listener].hostport_with_uri_params
    route = LegRoute(worker, target.uri, b", ".join(forwarding_state.get_remaining_routes()), socket, target.received)
    if dialog is not None and dialog.has_leg() and dialog.from_uri:  # a placeholder has no URIs
        forwarding_state.leg_route = route.lead_to_party(dialog.recipient())
    else:
        forwarding_state.leg_route = route.lead_to(forwarding_state.message.to_uri)
    target.received, target.our_name = route.nat_address, route.our_name or target.our_name


def retarget_if_flow_closed(forwarding_state: ForwardingState, target: Target) -> None:
    """If the target's connection has closed, switch to the current one of its user, or of the user in To."""
    if not is_reachable(forwarding_state.worker, target):
        aor = b"sip:" + target.aor if target.aor else forwarding_state.message.to_uri
        switch_target_to_reconnected_flow(forwarding_state.worker, aor, target)


def _own_host_name_from_route(forwarding_state: ForwardingState) -> bytes:
    """Return the host name that the request's recipient uses for this server, as recorded in this
    server's Route entry; empty if there is none.
    """
    dialog = forwarding_state.dialog
    if dialog is not None and dialog.did != forwarding_state.dialog_id and dialog.has_bridge_state():
        return b""  # the Route belongs to the other call of the bridge
    routes = forwarding_state.message.values(ROUTE)[: forwarding_state.own_route_count]
    uri = parse_uri(parse_name_addr(routes[-1]).uri) if routes else None
    names: dict[tuple[bytes, int], bytes] = forwarding_state.worker.server_identity.advertised_name_by_hostport
    return b"" if uri is None else names.get((uri.host, uri.port), b"")


def _out_of_dialog_target(worker: WorkerContext, request: Message, request_uri: bytes) -> Target:
    """Return the target of an out-of-dialog request that is not for a local domain."""
    if request.has(REPLACES):
        target = _target_from_replaces(worker, request.header(REPLACES) or b"", request_uri)
        if target is not None:
            return target
    uri = parse_uri(request_uri)
    caller = claimed_caller_uri(request) or parse_uri(request.from_uri)
    if uri.is_sip and uri.user and caller.is_sip and is_private_address(uri.host):
        key = aor_key(parse_uri(uri_with(caller, uri.user, None, None)))
        registrar, now = worker.registrar, worker.wall
        for phone in lookup(registrar.location_table, key, request.method, now, registrar.error_counts):
            contact_uri = parse_uri(phone.uri)
            if (contact_uri.host, contact_uri.port or SIP_PORT) == (uri.host, uri.port or SIP_PORT):
                phone.uri = request_uri
                return phone
    return target_for(request_uri)


def make_target_behind_nat(contact: bytes, nat_address: bytes, socket: bytes) -> Target:
    """Return a target for a phone at its known real address, without a location lookup.

    `contact` is the phone's Contact URI. `nat_address` is the address at which the phone is
    reached through NAT. `socket` is the listener to send from.
    """
    target = target_for(contact, b"", socket)
    target.received = nat_address
    return target


def _target_from_replaces(worker: WorkerContext, replaces: bytes, request_uri: bytes) -> Target | None:
    """Return the target of an INVITE with Replaces that is addressed to a phone's Contact.

    The phone's real address is taken from the tracked dialog that Replaces names. The result is
    None if no such dialog has that Contact.
    """
    tracker = worker.dialog_tracker
    if tracker is None:
        return None
    call_id, to_tag, from_tag = split_replaces_value(get_topology_hiding_hooks(worker).unmask_replaces_header(replaces))
    party = tracker.find_party_by_tags(call_id, to_tag, from_tag)
    if party is None or not is_same_user_host_and_port(party.contact, request_uri):
        return None
    target = target_for(request_uri)
    target.methods = ALL_METHODS_MASK  # marks the target as a registered phone
    _lead_to_party(worker, target, party)
    target.received = party_address_after_reconnect(worker, party.uri, party.contact, target.received)
    return target


def reachable_targets(worker: WorkerContext, request: Any, called_uri: bytes, contacts: list[Target]) -> list[Target]:
    """Return the targets through which the registered contacts can be reached.

    A contact that only another node can reach is routed via that node. For a sips: URI, only
    contacts with TLS are used.
    """
    if is_sips(called_uri):
        contacts = [phone for phone in contacts if is_reached_over_tls(phone)]
    for feature in worker.features.hooks_for_select_contacts:
        contacts = feature.select_contacts(request, called_uri, contacts)
    for feature in worker.features.hooks_for_method_triggers_push_notification:
        if feature.method_triggers_push_notification(request.method):
            return [target for target in contacts if target.push_notification_data or is_reachable(worker, target)]
    return filter_reachable_targets(worker, contacts)


def is_reached_over_tls(target: Target) -> bool:
    """Return True if requests to a registered contact travel over TLS.

    That is so if the phone has registered over a TLS or WSS connection, or if it is reached
    directly at a sips: Contact.
    """
    return has_tls_transport(target.received) or (is_sips(target.uri) and not target.received)


def check_destination_allowed(
    forwarding_state: ForwardingState, target: Target, address: Address, is_from_dns: bool
) -> int:
    """Ask the installed features, such as toll fraud protection, whether a request may be sent to
    `address`. Return 0 if all allow it, or else the SIP status code with which the branch fails.
    """
    for feature in forwarding_state.worker.features.hooks_for_check_destination:
        status = feature.check_destination(forwarding_state, target, address, is_from_dns)
        if status:
            return status
    return 0
