"""The other party of an in-dialog request, as exposed to the policy."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.relay import Relay
from proxy.dialog.bridge import has_bridge_state
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.toll_fraud.parties import parties_of
from proxy.features.toll_fraud.refer import objection_to
from proxy.registrar.methods import METHOD_BITS, OTHER_METHOD


class OtherSide:
    """The receiver of an in-dialog request; `dialog` is None without dialog tracking."""

    def __init__(
        self, worker: WorkerContext, dialog: Dialog | None, relay: Relay | None = None
    ) -> None:
        self.worker = worker
        self.dialog = dialog
        self.relay = relay

    def takes(self, method: str) -> bool:
        """Return True if the other party supports `method`, per the Allow of its registration.

        Unregistered parties such as carriers count as not supporting it, because they may advertise
        a method and ignore it. Without dialog tracking the result is True, because the server could
        not act in their place.
        """
        dialog = self.dialog
        if dialog is None or dialog.leg < 0:
            return True
        record = dialog.record()
        calls = self.worker.features.get(CallTracker) if has_bridge_state(dialog.payload) else None
        if calls is not None and calls.bridges.local_callee_dialog(dialog) is not None:
            return True  # the other party is this server, which rejects it itself
        if record.bridge or record.transfer:  # the server already performs this call's transfers
            return False
        receiver = parties_of(self.worker, dialog)[1]
        if method == "REFER" and self.relay is not None and objection_to(self.relay, None):
            return False  # transfer() then bills the transferor, or rejects an unknown one
        wanted = METHOD_BITS.get(method, OTHER_METHOD)
        return receiver.binding is not None and receiver.binding.methods & wanted > 0
