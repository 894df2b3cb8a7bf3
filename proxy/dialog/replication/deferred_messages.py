"""Handling of ACKs, BYEs and INVITE responses that arrive before their call is replicated.

With several nodes, a message can reach a node that does not yet have the call's dialog record, or
has not yet learned of its 2xx. The message still carries information. An ACK proves that the call
was answered. A 2xx tells where the callee is. A BYE or a failure response proves that the call has
ended.

The node keeps this information as an *observation* (`MessageAwaitingDialog`). It tries to apply the
observation to the record for 30 seconds, which covers replication lag. If a peer is unreachable,
the node also stores the observation in the dialog table. From there it is replicated, and every
node that has the call's record applies it, however late that is.

A stored observation has the form of a tombstone, so all other code ignores it.
Its flags include `FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL`, and its key is

    Call-ID, 0, caller's tag, 0, "!<event> <1 if sent by the caller> <dialog ID> <callee's tag>"

For a 2xx, the fields of `CalleeRoutingInfo` follow in the key, each after a space. If that
makes the key too long, the observation is not stored.

The fields of the record header are reused as follows:

- The creation time holds the time of the message.
- The CSeq holds the message's CSeq, and the end code holds its status.
- The branch hash holds the hash of the INVITE's branch. For a 2xx, that is our own Via branch.
- The 8 bytes of the timeout and lifetime hold the clock step (clock_steps.py).
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from struct import Struct
from typing import Final, NamedTuple

from proxy.dialog.billing.answering_gateway import with_route_of_answer
from proxy.dialog.billing.call_end import CallEnd, observe_end
from proxy.dialog.billing.clock_steps import decode_clock_step, encode_clock_step, read_system_clock_jump_ms
from proxy.dialog.dialog import Dialog, make_dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.header import (
    clear_flags,
    count_legs,
    has_flag,
    leg_offset_at,
    read_answered_ms,
    read_branch_hash,
    read_ended_ms,
    read_flags,
    read_invite_cseq,
    read_leg_answered_ms,
    read_state,
    read_steady_answer_ms,
    read_steady_end_ms,
    subtract_clock_step,
    write_end_code,
)
from proxy.dialog.encoding.optional_fields import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
)
from proxy.dialog.encoding.record import (
    copy_with_added_leg,
    dialog_key,
    displaced_dialog_key,
    find_leg_offset,
    format_dialog_id,
)
from proxy.dialog.encoding.record_checks import is_valid_dialog_key
from proxy.dialog.feature_state.parallel_forwards import assign_callee_by_branch
from proxy.dialog.legs.cseq_shift import set_initial_cseq_shift
from proxy.dialog.replication.outcome_certainty import is_answer_or_hang_up_inferred
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.transitions import (
    apply_ack_to_dialog,
    apply_bye_response_to_dialog,
    mark_dialog_ended,
    mark_leg_answered_without_2xx,
)
from proxy.dialog.view import DialogView
from proxy.errors import ShmError
from proxy.limits.bounds import MAX_DIALOG_LEGS

_DEFERRED_MESSAGE_RETRY_MS: Final = 30_000
_2XX_RETENTION_MS: Final = 35_000  # 64*T1, and the next sweeps
# From a timeout until the failure that its CANCEL causes: the nodes' clocks differ, and the CANCEL may be sent 4 times.
_FAILURE_DELAYS_AFTER_CANCEL_MS: Final = range(-250, 4_000)
MAX_DIALOG_TABLE_FILL_FRACTION: Final = 0.9  # of the dialog table; the rest is left for calls
STATUS_REQUEST_TERMINATED: Final = 487
_CLOCK_STEP_HALVES: Final = Struct("<II")
_MESSAGE_KEY_SEPARATOR: Final = b"\0!"


class CalleeRoutingInfo(NamedTuple):
    """A callee's address, Contact and route set, taken from its 2xx response."""

    destination: bytes
    nat_address: bytes
    contact: bytes
    route_set: bytes  # last, because it may contain spaces


class MessageAwaitingDialog(NamedTuple):
    """A summary of a SIP message that this node could not apply to a dialog record when it arrived.

    This happens in a cluster if the call's record, or the callee's 2xx in it, has not been
    replicated here yet. The summary is kept and applied later, possibly by another node.

    The message is an ACK, a BYE with its response status, or the final response to an INVITE. Each
    of them proves that the call was answered or has ended.
    """

    dialog_event: int  # `DialogEvent.ACK`, `BYE`, `INVITE_2XX` or `INVITE_FAILED`
    call_id: bytes
    caller_tag: bytes  # without a `dialog_id`, the two tags of a BYE may be in either order
    callee_tag: bytes
    from_caller: bool
    dialog_id: bytes  # as in the request's Route; a response has none
    time_ms: int
    wall_clock_adjustment_ms: int
    cseq: int = 0
    status: int = 0
    branch_hash: int = 0
    # only for a 2xx, whose `cseq` is the one the callee saw
    callee_addresses: CalleeRoutingInfo | None = None

    def may_be_retransmitted(self, now_ms: int) -> bool:
        """Return True for a 2xx of which a later copy may yet answer the call, which must then get this one's time."""
        return self.dialog_event == DialogEvent.INVITE_2XX and 0 <= now_ms - self.time_ms < _2XX_RETENTION_MS

    @property
    def steady_time_ms(self) -> int:
        """The time of the message, without the steps of the system clock."""
        return self.time_ms - self.wall_clock_adjustment_ms

    @property
    def dialog_table_key(self) -> bytes:
        """The key under which this ACK, BYE or response is kept in the dialog table until it can be applied."""
        name = b"%d %d %b %b" % (self.dialog_event, self.from_caller, self.dialog_id, self.callee_tag)
        name = b" ".join((name, *(self.callee_addresses or ())))
        return dialog_key(self.call_id, self.caller_tag) + _MESSAGE_KEY_SEPARATOR + name


def is_deferred_message_record(payload: bytes) -> bool:
    """Return True if a dialog table entry is not a call, but an ACK, BYE or response that waits to
    be applied to one.
    """
    return has_flag(payload, layout.FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL)


def decode_deferred_message(key: bytes, payload: bytes) -> MessageAwaitingDialog | None:
    """Decode an ACK, BYE or response that is stored in the dialog table for a later merge. Return
    None if its format is unknown to this version.
    """
    record, (call, _, name) = (decode_dialog_record(key, payload), key.partition(_MESSAGE_KEY_SEPARATOR))
    try:
        call_id, caller_tag = call.split(b"\0")
        event, from_caller, did, callee_tag, *address = name.split(b" ", 7)
        parties = call_id, caller_tag, callee_tag, from_caller == b"1", did
        timestamp = record.created_ms, decode_clock_step(_CLOCK_STEP_HALVES.pack(record.timeout_at, record.lifetime_s))
        details = record.invite_cseq, record.end_code, record.invite_branch_hash
        callee = CalleeRoutingInfo(*address) if address else None
        return MessageAwaitingDialog(DialogEvent(int(event)), *parties, *timestamp, *details, callee)
    except (ValueError, TypeError):
        return None


def on_unmatched_ack_or_bye(dialog: Dialog, event: int, cseq: int, status: int) -> bool:
    """Handle an ACK or BYE for a call leg whose 2xx this node has not recorded. The message is
    applied to the dialog record, or kept until that record has been replicated here. Return True if
    it has ended the call.
    """
    store = dialog.store
    call_id, caller_tag = dialog.key.split(b"\0")[:2]
    callee_tag = dialog.sender().callee_tag
    parties = call_id, caller_tag, callee_tag, dialog.from_caller, dialog.did
    timestamp = dialog.bye_received_ms or store.wall_ms, store.clock_step_ms()
    if event == DialogEvent.ACK and store.may_lack_peer_changes():
        # the 2xx went through the peer, so both nodes are handling calls
        DialogReplicationTimestamps(store.table).record_split_brain_evidence(store.wall_ms)
    ended_dialog = update_dialog_or_defer_message(
        store, MessageAwaitingDialog(event, *parties, *timestamp, cseq, status)
    )
    return ended_dialog is not None


def update_dialog_or_defer_message(store: DialogStore, message: MessageAwaitingDialog) -> Dialog | None:
    """Apply an ACK, BYE or response to its call's dialog record, or keep it for later.

    The message is kept until the record has been replicated to this node. Return the dialog if the
    message has ended the call, and otherwise None.
    """
    is_applied, ended_dialog = apply_deferred_message_to_dialog(store, message)
    if is_applied or (store.may_lack_peer_changes() and _store_deferred_message(store, message)):
        return ended_dialog
    if 0 <= store.wall_ms - message.time_ms < _DEFERRED_MESSAGE_RETRY_MS:
        store.defer_change_until_dialog_arrives(partial(update_dialog_or_defer_message, store, message))
    return ended_dialog


def apply_deferred_message_to_dialog(store: DialogStore, message: MessageAwaitingDialog) -> tuple[bool, Dialog | None]:
    """Apply an earlier ACK, BYE or response to its dialog record, if that has arrived by now.

    Return a pair. The first item is True if `message` need not be kept any longer. The second
    item is the dialog if the message has ended the call, and otherwise None.
    """
    match = _find_call_of_message(store, message)
    if match is None:
        return False, None
    dialog, message = match
    was_live = dialog.is_live
    dialog.update(_copy_updated_for_late_message, message)
    is_applied = not dialog.commit_failed and _is_message_applied_to_record(dialog.encoded_record, message)
    return is_applied, dialog if was_live and not dialog.is_live else None


def apply_deferred_failure(call: Dialog) -> bool:
    """Apply the failure response that a call's INVITE got before its record arrived. Return False if there is none."""
    failure = MessageAwaitingDialog(DialogEvent.INVITE_FAILED, call.call_id, call.caller.tag, b"", False, b"", 0, 0)
    payload = call.store.read_record(failure.dialog_table_key)[0]
    stored = None if payload is None else decode_deferred_message(failure.dialog_table_key, payload)
    return stored is not None and apply_deferred_message_to_dialog(call.store, stored)[0]


def _store_deferred_message(store: DialogStore, unmatched: MessageAwaitingDialog) -> bool:
    """Store an ACK, BYE or response in the dialog table, so that the node with the call applies it.
    Return False if it cannot be stored now.
    """
    table = store.table
    if (
        not is_valid_dialog_key(unmatched.dialog_table_key)
        or table.count >= MAX_DIALOG_TABLE_FILL_FRACTION * table.capacity
    ):
        return False
    record = DialogRecord(
        unmatched.dialog_table_key,
        node=store.rules.node_id,
        state=DialogState.DELETED,
        created_ms=unmatched.time_ms,
        next_check_at=layout.NO_DEADLINE,
        flags=layout.FLAG_CDR_WRITE_STARTED | layout.FLAG_CDR_WRITTEN | layout.FLAG_HOLDS_MESSAGE_OF_UNKNOWN_CALL,
        invite_cseq=unmatched.cseq,
        invite_branch_hash=unmatched.branch_hash,
        end_code=unmatched.status,
    )
    record.timeout_at, record.lifetime_s = _CLOCK_STEP_HALVES.unpack(
        encode_clock_step(unmatched.wall_clock_adjustment_ms)
    )
    draft = bytearray(encode_dialog_record(record))
    with suppress(ShmError):
        # The record is due at once. If the key exists, the first of several retransmissions is
        # kept.
        table.commit(unmatched.dialog_table_key, 0, store.encode_with_new_version(draft, 0), 0, 0)
        if unmatched.dialog_event != DialogEvent.BYE:
            DialogReplicationTimestamps(table).record_split_brain_evidence(store.wall_ms)
        return True
    return False


def _find_call_of_message(
    store: DialogStore, unmatched: MessageAwaitingDialog
) -> tuple[Dialog, MessageAwaitingDialog] | None:
    """Find the dialog of an ACK, BYE or response that matched no dialog record when it arrived.

    Return (dialog, message), or None if there is still no such dialog. The returned message is
    normally `unmatched` itself. A BYE without a dialog ID may come from either party, so its caller
    and callee tags are swapped if the dialog matches only that way.
    """
    key = dialog_key(unmatched.call_id, unmatched.caller_tag)
    candidates = [(displaced_dialog_key(key, unmatched.dialog_id), unmatched)] if unmatched.dialog_id else []
    candidates.append((key, unmatched))
    if unmatched.dialog_event == DialogEvent.BYE and not unmatched.dialog_id:
        swapped = unmatched._replace(
            caller_tag=unmatched.callee_tag, callee_tag=unmatched.caller_tag, from_caller=not unmatched.from_caller
        )
        candidates.append((dialog_key(unmatched.call_id, unmatched.callee_tag), swapped))
    for key, item in candidates:
        payload, cas_token = store.read_record(key)
        if payload is not None and _belongs_to_call(item, payload):
            return make_dialog(store, key, payload, cas_token), item
    return None


def _belongs_to_call(unmatched: MessageAwaitingDialog, payload: bytes) -> bool:
    """Return True if an ACK, BYE or response belongs to the call in the dialog record `payload`.

    The Call-ID and tag are already known to match.
    """
    if unmatched.dialog_event == DialogEvent.INVITE_FAILED:
        invite = (read_invite_cseq(payload), read_branch_hash(payload))
        return invite == (unmatched.cseq, unmatched.branch_hash)
    if not unmatched.dialog_id or unmatched.dialog_id == format_dialog_id(payload):
        return True
    # If two nodes have forwarded the INVITE, the parties may use the ID of the other record.
    leg = find_leg_offset(payload, unmatched.callee_tag)
    return leg >= 0 and read_leg_answered_ms(payload, leg) > 0


def _is_message_applied_to_record(payload: bytes, unmatched: MessageAwaitingDialog) -> bool:
    """Return True if a dialog record already contains the effect of an ACK, BYE or response.

    The message `unmatched` then need not be kept. The result is False while a peer's copy could
    still replace the record `payload` and undo that effect.
    """
    if unmatched.dialog_event == DialogEvent.INVITE_FAILED:
        return read_state(payload) > DialogState.EARLY
    flags, leg = (read_flags(payload), find_leg_offset(payload, unmatched.callee_tag))
    if flags & layout.FLAG_CDR_WRITE_STARTED:
        return read_answered_ms(payload) > 0 and not is_answer_or_hang_up_inferred(payload)
    is_answered = leg >= 0 and read_leg_answered_ms(payload, leg) > 0
    return is_answered and not flags & layout.FLAG_ANSWER_INFERRED_FROM_BYE


def _copy_updated_for_late_message(dialog: Dialog, unmatched: MessageAwaitingDialog) -> bytearray | None:
    """Return a call's record updated for an ACK, BYE or response that is applied late; None if nothing changes."""
    store, payload = dialog.store, dialog.encoded_record
    if has_flag(payload, layout.FLAG_CDR_WRITE_STARTED):
        return None
    if unmatched.callee_addresses is not None:
        draft = _copy_updated_for_peer_2xx(unmatched, unmatched.callee_addresses, payload)
    elif unmatched.dialog_event == DialogEvent.INVITE_FAILED:
        draft = _copy_ended_by_failure_response(store, unmatched, payload)
    else:
        draft = _copy_updated_for_ack_or_bye(store, unmatched, payload)
    if draft is None:
        return None
    updated = with_route_of_answer(bytes(draft))
    for name, read_time_ms in (
        (CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD, read_answered_ms),
        (CLOCK_ADJUSTMENT_AT_CALL_END_FIELD, read_ended_ms),
    ):
        has_clock_step = (
            unmatched.wall_clock_adjustment_ms or store.clock_step_ms() or read_system_clock_jump_ms(payload, name)
        )
        if has_clock_step and read_time_ms(updated) == unmatched.time_ms != read_time_ms(payload):
            updated = copy_with_optional_field(updated, name, encode_clock_step(unmatched.wall_clock_adjustment_ms))
    return bytearray(updated)


def _copy_updated_for_peer_2xx(
    answer: MessageAwaitingDialog, address: CalleeRoutingInfo, payload: bytes
) -> bytearray | None:
    """Return a dialog record updated for a 2xx that another node has seen; None if unchanged.

    `answer` is the 2xx, and `payload` is the current record. The record gets the callee's address
    from `address`. If the 2xx is older than the recorded answer time, its time becomes the answer
    time.
    """
    updated = _copy_with_callee_address(payload, answer, address) or payload
    updated = _copy_with_earlier_answer(updated, answer) or updated
    return None if updated is payload else bytearray(updated)


def _copy_with_callee_address(
    payload: bytes, answer: MessageAwaitingDialog, address: CalleeRoutingInfo
) -> bytes | None:
    """Return a copy of the dialog record `payload` that has the callee's address, Contact and route set.

    These values are in `address`, and come from the callee's 2xx, which `answer` describes. Return
    None if the call has ended without this answer, or the callee's leg already has an address. The leg
    is marked as answered only when the ACK is applied.
    """
    call = DialogView(dialog_key(answer.call_id, answer.caller_tag), payload)
    callee = call.find_party(answer.callee_tag)
    if callee is None and len(call.callees) < MAX_DIALOG_LEGS:
        callee = call.add_callee(answer.callee_tag)
    if callee is None or callee.address or not (call.is_live or callee.answered_at_ms):
        return None
    callee.address, callee.nat_address, callee.contact, callee.route_set = address
    callee.socket = callee.socket or call.caller.socket
    if answer.cseq > call.invite_cseq:  # after trunk authentication
        set_initial_cseq_shift(callee, call.invite_cseq, answer.cseq)
    assign_callee_by_branch(call, answer.branch_hash, answer.callee_tag)
    return call.encoded_record


def _copy_ended_by_failure_response(
    store: DialogStore, unmatched: MessageAwaitingDialog, payload: bytes
) -> bytearray | None:
    """Return a copy of a dialog record, ended by a failure response that another node forwarded.

    `unmatched` is that response. The result is None if the call was answered or is already known to
    have ended. It is also None for this server's own INVITE to a transfer target, because no caller has got the
    response, and the server may have tried again with credentials or another gateway.

    A failure just after a timeout does not replace it. It is the callee's response to the CANCEL of that timeout, and
    the caller has probably got the timeout's response first. The end stays inferred.
    """
    flags = read_flags(payload)
    if flags & layout.FLAG_HAS_BRIDGE_STATE:
        return None
    if read_answered_ms(payload):
        return None
    if read_state(payload) == DialogState.DELETED:
        delay_ms = unmatched.steady_time_ms - read_steady_end_ms(payload)
        if not flags & layout.FLAG_END_INFERRED_FROM_TIMEOUT or delay_ms in _FAILURE_DELAYS_AFTER_CANCEL_MS:
            return None
    for name in (REJECTED_BY_FIELD, REJECTION_PHRASE_FIELD):
        payload = copy_with_optional_field(payload, name, b"")
    draft = bytearray(payload)
    is_cancelled = unmatched.status == STATUS_REQUEST_TERMINATED
    write_end_code(draft, unmatched.status)
    clear_flags(draft, layout.ENDED_ONLY_BY_TIMEOUT_FLAGS)
    reason = EndReason.CANCELLED if is_cancelled else EndReason.FAILED
    mark_dialog_ended(draft, store, reason, unmatched.time_ms, is_cancelled)
    return draft


def _copy_updated_for_ack_or_bye(
    store: DialogStore, unmatched: MessageAwaitingDialog, payload: bytes
) -> bytearray | None:
    """Apply an ACK or BYE to a copy of the dialog record `payload`, and return the copy; None if
    nothing changes. The message could not be applied when it arrived.
    """
    is_ack = unmatched.dialog_event == DialogEvent.ACK
    has_ended = read_state(payload) == DialogState.DELETED
    leg = find_leg_offset(payload, unmatched.callee_tag)
    is_answered = leg >= 0 and read_leg_answered_ms(payload, leg) > 0
    if is_ack and (corrected := _copy_with_earlier_answer(payload, unmatched)):
        return apply_ack_to_dialog(corrected, store, leg, False, False) or bytearray(corrected)
    if is_answered and has_ended:
        return None if is_ack else _copy_with_observed_bye(payload, unmatched)
    if has_ended and not _proves_ended_call_was_answered(payload, unmatched):
        return None
    if leg < 0:
        if count_legs(payload) >= MAX_DIALOG_LEGS:
            return None
        leg = leg_offset_at(count_legs(payload))
        cseq, strings = read_invite_cseq(payload), (b"",) * 5
        payload = copy_with_added_leg(payload, DialogState.EARLY, cseq, 0, unmatched.callee_tag, *strings)
    if not is_answered and (is_ack or not unmatched.from_caller):
        payload = _copy_with_leg_marked_answered(store, unmatched, payload, leg)
    if is_ack:
        return apply_ack_to_dialog(payload, store, leg, not is_answered, False)
    return apply_bye_response_to_dialog(
        payload, store, leg, unmatched.from_caller, unmatched.cseq, unmatched.status, unmatched.time_ms, False
    )


def _proves_ended_call_was_answered(payload: bytes, unmatched: MessageAwaitingDialog) -> bool:
    """Return True if an ACK or BYE proves that the callee answered. The dialog record `payload`
    shows the call as ended, and lacks that callee's 2xx.
    """
    if unmatched.dialog_event == DialogEvent.BYE and unmatched.from_caller:
        return False  # it may have ended an early dialog
    is_ack = unmatched.dialog_event == DialogEvent.ACK
    if read_answered_ms(payload):  # another callee, such as voicemail, has answered
        return is_ack and unmatched.steady_time_ms < read_steady_answer_ms(payload)
    # The failure of another branch ends nothing for a caller that has already acknowledged a 2xx.
    is_older = unmatched.steady_time_ms < read_steady_end_ms(payload)
    return is_answer_or_hang_up_inferred(payload) or (is_ack and is_older)


def _copy_with_leg_marked_answered(
    store: DialogStore, unmatched: MessageAwaitingDialog, payload: bytes, leg_offset: int
) -> bytes:
    """Return a copy of a dialog record in which a callee's leg is marked as answered.

    This node did not see the 2xx, but the ACK or BYE `unmatched` proves that there was one. The leg
    is marked even if this node has already ended it.
    """
    is_ack = unmatched.dialog_event == DialogEvent.ACK
    is_first_answer = is_ack and unmatched.time_ms < read_answered_ms(payload)
    if is_first_answer:
        payload = _copy_without_route_of_later_answer(payload)
    call = DialogView(b"", payload)
    callee = call.find_party(unmatched.callee_tag)
    assert callee is not None
    if callee.state == DialogState.DELETED:  # the leg's BYE is applied again
        callee.flags &= ~layout.LEG_FLAG_BYE_SEEN
    if is_first_answer:
        call.answered_ms = unmatched.time_ms
    return mark_leg_answered_without_2xx(call.encoded_record, store, leg_offset, unmatched.time_ms, not is_ack)


def _copy_without_route_of_later_answer(payload: bytes) -> bytes:
    """Remove the last gateway and its number from a record, if a gateway such as voicemail has answered the call."""
    call = DialogView(b"", payload)
    if not any(callee.answered_at_ms and callee.is_gateway() for callee in call.callees):
        return payload
    call.gateways_tried = call.gateways_tried.rpartition(b" ")[0]
    call.outgoing_called_number = b""
    return call.encoded_record


def _copy_with_earlier_answer(payload: bytes, message: MessageAwaitingDialog) -> bytes | None:
    """Return a copy of a dialog record in which a leg was answered at the time of this 2xx or ACK.

    This corrects an answer time that was estimated from a BYE or a retransmitted 2xx. Return None if the leg is not
    answered, or if the message is not earlier.
    """
    call = DialogView(b"", payload)
    callee = call.find_party(message.callee_tag)
    if callee is None or not callee.answered_at_ms:
        return None
    if message.steady_time_ms >= subtract_clock_step(
        payload, callee.answered_at_ms, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
    ):
        return None
    if call.answered_ms == callee.answered_at_ms:
        call.answered_ms = message.time_ms
    callee.answered_at_ms = message.time_ms
    call.flags &= ~layout.FLAG_ANSWER_INFERRED_FROM_BYE
    return call.encoded_record


def _copy_with_observed_bye(payload: bytes, bye: MessageAwaitingDialog) -> bytearray | None:
    """Return a copy of an ended call's record that ends with this BYE, or None if the recorded end stays.

    The BYE must belong to the leg that ended last. One that came after the recorded end must have been accepted,
    because it shows nothing otherwise.
    """
    call = DialogView(b"", payload)
    leg = call.find_party(bye.callee_tag)
    assert leg is not None
    end = CallEnd.from_bye(bye.time_ms, bye.wall_clock_adjustment_ms, bye.from_caller, has_response=True)
    is_evidence = bye.status < 300 or end.steady_time_ms < CallEnd.from_record(call).steady_time_ms
    is_changed = is_evidence and leg.ended_at_ms == call.ended_ms and observe_end(call, end, [leg])
    return bytearray(call.encoded_record) if is_changed else None
