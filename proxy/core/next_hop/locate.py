"""RFC 3263: from the next hop of a URI to the addresses to try, and how, best first.

`locate` is a generator that never waits: it yields the questions to ask, is sent their answers in
the same order, and returns what it found. Who asks, caches and keeps time is the caller's business.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple, TypeAlias, cast

import cython

from proxy.constants import SIP_PORT, TRANSPORTS, UDP, WAYS
from proxy.core.next_hop.dns_cache import NO_SUCH_HOST, SILENT, DnsAnswer, Naptr, Query, Srv
from proxy.errors import LocateError
from proxy.limits.bounds import DNS_NAME_BYTES, DNS_RECORDS, LOCATED_TARGETS
from proxy.sip.address import Address, address_by, address_of
from proxy.sip.uri import Uri, parse_uri

LABEL_BYTES = 63
_NAME_BYTES = frozenset(b"abcdefghijklmnopqrstuvwxyz0123456789-_.")
_KINDS = {4: "A", 6: "AAAA"}


@cython.freelist(16)
@cython.cclass
class NextHop:
    """Who to send to: a host name or literal without brackets, a port or 0, a transport or b""."""

    # Not a named tuple: one is made for every message sent, and those take their time.
    def __init__(self, host: bytes, port: int, transport: bytes) -> None:
        self.host = host
        self.port = port
        self.transport = transport

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, NextHop):
            return NotImplemented
        return (
            self.host == other.host
            and self.port == other.port
            and self.transport == other.transport
        )

    def __hash__(self) -> int:
        return hash((self.host, self.port, self.transport))

    def __repr__(self) -> str:
        return f"<NextHop {self.host!r} {self.port} {self.transport!r}>"


class Located(NamedTuple):
    """Where to send, in the order of trying; when nowhere, why in a few words."""

    targets: tuple[Address, ...]
    failure: str = ""


Uniform: TypeAlias = Callable[[], float]
Search: TypeAlias = Generator[tuple[Query, ...], tuple[DnsAnswer, ...], Located]
Places: TypeAlias = Generator[tuple[Query, ...], tuple[DnsAnswer, ...], tuple[int, list[Srv]]]


class SearchFailed(LocateError):
    """Ends a search: nothing can be found, and the text says why."""


def spoken_as(uri: Uri, transport: bytes) -> Uri:
    """The URI of a side that is spoken to by this transport, and may not say so; b"": unknown."""
    if not transport or uri.transport:
        return uri
    return parse_uri(uri.raw + b";transport=" + transport)


def next_hop(uri: Uri, served: tuple[bytes, ...]) -> NextHop:
    """The next hop `uri` names (RFC 3263 §4); LocateError when none of ours can get there."""
    transport = uri.transport
    if uri.scheme == b"sips":
        if transport == b"udp":
            raise LocateError("sips means TLS, which there is none of over UDP")
        transport = b"wss" if transport in (b"ws", b"wss") else b"tls"  # §26.2.2
        if transport not in served:
            raise LocateError("sips needs TLS, which is not served")
    elif uri.scheme != b"sip":
        raise LocateError(f"no way to send to a {uri.scheme.decode('ascii', 'replace')} URI")
    elif transport and transport not in served:
        raise LocateError(f"transport {transport.decode('ascii', 'replace')} is not served")
    return NextHop(uri.maddr or uri.host, uri.port, transport)


def known_hop(hop: NextHop) -> Address | None:
    """The address of a next hop that names one: no question needed."""
    if hop.transport in (b"", b"udp"):
        return literal(hop.host, hop.port)
    transport = TRANSPORTS.index(hop.transport)
    return by_transport(literal(hop.host, hop.port or WAYS[transport].port), transport, hop.host)


def listed_at(hop: NextHop, hosts: Sequence[bytes]) -> tuple[Address, ...]:
    """The addresses of a next hop whose host is known without the DNS."""
    transport = TRANSPORTS.index(hop.transport) if hop.transport else UDP
    port = hop.port or WAYS[transport].port
    found = [by_transport(literal(host, port), transport, hop.host) for host in hosts]
    return tuple(address for address in found if address is not None)


def by_transport(address: Address | None, transport: int, domain: bytes) -> Address | None:
    """The address by this transport; a certificate there has to bear the name of `domain`."""
    if address is None or transport == UDP:
        return address
    return address_by(address, transport, 0, domain if WAYS[transport].is_secure else b"")


def literal(host: bytes, port: int) -> Address | None:
    """The address when `host` is one already: no question needed (§4.2).

    None as well for what is not one host's: nobody is to make us speak to a whole network.
    """
    try:
        address = address_of(host, port or SIP_PORT)
    except ValueError:
        return None
    return address if address.is_unicast else None


def locate(
    hop: NextHop,
    uniform: Uniform,
    families: Sequence[int] = (4, 6),
    transports: Sequence[int] = (UDP,),
) -> Search:
    """Search for `hop`; `uniform` draws from [0, 1), `families` are 4 and 6 in wanted order.

    `transports` are those that this node speaks.
    """
    address = known_hop(hop)
    if address is not None:
        return Located((address,))
    try:
        name = checked_name(hop.host)
        transport, places = yield from _places(name, hop, uniform, transports)
        return (yield from _addresses(places, families, transport, name))
    except SearchFailed as failure:
        return Located((), str(failure))


def checked_name(host: bytes) -> bytes:
    """`host` as a DNS name can be asked for."""
    name = host.lower().removesuffix(b".")
    if not is_name(name):
        raise SearchFailed("not a host name")
    return name


def is_name(name: bytes) -> bool:
    """Whether lower-case `name` is something to ask the DNS for."""
    if not 0 < len(name) <= DNS_NAME_BYTES or not _NAME_BYTES.issuperset(name):
        return False
    labels = name.split(b".")
    if labels[-1].isdigit():  # an address that literal() refused, or an odd spelling of one
        return False
    return all(0 < len(label) <= LABEL_BYTES for label in labels)


def _places(name: bytes, hop: NextHop, uniform: Uniform, transports: Sequence[int]) -> Places:
    """The transport, and names and ports to try in order: §4.1 for the one, §4.2 for the others."""
    transport = TRANSPORTS.index(hop.transport) if hop.transport else UDP
    if hop.port:
        return transport, [Srv(0, 0, hop.port, name)]
    services = [(transport, WAYS[transport].prefix + name)]
    if not hop.transport:
        (answer,) = yield (Query(name, "NAPTR"),)
        # A server that cannot answer NAPTR often answers SRV well: only what it says counts.
        chosen = naptr_service(cast("tuple[Naptr, ...]", answer.records), transports)
        streams = [one for one in transports if one != UDP and not WAYS[one].is_web]
        others = [(one, WAYS[one].prefix + name) for one in streams]
        services = [chosen] if chosen else services + others
    declined = ""
    for transport, service in services:
        (answer,) = yield (Query(service, "SRV"),)
        if answer.failed:
            raise SearchFailed(SILENT)
        records = cast("tuple[Srv, ...]", answer.records)
        if offered := _offered(records, uniform):
            return transport, offered
        if records and not declined:  # RFC 2782: decidedly not by this transport
            declined = TRANSPORTS[transport].decode().upper()
    if declined:
        raise SearchFailed(f"the domain offers no SIP over {declined}")
    transport = services[0][0]
    return transport, [Srv(0, 0, WAYS[transport].port, name)]


def _offered(records: Sequence[Srv], uniform: Uniform) -> list[Srv]:
    offered = [record for record in records if record.port and is_name(record.target)]
    offered.sort(key=_priority)
    return srv_order(offered[:DNS_RECORDS], uniform)


def _priority(record: Srv) -> int:
    return record.priority


def naptr_service(
    records: Sequence[Naptr], transports: Sequence[int] = (UDP,)
) -> tuple[int, bytes] | None:
    """The transport and the SRV name of the best usable NAPTR record (§4.1)."""
    services = {WAYS[transport].service: transport for transport in transports}
    usable = [
        record
        for record in records
        if record.service in services
        and record.flags == b"S"
        and not record.regexp
        and is_name(record.replacement)
    ]
    if not usable:
        return None
    best = min(usable, key=_naptr_rank)
    return services[best.service], best.replacement


def _naptr_rank(record: Naptr) -> tuple[int, int]:
    return record.order, record.preference


def srv_order(records: Sequence[Srv], uniform: Uniform) -> list[Srv]:
    """RFC 2782: by priority, and within one by repeated weighted draws."""
    ordered: list[Srv] = []
    for priority in sorted({record.priority for record in records}):
        # Weight 0 first, so that it has its very small chance.
        waiting = sorted((r for r in records if r.priority == priority), key=_weight)
        while waiting:
            ordered.append(waiting.pop(_draw(waiting, uniform)))
    return ordered


def _weight(record: Srv) -> int:
    return record.weight


def _draw(waiting: list[Srv], uniform: Uniform) -> int:
    total = sum(record.weight for record in waiting)
    mark = int(uniform() * (total + 1))
    running = 0
    for index, record in enumerate(waiting):
        running += record.weight
        if running >= mark:
            return index
    return len(waiting) - 1


def _addresses(places: list[Srv], families: Sequence[int], transport: int, domain: bytes) -> Search:
    """Resolve every place; a target that fails is one way less, not a failure."""
    queries = tuple(Query(place.target, _KINDS[family]) for place in places for family in families)
    answers = yield queries
    targets: list[Address] = []
    failed = False
    for index, answer in enumerate(answers):
        failed = failed or answer.failed
        for text in cast("tuple[bytes, ...]", answer.records[:DNS_RECORDS]):
            port = places[index // len(families)].port
            address = by_transport(literal(text, port), transport, domain)
            if address is not None and address not in targets:
                targets.append(address)
    if targets:
        return Located(tuple(targets[:LOCATED_TARGETS]))
    return Located((), SILENT if failed else NO_SUCH_HOST)
