"""A timekeeper sweep that notifies the worker of dialogs that are due."""

from __future__ import annotations

from proxy.dialog.sweep import DialogSweep


class NotifyingSweep(DialogSweep):
    """A timekeeper sweep that notifies the worker of each dialog that is due."""

    def __init__(self, bridge_manager) -> None:
        super().__init__(bridge_manager.dialog_tracker)
        self.bridge_manager = bridge_manager

    def on_ongoing_dialog_timer(self, dialog) -> None:
        self.bridge_manager.in_dialog_sender.run_pending_dialog_actions(dialog.key)
