"""Confirmation of ring timeouts while a cluster peer is unreachable (rule R23 in ARCHITECTURE.md).

The unreachable peer may have forwarded the callee's 2xx or the caller's CANCEL. In both cases the
policy must not go on to call voicemail. A ring timeout therefore only sends CANCEL, which has no
effect on a callee that has stopped ringing. A 487 response proves that the callee was still
ringing. The node that receives the 487 continues the policy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED, PROCEEDING
from proxy.core.fork import Fork
from proxy.core.request import RING_TIMEOUT_TOLERANCE_MS, ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.transaction.states import TransactionState
from proxy.transaction.timers import TimerOwner

_WAIT_FOR_487_TIMEOUT_S: Final = 8.0  # covers the retransmission after 7.5 s (RFC 3261 §17.2.1)


def must_wait_for_487_at_ring_timeout(dialog: Dialog) -> bool:
    """Return True if a ring timeout may take effect only after the callee has responded 487 to our CANCEL.

    The 487 proves that the callee was still ringing. That proof is needed if an unreachable cluster
    peer may have received the callee's 2xx.

    A peer can receive the messages of a call that uses a virtual IP, that is, a call with a sharing
    tag. Any other call needs the proof only in a split brain. With anycast, a node needs it for
    every call that a peer knows, and so may have adopted.

    A node that seems isolated needs it too. Without the proof, its peer's copy would revive the call.
    """
    store = dialog.store
    if not store.may_lack_peer_changes():
        return store.is_isolated(dialog.sharing_tag)
    if store.rules.is_anycast_cluster:
        is_replicated = DialogReplicationTimestamps(store.table).is_call_known_to_peers(dialog.created_ms)
        return is_replicated or dialog.node != store.rules.node_id
    return bool(dialog.sharing_tag) or store.is_split_brain()


def ringing_branches(fork: Fork) -> list[Branch]:
    """Return a fork's branches that have had a provisional response but no final one."""
    return [branch for branch in fork.branches if branch.state == PROCEEDING and not branch.is_timed_out]


class RingTimeoutVerifier(TimerOwner):
    """A check that no callee has answered through an unreachable cluster peer by the time of the ring timeout.

    It sends CANCEL and waits for the 487 responses. If a 487 is missing, that callee is down, or
    its final response went through the cluster peer.

    The callback `should_leave_call_to_peer` then decides whether the fork is dropped silently,
    which leaves the call to the peer. Its argument is True if such a callee has responded to the
    CANCEL itself.
    """

    def __init__(self, fork: Fork, should_leave_call_to_peer: Callable[[bool], bool]) -> None:
        self.fork = fork
        self.branches = ringing_branches(fork)
        self.should_leave_call_to_peer = should_leave_call_to_peer

    def start(self, now: float) -> None:
        """Send CANCEL on the ringing branches, abandon the other pending ones, and start waiting
        for the 487 responses.
        """
        self.fork.worker.transaction_layer.timers.start(now, _WAIT_FOR_487_TIMEOUT_S, self, 0)
        self.fork.time_out_pending_branches(now, True)

    def on_timer(self, timer: int, now: float) -> None:
        """Stop waiting for the callees' 487 responses.

        If one is missing, `should_leave_call_to_peer` is called. If it returns True, the fork is
        dropped silently and the cluster peer keeps the call. Otherwise the open branches fail with
        a ring timeout, and the policy continues.
        """
        fork = self.fork
        unconfirmed = [branch for branch in self.branches if branch.state != FINAL_RESPONSE_RECEIVED]
        if fork.final_status or fork.cancelled or not unconfirmed:
            return
        if self.should_leave_call_to_peer(any(map(self._has_responded_to_cancel, unconfirmed))):
            fork.discard_without_sending()
        else:
            fork.time_out_pending_branches(now, False)

    def _has_responded_to_cancel(self, branch: Branch) -> bool:
        cancel = self.fork.worker.transaction_layer.find_client_transaction(branch.via_branch, "CANCEL")
        return cancel is None or cancel.state >= TransactionState.COMPLETED


def confirm_ended_call(dialog: Dialog, fork: Fork) -> None:
    """Record that this node was not isolated when a call rang out, if a callee has responded to the CANCEL with 487.

    A node assumes that it is isolated for a second or two after it has lost its peer. Without this correction, the
    peer's outdated copy would revive the call (rule R24).
    """
    if any(
        branch.forwarding_attempt_number == fork.forwarding_attempt_number and _has_confirmed_timeout(branch)
        for branch in fork.branches
    ):
        dialog.update_or_retry(_clear_isolation_flag)


def _has_confirmed_timeout(branch: Branch) -> bool:
    client, has_rung_out = branch.client_transaction, branch.failure_status == 408 and branch.has_provisional_response
    return (
        has_rung_out and not branch.is_timed_out and client is not None and client.state >= TransactionState.COMPLETED
    )


def _clear_isolation_flag(dialog: Dialog) -> bool:
    dialog.flags &= ~FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
    return True


def on_487_without_caller_cancel(fork: Fork, branch: Branch, is_peer_unreachable: bool) -> bool:
    """Handle a 487 to an INVITE for which this node has received no CANCEL from the caller.

    Return True if the branch's ring timeout has expired. The 487 then results from the CANCEL that
    this node or its cluster peer sent at that timeout.

    If the timeout has not expired and the peer is unreachable, the peer must have forwarded a
    CANCEL from the caller. The call is then cancelled on this node too, and the result is False.
    """
    if fork.final_status or fork.is_in_dialog or branch.is_timed_out:
        return False
    is_due = (
        branch.is_failover_stopped
        or branch.final_response_deadline_ms <= fork.worker.wall_ms + RING_TIMEOUT_TOLERANCE_MS
    )
    if branch.final_response_deadline_ms and is_due:
        branch.is_failover_stopped, fork.untried_q_value_groups = True, None
        return True
    if is_peer_unreachable and not branch.is_failover_stopped and isinstance(fork.owner, ServerRequest):
        branch.state = FINAL_RESPONSE_RECEIVED  # so that only the other branches get a CANCEL
        fork.owner.cancel(b"", fork.worker.now)
    return False
