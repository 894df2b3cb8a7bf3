"""A timekeeper sweep that notifies the worker of dialogs that are due."""

from __future__ import annotations

from proxy.dialog.sweep import DialogSweep


class NotifyingSweep(DialogSweep):
    """A timekeeper sweep that notifies the worker of each dialog that is due."""

    def __init__(self, joints) -> None:
        super().__init__(joints.tracker)
        self.joints = joints

    def on_live_dialog_due(self, dialog) -> None:
        self.joints.sender.run_due_actions(dialog.key)
