"""Helpers that dialog commands share for finding and terminating a dialog."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.removal import is_dialog_removable
from proxy.dialog.tracker import DialogTracker
from proxy.errors import CorruptRecord
from proxy.features.uac.byes import DIALOG_VARIABLE_FOR_BYE_HEADERS
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import create_dialog_tracker
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call
from workers.system.clocks import wall_ms

_EARLY_STATES: Final = (DialogState.UNCONFIRMED, DialogState.EARLY)
_DIALOG_NOT_FOUND: Final = "Requested Dialog not found"
DIALOGS_DISABLED_MESSAGE: Final = "Dialog tracking is disabled: [dialog] enabled is false"


class DialogCommandBase(CommandGroup):
    """Base class for the management commands on calls. It provides the methods that find, list and
    terminate dialogs.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._dialog_tracker = create_dialog_tracker(process_context, HybridClock())

    # -- Lookup -------------------------------------------------------------------------------

    def _require_dialog_tracker(self) -> DialogTracker:
        if self._dialog_tracker is None:
            raise CommandError(NOT_FOUND, DIALOGS_DISABLED_MESSAGE)
        self._dialog_tracker.store.set_time(wall_ms())
        return self._dialog_tracker

    def _iter_dialogs(self, include_ended: bool = False) -> Iterator[Dialog]:
        """Iterate over all dialogs that have not ended.

        With `include_ended`, also yield ended dialogs (state 5 in `dlg_list`) that stay in the
        table until `[dialog] delete_delay` has passed.
        """
        tracker = self._require_dialog_tracker()
        for key, _ in self._scan_records(tracker.store.table):
            dialog = tracker.get_dialog(key)
            if dialog is not None and (dialog.is_live or (include_ended and self._is_in_delete_delay(dialog))):
                yield dialog

    def _is_in_delete_delay(self, dialog: Dialog) -> bool:
        """Return True if an ended dialog must stay in the dialog table because `[dialog]
        delete_delay` has not passed yet.
        """
        store = self._require_dialog_tracker().store
        return not is_dialog_removable(dialog, store.wall, store.rules.ended_dialog_retention_s)

    def _find_dialog(self, dialog_id: str) -> Dialog | None:
        """Return the live dialog that has this dialog ID (`did`), database ID or Call-ID, or None.

        The dialogs of a transfer may share a Call-ID. The oldest one is then returned.
        """
        entries: list[tuple[int, int, Dialog]] = []
        for dialog in self._iter_dialogs():
            has_call_id = dialog_id == bytes_to_json_safe_str(dialog.call_id)
            if not (has_call_id or dialog_id == bytes_to_json_safe_str(dialog.did) or dialog_id.isdecimal()):
                continue  # decoding each record would take most of the time
            with suppress(CorruptRecord):
                record = dialog.record()
                if dialog_id in (record.did, str(record.db_id)):
                    return dialog
                if has_call_id:
                    entries.append((record.created_ms, record.dialog_id_serial_number, dialog))
        return min(entries)[2] if entries else None

    def _require_dialog(self, dialog_id: str) -> Dialog:
        dialog = self._find_dialog(dialog_id)
        if dialog is None:
            raise CommandError(NOT_FOUND, _DIALOG_NOT_FOUND)
        return dialog

    # -- Termination --------------------------------------------------------------------------

    def _terminate_dialog(self, dialog: Dialog, headers: bytes) -> None:
        """End a call by marking its dialog record for termination and notifying the worker that owns it.

        `headers` are extra header lines for the BYE requests. A lost notification is repeated by
        `timekeeper`, the process that watches call timeouts.
        """
        # Only the node with the INVITE transaction can cancel a ringing call. Replication carries the mark there.
        is_own = dialog.owner_node in (0, self._process_context.config.node.id)
        dialog.keeps_owner = dialog.state in _EARLY_STATES and not is_own
        if headers and not dialog.set_variable(DIALOG_VARIABLE_FOR_BYE_HEADERS, headers):
            raise CommandError(INVALID_PARAMS, "The extra headers do not fit into the dialog")
        dialog.update(mark_dialog_for_termination, self._require_dialog_tracker().store.wall)
        if dialog.commit_failed:
            raise CommandError(503, "The dialog table is full or locked: try again")
        if not dialog.keeps_owner:
            send_to_worker_owning_call(
                self._process_context, dialog.call_id, InternalMessage.DIALOG_TIMER_EXPIRED, dialog.key
            )


def mark_dialog_for_termination(record: Dialog, now: int) -> bool:
    """Mark a dialog record for termination by an operator.

    Return False if the dialog has already ended or is already marked.
    """
    if record.state == DialogState.DELETED or record.flags & layout.FLAG_END_REQUESTED:
        return False
    record.flags |= layout.FLAG_END_REQUESTED
    record.end_reason = EndReason.MI_TERMINATION
    record.next_check_at = now
    return True
