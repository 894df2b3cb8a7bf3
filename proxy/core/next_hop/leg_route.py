"""Routing to one party of a dialog, for relayed and for locally generated requests alike (rule R28).

The party's own connection is preferred. When it has closed, a phone is reached over the flow of its new registration,
and a trunk over a new connection.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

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
from proxy.core.next_hop.moved_phones import find_moved_party, read_location_record
from proxy.dialog.encoding.layout import FLAG_SPIRALLED
from proxy.dialog.feature_state.trunk import Trunk, find_trunk
from proxy.dialog.legs.local_requests import in_dialog_destination_of
from proxy.dialog.legs.nat import host_of, is_private_address, without_flow
from proxy.dialog.legs.reachability import read_address_time_ms
from proxy.dialog.view import Party
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.limits.bounds import MAX_RESOLVED_TARGETS
from proxy.registrar.devices import device_address, have_coexisted
from proxy.sip.address import (
    Address,
    address_with_transport,
    parse_address,
    parse_hostport_with_uri_params,
    parse_ipv4_hostport,
)
from proxy.sip.uri import parse_uri

_PLAIN_TRUNK = Trunk()


def find_closed_flow(worker: WorkerContext, nat_address: bytes) -> Address | None:
    """Return a party's stored address if it names a connection that has closed, and otherwise None."""
    flows, address = worker.open_connection_tables, _parse_stream_address(nat_address)
    return None if flows is None or address is None or not address.flow or flows.is_open(address.flow) else address


def route_to_party(worker: WorkerContext, party: Party) -> LegRoute:
    """Return the route to the caller or a callee of a call. Raise BadMessage if its remote target is unknown."""
    contact = party.contact
    if not contact and party.is_gateway():  # a gateway that sent no usable Contact must still get its BYE
        contact = b"sip:" + without_flow(party.address)
    device = find_moved_party(worker, party)
    socket, address = (party.socket, party.nat_address) if device is None else (device.socket, device_address(device))
    route = LegRoute(worker, contact, party.route_set, socket, address)
    return route.lead_to_party(party)


class LegRoute:
    """The Request-URI, Route and addresses of a request to one party.

    Call `lead_to` or `lead_to_party` first. They raise BadMessage if there is no remote target.
    """

    def __init__(
        self, worker: WorkerContext, contact: bytes, route_set: bytes, socket: bytes, nat_address: bytes
    ) -> None:
        self.worker, self.contact, self.route_set = worker, contact, route_set
        self.socket, self.nat_address = socket, nat_address

    def lead_to(self, aor: bytes, host: bytes = b"", trunk: Trunk | None = None) -> LegRoute:
        """Complete and return the route to a phone that registers as the URI `aor`, or to a gateway with `trunk`.

        `host` is the IP address that sent or accepted the initial request, if known.
        """
        self.aor, self.host, self.trunk = aor, host, trunk
        self.our_name = b"" if trunk is None else trunk.our_name
        self.closed_flow = None if self.route_set else find_closed_flow(self.worker, self.nat_address)
        if self.closed_flow is not None and self.contact:
            self.nat_address = self._replace_closed_flow(self.closed_flow)
        self.destination = in_dialog_destination_of(self.contact, self.route_set, self.nat_address)
        return self

    def lead_to_party(self, party: Party) -> LegRoute:
        """Complete and return the route to a party of a tracked call."""
        account = party.account
        aor = b"sip:" + account if b"@" in account else party.uri
        # In a spiral, the recorded destination is the proxy that sent the INVITE back.
        if not party.is_caller and party.dialog.has_flag(FLAG_SPIRALLED):
            return self.lead_to(aor)
        stored_address = self.nat_address
        self.lead_to(aor, host_of(party.address), self._find_trunk_of(party) if party.is_gateway() else None)
        if self.closed_flow is not None and self.nat_address != stored_address:
            record, used_at_ms = read_location_record(self.worker, aor), read_address_time_ms(party)
            if have_coexisted(record, stored_address, self.nat_address, used_at_ms):  # rule R34
                self.nat_address = stored_address
                self.destination = in_dialog_destination_of(self.contact, self.route_set, stored_address)
        return self

    def _find_trunk_of(self, gateway: Party) -> Trunk:
        trunk = gateway.stored_trunk()
        address = None if trunk or gateway.is_caller else _parse_stream_address(gateway.address)
        if address is not None and address.transport:  # a late answer whose call's record has gone
            trunk = find_trunk(self.worker.features.hooks_for_find_trunk, address, b"")
        return trunk or _PLAIN_TRUNK

    def _trunk_at(self, address: Address) -> Trunk | None:
        """Return the peer's trunk. Without a dialog record, that is the one configured for `address`."""
        return self.trunk if self.host else find_trunk(self.worker.features.hooks_for_find_trunk, address, b"")

    def _replace_closed_flow(self, flow: Address) -> bytes:
        """Return the phone's new address, empty bytes to connect to the Contact, or else the closed flow."""
        is_trunk = self._trunk_at(flow) is not None
        current = party_address_after_reconnect(self.worker, self.aor, self.contact, self.nat_address)
        # A caller chooses the To URI, so its own binding must not pass for the gateway's.
        if current != self.nat_address and (not is_trunk or host_of(current) == flow.host):
            return current
        if TRANSPORT_SPECS[flow.transport].is_websocket:
            return self.nat_address
        return b"" if is_trunk or _accepts_connections(self.contact, flow) else self.nat_address

    def resolve(self, on_resolved: Callable[[NextHopResult], None]) -> None:
        """Pass the addresses to try, in order, to `on_resolved`, possibly at once."""
        identity, uri = self.worker.server_identity, self.destination.next_hop
        is_nat_address = bool(self.nat_address) and not self.route_set
        # Parsed directly, because thousands of phones would evict the gateways from the caches of URIs and addresses.
        address = (
            _parse_stream_address(self.nat_address) or parse_ipv4_hostport(self.nat_address) if is_nat_address else None
        )
        if address is not None and (address.flow or not address.transport):
            on_resolved(NextHopResult((address,)))
            return
        listener = -1 if is_nat_address else identity.listener_by_socket.get(self.socket, -1)
        try:
            hop_uri = copy_uri_with_default_transport(parse_uri(uri), identity.outbound_transport(listener))
            hop = next_hop(hop_uri, identity.transports)
        except (BadMessage, NextHopUnreachable) as error:
            on_resolved(NextHopResult((), str(error)))
            return
        address = hop_address_if_ip_literal(hop)
        if address is None:
            self.worker.next_hop_resolver(
                hop.host, hop.port, hop.transport, partial(self._on_hop_resolved, hop, on_resolved)
            )
        elif address.transport or self.closed_flow is not None:
            self._on_hop_resolved(hop, on_resolved, NextHopResult((address,)))
        else:
            on_resolved(NextHopResult((address,)))

    def _on_hop_resolved(
        self, hop: NextHop, on_resolved: Callable[[NextHopResult], None], result: NextHopResult
    ) -> None:
        flow = self.closed_flow
        # The other addresses of a name may be dead, or may belong to servers that do not know the call.
        addresses = sorted(result.targets, key=lambda address: address.host != self.host)
        is_listed = bool(addresses) and addresses[0].host == self.host
        if not is_listed and self.trunk is not None and self.trunk.name == hop.host.lower():
            answered = hop_address_if_ip_literal(NextHop(self.host, hop.port or self.trunk.port, hop.transport))
            addresses[:0] = [] if answered is None else [answered]
        if flow is not None and not self.nat_address and (trunk := self._trunk_at(flow)) and trunk.port:
            name = flow.host if TRANSPORT_SPECS[flow.transport].is_secure else b""
            configured = address_with_transport(parse_address(flow.host, trunk.port), flow.transport, 0, name)
            addresses.insert(len(addresses) if _accepts_connections(self.contact, flow) else 0, configured)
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


def _parse_stream_address(text: bytes) -> Address | None:
    return parse_hostport_with_uri_params(text) if b";" in text else None
