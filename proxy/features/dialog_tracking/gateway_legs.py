"""Recognises the gateways of a call, and routes its in-dialog requests by the dialog record (rule R29).

Each party knows both tags and writes its own Request-URI and Route. So none of these identifies the sender of a
request or of a response.
"""

from __future__ import annotations

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.cseq_shift import translate_cseq_for_forwarding
from proxy.dialog.dialog import Dialog
from proxy.dialog.header import has_flag, read_leg_answered_ms
from proxy.dialog.layout import FLAG_SPIRALLED, LEG_CONTACT_INDEX
from proxy.dialog.legs import (
    host_of,
    is_gateway_party,
    read_party_address,
    read_party_routes,
    read_party_socket,
    read_party_trunk,
)
from proxy.dialog.record import read_leg_field
from proxy.dialog.trunk import Trunk, store_trunk
from proxy.dialog.validation import contact_of_request_recipient
from proxy.features.toll_fraud.destinations import are_same_carrier_or_pbx
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY, MAX_DIALOG_ROUTES_BYTES
from proxy.registrar.domains import is_ip_address
from proxy.registrar.layout import TARGET_FROM_SIGNED_ROUTE_FLAG
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.headers import split_commas
from proxy.sip.uri import parse_uri

# -- call setup --------------------------------------------------------------------------------------------------------


def leads_to_gateway(
    protected: GatewayAndTrustedAddresses, forwarding: ForwardingState, target: Target, address: Address | None
) -> bool:
    """Return True if a target is a gateway, a trusted address, or another server that the policy has chosen."""
    if target.methods or target.path:  # a registered phone
        return False
    if forwarding.gateways_tried is not None or target.next_hop or target.uri != forwarding.message.request_uri:
        return True
    return address is not None and protected.is_trusted_source(address)


def store_callee_trunk(forwarding: ForwardingState, dialog: Dialog, branch: Branch) -> None:
    """Store the trunk of a branch to a gateway, if it has a connection, a host name or `our_name`."""
    address = branch.destination
    if address is not None and (address.transport or branch.target.our_name or len(branch.resolved_addresses) > 0):
        host = forwarding.next_hop(branch.target).host.lower()
        store_trunk(
            dialog, address.host, Trunk(b"" if is_ip_address(host) else host, address.port, branch.target.our_name)
        )


def store_caller_trunk(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Store the trunk of the gateway that sent an initial INVITE, if it has a connection or `our_name`."""
    if forwarding.source.transport or forwarding.worker.server_identity.advertised_name_by_hostport:
        trunk = forwarding.find_sender_trunk()
        if forwarding.source.transport or trunk.our_name:
            store_trunk(dialog, b"", trunk)
            forwarding.our_name_in_responses = trunk.our_name


# -- in-dialog requests ------------------------------------------------------------------------------------------------


def is_party_at(worker: WorkerContext, dialog: Dialog, is_caller: bool, address: Address) -> bool:
    """Return True if `address` belongs to the caller or the callee, or to another host of the same carrier."""
    record, leg = dialog.encoded_record, dialog.callee_leg_offset
    own = read_party_address(record, leg, is_caller)
    if own == address.hostport_with_uri_params:
        return True
    other = read_party_address(record, leg, not is_caller)
    if host_of(own) == address.host:
        return other != address.hostport_with_uri_params
    if host_of(other) == address.host:
        return False
    name = Trunk.decode(read_party_trunk(record, leg, is_caller)).name
    if name and name in address.tls_server_name.split(b","):
        return True
    return are_same_carrier_or_pbx(worker, host_of(own), address.host)


def identify_sender(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Check a request whose tags say that a gateway sent it, and note the name by which that gateway knows us."""
    if is_gateway_party(dialog.encoded_record, dialog.callee_leg_offset, dialog.from_caller):
        forwarding.is_sender_unverified = not (
            is_party_at(forwarding.worker, dialog, dialog.from_caller, forwarding.source)
            or _is_sender_in_spiral(forwarding, dialog)
        )
        trunk = read_party_trunk(dialog.encoded_record, dialog.callee_leg_offset, dialog.from_caller)
        if trunk:
            forwarding.our_name_in_responses = Trunk.decode(trunk).our_name


def _is_sender_in_spiral(forwarding: ForwardingState, dialog: Dialog) -> bool:
    """Return True if a request comes from the callee behind a spiral, or from an earlier pass that has checked it."""
    if not has_flag(dialog.encoded_record, FLAG_SPIRALLED):
        return False
    if forwarding.source.hostport_with_uri_params in forwarding.worker.server_identity.listener_by_socket:
        return True
    contact = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_CONTACT_INDEX)
    return bool(contact) and not dialog.from_caller and parse_uri(contact).host == forwarding.source.host


def poses_as_gateway(forwarding: ForwardingState, dialog: Dialog | None) -> bool:
    """Return True if the tags of a request name a gateway as its sender, but it comes from elsewhere."""
    if dialog is not None and dialog.callee_leg_offset >= 0:
        identify_sender(forwarding, dialog)
    return forwarding.is_sender_unverified


def exhausts_cseq(dialog: Dialog, cseq: int) -> bool:
    """Return True if a request to a gateway would leave too few CSeq numbers for this server's pings and BYEs."""
    record, leg, to_caller = dialog.encoded_record, dialog.callee_leg_offset, not dialog.from_caller
    if not is_gateway_party(record, leg, to_caller):
        return False
    return translate_cseq_for_forwarding(record, leg, to_caller, cseq) > MAX_CSEQ_TO_GATEWAY


def route_by_record(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Give an in-dialog request the recorded target and route, and set `forwarding.follows_record` if it has them.

    A Request-URI that the policy has set is kept.
    """
    record, leg, to_caller = dialog.encoded_record, dialog.callee_leg_offset, not dialog.from_caller
    contact, routes = contact_of_request_recipient(dialog), read_party_routes(record, leg, to_caller)
    if not contact:
        return
    received_routes = b", ".join(forwarding.get_remaining_routes()) if forwarding.get_remaining_routes() else b""
    is_spiral = has_flag(record, FLAG_SPIRALLED)
    if received_routes != routes:
        # The route set of an early dialog is not final, and a longer one than this is not stored.
        if not read_leg_answered_ms(record, leg) or len(received_routes) > MAX_DIALOG_ROUTES_BYTES:
            return
        if is_spiral and b";did=" + dialog.did in received_routes:  # the last pass decides
            return
        forwarding.replace_route(forwarding.request_uri, split_commas(routes))
    if forwarding.request_uri != contact and not forwarding.is_uri_set_by_policy:
        if not read_leg_answered_ms(record, leg) and not _is_addressed_to_us(forwarding):
            return
        forwarding.replace_route(contact, forwarding.get_remaining_routes())
    if not is_spiral:
        _use_listener(forwarding, read_party_socket(record, leg, to_caller))
    forwarding.follows_record = True


def _use_listener(forwarding: ForwardingState, socket: bytes) -> None:
    """Send the request from the listener at `socket`, if that still exists. Our Route entry usually names it."""
    identity, index = forwarding.worker.server_identity, forwarding.outgoing_listener
    listener = identity.listeners[index] if index >= 0 else None
    if listener is None or listener.hostport_with_uri_params != socket:
        forwarding.outgoing_listener = identity.listener_by_socket.get(socket, index)


def _is_addressed_to_us(forwarding: ForwardingState) -> bool:
    return forwarding.worker.server_identity.is_ours(parse_uri(forwarding.request_uri))


def has_reached_recipient(forwarding: ForwardingState, dialog: Dialog, branch: Branch) -> bool:
    """Return True if a branch of an in-dialog request went to the party that its tags name."""
    if forwarding.follows_record:
        if branch.target.uri_source_flags == TARGET_FROM_SIGNED_ROUTE_FLAG and not forwarding.is_uri_set_by_policy:
            return True
    elif forwarding.get_remaining_routes():
        return False
    address = branch.destination
    return address is not None and is_party_at(forwarding.worker, dialog, not dialog.from_caller, address)
