"""The record that marks a deleted call for the other nodes.

A dialog that has finally ended becomes a tombstone: a 120-byte header in state 5 (DELETED) with the
flags `FLAG_CDR_WRITE_STARTED` and `FLAG_CDR_WRITTEN`, no legs and empty strings. It stays until
every node has it, so that no node treats the call as live or writes its CDR again. A record in
state 5 without `FLAG_CDR_WRITTEN` also counts as a tombstone in the checksums, but is not deleted.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.header import clear_flags, write_version
from proxy.dialog.encoding.layout import (
    ENDED_ONLY_BY_TIMEOUT_FLAGS,
    FLAG_CDR_WRITE_STARTED,
    FLAG_CDR_WRITTEN,
    FLAGS_OFFSET,
    LEG_COUNT_OFFSET,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    NO_DEADLINE,
    PROFILE_COUNT_OFFSET,
    RECORD_HEADER_BYTES,
    RECORD_LENGTH_OFFSET,
    STATE_OFFSET,
    STRING_FIELD_COUNT,
    STRING_LENGTHS_OFFSET,
)
from proxy.dialog.states import DialogState

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, put_u16, put_u32

STATE_DELETED = int(DialogState.DELETED)


def make_dialog_tombstone(encoded_dialog: bytes) -> bytearray:
    """Return the deletion marker (tombstone) for an ended dialog, as a mutable copy of its record's header."""
    draft = bytearray(encoded_dialog[:RECORD_HEADER_BYTES])
    p = draft
    p[LEG_COUNT_OFFSET] = 0
    p[PROFILE_COUNT_OFFSET] = 0
    put_u32(p, RECORD_LENGTH_OFFSET, RECORD_HEADER_BYTES)
    put_u32(p, NEXT_TIMER_CHECK_AT_S_OFFSET, NO_DEADLINE)
    put_u32(p, FLAGS_OFFSET, get_u32(p, FLAGS_OFFSET) | FLAG_CDR_WRITE_STARTED | FLAG_CDR_WRITTEN)
    for field in range(STRING_FIELD_COUNT):
        put_u16(p, STRING_LENGTHS_OFFSET + 2 * field, 0)
    return draft


def make_tombstone_for_ended_call(encoded_dialog: bytes, node: int, version: int) -> bytes:
    """Return the tombstone with which `node` replaces a peer's record of a call that has ended."""
    draft = make_dialog_tombstone(encoded_dialog)
    draft[STATE_OFFSET] = STATE_DELETED
    clear_flags(draft, ENDED_ONLY_BY_TIMEOUT_FLAGS)
    write_version(draft, node, version)
    return bytes(draft)


def is_dialog_tombstone(encoded_dialog: bytes) -> bool:
    """Return True if a dialog record only marks a deleted call, whose CDR has been written."""
    p = encoded_dialog
    return p[STATE_OFFSET] == STATE_DELETED and get_u32(p, FLAGS_OFFSET) & FLAG_CDR_WRITTEN != 0
