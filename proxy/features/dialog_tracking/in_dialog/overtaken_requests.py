"""The hook that resends a party's in-dialog request which a request of this server has overtaken."""

from __future__ import annotations

from typing import Final

from proxy.core.cseq import increase_cseq, outgoing_cseq
from proxy.core.fork import Fork
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.legs.cseq_shift import add_bye_gap, allocate_cseq, note_rejected_cseq
from proxy.sip.message import Message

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
        sent_cseq = outgoing_cseq(forwarding) if forwarding.original_cseq else message.cseq
        has_record = dialog.reload()
        if message.method == "BYE" and _may_lack_peer_cseqs(dialog, has_record):
            if [each.status for each in fork.branches].count(_STATUS_OUT_OF_ORDER) > 1:
                return False
            cseq = add_bye_gap(dialog.recipient(), max(sent_cseq, dialog.recipient().own_cseq))
        else:
            cseq = _allocate_cseq_if_overtaken(dialog, message, sent_cseq) if has_record else 0
        if not cseq:
            return False
        increase_cseq(forwarding, cseq - message.cseq)
        fork.forward_to_target(fork.branches[-1].target, now)
        return True


def _may_lack_peer_cseqs(dialog: Dialog, has_record: bool) -> bool:
    """Return True if a peer may have sent unrecorded requests. An ended call's replicas do not merge their CSeqs."""
    has_ended = not (has_record and dialog.is_live)
    return dialog.store.may_lack_peer_changes() or (has_ended and dialog.store.rules.replicated)


def _allocate_cseq_if_overtaken(dialog: Dialog, request: Message, sent_cseq: int) -> int:
    """Return the CSeq with which to send a rejected request again; 0 if no request of a server has overtaken it."""
    if request.method != "BYE" and request.cseq < dialog.sender().cseq:
        return 0  # the sender's own later request has overtaken it
    recipient = dialog.recipient()
    is_overtaken = sent_cseq < recipient.own_cseq or recipient.update(note_rejected_cseq)
    return (recipient.update(allocate_cseq, request.cseq) or 0) if is_overtaken else 0
