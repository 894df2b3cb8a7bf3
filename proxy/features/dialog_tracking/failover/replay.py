"""Recovery of an unanswered call from another worker or node: the routing policy runs again to
rebuild the INVITE's branches (rule R22 in ARCHITECTURE.md).

Each `relay()` call of that run gets the branches that the dialog record has stored for it. A branch
that had failed fails again at once, with the same response. A pending branch gets a client
transaction with the same Via branch. The policy thus reaches the point where it was on the previous
worker, and continues from there.

A policy may decide differently the second time, for example because a limit has been reached. The
stored branches are restored nevertheless, and their result goes straight to the caller.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import groupby
from typing import Any, Final, cast

from proxy.core.branch import Branch, find_responder_address, group_by_q
from proxy.core.branch_states import CALLING, PROCEEDING
from proxy.core.cseq import increase_cseq
from proxy.core.default_target import find_default_target
from proxy.core.fork import Fork
from proxy.core.fork_group import ParallelForward
from proxy.core.hooks import get_topology_hiding_hooks
from proxy.core.next_hop.flows import is_reachable
from proxy.core.privacy import edits_to_remove_asserted_identity
from proxy.core.proxy_request import ProxyRequest, make_proxy_request
from proxy.core.request import RING_TIMEOUT_TOLERANCE_MS, ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.parallel_forwards import KEY_PREFIX, has_ended
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.failover.lost_connection import InvitePoller, has_lost_connection
from proxy.features.dialog_tracking.failover.ring_timeout import must_wait_for_487_at_ring_timeout, ringing_branches
from proxy.features.dialog_tracking.failover.setup_state import (
    CallSetupState,
    StoredBranch,
    restore_target_uri_and_path,
)
from proxy.features.dialog_tracking.failover.setup_times import load_setup_in_local_time
from proxy.features.dialog_tracking.in_dialog.gateway_legs import leads_to_gateway
from proxy.features.home_nodes.forwarding import leads_to_woken_phone
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.registrar.lookup import Target
from proxy.sip.message import parse
from proxy.sip.patching import build_forwarded_response
from proxy.transaction.timers import TimerOwner

_REPLAY_POLL_INTERVAL_S: Final = 0.1
# time allowed for the policy's lookups; after that, the call continues without the policy
_POLICY_REPLAY_TIMEOUT_S: Final = 4.0
# time for a response to the retransmitted INVITE, which may be a 2xx
MIN_RESPONSE_TIMEOUT_S: Final = 1.5
_MAX_DEFERRED_MESSAGES: Final = 16  # further ones are dropped, and their senders retransmit them


class InviteRecoveryAfterTakeover(TimerOwner):
    """The rerun of the policy for an unanswered INVITE that was taken over from another worker.

    It lasts until the INVITE's stored branches are restored. `on_finished` is then called, before
    the responses and CANCELs that arrived meanwhile are processed.
    """

    def __init__(
        self, request: ServerRequest, dialog: Dialog, state: CallSetupState, on_finished: Callable[[], object]
    ) -> None:
        self.request = request
        self.dialog = dialog
        self.on_finished = on_finished
        by_relay = groupby(state.branches, lambda stored_branch: stored_branch.forwarding_attempt_number)
        # the groups that are not yet restored
        self.branch_groups_to_restore = [list(branches) for _, branches in by_relay]
        self.cancel_reason = state.cancel_reason if state.cancelled else None
        self.may_send_invite = not state.cancelled
        self.is_from_peer = state.owner_node_and_pid[0] != dialog.store.rules.node_id
        legs = dialog.callees
        self.ringing_destinations = {leg.address for leg in legs if leg.state == DialogState.EARLY}
        self.deferred_messages: list[Callable[[], None]] = []
        worker = request.worker
        self.policy_rerun_deadline = worker.now + _POLICY_REPLAY_TIMEOUT_S
        request.forwarding.dialog, request.forwarding.dialog_id = dialog, dialog.did
        request.is_resumed_after_takeover = True
        worker.transaction_layer.timers.start(worker.now, 0.0, self, 0)

    def defer_until_branches_restored(self, process_message: Callable[[], None]) -> None:
        """Postpone a response or CANCEL until the transactions of a taken-over call have been
        restored. The callback `process_message` then handles it.
        """
        if len(self.deferred_messages) < _MAX_DEFERRED_MESSAGES:
            self.deferred_messages.append(process_message)

    def on_timer(self, timer: int, now: float) -> None:
        """Check whether the taken-over INVITE's branches have been restored, and restart the timer
        if not. Once they have, process the responses and CANCELs that arrived in the meantime.
        """
        request = self.request
        if request.stored_invite_replay is self and now >= self.policy_rerun_deadline:
            self.restore_remaining_branches()
        is_restoring = self._waits_for_media() or self._waits_for_forwards()
        if request.stored_invite_replay is self or (is_restoring and now < self.policy_rerun_deadline):
            request.worker.transaction_layer.timers.start(now, _REPLAY_POLL_INTERVAL_S, self, 0)
            return
        if self.cancel_reason is not None and not request.cancelled:
            request.cancel(self.cancel_reason, now)
        self.on_finished()
        for process_message in self.deferred_messages:
            process_message()

    def _waits_for_media(self) -> bool:
        """Return True if a restored branch has no client transaction yet, because it is waiting for
        the media relay to rewrite its SDP.
        """
        fork = self.request.fork
        branches = [] if fork is None else fork.list_branches_of_call()
        return any(branch.callback_instead_of_resending is not None for branch in branches)

    def _waits_for_forwards(self) -> bool:
        """Return True while the policy runs again for a parallel forward, and has not restored its branches."""
        group = None if self.request.fork is None else self.request.fork.group
        return group is not None and group.is_restoring()

    # -- the core's `InviteCrashRecovery` interface -----------------------------------------------

    def peek_next_branch_to_restore(self) -> StoredBranch:
        """Return, without consuming it, the next branch that is to be restored from the dialog
        record of a taken-over call.
        """
        return self.branch_groups_to_restore[0][0]

    def defer_cancel_until_branches_restored(self, reason: bytes) -> None:
        """Remember a CANCEL for an INVITE that is being taken over from another worker, and apply
        it once the INVITE's branches are restored. `reason` holds its Reason header lines.
        """
        self.cancel_reason = reason

    def restore_saved_branches(self, targets: list[Target] | None) -> None:
        """Carry out a policy's `relay()` call for an INVITE that was taken over from another worker.

        No new branches are created for `targets`. Instead, the branches that the same `relay()`
        call created on the previous worker are restored from the dialog record. After the last
        stored branch, any targets that were never tried are added.
        """
        request, fork = self.request, self.request.fork
        assert fork is not None
        if targets is None:
            targets = [find_default_target(request.forwarding, request.has_own_route)]
        stored = self.branch_groups_to_restore.pop(0)
        matches = [_find_target(targets, item) for item in stored]
        for item, target in zip(stored, matches, strict=True):
            self._restore_branch(fork, item, target or item.target)
        if not self.branch_groups_to_restore:
            request.stored_invite_replay = None
            if all(matches) and self.cancel_reason is None:
                _add_untried_targets(fork, targets, [item for item in matches if item])
            elif self.cancel_reason is None:
                _call_woken_apps(fork, targets)
        self._wait_for_branches(fork, stored[-1].ring_deadline_ms)

    def restore_remaining_branches(self) -> None:
        """Restore the remaining branches of a taken-over call directly from its dialog record,
        because running the policy again has not recreated them.
        """
        request, forwarding = self.request, self.request.forwarding
        request.stored_invite_replay = request.coroutine = request.awaited_operation = None
        request.dropped, request.rejected_by = False, b""
        self.may_send_invite = False  # a new INVITE would lack the policy's changes
        if request.fork is None:
            forwarding.adds_record_route = True
            topology = get_topology_hiding_hooks(request.worker)
            forwarding.topology_hiding_state = forwarding.topology_hiding_state or topology.find_hiding_state_of_invite(
                request.message
            )
            if not request.ensure_transaction() or not request.create_fork():
                return
        fork = request.fork
        assert fork is not None
        request.get_or_create_relay_future()
        for stored in self.branch_groups_to_restore:
            if not fork.open_branch_count:
                request.branch_count_before_last_relay = len(fork.branches)
            for stored_branch in stored:
                self._restore_branch(fork, stored_branch, stored_branch.target)
        self._wait_for_branches(fork, self.branch_groups_to_restore[-1][-1].ring_deadline_ms)

    # -- restoring branches -----------------------------------------------------------------------

    def _wait_for_branches(self, fork: Fork, deadline_ms: int) -> None:
        """Wait for responses on the branches of a taken-over call, for the rest of the original ring timeout.

        If all of them have already failed, report the failure instead.
        """
        request, worker = self.request, self.request.worker
        outcome = request.outcome
        if fork.open_branch_count and deadline_ms and outcome is not None:
            # Whole seconds keep the number of timer queues small.
            remaining_s = max(round((deadline_ms - worker.wall_ms) / 1_000), MIN_RESPONSE_TIMEOUT_S)
            if (
                self._needs_487_to_confirm_timeout(deadline_ms)
                and len(ringing_branches(fork)) == fork.open_branch_count
            ):
                remaining_s = _REPLAY_POLL_INTERVAL_S
            outcome.set_timeout(fork, remaining_s, worker.now)
        fork.final_response_deadline_ms = deadline_ms
        if not (request.stored_invite_replay or self.cancel_reason is None or self._waits_for_media()):
            request.cancel(self.cancel_reason, worker.now)
        else:
            fork.settle(worker.now)

    def _needs_487_to_confirm_timeout(self, deadline_ms: int) -> bool:
        """Return True if the ring timeout at `deadline_ms` has expired, but an unreachable peer may
        have seen the call answered or cancelled. The callees must then confirm with a 487 that they
        were still ringing.
        """
        store = self.dialog.store
        is_due = 0 < deadline_ms <= store.wall_ms + RING_TIMEOUT_TOLERANCE_MS
        return is_due and must_wait_for_487_at_ring_timeout(self.dialog)

    def _may_have_stopped_ringing(self, branch: Branch) -> bool:
        """Return True if a branch is stored as ringing, but its callee may already have sent a final response.

        That response would have gone to an unreachable cluster peer. The INVITE of such a branch
        must not be retransmitted. The callee could take it for a new call. The callee could also
        repeat an old 487, which would be mistaken for the confirmation of a ring timeout.
        """
        store = self.dialog.store
        is_outdated = DialogReplicationTimestamps(store.table).is_long_replication_outage(store.wall_ms)
        return self._needs_487_to_confirm_timeout(branch.final_response_deadline_ms) or (
            is_outdated and must_wait_for_487_at_ring_timeout(self.dialog)
        )

    def _restore_branch(self, fork: Fork, stored_branch: StoredBranch, target: Target) -> None:
        """Add a stored branch to the fork, as failed, as timed out or as waiting for responses."""
        forwarding = fork.forwarding
        tried = forwarding.gateways_tried or []
        if stored_branch.gateway and (not tried or tried[-1][1] != stored_branch.gateway):
            forwarding.gateways_tried = [*tried, (target, stored_branch.gateway)]
        fork.forwarding_attempt_number = stored_branch.forwarding_attempt_number
        fork.final_response_deadline_ms = stored_branch.ring_deadline_ms
        branch = fork.add_branch(target, stored_branch.max_breadth)
        if stored_branch.via_branch.startswith(KEY_PREFIX):
            self._restore_forward(fork, branch, stored_branch)
            return
        branch.via_branch, branch.sent_at_ms = stored_branch.via_branch, stored_branch.sent_ms
        branch.address_without_dns_lookup = branch.destination = stored_branch.destination
        protected = fork.worker.features[GatewayAndTrustedAddresses]
        branch.is_gateway = leads_to_gateway(protected, fork.forwarding, branch.target, branch.destination)
        branch.listener, branch.outgoing_cseq = stored_branch.listener, stored_branch.cseq
        if stored_branch.has_rung:  # the policy may route by that
            branch.ringing_since = fork.worker.now
        if stored_branch.failure_status and not stored_branch.needs_cancel:
            _restore_branch_failure(fork, branch, stored_branch)
            return
        branch.callback_instead_of_resending = partial(self._restore_transaction, fork)
        if stored_branch.needs_cancel:
            fork.restore_timed_out_branch(branch, fork.worker.now)
        else:
            fork.send_branch(branch, fork.worker.now)  # this may query the media relay first

    def _restore_forward(self, fork: Fork, branch: Branch, stored_branch: StoredBranch) -> None:
        """Restore a parallel forward. The policy runs again for it if it is still open, and still among the targets."""
        starter, worker, forward_target = self.request, fork.worker, branch.target.forward
        branch.target.forward = forward_target or True
        branch.via_branch = stored_branch.via_branch
        branch.ringing_since = worker.now if stored_branch.has_rung else 0.0
        dialog = self.dialog.open_forward(stored_branch.via_branch)
        if dialog is None or (stored_branch.failure_status and not stored_branch.needs_cancel):
            fork.restore_branch_failure(branch, stored_branch.failure_status or 480)
        if dialog is None:
            return
        request = make_proxy_request(worker, starter.message, starter.source, starter.listener)
        forward = ParallelForward(cast(ProxyRequest, starter), request, branch, dialog)
        if stored_branch.failure_status or has_ended(dialog, forward.key):
            forward_target = None
        # The timer lets the other branches be restored first, in case this one fails at once.
        worker.transaction_layer.timers.start(worker.now, 0.0, _ForwardRerun(forward, forward_target), 0)
        state = load_setup_in_local_time(dialog)
        if state is not None and state.branches:
            replay = request.stored_invite_replay = InviteRecoveryAfterTakeover(request, dialog, state, lambda: None)
            replay.may_send_invite = replay.may_send_invite and self.may_send_invite
        if stored_branch.needs_cancel:
            fork.restore_timed_out_branch(branch, worker.now)

    def _restore_transaction(self, fork: Fork, branch: Branch, now: float) -> None:
        """Create the client transaction of a restored pending branch, and retransmit its INVITE.

        The callee then retransmits its latest response. If the previous worker crashed before it
        could send the INVITE, the callee starts ringing now.
        """
        worker, forwarding, address = fork.worker, fork.forwarding, branch.destination
        assert address is not None
        layer, via_branch, listener = worker.transaction_layer, branch.via_branch, branch.listener
        branch.callback_instead_of_resending = None
        if branch.outgoing_cseq:
            increase_cseq(forwarding, branch.outgoing_cseq - forwarding.message.cseq)
            fork.original_cseq = forwarding.original_cseq
        forwarding.top_via_with_received()
        invite = forwarding.build_branch_request(branch.target, via_branch, listener, branch.max_breadth)
        call = fork.server_transaction.call_id_hash if forwarding.topology_hiding_state is None else 0
        is_ringing = address.hostport_with_uri_params in self.ringing_destinations
        # Timer B would have ended an older branch without a response. If the record is out of date,
        # its callee has forgotten the transaction and would take the INVITE for a new call.
        is_recent = worker.wall_ms - branch.sent_at_ms < layer.transaction_timeout_s * 1_000
        is_outdated = is_ringing and self._may_have_stopped_ringing(branch)
        may_send = self.may_send_invite and is_recent and not branch.is_failover_stopped and not is_outdated
        if may_send and not is_ringing:
            branch.state = CALLING
            client = layer.send_request(via_branch, "INVITE", invite, address, listener, branch, now, call)
        else:
            branch.state = PROCEEDING
            branch.has_provisional_response = True
            branch.ringing_since = now if is_ringing else branch.ringing_since
            client = layer.restore_invite_transaction(parse(invite), address, listener, branch, call)
            if may_send:
                layer.outbox.append((invite, address, listener, client))
        branch.client_transaction = client
        fork.start_branch_timers(branch, now)
        if fork.group is not None:
            fork.group.on_progress(fork)
        if has_lost_connection(worker, branch, self.is_from_peer):
            poller = InvitePoller(fork, branch, self.dialog, self.may_send_invite and (is_recent or is_ringing))
            poller.start(now, partial(self._may_have_stopped_ringing, branch) if is_outdated else None)
        push = branch.target.push_notification_data
        if push and branch.state == CALLING and not push.is_unreachable and is_reachable(worker, branch.target):
            for feature in worker.features.hooks_for_delay_branch:
                feature.delay_branch(branch, now)  # only watches for the app's next REGISTER


class _ForwardRerun(TimerOwner):
    """The continuation of a parallel forward that was taken over."""

    def __init__(self, forward: ParallelForward, forward_target: Any) -> None:
        self._forward, self._forward_target = forward, forward_target

    def on_timer(self, timer: int, now: float) -> None:
        """Run the policy for the forward. Without a target, only restore its branches."""
        request = self._forward.request
        if request.cancelled or request.final_status:
            return
        if self._forward_target is None:
            request.on_policy_returned()
        else:
            self._forward_target.run_handler(self._forward)


def _restore_branch_failure(fork: Fork, branch: Branch, stored_branch: StoredBranch) -> None:
    """Set a restored branch's stored failure status and response, so that it can be forwarded."""
    fork.restore_branch_failure(branch, stored_branch.failure_status)
    branch.failure_response = stored_branch.failure_response
    if stored_branch.failure_response:
        response = branch.response = parse(stored_branch.failure_response)
        branch.response_header_edits = edits_to_remove_asserted_identity(
            fork.worker, response, find_responder_address(branch), fork.server_transaction.address
        )
        branch.forwarded_response = build_forwarded_response(response, branch.response_header_edits)


def _find_target(targets: list[Target], stored_branch: StoredBranch) -> Target | None:
    """Return the target in `targets` to which a stored branch was sent; None if there is none."""
    stored_target = stored_branch.target
    if stored_branch.gateway and len(targets) == 1 and not targets[0].methods:
        restore_target_uri_and_path(targets[0], stored_target)
        return targets[0]
    for target in targets:
        for flow in _outbound_flow_targets(target):
            if (flow.uri, flow.received, flow.path) == (stored_target.uri, stored_target.received, stored_target.path):
                return flow
    return None


def _outbound_flow_targets(target: Target) -> list[Target]:
    """Return a target and the other outbound flows to the same phone (RFC 5626)."""
    return (
        [target]
        if target.fallback_outbound_flow is None
        else [target, *_outbound_flow_targets(target.fallback_outbound_flow)]
    )


def _call_woken_apps(fork: Fork, targets: list[Target]) -> None:
    """Call the apps that have registered a new contact after a push, while no worker was waiting for that."""
    tried = [branch.target for branch in fork.branches]
    unreached_aors = {x.target.aor for x in fork.branches if x.state <= CALLING and x.target not in targets}
    woken = [
        target
        for target in targets
        if (target.remote_binding or target).push_notification_data
        and target.aor in unreached_aors
        and not any(flow in tried for flow in _outbound_flow_targets(target))
        and not any(leads_to_woken_phone(each, target.remote_binding or target) for each in tried)
    ]
    if woken:
        fork.start(woken, fork.worker.now)


def _add_untried_targets(fork: Fork, targets: list[Target], tried: list[Target]) -> None:
    """Add the remaining targets to a fork that was taken over from another worker. These are the
    targets that the previous worker had not tried yet.

    Those that were still waiting for DNS or a push notification start now. Those with a lower
    q-value are queued.
    """
    untried = [item for item in targets if not any(flow in tried for flow in _outbound_flow_targets(item))]
    current_q = min(item.q for item in tried)
    parallel = [item for item in untried if item.q >= current_q and fork.open_branch_count]
    fork.untried_q_value_groups = group_by_q([item for item in untried if item not in parallel])
    if parallel:
        fork.start(parallel, fork.worker.now)
