"""Accessors for the fixed fields of a well-formed, encoded dialog record. Other packages use no byte offsets."""

from __future__ import annotations

import cython

from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    DIALOG_ID_EPOCH_OFFSET,
    DIALOG_ID_NODE_OFFSET,
    DIALOG_ID_OFFSET,
    END_REASON_OFFSET,
    ENDED_MS_OFFSET,
    FLAG_HAS_BRIDGE_STATE,
    FLAGS_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_HEADER_BYTES,
    LEG_OWN_CSEQ_TO_CALLEE_OFFSET,
    LEG_STATE_OFFSET,
    LIFETIME_S_OFFSET,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    OWNER_NODE_OFFSET,
    PROFILE_COUNT_OFFSET,
    RECORD_HEADER_BYTES,
    STATE_OFFSET,
)

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u32


def read_state(record: bytes) -> int:
    """Return the call's `DialogState` as a number."""
    return record[STATE_OFFSET]


def count_legs(record: bytes) -> int:
    """Return the number of callee legs."""
    return record[LEG_COUNT_OFFSET]


def count_profiles(record: bytes) -> int:
    """Return the number of profiles that the call has joined."""
    return record[PROFILE_COUNT_OFFSET]


def read_flags(record: bytes) -> int:
    """Return all `FLAG_…` bits of the call."""
    return get_u32(record, FLAGS_OFFSET)


def read_created_ms(record: bytes) -> int:
    """Return the Unix time of the INVITE."""
    return get_u64(record, CREATED_MS_OFFSET)


def read_answered_ms(record: bytes) -> int:
    """Return the Unix time of the answer; 0 if there was none."""
    return get_u64(record, ANSWERED_MS_OFFSET)


def read_ended_ms(record: bytes) -> int:
    """Return the Unix time of the call's end; 0 while it lasts."""
    return get_u64(record, ENDED_MS_OFFSET)


def read_next_check_s(record: bytes) -> int:
    """Return the Unix time at which the call's next timer is due."""
    return get_u32(record, NEXT_TIMER_CHECK_AT_S_OFFSET)


def read_invite_cseq(record: bytes) -> int:
    """Return the CSeq number of the INVITE as received."""
    return get_u32(record, INVITE_CSEQ_OFFSET)


def read_end_reason(record: bytes) -> int:
    """Return the call's `EndReason` as a number."""
    return get_u16(record, END_REASON_OFFSET)


def read_owner_node(record: bytes) -> int:
    """Return the node that changed the record last."""
    return get_u16(record, OWNER_NODE_OFFSET)


def read_creator_node(record: bytes) -> int:
    """Return the node on which the call began."""
    return get_u16(record, DIALOG_ID_NODE_OFFSET)


def read_leg_state(record: bytes, leg: int) -> int:
    """Return a callee leg's `DialogState` as a number."""
    return record[leg + LEG_STATE_OFFSET]


def read_leg_answered_ms(record: bytes, leg: int) -> int:
    """Return the Unix time at which a callee answered; 0 if it has not."""
    return get_u64(record, leg + LEG_ANSWERED_MS_OFFSET)


def read_own_cseq_to_callee(record: bytes, leg: int) -> int:
    """Return the last CSeq number that this server chose towards a callee; 0 if none."""
    return get_u32(record, leg + LEG_OWN_CSEQ_TO_CALLEE_OFFSET)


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


def has_bridge_state(record: bytes) -> bool:
    """Return True if the record has state for a bridged, transferred or parked call."""
    return get_u32(record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE != 0


def set_flags(draft: bytearray, flags: int) -> None:
    """Set `FLAG_…` bits in a copy of a record."""
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) | flags)


def clear_flags(draft: bytearray, flags: int) -> None:
    """Clear `FLAG_…` bits in a copy of a record."""
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) & ~flags)


def set_lifetime(draft: bytearray, lifetime_s: int) -> None:
    """Set the call's maximum duration in a copy of a record; 0 keeps the current one."""
    if lifetime_s:
        put_u32(draft, LIFETIME_S_OFFSET, lifetime_s)
