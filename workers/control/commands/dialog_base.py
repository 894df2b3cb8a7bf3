"""Helpers that dialog commands share for finding and terminating a dialog."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from proxy.dialog import layout as at
from proxy.dialog.deadlines import may_be_removed
from proxy.dialog.decoded import DialogRecord, decode, encode
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import Tracker
from proxy.errors import CorruptRecord
from proxy.features.uac.dialog_requests import END_HEADERS
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    CommandError,
    CommandGroup,
    text,
)
from workers.runtime.child import Child
from workers.runtime.dialogs import tracker_of
from workers.runtime.internal_messages import InternalMessage, send_to_owner
from workers.system.clocks import wall_ms

ATTEMPTS: Final = 64  # enough retries that a command does not lose the race against a busy dialog
RINGS: Final = (DialogState.UNCONFIRMED, DialogState.EARLY)
NOT_REQUESTED: Final = "Requested Dialog not found"
DISABLED: Final = "Dialog tracking is disabled: [dialog] enabled is false"


class TrackedCalls(CommandGroup):
    """Base class for management commands that operate on tracked dialogs."""

    def __init__(self, child: Child) -> None:
        super().__init__(child)
        self._tracked = tracker_of(child, HybridClock())

    # -- Lookup -------------------------------------------------------------------------------

    def _tracker(self) -> Tracker:
        if self._tracked is None:
            raise CommandError(NOT_FOUND, DISABLED)
        self._tracked.store.set_time(wall_ms())
        return self._tracked

    def _all(self, ended: bool = False) -> Iterator[Dialog]:
        """Iterate over all dialogs that have not ended.

        With `ended`, include those retained for `[dialog] delete_delay` (state 5).
        """
        tracker = self._tracker()
        for key, _ in self._records(tracker.store.table):
            dialog = tracker.open(key)
            if dialog is not None and (dialog.is_live or (ended and self._lingers(dialog))):
                yield dialog

    def _lingers(self, dialog: Dialog) -> bool:
        """Return True if an ended dialog is still within its delete delay."""
        store = self._tracker().store
        return not may_be_removed(dialog.record(), store.wall, store.rules.intervals)

    def _named(self, name: str) -> Dialog | None:
        """Return the live dialog with this did, db_id or Call-ID, or None.

        The dialogs of a transfer may share a Call-ID. The oldest one is then returned.
        """
        alike: list[tuple[int, int, Dialog]] = []
        for dialog in self._all():
            with suppress(CorruptRecord):
                record = dialog.record()
                if name in (record.did, str(record.db_id)):
                    return dialog
                if name == text(record.call_id):
                    alike.append((record.created_ms, record.counter, dialog))
        return min(alike)[2] if alike else None

    def _live(self, name: str) -> Dialog:
        dialog = self._named(name)
        if dialog is None:
            raise CommandError(NOT_FOUND, NOT_REQUESTED)
        return dialog

    # -- Termination --------------------------------------------------------------------------

    def _end(self, dialog: Dialog, headers: bytes) -> None:
        """Mark a dialog for termination in its record, then notify the worker.

        If the notification is lost, the timekeeper repeats it.
        """
        owner = dialog.record().owner
        if dialog.state in RINGS and owner not in {0, self._child.config.node.id}:
            self._leave_to_its_owner(dialog)
            return
        if headers and not dialog.set_variable(END_HEADERS, headers):
            raise CommandError(INVALID_PARAMS, "The extra headers do not fit into the dialog")
        dialog.change(partial(want_end, now=self._tracker().store.wall))
        send_to_owner(self._child, dialog.call_id, InternalMessage.DIALOG, dialog.key)

    def _leave_to_its_owner(self, dialog: Dialog) -> None:
        """Mark an early dialog for termination without taking over its ownership.

        Only the node that holds the INVITE transaction can cancel the call.
        """
        store = self._tracker().store
        for _ in range(ATTEMPTS):
            payload, stamp = store.read(dialog.key)
            if payload is None:
                return
            record = decode(dialog.key, payload)
            if not want_end(record, store.wall):
                return
            record.version = store.clock.tick(store.wall_ms, record.version)
            if store.write(dialog.key, stamp, encode(record)):
                return


def want_end(record: DialogRecord, now: int) -> bool:
    """Mark a dialog record for termination by an operator.

    Return False if the dialog has already ended or is already marked.
    """
    if record.state == DialogState.DELETED or record.flags & at.END_WANTED:
        return False
    record.flags |= at.END_WANTED
    record.end_reason = EndReason.MI_TERMINATION
    record.due = now
    return True
