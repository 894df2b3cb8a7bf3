"""Messages of a call whose record, or whose answer, is only on another node.

An ACK proves that a call was answered, and a BYE or a failure response that it has ended. A node
that cannot apply such an *observation* to a record retries for 30 seconds, which covers replication
lag. If a peer is unreachable, it also stores the observation in the dialog table. From there it is
replicated, and every node that has the call's record applies it, however late that is.

A stored observation has the form of a tombstone, so all other code and earlier versions ignore it.
Its flags include `OBSERVATION`, and its key is

    Call-ID, 0, caller's tag, 0, "!<event> <1 if sent by the caller> <dialog ID> <callee's tag>"

The header holds its time as the creation time, its CSeq, its status as the end code, the INVITE's
branch hash, and the clock step (clock_steps.py) in the 8 bytes of the timeout and lifetime.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from proxy.dialog import layout as at
from proxy.dialog.clock_steps import ANSWER_STEP, END_STEP, decode_step, encode_step, read_step
from proxy.dialog.decoded import DialogRecord, decode, encode
from proxy.dialog.dialog import Dialog, make_dialog
from proxy.dialog.ended_call import steady_time
from proxy.dialog.fields import copy_with_extension
from proxy.dialog.outcome import is_outcome_inferred
from proxy.dialog.peer_sync import PeerSyncMarks
from proxy.dialog.record import (
    copy_with_added_leg,
    dialog_key,
    find_leg_offset,
    format_dialog_id,
    read_leg_string,
)
from proxy.dialog.record_checks import is_valid_dialog_key
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.transitions import (
    copy_with_implied_answer,
    mark_dialog_ended,
    record_after_ack,
    record_after_bye_response,
)
from proxy.errors import ShmError
from proxy.limits.bounds import MAX_DIALOG_LEGS
from proxy.shm.cluster_page import PEERS_IN_SYNC
from proxy.shm.words import get_u32, get_u64, put_u16, put_u32, put_u64

RETRY_MS: Final = 30_000
MAX_TABLE_SHARE: Final = 0.9  # of the dialog table; the rest is left for calls
REQUEST_TERMINATED: Final = 487
_KEY_MARK: Final = b"\0!"


class Observation(NamedTuple):
    """An ACK, the response to a BYE, or the failure response to an INVITE."""

    event: int  # `DialogEvent.ACK`, `BYE` or `FAILURE`
    call_id: bytes
    caller_tag: bytes  # without a `did`, the two tags of a BYE may be in either order
    callee_tag: bytes
    from_caller: bool
    did: bytes  # as in the request's Route; a response has none
    time_ms: int
    clock_step_ms: int
    cseq: int = 0
    status: int = 0
    branch_hash: int = 0

    @property
    def key(self) -> bytes:
        """The key under which the observation is stored."""
        name = b"%d %d %b %b" % (self.event, self.from_caller, self.did, self.callee_tag)
        return dialog_key(self.call_id, self.caller_tag) + _KEY_MARK + name


def is_observation(payload: bytes) -> bool:
    """Return True if a record of the dialog table is a stored observation."""
    return get_u32(payload, at.AT_FLAGS) & at.OBSERVATION != 0


def read_observation(key: bytes, payload: bytes) -> Observation | None:
    """Decode a stored observation; return None if it is not one that this version knows."""
    record, (call, _, name) = decode(key, payload), key.partition(_KEY_MARK)
    try:
        call_id, caller_tag = call.split(b"\0")
        event, from_caller, did, callee_tag = name.split(b" ", 3)
        parties = call_id, caller_tag, callee_tag, from_caller == b"1", did
        time = record.created_ms, decode_step(payload[at.AT_TIMEOUT :])
        details = record.invite_cseq, record.end_code, record.invite_branch_hash
        return Observation(DialogEvent(int(event)), *parties, *time, *details)
    except ValueError:
        return None


def on_unplaced_message(dialog: Dialog, event: int, cseq: int, status: int) -> bool:
    """Handle an ACK or BYE that matches no answered leg; return True if it has ended a call."""
    store = dialog.store
    call_id, caller_tag = dialog.key.split(b"\0")[:2]
    callee_tag = read_leg_string(dialog.encoded_record, dialog.callee_leg_offset, at.LEG_TAG)
    parties = call_id, caller_tag, callee_tag, dialog.from_caller, dialog.did
    time = dialog.request_received_ms or store.wall_ms, store.clock_step_ms()
    ended = apply_or_keep(store, Observation(event, *parties, *time, cseq, status))
    return ended is not None


def apply_or_keep(store: DialogStore, seen: Observation) -> Dialog | None:
    """Apply an observation, or else keep it for later. Return the call if this has ended it."""
    is_settled, ended = apply_observation(store, seen)
    if is_settled or (store.peer_state() != PEERS_IN_SYNC and _store(store, seen)):
        return ended
    if 0 <= store.wall_ms - seen.time_ms < RETRY_MS:
        store.retry_until_replicated(partial(apply_or_keep, store, seen))
    return ended


def apply_observation(store: DialogStore, seen: Observation) -> tuple[bool, Dialog | None]:
    """Apply an observation to the record of its call, if this node has one.

    Return whether it is no longer needed, and the call if this has ended it.
    """
    found = _find_call(store, seen)
    if found is None:
        return False, None
    dialog, seen = found
    was_live = dialog.is_live
    dialog.edit_encoded(partial(_record_after, store, seen))
    is_settled = not dialog.commit_failed and _is_settled(dialog.encoded_record, seen)
    return is_settled, dialog if was_live and not dialog.is_live else None


def _store(store: DialogStore, seen: Observation) -> bool:
    """Write an observation to the dialog table; return False if it cannot be stored now."""
    table = store.table
    if not is_valid_dialog_key(seen.key) or table.count >= MAX_TABLE_SHARE * table.capacity:
        return False
    record = DialogRecord(
        seen.key,
        node=store.rules.node,
        state=DialogState.DELETED,
        created_ms=seen.time_ms,
        next_check_at=at.NEVER,
        flags=at.CDR_STARTED | at.CDR_WRITTEN | at.OBSERVATION,
        invite_cseq=seen.cseq,
        invite_branch_hash=seen.branch_hash,
        end_code=seen.status,
    )
    draft = bytearray(encode(record))
    draft[at.AT_TIMEOUT : at.AT_DUE] = encode_step(seen.clock_step_ms)
    with suppress(ShmError):
        # It is due at once. If the key exists, the first of several retransmissions is kept.
        table.commit(seen.key, 0, store.with_new_version(draft, 0), 0, 0)
        if seen.event != DialogEvent.BYE:
            PeerSyncMarks(table).on_foreign_setup(store.wall_ms)
        return True
    return False


def _find_call(store: DialogStore, seen: Observation) -> tuple[Dialog, Observation] | None:
    """Return an observation's call, and the observation with its tags in that call's order."""
    key = dialog_key(seen.call_id, seen.caller_tag)
    candidates = [(key + b"\0" + seen.did, seen)] if seen.did else []
    candidates.append((key, seen))
    if seen.event == DialogEvent.BYE and not seen.did:
        swapped = seen._replace(
            caller_tag=seen.callee_tag, callee_tag=seen.caller_tag, from_caller=not seen.from_caller
        )
        candidates.append((dialog_key(seen.call_id, seen.callee_tag), swapped))
    for key, each in candidates:
        payload, stamp = store.read_record(key)
        if payload is not None and _belongs_to(each, payload):
            return make_dialog(store, key, payload, stamp), each
    return None


def _belongs_to(seen: Observation, payload: bytes) -> bool:
    """Return True if an observation is about the call in a record with its Call-ID and tag."""
    if seen.event == DialogEvent.FAILURE:
        invite = get_u32(payload, at.AT_INVITE_CSEQ), get_u32(payload, at.AT_BRANCH)
        return invite == (seen.cseq, seen.branch_hash)
    if not seen.did or seen.did == format_dialog_id(payload):
        return True
    # If two nodes have forwarded the INVITE, the parties may use the ID of the other record.
    leg = find_leg_offset(payload, seen.callee_tag)
    return leg >= 0 and get_u64(payload, leg + at.LEG_ANSWERED) > 0


def _is_settled(payload: bytes, seen: Observation) -> bool:
    """Return True if a record reflects an observation, and no better record can replace it."""
    if seen.event == DialogEvent.FAILURE:
        return payload[at.AT_STATE] > DialogState.EARLY
    flags, leg = get_u32(payload, at.AT_FLAGS), find_leg_offset(payload, seen.callee_tag)
    if flags & at.CDR_STARTED:
        return get_u64(payload, at.AT_ANSWERED) > 0 and not is_outcome_inferred(payload)
    is_answered = leg >= 0 and get_u64(payload, leg + at.LEG_ANSWERED) > 0
    return is_answered and not flags & at.ANSWER_INFERRED


def _record_after(store: DialogStore, seen: Observation, payload: bytes) -> bytes | None:
    """Return a record with an observation applied, or None if nothing changes."""
    if get_u32(payload, at.AT_FLAGS) & at.CDR_STARTED:
        return None
    if seen.event == DialogEvent.FAILURE:
        draft = _record_after_failure(store, seen, payload)
    else:
        draft = _record_after_request(store, seen, payload)
    if draft is None:
        return None
    changed = bytes(draft)
    for name, where in ((ANSWER_STEP, at.AT_ANSWERED), (END_STEP, at.AT_ENDED)):
        is_stepped = seen.clock_step_ms or store.clock_step_ms() or read_step(payload, name)
        if is_stepped and get_u64(changed, where) == seen.time_ms != get_u64(payload, where):
            changed = copy_with_extension(changed, name, encode_step(seen.clock_step_ms))
    return changed


def _record_after_failure(
    store: DialogStore, seen: Observation, payload: bytes
) -> bytearray | None:
    """Return an unanswered call's record, ended by the response that a peer has forwarded."""
    flags = get_u32(payload, at.AT_FLAGS)
    is_open = payload[at.AT_STATE] != DialogState.DELETED or flags & at.END_INFERRED
    if get_u64(payload, at.AT_ANSWERED) or not is_open:
        return None
    for name in (b"refuser", b"phrase"):
        payload = copy_with_extension(payload, name, b"")
    draft = bytearray(payload)
    cancelled = seen.status == REQUEST_TERMINATED
    put_u16(draft, at.AT_END_CODE, seen.status)
    put_u32(draft, at.AT_FLAGS, flags & ~at.END_INFERENCE_FLAGS)
    reason = EndReason.CANCELLED if cancelled else EndReason.FAILED
    mark_dialog_ended(draft, store, reason, seen.time_ms, cancelled)
    return draft


def _record_after_request(
    store: DialogStore, seen: Observation, payload: bytes
) -> bytearray | None:
    """Return a record updated for an ACK or a BYE."""
    is_ack, is_over = seen.event == DialogEvent.ACK, payload[at.AT_STATE] == DialogState.DELETED
    leg = find_leg_offset(payload, seen.callee_tag)
    is_answered = leg >= 0 and get_u64(payload, leg + at.LEG_ANSWERED) > 0
    if is_answered and is_ack and _is_before(seen, payload, leg + at.LEG_ANSWERED, ANSWER_STEP):
        payload = _with_answer_time(payload, leg, seen.time_ms)
        return record_after_ack(payload, store, leg, False, False) or bytearray(payload)
    if is_answered and is_over:
        return _with_observed_end(payload, leg, seen)
    if is_over and not _can_revive(payload, seen):
        return None
    if leg < 0:
        if payload[at.AT_LEGS] >= MAX_DIALOG_LEGS:
            return None
        leg = at.HEADER_BYTES + payload[at.AT_LEGS] * at.LEG_BYTES
        cseq, strings = get_u32(payload, at.AT_INVITE_CSEQ), (b"",) * 5
        payload = copy_with_added_leg(
            payload, DialogState.EARLY, cseq, 0, seen.callee_tag, *strings
        )
    if not is_answered and (is_ack or not seen.from_caller):
        payload = _with_missed_answer(store, seen, payload, leg)
    if is_ack:
        return record_after_ack(payload, store, leg, not is_answered, False)
    return record_after_bye_response(
        payload, store, leg, seen.from_caller, seen.cseq, seen.status, seen.time_ms, False
    )


def _can_revive(payload: bytes, seen: Observation) -> bool:
    """Return True if an ACK or BYE shows that an ended call has missed an answer."""
    if seen.event == DialogEvent.BYE and seen.from_caller:
        return False  # it may have ended an early dialog
    if get_u64(payload, at.AT_ANSWERED):  # by voicemail, for example
        return seen.event == DialogEvent.ACK and _is_before(
            seen, payload, at.AT_ANSWERED, ANSWER_STEP
        )
    return is_outcome_inferred(payload)


def _with_missed_answer(store: DialogStore, seen: Observation, payload: bytes, leg: int) -> bytes:
    """Return a record in which a leg is answered, even if this node has given that leg up."""
    draft, answered_ms = bytearray(payload), get_u64(payload, at.AT_ANSWERED)
    if payload[leg + at.LEG_STATE] == DialogState.DELETED:  # its BYE is applied again
        draft[leg + at.LEG_FLAGS] &= ~at.LEG_HAS_BYE
    is_ack = seen.event == DialogEvent.ACK
    if is_ack and seen.time_ms < answered_ms:
        put_u64(draft, at.AT_ANSWERED, seen.time_ms)
    return copy_with_implied_answer(bytes(draft), store, leg, seen.time_ms, not is_ack)


def _is_before(seen: Observation, payload: bytes, where: int, step_name: bytes) -> bool:
    """Return True if an observation is earlier than the time at offset `where` of a record."""
    return seen.time_ms - seen.clock_step_ms < steady_time(payload, where, step_name)


def _with_answer_time(payload: bytes, leg: int, time_ms: int) -> bytes:
    """Replace an answer time, which a BYE or a retransmitted 2xx has set, by that of the ACK."""
    draft = bytearray(payload)
    if get_u64(payload, at.AT_ANSWERED) == get_u64(payload, leg + at.LEG_ANSWERED):
        put_u64(draft, at.AT_ANSWERED, time_ms)
    put_u64(draft, leg + at.LEG_ANSWERED, time_ms)
    put_u32(draft, at.AT_FLAGS, get_u32(payload, at.AT_FLAGS) & ~at.ANSWER_INFERRED)
    return bytes(draft)


def _with_observed_end(payload: bytes, leg: int, seen: Observation) -> bytearray | None:
    """Replace a call's end by an earlier BYE of its last leg; return None if this is none."""
    flags = get_u32(payload, at.AT_FLAGS)
    is_last = get_u64(payload, leg + at.LEG_ENDED) == get_u64(payload, at.AT_ENDED)
    if seen.event != DialogEvent.BYE or not (
        is_last and _is_before(seen, payload, at.AT_ENDED, END_STEP)
    ):
        return None
    reason = EndReason.DOWNSTREAM_BYE if seen.from_caller else EndReason.UPSTREAM_BYE
    draft = bytearray(payload)
    put_u64(draft, at.AT_ENDED, seen.time_ms)
    put_u16(draft, at.AT_END_REASON, reason)
    put_u64(draft, leg + at.LEG_ENDED, seen.time_ms)
    put_u16(draft, leg + at.LEG_END_REASON, reason)
    put_u32(draft, at.AT_FLAGS, flags & ~at.END_INFERENCE_FLAGS)
    return draft
