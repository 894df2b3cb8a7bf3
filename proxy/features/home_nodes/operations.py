"""Sends an INVITE to the site that tracks the call which it is to retrieve, pick up or join."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.topology_hiding import TopologyHidingState
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.topology_hiding.call_ids import create_hiding_state, external_call_id
from proxy.features.topology_hiding.external_headers import MASKED_CALL_ID_PREFIX
from proxy.sip.message import Message

RETRIEVE: Final = b"retrieve"
PICK_UP: Final = b"pickup"
JOIN: Final = b"join"


class _SentIdentity(NamedTuple):
    call_id: bytes
    from_tag: bytes


def is_tracked_elsewhere(worker: WorkerContext, call: Dialog) -> bool:
    """Return True for the replica of a call whose messages go to another node's address.

    Writing to it would make this node responsible for its pings and its CDR.
    """
    if call.store.rules.is_anycast_cluster or call.is_owned():
        return False
    return call.caller.socket not in worker.server_identity.listener_by_socket


def find_home_of_replica(worker: WorkerContext, call: Dialog) -> bytes:
    """Return the address of the node that tracks a call elsewhere; empty if it is unknown or this node's own."""
    router = worker.features.get(RegistrarNodeRouter)
    if router is None or not is_tracked_elsewhere(worker, call):
        return b""
    return router.peer_addresses.get(call.owner_node, b"")


def belongs_to_replica(worker: WorkerContext, message: Message) -> bool:
    """Return True if this node only passes a message on as a phone's home, although it has a replica of its call."""
    tracker = worker.dialog_tracker
    if tracker is None or RegistrarNodeRouter not in worker.features:
        return False
    calls = (tracker.get_dialog(dialog_key(message.call_id, tag)) for tag in (message.from_tag, message.to_tag))
    return any(call is not None and find_home_of_replica(worker, call) for call in calls)


def mask_call_id(request: ProxyRequest) -> None:
    """Give an INVITE another Call-ID for a node that shares the dialog table, so that each has its own record."""
    signer = request.worker.branch_and_route_signer
    state = request.forwarding.topology_hiding_state or create_hiding_state(signer, b"", b"")
    if not state.call_id_prefix:
        request.forwarding.topology_hiding_state = TopologyHidingState(state.flags, MASKED_CALL_ID_PREFIX)


def relay_operation(request: ProxyRequest, home_address: bytes, name: bytes, *arguments: bytes) -> RelayFuture:
    """Forward an authorised INVITE to another site's handler, which gets the user to bill and the arguments."""
    router, forwarding = request.worker.features[RegistrarNodeRouter], request.forwarding
    user = request.forwarded_by.aor if request.forwarded_by else forwarding.authenticated_caller
    request.record_route()
    message, hiding_state = request.message, forwarding.topology_hiding_state or TopologyHidingState()
    call_id = external_call_id(request.worker.branch_and_route_signer, hiding_state, message.call_id, message.from_tag)
    identity = _SentIdentity(call_id, message.from_tag)
    target = router.target_for_operation(identity, forwarding.request_uri, home_address, name, [user, *arguments])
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
