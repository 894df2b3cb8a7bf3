"""The hook that resends a party's BYE which a request of this server has overtaken."""

from __future__ import annotations

from typing import Final

from proxy.core.cseq import increase_cseq, outgoing_cseq
from proxy.core.fork import Fork
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.dialog.cseq_shift import allocate_cseq

_STATUS_OUT_OF_ORDER: Final = 500  # RFC 3261 §12.2.2


class OvertakenByes(Feature):
    """Resends a BYE whose first copy was lost, if a ping or a re-INVITE with a higher CSeq has arrived before it.

    A retransmission cannot take a higher CSeq in advance, because the receiver may have the first copy.
    """

    def on_all_branches_failed(self, request: ServerRequest, fork: Fork, now: float) -> bool:
        """Forward a BYE that was rejected as out of order again, on a new branch and with the next CSeq."""
        forwarding = fork.forwarding
        dialog, message = forwarding.dialog, forwarding.message
        if message.method != "BYE" or not fork.branches or fork.branches[-1].status != _STATUS_OUT_OF_ORDER:
            return False
        if dialog is None or not dialog.has_leg() or not dialog.reload():
            return False
        recipient = dialog.recipient()
        sent_cseq = outgoing_cseq(forwarding) if forwarding.original_cseq else message.cseq
        if sent_cseq >= recipient.own_cseq or not (cseq := recipient.update(allocate_cseq, message.cseq)):
            return False
        increase_cseq(forwarding, cseq - message.cseq)
        fork.forward_to_target(fork.branches[-1].target, now)
        return True
