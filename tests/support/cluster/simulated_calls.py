"""Generates the successive records of a dialog without any SIP traffic."""

from __future__ import annotations

from proxy.dialog.encoding.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    ENDED_MS_OFFSET,
    FLAG_CDR_WRITE_STARTED,
    FLAGS_OFFSET,
    NO_DEADLINE,
    OWNER_NODE_OFFSET,
    REPLICATION_VERSION_OFFSET,
    STATE_OFFSET,
    USER_FLAGS_OFFSET,
)
from proxy.dialog.encoding.record import mutable_copy_with_added_leg, new_dialog_record
from proxy.dialog.encoding.tombstone import is_dialog_tombstone, make_dialog_tombstone
from proxy.dialog.states import DialogState
from proxy.shm.little_endian import get_u32, get_u64, put_u16, put_u32, put_u64

LISTENER = b"192.0.2.9:5060"
TEXTS = (
    b"sip:alice@example.com",
    b"sip:bob@example.com",
    b"sip:alice@192.0.2.1",
    b"",
    LISTENER,
    b"vip",
    b"",
    b"",
    b"192.0.2.1:5060",
    *(b"",) * 4,
)
CALLEE = (b"to", b"sip:bob@192.0.2.2", b"", LISTENER, b"192.0.2.2:5060", b"")


def next_record(before: bytes | None, choice: float, version: int, node: int, did: bytes) -> bytes:
    """Return a dialog's next record; `choice`, from 0 to 1, selects the transition."""
    if before is None or is_dialog_tombstone(before):
        return _ringing(before, version, node, did)
    state = before[STATE_OFFSET]
    if state == DialogState.DELETED:
        if choice < 0.1:
            return _ringing(before, version, node, did)
        is_cdr_started = get_u32(before, FLAGS_OFFSET) & FLAG_CDR_WRITE_STARTED
        draft = _cdr_started(before) if choice < 0.4 and not is_cdr_started else make_dialog_tombstone(before)
    elif state == DialogState.EARLY and choice < 0.4:
        draft = _answered(before, version >> 16)
    elif choice < 0.6:
        draft = bytearray(before)
        put_u32(draft, USER_FLAGS_OFFSET, get_u32(draft, USER_FLAGS_OFFSET) + 1)
    else:
        draft = bytearray(before)
        draft[STATE_OFFSET] = DialogState.DELETED
        put_u64(draft, ENDED_MS_OFFSET, version >> 16)
    put_u64(draft, REPLICATION_VERSION_OFFSET, version)
    put_u16(draft, OWNER_NODE_OFFSET, node)
    return bytes(draft)


def _ringing(before: bytes | None, version: int, node: int, did: bytes) -> bytes:
    """Return the record of a new ringing call, created later than the one it replaces."""
    created = version >> 16
    if before is not None:
        created = max(created, get_u64(before, CREATED_MS_OFFSET) + 1)
    body = new_dialog_record(did, version, node, created, NO_DEADLINE, 0, 0, 1, 0, TEXTS)
    draft = mutable_copy_with_added_leg(body, DialogState.EARLY, 1, 0, *CALLEE)
    draft[STATE_OFFSET] = DialogState.EARLY
    return bytes(draft)


def _answered(before: bytes, now_ms: int) -> bytearray:
    draft = bytearray(before)
    draft[STATE_OFFSET] = DialogState.CONFIRMED
    put_u64(draft, ANSWERED_MS_OFFSET, now_ms)
    return draft


def _cdr_started(before: bytes) -> bytearray:
    draft = bytearray(before)
    put_u32(draft, FLAGS_OFFSET, get_u32(draft, FLAGS_OFFSET) | FLAG_CDR_WRITE_STARTED)
    return draft
