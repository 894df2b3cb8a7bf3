"""Merging of the copies of a dialog record that two cluster nodes hold. Both nodes can change the
same dialog, for example during a network partition. The rules below decide which copy is kept (the
winner) and what is added to it from the other (the loser).

The copy in which the call has progressed further wins (rule R11 in ARCHITECTURE.md).

A dialog record (table 2) is replicated byte for byte as it is stored, because nothing in it is
node-local. Unlike an AoR with its bindings, it is not divided into separately versioned parts.
Replication uses the record's version, and treats its owner (the node that changed it last) as its
origin.

If two records have the same key but belong to different INVITEs, the later INVITE wins. That is the
record with the higher creation time, or else the higher dialog ID, compared as bytes. A new INVITE
that replaces an old record is given a higher creation time. For one dialog ID the creation time
never changes.

If both records belong to the same INVITE, these rules decide, in order:

1. What a node has seen in a SIP message wins over what a node has only inferred
   (outcome_certainty.py). For example, a node that gave up a ringing call during a partition
   cannot undo the answer that another node has seen. If a CDR was already written
   from the inference, a second CDR supersedes it.
2. A record whose CDR is written wins, then one whose CDR is being written, then one
   that a transfer has bridged, and then the unanswered one that was forwarded more often.
3. Version, owner and bytes decide, as in other tables.

With anycast or in a split brain, two nodes may both have handled one INVITE. Their dialog IDs then
have the same number. If their times agree too (call_identity.py), they count as one call, and a
ringing record wins over one without any response.

If only the losing record knows of a callee's ACK or BYE, the result has the winner's version and
the loser's state for that leg. The same holds for a running transfer of which the loser knows more.
Each leg also gets the higher CSeq numbers of the two records. The call gets the earlier answer, the better end
(call_end.py) and the later last recorded activity, unless its CDR is written. Each optional field has its rule
in optional_fields.py.

Nearly always the winner is simply the later version, and lacks nothing. This module only checks that, on the encoded
records. split_merge.py adds whatever the winner does lack.
"""

from __future__ import annotations

from zlib import crc32

from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header import (
    count_legs,
    has_flag,
    has_higher_cseq,
    has_leg_flag,
    has_opensips_id,
    leg_offset_at,
    read_answered_ms,
    read_branch_hash,
    read_created_ms,
    read_creator_node,
    read_end_reason,
    read_ended_ms,
    read_flags,
    read_id_number,
    read_invite_cseq,
    read_leg_answered_ms,
    read_leg_state,
    read_owner_node,
    read_state,
    read_version,
)
from proxy.dialog.encoding.layout import (
    FLAG_CDR_WRITE_STARTED,
    FLAG_CDR_WRITTEN,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    FLAG_USES_MEDIA_RELAY,
    LEG_FLAG_2XX_MISSED,
    LEG_FLAG_BYE_SEEN,
    LEG_TAG_INDEX,
    RECORD_HEADER_BYTES,
)
from proxy.dialog.encoding.optional_fields import (
    BRIDGE_FIELD,
    FIELDS_BY_MERGE_RULE,
    FORWARDS_FIELD,
    ROUTED_TWICE_FIELD,
    TRANSFER_COUNT_FIELD,
    TRANSFER_FIELD,
    MergeRule,
)
from proxy.dialog.encoding.record import (
    find_leg_offset,
    read_dialog_id,
    read_leg_field,
)
from proxy.dialog.encoding.record_checks import is_valid_dialog_key, is_valid_dialog_record
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.feature_state.parallel_forwards import with_answering_forward
from proxy.dialog.replication.call_identity import CallTimes, is_same_call
from proxy.dialog.replication.outcome_certainty import (
    compare_dialog_copies_by_reliability,
    confidence_that_call_was_answered,
)
from proxy.dialog.replication.split_merge import (
    compare_different_answers,
    count_forwards,
    is_late_answer,
    with_answer_details,
    with_better_end,
    with_highest_field,
    with_leg_progress,
    with_missed_forward,
)
from proxy.dialog.states import DialogState
from proxy.shm.hash_functions import mix64
from proxy.versions.record_codec import RecordCodec

STATE_UNCONFIRMED = int(DialogState.UNCONFIRMED)
STATE_EARLY = int(DialogState.EARLY)
STATE_DELETED = int(DialogState.DELETED)
_EITHER_FIELDS = tuple(FIELDS_BY_MERGE_RULE[MergeRule.EITHER_IF_ANCHORED])
_HIGHEST_FIELDS = tuple(FIELDS_BY_MERGE_RULE[MergeRule.HIGHEST])


def _is_peer_record_newer(remote: bytes, local: bytes) -> bool:
    """Return True if the peer's record `remote` wins over the local record `local`."""
    did = read_dialog_id(remote)
    our_did = read_dialog_id(local)
    if did == our_did or not _is_same_call(remote, local):
        remote_value = read_created_ms(remote)
        local_value = read_created_ms(local)
        if remote_value != local_value:
            if _is_answer_of_same_invite(remote, local) or _is_answer_of_same_invite(local, remote):
                return compare_dialog_copies_by_reliability(remote, local) > 0
            return remote_value > local_value
        if did != our_did:
            return did > our_did
    elif read_state(remote) + read_state(local) == STATE_UNCONFIRMED + STATE_EARLY:
        return read_state(remote) == STATE_EARLY
    outcome_order = 0
    remote_value = read_answered_ms(remote)
    local_value = read_answered_ms(local)
    if (
        remote_value != local_value
        and min(remote_value, local_value)
        and not cdr_write_status(remote) + cdr_write_status(local)
    ):
        outcome_order = compare_different_answers(remote, local)
    outcome_order = outcome_order or compare_dialog_copies_by_reliability(remote, local)
    if outcome_order:
        return outcome_order > 0
    remote_value = cdr_write_status(remote)
    local_value = cdr_write_status(local)
    if remote_value != local_value:
        return remote_value > local_value
    is_other_owner = read_owner_node(remote) != read_owner_node(local)
    if is_other_owner and _is_bridged(remote) != _is_bridged(local):
        return _is_bridged(remote)
    if is_other_owner and not read_answered_ms(remote) and count_forwards(remote) != count_forwards(local):
        return count_forwards(remote) > count_forwards(local)
    remote_value = read_version(remote)
    local_value = read_version(local)
    if remote_value != local_value:
        return remote_value > local_value
    remote_value = read_owner_node(remote)
    local_value = read_owner_node(local)
    if remote_value != local_value:
        return remote_value > local_value
    return remote > local


def _is_bridged(encoded_dialog: bytes) -> bool:
    """Return True if a transfer or parking has permanently replaced one party of a call."""
    return len(read_optional_field_value(encoded_dialog, BRIDGE_FIELD)) > 0


def _is_same_call(remote: bytes, local: bytes) -> bool:
    """Return True if two records belong to the same INVITE, even if two nodes handled it."""
    remote_id = read_id_number(remote)
    if remote_id != read_id_number(local):
        return False
    if not has_opensips_id(remote) and read_dialog_id(remote) != read_dialog_id(local):
        return False
    if read_created_ms(remote) == read_created_ms(local):
        return True
    return is_same_call(_read_call_times(remote), _read_call_times(local))


def _read_call_times(record: bytes) -> CallTimes:
    has_hung_up = (
        read_state(record) == STATE_DELETED
        and read_answered_ms(record) > 0
        and not has_flag(record, FLAG_END_INFERRED_FROM_TIMEOUT)
    )
    return CallTimes(read_created_ms(record), read_ended_ms(record) if has_hung_up else 0)


def _is_routed_by_two_nodes(first: bytes, second: bytes) -> bool:
    """Return True if two nodes have each created a record for one INVITE, as its branch, CSeq and times show."""
    return (
        read_branch_hash(first) != 0
        and read_creator_node(first) != read_creator_node(second)
        and read_branch_hash(first) == read_branch_hash(second)
        and read_invite_cseq(first) == read_invite_cseq(second)
        and is_same_call(_read_call_times(first), _read_call_times(second))
    )


def displaces_unbilled_call(merged: bytes, previous: bytes) -> bool:
    """Return True if a merge replaces the record of an answered call that has no CDR yet by that of another call.

    That happens if a caller repeats a Call-ID and tag at a node that has not received the first call. It also
    happens if that node has routed the same INVITE, and a phone answers there after the call has ended.
    """
    if not read_answered_ms(previous) or cdr_write_status(previous):
        return False
    if is_late_answer(merged, previous):
        return True
    return not _is_same_call(merged, previous) and not _is_routed_by_two_nodes(merged, previous)


def _is_answer_of_same_invite(answered: bytes, other: bytes) -> bool:
    """Return True if two nodes have each created a dialog record for the same INVITE, and the record
    `answered` has better proof of an answer.
    """
    if confidence_that_call_was_answered(answered) <= confidence_that_call_was_answered(other):
        return False
    return _is_routed_by_two_nodes(answered, other)


def cdr_write_status(encoded_dialog: bytes) -> int:
    """Return 2 if a call's CDR is written, 1 if it is being written, and otherwise 0."""
    flags = read_flags(encoded_dialog)
    return 2 if flags & FLAG_CDR_WRITTEN else 1 if flags & FLAG_CDR_WRITE_STARTED else 0


def _may_lack_answer_details(winner: bytes, loser: bytes) -> bool:
    """Return False if `winner` has seen the same 2xx on each leg that `loser` knows to be answered."""
    if not read_answered_ms(winner) or not read_answered_ms(loser) or has_flag(winner, FLAG_CDR_WRITE_STARTED):
        return False
    for index in range(count_legs(loser)):
        loser_leg = leg_offset_at(index)
        answered_ms = read_leg_answered_ms(loser, loser_leg)
        leg = find_leg_offset(winner, read_leg_field(loser, loser_leg, LEG_TAG_INDEX)) if answered_ms else -1
        if leg >= 0 and (
            has_leg_flag(winner, leg, LEG_FLAG_2XX_MISSED) or read_leg_answered_ms(winner, leg) != answered_ms
        ):
            return True
    return False


def _may_lack_leg_progress(winner: bytes, loser: bytes) -> bool:
    """Return False if `loser` has seen no ACK, BYE, request or transfer that the live record `winner` lacks."""
    if has_flag(loser, FLAG_TIMED_OUT_WHILE_NODE_ISOLATED):
        return False
    if has_flag(winner, FLAG_HAS_BRIDGE_STATE) or has_flag(loser, FLAG_HAS_BRIDGE_STATE):
        for name in (BRIDGE_FIELD, TRANSFER_COUNT_FIELD, TRANSFER_FIELD):
            if read_optional_field_value(winner, name) != read_optional_field_value(loser, name):
                return True
    for index in range(count_legs(loser)):
        loser_leg = leg_offset_at(index)
        if has_leg_flag(loser, loser_leg, LEG_FLAG_BYE_SEEN):
            return True
        leg = find_leg_offset(winner, read_leg_field(loser, loser_leg, LEG_TAG_INDEX))
        if leg >= 0 and (
            read_leg_state(loser, loser_leg) > read_leg_state(winner, leg)
            or has_higher_cseq(loser, loser_leg, winner, leg)
        ):
            return True
    return False


def _may_have_better_end(winner: bytes, loser: bytes) -> bool:
    """Return False if `loser` cannot change the end of the ended call `winner`."""
    if cdr_write_status(winner) or not read_answered_ms(winner):
        return False
    if count_legs(loser) > 1:
        return True
    if read_state(loser) != STATE_DELETED:
        return has_leg_flag(loser, leg_offset_at(0), LEG_FLAG_BYE_SEEN)
    return read_ended_ms(loser) != read_ended_ms(winner) or read_end_reason(loser) != read_end_reason(winner)


def _merge_legs(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with the 2xx, ACK, BYE and CSeq numbers that only `loser` has seen."""
    if _may_lack_answer_details(winner, loser):
        winner = with_answer_details(winner, loser)
    if read_state(winner) == STATE_DELETED:
        return with_better_end(winner, loser) if _may_have_better_end(winner, loser) else winner
    return with_leg_progress(winner, loser) if _may_lack_leg_progress(winner, loser) else winner


def _merge_highest_fields(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with the higher of the two values of each field that has `MergeRule.HIGHEST`."""
    for name in _HIGHEST_FIELDS:
        value = read_optional_field_value(loser, name)
        if value and value != read_optional_field_value(winner, name):
            winner = with_highest_field(winner, name, value)
    return winner


def _mark_second_media_session(winner: bytes, loser: bytes) -> bytes:
    """Return an anchored `winner`, marked if two nodes have each anchored its INVITE. The parties may use either."""
    if _is_routed_by_two_nodes(winner, loser):
        return copy_with_optional_field(winner, ROUTED_TWICE_FIELD, b"1")
    for name in _EITHER_FIELDS:
        if value := read_optional_field_value(loser, name):
            winner = copy_with_optional_field(winner, name, value)
    return winner


def _merge_optional_fields(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with the loser's optional fields whose merge rules do not depend on a leg."""
    if read_answered_ms(winner) and read_optional_field_value(loser, FORWARDS_FIELD):
        winner = with_answering_forward(with_missed_forward(winner, loser), loser)
    if count_legs(loser) or read_answered_ms(winner):  # only the loser may know the price of a branch that has not rung
        winner = _merge_highest_fields(winner, loser)
    if count_legs(winner) and has_flag(winner, FLAG_USES_MEDIA_RELAY):
        winner = _mark_second_media_session(winner, loser)
    return winner


class DialogCodec(RecordCodec):
    """Codec that validates and merges dialog records for replication."""

    def is_valid_key(self, key: bytes) -> bool:
        """Return True if `key` is a valid dialog key (Call-ID and tag)."""
        return is_valid_dialog_key(key)

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if `record_data` is a valid dialog record or a header-only tombstone."""
        if not is_valid_dialog_record(record_data) or read_version(record_data) == 0:
            return False
        if read_owner_node(record_data) == 0 or read_creator_node(record_data) == 0:
            return False
        flags = read_flags(record_data)
        if flags & FLAG_CDR_WRITTEN:
            return (
                flags & FLAG_CDR_WRITE_STARTED != 0
                and is_dialog_tombstone(record_data)
                and len(record_data) == RECORD_HEADER_BYTES
            )
        return flags & FLAG_CDR_WRITE_STARTED == 0 or read_state(record_data) == STATE_DELETED

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the replication version of an encoded dialog record."""
        return read_version(record_data)

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the fingerprint of a dialog record, which nodes use to compare their data.

        The result is stored in `RecordCodec.live_data_fingerprint`, or in
        `RecordCodec.tombstone_fingerprint` if the dialog has ended.
        """
        checksum = crc32(record_data)
        version = read_version(record_data)
        fingerprint = mix64(mix64(version ^ checksum) ^ read_owner_node(record_data) ^ checksum)
        has_ended = read_state(record_data) == STATE_DELETED
        self.live_data_fingerprint = 0 if has_ended else fingerprint
        self.tombstone_fingerprint = fingerprint if has_ended else 0
        return 0

    def merge(self, local: bytes, remote: bytes) -> bytes:
        """Merge the local dialog record `local` with a peer's record `remote` of the same key.

        The record of the later INVITE wins. For the same INVITE, an outcome seen in a SIP message
        beats an inferred one; then CDR progress and the version decide. If only the losing record
        has seen an ACK or BYE, that leg state is copied into the result.
        """
        winner, loser = (remote, local) if _is_peer_record_newer(remote, local) else (local, remote)
        if not _is_same_call(winner, loser):
            return winner
        merged = _merge_legs(winner, loser) if count_legs(loser) else winner
        # An end that the legs have supplied can show that the records are of two calls after all.
        if cdr_write_status(merged) or (merged is not winner and not _is_same_call(merged, loser)):
            return merged
        return _merge_optional_fields(merged, loser)

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return the dialog record unchanged, or None if it may be deleted.

        Only the tombstone of an ended call is deleted, once every node has it. A call whose
        lifetime has expired is not dropped here; the active node ends it.
        """
        return (
            None if is_dialog_tombstone(record_data) and read_version(record_data) < tombstone_cutoff else record_data
        )
