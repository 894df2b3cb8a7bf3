"""Anycast: recovers the provisional responses that the routers have delivered to a failed node.

A callee sends its 180 or 183 only once, so the caller would hear silence until the answer. It repeats that response
when it receives the INVITE again (RFC 3261 §17.2.1).
"""

from __future__ import annotations

from typing import Final

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.branch import Branch
from proxy.core.branch_states import PROCEEDING
from proxy.dialog.encoding.header import read_state
from proxy.dialog.states import DialogState
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.timers import TimerOwner

# The second attempt follows the withdrawal of the route. A later one could look like a new call to a callee that has
# ended the transaction through the peer (timer I).
_RETRANSMISSION_DELAYS_S: Final = (0.5, 2.5)


class RingingRecovery(TimerOwner):
    """Retransmits the INVITEs of a worker's tracked calls that have had only a 100."""

    def __init__(self, layer: TransactionLayer) -> None:
        self._layer = layer

    def start(self, now: float) -> None:
        """Schedule the retransmissions. Call this when a peer has failed or restarted."""
        for delay_s in _RETRANSMISSION_DELAYS_S:
            self._layer.timers.start(now, delay_s, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the INVITEs."""
        for client in self._layer.client_transactions.all_entries():
            branch = client.transaction_user
            is_udp_invite = client.datagram.startswith(b"INVITE ") and not client.address.transport
            if is_udp_invite and isinstance(branch, Branch) and _awaits_ringing(branch):
                self._layer.send_stateless(client.datagram, client.address, client.listener)


def _awaits_ringing(branch: Branch) -> bool:
    fork = branch.fork
    if branch.state != PROCEEDING or branch.ringing_since or branch.is_timed_out or fork is None:
        return False
    if fork.cancelled or fork.final_status or fork.forwarding.listener == LISTENER_ID_FOR_OWN_REQUESTS:
        return False
    # The fork is outdated if a peer has continued the call during an earlier partition.
    dialog = fork.forwarding.dialog
    record = None if dialog is None else dialog.store.read_record(dialog.key)[0]
    return record is not None and read_state(record) <= DialogState.EARLY
