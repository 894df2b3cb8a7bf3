"""State transitions that SIP messages cause in an encoded dialog record.

Each transition returns a modified copy, or None if nothing changes. `Dialog` commits it.
"""

from __future__ import annotations

import cython

from proxy.dialog.billing.clock_steps import read_system_clock_jump_ms
from proxy.dialog.encoding.layout import (
    ANSWERED_MS_OFFSET,
    CALLER_CONTACT_INDEX,
    CLEANUP_PENDING_FLAGS,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    ENDED_MS_OFFSET,
    ENDED_ONLY_BY_TIMEOUT_FLAGS,
    FLAG_ACK_MISSING,
    FLAG_ANSWER_INFERRED_FROM_BYE,
    FLAG_CALLER_IS_GATEWAY,
    FLAG_CANCEL_CROSSED_2XX,
    FLAG_CANCELLED,
    FLAG_CDR_WRITE_STARTED,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_END_REQUESTED,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_RECORDER_LEG,
    FLAGS_OFFSET,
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
    LEG_FLAG_GATEWAY,
    LEG_FLAG_STORE_SDP,
    LEG_FLAGS_OFFSET,
    LEG_HEADER_BYTES,
    LEG_NAT_ADDRESS_INDEX,
    LEG_ROUTES_INDEX,
    LEG_SDP_INDEX,
    LEG_SOCKET_INDEX,
    LEG_STATE_OFFSET,
    LEG_TAG_INDEX,
    LIFETIME_S_OFFSET,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OWNER_NODE_OFFSET,
    RECORD_HEADER_BYTES,
    REWRITTEN_FROM_URI_INDEX,
    REWRITTEN_TO_URI_INDEX,
    STATE_OFFSET,
    TIMEOUT_AT_S_OFFSET,
)
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
from proxy.dialog.encoding.record import (
    copy_with_added_leg,
    end_all_legs,
    find_leg_offset,
    mutable_copy_with_added_leg,
    read_dialog_string,
    read_leg_field,
    replace_dialog_field,
    replace_leg_field,
)
from proxy.dialog.legs.route_set import extract_route_set_to_callee, has_contact_uri, remote_target
from proxy.dialog.states import DIALOG_EVENT_COUNT, DialogEvent, DialogState, EndReason, transition_table_as_bytes
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.deadlines import (
    FLAGS_NEEDING_CHECK_BEFORE_EXPIRY,
    OPTIONS_PING_FLAGS,
    PING_FLAGS,
    next_dialog_timer_deadline,
)
from proxy.dialog.timers.intervals import ACK_TIMEOUT_S, BYE_RECHECK_INTERVAL_S
from proxy.dialog.timers.renewal_time import read_renewal_time
from proxy.dialog.view import DialogView
from proxy.limits.bounds import MAX_DIALOG_LEGS, MAX_DIALOG_SDP_BYTES, MAX_DIALOG_URI_BYTES
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp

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

_TRANSITION_TABLE = transition_table_as_bytes()
STATE_EARLY = int(DialogState.EARLY)
STATE_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
STATE_CONFIRMED = int(DialogState.CONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
EVENT_INVITE_1XX = int(DialogEvent.INVITE_1XX)
EVENT_INVITE_2XX = int(DialogEvent.INVITE_2XX)
EVENT_INVITE_2XX_AFTER_BYE = int(DialogEvent.INVITE_2XX_AFTER_BYE)
EVENT_ACK = int(DialogEvent.ACK)
EVENT_BYE = int(DialogEvent.BYE)
_END_REASON_CALLEE_BYE = int(EndReason.UPSTREAM_BYE)
_END_REASON_CALLER_BYE = int(EndReason.DOWNSTREAM_BYE)
# Responses to a BYE that end the dialog or its INVITE usage (RFC 5057 §5.1; for 408 and 481, RFC
# 3261 §15.1.1). After any other failure the sender may retry.
_DIALOG_ENDING_STATUSES = frozenset({403, 404, 405, 408, 410, 416, 480, 481, 482, 483, 484, 485, 501, 502, 604})
STATUS_OK = 200
STATUS_REQUEST_TIMEOUT = 408
_SDP_FIRST_BYTE = ord("v")  # every SDP starts with the v= line (RFC 4566 §5.1)
EMPTY_BYTES = b""
# minimum interval between writes that only keep an early dialog alive
_SETUP_TIMEOUT_RESET_INTERVAL_S = 60
_ACK_OVERDUE_MS = 2_000  # the 2xx has been sent three times; an earlier BYE may just have overtaken the ACK
_GATEWAY_CALLER_FLAG = cython.declare(cython.uint, FLAG_CALLER_IS_GATEWAY)
_GATEWAY_CALLEE_FLAG = cython.declare(cython.uint, LEG_FLAG_GATEWAY)
_FLAGS_WITHOUT_DEFAULT_PINGS = cython.declare(cython.uint, PING_FLAGS | FLAG_RECORDER_LEG)


@cython.freelist(2)
@cython.no_gc
@cython.cclass
class CalleeResponse:
    """A callee's response to an INVITE, with the socket and destination of its branch.

    `contact` is the callee's Contact if it was rewritten. The callee's public address is given if
    it differs from the Contact because of NAT. The flags are `LEG_FLAG_*` bits for the dialog leg.
    """

    response: Message
    local_socket_address: bytes
    branch_destination: bytes
    contact: bytes
    public_address_behind_nat: bytes
    dialog_leg_flags: int


def extract_sdp_to_store(message: Message) -> bytes:
    """Return a message's SDP, or empty bytes if it has none or it is too long to store."""
    start, end = message.body_start, message.body_end
    if start == end:
        return EMPTY_BYTES
    data = message.data
    is_sdp_only = data[start] == _SDP_FIRST_BYTE  # a multipart body starts with a boundary instead
    text = data[start:end] if is_sdp_only else extract_sdp(message)
    return text if len(text) <= MAX_DIALOG_SDP_BYTES else EMPTY_BYTES


def was_call_setup_timer_restarted_recently(record: bytes, store: DialogStore) -> bool:
    """Return True if an unanswered call's setup timeout was restarted within the last minute.

    The record then needs no write just to show that the call is still being handled.
    """
    min_remaining_s = store.rules.setup_timeout_s - _SETUP_TIMEOUT_RESET_INTERVAL_S
    return get_u32(record, NEXT_TIMER_CHECK_AT_S_OFFSET) > store.wall + min_remaining_s


def apply_1xx_to_dialog(
    record: bytes, store: DialogStore, dialog_id: bytes, callee: CalleeResponse
) -> bytearray | None:
    """Return a copy of the encoded dialog record, updated for a callee's
    provisional response to the INVITE. Return None if nothing changes.
    """
    p = record
    response = callee.response
    state = p[STATE_OFFSET]
    next_state = _TRANSITION_TABLE[state * DIALOG_EVENT_COUNT + EVENT_INVITE_1XX]
    tag = response.to_tag
    if not next_state:
        return None
    leg = find_leg_offset(record, tag) if tag else -1
    if leg < 0 and tag and p[LEG_COUNT_OFFSET] < MAX_DIALOG_LEGS:
        draft = mutable_copy_with_added_leg(
            record,
            STATE_EARLY,
            get_u32(p, INVITE_CSEQ_OFFSET),
            0,
            tag,
            callee.contact or remote_target(response),
            extract_route_set_to_callee(response, dialog_id),
            callee.local_socket_address,
            callee.branch_destination,
            callee.public_address_behind_nat,
        )
        draft[RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES + LEG_FLAGS_OFFSET] = callee.dialog_leg_flags
    # the callee had rejected the call and is called again
    elif leg >= 0 and p[leg + LEG_STATE_OFFSET] == STATE_DELETED:
        draft = mutable_copy(record)
        draft[leg + LEG_STATE_OFFSET] = STATE_EARLY
    elif next_state == state and was_call_setup_timer_restarted_recently(record, store):
        return None
    else:
        draft = mutable_copy(record)
    draft[STATE_OFFSET] = next_state
    put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, store.wall + store.rules.setup_timeout_s)
    return draft


def _reuse_leg(record: bytes, leg: int, texts: tuple[bytes, ...]) -> bytes:
    """Give a leg another callee's tag, Contact, route set, socket, destination and NAT address."""
    fields = LEG_TAG_INDEX, LEG_CONTACT_INDEX, LEG_ROUTES_INDEX, LEG_SOCKET_INDEX, LEG_DESTINATION_INDEX
    for field, text in zip((*fields, LEG_NAT_ADDRESS_INDEX), texts, strict=True):
        record = replace_leg_field(record, leg, field, text)
    return record


def apply_2xx_to_dialog(
    record: bytes, store: DialogStore, dialog_id: bytes, callee: CalleeResponse, is_cancelled: bool
) -> bytearray | None:
    """Return a copy of the dialog record updated for a callee's 2xx to the INVITE, or None if
    nothing changes. `is_cancelled` is True after a CANCEL."""
    p = record
    response, contact, address = callee.response, callee.contact, callee.public_address_behind_nat
    socket, destination = callee.local_socket_address, callee.branch_destination
    leg = find_leg_offset(record, response.to_tag)
    if not contact and not (leg >= 0 and has_contact_uri(response, _leg_contact(record, leg))):
        contact = remote_target(response)
    routes, event = extract_route_set_to_callee(response, dialog_id), EVENT_INVITE_2XX
    if get_u32(p, FLAGS_OFFSET) & FLAG_CDR_WRITE_STARTED:  # the dialog can no longer be revived
        return None
    is_second_answer = p[STATE_OFFSET] == STATE_DELETED and _has_other_answered_leg(record, leg, 0)
    if is_second_answer and _has_other_answered_leg(record, leg, LEG_FLAG_GATEWAY):
        return None  # the CDR must keep the times that the gateway bills
    if leg >= 0:
        if p[leg + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN:
            event = EVENT_INVITE_2XX_AFTER_BYE
        if get_u64(p, leg + LEG_ANSWERED_MS_OFFSET):
            return None  # a retransmission, possibly crossing the BYE
        if not _TRANSITION_TABLE[p[leg + LEG_STATE_OFFSET] * DIALOG_EVENT_COUNT + event]:
            return None
        if contact and _leg_contact(record, leg) != contact:
            record = replace_leg_field(record, leg, LEG_CONTACT_INDEX, contact)
        if read_leg_field(record, leg, LEG_ROUTES_INDEX) != routes:
            record = replace_leg_field(record, leg, LEG_ROUTES_INDEX, routes)
        if address and read_leg_field(record, leg, LEG_NAT_ADDRESS_INDEX) != address:
            record = replace_leg_field(record, leg, LEG_NAT_ADDRESS_INDEX, address)
    elif p[LEG_COUNT_OFFSET] < MAX_DIALOG_LEGS:
        leg = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES
        cseq, tag = get_u32(p, INVITE_CSEQ_OFFSET), response.to_tag
        record = copy_with_added_leg(
            record, STATE_AWAITING_ACK, cseq, 0, tag, contact, routes, socket, destination, address
        )
    else:
        leg = _find_reusable_leg(record)
        if leg < 0:
            return None
        record = _reuse_leg(record, leg, (response.to_tag, contact, routes, socket, destination, address))
    if callee.dialog_leg_flags & LEG_FLAG_STORE_SDP:
        record = replace_leg_field(record, leg, LEG_SDP_INDEX, extract_sdp_to_store(response))
    draft = mutable_copy(record)
    draft[leg + LEG_STATE_OFFSET] = STATE_AWAITING_ACK
    draft[leg + LEG_FLAGS_OFFSET] |= callee.dialog_leg_flags
    put_u64(draft, leg + LEG_ANSWERED_MS_OFFSET, store.wall_ms)
    if _TRANSITION_TABLE[p[STATE_OFFSET] * DIALOG_EVENT_COUNT + event]:
        _add_default_pings(draft, store, leg)
        _mark_answered(draft, store, response.status, is_cancelled)
        if is_second_answer:
            put_u64(draft, ANSWERED_MS_OFFSET, get_u64(record, ANSWERED_MS_OFFSET))
    if event == EVENT_INVITE_2XX_AFTER_BYE and (store.rules.replicated or callee.dialog_leg_flags & LEG_FLAG_GATEWAY):
        # The 2xx may be delayed, or a peer has seen it before. If not, the caller or this server sends BYE again.
        return apply_bye_response_to_dialog(
            immutable_copy(draft), store, leg, True, 0, STATUS_OK, store.wall_ms, is_cancelled
        )
    return draft


def _has_other_answered_leg(record: bytes, own_leg: int, flags: int) -> bool:
    """Return True if a leg with all these flags has been answered, apart from the one at the offset `own_leg`."""
    for index in range(record[LEG_COUNT_OFFSET]):
        leg = RECORD_HEADER_BYTES + index * LEG_HEADER_BYTES
        has_flags = record[leg + LEG_FLAGS_OFFSET] & flags == flags
        if leg != own_leg and has_flags and get_u64(record, leg + LEG_ANSWERED_MS_OFFSET):
            return True
    return False


def _leg_contact(record: bytes, leg_offset: int) -> bytes:
    """Return the stored remote target of a callee leg."""
    return read_leg_field(record, leg_offset, LEG_CONTACT_INDEX)


def _find_reusable_leg(record: bytes) -> int:
    """Return the offset of an unanswered callee leg that may be overwritten, or -1 if none.

    A 2xx uses it when the dialog record has no room for another leg. Otherwise a callee could
    create many early dialogs and then answer without being tracked or billed.
    """
    p = record
    offset = RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES - LEG_HEADER_BYTES
    while offset >= RECORD_HEADER_BYTES and get_u64(p, offset + LEG_ANSWERED_MS_OFFSET):
        offset -= LEG_HEADER_BYTES
    return offset if offset >= RECORD_HEADER_BYTES else -1


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(  # type: ignore[untyped-decorator]
    draft=bytearray, store=DialogStore, leg_offset=cython.Py_ssize_t, p=cython.p_uchar, flags=cython.uint
)
def _add_default_pings(draft: bytearray, store: DialogStore, leg_offset: int) -> None:
    """Turn on pings to both parties of a call with a gateway, unless the policy has chosen the pings."""
    p = draft
    flags = get_u32(p, FLAGS_OFFSET)
    has_gateway = flags & _GATEWAY_CALLER_FLAG or p[leg_offset + LEG_FLAGS_OFFSET] & _GATEWAY_CALLEE_FLAG
    if has_gateway and not flags & _FLAGS_WITHOUT_DEFAULT_PINGS and store.rules.timer_settings.pings_gateway_calls:
        put_u32(p, FLAGS_OFFSET, flags | OPTIONS_PING_FLAGS)


def _mark_answered(mutable_record: bytearray, store: DialogStore, status: int, is_cancelled: bool) -> None:
    """Mark the dialog record as answered after the first 2xx, and start the timer for the maximum call duration."""
    p = mutable_record
    mutable_record[STATE_OFFSET] = STATE_AWAITING_ACK
    timeout_at = store.wall + get_u32(p, LIFETIME_S_OFFSET)
    put_u64(p, ANSWERED_MS_OFFSET, store.wall_ms)
    put_u64(p, ENDED_MS_OFFSET, 0)
    put_u32(p, TIMEOUT_AT_S_OFFSET, timeout_at)
    put_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET, min(timeout_at, store.wall + ACK_TIMEOUT_S))
    if not get_u32(p, FLAGS_OFFSET) & FLAG_END_REQUESTED:
        put_u16(p, END_REASON_OFFSET, 0)
    put_u16(p, END_STATUS_CODE_OFFSET, status)
    flags = get_u32(p, FLAGS_OFFSET) & ~(ENDED_ONLY_BY_TIMEOUT_FLAGS | FLAG_ANSWER_INFERRED_FROM_BYE)
    put_u32(p, FLAGS_OFFSET, flags | FLAG_CANCEL_CROSSED_2XX | FLAG_CANCELLED if is_cancelled else flags)
    schedule_next_dialog_timer(mutable_record, store)


def schedule_next_dialog_timer(mutable_record: bytearray, store: DialogStore) -> None:
    """Set the time of a dialog's next timer check, if the periodic scan of the dialog table must
    handle the dialog before its lifetime expires.

    An earlier check is needed if the dialog has keepalive pings or another timer. It is also needed
    if the dialog must be ended because a CANCEL has crossed its 2xx. The record is changed in
    place.
    """
    _schedule_timers_of_flags(mutable_record, store)
    p = mutable_record
    renewal_time = read_renewal_time(immutable_copy(mutable_record))
    if 0 < renewal_time < get_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET):
        put_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET, renewal_time)


def _schedule_timers_of_flags(mutable_record: bytearray, store: DialogStore) -> None:
    p = mutable_record
    flags = get_u32(p, FLAGS_OFFSET) & FLAGS_NEEDING_CHECK_BEFORE_EXPIRY
    if not flags:
        return
    intervals = store.rules.timer_settings
    if flags & ~OPTIONS_PING_FLAGS:
        due_at = next_dialog_timer_deadline(DialogView(b"", bytes(mutable_record)), store.wall, intervals)
    else:
        answered_at = get_u64(p, ANSWERED_MS_OFFSET) // 1000
        interval = intervals.options_ping_interval_s
        due_at = answered_at + ((store.wall - answered_at) // interval + 1) * interval
        if 0 < get_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET) < due_at:
            return
    put_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET, due_at)


def apply_ack_to_dialog(
    record: bytes, store: DialogStore, leg_offset: int, has_missed_2xx: bool, is_cancelled: bool
) -> bytearray | None:
    """Return a copy of the encoded dialog record, updated for the ACK of a 2xx. Return None if nothing changes.

    `has_missed_2xx` is True if the leg counts as answered only because of this ACK.
    """
    p = record
    if not _TRANSITION_TABLE[p[leg_offset + LEG_STATE_OFFSET] * DIALOG_EVENT_COUNT + EVENT_ACK]:
        return None
    # the BYE was applied first
    if has_missed_2xx and p[leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN:
        bye_ms = get_u64(p, leg_offset + LEG_ENDED_MS_OFFSET) or store.wall_ms
        return apply_bye_response_to_dialog(record, store, leg_offset, True, 0, STATUS_OK, bye_ms, is_cancelled)
    draft = mutable_copy(record)
    draft[leg_offset + LEG_STATE_OFFSET] = STATE_CONFIRMED
    if _TRANSITION_TABLE[p[STATE_OFFSET] * DIALOG_EVENT_COUNT + EVENT_ACK]:
        draft[STATE_OFFSET] = STATE_CONFIRMED
        put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, get_u32(p, TIMEOUT_AT_S_OFFSET))
        schedule_next_dialog_timer(draft, store)
    return draft


def is_bye_successful(status: int) -> bool:
    """Return True if this final response to a BYE ends the dialog, as 2xx, 408 and 481 do."""
    return status < 300 or status in _DIALOG_ENDING_STATUSES


def apply_bye_response_to_dialog(
    record: bytes,
    store: DialogStore,
    leg_offset: int,
    from_caller: bool,
    cseq: int,
    status: int,
    bye_received_ms: int,
    is_cancelled: bool,
) -> bytearray | None:
    """Return the record updated for a BYE's final response, or None if nothing changes.

    The BYE arrived at `bye_received_ms`; `status` is 408 on timeout. The leg ends if the BYE was accepted or the
    response says that the dialog is gone, and the call ends with its last leg (RFC 3261 §15.1.1). Any other failure
    leaves the leg up, because the sender may have been challenged or used a stale CSeq.
    """
    if leg_offset < 0:
        return None
    is_successful = is_bye_successful(status)
    if is_successful and _bye_implies_missed_2xx(record, store, leg_offset, from_caller):
        record = mark_leg_answered_without_2xx(record, store, leg_offset, bye_received_ms, True)
    p = record
    offset = leg_offset + (LEG_CALLER_CSEQ_OFFSET if from_caller else LEG_CALLEE_CSEQ_OFFSET)
    has_higher_cseq = cseq > get_u32(p, offset)
    state = p[leg_offset + LEG_STATE_OFFSET]
    ends_dialog = is_successful and _TRANSITION_TABLE[state * DIALOG_EVENT_COUNT + EVENT_BYE] != 0
    is_first_bye = is_successful and (p[leg_offset + LEG_FLAGS_OFFSET] & LEG_FLAG_BYE_SEEN) == 0
    if not ends_dialog and not has_higher_cseq and not is_first_bye:
        return None
    draft = mutable_copy(record)
    q = draft
    if has_higher_cseq:
        put_u32(q, offset, cseq)
    if is_successful:
        draft[leg_offset + LEG_FLAGS_OFFSET] |= LEG_FLAG_BYE_SEEN
        # needed when merging with a node that saw the 2xx (replica_merge.py)
        if state == STATE_EARLY:
            put_u64(q, leg_offset + LEG_ENDED_MS_OFFSET, bye_received_ms)
            put_u16(q, leg_offset + LEG_END_REASON_OFFSET, _END_REASON_CALLER_BYE)
    if ends_dialog:
        reason = _END_REASON_CALLER_BYE if from_caller else _END_REASON_CALLEE_BYE
        ended_ms = max(bye_received_ms, get_u64(p, leg_offset + LEG_ANSWERED_MS_OFFSET))
        if ended_ms > bye_received_ms and store.clock_step_ms() != read_system_clock_jump_ms(
            record, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
        ):
            ended_ms = bye_received_ms  # the clock was set back; the duration is corrected for that
        draft[leg_offset + LEG_STATE_OFFSET] = STATE_DELETED
        put_u64(q, leg_offset + LEG_ENDED_MS_OFFSET, ended_ms)
        put_u16(q, leg_offset + LEG_END_REASON_OFFSET, reason)
        if not _count_confirmed_legs(draft):
            if p[LEG_COUNT_OFFSET] > 1:
                ended_ms, reason = _find_last_end(immutable_copy(draft), store.wall_ms, ended_ms, reason)
            mark_dialog_ended(draft, store, reason, ended_ms, is_cancelled)
            # a peer may have received the response
            if status == STATUS_REQUEST_TIMEOUT and store.rules.replicated:
                put_u32(q, FLAGS_OFFSET, get_u32(q, FLAGS_OFFSET) | FLAG_END_INFERRED_FROM_TIMEOUT)
        elif get_u32(q, NEXT_TIMER_CHECK_AT_S_OFFSET) > store.wall + ACK_TIMEOUT_S:
            # the remaining leg may lack its ACK
            put_u32(q, NEXT_TIMER_CHECK_AT_S_OFFSET, store.wall + ACK_TIMEOUT_S)
    return draft


def _find_last_end(record: bytes, now_ms: int, ended_ms: int, reason: int) -> tuple[int, int]:
    """Return the time and the reason of a leg's end, or those of another leg that was up then and has ended later.

    The result of a spare leg's BYE may arrive after the call itself has ended. A time after `now_ms` is from before a
    step of the clock.
    """
    for index in range(record[LEG_COUNT_OFFSET]):
        leg = RECORD_HEADER_BYTES + index * LEG_HEADER_BYTES
        leg_ended_ms = get_u64(record, leg + LEG_ENDED_MS_OFFSET)
        if 0 < get_u64(record, leg + LEG_ANSWERED_MS_OFFSET) <= ended_ms < leg_ended_ms <= now_ms:
            ended_ms, reason = leg_ended_ms, get_u16(record, leg + LEG_END_REASON_OFFSET)
    return ended_ms, reason


def _bye_implies_missed_2xx(record: bytes, store: DialogStore, leg_offset: int, from_caller: bool) -> bool:
    """Return True if a BYE shows that the call was answered although no 2xx is recorded.

    In that case the 2xx passed through another node, whose record has not been replicated yet. A
    callee sends BYE only after answering (RFC 3261 §15), so its BYE always counts. A caller may
    also send BYE to end an early dialog. The caller's BYE therefore counts only if another node
    wrote the record last.
    """
    p = record
    if p[leg_offset + LEG_STATE_OFFSET] != STATE_EARLY:
        return False
    return not from_caller or get_u16(p, OWNER_NODE_OFFSET) != store.rules.node_id


def mark_leg_answered_without_2xx(
    record: bytes, store: DialogStore, leg_offset: int, wall_ms: int, is_inferred: bool
) -> bytes:
    """Return a copy of a dialog record with one callee leg marked as answered at `wall_ms`, which
    is the arrival time of the ACK or of a later request.

    This is for a leg whose 2xx passed through another node, so that this node never saw it. The
    time of the ACK is a good answer time, because the ACK follows the 2xx at once. Set
    `is_inferred` if `wall_ms` is the time of a later request, such as the BYE.
    """
    p = record
    draft = mutable_copy(record)
    draft[leg_offset + LEG_STATE_OFFSET] = STATE_AWAITING_ACK
    if store.rules.replicated:
        draft[leg_offset + LEG_FLAGS_OFFSET] |= LEG_FLAG_2XX_MISSED
    put_u64(draft, leg_offset + LEG_ANSWERED_MS_OFFSET, wall_ms)
    if _TRANSITION_TABLE[p[STATE_OFFSET] * DIALOG_EVENT_COUNT + EVENT_INVITE_2XX]:
        _add_default_pings(draft, store, leg_offset)
        _mark_answered(draft, store, STATUS_OK, False)
        put_u64(draft, ANSWERED_MS_OFFSET, wall_ms)
        if is_inferred:
            put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) | FLAG_ANSWER_INFERRED_FROM_BYE)
    return immutable_copy(draft)


def mark_dialog_ended(
    mutable_record: bytearray, store: DialogStore, reason: int, ended_ms: int, is_cancelled: bool
) -> None:
    """Mark a call and all its legs as ended in the writable dialog record. The record stays in the
    table for a while, so that late messages still match it.
    """
    p = mutable_record
    # In a transfer, this server itself delays the ACK.
    if (
        p[STATE_OFFSET] == STATE_AWAITING_ACK
        and ended_ms >= get_u64(p, ANSWERED_MS_OFFSET) + _ACK_OVERDUE_MS
        and not get_u32(p, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE
    ):
        put_u32(p, FLAGS_OFFSET, get_u32(p, FLAGS_OFFSET) | FLAG_ACK_MISSING)
    end_all_legs(mutable_record, reason, ended_ms)
    pending_flags = get_u32(p, FLAGS_OFFSET) & CLEANUP_PENDING_FLAGS
    put_u32(
        p,
        NEXT_TIMER_CHECK_AT_S_OFFSET,
        store.wall + (BYE_RECHECK_INTERVAL_S if pending_flags else store.rules.ended_dialog_retention_s),
    )
    if is_cancelled:
        put_u32(p, FLAGS_OFFSET, get_u32(p, FLAGS_OFFSET) | FLAG_CANCELLED)


def copy_with_rewritten_uris(record: bytes, contact: bytes, from_uri: bytes, to_uri: bytes) -> bytes:
    """Return a copy of an encoded dialog record that stores the Contact, From and To URIs as they
    were rewritten in the forwarded INVITE. An empty argument means that the URI was not rewritten.
    """
    for field, value in (
        (CALLER_CONTACT_INDEX, contact),
        (REWRITTEN_FROM_URI_INDEX, from_uri),
        (REWRITTEN_TO_URI_INDEX, to_uri),
    ):
        if value and len(value) <= MAX_DIALOG_URI_BYTES and read_dialog_string(record, field) != value:
            record = replace_dialog_field(record, field, value)
    return record


def _count_confirmed_legs(record: bytearray) -> int:
    """Return the number of callee legs that are answered and have not ended."""
    p = record
    count = 0
    offset = RECORD_HEADER_BYTES
    while offset < RECORD_HEADER_BYTES + p[LEG_COUNT_OFFSET] * LEG_HEADER_BYTES:
        if p[offset + LEG_STATE_OFFSET] == STATE_CONFIRMED or p[offset + LEG_STATE_OFFSET] == STATE_AWAITING_ACK:
            count += 1
        offset += LEG_HEADER_BYTES
    return count
