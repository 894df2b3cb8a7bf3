"""Sends an INVITE to the site that tracks the call which it is to retrieve, pick up or join."""

from __future__ import annotations

from typing import Final

from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter

RETRIEVE: Final = b"retrieve"
PICK_UP: Final = b"pickup"
JOIN: Final = b"join"


def relay_operation(request: ProxyRequest, home_address: bytes, name: bytes, *arguments: bytes) -> RelayFuture:
    """Forward an authorised INVITE to another site's handler, which gets the user to bill and the arguments."""
    router, forwarding = request.worker.features[RegistrarNodeRouter], request.forwarding
    user = request.forwarded_by.aor if request.forwarded_by else forwarding.authenticated_caller
    request.record_route()
    target = router.target_for_operation(
        request.message, forwarding.request_uri, home_address, name, [user, *arguments]
    )
    return request.relay([target])


def relay_to_counting_site(request: ProxyRequest, name: bytes, profile: bytes, aor: bytes) -> bool:
    """Forward an INVITE to a site that counts a call under `aor` in a dialog profile; return False if none does."""
    worker, router = request.worker, request.worker.features.get(RegistrarNodeRouter)
    if router is None or worker.dialog_tracker is None:
        return False
    node = worker.dialog_tracker.store.profiles.table.find_counting_peer(profile + b"\0" + aor, worker.wall)
    if node in router.peer_addresses:
        relay_operation(request, router.peer_addresses[node], name, aor)
    return node in router.peer_addresses
