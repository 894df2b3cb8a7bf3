"""CSeq renumbering in dialogs into which the proxy inserts requests (RFC 3261 §12.2.1.1).

A locally generated request takes the CSeq after the last one sent in that direction. Later requests
from that party are therefore forwarded with a higher CSeq, and their responses get the original
back. Three fields of the receiving `Party` define the shift:

- `own_cseq`: the CSeq of the last locally generated request; 0 if there was none.
- `shift_base`: the other party's last CSeq at that time.
- `prior_shift`: the shift for CSeqs up to that one, whose ACK may still arrive.

Every worker thus shifts a request, and its retransmissions, by the same amount.
"""

from __future__ import annotations

from proxy.dialog.cseq_gap import skip_uncertain_cseqs
from proxy.dialog.view import Party
from proxy.limits.bounds import MAX_CSEQ


def translate_cseq_for_forwarding(recipient: Party, received_cseq: int) -> int:
    """Return the CSeq with which to forward an in-dialog request that arrived with `received_cseq`."""
    own = recipient.own_cseq
    if own == 0:
        return received_cseq
    base, prior_shift = recipient.shift_base, recipient.prior_shift
    return received_cseq + (own - base if received_cseq > base else prior_shift)


def cseq_before_forwarding(recipient: Party, sent_cseq: int) -> int:
    """Return the CSeq with which a request arrived that was forwarded with `sent_cseq`."""
    own = recipient.own_cseq
    if own == 0:
        return sent_cseq
    base, prior_shift = recipient.shift_base, recipient.prior_shift
    if sent_cseq > own:
        return sent_cseq - (own - base)
    return sent_cseq - prior_shift if sent_cseq >= prior_shift else sent_cseq


def last_sent_cseq(recipient: Party) -> int:
    """Return the highest CSeq that a party has been sent, in a forwarded or a locally generated request."""
    own, received = recipient.own_cseq, recipient.other.cseq
    return own + max(received - recipient.shift_base, 0) if own else received


# -- changes, for `Party.update` ---------------------------------------------------------------------------------------


def note_received_cseq(sender: Party, cseq: int) -> bool:
    """Record the CSeq of a party's request. Return False if nothing changes."""
    recipient = sender.other
    if cseq == sender.cseq == recipient.prior_shift == 0 and 0 < recipient.own_cseq < MAX_CSEQ:
        # The record cannot tell a first request with CSeq 0 from none, so no number has been left for it.
        recipient.prior_shift = recipient.own_cseq = recipient.own_cseq + 1
        return True
    if cseq <= sender.cseq:
        return False
    sender.cseq = cseq
    return True


def set_initial_cseq_shift(callee: Party, received_cseq: int, sent_cseq: int) -> bool:
    """Record that the INVITE was forwarded with a higher CSeq. Return False if the callee already has a shift."""
    if callee.own_cseq:
        return False
    callee.own_cseq, callee.shift_base, callee.prior_shift = sent_cseq, received_cseq, sent_cseq - received_cseq
    return True


def allocate_cseq(recipient: Party, resent_cseq: int = 0) -> int:
    """Allocate and return the CSeq of a request that this server sends; 0 if none is left or the leg is gone.

    If the request is a received one that is being sent again under a new CSeq, pass its original
    CSeq as `resent_cseq`. Its ACK then gets the new CSeq too.
    """
    own, base, shift = recipient.own_cseq, recipient.shift_base, recipient.prior_shift
    received = max(recipient.other.cseq, resent_cseq)
    if own == 0 or received > base:
        shift = own - base if own else 0
        own, base = received + shift, received
    store = getattr(recipient.dialog, "store", None)  # a snapshot has none
    if store is not None and store.may_lack_peer_changes():
        own = skip_uncertain_cseqs(recipient, own)
    if own >= MAX_CSEQ:
        return 0
    recipient.own_cseq, recipient.shift_base = own + 1, base
    recipient.prior_shift = own + 1 - resent_cseq if resent_cseq else shift
    return recipient.own_cseq


def continue_cseq_after_transfer(recipient: Party, sent_cseq: int, peer_cseq: int) -> None:
    """Make the requests of a party's new peer, whose last CSeq is `peer_cseq`, continue after `sent_cseq`.

    Numbers may be skipped but are never lowered, because the record stores the shift unsigned.
    """
    recipient.other.cseq = recipient.shift_base = peer_cseq
    recipient.own_cseq, recipient.prior_shift = max(sent_cseq, peer_cseq), 0
