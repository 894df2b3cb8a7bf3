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
the loser's state for that leg. The same holds for a running transfer that only the loser knows.
Each leg also gets the higher CSeq numbers of the two records. The call gets the earlier answer, the better end
(call_end.py) and the later last recorded activity, unless its CDR is written. split_merge.py has the rare cases.
"""

from __future__ import annotations

from zlib import crc32

import cython

from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header import read_time_without_clock_jumps_ms
from proxy.dialog.encoding.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    DIALOG_ID_NODE_OFFSET,
    DIALOG_ID_OFFSET,
    END_REASON_OFFSET,
    ENDED_MS_OFFSET,
    ENDED_ONLY_BY_TIMEOUT_FLAGS,
    FLAG_CDR_WRITE_STARTED,
    FLAG_CDR_WRITTEN,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_OPTIONS_PING_CALLEE,
    FLAG_OPTIONS_PING_CALLER,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    FLAG_USES_MEDIA_RELAY,
    FLAGS_OFFSET,
    INVITE_BRANCH_HASH_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_CONTACT_INDEX,
    LEG_COUNT_OFFSET,
    LEG_DESTINATION_INDEX,
    LEG_END_REASON_OFFSET,
    LEG_ENDED_MS_OFFSET,
    LEG_FLAG_2XX_MISSED,
    LEG_FLAG_BYE_SEEN,
    LEG_FLAG_CALLEE_IS_EXTERNAL,
    LEG_FLAG_GATEWAY,
    LEG_FLAG_STORE_SDP,
    LEG_FLAGS_OFFSET,
    LEG_HEADER_BYTES,
    LEG_NAT_ADDRESS_INDEX,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_ROUTES_INDEX,
    LEG_SDP_INDEX,
    LEG_SOCKET_INDEX,
    LEG_STATE_OFFSET,
    LEG_TAG_INDEX,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OWNER_NODE_OFFSET,
    RECORD_HEADER_BYTES,
    REPLICATION_VERSION_OFFSET,
    STATE_OFFSET,
)
from proxy.dialog.encoding.optional_fields import (
    BRIDGE_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    FORWARDS_FIELD,
    MEDIA_MOVE_FIELD,
    ROUTED_TWICE_FIELD,
    TRANSFER_COUNT_FIELD,
    TRANSFER_FIELD,
    MergeRule,
    list_fields_merged,
)
from proxy.dialog.encoding.record import (
    copy_with_added_leg,
    end_all_legs,
    find_leg_offset,
    read_dialog_id,
    read_leg_field,
    replace_leg_field,
)
from proxy.dialog.encoding.record_checks import is_valid_dialog_key, is_valid_dialog_record
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.replication.call_identity import CallTimes, is_same_call
from proxy.dialog.replication.outcome_certainty import (
    compare_dialog_copies_by_reliability,
    confidence_that_call_was_answered,
)
from proxy.dialog.replication.split_merge import (
    CSEQ_FIELD_OFFSETS_BY_DIRECTION,
    choose_latest,
    compare_different_answers,
    count_forwards,
    is_late_answer,
    with_better_end,
    with_cseqs_of_bridge,
    with_missed_forward,
    with_moved_media,
    with_pending_byes,
)
from proxy.dialog.states import PING_END_REASONS, DialogState
from proxy.limits.bounds import MAX_DIALOG_LEGS
from proxy.shm.hash_functions import mix64
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.little_endian import (
        get_u16,
        get_u32,
        get_u64,
        immutable_copy,
        mutable_copy,
        put_u16,
        put_u32,
        put_u64,
    )

STATE_UNCONFIRMED = int(DialogState.UNCONFIRMED)
STATE_EARLY = int(DialogState.EARLY)
STATE_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
STATE_CONFIRMED = int(DialogState.CONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
# how long a call that ends through a merge is kept, for late messages
_ENDED_DIALOG_RETENTION_S = 5
_FIELDS_BY_MERGE_RULE = {rule: list_fields_merged(rule) for rule in MergeRule}
_EITHER_FIELDS = _FIELDS_BY_MERGE_RULE[MergeRule.EITHER]
_LATEST_FIELDS = _FIELDS_BY_MERGE_RULE[MergeRule.LATEST]


def _is_peer_record_newer(remote: bytes, local: bytes) -> bool:
    """Return True if the peer's record `remote` wins over the local record `local`."""
    did = read_dialog_id(remote)
    our_did = read_dialog_id(local)
    if did == our_did or not _is_same_call(remote, local):
        remote_value = get_u64(remote, CREATED_MS_OFFSET)
        local_value = get_u64(local, CREATED_MS_OFFSET)
        if remote_value != local_value:
            if _is_answer_of_same_invite(remote, local) or _is_answer_of_same_invite(local, remote):
                return compare_dialog_copies_by_reliability(remote, local) > 0
            return remote_value > local_value
        if did != our_did:
            return did > our_did
    elif remote[STATE_OFFSET] + local[STATE_OFFSET] == STATE_UNCONFIRMED + STATE_EARLY:
        return remote[STATE_OFFSET] == STATE_EARLY
    outcome_order = 0
    remote_value = get_u64(remote, ANSWERED_MS_OFFSET)
    local_value = get_u64(local, ANSWERED_MS_OFFSET)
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
    is_other_owner = get_u16(remote, OWNER_NODE_OFFSET) != get_u16(local, OWNER_NODE_OFFSET)
    if is_other_owner and _is_bridged(remote) != _is_bridged(local):
        return _is_bridged(remote)
    if is_other_owner and not get_u64(remote, ANSWERED_MS_OFFSET) and count_forwards(remote) != count_forwards(local):
        return count_forwards(remote) > count_forwards(local)
    remote_value = get_u64(remote, REPLICATION_VERSION_OFFSET)
    local_value = get_u64(local, REPLICATION_VERSION_OFFSET)
    if remote_value != local_value:
        return remote_value > local_value
    remote_value = get_u16(remote, OWNER_NODE_OFFSET)
    local_value = get_u16(local, OWNER_NODE_OFFSET)
    if remote_value != local_value:
        return remote_value > local_value
    return remote > local


def _is_bridged(encoded_dialog: bytes) -> bool:
    """Return True if a transfer or parking has permanently replaced one party of a call."""
    return len(read_optional_field_value(encoded_dialog, BRIDGE_FIELD)) > 0


def _is_same_call(remote: bytes, local: bytes) -> bool:
    """Return True if two records belong to the same INVITE, even if two nodes handled it."""
    remote_id = get_u64(remote, DIALOG_ID_OFFSET)
    if remote_id != get_u64(local, DIALOG_ID_OFFSET):
        return False
    if not remote[DIALOG_ID_OFFSET + 7] & 0x80 and read_dialog_id(remote) != read_dialog_id(local):
        return False
    if get_u64(remote, CREATED_MS_OFFSET) == get_u64(local, CREATED_MS_OFFSET):
        return True
    return is_same_call(_read_call_times(remote), _read_call_times(local))


def _read_call_times(record: bytes) -> CallTimes:
    has_hung_up = (
        record[STATE_OFFSET] == STATE_DELETED
        and get_u64(record, ANSWERED_MS_OFFSET) > 0
        and not get_u32(record, FLAGS_OFFSET) & FLAG_END_INFERRED_FROM_TIMEOUT
    )
    return CallTimes(get_u64(record, CREATED_MS_OFFSET), get_u64(record, ENDED_MS_OFFSET) if has_hung_up else 0)


def _is_routed_by_two_nodes(first: bytes, second: bytes) -> bool:
    """Return True if two nodes have each created a record for one INVITE, as its branch, CSeq and times show."""
    return (
        get_u32(first, INVITE_BRANCH_HASH_OFFSET) != 0
        and get_u16(first, DIALOG_ID_NODE_OFFSET) != get_u16(second, DIALOG_ID_NODE_OFFSET)
        and get_u32(first, INVITE_BRANCH_HASH_OFFSET) == get_u32(second, INVITE_BRANCH_HASH_OFFSET)
        and get_u32(first, INVITE_CSEQ_OFFSET) == get_u32(second, INVITE_CSEQ_OFFSET)
        and is_same_call(_read_call_times(first), _read_call_times(second))
    )


def displaces_unbilled_call(merged: bytes, previous: bytes) -> bool:
    """Return True if a merge replaces the record of an answered call that has no CDR yet by that of another call.

    That happens if a caller repeats a Call-ID and tag at a node that has not received the first call. It also
    happens if that node has routed the same INVITE, and a phone answers there after the call has ended.
    """
    if not get_u64(previous, ANSWERED_MS_OFFSET) or cdr_write_status(previous):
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
    flags = get_u32(encoded_dialog, FLAGS_OFFSET)
    return 2 if flags & FLAG_CDR_WRITTEN else 1 if flags & FLAG_CDR_WRITE_STARTED else 0


def _copy_fields(winner: bytes, loser: bytes, rule: MergeRule) -> bytes:
    """Return `winner` with the loser's values of the optional fields that have this merge rule."""
    for name in _FIELDS_BY_MERGE_RULE[rule]:
        winner = copy_with_optional_field(winner, name, read_optional_field_value(loser, name))
    return winner


def _merge_2xx_details_of_dialog(winner: bytes, loser: bytes) -> bytes:
    """Copy the details of a call's 2xx from the discarded copy `loser` into the kept `winner`.

    `winner` can lack these details although it has the higher version, because its node may have
    seen only the ACK. If both records have an answer time, the earlier time is used, because the
    later time comes from a retransmitted 2xx.
    """
    w, p = winner, loser
    if not (
        get_u64(w, ANSWERED_MS_OFFSET)
        and get_u64(p, ANSWERED_MS_OFFSET)
        and w[LEG_COUNT_OFFSET]
        and p[LEG_COUNT_OFFSET]
    ):
        return winner
    if get_u32(w, FLAGS_OFFSET) & FLAG_CDR_WRITE_STARTED or not _is_same_call(winner, loser):
        return winner
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        if get_u64(p, offset + LEG_ANSWERED_MS_OFFSET):
            leg = find_leg_offset(winner, read_leg_field(loser, offset, LEG_TAG_INDEX))
            if leg >= 0 and winner[leg + LEG_FLAGS_OFFSET] & ~p[offset + LEG_FLAGS_OFFSET] & LEG_FLAG_2XX_MISSED:
                winner = _copy_2xx_details_of_leg(winner, leg, loser, offset)
            if leg >= 0 and get_u64(winner, leg + LEG_ANSWERED_MS_OFFSET) not in (
                0,
                get_u64(p, offset + LEG_ANSWERED_MS_OFFSET),
            ):
                winner = with_moved_media(winner, leg, loser, offset)
                winner = _with_earlier_answer_time(winner, leg, loser, offset)
        offset += LEG_HEADER_BYTES
    return winner


def _with_earlier_answer_time(winner: bytes, leg_offset: int, loser: bytes, loser_leg_offset: int) -> bytes:
    """Return the merged record `winner` with the earlier of two replicas' answer times for a leg.

    `leg_offset` and `loser_leg_offset` are the leg's offsets in `winner` and in the discarded
    replica `loser`.
    """
    loser_answer_ms = read_time_without_clock_jumps_ms(
        loser, loser_leg_offset + LEG_ANSWERED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
    )
    if loser_answer_ms >= read_time_without_clock_jumps_ms(
        winner, leg_offset + LEG_ANSWERED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
    ):
        return winner
    is_abandoned = (
        loser[loser_leg_offset + LEG_STATE_OFFSET] == STATE_DELETED
        and not loser[loser_leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN
        # a failed ping moves the end back to the last activity, although the call may have gone on
        and get_u16(loser, loser_leg_offset + LEG_END_REASON_OFFSET) not in PING_END_REASONS
    )
    if is_abandoned and get_u64(loser, loser_leg_offset + LEG_ENDED_MS_OFFSET) < get_u64(
        winner, leg_offset + LEG_ANSWERED_MS_OFFSET
    ):
        return winner  # a new answer has revived the call
    draft = mutable_copy(winner)
    put_u64(draft, leg_offset + LEG_ANSWERED_MS_OFFSET, get_u64(loser, loser_leg_offset + LEG_ANSWERED_MS_OFFSET))
    if get_u64(winner, ANSWERED_MS_OFFSET) != get_u64(winner, leg_offset + LEG_ANSWERED_MS_OFFSET):
        return immutable_copy(draft)
    put_u64(draft, ANSWERED_MS_OFFSET, get_u64(loser, loser_leg_offset + LEG_ANSWERED_MS_OFFSET))
    return _copy_fields(immutable_copy(draft), loser, MergeRule.WITH_ANSWER_TIME)


def _copy_2xx_details_of_leg(winner: bytes, leg_offset: int, loser: bytes, loser_leg_offset: int) -> bytes:
    """Merge two nodes' copies of a dialog record: return `winner` with the callee's Contact, route
    set and SDP filled in from the other copy. It also gets that copy's media session, which has the
    SDP answer, unless its own node has begun a move or handled a later request.

    `leg_offset` and `loser_leg_offset` are the leg's offsets in `winner` and in the discarded
    replica `loser`.
    """
    for field in (
        LEG_CONTACT_INDEX,
        LEG_ROUTES_INDEX,
        LEG_SOCKET_INDEX,
        LEG_DESTINATION_INDEX,
        LEG_NAT_ADDRESS_INDEX,
        LEG_SDP_INDEX,
    ):
        if field == LEG_ROUTES_INDEX or not read_leg_field(winner, leg_offset, field):
            winner = replace_leg_field(winner, leg_offset, field, read_leg_field(loser, loser_leg_offset, field))
    winner = _copy_fields(winner, loser, MergeRule.WITH_2XX)
    is_anchored = get_u32(winner, FLAGS_OFFSET) & get_u32(loser, FLAGS_OFFSET) & FLAG_USES_MEDIA_RELAY != 0
    has_later_request = _has_higher_cseq(loser, loser_leg_offset, winner, leg_offset)
    if is_anchored and not has_later_request and not read_optional_field_value(winner, MEDIA_MOVE_FIELD):
        winner = _copy_fields(winner, loser, MergeRule.WITH_SDP_ANSWER)
    draft = mutable_copy(winner)
    draft[leg_offset + LEG_FLAGS_OFFSET] &= ~LEG_FLAG_2XX_MISSED
    draft[leg_offset + LEG_FLAGS_OFFSET] |= loser[loser_leg_offset + LEG_FLAGS_OFFSET] & (
        LEG_FLAG_CALLEE_IS_EXTERNAL | LEG_FLAG_GATEWAY | LEG_FLAG_STORE_SDP
    )
    # Only the node that has seen the 2xx may know that the callee is a gateway, which is pinged by default.
    flags = get_u32(winner, FLAGS_OFFSET)
    pings = get_u32(loser, FLAGS_OFFSET) & ~flags & (FLAG_OPTIONS_PING_CALLER | FLAG_OPTIONS_PING_CALLEE)
    if pings and STATE_DELETED not in (winner[STATE_OFFSET], loser[STATE_OFFSET]):
        put_u32(draft, FLAGS_OFFSET, flags | pings)
        due_at = min(get_u32(winner, NEXT_TIMER_CHECK_AT_S_OFFSET), get_u32(loser, NEXT_TIMER_CHECK_AT_S_OFFSET))
        put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, due_at)
    return immutable_copy(draft)


def _merge_ack_and_bye_state_of_legs(winner: bytes, loser: bytes) -> bytes:
    """Add to a dialog record any ACK or BYE that only another node's copy of it has seen.

    `winner` is the copy that replication keeps, and `loser` the one that it discards. Messages of
    one call can reach different nodes within milliseconds. The node that saw the ACK or BYE may
    have the lower version, because of its clock or because the other node made a later change.
    """
    p = loser
    if p[LEG_COUNT_OFFSET] == 0 or not _is_same_call(winner, loser):
        return winner
    if winner[STATE_OFFSET] == STATE_DELETED:
        return with_better_end(winner, loser) if _may_have_better_end(winner, loser) else winner
    if get_u32(p, FLAGS_OFFSET) & FLAG_TIMED_OUT_WHILE_NODE_ISOLATED:
        return winner
    if get_u32(p, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE and p[STATE_OFFSET] != STATE_DELETED:
        winner = _add_missed_transfer(winner, loser)
    if get_u32(winner, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE:
        loser = with_cseqs_of_bridge(loser, winner)
        p = loser
    winner = _add_missing_legs_ended_by_bye(winner, loser)
    w = winner
    draft = None
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        leg = find_leg_offset(winner, read_leg_field(loser, offset, LEG_TAG_INDEX))
        if leg >= 0:
            is_ahead = (
                p[offset + LEG_STATE_OFFSET] >= STATE_CONFIRMED or p[offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN != 0
            ) and _has_later_leg_state(w, leg, p, offset)
            if is_ahead or _has_higher_cseq(w, leg, p, offset):
                if draft is None:
                    draft = mutable_copy(winner)
                _copy_higher_cseqs(draft, leg, p, offset)
                if is_ahead:
                    _copy_leg_state_and_end_details(draft, leg, p, offset)
        offset += LEG_HEADER_BYTES
    if draft is None or immutable_copy(draft) == winner:
        return winner
    _derive_state_from_legs(draft)
    if draft[STATE_OFFSET] != STATE_DELETED:
        return immutable_copy(draft)
    if get_u64(p, ANSWERED_MS_OFFSET):
        put_u32(draft, FLAGS_OFFSET, get_u32(w, FLAGS_OFFSET) | get_u32(p, FLAGS_OFFSET) & ENDED_ONLY_BY_TIMEOUT_FLAGS)
    return with_pending_byes(_copy_fields(immutable_copy(draft), loser, MergeRule.WITH_END_TIME), winner, loser)


def _mark_second_media_session(winner: bytes, loser: bytes) -> bytes:
    """Return `winner`, marked if two nodes have each anchored its INVITE. The parties may use either session."""
    if winner[LEG_COUNT_OFFSET] == 0 or get_u32(winner, FLAGS_OFFSET) & FLAG_CDR_WRITE_STARTED:
        return winner
    if not get_u32(winner, FLAGS_OFFSET) & FLAG_USES_MEDIA_RELAY or not _is_same_call(winner, loser):
        return winner
    if _is_routed_by_two_nodes(winner, loser):
        return copy_with_optional_field(winner, ROUTED_TWICE_FIELD, b"1")
    for name in _EITHER_FIELDS:
        if value := read_optional_field_value(loser, name):
            winner = copy_with_optional_field(winner, name, value)
    return winner


def _may_have_better_end(winner: bytes, loser: bytes) -> bool:
    """Return False if `loser` cannot change the end of the call `winner`, as in nearly every merge."""
    if cdr_write_status(winner) or not get_u64(winner, ANSWERED_MS_OFFSET):
        return False
    if loser[LEG_COUNT_OFFSET] > 1:
        return True
    if loser[STATE_OFFSET] != STATE_DELETED:
        return loser[RECORD_HEADER_BYTES + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN != 0
    is_same_time = get_u64(loser, ENDED_MS_OFFSET) == get_u64(winner, ENDED_MS_OFFSET)
    return not is_same_time or get_u16(loser, END_REASON_OFFSET) != get_u16(winner, END_REASON_OFFSET)


def _merge_latest_fields(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with the later of the two values of each field that has `MergeRule.LATEST`."""
    if cdr_write_status(winner) or loser[LEG_COUNT_OFFSET] == 0 or not _is_same_call(winner, loser):
        return winner
    for name in _LATEST_FIELDS:
        value = read_optional_field_value(loser, name)
        own_value = read_optional_field_value(winner, name) if value else value
        if value != own_value:
            winner = copy_with_optional_field(winner, name, choose_latest(value, own_value))
    return winner


def _add_missed_transfer(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with the running transfer of `loser`, if it has not seen that transfer begin.

    The rest of `winner` stays, because its node may have moved the media.
    """
    count, known_count = (
        read_optional_field_value(loser, TRANSFER_COUNT_FIELD),
        read_optional_field_value(winner, TRANSFER_COUNT_FIELD),
    )
    transfer = read_optional_field_value(loser, TRANSFER_FIELD)
    is_missed = (len(count), count) > (len(known_count), known_count)
    if not (transfer and is_missed) or read_optional_field_value(winner, TRANSFER_FIELD):
        return winner
    draft = bytearray(_copy_fields(winner, loser, MergeRule.WITH_TRANSFER))
    put_u32(draft, FLAGS_OFFSET, get_u32(winner, FLAGS_OFFSET) | FLAG_HAS_BRIDGE_STATE)
    put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, get_u32(loser, NEXT_TIMER_CHECK_AT_S_OFFSET))
    return bytes(draft)


def _has_higher_cseq(winner: bytes, leg_offset: int, loser: bytes, loser_leg_offset: int) -> bool:
    """Return True if a leg has a higher CSeq in the discarded replica than in the one that is kept.

    `leg_offset` is the leg's offset in the kept record `winner`, and `loser_leg_offset` its offset
    in `loser`.
    """
    field = LEG_CALLEE_CSEQ_OFFSET
    while field <= LEG_OWN_CSEQ_TO_CALLER_OFFSET:
        if get_u32(loser, loser_leg_offset + field) > get_u32(winner, leg_offset + field):
            return True
        field += 4
    return False


def _copy_higher_cseqs(mutable_record: bytearray, leg_offset: int, loser: bytes, loser_leg_offset: int) -> int:
    """Raise a leg's CSeq numbers to those in another node's replica, so that none is used twice.

    During a network partition both nodes send pings, and each request from a party reaches only one
    node.
    """
    for last, generated, base, previous in CSEQ_FIELD_OFFSETS_BY_DIRECTION:
        put_u32(
            mutable_record,
            leg_offset + last,
            max(get_u32(mutable_record, leg_offset + last), get_u32(loser, loser_leg_offset + last)),
        )
        local = get_u32(mutable_record, leg_offset + generated)
        remote = get_u32(loser, loser_leg_offset + generated)
        shifts = (local - get_u32(mutable_record, leg_offset + base), remote - get_u32(loser, loser_leg_offset + base))
        if (shifts[1], remote) > (shifts[0], local):
            for field in (generated, base, previous):
                put_u32(mutable_record, leg_offset + field, get_u32(loser, loser_leg_offset + field))
    return 0


def _add_missing_legs_ended_by_bye(winner: bytes, loser: bytes) -> bytes:
    """Copy callee legs from another node's copy of a dialog record if they are missing here and
    have been ended by a BYE.

    `winner` is the copy that replication keeps, and `loser` the one that it discards. The 2xx of
    such a leg may still be on its way to the winner's node.
    """
    p = loser
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        tag = read_leg_field(loser, offset, LEG_TAG_INDEX)
        if (
            p[offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN
            and winner[LEG_COUNT_OFFSET] < MAX_DIALOG_LEGS
            and find_leg_offset(winner, tag) < 0
        ):
            winner = copy_with_added_leg(
                winner,
                STATE_EARLY,
                get_u32(p, offset + LEG_CALLER_CSEQ_OFFSET),
                0,
                tag,
                read_leg_field(loser, offset, LEG_CONTACT_INDEX),
                read_leg_field(loser, offset, LEG_ROUTES_INDEX),
                read_leg_field(loser, offset, LEG_SOCKET_INDEX),
                read_leg_field(loser, offset, LEG_DESTINATION_INDEX),
                read_leg_field(loser, offset, LEG_NAT_ADDRESS_INDEX),
            )
        offset += LEG_HEADER_BYTES
    return winner


def _has_later_leg_state(winner: bytes, leg_offset: int, loser: bytes, loser_leg_offset: int) -> bool:
    """Return True if another copy of a dialog record has a later state for a callee leg.

    `winner` is the record that wins the merge, and `loser` is the other copy. `leg_offset` and
    `loser_leg_offset` are the leg's offsets in them.

    The state in `loser` is later if only `loser` has seen the leg's BYE. For an answered leg, it is
    also later if it is further advanced and its answer time is not earlier than the answer time in
    `winner`.
    """
    state = winner[leg_offset + LEG_STATE_OFFSET]
    if state == STATE_EARLY:
        return (
            loser[loser_leg_offset + LEG_FLAGS_OFFSET] & ~winner[leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN
        ) != 0
    if state not in (STATE_AWAITING_ACK, STATE_CONFIRMED):
        return False
    if loser[loser_leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN and loser[
        loser_leg_offset + LEG_STATE_OFFSET
    ] in (STATE_EARLY, STATE_DELETED):
        return True  # if the leg is early, that node saw the BYE but not the 2xx
    answered_ms = get_u64(loser, loser_leg_offset + LEG_ANSWERED_MS_OFFSET)
    return (
        loser[loser_leg_offset + LEG_STATE_OFFSET] > state
        and 0 < get_u64(winner, leg_offset + LEG_ANSWERED_MS_OFFSET) <= answered_ms
    )


def _copy_leg_state_and_end_details(
    mutable_record: bytearray, leg_offset: int, loser: bytes, loser_leg_offset: int
) -> int:
    """Copy a leg's state, BYE flag, end time and end reason into a merged dialog record. They come
    from `loser`, the replica that the merge discards.
    """
    state = loser[loser_leg_offset + LEG_STATE_OFFSET]
    if mutable_record[leg_offset + LEG_STATE_OFFSET] != STATE_EARLY:  # an early leg still waits for its 2xx
        mutable_record[leg_offset + LEG_STATE_OFFSET] = STATE_DELETED if state == STATE_EARLY else state
    mutable_record[leg_offset + LEG_FLAGS_OFFSET] |= loser[loser_leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN
    put_u64(mutable_record, leg_offset + LEG_ENDED_MS_OFFSET, get_u64(loser, loser_leg_offset + LEG_ENDED_MS_OFFSET))
    put_u16(
        mutable_record, leg_offset + LEG_END_REASON_OFFSET, get_u16(loser, loser_leg_offset + LEG_END_REASON_OFFSET)
    )
    return 0


def _derive_state_from_legs(mutable_record: bytearray) -> int:
    """Set the overall state of a merged dialog record from the states of its callee legs.

    The call ends when its last answered leg has ended.
    """
    p = mutable_record
    if not get_u64(p, ANSWERED_MS_OFFSET):
        return 0
    max_state, last_leg = 0, RECORD_HEADER_BYTES
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        state = p[offset + LEG_STATE_OFFSET]
        if state in (STATE_AWAITING_ACK, STATE_CONFIRMED):
            max_state = max(max_state, state)
        is_later = get_u64(p, offset + LEG_ENDED_MS_OFFSET) > get_u64(p, last_leg + LEG_ENDED_MS_OFFSET)
        if get_u64(p, offset + LEG_ANSWERED_MS_OFFSET) and (
            is_later or not get_u64(p, last_leg + LEG_ANSWERED_MS_OFFSET)
        ):
            last_leg = offset
        offset += LEG_HEADER_BYTES
    if max_state:
        mutable_record[STATE_OFFSET] = max_state
        return 0
    ended_ms = get_u64(p, last_leg + LEG_ENDED_MS_OFFSET)
    reason = get_u16(p, last_leg + LEG_END_REASON_OFFSET)
    end_all_legs(mutable_record, reason, ended_ms)
    put_u32(mutable_record, NEXT_TIMER_CHECK_AT_S_OFFSET, ended_ms // 1000 + _ENDED_DIALOG_RETENTION_S)
    return 0


class DialogCodec(RecordCodec):
    """Codec that validates and merges dialog records for replication."""

    def is_valid_key(self, key: bytes) -> bool:
        """Return True if `key` is a valid dialog key (Call-ID and tag)."""
        return is_valid_dialog_key(key)

    def is_valid_body(self, record_data: bytes) -> bool:
        """Return True if `record_data` is a valid dialog record or a header-only tombstone."""
        if not is_valid_dialog_record(record_data) or get_u64(record_data, REPLICATION_VERSION_OFFSET) == 0:
            return False
        if get_u16(record_data, OWNER_NODE_OFFSET) == 0 or get_u16(record_data, DIALOG_ID_NODE_OFFSET) == 0:
            return False
        flags = get_u32(record_data, FLAGS_OFFSET)
        if flags & FLAG_CDR_WRITTEN:
            return (
                flags & FLAG_CDR_WRITE_STARTED != 0
                and is_dialog_tombstone(record_data)
                and len(record_data) == RECORD_HEADER_BYTES
            )
        return flags & FLAG_CDR_WRITE_STARTED == 0 or record_data[STATE_OFFSET] == STATE_DELETED

    def highest_replication_version(self, record_data: bytes) -> int:
        """Return the replication version of an encoded dialog record."""
        return get_u64(record_data, REPLICATION_VERSION_OFFSET)

    def compute_anti_entropy_checksums(self, record_data: bytes) -> int:
        """Compute the fingerprint of a dialog record, which nodes use to compare their data.

        The result is stored in `RecordCodec.live_data_fingerprint`, or in
        `RecordCodec.tombstone_fingerprint` if the dialog has ended.
        """
        checksum = crc32(record_data)
        version = get_u64(record_data, REPLICATION_VERSION_OFFSET)
        fingerprint = mix64(mix64(version ^ checksum) ^ get_u16(record_data, OWNER_NODE_OFFSET) ^ checksum)
        has_ended = record_data[STATE_OFFSET] == STATE_DELETED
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
        winner = _merge_ack_and_bye_state_of_legs(_merge_2xx_details_of_dialog(winner, loser), loser)
        if get_u64(winner, ANSWERED_MS_OFFSET) and not cdr_write_status(winner) and not is_dialog_tombstone(loser):
            forwards = read_optional_field_value(loser, FORWARDS_FIELD)
            if forwards and _is_same_call(winner, loser):
                winner = with_missed_forward(winner, loser)
        return _mark_second_media_session(_merge_latest_fields(winner, loser), loser)

    def copy_without_expired_entries(
        self, record_data: bytes, local_node_id: int, now_s: int, grace_s: int, tombstone_cutoff: int
    ) -> bytes | None:
        """Return the dialog record unchanged, or None if it may be deleted.

        Only the tombstone of an ended call is deleted, once every node has it. A call whose
        lifetime has expired is not dropped here; the active node ends it.
        """
        return (
            None
            if is_dialog_tombstone(record_data) and get_u64(record_data, REPLICATION_VERSION_OFFSET) < tombstone_cutoff
            else record_data
        )
