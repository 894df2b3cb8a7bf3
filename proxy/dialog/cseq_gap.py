"""The gap that a node leaves in a party's CSeq numbers when it has taken the call over from an unreachable peer.

The peer's last requests may be missing from the record. A party rejects a CSeq that it has already seen, but must
accept a gap (RFC 3261 §12.2.2). So the new node skips ahead with its first own request to each party.

For each such party, the record has the tenure for which the last gap was left, and the CSeq after the first gap.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.optional_fields import CSEQ_GAPS_FIELD
from proxy.dialog.view import Party
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY
from proxy.versions.hlc import version_timestamp_ms

_MIN_GAP: Final = 1_000
# The gap grows with the call's age, so it also exceeds one that the peer has left without replicating it.
_GAP_PER_SECOND: Final = 10
_MAX_TAG_BYTES: Final = 64
_REJECTED: Final = 1 << 64  # in place of a tenure: the party has rejected a CSeq, so the next one needs a gap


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
    age_s = max(call.store.wall_ms - call.created_ms, 0) // 1_000
    skipped_to = last_cseq + _MIN_GAP + _GAP_PER_SECOND * age_s
    if skipped_to > MAX_CSEQ_TO_GATEWAY:
        skipped_to = last_cseq  # the remaining numbers are needed for BYEs
    entry = b"%d %d" % (_read_tenure(party), _read_entry(party)[1] or skipped_to + 1)
    call.put_entry(CSEQ_GAPS_FIELD, _name_entry(party), entry)
    return skipped_to


def is_after_gap(party: Party, cseq: int) -> bool:
    """Return True if a request to this party has a CSeq that the call's first node cannot have given it."""
    return 0 < _read_entry(party)[1] <= cseq


def is_unrecorded_request(party: Party, cseq: int) -> bool:
    """Return True if a request with this CSeq was forwarded before a gap, and the record does not account for it."""
    is_recorded = 0 <= cseq - party.prior_shift <= party.shift_base
    return _read_entry(party)[1] > 0 and cseq <= party.own_cseq and not is_recorded


def _read_tenure(party: Party) -> int:
    """Return a number that changes whenever another node becomes responsible for the call."""
    return party.dialog.sharing_tag_epoch() or party.dialog.store.rules.node_id


def _name_entry(party: Party) -> bytes:
    return b"%d %b" % (party.is_caller, party.callee_tag[:_MAX_TAG_BYTES])


def _read_entry(party: Party) -> tuple[int, int]:
    tenure, _, cseq = party.dialog.get_entry(CSEQ_GAPS_FIELD, _name_entry(party)).partition(b" ")
    return (int(tenure), int(cseq)) if tenure.isdigit() and cseq.isdigit() else (0, 0)
