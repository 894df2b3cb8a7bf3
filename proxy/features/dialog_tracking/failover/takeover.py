"""Takeover of unanswered calls by another worker or node after a crash or failover (rule R22 in
ARCHITECTURE.md). A call's dialog record stores its INVITE and branches (the "setup state"), from
which the new owner rebuilds the transactions.

The setup state in a call's dialog record names the worker that owns the call. Another worker takes
the call over in three cases: the worker has just started, its node has become active for the call's
sharing tag, or it receives a message of the call and has no transaction for it. The former owner
drops its fork silently when its node loses the virtual IP. At the latest, it does so when a timer
makes it read the record.

While a peer is unreachable, a ring timeout needs the callee's confirmation (ring_timeout.py). Other
branch timeouts do not fail the call if the responses may not be reaching this node. That is so if
the node may be cut off from the network, or if it shares the traffic with its peer in a split
brain.

The node then drops the fork and restores it once from the dialog record. This retransmits the
INVITE as a probe. If the callee responds that it is ringing, the call continues. Otherwise the call
waits for its next message or for the end of the network partition. A fork that waits for a sleeping app is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Final

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.branch_states import CALLING, FINAL_RESPONSE_RECEIVED, PROCEEDING
from proxy.core.fork import Fork
from proxy.core.proxy_core import ProxyCore
from proxy.core.proxy_request import make_proxy_request
from proxy.core.request import RING_TIMEOUT_TOLERANCE_MS, ServerRequest
from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.header import (
    read_state,
)
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.replication.deferred_messages import (
    apply_deferred_failure,
    apply_deferred_message_to_dialog,
    decode_deferred_message,
    is_deferred_message_record,
)
from proxy.dialog.states import DialogEvent, DialogState
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.failed_calls import iter_recent_failures, resend_last_messages
from proxy.features.dialog_tracking.failover.limit_recheck import SplitBrainCallProber
from proxy.features.dialog_tracking.failover.lost_ringing import RingingRecovery
from proxy.features.dialog_tracking.failover.ownership import (
    OwnershipRule,
    find_ownership_rule,
    may_anycast_peer_have_all_traffic,
)
from proxy.features.dialog_tracking.failover.replay import MIN_RESPONSE_TIMEOUT_S, InviteRecoveryAfterTakeover
from proxy.features.dialog_tracking.failover.ring_timeout import (
    RingTimeoutVerifier,
    must_wait_for_487_at_ring_timeout,
    ringing_branches,
)
from proxy.features.dialog_tracking.failover.setup_state import (
    CallSetupState,
    find_stored_branch,
    load_pending_invite_state,
    take_call_setup_ownership,
)
from proxy.features.dialog_tracking.failover.setup_times import load_setup_in_local_time
from proxy.features.dialog_tracking.failover.takeover_scan import RowHandler, Rows, TakeoverScan
from proxy.features.dialog_tracking.failover.unreplicated import UnreplicatedDialogFilter
from proxy.features.dialog_tracking.failover.virtual_ip import VirtualIpWatcher, discard_invite_silently
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.scanner import hash_call_id
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.states import TransactionState

STATE_EARLY: Final = int(DialogState.EARLY)
# this long after the ring timeout, the caller is assumed to have given up
_MAX_RING_TIMEOUT_OVERRUN_MS: Final = 32_000
# limit for a call that makes no progress, whose replay may be what crashes the workers
MAX_TAKEOVERS_PER_CALL: Final = 8
_STATUS_TRANSPORT_ERROR: Final = 503  # RFC 3261 §16.9
# a node that was cut off for this long may have missed the end of its own calls
_LONG_OUTAGE_THRESHOLD_S: Final = 2.0
# how long such a node waits for its peer before it resumes its calls
_MAX_PEER_RESYNC_WAIT_S: Final = 5.0
# a call that began this recently is the traffic that ended the outage
_OUTAGE_END_BACKDATING_MS: Final = 1_000
# the former owner's last records may arrive after the tag has moved
_DIALOG_SCAN_DELAY_AFTER_FAILOVER_S: Final = 1.3


def resume_stored_request(
    core: ProxyCore, message: Message, source: Address, listener: int, ring_deadline: int
) -> None:
    """Resume a request that was saved in the `RequestStore`, by running the policy for it again. Do
    nothing if this worker already has a server transaction for it.

    `ring_deadline` is the wall-clock second at which its ring timeout expires, or 0 if unknown.
    """
    worker = core.worker
    if worker.transaction_layer.get_server_transaction(message) is not None:
        return
    calls = worker.features.get(CallTracker)
    if calls is not None and message.method == "INVITE":
        dialog = calls.dialog_tracker.find_dialog_created_by_invite(message, message.branch)
        if dialog is not None and dialog.state > STATE_EARLY:
            return  # finished through a worker that did not remove the stored request
        if dialog is not None and dialog.has_bridge_state():
            return  # this server's own INVITE to a transfer target, which the transfer resumes
        calls.failover.take_over_orphaned_invite(message)
    request = make_proxy_request(worker, message, source, listener)
    request.is_resumed_after_takeover = True
    request.run(core.policy)
    outcome, remaining_s = request.outcome, max(ring_deadline - worker.wall, MIN_RESPONSE_TIMEOUT_S)
    if ring_deadline and outcome and outcome.fork and remaining_s < outcome.timeout:
        outcome.set_timeout(outcome.fork, remaining_s, worker.now)


def _retransmit_pending_requests(layer: TransactionLayer) -> None:
    """Send the requests without a response again after an outage. Their next retransmission may be 16 s away."""
    for client in layer.client_transactions.all_entries():
        if client.state < TransactionState.PROCEEDING and not client.address.transport:
            layer.send_stateless(client.datagram, client.address, client.listener)


class CallSetupFailover:
    """Lets this worker take over unanswered calls from crashed workers and other cluster nodes.

    `pid` is the worker's PID. `is_call_id_hash_of_this_worker` returns True if this is the
    worker that receives the call's messages (rule R3 in ARCHITECTURE.md).
    """

    def __init__(
        self, proxy_core: ProxyCore, pid: int, is_call_id_hash_of_this_worker: Callable[[int], bool] = lambda _: True
    ) -> None:
        self.proxy_core = proxy_core
        self.worker = proxy_core.worker
        self.call_tracker = proxy_core.worker.features[CallTracker]
        self.dialog_store = self.call_tracker.dialog_tracker.store
        self.own_node_and_pid = (self.dialog_store.rules.node_id, pid)
        self.worker_started_ms = self.worker.wall_ms
        self.is_call_id_hash_of_this_worker = is_call_id_hash_of_this_worker
        self.virtual_ip_watcher: VirtualIpWatcher | None = None
        self.has_own_address = False  # `[cluster] homes` gives this node a SIP address that no peer takes over
        self.invite_replays_by_dialog_key: dict[bytes, InviteRecoveryAfterTakeover] = {}  # replays in progress
        # calls that this node may have to resume again
        self.dialog_keys_to_resume: set[bytes] = set()
        self.ring_deadline_by_adopted_call: dict[bytes, int] = {}  # in Unix ms
        # calls that were resumed again as a probe
        self.keys_of_calls_resumed_as_probe: set[bytes] = set()
        self.filter_for_unknown_call_messages = UnreplicatedDialogFilter(self.worker, self.dialog_store)
        self.worker.features[UnreplicatedDialogFilter] = self.filter_for_unknown_call_messages
        self.worker.features[SplitBrainCallProber] = SplitBrainCallProber(self.call_tracker)
        self.has_lost_peer = False
        self._deferred_message_scan: TakeoverScan | None = None  # while it runs
        self.next_dialog_scan_at = inf
        self.network_outage_started_at = inf
        self.peer_resync_deadline = 0.0
        self.outage_ended_at_unix_ms = 0
        self.call_tracker.failover.call_setup_takeover, self.call_tracker.forks.pid = self, pid

    def _rule_for(self, state: CallSetupState) -> OwnershipRule:
        return find_ownership_rule(self.dialog_store, self.own_node_and_pid[1], *state.owner_node_and_pid)

    # -- losing calls -----------------------------------------------------------------------------

    def must_stop_handling_invite(self, fork: Fork) -> bool:
        """Return True if this worker must silently stop handling the unanswered INVITE of `fork`.

        That is so if another worker or node has taken the call over or has sent its final response.

        It is also so if the call's responses may be getting lost in a network partition. The call
        is then queued, to be restored from its dialog record later.
        """
        if fork.is_in_dialog:
            return self._has_reinvite_failed_without_virtual_ip(fork)
        dialog = fork.forwarding.dialog
        if dialog is None:
            return False
        if self.dialog_store.rules.is_anycast_cluster:  # see also `are_responses_routed_to_anycast_peer`
            open_states = {branch.state for branch in fork.branches} - {FINAL_RESPONSE_RECEIVED}
            if open_states == {PROCEEDING} and not any(branch.ringing_since for branch in fork.branches):
                # The post-dial delay has expired, but the 180, and the call's end, may have gone to the peer.
                must_wait = self.dialog_store.is_isolated() and must_wait_for_487_at_ring_timeout(dialog)
            else:
                must_wait = open_states == {CALLING} and may_anycast_peer_have_all_traffic(dialog)
        elif self._is_handled_by_other_worker(fork, dialog):
            return True
        else:
            must_wait = self._may_responses_be_lost(fork, dialog) and not _awaits_sleeping_app(fork)
        if not (must_wait and self._stored_invite_if_resumable_here(dialog)):
            return False
        self.dialog_keys_to_resume.add(dialog.key)
        return True

    def must_postpone_response_timeout(self, fork: Fork) -> bool:
        """Return True while this node's own INVITE, as to a transfer target, may lack a response because of an outage.

        Unlike a caller's INVITE, it cannot be restored from the dialog record later, so its fork must continue.
        """
        dialog = None if fork.is_in_dialog else fork.forwarding.dialog
        if dialog is None or fork.server_transaction.listener != LISTENER_ID_FOR_OWN_REQUESTS:
            return False
        if self.dialog_store.rules.is_anycast_cluster or self.dialog_store.is_split_brain():
            return False
        self._poll_peer_state()  # the outage may have ended since the last tick
        return self._may_responses_be_lost(fork, dialog)

    def _may_responses_be_lost(self, fork: Fork, dialog: Dialog) -> bool:
        """Return True if a call's responses may be going to an unreachable peer, or did so until a moment ago."""
        is_ringing = fork.server_transaction.datagram.startswith(b"SIP/2.0 18")
        is_probe_answered = is_ringing and dialog.key in self.keys_of_calls_resumed_as_probe
        if self._may_peer_receive_call_messages(dialog) and not is_probe_answered:
            return True
        return self._is_awaiting_peer_resync() and dialog.created_ms < self.outage_ended_at_unix_ms

    def _has_reinvite_failed_without_virtual_ip(self, fork: Fork) -> bool:
        """Return True if a re-INVITE could not be sent because the address has left. An earlier copy may have arrived.

        The parties' retransmissions complete it at the next holder of the address, which may be this node again.
        """
        dialog, watcher = fork.forwarding.dialog, self.virtual_ip_watcher
        if not fork.is_invite or dialog is None or watcher is None:
            return False
        has_failed = {branch.status for branch in fork.branches} == {_STATUS_TRANSPORT_ERROR}
        return has_failed and dialog.sharing_tag in watcher.virtual_ips_by_sharing_tag and not dialog.is_owned()

    def postpone_ring_timeout_until_487(self, fork: Fork) -> bool:
        """Postpone the ring timeout of a call until its callees have responded 487 to a CANCEL. The
        487 proves that they were still ringing. That proof is needed if an unreachable cluster peer
        may have seen the call answered or cancelled.

        Return False if no confirmation is needed or possible.
        """
        dialog = None if fork.is_in_dialog else fork.forwarding.dialog
        if dialog is None or not must_wait_for_487_at_ring_timeout(dialog) or not ringing_branches(fork):
            return False
        if self._is_handled_by_other_worker(fork, dialog):
            fork.discard_without_sending()
        else:
            must_wait = partial(self._may_peer_have_finished_call, fork, dialog)
            RingTimeoutVerifier(fork, must_wait).start(self.worker.now)
        return True

    def _may_peer_have_finished_call(self, fork: Fork, dialog: Dialog, is_callee_up: bool) -> bool:
        """Return True if this worker should drop its fork, because a cluster peer may have seen the
        call answered or cancelled.

        Call this when the CANCEL that was sent at the ring timeout has produced no 487.
        `is_callee_up` is True if the callee has at least responded to the CANCEL.
        """
        current = self.call_tracker.dialog_tracker.get_dialog(dialog.key)
        if self._is_handled_by_other_worker(fork, dialog) or current is None or current.state > STATE_EARLY:
            return True
        return self.call_tracker.failover.peers_may_have_unreplicated_calls() and (
            is_callee_up or self._may_peer_receive_call_messages(dialog)
        )

    def _is_handled_by_other_worker(self, fork: Fork, dialog: Dialog) -> bool:
        """Return True if the call of `fork` is no longer this worker's to handle: another worker or
        node has taken it over, or it already has a final response.
        """
        if self.virtual_ip_watcher is not None:
            self.virtual_ip_watcher.poll()
        self._poll_peer_state()
        self._finish_deferred_message_scan()
        if fork.final_status or self.call_tracker.failover.has_peer_node_sent_final_response(fork):
            return True
        state = load_pending_invite_state(self.call_tracker.dialog_tracker.get_dialog(dialog.key) or dialog)
        if state is None or not self._rule_for(state).drops_own_fork:
            return False
        if state.owner_node_and_pid[0] != self.own_node_and_pid[0]:
            self.dialog_keys_to_resume.add(dialog.key)
        return True

    def _may_peer_receive_call_messages(self, dialog: Dialog) -> bool:
        """Return True if a call's SIP messages may be going to an unreachable cluster peer instead of this node.

        That is possible for a call that uses a virtual IP, that is, a call with a sharing tag. For
        any other call the result is True only in a split brain, because no peer takes over this
        node's own address. The timeouts of such a call therefore take effect even if this node may
        be cut off from the network.
        """
        if self.has_own_address:  # its calls' tag then selects only the node that writes their CDRs
            return self.dialog_store.is_split_brain()
        return must_wait_for_487_at_ring_timeout(dialog) and self._may_responses_miss_this_node()

    def _may_responses_miss_this_node(self) -> bool:
        """Return True if SIP responses may not be reaching this node. That is so in a split brain,
        or if it is isolated.
        """
        return self.dialog_store.is_isolated() or self.dialog_store.is_split_brain()

    # -- taking calls over ------------------------------------------------------------------------

    def tick(self) -> None:
        """Retry taking over the unanswered calls that had to wait, for example for a cluster peer.
        Call this several times a second.
        """
        self._poll_peer_state()
        if self._deferred_message_scan is not None:
            return
        now = self.worker.now
        if now >= self.next_dialog_scan_at:
            self.next_dialog_scan_at = inf
            handlers = partial(self.resend_final_responses, of_peers=True), self._resume_unanswered_calls
            TakeoverScan(self.worker, self.dialog_store.table, handlers).start_now()
        for key, deadline_ms in list(self.ring_deadline_by_adopted_call.items()):
            if deadline_ms <= self.worker.wall_ms:
                del self.ring_deadline_by_adopted_call[key]
                self._resume_calls([key])
        if self.keys_of_calls_resumed_as_probe and not self._may_responses_miss_this_node():
            self.keys_of_calls_resumed_as_probe.clear()
        if now >= self.peer_resync_deadline and (
            keys := self.dialog_keys_to_resume - self.keys_of_calls_resumed_as_probe
        ):
            self.dialog_keys_to_resume -= keys
            self.keys_of_calls_resumed_as_probe |= keys
            self._resume_calls(keys)

    def _poll_peer_state(self) -> None:
        """Check whether the cluster peers are reachable, and track this node's network outages.

        The start and end of an outage are recorded. Once the peers are in sync again, the ACKs,
        BYEs and responses that they received for this worker's calls are applied.
        """
        had_lost_peer = self.has_lost_peer
        # A late heartbeat is not an outage, and must not trigger a scan of the table.
        self.has_lost_peer = self.dialog_store.has_lost_peer()
        now = self.worker.now
        if self.dialog_store.is_isolated():
            self.network_outage_started_at = min(self.network_outage_started_at, now)
        elif self.network_outage_started_at < inf:
            if now - self.network_outage_started_at >= _LONG_OUTAGE_THRESHOLD_S:
                self.peer_resync_deadline = now + _MAX_PEER_RESYNC_WAIT_S
                self.outage_ended_at_unix_ms = self.worker.wall_ms - _OUTAGE_END_BACKDATING_MS
                _retransmit_pending_requests(self.worker.transaction_layer)
            self.network_outage_started_at = inf
        if had_lost_peer and not self.has_lost_peer:
            self._scan_for_deferred_messages()
        elif self.has_lost_peer and not had_lost_peer and self.dialog_store.rules.is_anycast_cluster:
            RingingRecovery(self.worker.transaction_layer).start(now)

    def _scan_for_deferred_messages(self) -> None:
        """Apply to this worker's calls the ACKs, BYEs and responses that are waiting in the dialog table.

        A node stores such a message if it arrives before the call's dialog record has been
        replicated to that node. The messages must be applied before a fork times out, so a timeout
        finishes the scan at once. Applying them also stops ended calls from counting against limits.

        The periodic scan of the dialog table (`DialogSweep`) applies and removes them too, but only
        some seconds later.
        """
        found: Rows = []

        def collect(rows: Rows) -> None:
            found.extend(row for row in rows if is_deferred_message_record(row[1]))

        self._finish_deferred_message_scan()
        on_done = partial(self._apply_deferred_messages, found)
        self._deferred_message_scan = TakeoverScan(self.worker, self.dialog_store.table, [collect], on_done=on_done)
        self._deferred_message_scan.start_now()

    def _finish_deferred_message_scan(self) -> None:
        while self._deferred_message_scan is not None:
            self._deferred_message_scan.step()

    def _apply_deferred_messages(self, rows: Rows) -> None:
        self._deferred_message_scan = None
        self.peer_resync_deadline = 0.0
        self.next_dialog_scan_at = self.worker.now
        stored = [decode_deferred_message(*row) for row in rows]
        for event in sorted(filter(None, stored), key=lambda event: event.dialog_event == DialogEvent.BYE):
            if self.is_call_id_hash_of_this_worker(hash_call_id(event.call_id)):
                apply_deferred_message_to_dialog(self.dialog_store, event)

    def resume_orphaned_calls(
        self, other_handlers: Sequence[RowHandler] = (), on_done: Callable[[], object] | None = None
    ) -> None:
        """Take over this node's unanswered calls that no worker handles.

        `other_handlers` get all records of the same scan first, and `on_done` is called after it.
        """
        if self.dialog_store.rules.replicated:
            self.next_dialog_scan_at = self.worker.now + _DIALOG_SCAN_DELAY_AFTER_FAILOVER_S
        handlers = *other_handlers, self._resume_unanswered_calls
        TakeoverScan(self.worker, self.dialog_store.table, handlers, bool(other_handlers), on_done).start_now()

    def resend_final_responses(self, rows: Rows, of_peers: bool = False) -> None:
        """Repeat the last messages of the calls that have just failed on this node, or with `of_peers` on another."""
        node = self.own_node_and_pid[0]
        for call in iter_recent_failures(self.worker, self.dialog_store, rows):
            # This node becomes the owner of a peer's call when it releases the media session.
            is_due = {call.node, call.owner_node} != {node} if of_peers else call.owner_node == node
            if is_due and self.is_call_id_hash_of_this_worker(hash_call_id(call.call_id)):
                resend_last_messages(self.worker, call)

    def _is_awaiting_peer_resync(self) -> bool:
        """Return True while this node waits for its peer's changes after a long outage.

        During that time the peer may still report that calls have ended.
        """
        return self.worker.now < self.peer_resync_deadline

    def _resume_unanswered_calls(self, rows: Rows) -> None:
        self._resume_calls([key for key, record in rows if read_state(record) <= STATE_EARLY])

    def _resume_calls(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            try:
                dialog = self.call_tracker.dialog_tracker.get_dialog(key)
                state = self._stored_invite_if_resumable_here(dialog)
                if dialog is not None and state is None:
                    self._expire_if_overdue(dialog)
                if dialog is None or state is None or not self._is_node_responsible(dialog, state):
                    continue
                if dialog.created_ms < Outage(self.dialog_store.table).lost_setups_before_ms:
                    continue  # only a message can show that it is still ringing
                deadline_ms = state.branches[-1].ring_deadline_ms
                # until a callee rings, the INVITE needs retransmissions or a push
                may_wait = self._rule_for(state).waits_for_ring_timeout and dialog.state == STATE_EARLY
                if state.owner_node_and_pid == self.own_node_and_pid and self._is_awaiting_peer_resync():
                    self.dialog_keys_to_resume.add(key)
                    self.keys_of_calls_resumed_as_probe.discard(key)
                elif not may_wait or 0 < deadline_ms <= self.worker.wall_ms:
                    self._take_over_call(dialog, state)
                elif deadline_ms:
                    self.ring_deadline_by_adopted_call[key] = deadline_ms
            except Exception as error:  # noqa: BLE001 - one bad call must not stop the others
                self.proxy_core.log_internal_error(error)

    def _expire_if_overdue(self, dialog: Dialog) -> None:
        """Expire a call that is too old to be resumed, because it would hold its channels for minutes."""
        state = load_setup_in_local_time(dialog)
        if state is None or state.listener == LISTENER_ID_FOR_OWN_REQUESTS or not self._is_overdue(state):
            return
        if (
            self._is_node_responsible(dialog, state)
            and self.is_call_id_hash_of_this_worker(hash_call_id(dialog.call_id))
            and self.worker.transaction_layer.get_server_transaction(parse(state.invite)) is None
        ):
            dialog.update(_expire_setup)

    def _is_overdue(self, state: CallSetupState) -> bool:
        deadline_ms = state.branches[-1].ring_deadline_ms if state.branches else 0
        return 0 < deadline_ms < self.worker.wall_ms - _MAX_RING_TIMEOUT_OVERRUN_MS

    def take_over_on_response_or_cancel(
        self, message: Message, raw_message: bytes, source: Address, listener: int
    ) -> bool:
        """Take over an unanswered call because a response or CANCEL for it matches no transaction of this worker.

        The message's raw bytes, `raw_message`, are queued and processed again once the call's
        transactions have been restored. Return True if the message was queued or dropped, and False
        if there is no call to take over.

        The call is taken over even if this node is not yet marked as active for the call's virtual
        IP (its sharing tag). That mark is set only some time after the address has moved.
        """
        dialog = self.call_tracker.dialog_tracker.get_dialog(dialog_key(message.call_id, message.from_tag))
        state = None if dialog is None else self._stored_invite_if_still_valid(dialog)
        if dialog is None or state is None or not _belongs_to_stored_invite(message, dialog, state):
            is_unknown = dialog is None or state is not None
            return is_unknown and self.filter_for_unknown_call_messages.should_drop_unmatched_message(
                message, source, dialog is not None
            )
        if not (message.is_request or self._rule_for(state).resumes_on_response):
            return False  # the owner may receive the next response
        is_transfer_resumed = False
        if dialog.key not in self.invite_replays_by_dialog_key and state.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            is_transfer_resumed = self._resume_transfer(dialog)
        elif dialog.key not in self.invite_replays_by_dialog_key and self._stored_invite_if_resumable_here(dialog):
            self._take_over_call(dialog, state)
        replay = self.invite_replays_by_dialog_key.get(dialog.key)
        if replay is not None:
            replay.defer_until_branches_restored(partial(self.proxy_core.receive, raw_message, source, listener))
        return replay is not None or is_transfer_resumed

    def run_with_fork(self, key: bytes, action: Callable[[], None]) -> None:
        """Run an action that needs the fork of a ringing call, after resuming the call if it is this node's duty."""
        dialog = self.call_tracker.dialog_tracker.get_dialog(key)
        state = self._stored_invite_if_resumable_here(dialog)
        if dialog is not None and state is not None and self._is_node_responsible(dialog, state):
            self._take_over_call(dialog, state)
        if replay := self.invite_replays_by_dialog_key.get(key):
            replay.defer_until_branches_restored(action)
        else:
            action()

    def _resume_transfer(self, target_call: Dialog) -> bool:
        """Restart a transfer that was interrupted while its INVITE to the transfer target was pending.

        `target_call` is the dialog of that INVITE. The restart resends the INVITE, so that the
        target retransmits its response.

        Return True if the transfer needs a restart, even if that is left to another worker because
        it owns the transfer. Return False if the transfer is still running or need not resend the
        INVITE.
        """
        bridged_calls = self.call_tracker.bridged_calls
        bridge = target_call.bridge
        key = b"" if bridge is None else bridge.transfer_dialog_key
        dialog = self.call_tracker.dialog_tracker.get_dialog(key) if key else None
        if dialog is None or not dialog.is_live:
            return False
        transfer_state = dialog.transfer
        if transfer_state is None or transfer_state.target_call_key != target_call.key:
            return False
        if dialog.key in bridged_calls.transfers or not bridged_calls.needs_invite_to_target(transfer_state):
            return False
        if self.is_call_id_hash_of_this_worker(hash_call_id(dialog.call_id)):
            self.call_tracker.sender.send_due_requests_for_dialog(dialog.key, is_triggered_by_message=True)
        return True

    def attach_recovery_state_to_invite(self, request: ServerRequest, dialog: Dialog) -> None:
        """Attach a `InviteRecoveryAfterTakeover` to `request` if it is the INVITE stored in the dialog record.

        The policy's `relay()` calls then restore the stored branches instead of creating new ones.
        """
        state = self._stored_invite_if_still_valid(dialog) if request.stored_invite_replay is None else None
        if state is None:
            return
        # The replay skips the nonce checks, so a received INVITE must be an exact retransmission.
        is_same = (state.invite, state.source.hostport) == (request.datagram, request.source.hostport)
        is_own = state.listener == LISTENER_ID_FOR_OWN_REQUESTS and request.forwarding.dialog is dialog
        if not (is_same or is_own):
            return
        replay = InviteRecoveryAfterTakeover(
            request, dialog, state, partial(self.invite_replays_by_dialog_key.pop, dialog.key, None)
        )
        request.stored_invite_replay = self.invite_replays_by_dialog_key[dialog.key] = replay
        if self._rule_for(state).claims_call:
            take_call_setup_ownership(dialog, *self.own_node_and_pid)

    def _take_over_call(self, dialog: Dialog, state: CallSetupState) -> None:
        """Take over an unanswered call by running the policy again for its stored INVITE.

        Nothing happens if this worker already owns the call and has its fork, or if the caller has
        already got a failure response.
        """
        if apply_deferred_failure(dialog):
            return
        invite = parse(state.invite)
        server = self.worker.transaction_layer.get_server_transaction(invite)
        if server is not None:
            if not self._rule_for(state).drops_own_fork or not isinstance(server.transaction_user, ServerRequest):
                return
            discard_invite_silently(server.transaction_user)
        self.call_tracker.failover.take_over_orphaned_invite(invite)
        request = make_proxy_request(self.worker, invite, state.source, state.listener)
        self.attach_recovery_state_to_invite(request, self.call_tracker.dialog_tracker.get_dialog(dialog.key) or dialog)
        if request.stored_invite_replay is not None:
            request.run(self.proxy_core.policy)

    def _stored_invite_if_still_valid(self, dialog: Dialog) -> CallSetupState | None:
        """Return the stored INVITE and branches of an unanswered call.

        The result is None if there are none, or if they are too old or otherwise unfit for a
        takeover.
        """
        worker = self.worker
        state = load_setup_in_local_time(dialog) if dialog.state < DialogState.CONFIRMED else None
        if state is None or not state.branches:
            return None
        if dialog.state > STATE_EARLY:  # a transfer may have missed the 2xx
            return state if state.listener == LISTENER_ID_FOR_OWN_REQUESTS else None
        if dialog.next_check_at <= worker.wall:
            return None
        if self._is_overdue(state) or state.owner_changes_since_last_update >= MAX_TAKEOVERS_PER_CALL:
            return None
        listener_count = len(worker.server_identity.listeners)
        return state if all(branch.listener < listener_count for branch in state.branches) else None

    def _stored_invite_if_resumable_here(self, dialog: Dialog | None) -> CallSetupState | None:
        """Return the INVITE and branches stored in an unanswered call's dialog record, or None if
        this worker cannot take the call over.

        This node must listen on the address to which the caller sent the INVITE. The result is None
        for a call to a transfer target, because the transfer resends that INVITE itself.
        """
        state = None if dialog is None else self._stored_invite_if_still_valid(dialog)
        listeners = self.worker.server_identity.listeners
        if dialog is None or state is None or state.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            return None
        socket = dialog.caller.socket
        if state.listener >= len(listeners) or listeners[state.listener].hostport_with_uri_params != socket:
            return None
        return state if self.is_call_id_hash_of_this_worker(hash_call_id(dialog.call_id)) else None

    def _is_node_responsible(self, dialog: Dialog, state: CallSetupState) -> bool:
        """Return True if this node is responsible for an unanswered call.

        That is the node that is active for the call's sharing tag or, for a call without one, the
        node that last owned the call.
        """
        cluster, node = self.dialog_store.cluster, state.owner_node_and_pid[0]
        if cluster is None:
            return dialog.owner_node == self.own_node_and_pid[0]  # also after adopting its row
        tag = dialog.sharing_tag
        return cluster.is_this_node_responsible_for_record(tag, node)


def _awaits_sleeping_app(fork: Fork) -> bool:
    """Return True while an app that a push notification wakes still has time to register, before the ring timeout.

    Its silence does not suggest lost responses, and its REGISTER would not resume a dropped fork.
    """
    now_ms, push = fork.worker.wall_ms, fork.worker.registrar.rules.push
    if push is None or 0 < fork.final_response_deadline_ms <= now_ms + RING_TIMEOUT_TOLERANCE_MS:
        return False
    return any(
        branch.state < CALLING or now_ms < branch.sent_at_ms + 1_000 * push.wait_for_register_s
        for branch in fork.branches
        if branch.target.push_notification_data is not None and branch.state <= CALLING
    )


def _expire_setup(dialog: Dialog) -> bool:
    is_waiting, dialog.next_check_at = dialog.next_check_at > dialog.store.wall, dialog.store.wall
    return is_waiting and dialog.state <= STATE_EARLY


def _belongs_to_stored_invite(message: Message, dialog: Dialog, state: CallSetupState) -> bool:
    """Return True for a stored INVITE's CANCEL (RFC 3261 §9.1), or a response on its branches."""
    if not message.is_request:
        return message.cseq_method == "INVITE" and find_stored_branch(dialog, message.branch) is not None
    invite = parse(state.invite)
    return (message.branch, message.cseq) == (invite.branch, invite.cseq)
