"""CSeq renumbering in dialogs into which the proxy inserts requests (RFC 3261 §12.2.1.1).

A locally generated request takes the CSeq after the last one sent in that direction. Later requests
from that party are therefore forwarded with a higher CSeq, and their responses get the original
back. Three fields of the receiving `Party` define the shift:

- `own_cseq`: the CSeq of the last locally generated request; 0 if there was none.
- `shift_base`: the other party's last CSeq at that time.
- `prior_shift`: the shift for CSeqs up to that one, whose ACK may still arrive.

Every worker thus shifts a request, and its retransmissions, by the same amount.

The last requests of an unreachable peer may be missing from the record. A party rejects a CSeq that it has already
seen, but must accept a gap (RFC 3261 §12.2.2). So a node that has taken the call over skips ahead with its first own
request to each party. The record has the tenure for which the last gap was left, and the CSeq after the first gap.

In a split brain, the peer may have left such gaps unnoticed. So a BYE skips more than the peer can have. That costs
nothing, because it is the last request of its leg. The size of that gap depends on the time and on the peer's state, so
the record keeps the BYE's CSeq for its retransmissions.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding.optional_fields import BYE_CSEQS_FIELD, CSEQ_GAPS_FIELD
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.view import Party
from proxy.limits.bounds import MAX_CSEQ, MAX_CSEQ_TO_GATEWAY
from proxy.versions.hlc import version_timestamp_ms

_MIN_GAP: Final = 1_000
# The gap grows with the call's age, so it also exceeds one that the peer has left without replicating it.
_GAP_PER_SECOND: Final = 10
_GAPS_PER_BYE: Final = 10  # the peer leaves a gap each time that it gets the virtual IP
_MAX_TAG_BYTES: Final = 64
_REJECTED: Final = 1 << 16  # in place of a tenure: the party has rejected a CSeq, so the next one needs a gap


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


def allocate_bye_cseq(recipient: Party) -> int:
    """Allocate and return the CSeq of a BYE that this server sends; 0 if none is left or the leg is gone."""
    if not allocate_cseq(recipient):
        return 0
    recipient.own_cseq = skip_peer_cseqs(recipient, recipient.own_cseq)
    return recipient.own_cseq


def continue_cseq_after_transfer(recipient: Party, sent_cseq: int, peer_cseq: int) -> None:
    """Make the requests of a party's new peer, whose last CSeq is `peer_cseq`, continue after `sent_cseq`.

    Numbers may be skipped but are never lowered, because the record stores the shift unsigned.
    """
    recipient.other.cseq = recipient.shift_base = peer_cseq
    recipient.own_cseq, recipient.prior_shift = max(sent_cseq, peer_cseq), 0


def is_cseq_uncertain(party: Party) -> bool:
    """Return True if an unreachable peer may have sent this party a higher CSeq than the record shows."""
    call = party.dialog
    if not call.store.may_lack_peer_changes():
        return False
    epoch = call.sharing_tag_epoch()
    is_taken_over = version_timestamp_ms(epoch) > call.created_ms if epoch else call.node != call.store.rules.node_id
    tenure = _read_entry(party)[0]
    return tenure == _REJECTED or (is_taken_over and tenure != _read_tenure(party))


def note_rejected_cseq(party: Party) -> bool:
    """Ask for a gap after a 500, once per tenure. In a split brain, the peer may have taken the call over unnoticed."""
    tenure, first_cseq = _read_entry(party)
    if tenure == _read_tenure(party) or not party.dialog.store.may_lack_peer_changes():
        return False
    party.dialog.put_entry(CSEQ_GAPS_FIELD, _name_entry(party), b"%d %d" % (_REJECTED, first_cseq))
    return True


def skip_uncertain_cseqs(party: Party, last_cseq: int) -> int:
    """Return the CSeq after which this server continues, and note a gap in the record. This is part of a change."""
    if not is_cseq_uncertain(party):
        return last_cseq
    call = party.dialog
    skipped_to = _add_gaps(party, last_cseq, 1)
    entry = b"%d %d" % (_read_tenure(party), _read_entry(party)[1] or skipped_to + 1)
    call.put_entry(CSEQ_GAPS_FIELD, _name_entry(party), entry)
    return skipped_to


def skip_peer_cseqs(recipient: Party, bye_cseq: int) -> int:
    """Return the CSeq with which to send a BYE, so that it exceeds any that an unreachable peer has sent the party."""
    store = getattr(recipient.dialog, "store", None)  # a snapshot has none
    if store is None or not store.may_lack_peer_changes():
        return bye_cseq
    is_shared = DialogReplicationTimestamps(store.table).is_call_known_to_peers(recipient.dialog.created_ms)
    return add_bye_gap(recipient, bye_cseq) if is_shared or store.is_split_brain() else bye_cseq


def add_bye_gap(recipient: Party, cseq: int) -> int:
    """Return a CSeq that is so far above `cseq` that no peer has reached it."""
    return _add_gaps(recipient, cseq, _GAPS_PER_BYE)


def note_raised_bye_cseq(recipient: Party, received_cseq: int, sent_cseq: int) -> bool:
    """Record the CSeq with which a party's BYE is forwarded after a gap. This is a change."""
    return recipient.dialog.put_entry(BYE_CSEQS_FIELD, _name_entry(recipient), b"%d %d" % (received_cseq, sent_cseq))


def find_raised_bye_cseq(recipient: Party, received_cseq: int) -> int:
    """Return the CSeq that `note_raised_bye_cseq` has recorded for the BYE with this CSeq; 0 if there is none."""
    received, _, sent = recipient.dialog.get_entry(BYE_CSEQS_FIELD, _name_entry(recipient)).partition(b" ")
    return int(sent) if received == b"%d" % received_cseq and sent.isdigit() else 0


def _add_gaps(party: Party, cseq: int, count: int) -> int:
    """Return a CSeq after `count` gaps, or unchanged if the remaining numbers are needed for BYEs."""
    now_ms = party.dialog.store.wall_ms
    age_s = max(now_ms - (party.dialog.created_ms or now_ms), 0) // 1_000  # a placeholder has no start time
    skipped_to = cseq + count * (_MIN_GAP + _GAP_PER_SECOND * age_s)
    return cseq if skipped_to > MAX_CSEQ_TO_GATEWAY else skipped_to


def is_after_gap(party: Party, cseq: int) -> bool:
    """Return True if a request to this party has a CSeq that the call's first node cannot have given it."""
    return 0 < _read_entry(party)[1] <= cseq


def is_unrecorded_request(party: Party, cseq: int) -> bool:
    """Return True if a request with this CSeq was forwarded before a gap, and the record does not account for it."""
    is_recorded = 0 <= cseq - party.prior_shift <= party.shift_base
    return _read_entry(party)[1] > 0 and cseq <= party.own_cseq and not is_recorded


def note_unrecorded_request(recipient: Party, sent_cseq: int) -> bool:
    """Record a request for which `is_unrecorded_request` holds, so that its ACK gets the same CSeq.

    Return False if its sender has sent another request since the gap, because the shift must then stay as it is.
    """
    sender, received_cseq = recipient.other, sent_cseq - recipient.prior_shift
    if not sender.cseq <= recipient.shift_base < received_cseq:
        return False
    sender.cseq = recipient.shift_base = received_cseq
    return True


def _read_tenure(party: Party) -> int:
    """Return a number that changes whenever another node becomes responsible for the call."""
    return party.dialog.sharing_tag_epoch() or party.dialog.store.rules.node_id


def _name_entry(party: Party) -> bytes:
    return b"%d %b" % (party.is_caller, party.callee_tag[:_MAX_TAG_BYTES])


def _read_entry(party: Party) -> tuple[int, int]:
    tenure, _, cseq = party.dialog.get_entry(CSEQ_GAPS_FIELD, _name_entry(party)).partition(b" ")
    return (int(tenure), int(cseq)) if tenure.isdigit() and cseq.isdigit() else (0, 0)
