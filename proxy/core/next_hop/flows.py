"""Connection-oriented flows: whether a phone's connection is open, and routing over it.

Our Via names the connection on which a request arrived (`;i=tls-1a2b`). The signature in the Via
branch covers that name. A worker that never saw the request can thus send the response over the
same connection (rule R4 in ARCHITECTURE.md).
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import address_if_ip_literal
from proxy.core.signing.binding_token import read_binding_token
from proxy.registrar.devices import find_device, is_other_device, list_bindings
from proxy.registrar.lookup import Target, target_for
from proxy.shm.flows import FlowTables
from proxy.sip.address import Address, parse_hostport_with_uri_params
from proxy.sip.headers import Via
from proxy.sip.message import Message
from proxy.sip.patching import response_address
from proxy.sip.uri import parse_uri


def filter_reachable_targets(worker: WorkerContext, targets: list[Target]) -> list[Target]:
    """Return the targets, omitting those whose connection has closed."""
    if worker.open_connection_tables is None:
        return targets
    return [target for target in targets if is_reachable(worker, target)]


def is_reachable(worker: WorkerContext, target: Target) -> bool:
    """Return False if a target needs a TCP, TLS or WebSocket connection that has closed."""
    flows: FlowTables | None = worker.open_connection_tables
    if flows is None or not target.received:
        return True
    address: Address | None = worker.ip_literal_address_cache.get(target.received)
    if address is None:
        address = parse_hostport_with_uri_params(target.received)
    return address is None or not address.flow or flows.is_open(address.flow)


def switch_target_to_reconnected_flow(worker: WorkerContext, aor: bytes, target: Target) -> None:
    """Point a target whose connection has closed to the phone's new connection, if there is one.

    The new connection is looked up among the contacts registered for `aor`, except those of other devices. Only the
    user part of the Contact must match, because a phone may come back with a new Contact and Call-ID. Of several
    matches, one with the same transport is preferred.
    """
    old_uri = parse_uri(target.uri)
    user, is_same_transport = old_uri.user, False
    token = read_binding_token(worker.branch_and_route_signer, aor)  # a PBX may put the registered Contact into To
    phones = worker.registrar.lookup_targets(parse_uri(b"sip:" + token.aor if token else aor), "", worker.wall)
    bindings = list_bindings(worker.registrar.location_table.read(phones[0].aor)) if phones else []
    device = find_device(bindings, target.received, target.uri)
    others = [each.contact for each in bindings if each.contact != target.uri and is_other_device(each, device)]
    for phone in filter_reachable_targets(worker, [phone for phone in phones if phone.uri not in others]):
        uri = parse_uri(phone.uri)
        if uri.user == user and (uri.transport == old_uri.transport or not is_same_transport):
            is_same_transport = uri.transport == old_uri.transport
            target.received = phone.received or uri.hostport  # a UDP phone that is not behind NAT
        if phone.uri == target.uri:
            return


def party_address_after_reconnect(worker: WorkerContext, aor: bytes, contact: bytes, nat_address: bytes) -> bytes:
    """Return the current address of a caller or callee whose phone may have reconnected.

    This is normally `nat_address`, the address stored for the call. If that connection has closed
    and the phone with the Contact URI `contact` has registered again for `aor`, it is the new
    address.
    """
    target = target_for(contact)
    target.received = nat_address
    if not is_reachable(worker, target):
        switch_target_to_reconnected_flow(worker, aor, target)
    return target.received


def phone_address_after_reconnect(worker: WorkerContext, request: Message, previous_address: Address) -> Address | None:
    """Return the address at which a phone can be reached now, given that `request` was earlier sent
    to it at `previous_address`.

    The phone may have reconnected since. The result is None if it is no longer connected.
    """
    flows: FlowTables | None = worker.open_connection_tables
    if flows is None or not previous_address.flow or flows.is_open(previous_address.flow):
        return previous_address
    nat_address = party_address_after_reconnect(
        worker, request.to_addr.uri, request.request_uri, previous_address.hostport_with_uri_params
    )
    if b";flow=" not in nat_address:
        uri = parse_uri(b"sip:" + nat_address)
        return address_if_ip_literal(uri.host, uri.port)
    current = parse_hostport_with_uri_params(nat_address)
    return None if current is None or not flows.is_open(current.flow) else current


def format_connection_id(source: Address) -> bytes:
    """Return the ID of a request's connection, for the `i` parameter of this server's Via."""
    if not source.via_flow_param:
        transport_suffix = source.hostport_with_uri_params[len(source.hostport) + len(b";transport=") :]
        source.via_flow_param = transport_suffix.replace(b";flow=", b"-")
    return source.via_flow_param


def response_destination(our_via: Via, next_via: Via) -> tuple[Address | None, bytes]:
    """Return where to forward a response that matches no transaction.

    `our_via` is this server's Via, and `next_via` is the Via below it. The result is a pair
    (destination, origin). The destination is None if `next_via` gives no usable address. The origin
    names the host and connection that the request came from. It is needed to verify the signature
    in this server's Via branch.
    """
    address = response_address(next_via)
    flow_param = our_via.param(b"i")
    if address is None or not flow_param:
        return address, b"" if address is None else address.host
    transport, _, flow = flow_param.partition(b"-")
    nat_address = b"%b;transport=%b;flow=%b" % (address.hostport, transport, flow)
    return parse_hostport_with_uri_params(nat_address), address.host + flow_param
