"""The event through which a later feature learns that a call has early media."""

from __future__ import annotations

from proxy.dialog.dialog import Dialog


class EarlyAnswerObserver:
    """The base class of the one observer in `worker.features`, which gets the event only for recorded calls."""

    def on_early_answer(self, call: Dialog) -> None:
        """Note that the relay has an SDP answer for a call that is not answered yet."""
