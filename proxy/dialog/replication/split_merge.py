"""Adds to the winner of a merge what only the losing copy of the call knows (rule R24).

The messages of one call can reach different nodes within milliseconds, and the node that saw one may have the lower
version. `replica_merge.py` calls these functions only in such rare cases, so they are not compiled.

`call` and `leg` are the winner's, which is being changed. `other` and `other_leg` are the loser's.
"""

from __future__ import annotations

from math import inf
from typing import Final

from proxy.dialog.billing.call_end import CallEnd, observe_end
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.fields import copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header import subtract_clock_step
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    FAILED_ATTEMPTS_FIELD,
    FIELDS_BY_MERGE_RULE,
    FORWARDS_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
    MEDIA_NODE_FIELD,
    ROUTED_TWICE_FIELD,
    TRANSFER_COUNT_FIELD,
    MergeRule,
)
from proxy.dialog.encoding.record import end_all_legs
from proxy.dialog.feature_state.bridge import STEP_CALLING_TARGET
from proxy.dialog.legs.cseq_shift import continue_cseq_after_transfer, last_sent_cseq
from proxy.dialog.legs.pending_byes import list_pending_byes, mark_bye_pending, pending_bye_flag
from proxy.dialog.states import PING_END_REASONS, DialogState
from proxy.dialog.view import DialogView, Party
from proxy.errors import CorruptRecord
from proxy.limits.bounds import MAX_DIALOG_LEGS
from proxy.shm.named_values import decode_pairs

_ENDED_DIALOG_RETENTION_S: Final = 5  # how long a call that ends through a merge is kept, for late messages
_LEG_FLAGS_OF_2XX: Final = layout.LEG_FLAG_CALLEE_IS_EXTERNAL | layout.LEG_FLAG_GATEWAY | layout.LEG_FLAG_STORE_SDP
_PING_FLAGS: Final = layout.FLAG_OPTIONS_PING_CALLER | layout.FLAG_OPTIONS_PING_CALLEE


def _view(record: bytes) -> DialogView:
    return DialogView(b"", record)


def _pair_legs(call: DialogView, other: DialogView) -> list[tuple[Party, Party]]:
    """Return each callee that both copies have, as it is in `call` and in `other`."""
    return [(leg, other_leg) for other_leg in other.callees if (leg := call.find_party(other_leg.tag)) is not None]


def _copy_fields(call: DialogView, other: DialogView, rule: MergeRule) -> None:
    """Give `call` the loser's values of the optional fields that have this merge rule."""
    for name in FIELDS_BY_MERGE_RULE[rule]:
        call.put_optional_field(name, other.get_optional_field(name))


def _has_seen_bye(leg: Party) -> bool:
    return leg.flags & layout.LEG_FLAG_BYE_SEEN != 0


def _are_both_anchored(call: DialogView, other: DialogView) -> bool:
    return call.has_flag(layout.FLAG_USES_MEDIA_RELAY) and other.has_flag(layout.FLAG_USES_MEDIA_RELAY)


def _has_later_request(leg: Party, copy: Party) -> bool:
    """Return True if a party of a leg has sent a request that the leg's copy has not seen."""
    return leg.cseq > copy.cseq or leg.other.cseq > copy.other.cseq


def _has_higher_cseq(leg: Party, copy: Party) -> bool:
    """Return True if a party or this server has sent a request on a leg that the leg's copy has not seen."""
    return _has_later_request(leg, copy) or leg.own_cseq > copy.own_cseq or leg.other.own_cseq > copy.other.own_cseq


# -- different callees have answered -----------------------------------------------------------------------------------


def compare_different_answers(first: bytes, second: bytes) -> int:
    """Compare two records in which different callees have answered. Return a positive number if `first` wins.

    The caller hangs up on all callees but one (RFC 3261 §13.2.2.4), so the leg that it kept longest is the call. Return
    0 if the records share an answered callee, or if that does not decide.
    """
    first_legs, second_legs = _find_answered_legs(first), _find_answered_legs(second)
    if not first_legs or not second_legs or first_legs.keys() & second_legs.keys():
        return 0
    first_rank = max(map(_rank_leg, first_legs.values()))
    second_rank = max(map(_rank_leg, second_legs.values()))
    return (first_rank > second_rank) - (first_rank < second_rank)


def is_late_answer(record: bytes, ended: bytes) -> bool:
    """Return True if a phone has answered in `record` after the caller had hung up the callee in the record `ended`.

    A gateway's late answer does not count, because it must be billed for as long as it lasts.
    """
    legs, ended_legs = _find_answered_legs(record), _find_answered_legs(ended)
    if not legs or not ended_legs or legs.keys() & ended_legs.keys():
        return False
    if any(leg.is_gateway() for leg in legs.values()):
        return False
    answered_ms = _view(record).answered_ms
    return all(0 < _read_bye_ms(leg) < answered_ms for leg in ended_legs.values())


def _find_answered_legs(record: bytes) -> dict[bytes, Party]:
    """Return each answered callee by its tag."""
    return {leg.tag: leg for leg in _view(record).callees if leg.answered_at_ms}


def _rank_leg(leg: Party) -> tuple[float, int]:
    """Return until when the caller is known to have kept a leg. Among equals, the earlier answer ranks higher."""
    return inf if leg.state == DialogState.CONFIRMED else _read_bye_ms(leg), -leg.answered_at_ms


def _read_bye_ms(leg: Party) -> int:
    """Return when a BYE ended a leg; 0 if none has."""
    return leg.ended_at_ms if _has_seen_bye(leg) else 0


# -- the answer --------------------------------------------------------------------------------------------------------


def with_answer_details(winner: bytes, loser: bytes) -> bytes:
    """Return `winner` with what the loser knows of each 2xx, of which the winner's node may have seen only the ACK.

    If both have an answer time, the earlier one counts, because the later one is that of a retransmission.
    """
    call = _view(winner)
    for leg, other_leg in _pair_legs(call, _view(loser)):
        if not other_leg.answered_at_ms:
            continue
        if leg.flags & ~other_leg.flags & layout.LEG_FLAG_2XX_MISSED:
            _copy_missed_2xx(leg, other_leg)
        if leg.answered_at_ms not in (0, other_leg.answered_at_ms):
            _copy_moved_media(leg, other_leg)
            _copy_earlier_answer_time(leg, other_leg)
    return call.encoded_record


def _copy_missed_2xx(leg: Party, other_leg: Party) -> None:
    """Fill in the callee's Contact, route set and SDP.

    The call also gets the loser's media session, which has the SDP answer, unless the winner's node has begun a move or
    handled a later request.
    """
    call, other = leg.dialog, other_leg.dialog
    leg.route_set = other_leg.route_set
    leg.contact = leg.contact or other_leg.contact
    leg.socket = leg.socket or other_leg.socket
    leg.address = leg.address or other_leg.address
    leg.nat_address = leg.nat_address or other_leg.nat_address
    leg.sdp = leg.sdp or other_leg.sdp
    leg.flags = leg.flags & ~layout.LEG_FLAG_2XX_MISSED | other_leg.flags & _LEG_FLAGS_OF_2XX
    _copy_fields(call, other, MergeRule.WITH_2XX)
    if _are_both_anchored(call, other) and not _has_higher_cseq(leg, other_leg) and not call.media_move:
        _copy_fields(call, other, MergeRule.WITH_SDP_ANSWER)
    # Only the node that has seen the 2xx may know that the callee is a gateway, which is pinged by default.
    pings = other.flags & ~call.flags & _PING_FLAGS
    if pings and call.is_live and other.is_live:
        call.flags |= pings
        call.next_check_at = min(call.next_check_at, other.next_check_at)


def _copy_moved_media(leg: Party, other_leg: Party) -> None:
    """Take the media session to which only the loser's node has moved the call.

    Each node has passed a copy of the leg's 2xx through its own relay, but the parties use the session of the move. If
    the winner's node has forwarded a later request, they may use either.
    """
    call, other = leg.dialog, other_leg.dialog
    if not _are_both_anchored(call, other) or not other.get(MEDIA_NODE_FIELD) or call.get(MEDIA_NODE_FIELD):
        return
    if _has_later_request(leg, other_leg):
        call.put(ROUTED_TWICE_FIELD, True)
    else:
        _copy_fields(call, other, MergeRule.WITH_SDP_ANSWER)
        _copy_fields(call, other, MergeRule.WITH_MOVE)


def _copy_earlier_answer_time(leg: Party, other_leg: Party) -> None:
    """Take the loser's answer time if it is earlier, unless a new answer has revived the call since."""
    if _read_steady_answer_ms(other_leg) >= _read_steady_answer_ms(leg):
        return
    is_abandoned = (
        other_leg.state == DialogState.DELETED
        and not _has_seen_bye(other_leg)
        # a failed ping moves the end back to the last activity, although the call may have gone on
        and other_leg.end_reason not in PING_END_REASONS
    )
    if is_abandoned and other_leg.ended_at_ms < leg.answered_at_ms:
        return
    call = leg.dialog
    if call.answered_ms == leg.answered_at_ms:
        call.answered_ms = other_leg.answered_at_ms
        _copy_fields(call, other_leg.dialog, MergeRule.WITH_ANSWER_TIME)
    leg.answered_at_ms = other_leg.answered_at_ms


def _read_steady_answer_ms(leg: Party) -> int:
    return subtract_clock_step(leg.dialog.encoded_record, leg.answered_at_ms, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)


# -- ACK, BYE, other requests and transfers, while the winner is live --------------------------------------------------


def with_leg_progress(winner: bytes, loser: bytes) -> bytes:
    """Return the live record `winner` with the ACKs, BYEs, CSeq numbers and transfer that only the loser has seen."""
    call, other = _view(winner), _view(loser)
    if other.has_bridge_state() and other.is_live:
        _copy_missed_transfer(call, other)
    if call.has_bridge_state():
        _apply_bridge_to_cseqs(other, call)
    _copy_legs_ended_by_bye(call, other)
    before = call.copy()
    for leg, other_leg in _pair_legs(call, other):
        is_ahead = _has_later_state(other_leg, leg)
        if is_ahead or _has_higher_cseq(other_leg, leg):
            _raise_cseqs(leg, other_leg)
            _raise_cseqs(leg.other, other_leg.other)
        if is_ahead:
            _copy_leg_state(leg, other_leg)
    if call.answered_ms and call.encoded_record != before.encoded_record:
        _derive_state_from_legs(call)
    if not call.is_live:
        if other.answered_ms:
            call.flags |= other.flags & layout.ENDED_ONLY_BY_TIMEOUT_FLAGS
        _copy_fields(call, other, MergeRule.WITH_END_TIME)
        _copy_pending_byes(call, before, other)
    return call.encoded_record


def _copy_missed_transfer(call: DialogView, other: DialogView) -> None:
    """Take the loser's running transfer, if the winner has not seen it begin, or has not seen its target answer.

    The rest of the winner stays, because its node may have moved the media.
    """
    is_missed = other.get(TRANSFER_COUNT_FIELD) > call.get(TRANSFER_COUNT_FIELD)
    if (is_missed and other.transfer_state and not call.transfer_state) or _has_missed_target_answer(call, other):
        _copy_fields(call, other, MergeRule.WITH_TRANSFER)
        call.flags |= layout.FLAG_HAS_BRIDGE_STATE
        call.next_check_at = other.next_check_at


def _has_missed_target_answer(call: DialogView, other: DialogView) -> bool:
    """Return True if both copies have the same transfer, and only `other` knows that its target has answered."""
    try:
        transfer, other_transfer = call.transfer, other.transfer
    except CorruptRecord:  # a peer's record must not stop the replication
        return False
    if transfer is None or other_transfer is None or transfer.target_call_key != other_transfer.target_call_key:
        return False
    is_calling = transfer.step == STEP_CALLING_TARGET and not transfer.target_call_callee_tag
    return is_calling and bool(other_transfer.target_call_callee_tag)


def _apply_bridge_to_cseqs(outdated: DialogView, bridged: DialogView) -> None:
    """Convert the CSeq numbers of a copy of a call for a bridge that only the copy `bridged` has.

    The outdated copy's last received CSeq is that of the party that has left. Merged as it is, it would make the
    requests of the new party look like retransmissions, which get a CSeq that has been used.
    """
    try:
        bridge, former_bridge = bridged.bridge, outdated.bridge
    except CorruptRecord:  # a peer's record must not stop the replication
        return
    former_key = b"" if former_bridge is None else former_bridge.bridged_dialog_key
    if bridge is None or bridge.bridged_dialog_key in (b"", former_key):
        return
    new_party = bridged.find_party(bridge.callee_tag, bool(bridge.has_caller_left))
    remaining_party = outdated.find_party(bridge.callee_tag, not bridge.has_caller_left)
    if new_party is not None and remaining_party is not None:
        continue_cseq_after_transfer(remaining_party, last_sent_cseq(remaining_party), new_party.cseq)


def _copy_legs_ended_by_bye(call: DialogView, other: DialogView) -> None:
    """Add the legs that the winner lacks and that a BYE has ended. Their 2xx may still be on its way to its node."""
    for other_leg in other.callees:
        if _has_seen_bye(other_leg) and call.find_party(other_leg.tag) is None and len(call.callees) < MAX_DIALOG_LEGS:
            leg = call.add_callee(other_leg.tag)
            leg.other.cseq = other_leg.other.cseq
            leg.contact = other_leg.contact
            leg.route_set = other_leg.route_set
            leg.socket = other_leg.socket
            leg.address = other_leg.address
            leg.nat_address = other_leg.nat_address


def _has_later_state(other_leg: Party, leg: Party) -> bool:
    """Return True if only the loser has seen a leg's BYE, or has seen the ACK or the end of the same answer."""
    if leg.state == DialogState.EARLY:
        return _has_seen_bye(other_leg) and not _has_seen_bye(leg)
    if not leg.is_confirmed:
        return False
    if _has_seen_bye(other_leg) and other_leg.state in (DialogState.EARLY, DialogState.DELETED):
        return True  # if the leg is early, that node saw the BYE but not the 2xx
    return other_leg.state > leg.state and 0 < leg.answered_at_ms <= other_leg.answered_at_ms


def _raise_cseqs(party: Party, copy: Party) -> None:
    """Take the higher CSeq that a party has sent, and the larger shift of the requests to it, so that none is reused.

    During a network partition both nodes send pings, and each request of a party reaches only one node.
    """
    party.cseq = max(party.cseq, copy.cseq)
    if (copy.own_cseq - copy.shift_base, copy.own_cseq) > (party.own_cseq - party.shift_base, party.own_cseq):
        party.own_cseq = copy.own_cseq
        party.shift_base = copy.shift_base
        party.prior_shift = copy.prior_shift


def _copy_leg_state(leg: Party, other_leg: Party) -> None:
    if leg.state != DialogState.EARLY:  # an early leg still waits for its 2xx
        leg.state = DialogState.DELETED if other_leg.state == DialogState.EARLY else other_leg.state
    leg.flags |= other_leg.flags & layout.LEG_FLAG_BYE_SEEN
    leg.ended_at_ms = other_leg.ended_at_ms
    leg.end_reason = other_leg.end_reason


def _derive_state_from_legs(call: DialogView) -> None:
    """Give an answered call the state of its most advanced leg. It ends with the last of its answered legs."""
    legs = call.callees
    if states := [leg.state for leg in legs if leg.is_confirmed]:
        call.state = max(states)
        return
    last = max([leg for leg in legs if leg.answered_at_ms] or legs[:1], key=lambda leg: leg.ended_at_ms)
    draft = bytearray(call.encoded_record)
    end_all_legs(draft, last.end_reason, last.ended_at_ms)
    call.replace_record(bytes(draft))
    call.next_check_at = min(call.ended_ms // 1_000 + _ENDED_DIALOG_RETENTION_S, layout.NO_DEADLINE)


def _copy_pending_byes(call: DialogView, live: DialogView, other: DialogView) -> None:
    """Take the loser's pending BYEs, of which the winner knew nothing. `live` is the winner before it ended."""
    for pending in list_pending_byes(other):
        party = call.find_party(pending.callee_tag, pending.is_caller)
        before = live.find_party(pending.callee_tag, pending.is_caller)
        if party is None or before is None or not before.is_confirmed or not party.is_in_call:
            continue
        if before.own_cseq >= pending.own_cseq:  # the winner's node has used the BYE's CSeq
            mark_bye_pending(party)
        party.flags |= pending_bye_flag(party)
        call.flags |= other.flags & (layout.GATEWAY_BYE_PENDING_FLAGS | layout.FLAG_END_REQUESTED)


# -- the end, if the winner has ended too ------------------------------------------------------------------------------


def with_better_end(winner: bytes, loser: bytes) -> bytes:
    """Return the ended record `winner` with the loser's end of its last leg, if that ranks higher (call_end.py)."""
    call, other = _view(winner), _view(loser)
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
    is_evidence = _has_seen_bye(leg) or leg.ended_at_ms > known_end_ms
    if not is_evidence or call.has_flag(layout.FLAG_END_INFERRED_FROM_TIMEOUT):
        return None
    return CallEnd(leg.ended_at_ms, end.clock_step_ms, leg.end_reason)


# -- forwards and other fields -----------------------------------------------------------------------------------------


def with_highest_field(winner: bytes, name: bytes, value: bytes) -> bytes:
    """Return `winner` with the loser's value of a field with `MergeRule.HIGHEST`, if that is higher."""
    highest = max(value, read_optional_field_value(winner, name), key=lambda each: (len(each.partition(b" ")[0]), each))
    return copy_with_optional_field(winner, name, highest)


def lacks_number_of_gateway(record: bytes) -> bool:
    """Return True if a gateway has answered a call, but this node does not know which number it was sent."""
    if read_optional_field_value(record, CALLED_NUMBER_FIELD):
        return False
    is_routed = bool(read_optional_field_value(record, GATEWAYS_TRIED_FIELD))
    return is_routed and any(leg.is_gateway() for leg in _find_answered_legs(record).values())


def count_forwards(record: bytes) -> int:
    """Return how often the policy has forwarded a call, or has tried to. Parallel forwards do not count."""
    return sum(key.isdigit() for key, _ in decode_pairs(read_optional_field_value(record, FORWARDS_FIELD)))


def _has_missed_failure(winner: bytes, loser: bytes, gateway: bytes) -> bool:
    """Return True if only `loser` knows that a forward has failed, and `gateway` was not among its attempts."""
    attempts = read_optional_field_value(loser, FAILED_ATTEMPTS_FIELD)
    is_later_attempt = len(attempts) > 0 and b'"gateway":"%b"' % gateway not in attempts
    return is_later_attempt and _count_failed_forwards(loser) > _count_failed_forwards(winner)


def _count_failed_forwards(record: bytes) -> int:
    """Count the failed forwards, except those that were given up, which a gateway may still have answered."""
    entries = [entry for key, entry in decode_pairs(read_optional_field_value(record, FORWARDS_FIELD)) if key.isdigit()]
    return sum(b',"code":' in entry and not entry.endswith((b":408}", b":487}")) for entry in entries)


def with_missed_forward(winner: bytes, loser: bytes) -> bytes:
    """Return the answered record `winner` with the payer of a forward that only the node of `loser` knows.

    That node has forwarded the call to a gateway, or has gone on to one after a forward has failed, and the other
    node has received the gateway's 2xx.
    """
    call, other = _view(winner), _view(loser)
    answered_by, called = call.gateways_tried.split(), other.gateways_tried.split()
    if not answered_by or answered_by[-1] not in called:
        return winner
    if count_forwards(loser) <= count_forwards(winner) and not _has_missed_failure(winner, loser, answered_by[-1]):
        return winner
    _copy_fields(call, other, MergeRule.WITH_FORWARD)
    if answered_by[-1] == called[-1] and not call.outgoing_called_number:
        call.outgoing_called_number = other.outgoing_called_number
        call.put(INVOICE_NUMBERS_FIELD, other.get(INVOICE_NUMBERS_FIELD))
    return call.encoded_record
