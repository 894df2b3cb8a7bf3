"""The hook that resends a party's in-dialog request which a request of this server has overtaken."""

from __future__ import annotations

from typing import Final

from proxy.core.cseq import increase_cseq, outgoing_cseq
from proxy.core.fork import Fork
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.dialog.cseq_shift import allocate_cseq, note_rejected_cseq, skip_peer_cseqs

_STATUS_OUT_OF_ORDER: Final = 500  # RFC 3261 §12.2.2


class OvertakenRequests(Feature):
    """Resends a request whose first copy was lost, if a ping or a re-INVITE with a higher CSeq has arrived before it.

    A retransmission cannot take a higher CSeq in advance, because the receiver may have the first copy. The higher CSeq
    may also have come from a node that failed before it had replicated it.
    """

    def on_all_branches_failed(self, request: ServerRequest, fork: Fork, now: float) -> bool:
        """Forward a BYE, re-INVITE or UPDATE that was rejected as out of order again, with the next CSeq.

        A re-INVITE that could not be sent without the virtual IP is left to the next holder of that address.
        """
        if fork.is_in_dialog and fork.discard_if_owned_by_another_worker():
            return True
        forwarding = fork.forwarding
        dialog, message = forwarding.dialog, forwarding.message
        if not fork.branches or fork.branches[-1].status != _STATUS_OUT_OF_ORDER or fork.cancelled:
            return False
        if message.method not in ("BYE", "INVITE", "UPDATE") or dialog is None or not dialog.has_leg():
            return False
        if not dialog.reload() or (message.method != "BYE" and message.cseq < dialog.sender().cseq):
            return False  # the sender's own later request has overtaken it
        recipient = dialog.recipient()
        sent_cseq = outgoing_cseq(forwarding) if forwarding.original_cseq else message.cseq
        is_overtaken = sent_cseq < recipient.own_cseq or recipient.update(note_rejected_cseq)
        if message.method == "BYE" and dialog.store.may_lack_peer_changes():  # both nodes may have left their gap
            is_overtaken = is_overtaken or [each.status for each in fork.branches].count(_STATUS_OUT_OF_ORDER) == 1
        if not is_overtaken or not (cseq := recipient.update(allocate_cseq, message.cseq)):
            return False
        if message.method == "BYE":
            cseq = skip_peer_cseqs(recipient, cseq)
        increase_cseq(forwarding, cseq - message.cseq)
        fork.forward_to_target(fork.branches[-1].target, now)
        return True
