"""Selects the responses of a forked request and forwards them to the request's sender (RFC 3261 §16.7).

`Fork` adds the downstream half, which starts, times out and cancels the branches.
"""

from __future__ import annotations

from proxy.constants import reason_phrase
from proxy.core.branch import (
    STATUS_FLOW_FAILED,
    Branch,
    BranchEventHandler,
    address_after_nat_rebinding,
    best_response_index,
    merge_challenge_headers,
    responder_nat_address,
)
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import DialogObserver, get_topology_hiding_hooks
from proxy.core.next_hop.reconnecting_phones import follow_caller
from proxy.core.signing.flow_token import (
    CALLEE_FLOW_TOKEN_PARAM,
    build_edits_to_add_callee_flow_token,
    nat_address_from_flow_tokens,
    rewrite_contact_with_nat_address,
)
from proxy.dialog.legs.route_set import has_contact_uri, remote_target
from proxy.limits.counters import RESPONSES_FORWARDED, STATEFUL_RESPONSES_GENERATED, STATEFUL_RESPONSES_RELAYED
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE
from proxy.sip.message import Message
from proxy.sip.patching import build_forwarded_response, build_response
from proxy.transaction.layer import Transaction

EMPTY_BYTES = b""


class ResponseContext(BranchEventHandler):
    """The branches of a forwarded request, and the server transaction for their responses."""

    server_transaction: Transaction
    branches: list[Branch]
    is_invite: bool
    is_in_dialog: bool
    dialog_observer: DialogObserver | None
    hides_topology: bool
    first_branch_index_for_best_response: int

    def store_callee_nat_address(self, message: Message, branch: Branch, client_transaction: Transaction) -> None:
        """Store the public address of a callee behind NAT in its branch.

        The caller's later requests must reach that address, so `branch.response_header_edits` is
        set too. For an initial request, the edit adds a flow token to the response's Record-Route.
        For an in-dialog request of an untracked call, it corrects the response's Contact.
        """
        target = branch.target
        nat_address = responder_nat_address(message, target, client_transaction.address)
        if not nat_address and self.is_in_dialog and self.dialog_observer is None:
            nat_address = address_after_nat_rebinding(message, target, client_transaction.address)
        if nat_address and not target.methods and _is_from_proxy(message, self.forwarding):
            # That address is the proxy's. In a spiral, our later pass has noted the callee's.
            signer, tokens = self.worker.branch_and_route_signer, b"".join(message.values(RECORD_ROUTE)[:1])
            branch.responder_address = nat_address_from_flow_tokens(
                signer, tokens, CALLEE_FLOW_TOKEN_PARAM, message.call_id, remote_target(message) or target.uri
            )
            return
        branch.responder_address = nat_address
        if not nat_address or (target.received and has_contact_uri(message, target.uri)):
            return  # its Contact is reachable, or the caller already has the address
        contact = remote_target(message)
        if not self.is_in_dialog:
            route = self.worker.server_identity.record_route_prefix(client_transaction.listener, target.our_name)
            branch.response_header_edits = build_edits_to_add_callee_flow_token(
                self.worker.branch_and_route_signer, route, message, contact, nat_address
            )
        elif self.dialog_observer is None and contact:
            branch.response_header_edits = (
                (message.first_header_index(CONTACT), rewrite_contact_with_nat_address(contact, nat_address)),
            )

    def _forward_response(self, status: int, message: Message, branch: Branch, now: float) -> None:
        """Forward a branch's response upstream without our Via (RFC 3261 §16.7 steps 3 and 9)."""
        datagram = branch.forwarded_response
        branch.forwarded_response = b""
        if self.response_rewriter is not None:
            datagram = self.response_rewriter.rewrite_response(
                message, branch.target, b"", branch.response_header_edits
            )
            if not datagram:
                return
        if self.hides_topology:
            dialog = None if self.forwarding is None else self.forwarding.dialog
            datagram = get_topology_hiding_hooks(self.worker).rewrite_response(message, datagram, dialog)
        if status >= 200:
            self.final_status = status
        if self.server_transaction.address.flow and 200 <= status < 300 and self.is_invite:
            self.server_transaction.set_destination_address(
                follow_caller(self.worker, message, self.server_transaction.address)
            )
        is_sent = self.server_transaction.send_response(status, datagram, now)
        if not is_sent and 200 <= status < 300:
            # §16.7 step 5: a 2xx to an INVITE is forwarded even after another final response
            self.worker.transaction_layer.send_stateless(
                datagram, self.server_transaction.address, self.server_transaction.listener
            )
        self.worker.counters.add(RESPONSES_FORWARDED, 1)
        self.worker.counters.add(STATEFUL_RESPONSES_RELAYED, 1)

    def _send_best_failure_response(self, best_branch: Branch, now: float) -> None:
        """Forward the failure response of `best_branch` to the caller (RFC 3261 §16.7 steps 6 to 9).

        A response is generated locally instead if the branch has none, or has one that must not be
        forwarded, such as 503.
        """
        message = best_branch.response
        if (
            message is None
            or (message.status == 503 and not self.worker.forwards_503)
            or (message.status == 408 and not self.is_invite)
        ):
            # a downstream 503 should not be forwarded (§16.7 step 6)
            self._send_generated_failure(self._upstream_status_for_failure(best_branch.status), now)
            return
        branches = self.branches[self.first_branch_index_for_best_response :]
        responses = [branch.response for branch in branches if branch.response is not None]
        challenges = merge_challenge_headers(message, responses) if len(responses) > 1 else b""
        if not challenges:
            self._forward_response(message.status, message, best_branch, now)
            return
        self.final_status = message.status
        if self.response_rewriter is not None:
            datagram = self.response_rewriter.rewrite_response(
                message, best_branch.target, challenges, best_branch.response_header_edits
            )
        else:
            datagram = build_forwarded_response(message, best_branch.response_header_edits, challenges)
        if self.hides_topology:
            datagram = get_topology_hiding_hooks(self.worker).rewrite_response(message, datagram, None)
        self.server_transaction.send_response(message.status, datagram, now)
        self.worker.counters.add(RESPONSES_FORWARDED, 1)
        self.worker.counters.add(STATEFUL_RESPONSES_RELAYED, 1)

    def discard_failure_responses(self) -> None:
        """Free the branches' failure responses, which would otherwise stay in memory until timer C."""
        for branch in self.branches:
            branch.response = None
            branch.forwarded_response = branch.failure_response = EMPTY_BYTES

    def best_failed_branch(self, first_branch_index: int = 0) -> Branch:
        """Return the branch with the best failure response; prefer 487 if the caller cancelled.

        If the policy has called `relay()` again, `first_branch_index` is the index of the first
        branch of that attempt. Earlier branches are considered only if that attempt started no
        branch.
        """
        first_branch_index = max(first_branch_index, self.first_branch_index_for_best_response)
        branches = self.branches[first_branch_index:] if 0 < first_branch_index < len(self.branches) else self.branches
        if len(branches) == 1:
            return branches[0]
        if self.cancelled:
            for branch in branches:
                if branch.status == 487:
                    return branch
        # A barred or unreachable mobile must not hide that the user's phone is busy.
        branches = [branch for branch in branches if branch.target.forward is None] or branches
        best = branches[best_response_index([candidate.status for candidate in branches])]
        for branch in branches:
            # A challenged branch has become a 503. If its retry got 503 too, only the retry shows why.
            is_retry = best.response is None and best.failure_status in (401, 407) and branch.target is best.target
            if is_retry and branch.status == best.status:
                best = branch
        return best

    def best_failure_status(self, first_branch_index: int = 0) -> int:
        """Return the status code of the best failure response, which would go upstream.

        Only the branches from index `first_branch_index` on are considered, if there are any.
        """
        best = self.best_failed_branch(first_branch_index)
        if best.response is None or (best.status == 503 and not self.worker.forwards_503):
            return self._upstream_status_for_failure(best.status)
        return best.status

    def _upstream_status_for_failure(self, status: int) -> int:
        """Return the status code to send to the caller for a failure without a usable response,
        such as 500 in place of 503.
        """
        if self.cancelled:
            return 487
        if status == STATUS_FLOW_FAILED:  # a registrar that routes via our Path must get the 430
            return STATUS_FLOW_FAILED if b";phone=" in self.forwarding.flow_tokens else 480
        return 500 if status == 503 else status

    def _send_generated_failure(self, status: int, now: float) -> None:
        """Send a locally generated failure response upstream."""
        self.final_status = status
        if status == 408 and not self.is_invite:
            # RFC 4320 §4.2: it would arrive too late and cause a storm of 408s
            self.worker.transaction_layer.abandon_transaction(self.server_transaction)
            return
        self.server_transaction.send_response(status, self.build_failure_response(status), now)
        self.worker.counters.add(STATEFUL_RESPONSES_GENERATED, 1)

    def build_failure_response(self, status: int) -> bytes:
        """Return a locally generated failure response to the request."""
        forwarding = self.forwarding
        tag = self.worker.branch_and_route_signer.local_to_tag(forwarding.message)
        datagram = build_response(
            forwarding.message, status, reason_phrase(status), tag, b"", b"", forwarding.top_via, False
        )
        if forwarding.topology_hiding_state is not None:
            datagram = get_topology_hiding_hooks(self.worker).hide_topology_in_generated_response(forwarding, datagram)
        return datagram


def _is_from_proxy(response: Message, forwarding: ForwardingState | None) -> bool:
    """Return True if a response has passed a proxy that is in the dialog's route set beyond this server."""
    if forwarding is None:
        return False
    if forwarding.message.to_tag:
        return len(forwarding.get_remaining_routes()) > 0
    routes = response.values(RECORD_ROUTE) if forwarding.adds_record_route else []
    added = len(routes) - len(forwarding.message.values(RECORD_ROUTE))
    return added > 2 or (added == 2 and b";r2=on" not in routes[1])
