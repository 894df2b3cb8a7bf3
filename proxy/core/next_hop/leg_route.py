"""Routing to one party of a dialog, for relayed and for locally generated requests alike (rule R28).

The party's own connection is preferred. When it has closed, a phone is reached over the flow of its new registration,
and a trunk over a new connection.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from proxy.constants import TRANSPORT_SPECS
from proxy.core.context import WorkerContext
from proxy.core.next_hop.flows import party_address_after_reconnect
from proxy.core.next_hop.locate import (
    NextHop,
    NextHopResult,
    copy_uri_with_default_transport,
    hop_address_if_ip_literal,
    next_hop,
)
from proxy.dialog.decoded import DialogRecord, Leg, encode_dialog_record
from proxy.dialog.ended_call import read_caller_account
from proxy.dialog.fields import read_optional_field_value
from proxy.dialog.header import has_flag
from proxy.dialog.layout import FLAG_SPIRALLED, FROM_URI_INDEX, TO_URI_INDEX
from proxy.dialog.legs import host_of, is_gateway_party, read_party_address, read_party_trunk
from proxy.dialog.local_requests import in_dialog_destination_of
from proxy.dialog.nat import is_private_address
from proxy.dialog.record import find_leg_offset, read_dialog_string
from proxy.dialog.trunk import Trunk, find_trunk
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.limits.bounds import MAX_RESOLVED_TARGETS
from proxy.sip.address import Address, address_with_transport, parse_address, parse_hostport_with_uri_params
from proxy.sip.uri import parse_uri


class Peer(NamedTuple):
    """The phone or gateway at the remote end of a leg."""

    aor: bytes  # the URI under which it registers, if it is a phone
    host: bytes = b""  # the IP address that sent or accepted the initial request
    trunk: Trunk | None = None  # None unless it is a gateway

    @property
    def our_name(self) -> bytes:
        """The name by which the peer knows this server; empty if that is the listener's address."""
        return b"" if self.trunk is None else self.trunk.our_name


def read_peer(record: bytes, leg: int, is_caller: bool) -> Peer:
    """Return the caller or a callee of an encoded dialog record."""
    user = read_caller_account(record) if is_caller else read_optional_field_value(record, b"answered_by")
    aor = b"sip:" + user if b"@" in user else read_dialog_string(record, FROM_URI_INDEX if is_caller else TO_URI_INDEX)
    # In a spiral, the recorded destination is the proxy that sent the INVITE back.
    if not is_caller and has_flag(record, FLAG_SPIRALLED):
        return Peer(aor)
    trunk = Trunk.decode(read_party_trunk(record, leg, is_caller)) if is_gateway_party(record, leg, is_caller) else None
    return Peer(aor, host_of(read_party_address(record, leg, is_caller)), trunk)


def find_closed_flow(worker: WorkerContext, nat_address: bytes) -> Address | None:
    """Return a party's stored address if it names a connection that has closed, and otherwise None."""
    flows, address = worker.open_connection_tables, parse_hostport_with_uri_params(nat_address)
    return None if flows is None or address is None or not address.flow or flows.is_open(address.flow) else address


def route_to_party(worker: WorkerContext, record: DialogRecord, callee: Leg, to_caller: bool) -> LegRoute:
    """Return the route to the caller or a callee of a call. Raise BadMessage if its remote target is unknown."""
    encoded, leg = encode_dialog_record(record), record.caller if to_caller else callee
    peer = read_peer(encoded, find_leg_offset(encoded, callee.tag), to_caller)
    address = parse_hostport_with_uri_params(callee.destination) if peer.trunk == Trunk() and not to_caller else None
    if address is not None and address.transport:  # a late answer whose call's record has gone
        peer = peer._replace(trunk=find_trunk(worker.features.hooks_for_find_trunk, address, b"") or peer.trunk)
    if not leg.contact and peer.trunk is not None:  # a gateway that sent no usable Contact must still get its BYE
        leg.contact = b"sip:" + (record.source if to_caller else callee.destination).partition(b";flow=")[0]
    return LegRoute(worker, leg, peer)


class LegRoute:
    """The Request-URI, Route and addresses of a request to one party.

    The constructor raises BadMessage if the leg has no remote target. It updates `leg.nat_address`.
    """

    def __init__(self, worker: WorkerContext, leg: Leg, peer: Peer) -> None:
        self.worker, self.leg, self.peer = worker, leg, peer
        self.closed_flow = None if leg.route_set else find_closed_flow(worker, leg.nat_address)
        if self.closed_flow is not None and leg.contact:
            leg.nat_address = self._replace_closed_flow(self.closed_flow)
        self.destination = in_dialog_destination_of(leg)

    def _trunk_at(self, address: Address) -> Trunk | None:
        """Return the peer's trunk. Without a dialog record, that is the one configured for `address`."""
        return (
            self.peer.trunk if self.peer.host else find_trunk(self.worker.features.hooks_for_find_trunk, address, b"")
        )

    def _replace_closed_flow(self, flow: Address) -> bytes:
        """Return the phone's new address, empty bytes to connect to the Contact, or else the closed flow."""
        leg, is_trunk = self.leg, self._trunk_at(flow) is not None
        current = party_address_after_reconnect(self.worker, self.peer.aor, leg.contact, leg.nat_address)
        # A caller chooses the To URI, so its own binding must not pass for the gateway's.
        if current != leg.nat_address and (not is_trunk or host_of(current) == flow.host):
            return current
        if TRANSPORT_SPECS[flow.transport].is_websocket:
            return leg.nat_address
        return b"" if is_trunk or _accepts_connections(leg.contact, flow) else leg.nat_address

    def resolve(self, on_resolved: Callable[[NextHopResult], None]) -> None:
        """Pass the addresses to try, in order, to `on_resolved`, possibly at once."""
        identity, uri = self.worker.server_identity, self.destination.next_hop
        is_nat_address = bool(self.leg.nat_address) and not self.leg.route_set
        address = parse_hostport_with_uri_params(self.leg.nat_address) if is_nat_address else None
        if address is not None and address.flow:
            on_resolved(NextHopResult((address,)))
            return
        listener = -1 if is_nat_address else identity.listener_by_socket.get(self.leg.socket, -1)
        try:
            hop_uri = copy_uri_with_default_transport(parse_uri(uri), identity.outbound_transport(listener))
            hop = next_hop(hop_uri, identity.transports)
        except (BadMessage, NextHopUnreachable) as error:
            on_resolved(NextHopResult((), str(error)))
            return
        complete = partial(self._on_hop_resolved, hop, on_resolved)
        if (address := hop_address_if_ip_literal(hop)) is None:
            self.worker.next_hop_resolver(hop.host, hop.port, hop.transport, complete)
        else:
            complete(NextHopResult((address,)))

    def _on_hop_resolved(
        self, hop: NextHop, on_resolved: Callable[[NextHopResult], None], result: NextHopResult
    ) -> None:
        peer, flow = self.peer, self.closed_flow
        # The other addresses of a name may be dead, or may belong to servers that do not know the call.
        addresses = sorted(result.targets, key=lambda address: address.host != peer.host)
        is_listed = bool(addresses) and addresses[0].host == peer.host
        if not is_listed and peer.trunk is not None and peer.trunk.name == hop.host.lower():
            answered = hop_address_if_ip_literal(NextHop(peer.host, hop.port or peer.trunk.port, hop.transport))
            addresses[:0] = [] if answered is None else [answered]
        if flow is not None and not self.leg.nat_address and (trunk := self._trunk_at(flow)) and trunk.port:
            name = flow.host if TRANSPORT_SPECS[flow.transport].is_secure else b""
            configured = address_with_transport(parse_address(flow.host, trunk.port), flow.transport, 0, name)
            addresses.insert(len(addresses) if _accepts_connections(self.leg.contact, flow) else 0, configured)
        unique = tuple(dict.fromkeys(map(self._with_name_to_verify, addresses)))
        on_resolved(NextHopResult(unique[:MAX_RESOLVED_TARGETS], result.failure_reason))

    def _with_name_to_verify(self, address: Address) -> Address:
        """Return the address with the trunk's name, if its certificate would be checked against an IP address."""
        trunk = self._trunk_at(address) if address.tls_server_name == address.host else None
        return address_with_transport(address, address.transport, 0, trunk.name) if trunk and trunk.name else address


def _accepts_connections(contact: bytes, flow: Address) -> bool:
    """Return False if a Contact is behind NAT, or only names the source port of the party's own connection."""
    uri = parse_uri(contact)
    if uri.host == flow.host:
        return uri.port != flow.port
    return not is_private_address(uri.host) and not uri.host.endswith(b".invalid") and uri.param(b"ob") is None
