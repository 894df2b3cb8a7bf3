"""Who is at the other side of a call, as far as a policy wants to know it."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.relay import Relay
from proxy.dialog.bridge import is_joint
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.toll_fraud.parties import parties_of
from proxy.features.toll_fraud.refer import objection_to
from proxy.registrar.methods import METHOD_BITS, OTHER_METHOD


class OtherSide:
    """The receiver of what comes within a call; `dialog` is None where calls are not tracked."""

    def __init__(
        self, worker: WorkerContext, dialog: Dialog | None, relay: Relay | None = None
    ) -> None:
        self.worker = worker
        self.dialog = dialog
        self.relay = relay

    def takes(self, method: str) -> bool:
        """Whether it says that it takes such a request: a phone does when it registers.

        Of others, such as carriers, it is not known, and they may say so and do nothing. Where
        calls are not tracked everybody counts as able: nobody here could do it in his place.
        """
        dialog = self.dialog
        if dialog is None or dialog.leg < 0:
            return True
        record = dialog.record()
        calls = self.worker.features.get(CallTracker) if is_joint(dialog.payload) else None
        if calls is not None and calls.joints.ours(dialog) is not None:
            return True  # that is this server, which says no by itself
        if record.joined or record.plan:  # we have begun to carry out transfers in it
            return False
        receiver = parties_of(self.worker, dialog)[1]
        if method == "REFER" and self.relay is not None and objection_to(self.relay, None):
            return False  # transfer() then bills the transferor, or rejects an unknown one
        wanted = METHOD_BITS.get(method, OTHER_METHOD)
        return receiver.binding is not None and receiver.binding.methods & wanted > 0
