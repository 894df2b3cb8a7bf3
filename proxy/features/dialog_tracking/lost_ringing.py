"""Anycast: recovers the provisional responses that the routers have delivered to a failed node.

A callee sends its 180 or 183 only once, so the caller would hear silence until the answer. It repeats that response
when it receives the INVITE again (RFC 3261 §17.2.1).
"""

from __future__ import annotations

from typing import Final

from proxy.core.branch import Branch
from proxy.core.branch_states import PROCEEDING
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.timers import TimerOwner

# The second attempt follows the withdrawal of the route. A later one could look like a new call to a callee that has
# ended the transaction through the peer (timer I).
_RETRANSMISSION_DELAYS_S: Final = (0.5, 2.5)


class RingingRecovery(TimerOwner):
    """Retransmits a worker's INVITEs that have had only a 100."""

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
    if branch.state != PROCEEDING or branch.ringing_since or branch.is_timed_out or branch.fork is None:
        return False
    return not (branch.fork.cancelled or branch.fork.final_status)
