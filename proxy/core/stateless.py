"""Stateless forwarding of messages that match no transaction of this worker.

After a worker crash or a node failover, the new worker has not seen the requests in progress. It
recognises a response by its signed branch, and recomputes the INVITE's branch for an ACK or CANCEL
(rule R4 in ARCHITECTURE.md; RFC 3261 §16.11). The ACK for a 2xx never has a transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.constants import LOCAL_TO_TAG_LENGTH
from proxy.core.context import WorkerContext
from proxy.core.cseq import copy_response_with_cseq, increase_cseq, read_cseq_offset
from proxy.core.hooks import DialogObserver, get_topology_hiding_hooks
from proxy.core.next_hop.flows import filter_reachable_targets, response_destination
from proxy.core.next_hop.locate import NextHopResult
from proxy.core.next_hop.reconnecting_phones import follow_caller
from proxy.core.next_hop.route_names import pop_own_routes_using_dns_cache
from proxy.core.privacy import edits_to_remove_asserted_identity, is_trusted_address
from proxy.core.proxy_request import ProxyRequest, make_proxy_request
from proxy.core.signing.flow_token import (
    build_edits_to_add_callee_flow_token,
    rewrite_contact_with_nat_address,
    sign_callee_contact,
)
from proxy.core.targets import check_destination_allowed, reachable_targets, target_for_request_uri
from proxy.dialog.legs.nat import nat_address_for_contact
from proxy.dialog.legs.route_set import remote_target
from proxy.errors import NextHopUnreachable
from proxy.limits.bounds import MAX_RESOLVED_TARGETS
from proxy.limits.counters import (
    ACKS_FOR_STATELESS_RESPONSES,
    REQUESTS_DROPPED,
    REQUESTS_FORWARDED,
    RESPONSES_DROPPED,
    RESPONSES_FORWARDED,
    STATELESS_REQUESTS_FORWARDED,
    STATELESS_RESPONSES_FORWARDED,
)
from proxy.registrar.lookup import Target, target_for
from proxy.sip.address import Address
from proxy.sip.digest_client import MAX_CHALLENGES
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE, ROUTE, VIA
from proxy.sip.headers import parse_via
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_forwarded_response
from proxy.sip.uri import parse_uri


def _is_delayed_by_feature(
    worker: WorkerContext, message: Message, resume: Callable[[Message], None], receiver: Address | None
) -> bool:
    """Return True if a feature delays the forwarding of an ACK or response, e.g. to rewrite its SDP.

    The feature then calls `resume` with the message when it is ready.
    """
    hooks = worker.features.hooks_for_delay_stateless_forwarding
    return any(feature.delay_stateless_forwarding(message, resume, receiver) for feature in hooks)


# -- responses ------------------------------------------------------------------------------------


def handle_unmatched_response(worker: WorkerContext, message: Message, source: Address, listener: int) -> bytes:
    """Forward a response that matches no transaction statelessly (RFC 3261 §16.7), if its Via
    branch has this cluster's signature (rule R4 in ARCHITECTURE.md).

    Return the Via branch of its receiver, or b"" if it is not forwarded statelessly.
    """
    observer, received = worker.features.dialog_observer, message.data
    pings = worker.nat_ping_scheduler if message.via_count == 1 else None
    if pings is not None and pings.on_response(message.branch, worker.wall_ms):
        return b""
    is_topology_hidden = message.via_count == 1
    if is_topology_hidden:
        message = get_topology_hiding_hooks(worker).undo_hiding_in_response(message)
    vias = message.values(VIA)
    top_via = message.via
    if (
        len(vias) > 1
        and _has_forwardable_status(message)
        and worker.server_identity.is_listening_address(top_via.host, top_via.port)
    ):
        next_via = parse_via(vias[1])
        address, origin = response_destination(top_via, next_via)
        if observer is not None:
            if message.status < 300 and observer.on_unmatched_response(message):
                return b""  # the request was an initial INVITE of this server
            message = observer.restore_cseq_and_dialog_ids(message)
            # With topology hiding, the ACK for a 2xx could not be routed without the record.
            is_usable = message.cseq_method == "INVITE" and (message.status >= 300 or not is_topology_hidden)
            if (is_usable or message.cseq_method == "CANCEL") and observer.failover.peers_may_have_unreplicated_calls():
                message = restore_cseq_from_via_branch(worker, message, next_via.branch, origin)
        if address is not None and worker.branch_and_route_signer.verify_via_branch(
            message.branch, next_via.branch, origin, message
        ):
            if observer is not None and observer.failover.take_over_orphaned_call_setup(
                message, received, source, listener
            ):
                return b""
            out_listener = worker.server_identity.find_listener_with_ip_route(address, listener)
            if out_listener >= 0 and not _is_from_abandoned_branch(worker, message):
                resume = partial(_forward_stateless_response, worker, address, out_listener, source, listener)
                if not _is_delayed_by_feature(worker, message, resume, address):
                    resume(message)
                return next_via.branch
    elif len(vias) == 1 and observer is not None and observer.on_unmatched_response(message):
        return b""
    worker.counters.add(RESPONSES_DROPPED, 1)
    return b""


def restore_cseq_from_via_branch(
    worker: WorkerContext, response: Message, next_branch: bytes, origin: bytes
) -> Message:
    """Return `response` with the caller's original CSeq restored.

    The node that forwarded the request may have increased the CSeq to authenticate to a trunk, and
    is now unreachable. The original number can still be found, because the signature in our Via
    branch covers it: the CSeq is decreased until the signature is valid. If it never is, `response`
    is returned unchanged.

    `next_branch` is the branch of the second Via, and `origin` identifies the host from which the
    request came.
    """
    recorded = max(map(read_cseq_offset, response.values(RECORD_ROUTE)), default=0)  # a parallel forward's is higher
    for shift in (*range(MAX_CHALLENGES + 1), recorded):
        is_shifted = 0 < shift <= response.cseq
        restored = copy_response_with_cseq(response, response.cseq - shift) if is_shifted else response
        if worker.branch_and_route_signer.verify_via_branch(response.branch, next_branch, origin, restored):
            return restored
    return response


def _forward_stateless_response(
    worker: WorkerContext, address: Address, out_listener: int, source: Address, listener: int, message: Message
) -> None:
    """Forward a response that has no transaction to `address`, and update its dialog record. The
    signature in its Via branch has already been verified.
    """
    observer = worker.features.dialog_observer
    if observer is not None:
        observer.on_stateless_response(message, source, listener)
        get_topology_hiding_hooks(worker).on_stateless_response(message)
        if (
            200 <= message.status < 300
            and observer.failover.peers_may_have_unreplicated_calls()
            and is_trusted_address(worker, source)
        ):
            message = _with_callee_contact_token(worker, message, source, listener)
    edits = _callee_nat_header_edits(worker, message, source, listener) + edits_to_remove_asserted_identity(
        worker, message, source, address
    )
    datagram = build_forwarded_response(message, edits, b"")
    datagram = get_topology_hiding_hooks(worker).rewrite_response(message, datagram, None)
    if address.flow and message.status >= 200 and message.cseq_method == "INVITE":
        address = follow_caller(worker, message, address)
    worker.transaction_layer.send_stateless(datagram, address, out_listener)
    worker.counters.add(STATELESS_RESPONSES_FORWARDED, 1)
    worker.counters.add(RESPONSES_FORWARDED, 1)


def _with_callee_contact_token(worker: WorkerContext, response: Message, source: Address, listener: int) -> Message:
    """Return the 2xx `response` with a signed token added to this server's Record-Route entry.

    The token proves that the Contact came from the callee, such as a gateway. Toll fraud protection
    needs that proof to allow the caller's re-INVITEs to the Contact, if no reachable node has
    stored it in a dialog record.
    """
    data, contact = response.data, remote_target(response)
    own_route_at = data.find(worker.server_identity.record_route_prefixes[listener], 0, response.body_start)
    offset = -1 if own_route_at < 0 else data.find(b";k=", own_route_at, data.find(b">", own_route_at))
    if offset < 0 or not contact or response.cseq_method != "INVITE":
        return response
    return parse(
        data[:offset]
        + sign_callee_contact(worker.branch_and_route_signer, response, contact, source.host)
        + data[offset:]
    )


def _has_forwardable_status(response: Message) -> bool:
    """Return True if a response with this status code may be forwarded. For a non-INVITE request,
    101 to 199 and 408 must not be forwarded (RFC 4320 §4).
    """
    status = response.status
    return response.cseq_method == "INVITE" or status == 100 or (status >= 200 and status != 408)


def _is_from_abandoned_branch(worker: WorkerContext, response: Message) -> bool:
    """Return True for a late failure response on a branch that this worker stopped waiting for.

    The request's server transaction still exists in that case, and takes its final response from
    another branch.
    """
    if response.status < 300:
        return False
    upstream = parse(build_forwarded_response(response, (), b""))
    return worker.transaction_layer.find_server_transaction(upstream, response.cseq_method) is not None


def _callee_nat_header_edits(
    worker: WorkerContext, response: Message, source: Address, listener: int
) -> tuple[tuple[int, bytes | None], ...]:
    """Return the header edits that tell the caller the real address of a callee behind NAT."""
    if response.status >= 300 or response.cseq_method not in ("INVITE", "UPDATE"):
        return ()
    contact = remote_target(response)
    nat_address = nat_address_for_contact(contact, b"", source)
    if not nat_address or not contact:
        return ()
    if not response.has(RECORD_ROUTE):  # in-dialog: the route set still has the old address
        if worker.features.dialog_observer is not None:
            return ()
        return ((response.first_header_index(CONTACT), rewrite_contact_with_nat_address(contact, nat_address)),)
    route = worker.server_identity.record_route_prefixes[listener]
    return build_edits_to_add_callee_flow_token(worker.branch_and_route_signer, route, response, contact, nat_address)


# -- requests -------------------------------------------------------------------------------------


def handle_unmatched_ack(request: ProxyRequest, route: Callable[[ProxyRequest], None]) -> None:
    """Handle an ACK that matches no transaction, usually by forwarding it statelessly (RFC 3261 §16.11).

    Either the ACK is for a 2xx, or its transaction was lost in a worker crash. The ACK for this
    server's own stateless rejection is absorbed.

    `route` selects the targets and forwards the ACK, once the core has prepared it.
    """
    worker = request.worker
    request.undo_topology_hiding()
    tag = request.message.to_tag
    if len(tag) == LOCAL_TO_TAG_LENGTH and tag == worker.branch_and_route_signer.local_to_tag(request.message):
        worker.counters.add(ACKS_FOR_STATELESS_RESPONSES, 1)  # for our own stateless rejection
        return
    is_delayed = request.message.body_end > request.message.body_start and _is_delayed_by_feature(
        worker, request.message, partial(_route_rewritten_ack, request, route), None
    )
    if not is_delayed and _prepare_stateless_request(request):
        route(request)


def _route_rewritten_ack(request: ProxyRequest, route: Callable[[ProxyRequest], None], ack: Message) -> None:
    """Call `route` for `ack`, the copy of `request` whose SDP the media relay has rewritten."""
    ack_request = make_proxy_request(request.worker, ack, request.source, request.listener)
    ack_request.forwarding.topology_hiding_state = request.forwarding.topology_hiding_state
    if _prepare_stateless_request(ack_request):
        route(ack_request)


def forward_ack_without_policy(may_rewrite_from_header: bool, ack: ProxyRequest) -> None:
    """Forward an ACK without the policy. See `_send_to_default_targets` for `may_rewrite_from_header`."""
    if _send_to_default_targets(ack, may_rewrite_from_header):
        notify_dialog_tracker_of_ack(ack)


def notify_dialog_tracker_of_ack(ack: ProxyRequest) -> None:
    """Tell dialog tracking that an ACK was forwarded."""
    observer = ack.worker.features.dialog_observer
    if observer is not None:
        observer.on_ack_sent(ack.forwarding)


def forward_unmatched_cancel(request: ProxyRequest, may_rewrite_from_header: bool) -> bool:
    """Forward a CANCEL without a transaction.

    Return False if it is not forwarded, for example because it matches no known call. See
    `_send_to_default_targets` for `may_rewrite_from_header`.
    """
    observer = request.worker.features.dialog_observer
    if observer is not None and observer.failover.take_over_orphaned_call_setup(
        request.message, request.datagram, request.source, request.listener
    ):
        return True
    if not _prepare_stateless_request(request):
        return False
    is_forwarded = _send_to_default_targets(request, may_rewrite_from_header)
    if observer is None or not observer.failover.peers_may_have_unreplicated_calls():
        return is_forwarded
    _send_cancel_to_likely_targets(request, observer)
    # send no 481, so that the caller retransmits until the dialog record has been replicated
    return True


def _prepare_stateless_request(request: ProxyRequest) -> bool:
    """Apply Route processing, topology hiding and dialog tracking to an ACK or CANCEL. Return False
    if it must not be forwarded, because this server is the callee.
    """
    if request.message.has(ROUTE) or request.in_dialog:
        request.preprocess_route()
        if not request.has_own_route and len(request.forwarding.get_remaining_routes()) > 0:
            pop_own_routes_using_dns_cache(request)
    if not request.has_own_route:
        request.forwarding.topology_hiding_state = get_topology_hiding_hooks(
            request.worker
        ).find_hiding_state_of_invite(request.message)
    observer = request.worker.features.dialog_observer
    if observer is None or len(request.message.to_tag) == 0:
        return True
    return observer.before_stateless_forwarding(request.forwarding)


def _send_to_default_targets(request: ProxyRequest, may_rewrite_from_header: bool) -> bool:
    """Send an ACK or CANCEL to where its INVITE would go. Return False if it is dropped.

    `may_rewrite_from_header` is True if the policy may have changed the From of the INVITE. A
    request without this server's Route entry then gets an anonymous From, because the From that the
    callee saw is no longer known.
    """
    targets = _stateless_targets(request)
    is_hidden = request.forwarding.topology_hiding_state is not None  # as a withheld number may be
    if (may_rewrite_from_header or is_hidden) and not request.has_own_route:
        request.forwarding.anonymize_from()
    return send_stateless_request(request, targets)


def send_stateless_request(request: ProxyRequest, targets: list[Target]) -> bool:
    """Send an ACK or CANCEL to all `targets`. Return False if it is dropped, because there is none
    or because of Max-Forwards, Max-Breadth or a loop.
    """
    # RFC 5393 §5.3: bindings that point at each other must not multiply an ACK
    breadth = request.forwarding.max_breadth() // len(targets) if targets else 0
    if breadth == 0 or not request.passes_loop_checks():
        request.worker.counters.add(REQUESTS_DROPPED, 1)
        return False
    for target in targets:
        _send_to_target(request, target, breadth, 0)
    return True


def _send_cancel_to_likely_targets(cancel: ProxyRequest, dialog_observer: DialogObserver) -> None:
    """Forward a CANCEL to the targets to which its INVITE was probably sent.

    The targets must be guessed if another cluster node forwarded the INVITE and became unreachable
    before it replicated the call. This is done only for a CANCEL from a registered phone or a
    trusted host.
    """
    if cancel.in_dialog or not cancel.is_for_us or not cancel.passes_loop_checks():
        return
    if is_trusted_address(cancel.worker, cancel.source) or _is_from_registered_host(cancel):
        for target, challenges in dialog_observer.failover.guess_cancel_targets_after_node_failure(cancel.forwarding):
            _send_to_target(cancel, target, 1, challenges)


def _stateless_targets(request: ProxyRequest) -> list[Target]:
    """Return the targets for an ACK or CANCEL whose INVITE transaction this worker lacks.

    They are the targets that the INVITE would get. A request with this server's Route follows its
    dialog's route. A request for a local user goes to that user's bindings. A request for another
    domain is forwarded only if a registered phone sent it.
    """
    if request.has_own_route:
        return [target_for_request_uri(request.forwarding)]
    if request.has_route:
        return []
    if request.is_for_us:
        phones = request.worker.registrar.lookup_targets(request.uri, "INVITE", request.worker.wall)
        return reachable_targets(request.worker, request, request.forwarding.request_uri, phones)
    if request.is_from_us and _is_from_registered_host(request):
        return [target_for(request.forwarding.request_uri)]
    return []


def _is_from_registered_host(request: ProxyRequest) -> bool:
    """Return True if a request comes from a host at which its From user is registered."""
    worker, host = request.worker, request.source.host
    caller = parse_uri(request.message.from_addr.uri)
    phones = worker.registrar.lookup_targets(caller, "INVITE", worker.wall)
    for phone in filter_reachable_targets(worker, phones):
        phone_uri = b"sip:" + phone.received if phone.received else phone.uri
        if parse_uri(phone_uri).host == host:
            return True
    return False


def _send_to_target(request: ProxyRequest, target: Target, max_breadth: int, challenge_count: int) -> None:
    """Forward an ACK or CANCEL to one target, resolving a host name first.

    `challenge_count` is how often the INVITE was sent again with credentials and a higher CSeq.
    """
    try:
        address = request.forwarding.resolve_target(
            target, _PendingStatelessSend(request, target, max_breadth, challenge_count)
        )
    except NextHopUnreachable:
        request.worker.counters.add(REQUESTS_DROPPED, 1)
        return
    if address is not None:
        _send_to_address(request, target, address, max_breadth, challenge_count)


def _send_to_address(
    request: ProxyRequest, target: Target, address: Address, max_breadth: int, challenge_count: int
) -> None:
    """Send an ACK or CANCEL statelessly to a resolved address (RFC 3261 §16.11).

    It gets the same Via branch as its INVITE, so that the next hop can match the two.
    `challenge_count` is how often the INVITE was sent again with credentials and a higher CSeq.
    """
    worker = request.worker
    forwarding = request.forwarding
    listener = forwarding.select_listener(target, address)
    if listener < 0 or check_destination_allowed(forwarding, target, address, False):
        worker.counters.add(REQUESTS_DROPPED, 1)
        return
    forwarding.top_via_with_received()
    branch = forwarding.make_via_branch(target, MAX_RESOLVED_TARGETS * challenge_count)
    if challenge_count:
        increase_cseq(forwarding, challenge_count)
    worker.transaction_layer.send_stateless(
        forwarding.build_branch_request(target, branch, listener, max_breadth), address, listener
    )
    if challenge_count:
        increase_cseq(forwarding, 0)
    worker.counters.add(STATELESS_REQUESTS_FORWARDED, 1)
    worker.counters.add(REQUESTS_FORWARDED, 1)


class _PendingStatelessSend:
    """An ACK or CANCEL that is waiting for the DNS lookup of its target."""

    def __init__(self, request: ProxyRequest, target: Target, max_breadth: int, digest_challenge_count: int) -> None:
        self.request = request
        self.target = target
        self.max_breadth = max_breadth
        self.digest_challenge_count = digest_challenge_count

    def on_resolved(self, dns_result: NextHopResult) -> None:
        """Send the request to the first resolved address, if any."""
        if dns_result.targets:
            _send_to_address(
                self.request, self.target, dns_result.targets[0], self.max_breadth, self.digest_challenge_count
            )
