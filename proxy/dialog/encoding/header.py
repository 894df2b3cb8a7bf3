"""Accessors for the fixed fields of a well-formed, encoded dialog record. They are cheaper than a view."""

from __future__ import annotations

import cython

from proxy.dialog.billing.clock_steps import decode_clock_step
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    DIALOG_ID_EPOCH_OFFSET,
    DIALOG_ID_NODE_OFFSET,
    DIALOG_ID_OFFSET,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    ENDED_MS_OFFSET,
    FLAGS_OFFSET,
    INVITE_BRANCH_HASH_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_ENDED_MS_OFFSET,
    LEG_FLAGS_OFFSET,
    LEG_HEADER_BYTES,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_OWN_CSEQ_TO_CALLER_OFFSET,
    LEG_STATE_OFFSET,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OWNER_NODE_OFFSET,
    PROFILE_COUNT_OFFSET,
    RECORD_HEADER_BYTES,
    REPLICATION_VERSION_OFFSET,
    STATE_OFFSET,
    TIMEOUT_AT_S_OFFSET,
)
from proxy.dialog.encoding.optional_fields import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_START_FIELD,
)

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u16, put_u32, put_u64


_MAX_CLOCK_STEP_MS = 0xFFFF_FFFF_FFFF  # a peer may send any value


def read_state(record: bytes) -> int:
    """Return the call's `DialogState` as a number."""
    return record[STATE_OFFSET]


def count_legs(record: bytes) -> int:
    """Return the number of callee legs."""
    return record[LEG_COUNT_OFFSET]


def count_profiles(record: bytes) -> int:
    """Return the number of profiles that the call has joined."""
    return record[PROFILE_COUNT_OFFSET]


def read_created_ms(record: bytes) -> int:
    """Return the Unix time of the INVITE."""
    return get_u64(record, CREATED_MS_OFFSET)


def read_answered_ms(record: bytes | bytearray) -> int:
    """Return the Unix time of the answer; 0 if there was none."""
    return get_u64(record, ANSWERED_MS_OFFSET)


def read_next_check_s(record: bytes) -> int:
    """Return the Unix time at which the call's next timer is due."""
    return get_u32(record, NEXT_TIMER_CHECK_AT_S_OFFSET)


def read_owner_node(record: bytes) -> int:
    """Return the node that changed the record last."""
    return get_u16(record, OWNER_NODE_OFFSET)


def read_creator_node(record: bytes) -> int:
    """Return the node on which the call began."""
    return get_u16(record, DIALOG_ID_NODE_OFFSET)


def read_ended_ms(record: bytes | bytearray) -> int:
    """Return the Unix time of the call's end; 0 if it has not ended."""
    return get_u64(record, ENDED_MS_OFFSET)


def read_timeout_s(record: bytes) -> int:
    """Return the Unix time at which the call times out."""
    return get_u32(record, TIMEOUT_AT_S_OFFSET)


def read_flags(record: bytes) -> int:
    """Return the call's `FLAG_…` bits."""
    return get_u32(record, FLAGS_OFFSET)


def read_end_reason(record: bytes) -> int:
    """Return the call's `EndReason` as a number."""
    return get_u16(record, END_REASON_OFFSET)


def read_end_code(record: bytes) -> int:
    """Return the status of the INVITE's final response."""
    return get_u16(record, END_STATUS_CODE_OFFSET)


def read_invite_cseq(record: bytes) -> int:
    """Return the CSeq of the INVITE."""
    return get_u32(record, INVITE_CSEQ_OFFSET)


def read_branch_hash(record: bytes) -> int:
    """Return the hash of the INVITE's Via branch."""
    return get_u32(record, INVITE_BRANCH_HASH_OFFSET)


def read_version(record: bytes) -> int:
    """Return the record's replication version."""
    return get_u64(record, REPLICATION_VERSION_OFFSET)


def read_id_number(record: bytes) -> int:
    """Return the number in the dialog ID."""
    return get_u64(record, DIALOG_ID_OFFSET)


def read_id_epoch(record: bytes) -> int:
    """Return the epoch in the dialog ID."""
    return get_u32(record, DIALOG_ID_EPOCH_OFFSET)


def format_cdr_dialog_id(record: bytes) -> str:
    """Return the `did` that the call's CDR has."""
    epoch, number = get_u32(record, DIALOG_ID_EPOCH_OFFSET), get_u64(record, DIALOG_ID_OFFSET)
    return f"{read_creator_node(record):x}.{epoch:x}.{number:x}"


def leg_offset_at(index: int) -> int:
    """Return the `leg` argument that names the callee leg with this index."""
    return RECORD_HEADER_BYTES + index * LEG_HEADER_BYTES


def has_flag(record: bytes, flags: int) -> bool:
    """Return True if the call has any of these `FLAG_…` bits."""
    return get_u32(record, FLAGS_OFFSET) & flags != 0


def has_opensips_id(record: bytes) -> bool:
    """Return True if the number of the dialog ID is in OpenSIPS' format, which is the same on every node."""
    return get_u64(record, DIALOG_ID_OFFSET) >> 63 != 0


# -- legs; `leg` is a result of `leg_offset_at` or `find_leg_offset` ---------------------------------------------------


def read_leg_state(record: bytes, leg: int) -> int:
    """Return a leg's `DialogState` as a number."""
    return record[leg + LEG_STATE_OFFSET]


def has_leg_flag(record: bytes, leg: int, flags: int) -> bool:
    """Return True if a leg has any of these `LEG_FLAG_…` bits."""
    return record[leg + LEG_FLAGS_OFFSET] & flags != 0


def read_leg_answered_ms(record: bytes, leg: int) -> int:
    """Return the Unix time of a leg's answer; 0 if there was none."""
    return get_u64(record, leg + LEG_ANSWERED_MS_OFFSET)


def read_leg_ended_ms(record: bytes, leg: int) -> int:
    """Return the Unix time of a leg's end; 0 if it has not ended."""
    return get_u64(record, leg + LEG_ENDED_MS_OFFSET)


def has_higher_cseq(record: bytes, leg: int, other: bytes, other_leg: int) -> bool:
    """Return True if a leg has seen a later request than its copy in `other`, from a party or from this server."""
    offset = LEG_CALLEE_CSEQ_OFFSET
    while offset <= LEG_OWN_CSEQ_TO_CALLER_OFFSET:
        if get_u32(record, leg + offset) > get_u32(other, other_leg + offset):
            return True
        offset += 4
    return False


# -- changes of a copy of a record -------------------------------------------------------------------------------------


def add_flags(draft: bytearray, flags: int) -> None:
    """Set `FLAG_…` bits."""
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) | flags)


def clear_flags(draft: bytearray, flags: int) -> None:
    """Clear `FLAG_…` bits."""
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) & ~flags)


def write_version(draft: bytearray, owner_node: int, version: int) -> None:
    """Store which node has changed the record, and the change's replication version."""
    put_u16(draft, OWNER_NODE_OFFSET, owner_node)
    put_u64(draft, REPLICATION_VERSION_OFFSET, version)


def write_end_code(draft: bytearray, status: int) -> None:
    """Store the status of the INVITE's final response."""
    put_u16(draft, END_STATUS_CODE_OFFSET, status)


def write_next_check_s(draft: bytearray, due_at: int) -> None:
    """Store the Unix time at which the call's next timer is due."""
    put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, due_at)


def write_own_cseq(draft: bytearray, leg: int, is_to_caller: bool, cseq: int) -> None:
    """Store the CSeq of this server's last request to a party of a leg."""
    put_u32(draft, leg + (LEG_OWN_CSEQ_TO_CALLER_OFFSET if is_to_caller else LEG_OWN_CSEQ_TO_CALLEE_OFFSET), cseq)


# -- times without the steps of the system clock; the difference of two is a true duration -----------------------------


def subtract_clock_step(encoded_dialog: bytes, wall_ms: int, step_field: bytes) -> int:
    """Return one of a record's times without the adjustment that its field `step_field` stores (clock_steps.py)."""
    step = read_optional_field_value(encoded_dialog, step_field)
    if len(step) < 8:
        return wall_ms
    step_ms = get_u64(step, 0) if cython.compiled else decode_clock_step(step)  # signed in C
    return wall_ms - step_ms if -_MAX_CLOCK_STEP_MS < step_ms < _MAX_CLOCK_STEP_MS else wall_ms


def read_steady_start_ms(encoded_dialog: bytes) -> int:
    """Return the time of a call's INVITE, without the steps of the system clock until then."""
    return subtract_clock_step(encoded_dialog, read_created_ms(encoded_dialog), CLOCK_ADJUSTMENT_AT_CALL_START_FIELD)


def read_steady_answer_ms(encoded_dialog: bytes) -> int:
    """Return the time of a call's answer, without the steps of the system clock until then."""
    return subtract_clock_step(encoded_dialog, read_answered_ms(encoded_dialog), CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)


def read_steady_end_ms(encoded_dialog: bytes) -> int:
    """Return the time of a call's end, without the steps of the system clock until then."""
    return subtract_clock_step(encoded_dialog, read_ended_ms(encoded_dialog), CLOCK_ADJUSTMENT_AT_CALL_END_FIELD)
