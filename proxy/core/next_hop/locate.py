"""Locating SIP servers (RFC 3263): from a URI to an ordered list of addresses and transports.

`locate_sip_server` is a generator without I/O: it yields DNS queries, is sent their results in the
same order, and returns the addresses. Resolving, caching and timeouts are left to the code that
drives it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple, TypeAlias, cast

import cython

from proxy.constants import SIP_PORT, TRANSPORT_NAMES, TRANSPORT_SPECS, UDP
from proxy.core.next_hop.dns_cache import DNS_TIMEOUT, NO_SUCH_HOST, DnsQuery, DnsResult, Naptr, Srv
from proxy.errors import NextHopUnreachable
from proxy.limits.bounds import MAX_DNS_ADDRESSES, MAX_DNS_NAME_BYTES, MAX_DNS_RECORDS, MAX_RESOLVED_TARGETS
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.sip.uri import Uri, parse_uri

_MAX_DNS_LABEL_BYTES = 63
_DNS_NAME_CHARACTERS = frozenset(b"abcdefghijklmnopqrstuvwxyz0123456789-_.")
_RECORD_TYPE_BY_IP_VERSION = {4: "A", 6: "AAAA"}


@cython.freelist(16)
@cython.cclass
class NextHop:
    """The host, port and transport to which a request is sent next, before DNS resolution.

    `host` is a name or an IP literal without brackets. `port` is 0 and `transport` is empty if the
    URI does not give them.
    """

    # Not a named tuple, which is too slow to create for every message sent.
    def __init__(self, host: bytes, port: int, transport: bytes) -> None:
        self.host = host
        self.port = port
        self.transport = transport

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, NextHop):
            return NotImplemented
        return self.host == other.host and self.port == other.port and self.transport == other.transport

    def __hash__(self) -> int:
        return hash((self.host, self.port, self.transport))

    def __repr__(self) -> str:
        return f"<NextHop {self.host!r} {self.port} {self.transport!r}>"


class NextHopResult(NamedTuple):
    """The result of a next-hop lookup: addresses in the order to try, or a failure reason."""

    targets: tuple[Address, ...]
    failure_reason: str = ""
    spare_targets: tuple[Address, ...] = ()  # beyond those that one request tries


RandomFloatFunction: TypeAlias = Callable[[], float]
NextHopLookupGenerator: TypeAlias = Generator[tuple[DnsQuery, ...], tuple[DnsResult, ...], NextHopResult]
_SrvLookupGenerator: TypeAlias = Generator[tuple[DnsQuery, ...], tuple[DnsResult, ...], tuple[int, list[Srv]]]


class NextHopLookupError(NextHopUnreachable):
    """Raised to end a next-hop lookup that cannot succeed; the message gives the reason."""


def copy_uri_with_default_transport(uri: Uri, transport: bytes) -> Uri:
    """Return `uri` with a transport parameter added, unless it has one or `transport` is empty."""
    if not transport or uri.transport:
        return uri
    return parse_uri(uri.raw + b";transport=" + transport)


def next_hop(uri: Uri, supported_transports: tuple[bytes, ...]) -> NextHop:
    """Return a URI's next hop (RFC 3263 §4); raise NextHopUnreachable if its transport is unusable."""
    transport = uri.transport
    if uri.scheme == b"sips":
        if transport == b"udp":
            raise NextHopUnreachable("sips requires TLS and cannot use UDP")
        transport = b"wss" if transport in (b"ws", b"wss") else b"tls"  # §26.2.2
        if transport not in supported_transports:
            raise NextHopUnreachable("sips requires a TLS listener")
    elif uri.scheme != b"sip":
        raise NextHopUnreachable(f"cannot send to a {uri.scheme.decode('ascii', 'replace')} URI")
    elif transport and transport not in supported_transports:
        raise NextHopUnreachable(f"no listener for transport {transport.decode('ascii', 'replace')}")
    return NextHop(uri.maddr or uri.host, uri.port, transport)


def hop_address_if_ip_literal(hop: NextHop) -> Address | None:
    """Return the address of a next hop whose host is an IP literal, else None."""
    if hop.transport in (b"", b"udp"):
        return address_if_ip_literal(hop.host, hop.port)
    transport = TRANSPORT_NAMES.index(hop.transport)
    return _address_with_transport(
        address_if_ip_literal(hop.host, hop.port or TRANSPORT_SPECS[transport].default_port), transport, hop.host
    )


def build_next_hop_addresses_without_dns(next_hop: NextHop, configured_ips: Sequence[bytes]) -> tuple[Address, ...]:
    """Return the addresses of a next hop whose IP addresses are configured, so that no DNS lookup
    is needed. Each IP address in `configured_ips` is combined with the port and transport of
    `next_hop`.
    """
    transport = TRANSPORT_NAMES.index(next_hop.transport) if next_hop.transport else UDP
    port = next_hop.port or TRANSPORT_SPECS[transport].default_port
    addresses = [
        _address_with_transport(address_if_ip_literal(host, port), transport, next_hop.host) for host in configured_ips
    ]
    return tuple(address for address in addresses if address is not None)


def _address_with_transport(address: Address | None, transport: int, domain: bytes) -> Address | None:
    """Return a copy of `address` with the given transport. For TLS, `domain` is recorded as the
    name that the server's certificate must have.
    """
    if address is None or transport == UDP:
        return address
    return address_with_transport(address, transport, 0, domain if TRANSPORT_SPECS[transport].is_secure else b"")


def address_if_ip_literal(host: bytes, port: int) -> Address | None:
    """Return the address if `host` is an IP literal (RFC 3263 §4.2), else None.

    Broadcast and multicast addresses give None too, so that a request cannot target a whole
    network.
    """
    try:
        address = parse_address(host, port or SIP_PORT)
    except ValueError:
        return None
    return address if address.is_unicast else None


def locate_sip_server(
    hop: NextHop,
    random_float: RandomFloatFunction,
    ip_versions: Sequence[int] = (4, 6),
    transports: Sequence[int] = (UDP,),
) -> NextHopLookupGenerator:
    """Resolve `hop` to addresses, as a generator of DNS queries.

    `random_float` returns random numbers in [0, 1). `ip_versions` lists the IP versions in order of
    preference, and `transports` those that this node supports.
    """
    address = hop_address_if_ip_literal(hop)
    if address is not None:
        return NextHopResult((address,))
    try:
        name = _normalize_dns_name(hop.host)
        transport, srvs = yield from _select_srv_targets(name, hop, random_float, transports)
        return (yield from _resolve_srv_targets(srvs, ip_versions, transport, name))
    except NextHopLookupError as failure:
        return NextHopResult((), str(failure))


def _normalize_dns_name(host: bytes) -> bytes:
    """Return `host` normalised for a DNS query; raise `NextHopLookupError` if it is invalid."""
    name = host.lower().removesuffix(b".")
    if not is_dns_name(name):
        raise NextHopLookupError("not a host name")
    return name


def is_dns_name(name: bytes) -> bool:
    """Return True if the lower-case `name` is a valid DNS host name."""
    if not 0 < len(name) <= MAX_DNS_NAME_BYTES or not _DNS_NAME_CHARACTERS.issuperset(name):
        return False
    labels = name.split(b".")
    # an IP address that `address_if_ip_literal` rejected, or an unusual spelling of one
    if labels[-1].isdigit():
        return False
    return all(0 < len(label) <= _MAX_DNS_LABEL_BYTES for label in labels)


def _select_srv_targets(
    name: bytes, hop: NextHop, random_float: RandomFloatFunction, transports: Sequence[int]
) -> _SrvLookupGenerator:
    """Choose the transport for a host name (RFC 3263 §4.1), and the servers to try (§4.2).

    This is a generator that yields the NAPTR and SRV queries. It returns the transport and the SRV
    records in order.
    """
    transport = TRANSPORT_NAMES.index(hop.transport) if hop.transport else UDP
    if hop.port:
        return transport, [Srv(0, 0, hop.port, name)]
    services = [(transport, TRANSPORT_SPECS[transport].srv_prefix + name)]
    if not hop.transport:
        (result,) = yield (DnsQuery(name, "NAPTR"),)
        # A NAPTR failure is ignored, because such servers often handle SRV correctly.
        naptr = _select_naptr_service(cast("tuple[Naptr, ...]", result.records), transports)
        streams = [
            candidate for candidate in transports if candidate != UDP and not TRANSPORT_SPECS[candidate].is_websocket
        ]
        fallbacks = [(candidate, TRANSPORT_SPECS[candidate].srv_prefix + name) for candidate in streams]
        services = [naptr] if naptr else services + fallbacks
    unsupported = ""
    for transport, service in services:
        (result,) = yield (DnsQuery(service, "SRV"),)
        if result.failed:
            raise NextHopLookupError(DNS_TIMEOUT)
        records = cast("tuple[Srv, ...]", result.records)
        if usable := _usable_srv_records(records, random_float):
            return transport, usable
        if records and not unsupported:  # RFC 2782: the service is explicitly not offered
            unsupported = TRANSPORT_NAMES[transport].decode().upper()
    if unsupported:
        raise NextHopLookupError(f"the domain offers no SIP over {unsupported}")
    transport = services[0][0]
    return transport, [Srv(0, 0, TRANSPORT_SPECS[transport].default_port, name)]


def _usable_srv_records(records: Sequence[Srv], random_float: RandomFloatFunction) -> list[Srv]:
    usable = [record for record in records if record.port and is_dns_name(record.target)]
    usable.sort(key=_srv_priority)
    return order_srv_records(usable[:MAX_DNS_RECORDS], random_float)


def _srv_priority(record: Srv) -> int:
    return record.priority


def _select_naptr_service(records: Sequence[Naptr], transports: Sequence[int] = (UDP,)) -> tuple[int, bytes] | None:
    """Return the transport and SRV name of the best usable NAPTR record (RFC 3263 §4.1), or None."""
    services = {TRANSPORT_SPECS[transport].naptr_service: transport for transport in transports}
    usable = [
        record
        for record in records
        if record.service in services and record.flags == b"S" and not record.regexp and is_dns_name(record.replacement)
    ]
    if not usable:
        return None
    best = min(usable, key=_naptr_sort_key)
    return services[best.service], best.replacement


def _naptr_sort_key(record: Naptr) -> tuple[int, int]:
    return record.order, record.preference


def order_srv_records(records: Sequence[Srv], random_float: RandomFloatFunction) -> list[Srv]:
    """Order SRV records by priority, then by weighted random selection (RFC 2782)."""
    ordered: list[Srv] = []
    for priority in sorted({record.priority for record in records}):
        # Weight 0 goes first, so that it keeps a very small chance.
        remaining = sorted((srv for srv in records if srv.priority == priority), key=_srv_weight)
        while remaining:
            ordered.append(remaining.pop(_pick_by_weight(remaining, random_float)))
    return ordered


def _srv_weight(record: Srv) -> int:
    return record.weight


def _pick_by_weight(candidates: list[Srv], random_float: RandomFloatFunction) -> int:
    total = sum(record.weight for record in candidates)
    threshold = int(random_float() * (total + 1))
    running_sum = 0
    for index, record in enumerate(candidates):
        running_sum += record.weight
        if running_sum >= threshold:
            return index
    return len(candidates) - 1


def _resolve_srv_targets(
    srv_targets: list[Srv], ip_versions: Sequence[int], transport: int, domain: bytes
) -> NextHopLookupGenerator:
    """Resolve all SRV targets to addresses; targets that fail are skipped."""
    queries = tuple(
        DnsQuery(srv_target.target, _RECORD_TYPE_BY_IP_VERSION[family])
        for srv_target in srv_targets
        for family in ip_versions
    )
    results = yield queries
    targets: list[Address] = []
    spare: list[Address] = []
    failed = False
    for index, result in enumerate(results):
        failed = failed or result.failed
        for position, text in enumerate(cast("tuple[bytes, ...]", result.records[:MAX_DNS_ADDRESSES])):
            port = srv_targets[index // len(ip_versions)].port
            address = _address_with_transport(address_if_ip_literal(text, port), transport, domain)
            if address is not None and address not in targets:
                is_tried = position < MAX_DNS_RECORDS and len(targets) < MAX_RESOLVED_TARGETS
                (targets if is_tried else spare).append(address)
    if targets:
        return NextHopResult(tuple(targets), "", tuple(spare[: MAX_DNS_ADDRESSES - len(targets)]))
    return NextHopResult((), DNS_TIMEOUT if failed else NO_SUCH_HOST)
