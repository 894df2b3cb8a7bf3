"""Routing to phones that are reachable only through their home node in the cluster.

The home node is the node at which a phone registered. Only that node can reach a phone behind NAT
or on a TCP, TLS or WebSocket connection.

Each binding records its home node. If that node's address differs from this node's, the binding's
branch is sent there. The Request-URI is the AoR, and a Route that is signed for this call names the
binding. The home node delivers the request only to its own bindings, so the request cannot loop. The
sending node has already authenticated the request, counted the call and run the policy.

Instead of a binding, the Route can name an operation on a call that the other site tracks.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import quote
from zlib import crc32

from proxy.constants import SIP_PORT
from proxy.core.branch import STATUS_FLOW_FAILED
from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.next_hop.flows import is_reachable
from proxy.core.request import ServerRequest
from proxy.core.signing.home_route import sign_home_route
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.billing.rejection_sources import REJECTED_BAD_REQUEST
from proxy.dialog.legs.remote_phones import RemotePhone
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.limits import causes
from proxy.registrar.lookup import Target, lookup, target_for
from proxy.registrar.second_flow import find_second_flow
from proxy.sip.header_ids import RECORD_ROUTE, ROUTE
from proxy.sip.headers import parse_routes
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_HOME_NODE_ROUTE_PARAM = b";home="
_BINDING_PATTERN = re.compile(rb";binding=([0-9a-f]{16})")
_OPERATION_PATTERN = re.compile(rb";op=([a-z]+)((?:\.(?:[0-9a-f]{2})*)*)(?=;home=)")  # the arguments are in hex
_FAILOVER_ROUTE_PARAM = b";failover"  # the phone has another flow, so the home node must not wait long
# Request-URI parameter that selects a single push-woken phone
_PUSH_TOKEN_HASH_URI_PARAM = b";woken="
_RESPONSE_TIMEOUT_S = 2.0  # if the phone has another flow; a live home node sends 100 Trying within 200 ms
_LAST_HOME_TIMEOUT_S = 4.0  # covers a failover at that site, and the INVITE's retransmission after 3.5 s


class CallIdentity(Protocol):
    """A received message, or a request that the policy is about to send."""

    @property
    def call_id(self) -> bytes:
        """The Call-ID."""

    @property
    def from_tag(self) -> bytes:
        """The From tag."""


class RegistrarNodeRouter(Feature):
    """Routing of requests to the cluster node through which a phone has registered.

    Only that home node can reach a phone behind NAT or on a connection. `own_address` is this
    node's address, and `peer_addresses` has the other nodes' addresses by node ID.
    """

    def __init__(self, signer: BranchAndRouteSigner, own_address: bytes, peer_addresses: dict[int, bytes]) -> None:
        self.signer = signer
        self.own_address = own_address
        self.peer_addresses = peer_addresses
        # by name: the handlers that get a peer's request and the arguments of `target_for_operation`
        self.operations: dict[bytes, Callable[..., Coroutine[Any, Any, None]]] = {}

    def on_unsigned_route_header(self, request: ServerRequest) -> None:
        """Set `request.is_from_peer_node` if another cluster node has forwarded the request for
        delivery to a local phone.

        This hook runs for a request whose Route has no valid Record-Route entry of this server. A
        peer's Route has a different signature, which is checked here.
        """
        request.is_from_peer_node = self.is_from_peer(request.message)

    def on_request(self, request: ServerRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Bypass the routing policy for a request that another cluster node has already routed."""
        if not request.is_from_peer_node:
            return policy
        operation = _OPERATION_PATTERN.search(_read_routes(request.message))
        if operation is None:
            return _relay_peer_request_to_bindings
        arguments = [bytes.fromhex(text.decode()) for text in operation[2].split(b".")[1:]]
        return partial(_run_operation, self.operations.get(operation[1]), arguments)

    def select_contacts(self, request: ServerRequest, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Return the targets for registered contacts, routing remote ones via their home node.

        For a peer's request, return the local binding that it names.
        """
        if request.is_from_peer_node:
            return self._select_own_flows(request.worker, request.message, contacts)
        return [self.route_binding(request.worker, request.message, called_uri, phone) for phone in contacts]

    def route_binding(self, worker: WorkerContext, message: CallIdentity, called_uri: bytes, phone: Target) -> Target:
        """Return the target of a phone's newest flow, with those of its other flows as fallbacks.

        If all flows lead through other sites, the last resort is to call the phone directly. That reaches a phone
        without NAT or with push, and one whose simultaneous REGISTER at this site was overwritten.
        """
        flows = self._list_flows(worker, phone)
        targets: list[Target] = []
        has_local_flow = False
        for flow in flows:
            if flow.origin in self.peer_addresses:
                may_give_up = flow is not flows[-1] and flow.push_notification_data is None
                parameters = b";binding=" + _identify_flow(flow) + (_FAILOVER_ROUTE_PARAM if may_give_up else b"")
                target = self._target_via_home_node(flow, message, called_uri, parameters)
                if flow is not flows[-1]:
                    target.response_timeout_s = _RESPONSE_TIMEOUT_S
                targets.append(target)
            elif len(flows) == 1 or flow.push_notification_data is not None or is_reachable(worker, flow):
                has_local_flow = True
                targets.append(flow)
        if not targets or (not has_local_flow and _prepare_direct_attempt(message, phone)):
            targets.append(phone)
        fallback = None
        for flow in reversed(targets):
            flow.fallback_outbound_flow = fallback
            fallback = flow
        return targets[0]

    def _list_flows(self, worker: WorkerContext, phone: Target) -> list[Target]:
        """Return the flows over which a phone has registered, newest first."""
        flows, flow = [phone], phone
        while flow.fallback_outbound_flow is not None:
            flow = flow.fallback_outbound_flow
            flows.append(flow)
        second = find_second_flow(worker.registrar.location_table.read(phone.aor), phone.uri, worker.wall)
        if second is not None and self.peer_addresses.get(second.node) != self.peer_addresses.get(phone.origin):
            flow = _target_with_identity(phone.uri, phone)
            flow.origin, flow.socket, flow.received = second.node, second.socket, second.received
            flow.push_notification_data = phone.push_notification_data
            flows.append(flow)
        for flow in flows:
            if flow.socket != self.peer_addresses.get(flow.origin, self.own_address):
                flow.origin = self._find_current_home(flow)
        return flows

    def _find_current_home(self, flow: Target) -> int:
        """Return the node that now has the address at which a phone registered, because nodes may swap addresses.

        The result is 0 for this node, and the binding's own node if none has that address.
        """
        if flow.socket == self.own_address:
            return 0
        for node, address in self.peer_addresses.items():
            if address == flow.socket:
                return node
        return flow.origin

    def _select_own_flows(self, worker: WorkerContext, message: Message, contacts: list[Target]) -> list[Target]:
        """Return the local flow that a peer's Route names, or else another one with its Contact.

        Without a name, return all local contacts.
        """
        named = _BINDING_PATTERN.search(_read_routes(message))
        if named is None:
            return [flow for flow in contacts if flow.origin not in self.peer_addresses]
        selected: list[Target] = []
        for phone in contacts:
            for flow in self._list_flows(worker, phone):
                flow.fallback_outbound_flow, name = None, _identify_flow(flow)
                if flow.origin not in self.peer_addresses and name[:8] == named[1][:8]:
                    selected.insert(0 if name == named[1] else len(selected), flow)
        return selected[:1]

    def build_target_after_push_wakeup(self, message: Message, called_uri: bytes, phone: Target) -> Target | None:
        """Return a target that reaches a phone through the cluster node at which it registered.

        This is used when a push notification has woken `phone` and it has re-registered at another
        node. The target's URI is the AoR plus a hash of the phone's push token, which
        identifies the phone there. The result is None if this node can reach the phone itself.
        """
        if phone.origin not in self.peer_addresses or phone.push_notification_data is None:
            return None
        user, _, domain = phone.aor.rpartition(b"@")
        if user:  # the Request-URI may be an alias, or have this site's address
            called_uri = called_uri.partition(b":")[0] + b":" + quote(user, safe="+").encode() + b"@" + domain
        uri = called_uri + _PUSH_TOKEN_HASH_URI_PARAM + phone.push_notification_data.token_hash
        return self._target_via_home_node(phone, message, uri, b"")

    def _target_via_home_node(
        self, phone: Target, message: CallIdentity, called_uri: bytes, parameters: bytes
    ) -> Target:
        target, home_address = _target_with_identity(called_uri, phone), self.peer_addresses[phone.origin]
        target.remote_binding = phone
        _set_route(target, home_address, parameters, self._route_signature(message, home_address))
        return target

    def target_for_operation(
        self, message: CallIdentity, uri: bytes, home_address: bytes, name: bytes, arguments: list[bytes]
    ) -> Target:
        """Return a target that makes another site pass the request to its handler in `operations`."""
        target, parameter = target_for(uri), b".".join([b";op=" + name, *[x.hex().encode() for x in arguments]])
        _set_route(target, home_address, parameter, self._route_signature(message, home_address + parameter))
        return target

    def is_from_peer(self, message: Message) -> bool:
        """Return True if a request has a valid signed Route from another node of the cluster."""
        routes = _read_routes(message)
        operation = _OPERATION_PATTERN.search(routes)
        signature = self._route_signature(message, self.own_address + (operation[0] if operation else b""))
        return _HOME_NODE_ROUTE_PARAM + signature + b">" in routes

    def _route_signature(self, message: CallIdentity, home_address: bytes) -> bytes:
        return sign_home_route(self.signer, message.call_id, message.from_tag, home_address)


def filter_reachable_bindings(worker: WorkerContext, bindings: list[Target]) -> list[Target]:
    """Return the bindings that are reachable locally, via a home node or by push."""
    router = worker.features.get(RegistrarNodeRouter)
    peer_addresses = {} if router is None else router.peer_addresses
    return [
        phone
        for phone in bindings
        if phone.push_notification_data or phone.origin in peer_addresses or is_reachable(worker, phone)
    ]


def is_operation_at_peer(target: Target) -> bool:
    """Return True for a target that `target_for_operation` has built."""
    return not target.aor and _OPERATION_PATTERN.search(target.path) is not None


def leads_to_woken_phone(target: Target, phone: Target) -> bool:
    """Return True if `target` was built to reach the binding `phone` at its home node after a push."""
    push = phone.push_notification_data
    return push is not None and target.uri.endswith(_PUSH_TOKEN_HASH_URI_PARAM + push.token_hash)


def describe_remote_phone(worker: WorkerContext, target: Target) -> RemotePhone:
    """Return what a dialog record stores about the binding behind a target that leads to a home node."""
    phone = target.remote_binding
    assert phone is not None
    if (push := phone.push_notification_data) is not None:  # a woken app has registered from a new address
        for current in lookup(worker.registrar.location_table, phone.aor, "", worker.wall):
            if current.push_notification_data is not None and current.push_notification_data.token == push.token:
                phone = current
    hop = parse_uri(parse_routes([phone.path.partition(b">")[0] + b">"])[0].uri if phone.path else phone.uri)
    address = phone.received or (hop.hostport if hop.port else hop.hostport + b":%d" % SIP_PORT)
    return RemotePhone(target.path.removeprefix(b"<sip:").partition(b";")[0], address, phone.uri)


def _read_routes(message: Message) -> bytes:
    return b",".join(message.values(ROUTE))


def _identify_flow(flow: Target) -> bytes:
    return b"%08x%08x" % (crc32(flow.uri), crc32(flow.received + flow.path))


def _target_with_identity(uri: bytes, phone: Target) -> Target:
    """Return a target that has a binding's owner, priority and capabilities, but none of its routing."""
    target = target_for(uri)
    target.aor, target.q, target.methods, target.flags = phone.aor, phone.q, phone.methods, phone.flags
    target.origin, target.instance_id = phone.origin, phone.instance_id
    return target


def _set_route(target: Target, home_address: bytes, parameters: bytes, signature: bytes) -> None:
    target.path = b"<sip:" + home_address + b";lr" + parameters + _HOME_NODE_ROUTE_PARAM + signature + b">"
    target.response_timeout_s = _LAST_HOME_TIMEOUT_S


def _prepare_direct_attempt(message: CallIdentity, phone: Target) -> bool:
    """Make another site's binding a target that this node calls itself; return False if that cannot work."""
    if not isinstance(message, Message) or message.cseq_method not in ("INVITE", "CANCEL", "ACK"):
        return False  # any other request might be delivered twice
    phone.socket, phone.response_timeout_s = b"", _RESPONSE_TIMEOUT_S
    if phone.push_notification_data is not None:
        phone.push_notification_data = phone.push_notification_data._replace(is_unreachable=True)
        return True
    return b";flow=" not in phone.received


def record_route_untracked(request: ProxyRequest) -> None:
    """Stay in the path of a peer's call, which that peer tracks. With topology hiding, only its Via shows that."""
    if request.message.has(RECORD_ROUTE) or request.message.via.param(b"th"):
        request.record_route()
        request.forwarding.dialog_id = PLACEHOLDER_DIALOG_ID


async def _run_operation(
    handler: Callable[..., Coroutine[Any, Any, None]] | None, arguments: list[bytes], request: ProxyRequest
) -> None:
    if handler is None or request.method != "INVITE":
        request.rejected_by = REJECTED_BAD_REQUEST
        request.reply(501)
    else:
        await handler(request, *arguments)


async def _relay_peer_request_to_bindings(request: ProxyRequest) -> None:
    """Deliver a request from another cluster node to local bindings, bypassing the policy."""
    record_route_untracked(request)
    targets = request.lookup()
    token_hash = request.uri.param(b"woken")
    if token_hash:
        targets = [
            target
            for target in targets
            if target.push_notification_data and target.push_notification_data.token_hash == token_hash
        ]
    if _FAILOVER_ROUTE_PARAM not in _read_routes(request.message):
        request.relay(targets)
        return
    outcome = await request.relay(targets, None, request.worker.dns_failover_timeout_s) if targets else None
    if outcome is None or (outcome.status >= 300 and outcome.response is None and not request.cancelled):
        request.failure_cause = causes.CONNECTION_CLOSED
        request.reply(STATUS_FLOW_FAILED)
