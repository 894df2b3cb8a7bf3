"""Continues or ends a ringing call whose INVITE went out on a TCP or TLS connection that is gone (rule R40).

The callee does not know that, and sends its final response on the old connection. RFC 3261 §18.2.2 lets it connect to
our Via instead, but not every stack does. So the INVITE is retransmitted on a new connection, as it would be over UDP:

- Sofia-SIP repeats its last response on the connection of each retransmission, and sends nothing else there.
- Kamailio notices at the first retransmission that the connection is gone, and from then on connects to our Via.
- Asterisk ends the call at the first retransmission, and takes the second for a new call.
- Kamailio with `force_rport()` connects to the old source port, so no response arrives. CANCEL and BYE still work.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.next_hop.reconnecting_phones import send_last_message
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.sip.address import Address, address_from_sockaddr
from proxy.sip.message import Message
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.states import TransactionState

_POLL_INTERVAL_S: Final = 1.0  # the longest delay of an answer
_MAX_POLLS_WITHOUT_ANY_RESPONSE: Final = 5  # a callee that has answered bills this time
_MAX_POLLS_AFTER_LAST_RESPONSE: Final = 32


def has_lost_connection(worker: WorkerContext, branch: Branch, is_from_peer: bool) -> bool:
    """Return True if a restored branch was sent on an outbound connection that this node does not have."""
    address = branch.destination
    if address is None or not address.transport or address.flow:
        return False
    if is_from_peer:
        return True
    connections = worker.features.get(_OutboundConnections)
    if connections is None or connections.read_at != worker.wall:
        connections = worker.features[_OutboundConnections] = _OutboundConnections(worker)
    return not connections.was_open(address, branch.sent_at_ms // 1_000 + 1)  # the INVITE itself may have opened it


def poll_lost_branches(worker: WorkerContext, restarted_at_s: int) -> None:
    """Poll each branch that was ringing when a streams process was restarted, if its connection is gone."""
    for client in worker.transaction_layer.client_transactions.list_by_method("INVITE"):
        branch = client.transaction_user
        if not isinstance(branch, Branch) or client.state != TransactionState.PROCEEDING:
            continue
        fork = branch.fork
        if not isinstance(fork, Fork) or fork.is_in_dialog or fork.final_status or fork.forwarding.dialog is None:
            continue
        if branch.sent_at_ms // 1_000 <= restarted_at_s and has_lost_connection(worker, branch, False):
            InvitePoller(fork, branch, fork.forwarding.dialog, True).start(worker.now, None)


class _OutboundConnections:
    """A snapshot of the connections that this node has opened. A takeover restores many calls, and needs one scan."""

    def __init__(self, worker: WorkerContext) -> None:
        self.read_at = worker.wall
        tables = [] if worker.open_connection_tables is None else worker.open_connection_tables.tables
        self._flows = [flow for table in tables for flow in table.list_open_flows() if flow.is_outbound]

    def was_open(self, address: Address, wall_s: int) -> bool:
        """Return True if a connection to an address has been open since `wall_s`."""
        return any(
            flow.opened_at <= wall_s and address_from_sockaddr(flow.sockaddr).hostport == address.hostport
            for flow in self._flows
        )


class InvitePoller(TransactionUser):
    """Retransmits a branch's INVITE until its final response, and ends the call at a callee that stays silent.

    It stands between the client transaction and the branch. Without `may_retransmit`, it only waits.
    """

    def __init__(self, fork: Fork, branch: Branch, dialog: Dialog, may_retransmit: bool) -> None:
        assert branch.client_transaction is not None
        self._fork, self._branch, self._dialog = fork, branch, dialog
        self._client = branch.client_transaction
        self._may_retransmit = may_retransmit
        self._silent_polls = 0
        self._last_response = b""
        self._expects_repetition = False
        self._is_outdated: Callable[[], bool] | None = None

    def start(self, now: float, is_outdated: Callable[[], bool] | None) -> None:
        """Take over the transaction's events, and schedule the first retransmission.

        Nothing is sent until `is_outdated` returns False. A node that has just restarted does not know yet whether its
        peer has seen the call answered.
        """
        self._is_outdated = is_outdated
        self._client.transaction_user = self
        self._fork.worker.transaction_layer.timers.start(now, _POLL_INTERVAL_S, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the INVITE. After the last attempt send CANCEL, and one interval later give the branch up."""
        fork, branch, client = self._fork, self._branch, self._client
        if client.state > TransactionState.PROCEEDING:
            return
        if self._is_outdated is not None and self._is_outdated():
            fork.worker.transaction_layer.timers.start(now, _POLL_INTERVAL_S, self, 0)
            return
        self._is_outdated = None
        limit = _MAX_POLLS_AFTER_LAST_RESPONSE if self._last_response else _MAX_POLLS_WITHOUT_ANY_RESPONSE
        self._silent_polls += 1
        if self._is_left_to_peer(self._silent_polls >= limit):
            return
        if self._silent_polls > limit:
            self._give_up(now)
            return
        if self._silent_polls == limit:
            branch.is_failover_stopped = True
            send_last_message(fork.worker, fork.build_branch_cancel(branch, False))
        # After a CANCEL, a callee that has not responded here may take the INVITE for a new call.
        elif self._may_retransmit and (self._last_response or not branch.is_failover_stopped):
            self._expects_repetition = True
            fork.worker.transaction_layer.send_stateless(client.datagram, client.address, client.listener)
        fork.worker.transaction_layer.timers.start(now, _POLL_INTERVAL_S, self, 0)

    def _is_left_to_peer(self, is_ending: bool) -> bool:
        """Drop the fork and return True if a peer has finished the call, or may have one that is about to be ended."""
        fork = self._fork
        if not fork.final_status and fork.worker.features[CallTracker].failover.has_peer_node_sent_final_response(fork):
            fork.discard_without_sending()
            return True
        return is_ending and fork.discard_if_owned_by_another_worker()

    def _give_up(self, now: float) -> None:
        if self._branch.is_gateway:
            late_answers = self._fork.worker.features[CallTracker].forks.late_answers
            late_answers.hang_up_unseen_answer(self._fork, self._dialog, self._branch)
        self._fork.abandon_branch(self._branch, now)

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Pass a response on, unless it only repeats the last one, which would restart timer C and the ring tone."""
        is_repetition = self._expects_repetition and response.data == self._last_response
        self._silent_polls, self._last_response, self._expects_repetition = 0, response.data, False
        if response.status >= 200:
            client.transaction_user = self._branch
        if not is_repetition:
            self._branch.on_response_received(client, response, now)

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        """Pass timer B to the branch."""
        self._branch.on_transaction_timeout(transaction, now)

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        """Pass a failure to connect to the branch."""
        self._branch.on_transport_error(transaction, now)

    def on_response_overdue(self, client_transaction: Transaction, now: float) -> None:
        """Pass timer A to the branch."""
        self._branch.on_response_overdue(client_transaction, now)

    def on_transaction_released(self, transaction: Transaction) -> None:
        """Pass the end of the transaction to the branch."""
        self._branch.on_transaction_released(transaction)
