"""The owner: the user whose phone a branch would reach, however the request was addressed.

The sender chooses the Request-URI and the Route, and any user can register any Contact. So an address counts as a
user's only if that user's own REGISTER or INVITE came from there. Any other address may be any tenant's phone.
"""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import address_if_ip_literal
from proxy.dialog.legs.nat import is_private_address
from proxy.dialog.view import Party
from proxy.features.access.parties import find_user_of_party, get_live_bindings, hostport_of_binding, local_aor
from proxy.features.access.permissions import Actor
from proxy.features.home_nodes.forwarding import is_operation_at_peer
from proxy.features.toll_fraud.destinations import (
    are_same_carrier_or_pbx,
    hosts_traversed_by_register,
    is_trusted_source,
)
from proxy.features.toll_fraud.protected import (
    GatewayAndTrustedAddresses,
    canonical_uri_host,
    normalize_host_of_address,
)
from proxy.registrar.devices import contact_hostport, list_bindings
from proxy.registrar.layout import OTHER_PORT_FIELD
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.headers import parse_routes
from proxy.sip.uri import aor_key, parse_uri

UNKNOWN_OWNER: Final = b""
# A Path entry with a user part or any other parameter has a flow token, by which its proxy finds the phone.
_PLAIN_PATH_PARAMETERS: Final = frozenset({b"", b"lr", b"r2", b"transport"})


def find_owner(forwarding: ForwardingState, target: Target, address: Address, actor: Actor) -> bytes | None:
    """Return the AoR whose phone is reached by a branch to `address`, or `UNKNOWN_OWNER`.

    Return None if the branch leads to a server that the operator or the policy has chosen, which has its own rules.
    """
    worker, message, dialog = forwarding.worker, forwarding.message, forwarding.dialog
    if target.aor:
        is_diverted = bool(forwarding.get_remaining_routes())  # the sender's Route follows even a Path
        return UNKNOWN_OWNER if is_diverted else find_owner_of_binding(worker, target, address)
    if message.to_tag and dialog is not None and dialog.has_leg():
        return _find_owner_of_leg(forwarding, target, address, dialog.recipient())
    if is_trusted_source(worker, address) if message.to_tag else _is_chosen_by_policy(forwarding, target):
        return None
    # No index leads from an address to its users, but only the actor's own tenant needs to be recognised.
    addressed_user = aor_key(parse_uri(target.uri), actor.aor.rpartition(b"@")[2])
    for aor in (local_aor(worker, message.to_uri), addressed_user):
        if _is_registered_at(forwarding, aor, target, address):
            return aor
    return UNKNOWN_OWNER


def find_owner_of_binding(worker: WorkerContext, binding: Target, address: Address | None) -> bytes:
    """Return a binding's AoR if it leads to where its REGISTER came from, and otherwise `UNKNOWN_OWNER`.

    `address` is the resolved next hop, if that is known.
    """
    if binding.remote_binding is not None:
        binding, address = binding.remote_binding, None
    if binding.next_hop or (binding.received and not binding.path):
        return binding.aor
    path = [route.uri for route in parse_routes([binding.path])] if binding.path else []
    hop = path[0] if path else binding.uri
    host = canonical_uri_host(hop) if address is None else normalize_host_of_address(address)
    senders = hosts_traversed_by_register(worker, binding)  # none if the binding names its sender's host
    if senders and host not in senders and not (path and are_same_carrier_or_pbx(worker, senders[0], host)):
        return UNKNOWN_OWNER
    is_edge_proxy = bool(path and senders) and _is_trusted_host(worker, senders[0])
    if path and senders and not _path_leads_to_sender(worker, binding, path, is_edge_proxy):
        return UNKNOWN_OWNER
    return binding.aor if is_edge_proxy or not _names_other_port(worker, binding) else UNKNOWN_OWNER


def _is_trusted_host(worker: WorkerContext, host: bytes) -> bool:
    address = address_if_ip_literal(host, 0)
    return address is not None and is_trusted_source(worker, address)


def _path_leads_to_sender(worker: WorkerContext, binding: Target, path: list[bytes], is_edge_proxy: bool) -> bool:
    """Return True if the rest of a Path and the Contact lead its first proxy to the sender of the REGISTER.

    That proxy has recorded the sender in Via. Unless it is a trusted edge proxy, it may be a customer's own, and so
    may lead to any private address.
    """
    senders = {*hosts_traversed_by_register(worker, binding), *binding.source_hosts_of_register.split()[:2]}
    first_hop, *later_hops = map(canonical_uri_host, path)
    if not any(map(_has_flow_token, path)):
        later_hops.append(canonical_uri_host(binding.uri))
    return all(
        host == first_hop
        or host in senders
        or (are_same_carrier_or_pbx(worker, first_hop, host) if is_edge_proxy else is_private_address(host))
        for host in later_hops
    )


def _has_flow_token(path_entry: bytes) -> bool:
    uri = parse_uri(path_entry)
    names = {parameter.partition(b"=")[0] for parameter in uri.params.lower().split(b";")}
    return bool(uri.user) or not names <= _PLAIN_PATH_PARAMETERS


def _names_other_port(worker: WorkerContext, binding: Target) -> bool:
    """Return True if a binding leads to another port of its sender's host, which customers behind one NAT share."""
    record, hostport = worker.registrar.location_table.read(binding.aor), contact_hostport(binding.uri)
    return any(
        OTHER_PORT_FIELD in stored.optional_fields
        for stored in list_bindings(record)
        if stored.path == binding.path and contact_hostport(stored.contact) == hostport
    )


def _is_chosen_by_policy(forwarding: ForwardingState, target: Target) -> bool:
    """Return True if the next hop of an initial request is none that its sender, a 3xx or a REFER has named."""
    if target.next_hop or is_operation_at_peer(target):  # that site does its own check
        return True
    if target.received or forwarding.get_remaining_routes():
        return False
    host = canonical_uri_host(target.uri)
    return host not in map(canonical_uri_host, (forwarding.addressed_uri, forwarding.uri_from_3xx_or_refer))


def _find_owner_of_leg(forwarding: ForwardingState, target: Target, address: Address, party: Party) -> bytes | None:
    """Return the user of an in-dialog request's recipient, if the request really goes there."""
    worker = forwarding.worker
    aor = find_user_of_party(worker, party)
    if not (aor or party.is_caller or party.is_gateway()):  # called by its Contact; the bindings decide below
        aor = local_aor(worker, party.uri)
    if not aor or not party.is_in_call:
        return None if is_trusted_source(worker, address) else UNKNOWN_OWNER
    routes = b", ".join(forwarding.get_remaining_routes())
    if routes != party.route_set or (routes and _destination_of(target.uri) != _destination_of(party.contact)):
        return UNKNOWN_OWNER
    # A proxy would pass the request on to any Contact, so behind one only a binding proves where the user is.
    has_called_from_there = party.is_caller and not routes and party.address.partition(b";")[0] == address.hostport
    return aor if has_called_from_there or _is_registered_at(forwarding, aor, target, address) else UNKNOWN_OWNER


def _is_registered_at(forwarding: ForwardingState, aor: bytes, target: Target, address: Address) -> bool:
    """Return True if a branch that was not taken from a user's bindings reaches one of that user's phones."""
    worker, destination = forwarding.worker, _destination_of(target.uri)
    is_via_home_node = normalize_host_of_address(address) in worker.features[GatewayAndTrustedAddresses].cluster_hosts
    for binding in get_live_bindings(worker, aor):
        if not _list_later_hops(forwarding) <= {*_list_hosts([binding.path]), normalize_host_of_address(address)}:
            continue
        if not binding.path and address.hostport == hostport_of_binding(binding):
            owner = find_owner_of_binding(worker, binding, address)
        elif destination == _destination_of(binding.uri) and (binding.path or is_via_home_node):
            owner = find_owner_of_binding(worker, binding, None if is_via_home_node else address)
        else:
            continue
        if owner:
            return True
    return False


def _list_later_hops(forwarding: ForwardingState) -> set[bytes]:
    """Return the hosts in a request's Route that are not the cluster's. Any party can add one to a route set."""
    own_hosts = forwarding.worker.features[GatewayAndTrustedAddresses].cluster_hosts
    return {*_list_hosts(forwarding.get_remaining_routes())} - own_hosts


def _list_hosts(routes: list[bytes]) -> list[bytes]:
    return [canonical_uri_host(route.uri) for route in parse_routes([*filter(None, routes)])]


def _destination_of(uri: bytes) -> tuple[bytes, bytes]:
    """Return what decides where a further proxy sends a request for a URI: its host and port, and any maddr."""
    return contact_hostport(uri), canonical_uri_host(uri)
