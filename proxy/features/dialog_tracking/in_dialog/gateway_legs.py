"""Recognises the gateways of a call, and routes its in-dialog requests by the dialog record (rule R29).

Each party knows both tags and writes its own Request-URI and Route. So none of these identifies the sender of a
request or of a response.
"""

from __future__ import annotations

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_SPIRALLED
from proxy.dialog.encoding.optional_fields import TRUNKS_FIELD
from proxy.dialog.feature_state.trunk import Trunk
from proxy.dialog.legs.cseq_shift import translate_cseq_for_forwarding
from proxy.dialog.legs.nat import host_of
from proxy.dialog.view import Party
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
    if forwarding.gateways_tried is not None or target.next_hop or target.uri != forwarding.addressed_uri:
        return True
    return address is not None and protected.is_trusted_source(address)


def _store_trunk(dialog: Dialog, callee_host: bytes, trunk: Trunk) -> None:
    """Store the trunk of the callee at an IP address, or that of the caller if `callee_host` is empty."""
    dialog.update_or_retry(Dialog.put_entry, TRUNKS_FIELD, callee_host, trunk.encode())


def store_callee_trunk(forwarding: ForwardingState, dialog: Dialog, branch: Branch) -> None:
    """Store the trunk of a branch to a gateway, if it has a connection, a host name or `our_name`."""
    address = branch.destination
    if address is not None and (address.transport or branch.target.our_name or len(branch.resolved_addresses) > 0):
        host = forwarding.next_hop(branch.target).host.lower()
        _store_trunk(
            dialog, address.host, Trunk(b"" if is_ip_address(host) else host, address.port, branch.target.our_name)
        )


def store_caller_trunk(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Store the trunk of the gateway that sent an initial INVITE, if it has a connection or `our_name`."""
    if forwarding.source.transport or forwarding.worker.server_identity.advertised_name_by_hostport:
        trunk = forwarding.find_sender_trunk()
        if forwarding.source.transport or trunk.our_name:
            _store_trunk(dialog, b"", trunk)
            forwarding.our_name_in_responses = trunk.our_name


# -- in-dialog requests ------------------------------------------------------------------------------------------------


def is_party_at(worker: WorkerContext, party: Party, address: Address) -> bool:
    """Return True if `address` belongs to a party, or to another host of the same carrier."""
    own = party.address
    if own == address.hostport_with_uri_params:
        return True
    other = party.other.address
    if host_of(own) == address.host:
        return other != address.hostport_with_uri_params
    if host_of(other) == address.host:
        return False
    name = (party.stored_trunk() or Trunk()).name
    if name and name in address.tls_server_name.split(b","):
        return True
    return are_same_carrier_or_pbx(worker, host_of(own), address.host)


def identify_sender(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Check a request whose tags say that a gateway sent it, and note the name by which that gateway knows us."""
    if dialog.sender().is_gateway():
        forwarding.is_sender_unverified = not (
            is_party_at(forwarding.worker, dialog.sender(), forwarding.source)
            or _is_sender_in_spiral(forwarding, dialog)
        )
        trunk = dialog.sender().stored_trunk()
        if trunk is not None:
            forwarding.our_name_in_responses = trunk.our_name


def _is_sender_in_spiral(forwarding: ForwardingState, dialog: Dialog) -> bool:
    """Return True if a request comes from the callee behind a spiral, or from an earlier pass that has checked it."""
    if not dialog.has_flag(FLAG_SPIRALLED):
        return False
    if forwarding.source.hostport_with_uri_params in forwarding.worker.server_identity.listener_by_socket:
        return True
    callee, host = dialog.sender(), forwarding.source.host
    if dialog.from_caller or not callee.contact:
        return False
    return host in (parse_uri(callee.contact).host, host_of(callee.nat_address))


def poses_as_gateway(forwarding: ForwardingState, dialog: Dialog | None) -> bool:
    """Return True if the tags of a request name a gateway as its sender, but it comes from elsewhere."""
    if dialog is not None and dialog.has_leg():
        identify_sender(forwarding, dialog)
    return forwarding.is_sender_unverified


def leaves_gateway_unacknowledged(ack: ForwardingState, dialog: Dialog) -> bool:
    """Return True if an ACK must not confirm a call, because its gateway will still repeat its 2xx (rule R32)."""
    if not dialog.from_caller:  # it is for a re-INVITE
        return dialog.sender().is_gateway() and bool(dialog.last_seen)
    gateway = dialog.recipient()
    if not gateway.is_gateway() or ack.dialog_id or ack.is_uri_set_by_policy or _is_addressed_to_us(ack):
        return False
    host = parse_uri(ack.request_uri).host
    return host not in gateway.contact and host != host_of(gateway.address)


def exhausts_cseq(dialog: Dialog, cseq: int) -> bool:
    """Return True if a request to a gateway would leave too few CSeq numbers for this server's pings and BYEs."""
    recipient = dialog.recipient()
    return recipient.is_gateway() and translate_cseq_for_forwarding(recipient, cseq) > MAX_CSEQ_TO_GATEWAY


def route_by_record(forwarding: ForwardingState, dialog: Dialog) -> None:
    """Give an in-dialog request the recorded target and route, and set `forwarding.follows_record` if it has them.

    A Request-URI that the policy has set is kept.
    """
    recipient = dialog.recipient()
    contact, routes = recipient.contact, recipient.route_set
    if not contact:
        return
    received_routes = b", ".join(forwarding.get_remaining_routes()) if forwarding.get_remaining_routes() else b""
    is_spiral = dialog.has_flag(FLAG_SPIRALLED)
    if received_routes != routes:
        # The route set of an early dialog is not final, and a longer one than this is not stored.
        if not recipient.answered_at_ms or len(received_routes) > MAX_DIALOG_ROUTES_BYTES:
            return
        if is_spiral and b";did=" + dialog.did in received_routes:  # the last pass decides
            return
        forwarding.replace_route(forwarding.request_uri, split_commas(routes))
    if forwarding.request_uri != contact and not forwarding.is_uri_set_by_policy:
        if not recipient.answered_at_ms and not _is_addressed_to_us(forwarding):
            return
        forwarding.replace_route(contact, forwarding.get_remaining_routes())
    if not is_spiral:
        _use_listener(forwarding, recipient.socket)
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
    return address is not None and is_party_at(forwarding.worker, dialog.recipient(), address)
