"""Handles messages of a call that another cluster node has set up or seen answered, when that
node's dialog record has not been replicated here yet.

An ACK for a 2xx or a BYE proves that the call was answered. It carries a Route that we signed for
this call, so its sender is a party to the call. If the call is entirely unknown, its events are
kept until the other node's record arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from proxy.core.branch import CHALLENGE_STATUSES
from proxy.core.cseq import MAX_CSEQ_OFFSET, keep_original_cseq, read_cseq_offset
from proxy.core.forwarding import MEDIA_RELAY_ROUTE_PARAM
from proxy.core.hooks import Feature
from proxy.core.reject_reasons import gateway_cdr_fields
from proxy.core.request import ServerRequest
from proxy.core.route import is_topology_hiding_contact
from proxy.dialog.dialog import infer_answer
from proxy.dialog.encoding.optional_fields import CALLED_NUMBER_FIELD, GATEWAYS_TRIED_FIELD, INVOICE_NUMBERS_FIELD
from proxy.dialog.encoding.record import dialog_key, displaced_dialog_key
from proxy.dialog.replication.placeholder import make_placeholder_for_unreplicated_dialog
from proxy.dialog.replication.replication_wait import MessagesAwaitingDialogReplication, RecentlySeenMessages
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state, restore_forwarding_state
from proxy.features.dialog_tracking.in_dialog.cseq import (
    store_cseq_offset_of_initial_invite,
    translate_in_dialog_request_cseq,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.bounds import MAX_CSEQ, MAX_DIALOG_LEGS
from proxy.limits.counters import REQUESTS_DROPPED, RESPONSES_DROPPED
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.forwarding import ForwardingState
    from proxy.dialog.dialog import Dialog
    from proxy.dialog.store import DialogStore
    from proxy.dialog.tracker import DialogTracker
    from proxy.registrar.lookup import Target
    from proxy.sip.address import Address
    from proxy.sip.message import Message

# with more gateways, a CANCEL waits for the node that knows its call
_MAX_GATEWAYS_FOR_CANCEL_OF_UNKNOWN_CALL: Final = 16


class UnreplicatedDialogFilter(Feature):
    """A filter that drops messages of calls that only an unreachable cluster peer knows, if
    handling them here would make the call fail.
    """

    def __init__(self, worker: WorkerContext, dialog_store: DialogStore) -> None:
        self.worker = worker
        self.dialog_store = dialog_store
        self.messages_awaiting_replication = MessagesAwaitingDialogReplication()
        self.cancelled_calls = RecentlySeenMessages()
        self.forwarded_failures = RecentlySeenMessages()

    def on_unsigned_route_header(self, request: ServerRequest) -> None:
        """Drop an in-dialog request for a topology-hidden call whose record has not been replicated
        here yet. It cannot be routed without the record, and its sender will retransmit it.
        """
        if not self.dialog_store.may_lack_peer_changes() or request.source.transport:
            return
        message = request.message
        is_hidden = request.in_dialog and is_topology_hiding_contact(message.request_uri)
        if (
            is_hidden
            and message.method != "ACK"
            and self.messages_awaiting_replication.must_wait_for_record(message, self.worker.now)
        ):
            self.worker.counters.add(REQUESTS_DROPPED, 1)
            request.dropped = True

    def has_forwarded_failure(self, response: Message) -> bool:
        """Return True if the caller got this branch's failure from here, while the call's node was unreachable."""
        return self.forwarded_failures.contains((response.call_id, response.branch), self.worker.now)

    def should_drop_unmatched_message(self, message: Message, source: Address, has_record: bool) -> bool:
        """Return True if a response must be dropped, because an unreachable cluster peer handles its call.

        `message` is a response or a CANCEL that matches no known branch. A CANCEL is never dropped;
        its call is only remembered as cancelled.

        A failure response to an INVITE may be dropped rather than forwarded to the caller, because
        the peer might react to it with authentication, failover or voicemail. The peer does none of
        that for a cancelled call, so the failure of such a call is forwarded.

        The SDP of an anchored call is never forwarded as it is, because the call would be billed without audio. Its
        sender retransmits a 2xx for 32 seconds, and then ends the call.

        A 481 to a CANCEL is dropped, because `guess_branches_to_cancel` may have sent that CANCEL
        to the wrong gateway.
        """
        if not self.dialog_store.may_lack_peer_changes():
            return False
        call, now = (message.call_id, message.from_tag), self.worker.now
        if message.is_request:
            self.cancelled_calls.add(call, now)
            return False
        if message.cseq_method == "INVITE" and message.status < 300:
            is_dropped = not has_record and has_sdp_of_anchored_call(self.worker, message)
        elif message.cseq_method == "INVITE":
            is_handled = not self.cancelled_calls.contains(call, now)
            is_dropped = is_handled and not source.transport and self._is_failure_left_to_peer(message, source)
            if is_handled and not is_dropped:
                self.forwarded_failures.add((message.call_id, message.branch), now)
        else:
            is_dropped = message.cseq_method == "CANCEL" and message.status == 481
        if is_dropped:
            self.worker.counters.add(RESPONSES_DROPPED, 1)
        return is_dropped

    def _is_failure_left_to_peer(self, response: Message, source: Address) -> bool:
        """Return True if an INVITE's failure response must not be forwarded by this node, which lacks the call.

        With anycast, the retransmissions may never reach the peer, so waiting is useless. But a challenge for the
        trunk's credentials is never forwarded: the caller would send a second INVITE while the peer fails over.
        """
        if not self.dialog_store.rules.is_anycast_cluster:
            return self.messages_awaiting_replication.must_wait_for_record(response, self.worker.now)
        gateways = self.worker.features[GatewayAndTrustedAddresses].gateways
        if response.status not in CHALLENGE_STATUSES or gateways is None:
            return False
        gateway = gateways.index_by_source_address.find_gateway(source, b"")
        return gateway is not None and bool(gateway.username)


def has_sdp_of_anchored_call(worker: WorkerContext, response: Message) -> bool:
    """Return True if a response has a body, and our Record-Route entry says that the call is anchored.

    Another site's entry does not count, because that site rewrites the SDP after the callee's home has forwarded it.
    """
    routes = [route for route in response.values(RECORD_ROUTE) if MEDIA_RELAY_ROUTE_PARAM in route]
    uris = (parse_uri(parse_name_addr(route).uri) for route in routes)
    return response.body_end > response.body_start and any(map(worker.server_identity.is_ours, uris))


def guess_branches_to_cancel(
    tracker: DialogTracker, gateways: Any, cancel: ForwardingState
) -> list[tuple[Target, int]]:
    """Return the gateways to which to forward a CANCEL whose INVITE this node does not know. An
    unreachable cluster peer may have sent that INVITE to any gateway. The result is empty if there
    are too many gateways.

    `cancel` is the CANCEL for that INVITE. Each item of the result is a pair: the target, and the
    number of digest challenges (0 or 1) that the peer may have responded to.

    Every node computes the same Via branch for the same target (rule R4 in ARCHITECTURE.md). The
    gateway that has the INVITE therefore recognises the CANCEL, and the other gateways respond 481.
    The guess fails if the policy has changed the called number.
    """
    message = cancel.message
    if gateways is None or tracker.find_dialog_created_by_invite(message, message.branch) is not None:
        return []
    members = {member.name: member for group in gateways.sets.values() for member in group.members}
    if len(members) > _MAX_GATEWAYS_FOR_CANCEL_OF_UNKNOWN_CALL:
        return []
    number = parse_uri(cancel.request_uri).user
    return [
        (gateway.build_target(cancel.request_uri, number), challenges)
        for gateway in members.values()
        for challenges in ((0, 1) if gateway.username else (0,))
    ]


def recover_unreplicated_dialog(tracker: DialogTracker, forwarding_state: ForwardingState) -> Dialog | None:
    """Return the dialog of an ACK or BYE whose call was answered through another cluster node.

    The dialog record is found by the dialog ID in the Route header. Its callee leg has not been
    replicated yet, so the leg is built from the request and added.

    If there is no record either, the result is a placeholder dialog, or None if dialogs are not
    replicated. The result is also None for any other request.
    """
    if forwarding_state.dialog_id == PLACEHOLDER_DIALOG_ID:
        return None  # this is a phone's home node, and a write would take the call from the node that tracks it
    message, did = forwarding_state.message, forwarding_state.dialog_id
    if not did or not message.to_tag or message.method not in ("ACK", "BYE"):
        return None
    for caller, callee in ((message.from_tag, message.to_tag), (message.to_tag, message.from_tag)):
        key = dialog_key(message.call_id, caller)
        for record_key in (key, displaced_dialog_key(key, did)):
            call = tracker.get_dialog(record_key)
            if call is not None and call.did == did and call.is_live:
                if _has_all_gateway_legs(call):
                    return None
                call.update(_add_missing_callee, forwarding_state, callee)
                _restore_cseq_shift(call, callee, read_cseq_offset(forwarding_state.flow_tokens))
                return tracker.match_dialog(message, did)
    return _placeholder_dialog_for_request(tracker, forwarding_state) if tracker.store.rules.replicated else None


def _has_all_gateway_legs(call: Dialog) -> bool:
    """Return True if a call went to a gateway and no answer can be missing, so that an unknown tag is made up."""
    if any(leg.answered_at_ms and leg.is_gateway() for leg in call.callees):
        return True
    return bool(call.gateways_tried) and not call.store.rules.replicated


def may_peer_have_seen_answer(call: Dialog) -> bool:
    """Return False if a call's 2xx would have come to this node, so that no ACK or BYE can prove one (rule R24)."""
    store = call.store
    if not store.rules.replicated:
        return False
    is_handled_here = call.owner_node == store.rules.node_id and not store.rules.is_anycast_cluster
    return not is_handled_here or store.may_lack_peer_changes()


def on_request_without_2xx(dialog: Dialog, request: ForwardingState) -> None:
    """Handle an in-dialog request of a call that the record shows as ringing. It may prove that a 2xx was missed.

    A re-INVITE or REFER marks the call as answered, but only while the peers are not in sync. The current time is
    stored as the answer time, until the peer replicates the true one. An ACK or a callee's BYE takes effect later.
    """
    method = request.message.method
    is_answered_now = method in ("INVITE", "REFER") and dialog.store.may_lack_peer_changes()
    is_ack_for_2xx = method == "ACK" and bool(request.dialog_id) and may_peer_have_seen_answer(dialog)
    if is_answered_now or is_ack_for_2xx or (method == "BYE" and not dialog.from_caller):
        _store_route_of_answered_leg(request, dialog)
    if is_answered_now:
        dialog.update(infer_answer)


def _store_route_of_answered_leg(request: ForwardingState, dialog: Dialog) -> None:
    """Give the CDR the gateway and number of the request's leg. So far it has those of the latest branch."""
    state = load_pending_invite_state(dialog)
    if dialog.from_caller:
        callee = dialog.recipient().address
    else:  # the leg has no address if all its responses were lost
        callee = dialog.sender().address or request.source.hostport_with_uri_params
    branches = [(each, each.destination) for each in (state.branches if state else ()) if each.destination is not None]
    own = [branch for branch, address in branches if address.hostport_with_uri_params == callee]
    is_current = not own[-1].failure_status if own else bool(dialog.gateways_tried)
    if state is not None and not is_current:  # the stored numbers are those of another attempt
        dialog.update(type(dialog).put, INVOICE_NUMBERS_FIELD, b"")
    if not own or len(own) == len(branches) or not dialog.gateways_tried:
        return
    forwarding, branch = restore_forwarding_state(request.worker, dialog), own[-1]
    targets = {name: target for target, name in forwarding.gateways_tried or ()}
    fields = gateway_cdr_fields(forwarding, targets.get(branch.gateway, branch.target))
    gateways = fields.get(GATEWAYS_TRIED_FIELD, b"") if branch.gateway else b""
    dialog.update(_put_route, gateways, fields.get(CALLED_NUMBER_FIELD, b""))


def _put_route(call: Dialog, gateways: bytes, number: bytes) -> bool:
    call.gateways_tried, call.outgoing_called_number = gateways, number
    return not call.answered_ms


def apply_cseq_offset_stored_in_route(tracker: DialogTracker, forwarding_state: ForwardingState) -> None:
    """Renumber the CSeq of an in-dialog request whose dialog record is missing. If this server has
    raised the dialog's CSeq numbers, it noted the amount in its Record-Route. The request's Route
    header brings that amount back.
    """
    if read_cseq_offset(forwarding_state.flow_tokens):
        translate_in_dialog_request_cseq(forwarding_state, _placeholder_dialog_for_request(tracker, forwarding_state))


def cseq_offset_from_record_route(response: Message) -> int:
    """Return the amount that this server adds to the dialog's CSeq numbers. It is read from a
    parameter of the response's Record-Route, and is 0 if that is absent.
    """
    return max(map(read_cseq_offset, response.values(RECORD_ROUTE)), default=0)


def _restore_cseq_shift(dialog: Dialog, tag: bytes, shift: int) -> None:
    """Restore the CSeq offset of a callee leg that was missing from the dialog record and has been rebuilt.

    The offset is the amount that this server adds to the CSeq of requests to the callee with the To
    tag `tag`. `shift` is the offset as found in a request's Route header. If `shift` is 0 and the
    INVITE has exactly one pending branch, the offset is derived from that branch's CSeq.
    """
    state = load_pending_invite_state(dialog)
    sent_cseqs = [branch.cseq for branch in state.branches if not branch.failure_status] if state else []
    received = dialog.invite_cseq
    if shift:
        store_cseq_offset_of_initial_invite(dialog, tag, received, received + shift)
    elif len(sent_cseqs) == 1 and sent_cseqs[0] > received:
        store_cseq_offset_of_initial_invite(dialog, tag, received, sent_cseqs[0])


def _placeholder_dialog_for_request(tracker: DialogTracker, forwarding_state: ForwardingState) -> Dialog:
    """Return a stand-in `Dialog` for an in-dialog request whose dialog record has not yet arrived
    from another cluster node.

    The stand-in is built from the request's Call-ID, tags and Route header.
    """
    message = forwarding_state.message
    tags = message.from_tag, message.to_tag
    caller, callee = tags if forwarding_state.is_sent_by_caller else tags[::-1]
    shift = read_cseq_offset(forwarding_state.flow_tokens) if message.cseq < MAX_CSEQ - MAX_CSEQ_OFFSET else 0
    if message.method == "BYE" and not shift:
        # The call's record may have gone. The recipient then repeats its response to a copy that had another CSeq.
        keep_original_cseq(forwarding_state)
    return make_placeholder_for_unreplicated_dialog(
        tracker.store,
        message.call_id,
        caller,
        callee,
        forwarding_state.is_sent_by_caller,
        forwarding_state.dialog_id,
        shift,
    )


def _add_missing_callee(call: Dialog, request: ForwardingState, tag: bytes) -> bool:
    """Add the early leg that an in-dialog request names. Return False if it exists or there are too many.

    A request from the caller also gives the callee's Contact and route set.
    """
    if len(call.callees) >= MAX_DIALOG_LEGS or call.find_party(tag) is not None:
        return False
    callee = call.add_callee(tag)
    if call.caller.tag == request.message.from_tag:
        callee.contact, callee.route_set = request.request_uri, b",".join(request.get_remaining_routes())
        callee.nat_address = request.nat_address_from_flow_token(callee.contact) if request.flow_tokens else b""
    return True
