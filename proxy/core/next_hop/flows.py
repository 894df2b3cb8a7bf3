"""Phones that are reached by a connection: whether they are still there, and the way back.

Our Via names the connection by which a request came, `;i=tls-1a2b`, and its branch vouches for
that. So a worker that never saw the request sends the response back by the same one (R4).
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import literal
from proxy.registrar.lookup import Target, target_for
from proxy.shm.flows import Flows
from proxy.sip.address import Address, address_reached
from proxy.sip.headers import Via
from proxy.sip.message import Message
from proxy.sip.patching import response_address
from proxy.sip.uri import parse_uri


def reachable(worker: WorkerContext, targets: list[Target]) -> list[Target]:
    """The targets without those whose connection is closed: nobody can call them now."""
    if worker.flows is None:
        return targets
    return [target for target in targets if is_reachable(worker, target)]


def is_reachable(worker: WorkerContext, target: Target) -> bool:
    """Whether no connection leads to a target, or one that is open."""
    flows: Flows | None = worker.flows
    if flows is None or not target.received:
        return True
    address: Address | None = worker.literals.get(target.received)
    if address is None:
        address = address_reached(target.received)
    return address is None or not address.flow or flows.is_open(address.flow)


def find_again(worker: WorkerContext, aor: bytes, target: Target) -> None:
    """Reach a phone of this user by the connection that it has now.

    It has registered again, perhaps from another port or network, and so with another Contact.
    Of several, one with the transport that it had is more likely to be it.
    """
    before = parse_uri(target.uri)
    user, is_alike = before.user, False
    phones = worker.registrar.phones_of(parse_uri(aor), "", worker.wall)
    for phone in reachable(worker, phones):
        uri = parse_uri(phone.uri)
        if uri.user == user and (uri.transport == before.transport or not is_alike):
            is_alike = uri.transport == before.transport
            target.received = phone.received or uri.hostport  # by UDP, and behind no NAT
        if phone.uri == target.uri:
            return


def reached_now(worker: WorkerContext, aor: bytes, contact: bytes, reached: bytes) -> bytes:
    """Where a side of a call is `reached`; if it has come back, by the connection it has now."""
    target = target_for(contact)
    target.received = reached
    if not is_reachable(worker, target):
        find_again(worker, aor, target)
    return target.received


def address_now(worker: WorkerContext, request: Message, address: Address) -> Address | None:
    """Where a phone is reached that got a request at an address; None: its connection has ended."""
    flows: Flows | None = worker.flows
    if flows is None or not address.flow or flows.is_open(address.flow):
        return address
    reach = reached_now(worker, request.to_addr.uri, request.request_uri, address.reach)
    if b";flow=" not in reach:
        place = parse_uri(b"sip:" + reach)
        return literal(place.host, place.port)
    found = address_reached(reach)
    return None if found is None or not flows.is_open(found.flow) else found


def flow_name(source: Address) -> bytes:
    """How our Via names a connection."""
    if not source.way:
        way = source.reach[len(source.hostport) + len(b";transport=") :]
        source.way = way.replace(b";flow=", b"-")
    return source.way


def way_back(ours: Via, below: Via) -> tuple[Address | None, bytes]:
    """Where a response goes below whose Via ours stands, and what our branch says of that."""
    address = response_address(below)
    name = ours.param(b"i")
    if address is None or not name:
        return address, b"" if address is None else address.host
    transport, _, flow = name.partition(b"-")
    reach = b"%b;transport=%b;flow=%b" % (address.hostport, transport, flow)
    return address_reached(reach), address.host + name
