"""Accessors for the fixed fields of a well-formed, encoded dialog record. Scans use them instead of a view."""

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
    FLAGS_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_HEADER_BYTES,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OWNER_NODE_OFFSET,
    PROFILE_COUNT_OFFSET,
    RECORD_HEADER_BYTES,
    STATE_OFFSET,
)
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u32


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


def read_answered_ms(record: bytes) -> int:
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


def clear_flags(draft: bytearray, flags: int) -> None:
    """Clear `FLAG_…` bits in a copy of a record."""
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) & ~flags)


def read_time_without_clock_jumps_ms(encoded_dialog: bytes, timestamp_offset: int, clock_jump_field: bytes) -> int:
    """Read the wall clock time in ms at `timestamp_offset` of a dialog record, and subtract how far
    the system clock had been adjusted by then. The difference of two such times is a true duration.

    `clock_jump_field` is the optional field that stores the adjustment (clock_steps.py).
    """
    step, wall_ms = (
        read_optional_field_value(encoded_dialog, clock_jump_field),
        get_u64(encoded_dialog, timestamp_offset),
    )
    if len(step) < 8:
        return wall_ms
    step_ms = get_u64(step, 0) if cython.compiled else decode_clock_step(step)  # signed in C
    return wall_ms - step_ms if -_MAX_CLOCK_STEP_MS < step_ms < _MAX_CLOCK_STEP_MS else wall_ms


def read_steady_answer_ms(encoded_dialog: bytes) -> int:
    """Return the time of a call's answer, without the steps of the system clock until then."""
    return read_time_without_clock_jumps_ms(encoded_dialog, ANSWERED_MS_OFFSET, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)
