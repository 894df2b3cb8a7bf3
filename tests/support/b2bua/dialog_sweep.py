"""A timekeeper sweep that notifies the worker of dialogs that are due."""

from __future__ import annotations

from proxy.dialog.timers.removal import is_dialog_removable
from proxy.dialog.timers.sweep import DialogSweep


class NotifyingSweep(DialogSweep):
    """A timekeeper sweep that notifies the worker of each dialog that is due."""

    def __init__(self, bridged_calls) -> None:
        super().__init__(bridged_calls.dialog_tracker)
        self.bridged_calls = bridged_calls

    def on_ongoing_dialog_timer(self, dialog) -> None:
        self.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)

    def clean_up_ended_dialog(self, dialog) -> None:
        if is_dialog_removable(dialog, dialog.store.wall, dialog.store.rules.ended_dialog_retention_s):
            dialog.remove()
        else:
            self.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
