"""The event through which a later feature reads a relay session for the last time."""

from __future__ import annotations

from collections.abc import Callable

from proxy.dialog.dialog import Dialog


class SessionEndObserver:
    """The base class of the one observer in `worker.features`, which gets the event only for recorded calls."""

    def on_session_ending(self, call: Dialog, delete: Callable[[], None]) -> None:
        """Call `delete` exactly once, as soon as the session of a call that has ended may be deleted."""
        delete()
