"""Removal of ended dialogs. This module decides when a record may be deleted, and protects it from
further changes while its CDR is written.
"""

from __future__ import annotations

import cython

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.header import add_flags, read_ended_ms, read_flags, read_state, read_version
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    FLAG_CDR_WRITE_STARTED,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_RECORDER_LEG,
    FLAG_USES_MEDIA_RELAY,
    GATEWAY_BYE_PENDING_FLAGS,
    WRITE_FAILED_SENTINEL,
)
from proxy.dialog.states import DialogState
from proxy.dialog.timers.intervals import (
    BRIDGED_CALL_HANGUP_WAIT_S,
    BYE_RESPONSE_TIMEOUT_S,
    DIALOG_ABANDONED_AFTER_S,
    MEDIA_RELEASE_TIMEOUT_S,
)
from proxy.dialog.view import DialogView

if not cython.compiled:
    from proxy.shm.little_endian import mutable_copy

STATE_DELETED = int(DialogState.DELETED)


def is_dialog_removable(call: DialogView, now: int, delete_delay_s: int) -> bool:
    """Return True if an ended dialog has been kept long enough to be deleted."""
    p = call.encoded_record
    if read_state(p) != STATE_DELETED:
        return False
    ended_at, flags = read_ended_ms(p) // 1000, read_flags(p)
    if flags & BYE_PENDING_FLAGS and now < ended_at + BYE_RESPONSE_TIMEOUT_S:
        return False
    # The worker gives up on the gateway long before this.
    if flags & GATEWAY_BYE_PENDING_FLAGS == GATEWAY_BYE_PENDING_FLAGS and now < ended_at + DIALOG_ABANDONED_AFTER_S:
        return False
    if flags & FLAG_USES_MEDIA_RELAY and now < ended_at + MEDIA_RELEASE_TIMEOUT_S:
        return False
    if flags & FLAG_HAS_BRIDGE_STATE and now < ended_at + BRIDGED_CALL_HANGUP_WAIT_S:
        return False
    return now >= ended_at + delete_delay_s


def finalize_ended_dialogs(dialogs: list[Dialog]) -> list[Dialog]:
    """Mark ended dialogs as final, so that no late 2xx revives them while their CDRs are written.

    Return the marked dialogs, without any that have changed or passed to another node meanwhile.
    A dialog with a recorder gets no CDR, and is removed at once.
    """
    finalized = []
    for dialog in dialogs:
        if dialog.has_flag(FLAG_RECORDER_LEG):
            dialog.remove()
        elif dialog.is_owned() and _finalize_dialog(dialog):
            finalized.append(dialog)
    return finalized


def _finalize_dialog(dialog: Dialog) -> bool:
    flags = read_flags(dialog.encoded_record)
    if flags & FLAG_CDR_WRITE_STARTED:
        return True
    draft = mutable_copy(dialog.encoded_record)
    add_flags(draft, FLAG_CDR_WRITE_STARTED)
    payload = dialog.store.encode_with_new_version(draft, read_version(dialog.encoded_record))
    cas_token = dialog.store.commit_record(dialog.key, dialog.cas_token, payload)
    if cas_token <= WRITE_FAILED_SENTINEL:
        return False
    dialog.encoded_record, dialog.cas_token = payload, cas_token
    return True
