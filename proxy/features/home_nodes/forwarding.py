"""Routing to phones that are reachable only through their home node in the cluster.

The home node is the node at which a phone registered. Only that node can reach a phone behind NAT
or on a TCP, TLS or WebSocket connection.

Each binding records its home node. If that node's address differs from this node's, the request is
sent there. The Request-URI stays unchanged, and a Route that is signed for this call is added. The
home node delivers the request only to its own bindings, so the request cannot loop. The sending
node has already authenticated the request, counted the call and run the policy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.next_hop.flows import is_reachable
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.registrar.lookup import Target, target_for
from proxy.sip.header_ids import RECORD_ROUTE, ROUTE
from proxy.sip.message import Message

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_HOME_NODE_ROUTE_PARAM = b";home="
# Request-URI parameter that selects a single push-woken phone
_PUSH_TOKEN_HASH_URI_PARAM = b";woken="
PLACEHOLDER_DIALOG_ID = b"0"  # matches no dialog, so in-dialog requests are not tracked here
_HOME_NODE_RESPONSE_TIMEOUT_S = 2.0  # seconds; a live home node sends 100 Trying within 200 ms


class RegistrarNodeRouter(Feature):
    """Routing of requests to the cluster node through which a phone has registered.

    Only that home node can reach a phone behind NAT or on a connection. `own_address` is this
    node's address, and `peer_addresses` has the other nodes' addresses by node ID.
    """

    def __init__(self, signer: BranchAndRouteSigner, own_address: bytes, peer_addresses: dict[int, bytes]) -> None:
        self.signer = signer
        self.own_address = own_address
        self.peer_addresses = peer_addresses

    def on_unsigned_route_header(self, request: Any) -> None:
        """Set `request.is_from_peer_node` if another cluster node has forwarded the request for
        delivery to a local phone.

        This hook runs for a request whose Route has no valid Record-Route entry of this server. A
        peer's Route has a different signature, which is checked here.
        """
        request.is_from_peer_node = self.is_from_peer(request.message)

    def on_request(self, request: Any, policy: PolicyHandler) -> PolicyHandler | None:
        """Bypass the routing policy for a request that another cluster node has already routed."""
        return _relay_peer_request_to_bindings if request.is_from_peer_node else policy

    def select_contacts(self, request: Any, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Return the targets for registered contacts, routing remote ones via their home node.

        All contacts that only one other node can reach are replaced by a single target for that
        node.
        """
        best: dict[bytes, int] = {}
        targets: list[Target] = []
        for target in contacts:
            home_address = self.peer_addresses.get(target.origin, b"")
            if home_address:
                best[home_address] = max(best.get(home_address, -1), target.q)
            else:
                targets.append(target)
        if not best or request.is_from_peer_node:
            return targets
        for home_address, q in best.items():
            targets.append(self._target_via_home_node(home_address, q, request.message, called_uri))
        targets.sort(key=_target_sort_key)
        return targets

    def build_target_after_push_wakeup(self, message: Message, called_uri: bytes, phone: Target) -> Target | None:
        """Return a target that reaches a phone through the cluster node at which it registered.

        This is used when a push notification has woken `phone` and it has re-registered at another
        node. The target's URI is `called_uri` plus a hash of the phone's push token, which
        identifies the phone there. The result is None if this node can reach the phone itself.
        """
        home_address = self.peer_addresses.get(phone.origin, b"")
        if not home_address or phone.push_notification_data is None:
            return None
        return self._target_via_home_node(
            home_address,
            phone.q,
            message,
            called_uri + _PUSH_TOKEN_HASH_URI_PARAM + phone.push_notification_data.token_hash,
        )

    def _target_via_home_node(self, home_address: bytes, q: int, message: Any, called_uri: bytes) -> Target:
        target = target_for(called_uri)
        target.path = (
            b"<sip:"
            + home_address
            + b";lr"
            + _HOME_NODE_ROUTE_PARAM
            + self._route_signature(message, home_address)
            + b">"
        )
        target.q = q
        target.response_timeout_s = _HOME_NODE_RESPONSE_TIMEOUT_S
        return target

    def is_from_peer(self, message: Message) -> bool:
        """Return True if a request has a valid signed Route from another node of the cluster."""
        route_suffix = _HOME_NODE_ROUTE_PARAM + self._route_signature(message, self.own_address) + b">"
        return route_suffix in b",".join(message.values(ROUTE))

    def _route_signature(self, message: Any, home_address: bytes) -> bytes:
        """Return the signature for the Route that sends a request to a phone's home node.

        The signature has no timestamp. A retransmission therefore gets the same Route, and so the
        same Via branch (rule R4 in ARCHITECTURE.md). `message` is any object with a Call-ID and a
        From tag, such as a request that the policy is about to send.
        """
        return self.signer.sign_record_route(message.call_id, message.from_tag, b"home:" + home_address)


def filter_reachable_bindings(worker: WorkerContext, bindings: list[Target]) -> list[Target]:
    """Return the bindings that are reachable locally, via a home node or by push."""
    router = worker.features.get(RegistrarNodeRouter)
    peer_addresses = {} if router is None else router.peer_addresses
    return [
        phone
        for phone in bindings
        if phone.push_notification_data or phone.origin in peer_addresses or is_reachable(worker, phone)
    ]


def _target_sort_key(target: Target) -> int:
    return -target.q


async def _relay_peer_request_to_bindings(request: ProxyRequest) -> None:
    """Deliver a request from another cluster node to local bindings, bypassing the policy."""
    if request.message.has(RECORD_ROUTE):
        request.record_route()
        request.forwarding.dialog_id = PLACEHOLDER_DIALOG_ID
    targets = request.lookup()
    token_hash = request.uri.param(b"woken")
    if token_hash:
        targets = [
            target
            for target in targets
            if target.push_notification_data and target.push_notification_data.token_hash == token_hash
        ]
    if targets:
        request.relay(targets)
    else:
        request.reply(480)
