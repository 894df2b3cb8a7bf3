"""The rare cases of merging two nodes' copies of a call, whose messages the nodes have shared (rule R24).

The copies may have different answering callees or ends, or only one of them may have a pending BYE, a transfer, a
forward or a media move. `replica_merge.py` calls these functions only in those cases, so they are not compiled.
"""

from __future__ import annotations

from math import inf
from typing import Final

from proxy.dialog.billing.call_end import CallEnd, observe_end
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header import leg_offset_at
from proxy.dialog.encoding.optional_fields import (
    BRIDGE_FIELD,
    CALLED_NUMBER_FIELD,
    FORWARDED_BY_FIELD,
    FORWARDS_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
    MEDIA_NODE_FIELD,
    ROUTED_TWICE_FIELD,
    MergeRule,
    list_fields_merged,
)
from proxy.dialog.encoding.record import find_leg_offset, read_leg_field
from proxy.dialog.feature_state.bridge import Bridge
from proxy.dialog.legs.pending_byes import list_pending_byes, mark_bye_pending, pending_bye_flag
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView, Party
from proxy.errors import CorruptRecord
from proxy.shm.little_endian import get_u32, get_u64, put_u32
from proxy.shm.named_values import decode_pairs

# for each direction: the party's last CSeq, and the three fields of the shift (cseq_shift.py)
CSEQ_FIELD_OFFSETS_BY_DIRECTION: Final = (
    (
        layout.LEG_CALLER_CSEQ_OFFSET,
        layout.LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
        layout.LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET,
        layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET,
    ),
    (
        layout.LEG_CALLEE_CSEQ_OFFSET,
        layout.LEG_OWN_CSEQ_TO_CALLER_OFFSET,
        layout.LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET,
        layout.LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET,
    ),
)


def compare_different_answers(first: bytes, second: bytes) -> int:
    """Compare two records in which different callees have answered. Return a positive number if `first` wins.

    The caller hangs up on all callees but one (RFC 3261 §13.2.2.4), so the leg that it kept longest is the call. Return
    0 if the records share an answered callee, or if that does not decide.
    """
    first_legs, second_legs = _find_answered_legs(first), _find_answered_legs(second)
    if not first_legs or not second_legs or first_legs.keys() & second_legs.keys():
        return 0
    first_rank = max(_rank_leg(first, leg) for leg in first_legs.values())
    second_rank = max(_rank_leg(second, leg) for leg in second_legs.values())
    return (first_rank > second_rank) - (first_rank < second_rank)


def is_late_answer(record: bytes, ended: bytes) -> bool:
    """Return True if a phone has answered in `record` after the caller had hung up the callee in the record `ended`.

    A gateway's late answer does not count, because it must be billed for as long as it lasts.
    """
    legs, ended_legs = _find_answered_legs(record), _find_answered_legs(ended)
    if not legs or not ended_legs or legs.keys() & ended_legs.keys():
        return False
    if any(record[leg + layout.LEG_FLAGS_OFFSET] & layout.LEG_FLAG_GATEWAY for leg in legs.values()):
        return False
    answered_ms = get_u64(record, layout.ANSWERED_MS_OFFSET)
    return all(0 < _read_bye_ms(ended, leg) < answered_ms for leg in ended_legs.values())


def _find_answered_legs(record: bytes) -> dict[bytes, int]:
    """Return the offset of each answered leg by its tag."""
    legs = map(leg_offset_at, range(record[layout.LEG_COUNT_OFFSET]))
    answered = [leg for leg in legs if get_u64(record, leg + layout.LEG_ANSWERED_MS_OFFSET)]
    return {read_leg_field(record, leg, layout.LEG_TAG_INDEX): leg for leg in answered}


def _rank_leg(record: bytes, leg: int) -> tuple[float, int]:
    """Return until when the caller is known to have kept a leg. Among equals, the earlier answer ranks higher."""
    is_live = record[leg + layout.LEG_STATE_OFFSET] == DialogState.CONFIRMED
    return inf if is_live else _read_bye_ms(record, leg), -get_u64(record, leg + layout.LEG_ANSWERED_MS_OFFSET)


def _read_bye_ms(record: bytes, leg: int) -> int:
    """Return when a BYE ended a leg; 0 if none has."""
    has_bye = record[leg + layout.LEG_FLAGS_OFFSET] & layout.LEG_FLAG_BYE_SEEN
    return get_u64(record, leg + layout.LEG_ENDED_MS_OFFSET) if has_bye else 0


def with_cseqs_of_bridge(loser: bytes, winner: bytes) -> bytes:
    """Return `loser` with its CSeqs converted for a bridge that only `winner` has.

    The loser's last received CSeq is that of the party that has left. Merged as it is, it would make the requests of
    the new party look like retransmissions, which get a CSeq that has been used.
    """
    bridge_field, outdated_field = (read_optional_field_value(each, BRIDGE_FIELD) for each in (winner, loser))
    if bridge_field == outdated_field:  # as in nearly every merge of a bridged call
        return loser
    try:
        bridge, outdated = Bridge.decode(bridge_field), Bridge.decode(outdated_field)
    except CorruptRecord:  # a peer's record must not stop the replication
        return loser
    leg, loser_leg = find_leg_offset(winner, bridge.callee_tag), find_leg_offset(loser, bridge.callee_tag)
    if bridge.bridged_dialog_key in (b"", outdated.bridged_dialog_key) or min(leg, loser_leg) < 0:
        return loser
    fields = CSEQ_FIELD_OFFSETS_BY_DIRECTION[0 if bridge.has_caller_left else 1]
    received, own, base, _ = (get_u32(loser, loser_leg + field) for field in fields)
    last_sent = own + max(received - base, 0) if own else received
    new_party_cseq, draft = get_u32(winner, leg + fields[0]), bytearray(loser)
    # as `continue_cseq_after_transfer` has done in the winner
    for field, value in zip(fields, (new_party_cseq, max(last_sent, new_party_cseq), new_party_cseq, 0), strict=True):
        put_u32(draft, loser_leg + field, value)
    return bytes(draft)


def with_moved_media(winner: bytes, leg: int, loser: bytes, loser_leg: int) -> bytes:
    """Return `winner` with the media session to which only the loser's node has moved the call.

    Each node has passed a copy of the leg's 2xx through its own relay, but the parties use the session of the move. If
    the winner's node has forwarded a later request, they may use either.
    """
    is_anchored = (
        get_u32(winner, layout.FLAGS_OFFSET) & get_u32(loser, layout.FLAGS_OFFSET) & layout.FLAG_USES_MEDIA_RELAY
    )
    if not is_anchored or not read_optional_field_value(loser, MEDIA_NODE_FIELD):
        return winner
    if read_optional_field_value(winner, MEDIA_NODE_FIELD):
        return winner
    cseqs = layout.LEG_CALLER_CSEQ_OFFSET, layout.LEG_CALLEE_CSEQ_OFFSET
    if any(get_u32(winner, leg + each) > get_u32(loser, loser_leg + each) for each in cseqs):
        return copy_with_optional_field(winner, ROUTED_TWICE_FIELD, b"1")
    for name in (*list_fields_merged(MergeRule.WITH_SDP_ANSWER), *list_fields_merged(MergeRule.WITH_MOVE)):
        winner = copy_with_optional_field(winner, name, read_optional_field_value(loser, name))
    return winner


def with_better_end(winner: bytes, loser: bytes) -> bytes:
    """Return the ended record `winner` with the loser's end of its last leg, if that ranks higher (call_end.py)."""
    call, other = DialogView(b"", winner), DialogView(b"", loser)
    for leg in call.callees:
        other_leg = other.find_party(leg.tag)
        if other_leg is None or not leg.answered_at_ms or leg.ended_at_ms != call.ended_ms:
            continue
        end = _read_end_of_leg(other_leg, call.ended_ms)
        if end is not None and not _is_outlasted(leg, end) and observe_end(call, end, [leg]):
            leg.flags |= other_leg.flags & layout.LEG_FLAG_BYE_SEEN
            break
    return call.encoded_record


def _is_outlasted(leg: Party, end: CallEnd) -> bool:
    """Return True if another answered leg of the call has lasted beyond this end of `leg`."""
    others = (each for each in leg.dialog.callees if each.answered_at_ms and each.tag != leg.tag)
    return any(each.ended_at_ms > end.time_ms for each in others)


def _read_end_of_leg(leg: Party, known_end_ms: int) -> CallEnd | None:
    """Return what a record shows about the end of a leg that another node knows to be answered; None if nothing."""
    call = leg.dialog
    end = CallEnd.from_record(call)
    if not call.is_live and leg.answered_at_ms and leg.ended_at_ms == call.ended_ms:
        return end
    # A BYE of that node itself, as at the end of a bridged call, shows only that the leg lasted until then.
    is_evidence = leg.flags & layout.LEG_FLAG_BYE_SEEN or leg.ended_at_ms > known_end_ms
    if not is_evidence or call.has_flag(layout.FLAG_END_INFERRED_FROM_TIMEOUT):
        return None
    return CallEnd(leg.ended_at_ms, end.clock_step_ms, leg.end_reason)


def with_pending_byes(merged: bytes, winner: bytes, loser: bytes) -> bytes:
    """Return `merged` with the loser's pending BYEs, of which the node of the live record `winner` knew nothing."""
    call, live, ended = (DialogView(b"", each) for each in (merged, winner, loser))
    for pending in list_pending_byes(ended):
        party = call.find_party(pending.callee_tag, pending.is_caller)
        before = live.find_party(pending.callee_tag, pending.is_caller)
        if party is None or before is None or not before.is_confirmed or not party.is_in_call:
            continue
        if before.own_cseq >= pending.own_cseq:  # the winner's node has used the BYE's CSeq
            mark_bye_pending(party)
        party.flags |= pending_bye_flag(party)
        call.flags |= ended.flags & (layout.GATEWAY_BYE_PENDING_FLAGS | layout.FLAG_END_REQUESTED)
    return call.encoded_record


def choose_latest(first: bytes, second: bytes) -> bytes:
    """Return the later of two values of a field with `MergeRule.LATEST`."""
    return max(first, second, key=lambda value: (len(value.partition(b" ")[0]), value))


def lacks_number_of_gateway(record: bytes) -> bool:
    """Return True if a gateway has answered a call, but this node does not know which number it was sent."""
    if read_optional_field_value(record, CALLED_NUMBER_FIELD) or not read_optional_field_value(
        record, GATEWAYS_TRIED_FIELD
    ):
        return False
    return any(
        get_u64(record, leg + layout.LEG_ANSWERED_MS_OFFSET)
        and record[leg + layout.LEG_FLAGS_OFFSET] & layout.LEG_FLAG_GATEWAY
        for leg in map(leg_offset_at, range(record[layout.LEG_COUNT_OFFSET]))
    )


def count_forwards(record: bytes) -> int:
    """Return how often the policy has forwarded a call, or has tried to."""
    return len(decode_pairs(read_optional_field_value(record, FORWARDS_FIELD)))


def with_missed_forward(winner: bytes, loser: bytes) -> bytes:
    """Return the answered record `winner` with the payer of a forward that only the node of `loser` knows.

    That node has forwarded the call to a gateway, and the other one has received the gateway's 2xx.
    """
    answered_by, called = (read_optional_field_value(each, GATEWAYS_TRIED_FIELD).split() for each in (winner, loser))
    if count_forwards(loser) <= count_forwards(winner) or not answered_by or answered_by[-1] not in called:
        return winner
    names = [FORWARDS_FIELD, FORWARDED_BY_FIELD]
    if answered_by[-1] == called[-1] and not read_optional_field_value(winner, CALLED_NUMBER_FIELD):
        names += [CALLED_NUMBER_FIELD, INVOICE_NUMBERS_FIELD]
    for name in names:
        winner = copy_with_optional_field(winner, name, read_optional_field_value(loser, name))
    return winner
