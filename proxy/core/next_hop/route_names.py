"""Removal of Route entries whose host name resolves to this server (outbound proxy by name).

Phones put such an entry first, also in in-dialog requests. It is removed like our own Route before
the policy runs. Names in the configuration need no DNS lookup (`ServerIdentity`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from proxy.core.async_operations import AsyncOperation
from proxy.core.next_hop.locate import NextHop, NextHopResult, next_hop
from proxy.errors import NextHopUnreachable
from proxy.registrar.domains import is_ip_address
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from proxy.core.request import ServerRequest

_DNS_TIMEOUT_S: Final = 2.0
# limit on pending lookups, because any sender can choose the names
MAX_PENDING_DNS_LOOKUPS: Final = 32


class RouteHostDnsLookup(AsyncOperation):
    """A pending DNS lookup of a Route entry's host name."""

    pending_lookup_count = 0

    def start_lookup(self, request: ServerRequest, hop: NextHop) -> None:
        """Start resolving `hop`, the host of the request's top Route entry. The lookup completes at
        once if the DNS result is cached.
        """
        RouteHostDnsLookup.pending_lookup_count += 1
        request.worker.next_hop_resolver(hop.host, hop.port, hop.transport, self.on_resolved)

    def on_resolved(self, dns_result: NextHopResult) -> None:
        """Complete the lookup of a Route entry's host name with the DNS result."""
        RouteHostDnsLookup.pending_lookup_count -= 1
        self.finish(dns_result)


def _top_route_hop_to_resolve(request: ServerRequest) -> NextHop | None:
    """Return the host, port and transport of the top Route entry if it needs a DNS lookup.

    The lookup shows whether the name is this server's. The result is None for an IP address or a
    URI with a user part.
    """
    routes = request.forwarding.get_remaining_routes()
    if not routes or RouteHostDnsLookup.pending_lookup_count >= MAX_PENDING_DNS_LOOKUPS:
        return None
    uri = parse_uri(parse_name_addr(routes[0]).uri)
    if uri.user or is_ip_address(uri.host):
        return None
    try:
        return next_hop(uri, request.worker.server_identity.transports)
    except NextHopUnreachable:
        return None


def _pop_route_if_local(request: ServerRequest, dns_result: Any) -> bool:
    """Remove the top Route and return True if it resolved to one of our listeners."""
    identity = request.worker.server_identity
    if not dns_result or not any(identity.is_listening_address(hop.host, hop.port) for hop in dns_result.targets):
        return False
    forwarding = request.forwarding
    forwarding.own_route_count += 1
    forwarding.remaining_routes, forwarding.loop_hash = None, -1
    request.preprocess_route()
    return True


def pop_own_routes_using_dns_cache(request: ServerRequest) -> RouteHostDnsLookup | None:
    """Remove the top Route entries whose host names are known to resolve to this server.

    Only the DNS cache is used. If a name is not cached, return its pending lookup, which must be
    awaited. Otherwise return None.
    """
    while (hop := _top_route_hop_to_resolve(request)) is not None:
        lookup = RouteHostDnsLookup()
        lookup.start_lookup(request, hop)
        if not lookup.is_done:
            return lookup
        if not _pop_route_if_local(request, lookup.result):
            break
    return None


async def resolve_routes_then_run_policy(
    policy: Callable[[Any], Coroutine[Any, Any, None]], request: ServerRequest
) -> None:
    """Resolve and remove Route entries that name this server, then run the policy."""
    worker = request.worker
    while (lookup := pop_own_routes_using_dns_cache(request)) is not None:
        worker.pending_policy_operations.try_add_with_timeout(lookup, _DNS_TIMEOUT_S, worker.now)
        if not _pop_route_if_local(request, await lookup):
            break
    await policy(request)
