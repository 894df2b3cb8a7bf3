"""SIP forking for calls whose media is anchored at a media relay (rtpengine). A branch's request is
sent, and a response is processed, only after the relay has rewritten its SDP.

A branch that waits for the relay is treated as still resolving its address, and a waiting response
as not yet received. Everything else works as in any fork.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from proxy.core.branch import Branch
from proxy.core.branch_states import RESOLVING_DNS
from proxy.core.cseq import first_cseq_offset, increase_cseq
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.errors import BadMessage
from proxy.features.media.anchoring import SIP_METHODS_WITH_SDP, is_media_anchored, load_media_session
from proxy.features.media.receiving_leg import CallLegs, produce_sdp
from proxy.features.media.stateless_sdp import find_call_legs
from proxy.features.topology_hiding.responses import restore_topology_in_response
from proxy.limits.bounds import MAX_RESOLVED_TARGETS
from proxy.sip.address import Address, parse_hostport_with_uri_params
from proxy.sip.message import Message

_OFFER_REJECTIONS: Final = (406, 415, 488)
_FREED_REQUEST: Final[Any] = None


def create_sdp_rewriting_fork(forwarding_state: ForwardingState, dialog: Dialog) -> Fork:
    """Create the fork for a request in a call whose media is anchored. It is a plain `Fork` if no
    SDP needs rewriting.
    """
    legs = (
        find_call_legs(forwarding_state.worker, dialog)
        if forwarding_state.message.method in SIP_METHODS_WITH_SDP
        else None
    )
    if legs is None:
        return Fork.__new__(Fork)
    anchored_fork = SdpRewritingFork.__new__(SdpRewritingFork)
    anchored_fork.init_sdp_rewriting(legs, forwarding_state.message)
    return anchored_fork


class SdpRewritingFork(Fork):
    """A fork that passes the SDP of its request and responses through the media relay."""

    def init_sdp_rewriting(self, legs: CallLegs, message: Message) -> None:
        """Initialise the state that this fork needs for SDP rewriting by the media relay. `message`
        is the request before any rewriting.
        """
        self.legs = legs
        self.original_request = message
        # rewritten requests by Via branch; the key b"" is for an in-dialog request
        self.rewritten_offers: dict[bytes, Message | None] = {}
        # the branches that wait for each of those requests
        self.branches_awaiting_offer: dict[bytes, list[Branch]] = {}
        # queued responses, in order of arrival
        self.queued_responses: list[tuple[Branch, Message]] = []
        self.own_cseq_before_relay = 0

    # -- requests -----------------------------------------------------------------------------

    def send_branch(self, branch: Branch, now: float) -> None:
        """Send a branch's request once the media relay has rewritten its SDP."""
        message = self.forwarding.message
        if message is not self.original_request and message not in self.rewritten_offers.values():
            self.original_request = message  # the policy has replaced the body
            self.rewritten_offers.clear()
        offer_key = self._offer_key(branch)
        offer = self.rewritten_offers.get(offer_key)
        if offer is not None:
            self.forwarding.message = offer
            Fork.send_branch(self, branch, now)
            return
        branch.state = RESOLVING_DNS
        branches = self.branches_awaiting_offer.setdefault(offer_key, [])
        branches.append(branch)
        if len(branches) == 1:
            self._refresh_dialog(self.group is not None)  # another fork may have chosen the relay
            self.own_cseq_before_relay = self._read_own_cseq()
            receiver = self.legs.route_message(self.original_request, _phone_address(branch))
            receiver.via_branch, receiver.rejected_offer_count = offer_key, self._count_rejected_offers(branch)
            produce_sdp(self.worker, receiver, self.original_request, partial(self._on_offer_rewritten, offer_key))

    def offered_request(self) -> Message:
        """Return the request with the policy's changes to its SDP, but without those of the media relay."""
        message = self.forwarding.message
        return self.original_request if message in self.rewritten_offers.values() else message

    def _read_own_cseq(self) -> int:
        """Return the CSeq of this server's last request to the receiver of a re-INVITE or UPDATE; otherwise 0."""
        dialog, tracker = self.legs.dialog, self.worker.dialog_tracker
        if not self.is_in_dialog or tracker is None or not dialog.has_leg():
            return 0
        if self.original_request.method not in ("INVITE", "UPDATE"):
            return 0
        receiver = tracker.find_party(dialog.recipient().reference)
        return 0 if receiver is None else receiver.own_cseq

    def _count_rejected_offers(self, branch: Branch) -> int:
        """Return how many earlier branches the target of `branch` has rejected because of their SDP."""
        count = 0
        for other in self.branches:
            if other is not branch and other.target is branch.target and other.failure_status in _OFFER_REJECTIONS:
                count += 1
        return count

    def _offer_key(self, branch: Branch) -> bytes:
        """Return the key under which a branch's SDP offer, as rewritten by the media relay, is cached in this fork.

        Each branch of an initial INVITE has its own offer, under its Via branch, because the callees
        may differ in encryption and network.
        """
        if self.is_in_dialog:
            return b""
        attempt = branch.resolved_address_index + MAX_RESOLVED_TARGETS * self.count_earlier_branches_to_target(branch)
        return self.forwarding.make_via_branch(branch.target, attempt)

    def _on_offer_rewritten(self, offer_key: bytes, offer: Message | None) -> None:
        """Send the branches that were waiting for the media relay to rewrite their SDP offer. If
        `offer` is None, the relay has failed, and those branches fail with 503.

        If a request of this server has overtaken the offer meanwhile, the receiver would reject its lower CSeq with 500
        (RFC 3261 §12.2.2). The sender gets 491 instead, after which it tries again (§14.1).
        """
        now = self.worker.now
        self._refresh_dialog(offer is not None and offer is not self.original_request)
        self.rewritten_offers[offer_key] = offer
        for branch in self.branches_awaiting_offer.pop(offer_key):
            if branch.state != RESOLVING_DNS:
                continue  # cancelled meanwhile
            if offer is None:
                self.forwarding.is_media_relay_available = False
                self.close_branch(branch, 503, None, now)
            elif self._read_own_cseq() > self.own_cseq_before_relay:
                self.close_branch(branch, 491, None, now)
            else:
                self.send_branch(branch, now)

    def _refresh_dialog(self, has_changed: bool) -> None:
        """Read the record of a new call after its SDP was stored. The next write would otherwise be done twice."""
        if has_changed and not self.is_in_dialog and not self.final_status:
            self.legs.dialog.reload()

    def discard_failure_responses(self) -> None:
        """Discard the branches' stored failure responses. For an in-dialog request, also undo its
        rejected SDP offer at the media relay.

        A re-INVITE that `discard_without_sending` has detached from its dialog is not rejected. Another node continues
        it, and a rollback would overwrite that node's session in the dialog record (rule R23).
        """
        Fork.discard_failure_responses(self)
        if self.is_in_dialog and not (self.is_invite and self.dialog_observer is None):
            self.legs.roll_back_offer(self.original_request)

    # -- responses ----------------------------------------------------------------------------

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Queue a branch's response until the media relay has rewritten its SDP.

        Topology hiding is undone first, because the relay needs the original dialog identifiers.
        """
        if message.via_count == 1:
            message = restore_topology_in_response(self.worker, message)
            self.hides_topology = message.via_count > 1
        self.queued_responses.append((branch, message))
        if len(self.queued_responses) == 1:
            self._process_queued_responses()

    def has_queued_answer(self) -> bool:
        """Return True while a 2xx waits for the media relay."""
        return any(200 <= response.status < 300 for _, response in self.queued_responses)

    def _process_queued_responses(self) -> None:
        """Process queued responses in order, until one has to wait for the media relay."""
        while self.queued_responses:
            branch, message = self.queued_responses[0]
            # After a 2xx, another branch's early media must not take the callee's place at the relay.
            first_status = 200 if self.final_status or branch.is_timed_out else 101
            if first_status <= message.status < 300 and (
                message.status >= 200 or message.body_end > message.body_start
            ):
                self._refresh_dialog(self.group is not None)
                receiver = self.legs.route_message(message, self.server_transaction.address)
                produce_sdp(self.worker, receiver, message, self._on_response_rewritten)
                return
            self.queued_responses.pop(0)
            self._process_response(branch, message)

    def _on_response_rewritten(self, response: Message | None) -> None:
        """Forward the first queued response as rewritten, or unchanged if the relay failed."""
        branch, message = self.queued_responses.pop(0)
        self._refresh_dialog(response is not None and response is not message)
        self._process_response(branch, response or message)
        self._process_queued_responses()

    def _process_response(self, branch: Branch, message: Message) -> None:
        """Pass a branch's response to the base class `Fork`, once any SDP in it has been rewritten."""
        now = self.worker.now
        try:
            if message.status >= 400 and self._has_another_offer(branch, message.status):
                self._send_next_offer(branch, message, now)
            else:
                Fork.on_branch_response(self, branch, message, now)
        except BadMessage as error:
            self.on_unusable_response(branch, message, error, now)
        if 200 <= self.final_status < 300 and not self.is_in_dialog:  # the fork stays in memory for 32 seconds
            self.original_request = _FREED_REQUEST
            self.rewritten_offers.clear()

    def _has_another_offer(self, branch: Branch, status: int) -> bool:
        """Return True if a transfer target has rejected a guessed media profile, and another one is left."""
        if status not in _OFFER_REJECTIONS or self.is_in_dialog or self.final_status or branch.is_failover_stopped:
            return False
        dialog, rejected_count = self.legs.dialog, self._count_rejected_offers(branch) + 1
        if branch.status or not is_media_anchored(dialog):
            return False
        return load_media_session(dialog).guess_callee_profile(_phone_address(branch).transport, rejected_count) != ""

    def _send_next_offer(self, branch: Branch, rejection: Message, now: float) -> None:
        """Replace a branch by one with the next media profile, and a higher CSeq (RFC 3261 §8.1.3.5)."""
        increase_cseq(self.forwarding, first_cseq_offset(self.forwarding) + self._count_rejected_offers(branch) + 1)
        branch.failure_status = rejection.status
        self.start_branch(branch.target, branch.max_breadth, now)
        self.close_branch(branch, rejection.status, rejection, now)
        branch.status = 503  # so that the new branch's response is preferred


def _phone_address(branch: Branch) -> Address:
    """Return the address of a branch's receiver. Its transport decides on WebRTC, not that of its home node."""
    binding = branch.target.remote_binding
    address = None if binding is None else parse_hostport_with_uri_params(binding.received)
    return address or branch.address_without_dns_lookup or branch.resolved_addresses[branch.resolved_address_index]
