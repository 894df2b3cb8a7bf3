"""The dialog tracking hooks for a call in setup that another worker or node may handle too (rules R22 and R23)."""

from __future__ import annotations

from typing import Any

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import FailoverObserver
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.call_setup.early_legs import (
    is_ringing_via_another_node,
    mark_legs_lost_in_worker_crash,
)
from proxy.features.dialog_tracking.collaborators import SetupTakeover
from proxy.features.dialog_tracking.failover.ring_timeout import on_487_without_caller_cancel
from proxy.features.dialog_tracking.failover.unreplicated import (
    guess_branches_to_cancel,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.sip.address import Address
from proxy.sip.message import Message

STATE_UNCONFIRMED = int(DialogState.UNCONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
END_REASON_FAILED = int(EndReason.FAILED)
END_REASON_CANCELLED = int(EndReason.CANCELLED)


class FailoverHooks(FailoverObserver):
    """The part of dialog tracking that tells a fork what other workers and nodes have done with its call."""

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker) -> None:
        self.worker = worker
        self.dialog_tracker = dialog_tracker
        self.trusted_addresses = worker.features[GatewayAndTrustedAddresses]
        self.call_setup_takeover: SetupTakeover | None = None  # set if this worker resumes calls in setup

    def on_initial_invite(self, request: ServerRequest) -> None:
        """Prepare to take the call over if another worker or node has already forwarded this INVITE.

        The policy's `relay()` calls then restore the branches that are stored in the dialog record,
        instead of creating new ones.
        """
        if self.call_setup_takeover is not None:
            invite = request
            message = invite.message
            dialog = self.dialog_tracker.get_dialog(dialog_key(message.call_id, message.from_tag))
            if dialog is not None:
                self.call_setup_takeover.attach_recovery_state_to_invite(request, dialog)

    def is_call_owned_by_other_worker_or_node(self, fork: Fork) -> bool:  # type: ignore[override]
        """Return True if another worker or node has taken over the unanswered INVITE that `fork` forwards."""
        return self.call_setup_takeover is not None and self.call_setup_takeover.must_stop_handling_invite(fork)

    def must_postpone_response_timeout(self, fork: Fork) -> bool:
        """Return True if the INVITE that `fork` sends must be retransmitted for longer, because of a network outage."""
        return self.call_setup_takeover is not None and self.call_setup_takeover.must_postpone_response_timeout(fork)

    def has_peer_node_sent_final_response(self, fork: Fork) -> bool:
        """Return True if the INVITE that `fork` forwards has already been answered, rejected or
        cancelled through another cluster node.
        """
        dialog, store = fork.forwarding.dialog, self.dialog_tracker.store
        if not store.rules.replicated or fork.is_in_dialog or dialog is None:
            return False
        if fork.server_transaction.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            return False  # a resumed transfer needs the 2xx again
        record = self.dialog_tracker.get_dialog(dialog.key)
        if record is None:
            return True
        if record.did != dialog.did or record.answered_ms:
            # two anycast nodes may both have forked it, and `are_responses_routed_to_anycast_peer` decides
            return not store.rules.is_anycast_cluster
        if record.state != STATE_DELETED:
            return False
        reason = record.end_reason
        # a call that this worker has cancelled, as for a transfer, still owes its caller the 487
        return reason == END_REASON_FAILED or (reason == END_REASON_CANCELLED and not dialog.cancelled)

    def should_delay_ring_timeout(self, fork: Fork) -> bool:
        """Return True if a fork's ring timeout must not take effect now, because another cluster
        node may have seen the call answered or cancelled.
        """
        return self.call_setup_takeover is not None and self.call_setup_takeover.postpone_ring_timeout_until_487(fork)

    def on_487_response(self, fork: Fork, branch: Branch) -> bool:
        """Handle a 487 for a branch that has no final status yet. Return True if the 487 results
        from a ring timeout on this node or a peer, and so must be treated as that timeout.
        """
        if fork.cancelled or not self.dialog_tracker.store.rules.replicated:
            return False
        return on_487_without_caller_cancel(fork, branch, self.peers_may_have_unreplicated_calls())

    def guess_cancel_targets_after_node_failure(self, forwarding_state: ForwardingState) -> list[tuple[Any, int]]:
        """Return the gateway branches to which to send a CANCEL whose INVITE is unknown here. An
        unreachable cluster peer may have forwarded that INVITE. The list is empty while all peers
        are in sync.
        """
        if not self.peers_may_have_unreplicated_calls():
            return []
        return guess_branches_to_cancel(self.dialog_tracker, self.trusted_addresses.gateways, forwarding_state)

    def peers_may_have_unreplicated_calls(self) -> bool:
        """Return True while a peer node may have calls that have not been replicated here."""
        return self.dialog_tracker.store.may_lack_peer_changes()

    def has_just_replaced_worker_of(self, dialog: Dialog) -> bool:
        """Return True while a party may be retransmitting a request that this worker's predecessor has forwarded."""
        if self.call_setup_takeover is None:
            return False
        started_ms = self.call_setup_takeover.worker_started_ms
        timeout_ms = 1_000 * self.worker.transaction_layer.transaction_timeout_s
        return dialog.created_ms < started_ms and self.worker.wall_ms < started_ms + timeout_ms

    def take_over_orphaned_call_setup(self, message: Message, data: bytes, source: Address, listener: int) -> bool:
        """Take over the unanswered call that a message belongs to from another worker or node.
        Return False if there is no such call.
        """
        return self.call_setup_takeover is not None and self.call_setup_takeover.take_over_on_response_or_cancel(
            message, data, source, listener
        )

    def are_responses_routed_to_anycast_peer(
        self, forwarding_state: ForwardingState, has_response: bool, unresponsive_branches: list[Branch]
    ) -> bool:
        """Return True if another anycast node is receiving the responses to an INVITE.

        That is assumed if the call was answered on the other node. If no response has arrived here
        (`has_response` is False), either of these signs is enough too:

        - The other node made the last update to the dialog.
        - The other node has seen ringing on one of `unresponsive_branches`, the branches
          for which this node has received no response.
        """
        dialog, store = forwarding_state.dialog, self.dialog_tracker.store
        if dialog is None or dialog.has_leg() or not store.rules.is_anycast_cluster:
            return False
        current = self.dialog_tracker.get_dialog(dialog.key)
        if current is None or current.did != dialog.did:
            return False
        if current.answered_ms > 0:
            return True
        if has_response or current.state == STATE_UNCONFIRMED:
            return False
        if current.state == STATE_DELETED or current.owner_node != store.rules.node_id:
            return True
        return is_ringing_via_another_node(current, unresponsive_branches)

    def take_over_orphaned_invite(self, invite: Message) -> None:
        """Flag the callee legs of an INVITE that this worker takes over from a crashed worker or node.

        The transactions of these legs no longer exist, so each leg in the dialog record gets
        `LEG_FLAG_LOST_IN_CRASH`.
        """
        dialog = self.dialog_tracker.find_dialog_created_by_invite(invite, invite.branch)
        if dialog is not None:
            dialog.update(mark_legs_lost_in_worker_crash)
