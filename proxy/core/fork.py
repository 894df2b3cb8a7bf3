"""The fork of a forwarded request: starts its branches and follows them (RFC 3261 §16.6, §16.7).

Targets with equal q are forked in parallel, and groups of descending q serially. Every 1xx and 2xx
is forwarded upstream at once. The best failure is forwarded when all branches are final and the
request's policy takes no other action.

A branch is open from `add_branch` until `_count_branch_ended`. Every event that can end one finishes with `settle`,
which alone decides how a fork without open branches continues.
"""

from __future__ import annotations

from typing import cast

import cython

from proxy.constants import reason_phrase
from proxy.core.async_operations import rounded_timeout_s
from proxy.core.branch import DEFAULT_FAILOVER_STATUSES, STATUS_FLOW_FAILED, Branch, find_responder_address, group_by_q
from proxy.core.branch_states import (
    CALLING,
    CANCEL_TIMEOUT_TIMER_ID,
    FINAL_RESPONSE_RECEIVED,
    PROCEEDING,
    RESOLVING_DNS,
    RESPONSE_TIMEOUT_TIMER_ID,
)
from proxy.core.context import WorkerContext
from proxy.core.cseq import copy_response_with_cseq, outgoing_cseq, read_original_cseq
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import get_topology_hiding_hooks
from proxy.core.loop_detection import spiral_count
from proxy.core.next_hop.flows import phone_address_after_reconnect
from proxy.core.next_hop.locate import NextHopResult
from proxy.core.next_hop.moved_phones import follow_branch
from proxy.core.next_hop.reconnecting_phones import LastMessage, send_last_message
from proxy.core.privacy import edits_to_remove_asserted_identity, may_need_identity_edits
from proxy.core.response_context import ResponseContext
from proxy.core.rewritten_routes import restore_record_route
from proxy.core.ringing_timeout import FixedContactRingingTimer
from proxy.core.targets import check_destination_allowed
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.limits.bounds import MAX_BRANCHES, MAX_DATAGRAM_BYTES, MAX_HEADER_LINES, MAX_RESOLVED_TARGETS
from proxy.limits.counters import (
    CLIENT_TRANSACTIONS_CREATED,
    REJECTED_AT_TRANSACTION_LIMIT,
    REQUESTS_FORWARDED,
    RESPONSES_DROPPED,
)
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_cancel, build_forwarded_response, build_response
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.timers import TimerOwner

NULL_TRANSACTION_USER = TransactionUser()
EMPTY_BYTES = b""
_POSTPONED_RESPONSE_TIMEOUT_S = 1.0  # then the reason for the postponement is checked again
_FINAL_STATUS_AFTER_PEER_TAKEOVER = 500  # the final status of a dropped fork, which is never sent
_MAX_DATAGRAM_BYTES = cython.declare(cython.Py_ssize_t, MAX_DATAGRAM_BYTES)
_MAX_LINES_BEFORE_OWN_HEADERS = cython.declare(cython.Py_ssize_t, MAX_HEADER_LINES - 8)  # Via, Record-Route and so on
_LOCAL_REQUEST_MAX_FORWARDS = 70  # for locally generated requests

# Reason headers for CANCEL; without them a phone lists a missed call (RFC 3326 §3.1).
_COMPLETED_ELSEWHERE_REASON_HEADER = b'Reason: SIP;cause=200;text="Call completed elsewhere"\r\n'
_CANCEL_REASON_AFTER_6XX_FORMAT = b'Reason: SIP;cause=%d;text="%b"\r\n'

# Replaces the request after its 2xx. If the request were kept for 64*T1, it would take most of a
# call's memory.
_FREED_REQUEST_PLACEHOLDER = cast("ForwardingState", None)


class ForkResultHandler(TransactionUser):
    """The interface of the object that started a fork, normally the request being forwarded. The
    fork notifies it of success, failure or a takeover by another node.
    """

    def on_all_branches_failed(self, fork: Fork, now: float) -> None:
        """Handle the failure of all branches; no final response has been forwarded yet."""

    def on_fork_succeeded(self, fork: Fork, now: float) -> None:
        """Handle the success of the fork, after its first 2xx was forwarded."""

    def on_call_taken_over_by_peer(self) -> None:
        """Stop handling the request, because another cluster node has taken over its call."""


class Fork(ResponseContext):
    """All branches of one forwarded request, and the server transaction for their responses."""

    def init_fork(
        self,
        owner: ForkResultHandler,
        worker: WorkerContext,
        forwarding_state: ForwardingState,
        server_transaction: Transaction,
    ) -> None:
        """Initialise a new fork without branches. It replaces `__init__`, whose arguments are
        slower to pass in compiled code.
        """
        self.worker = worker
        self.forwarding = forwarding_state
        self.server_transaction = server_transaction
        self.branches = []
        self.final_status = 0
        self.cancelled = False
        self.cancel_reason_headers = b""  # Reason header lines for our CANCELs (RFC 3326)
        self.original_cseq = forwarding_state.original_cseq
        self.is_invite = forwarding_state.is_invite
        self.is_in_dialog = len(forwarding_state.message.to_tag) > 0
        self.dialog_key = self.dialog_id = self.answered_tag = EMPTY_BYTES
        self.dialog_observer = None  # set if the dialog is tracked
        self.response_rewriter = self.group = None
        self.owner: ForkResultHandler | None = owner
        # untried groups of equal q, the best last
        self.untried_q_value_groups: list[list[Target]] | None = None
        self.q_groups_sharing_max_breadth = 1  # number of serial groups that share Max-Breadth
        self.open_branch_count = 0
        self.needs_settling = False  # a branch has ended since the fork last continued
        self.is_starting_group = False
        self.status_not_counted_as_ringing = 0
        self.first_branch_index_for_best_response = 0  # earlier failures are ignored
        self.continues_after_6xx = False  # if True, a 6xx does not cancel the other branches
        self.hides_topology = forwarding_state.topology_hiding_state is not None
        self.response_timeout_s = 0.0  # per-address response timeout in seconds, set by the policy
        self.forwarding_attempt_number = 0
        self.final_response_deadline_ms = 0

    # -- starting ---------------------------------------------------------------------------

    def start(self, targets: list[Target], now: float) -> None:
        """Fork the request to its targets, starting with those that have the highest q value.

        Targets with equal q are tried in parallel, and lower q values only after those have failed.
        A NOTIFY is the exception: it goes to all targets at once, whatever their q. At most
        `MAX_BRANCHES` targets are used.
        """
        groups = group_by_q(targets)
        if len(groups) > 1 and self.forwarding.message.method == "NOTIFY":
            groups = [[target for group in reversed(groups) for target in group]]
        if len(targets) > MAX_BRANCHES:
            excess = len(targets) - MAX_BRANCHES
            self.worker.log.warning(
                "too many targets", to=self.forwarding.request_uri, tried=MAX_BRANCHES, left_out=excess
            )
        self.untried_q_value_groups = self.untried_q_value_groups + groups if self.untried_q_value_groups else groups
        if len(groups) > 1 and spiral_count(self.forwarding):
            self.q_groups_sharing_max_breadth = len(groups)
        self._start_next_q_value_group(now)
        self.settle(now)

    def forward_to_target(self, target: Target, now: float) -> None:
        """Forward the request to a single target, without the groups and lists of `start`."""
        breadth = self.forwarding.max_breadth()
        if breadth <= self.open_branch_count:
            self._fail_max_breadth_exceeded(target, now)
        else:
            self.start_branch(target, breadth, now)

    def _start_next_q_value_group(self, now: float) -> None:
        """Start a branch to each of the untried targets with the highest q value.

        The request's Max-Breadth (RFC 5393) is divided equally among these branches.

        If the request has spiralled, Max-Breadth is first divided among all its groups of equal q.
        Otherwise AoRs whose contacts point at each other could multiply the request through serial
        forking, just as through parallel forking.
        """
        breadth = self.forwarding.max_breadth() // self.q_groups_sharing_max_breadth
        if not self.untried_q_value_groups:
            return
        group = self.untried_q_value_groups.pop()
        if breadth < self.open_branch_count + len(group):
            self.untried_q_value_groups = None
            self._fail_max_breadth_exceeded(group[0], now)
            return
        self.is_starting_group = True  # the first target may fail at once
        try:
            for target in group:
                self.start_branch(target, breadth // len(group), now)
        finally:
            self.is_starting_group = False

    def _fail_max_breadth_exceeded(self, target: Target, now: float) -> None:
        """Fail a target with 440 because Max-Breadth allows no further branch (RFC 5393 §5.3.3.3)."""
        branch = self.add_branch(target, 0)
        self.close_branch(branch, 440, None, now)

    def add_branch(self, target: Target, max_breadth: int) -> Branch:
        """Create an open branch for a target and add it to the fork, without sending it."""
        branch = Branch.__new__(Branch)
        branch.init_branch(self, target, max_breadth)
        self.branches.append(branch)
        self.open_branch_count += 1
        return branch

    def restore_branch_failure(self, branch: Branch, status: int) -> None:
        """End a branch that has failed on another worker. Call `settle` once all branches are restored."""
        branch.state, branch.fork = FINAL_RESPONSE_RECEIVED, None
        branch.status = branch.failure_status = status
        self._count_branch_ended()

    def restore_timed_out_branch(self, branch: Branch, now: float) -> None:
        """Cancel a branch again that another worker has given up, but whose callee may still be ringing."""
        self._expire_branch(branch, now)

    def count_earlier_branches_to_target(self, branch: Branch) -> int:
        """Return how many earlier branches of this fork went to the same target as `branch`.

        The count is used to give each attempt its own Via branch parameter.
        """
        count = 0
        target = branch.target
        for earlier_branch in self.branches:
            if earlier_branch is branch:
                break
            earlier_target = earlier_branch.target
            if (
                earlier_target.uri == target.uri
                and earlier_target.received == target.received
                and earlier_target.path == target.path
            ):
                count += 1
        return count

    def start_branch(self, target: Target, max_breadth: int, now: float) -> None:
        """Add a branch for `target` and resolve its address. The request is sent at once if no DNS
        lookup is needed, and otherwise when the lookup completes.
        """
        branch = self.add_branch(target, max_breadth)
        if target.forward is not None:
            target.forward.start(self, branch)
            return
        if target.push_notification_data is not None:
            for feature in self.worker.features.hooks_for_delay_branch:
                if feature.delay_branch(branch, now):
                    return
        try:
            address = self.forwarding.resolve_target(target, branch)
        except (BadMessage, NextHopUnreachable) as error:
            self.worker.log.debug("target unusable", target=target.uri, error=str(error))
            is_sip_scheme = self.forwarding.request_uri[:4].lower() == b"sip:"
            self.close_branch(branch, 503 if is_sip_scheme else 416, None, now)  # §16.3 step 2
            return
        if address is not None:
            branch.address_without_dns_lookup = address
            self.send_branch(branch, now)
        elif branch.state == RESOLVING_DNS:
            self.start_response_timer(branch, self.response_timeout_s, now)

    def start_response_timer(self, branch: Branch, seconds: float, now: float) -> None:
        """Start the timer that limits the wait for a branch's first response to `seconds`. With 0,
        no timer is started, and only the transaction's own timeout applies.
        """
        if seconds > 0:
            seconds = rounded_timeout_s(seconds)
            branch.response_deadline = now + seconds
            self.worker.transaction_layer.timers.start(now, seconds, branch, RESPONSE_TIMEOUT_TIMER_ID)

    def on_branch_resolved(self, branch: Branch, dns_result: NextHopResult) -> None:
        """Send a branch once its DNS lookup completes, or fail it with 503."""
        now = self.worker.now
        # a cancelled INVITE branch would have been closed already; this handles other methods
        if self.final_status or branch.is_failover_stopped:
            self.close_branch(branch, 487, None, now)
        elif dns_result.targets:
            branch.resolved_addresses = dns_result.targets
            if len(self.branches) > 1:
                branch.resolved_addresses = _put_challenger_first(self.branches, branch)
            self.send_branch(branch, now)
        else:
            self.worker.log.debug("host name not resolved", failure=dns_result.failure_reason)
            self.close_branch(branch, 503, None, now)

    def send_branch(self, branch: Branch, now: float) -> None:
        """Send a branch's request to its current address."""
        worker = self.worker
        forwarding = self.forwarding
        if branch.callback_instead_of_resending is not None:
            branch.callback_instead_of_resending(branch, now)
            return
        address = branch.address_without_dns_lookup
        if address is None:
            address = branch.resolved_addresses[branch.resolved_address_index]
        denied = check_destination_allowed(
            forwarding, branch.target, address, branch.address_without_dns_lookup is None
        )
        if denied:
            self.close_branch(branch, denied, None, now)
            return
        listener = forwarding.select_listener(branch.target, address)
        if listener < 0:
            self.on_branch_failed(branch, 503, now)
            return
        if worker.transaction_layer.is_full():
            worker.counters.add(REJECTED_AT_TRANSACTION_LIMIT, 1)
            self.close_branch(branch, 503, None, now)
            return
        self.original_cseq = forwarding.original_cseq
        if self.original_cseq:
            branch.outgoing_cseq = outgoing_cseq(forwarding)
        attempt = branch.resolved_address_index
        if len(self.branches) > 1:
            attempt += MAX_RESOLVED_TARGETS * self.count_earlier_branches_to_target(branch)
        via_branch = forwarding.make_via_branch(branch.target, attempt)
        worker.transaction_layer.client_transactions.prefetch(via_branch)
        datagram = _build_request_within_limits(forwarding, branch, via_branch, listener)
        if not datagram:
            self.close_branch(branch, 513, None, now)
            return
        branch.state = CALLING
        method = forwarding.message.method
        # topology hiding may change the Call-ID
        call = self.server_transaction.call_id_hash if forwarding.topology_hiding_state is None else 0
        branch.client_transaction = worker.transaction_layer.send_request(
            via_branch, method, datagram, address, listener, branch, now, call
        )
        branch.via_branch, branch.destination = via_branch, address
        branch.listener, branch.sent_at_ms = listener, worker.wall_ms
        if self.dialog_observer is not None:  # the request is queued, but not sent yet
            self.dialog_observer.forks.on_branches_changed(self)
        worker.counters.add(REQUESTS_FORWARDED, 1)
        worker.counters.add(CLIENT_TRANSACTIONS_CREATED, 1)
        self.start_branch_timers(branch, now)

    def start_branch_timers(self, branch: Branch, now: float) -> None:
        """Start timer C and the response timeout of a branch that has been sent."""
        worker = self.worker
        if self.is_invite:
            branch.timer_c_deadline = now + worker.timer_c_s
            branch.schedule_timer_c(worker, now)
            if branch.target.is_fixed_contact and branch.target.fallback_outbound_flow is not None:
                FixedContactRingingTimer(self, branch, now)
        if self.response_timeout_s > 0:
            self.start_response_timer(branch, self.response_timeout_s, now)
        elif self.is_invite and branch.target.response_timeout_s > 0:
            self.start_response_timer(branch, branch.target.response_timeout_s, now)
        elif (
            branch.resolved_address_index + 1 < len(branch.resolved_addresses)
            or branch.target.fallback_outbound_flow is not None
            or (worker.tcp_selector_for_large_requests is not None and self._find_tcp_fallback(branch) is not None)
        ):
            self.start_response_timer(branch, worker.dns_failover_timeout_s, now)

    def _find_tcp_fallback(self, branch: Branch) -> Address | None:
        """Return the TCP address to try if a branch gets no response because it is too large for UDP, or None."""
        selector, client = self.worker.tcp_selector_for_large_requests, branch.client_transaction
        if selector is None or client is None or len(client.datagram) <= selector.max_udp_bytes:
            return None
        address = selector.find_tcp_address(self.forwarding.message, branch.target, client.address)
        return None if address in branch.resolved_addresses else address

    def _add_tcp_fallback(self, branch: Branch) -> None:
        """Make TCP the next address of a branch that has had no response, if its request is large."""
        tcp_address = self._find_tcp_fallback(branch)
        if tcp_address is None or branch.destination is None:
            return
        addresses, next_index = branch.resolved_addresses or (branch.destination,), branch.resolved_address_index + 1
        later = addresses[next_index:]
        if not later and self.response_timeout_s <= 0:
            later = (branch.destination,)  # a small request would have been retransmitted for 64*T1
        branch.resolved_addresses = (*addresses[:next_index], tcp_address, *later)

    # -- responses --------------------------------------------------------------------------

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Handle a response on a branch (RFC 3261 §16.7).

        Raises BadMessage, without changing state, if the response has only our Via.
        """
        status = message.status
        if message.via_count == 1:
            message = get_topology_hiding_hooks(self.worker).undo_hiding_in_response(message)
            self.hides_topology = self.hides_topology or message.via_count > 1
        if self.original_cseq:
            message = copy_response_with_cseq(message, read_original_cseq(self.original_cseq))
        if status > 100:
            client = branch.client_transaction
            # earlier edits refer to the previous response's lines
            branch.response_header_edits = ()
            if status < 300 and client is not None and message.has(CONTACT):
                own_route = self.worker.server_identity.record_route_prefix(client.listener, branch.target.our_name)
                if (self.final_status or self.forwarding.adds_record_route) and own_route not in message.data:
                    message = restore_record_route(self, branch, message, own_route)
                self.store_callee_nat_address(message, branch, client)
            if may_need_identity_edits(message):
                responder, caller = find_responder_address(branch), self.server_transaction.address
                privacy_edits = edits_to_remove_asserted_identity(self.worker, message, responder, caller)
                branch.response_header_edits = (*branch.response_header_edits, *privacy_edits)
            branch.forwarded_response = build_forwarded_response(message, branch.response_header_edits)
        if status < 200:
            self.on_provisional_response(branch, status, message, now)
        elif status < 300:
            self.on_2xx(branch, status, message, now)
        elif branch.state != FINAL_RESPONSE_RECEIVED:
            if status == 503 and self._try_next_address(branch, now):
                return
            if status == 487 and self.is_487_of_ring_timeout(branch):
                self._report_branch_ended(branch, message)
                self.close_branch(branch, 408, None, now)
            else:
                self.close_branch(branch, status, message, now)

    def is_487_of_ring_timeout(self, branch: Branch) -> bool:
        """Return True if a branch's 487 follows a ring timeout that waited for it, here or on a peer (rule R23)."""
        return self.dialog_observer is not None and self.dialog_observer.failover.on_487_response(self, branch)

    def intercept_late_answer(self, branch: Branch, message: Message, now: float) -> bool:
        """Hang up a gateway whose 2xx no live call can take. Return False if the 2xx is to be forwarded."""
        observer = self.dialog_observer
        if observer is None or not observer.forks.may_be_late_answer(self, message):
            return False
        is_hung_up = observer.forks.hang_up_late_answer(self, branch, message)
        if is_hung_up and branch.state != FINAL_RESPONSE_RECEIVED:
            self.close_branch(branch, 487, None, now)
        return is_hung_up

    def on_unusable_response(self, branch: Branch, message: Message, error: BadMessage, now: float) -> None:
        """Drop a response that cannot be forwarded, for example because this server's Via is its
        only one. If it is a final response, its branch fails with 502.
        """
        self.worker.counters.add(RESPONSES_DROPPED, 1)
        self.worker.log.debug("response unusable", target=branch.target.uri, error=error.reason)
        if message.status >= 200 and branch.state != FINAL_RESPONSE_RECEIVED:
            self.close_branch(branch, 502, None, now)

    def on_provisional_response(self, branch: Branch, status: int, message: Message, now: float) -> None:
        """Handle a provisional response: forward it, reset timer C, send any pending CANCEL."""
        if branch.state == FINAL_RESPONSE_RECEIVED:
            return
        branch.state = PROCEEDING
        branch.note_provisional_response(status, now)
        if status > 100:
            branch.timer_c_deadline = now + self.worker.timer_c_s
            # RFC 4320 §4.1
            if self.is_invite and not self.final_status and not branch.is_timed_out:
                self._forward_response(status, message, branch, now)
                if self.dialog_observer is not None:
                    self.dialog_observer.forks.on_response(self, status, message, branch)
        if self.group is not None:
            self.group.on_progress(self)
        if branch.is_cancel_pending:
            self._cancel_branch(branch, now)

    def on_2xx(self, branch: Branch, status: int, message: Message, now: float) -> None:
        """Forward a 2xx upstream (every one for an INVITE) and cancel the other branches."""
        is_first = self.final_status == 0
        if is_first or self.is_invite:
            self._forward_response(status, message, branch, now)
        if self.dialog_observer is not None:
            self.dialog_observer.forks.on_response(self, status, message, branch)
        if branch.state != FINAL_RESPONSE_RECEIVED:
            branch.state = FINAL_RESPONSE_RECEIVED
            branch.status = status
            if not branch.is_timed_out:
                self._count_branch_ended()
        if is_first:
            if self.group is not None:
                self.group.end_other_forks(self, now)
            self._release(now)

    def _release(self, now: float) -> None:
        """Cancel the open branches after the final response, notify the owner, and keep only what a late 2xx needs."""
        self.untried_q_value_groups = None
        if self.open_branch_count:
            if self.final_status < 300:
                self.cancel_reason_headers = _COMPLETED_ELSEWHERE_REASON_HEADER
            self._cancel_open_branches(now)
        owner = self.owner
        self.owner = None
        if owner is not None:
            owner.on_fork_succeeded(self, now)
        if self.dialog_observer is not None:
            self.dialog_observer.forks.on_fork_succeeded(self)
        self.forwarding = _FREED_REQUEST_PLACEHOLDER
        if self.is_invite and self.response_rewriter is not None:
            self.response_rewriter.release_request()

    def end_with_other_fork(self, other: Fork, now: float) -> None:
        """End this fork because another one of its group has sent the final response."""
        self.final_status = other.final_status
        self.discard_failure_responses()
        self._release(now)

    def list_branches_of_call(self) -> list[Branch]:
        """Return the branches of this fork and of the others in its group, except those that stand for forwards."""
        if self.group is None:
            return self.branches
        return [branch for fork in self.group.forks for branch in fork.branches if branch.target.forward is None]

    def report_branches_changed(self) -> None:
        """Update the branches in the dialog record of a tracked call, for a worker or node that takes it over."""
        if self.dialog_observer is not None:
            self.dialog_observer.forks.on_branches_changed(self)

    def offered_request(self) -> Message:
        """Return the request with the policy's changes to its SDP, but without those of a media relay."""
        return self.forwarding.message

    def has_queued_answer(self) -> bool:
        """Return True while a 2xx waits for a media relay."""
        return False

    def on_branch_failed(self, branch: Branch, status: int, now: float) -> None:
        """Handle a branch's timeout or transport error by trying the target's next address. If
        there is none, the branch fails with `status`.
        """
        if branch.state == FINAL_RESPONSE_RECEIVED or (
            branch.client_transaction is not None and self._end_if_other_worker_has_call(now)
        ):
            return
        if not self._try_next_address(branch, now):
            self.close_branch(branch, status, None, now)

    def _try_next_address(self, branch: Branch, now: float) -> bool:
        """Retry a branch at its target's next DNS address (RFC 3263 §4.3); False if there is none."""
        if (
            branch.resolved_address_index + 1 >= len(branch.resolved_addresses)
            or branch.is_failover_stopped
            or self.final_status
        ):
            return False
        branch.resolved_address_index += 1
        branch.response_deadline = float("inf")  # the previous address's timeout no longer applies
        # The retry may wait for a media relay. Meanwhile the end of the old transaction must not detach the branch.
        branch.client_transaction = None
        self.send_branch(branch, now)
        return True

    def _try_next_outbound_flow(self, branch: Branch, now: float) -> None:
        """Start a branch over the phone's next outbound flow, if it has one (RFC 5626 §7)."""
        next_flow = branch.target.fallback_outbound_flow
        if next_flow is not None and not self.final_status:
            next_flow.headers = branch.target.headers
            next_flow.removed_headers = branch.target.removed_headers
            self.start_branch(next_flow, branch.max_breadth, now)

    def close_branch(self, branch: Branch, status: int, message: Message | None, now: float) -> None:
        """Record that a branch has ended with the failure `status`; `message` is the response, or
        None if none was received.
        """
        branch.state = FINAL_RESPONSE_RECEIVED
        if branch.client_transaction is None:
            branch.fork = branch.callback_instead_of_resending = None
        if branch.is_timed_out:
            self._report_branch_ended(branch, message)
            return
        branch.status = branch.failure_status = status
        if not self.final_status:
            branch.response = message
            branch.failure_response = EMPTY_BYTES if message is None else message.data
        is_unreachable = message is None or status == STATUS_FLOW_FAILED
        if branch.target.is_fixed_contact:
            is_unreachable = (is_unreachable or status in DEFAULT_FAILOVER_STATUSES) and not branch.ringing_since
        if is_unreachable and not branch.is_failover_stopped:
            if branch.target.fallback_outbound_flow is not None:
                self._try_next_outbound_flow(branch, now)
            elif branch.target.push_notification_data is not None:
                for feature in self.worker.features.hooks_for_on_branch_unreachable:
                    feature.on_branch_unreachable(branch, status, now)
        self._count_branch_ended()
        if status >= 600 and not self.continues_after_6xx and not self.final_status:
            self.untried_q_value_groups = None
            if self.open_branch_count > 0:
                self.cancel_reason_headers = _CANCEL_REASON_AFTER_6XX_FORMAT % (status, reason_phrase(status))
                self._cancel_open_branches(now)
        if self.open_branch_count == 0 and self._branches_without_response():
            self._report_branch_ended(branch, message)  # settling may leave the dialog record to an anycast peer
        self.settle(now)
        self._report_branch_ended(branch, message)

    def _count_branch_ended(self) -> None:
        self.open_branch_count -= 1
        self.needs_settling = True

    def _report_branch_ended(self, branch: Branch, message: Message | None) -> None:
        """Tell dialog tracking that an INVITE branch has ended before the others. BLF uses this."""
        if self.dialog_observer is not None and self.is_invite and not self.final_status:
            self.dialog_observer.forks.on_branch_ended(self, branch, message)

    def settle(self, now: float) -> None:
        """Continue the fork if its last open branch has failed. Calling this again has no effect.

        The call is left to a peer that handles it, or else the targets with the next lower q value are tried. If there
        are none, the fork's owner is notified, which may run the policy.
        """
        while self.needs_settling and not (self.open_branch_count or self.final_status or self.is_starting_group):
            self.needs_settling = False
            observer, owner = self.dialog_observer, self.owner
            if observer is not None and observer.failover.has_peer_node_sent_final_response(self):
                self.discard_without_sending()
            elif self._branches_without_response() and self._end_if_other_worker_has_call(now):
                return
            elif self.untried_q_value_groups and not self.cancelled:
                self._start_next_q_value_group(now)
            elif owner is not None:
                owner.on_all_branches_failed(self, now)

    # -- upstream ---------------------------------------------------------------------------

    def on_branch_response_overdue(self, now: float) -> None:
        """Handle a branch that has had no response for some time.

        For a non-INVITE request, send one 100 Trying upstream (RFC 4320 §4.1).

        An INVITE has already had its 100. Its responses may be arriving at another node that shares
        this node's anycast address, and in that case this fork is ended.

        Any request follows a phone that has registered from another address (rule R34).
        """
        for branch in self.branches:
            if branch.state == CALLING and not branch.is_failover_stopped:
                follow_branch(self.forwarding, branch, True)
        if self.is_invite:
            self._end_if_other_worker_has_call(now)
        elif not self.final_status and not self.server_transaction.datagram:
            forwarding = self.forwarding
            trying = build_response(forwarding.message, 100, b"Trying", b"", b"", b"", forwarding.top_via, False)
            if forwarding.topology_hiding_state is not None:
                trying = get_topology_hiding_hooks(self.worker).hide_topology_in_generated_response(forwarding, trying)
            self.server_transaction.send_response(100, trying, now)
            if self.dialog_observer is not None:
                self.dialog_observer.on_response_overdue(forwarding)

    def forward_best_response(self, now: float) -> None:
        """Forward the best failure response upstream after all branches have failed."""
        self.owner = None
        if not self.final_status:
            best = self.best_failed_branch()
            self._send_best_failure_response(best, now)
            if self.dialog_observer is not None:
                self.dialog_observer.forks.on_all_branches_failed(self, best)
            self.discard_failure_responses()
            if self.group is not None:
                self.group.end_other_forks(self, now)
        self.response_rewriter = None

    # -- cancelling -------------------------------------------------------------------------

    def cancel(self, reason: bytes, now: float) -> None:
        """Cancel all branches because the caller sent a CANCEL (RFC 3261 §16.10).

        `reason` holds the Reason header lines to put into the outgoing CANCEL requests.
        """
        if self.final_status or self.cancelled:
            return
        self.cancelled = True
        self.cancel_reason_headers = reason
        self.untried_q_value_groups = None
        if self.dialog_observer is not None:
            self.dialog_observer.forks.on_branches_changed(self)
        self._cancel_open_branches(now)

    def end_with_status(self, status: int, now: float) -> None:
        """Cancel all branches and end the fork, because this server has sent its own final response.

        `status` is the code of that response. The policy may have sent it, for example.
        """
        self.owner = self.response_rewriter = None
        if not self.final_status:
            self.final_status = status
            if status < 300:
                self.cancel_reason_headers = _COMPLETED_ELSEWHERE_REASON_HEADER
            if self.dialog_observer is not None:
                self.dialog_observer.forks.on_all_branches_failed(
                    self, self.best_failed_branch() if self.branches else None
                )
            self.discard_failure_responses()
            self.untried_q_value_groups = None
            if self.group is not None:
                self.group.end_other_forks(self, now)
            self._cancel_open_branches(now)

    def discard_if_owned_by_another_worker(self) -> bool:
        """Discard this fork and return True if another worker or node has taken over its call."""
        if (
            self.dialog_observer is None
            or self.final_status
            or not self.dialog_observer.failover.is_call_owned_by_other_worker_or_node(self)
        ):
            return False
        self.discard_without_sending()
        return True

    def discard_without_sending(self) -> None:
        """Free an unfinished fork without sending a response or changing its dialog record.

        Its branches keep ringing for the worker or node that continues the call, unless the call has ended.
        """
        if self.group is not None:
            self.group.discard()
        if self.final_status:
            return
        if self.dialog_observer is not None:
            self.dialog_observer.forks.on_fork_discarded(self)
        owner, layer = self.owner, self.worker.transaction_layer
        self.owner = self.dialog_observer = self.response_rewriter = self.untried_q_value_groups = None
        self.final_status = _FINAL_STATUS_AFTER_PEER_TAKEOVER
        self.discard_failure_responses()
        for branch in self.branches:
            branch.state = FINAL_RESPONSE_RECEIVED
            branch.fork = branch.callback_instead_of_resending = None
            for method in ("INVITE", "CANCEL") if branch.via_branch else ():
                client = layer.find_client_transaction(branch.via_branch, method)
                if client is not None:
                    layer.abandon_transaction(client)
        layer.abandon_transaction(self.server_transaction)
        if owner is not None:
            owner.on_call_taken_over_by_peer()

    def _end_if_other_worker_has_call(self, now: float) -> bool:
        """End this fork and return True if another worker or node now handles the call.

        That is the case after a takeover, or if the responses arrive at another node that shares
        this node's anycast address.

        With anycast, the responses can also be split between two nodes that have both forwarded the
        INVITE with the same Via branch. A phone responds to the first copy, and may ring again when
        the second copy is retransmitted, so each node may get the responses of different phones. If
        this node has received only failures other than 6xx, the other node continues the call with
        the phones that are still ringing.
        """
        if self.discard_if_owned_by_another_worker():
            return True
        observer = self.dialog_observer
        if observer is None or self.final_status or self.cancelled:
            return False
        responding = [
            branch
            for branch in self.list_branches_of_call()
            if (branch.has_provisional_response and branch.state != FINAL_RESPONSE_RECEIVED)
            or (branch.status >= 600 and not self.continues_after_6xx)
        ]
        if not observer.failover.are_responses_routed_to_anycast_peer(
            self.forwarding, len(responding) > 0, self._branches_without_response()
        ):
            return False
        self.end_without_responding_upstream(200, now)
        return True

    def _branches_without_response(self) -> list[Branch]:
        """Return the branches that were sent but have had no response on this node.

        With anycast, their responses may have reached another node. Without anycast the list is
        empty.
        """
        tracker = self.worker.dialog_tracker
        if self.dialog_observer is None or tracker is None or not tracker.store.rules.is_anycast_cluster:
            return []
        return [
            branch
            for branch in self.branches
            if branch.client_transaction is not None and not branch.has_provisional_response and branch.response is None
        ]

    def end_without_responding_upstream(self, status: int, now: float) -> None:
        """End the fork without sending a final response upstream, because another anycast node handles the call.

        That node also keeps the dialog record.
        """
        owner = self.owner
        self.dialog_observer = None
        for branch in self.list_branches_of_call():
            if branch.state == CALLING and branch.client_transaction is not None:
                branch.state = FINAL_RESPONSE_RECEIVED
                self.worker.transaction_layer.abandon_transaction(branch.client_transaction)
        self.end_with_status(status, now)
        self.worker.transaction_layer.abandon_transaction(self.server_transaction)
        if owner is not None:
            owner.on_call_taken_over_by_peer()

    def time_out_open_branches(self, now: float) -> None:
        """Give up all unanswered branches, because the timeout that the policy gave `relay()` expired."""
        if self.final_status or (
            self.dialog_observer is not None and self.dialog_observer.failover.should_delay_ring_timeout(self)
        ):
            return
        if not self._end_if_other_worker_has_call(now):
            self.time_out_pending_branches(now, False)

    def time_out_pending_branches(self, now: float, awaits_487: bool) -> None:
        """Fail all unanswered branches with 408, and send CANCEL on those of an INVITE.

        With `awaits_487`, a branch that has had a provisional response is only cancelled. It stays
        open until its final response.
        """
        self.untried_q_value_groups = None
        for branch in list(self.branches):
            if awaits_487 and branch.state == PROCEEDING:
                self._cancel_branch(branch, now)
            elif branch.state != FINAL_RESPONSE_RECEIVED and not branch.is_timed_out:
                self._expire_branch(branch, now)
        self.settle(now)

    def on_response_timeout(self, branch: Branch, now: float) -> None:
        """Handle a branch that got no response in time by trying its next address or flow.

        A late 2xx from the earlier address is still accepted.
        """
        if self.final_status or self._end_if_other_worker_has_call(now):
            return
        may_fail_over = not branch.is_failover_stopped  # no CANCEL or 6xx has arrived meanwhile
        if may_fail_over and branch.state == CALLING:
            if self.dialog_observer is not None and self.dialog_observer.failover.must_postpone_response_timeout(self):
                self.start_response_timer(branch, _POSTPONED_RESPONSE_TIMEOUT_S, now)
                return
            self._add_tcp_fallback(branch)
        has_next_address = branch.state == CALLING and branch.resolved_address_index + 1 < len(
            branch.resolved_addresses
        )
        self._expire_branch(branch, now)
        if may_fail_over and has_next_address:
            client = branch.client_transaction
            if client is not None and not self.is_invite:
                branch.state = FINAL_RESPONSE_RECEIVED
                # otherwise both addresses would get the request once this one is up again
                self.worker.transaction_layer.abandon_transaction(client)
            successor = self.add_branch(branch.target, branch.max_breadth)
            successor.resolved_addresses = branch.resolved_addresses
            successor.resolved_address_index = branch.resolved_address_index + 1
            self.send_branch(successor, now)
        elif may_fail_over:
            self._try_next_outbound_flow(branch, now)
        self.settle(now)

    def _expire_branch(self, branch: Branch, now: float) -> None:
        """Treat a branch as failed with 408, and send CANCEL if it is an INVITE. A 2xx that still
        arrives is forwarded.
        """
        branch.is_timed_out = branch.is_failover_stopped = True
        branch.status = branch.failure_status = 408
        self._count_branch_ended()
        if self.is_invite or branch.state == RESOLVING_DNS:
            self._cancel_branch(branch, now)

    def abandon_branch(self, branch: Branch, now: float) -> None:
        """Stop waiting for a branch that sent no final response after CANCEL (RFC 3261 §9.1). A
        late 2xx is then forwarded statelessly.
        """
        if self.discard_if_owned_by_another_worker():
            return
        client = branch.client_transaction
        self.close_branch(branch, 487 if self.cancelled else 408, None, now)
        if client is not None:
            self.worker.transaction_layer.abandon_transaction(client)

    def _cancel_open_branches(self, now: float) -> None:
        """Cancel every branch that has no final response yet (RFC 3261 §16.7 step 10).

        Only an INVITE can be cancelled. For other methods, no further address or flow is tried
        (step 5).
        """
        if self.is_invite:
            is_any_pending = False
            for branch in list(self.branches):
                if branch.state != FINAL_RESPONSE_RECEIVED:
                    self._cancel_branch(branch, now)
                    is_any_pending = is_any_pending or branch.is_cancel_pending
            # another node may have received the 1xx
            if is_any_pending and self.worker.send_to_anycast_peers is not None:
                cancel = build_cancel(self.forwarding.message, _LOCAL_REQUEST_MAX_FORWARDS, self.cancel_reason_headers)
                self.worker.send_to_anycast_peers(cancel)
        else:
            for branch in self.branches:
                branch.is_failover_stopped = True

    def on_timer_c(self, branch: Branch, now: float) -> None:
        """Handle timer C (RFC 3261 §16.8): cancel a ringing branch, or fail it with 408."""
        if self._end_if_other_worker_has_call(now):
            return
        if branch.state == PROCEEDING:
            self._cancel_branch(branch, now)
        else:
            self.close_branch(branch, 408, None, now)

    def _cancel_branch(self, branch: Branch, now: float) -> None:
        """Cancel one branch, now or after its first provisional response (RFC 3261 §9.1)."""
        branch.is_failover_stopped = True
        if self.group is not None and branch.target.forward is not None:
            self.group.cancel_forward(self, branch)
            return
        if branch.state == RESOLVING_DNS and branch.callback_instead_of_resending is not None:
            branch.callback_instead_of_resending(branch, now)  # the previous worker has sent it (rule R22)
        if branch.state == RESOLVING_DNS:
            self.close_branch(branch, 487, None, now)
            return
        if branch.state == PROCEEDING and not branch.is_cancel_pending:  # otherwise the phone has only just responded
            follow_branch(self.forwarding, branch, False)
        branch.is_cancel_pending = branch.state == CALLING
        client = branch.client_transaction
        if client is None or (branch.state != PROCEEDING and not client.address.flow):
            return
        try:
            invite = parse(client.datagram)
            address = phone_address_after_reconnect(self.worker, invite, client.address)
            if address is not None and branch.state == PROCEEDING:
                self._send_cancel(client, invite, address, branch, now)
            if address is not client.address and branch.state == PROCEEDING:
                # The connection is gone, but the phone rings on. `address` may be that of the user's other phone.
                send_last_message(self.worker, self.build_branch_cancel(branch, False))
            if address is None:
                self.abandon_branch(branch, now)
        except BadMessage:  # the request that was sent exceeds our own parser limits
            self.abandon_branch(branch, now)

    def build_branch_cancel(self, branch: Branch, is_answered_elsewhere: bool) -> LastMessage:
        """Return the CANCEL for a branch that has been sent. Raise BadMessage if its INVITE exceeds our own limits."""
        client = branch.client_transaction
        assert client is not None
        invite = parse(client.datagram)
        reason = _COMPLETED_ELSEWHERE_REASON_HEADER if is_answered_elsewhere else self.cancel_reason_headers
        datagram = build_cancel(invite, _LOCAL_REQUEST_MAX_FORWARDS, reason)
        user_uri = b"sip:" + branch.target.aor if branch.target.aor else invite.to_addr.uri
        return LastMessage(datagram, client.address, client.listener, user_uri, invite.request_uri)

    def _send_cancel(
        self, invite_transaction: Transaction, request: Message, address: Address, timer_owner: TimerOwner, now: float
    ) -> None:
        """Send a CANCEL for a client transaction, unless one was already sent (RFC 3261 §9.1).

        A timer notifies `timer_owner` after 64*T1, in case the INVITE gets no final response.
        """
        layer = self.worker.transaction_layer
        key = invite_transaction.key
        if layer.find_client_transaction(key, "CANCEL") is None:
            datagram = build_cancel(request, _LOCAL_REQUEST_MAX_FORWARDS, self.cancel_reason_headers)
            listener = self.worker.server_identity.find_compatible_listener(address, invite_transaction.listener)
            layer.send_request(
                key, "CANCEL", datagram, address, listener, NULL_TRANSACTION_USER, now, invite_transaction.call_id_hash
            )
            layer.timers.start(now, layer.transaction_timeout_s, timer_owner, CANCEL_TIMEOUT_TIMER_ID)
            if isinstance(timer_owner, Branch):
                timer_owner.note_message(invite_transaction, datagram, True)


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(  # type: ignore[untyped-decorator]
    forwarding=ForwardingState, branch=Branch, via_branch=bytes, listener=cython.int, line_count=cython.Py_ssize_t
)
def _build_request_within_limits(
    forwarding: ForwardingState, branch: Branch, via_branch: bytes, listener: int
) -> bytes:
    """Return a branch's request, or b"" if the added headers have made it too large to be parsed again for a CANCEL."""
    # An upper bound, which saves parsing an ordinary request. A header line has at least five bytes.
    line_count = forwarding.message.header_count + len(branch.target.headers) // 5
    if forwarding.pending_header_changes is not None:
        line_count += len(forwarding.pending_header_changes.lines_to_insert)
    try:
        datagram = forwarding.build_branch_request(branch.target, via_branch, listener, branch.max_breadth)
        if line_count > _MAX_LINES_BEFORE_OWN_HEADERS or len(datagram) > _MAX_DATAGRAM_BYTES:
            parse(datagram)
    except BadMessage as error:
        if error.status != 513 and line_count <= _MAX_LINES_BEFORE_OWN_HEADERS:
            raise  # a feature's own refusal
        forwarding.worker.log.warning("request too large", call_id=forwarding.message.call_id, reason=error.reason)
        return b""
    return datagram


def _put_challenger_first(branches: list[Branch], branch: Branch) -> tuple[Address, ...]:
    """Return a branch's addresses, led by any that has challenged its target. Only that server knows the nonce."""
    challengers = [
        each.destination.hostport
        for each in branches
        if each.target is branch.target and each.destination is not None and each.failure_status in (401, 407)
    ]
    return tuple(sorted(branch.resolved_addresses, key=lambda address: address.hostport not in challengers))
