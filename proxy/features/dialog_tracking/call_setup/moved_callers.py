"""Follows a caller that changes its address while its call is ringing (rule R34).

A phone may wait for the responses at its new address, or abandon the call and place another. Nobody would cancel the
first call then, and it would be billed if the callee answered.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.next_hop.moved_phones import find_moved_party, redirect_transaction
from proxy.core.response_context import ResponseContext
from proxy.dialog.tracker import DialogTracker
from proxy.features.dialog_tracking.call_setup.admission import is_emergency_call
from proxy.features.dialog_tracking.call_setup.replaced_calls import RedialSearch
from proxy.registrar.devices import device_address
from proxy.transaction.timers import TimerOwner

_CHECK_INTERVAL_S = 1.0


class RingingCallers(TimerOwner):
    """The unanswered calls of one worker's authenticated callers. The transaction limit bounds their number."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        self.worker = worker
        self._forks: list[ResponseContext] = []
        self._redials = RedialSearch(worker, tracker)

    def watch(self, fork: ResponseContext) -> None:
        """Check the address of an INVITE's sender every second, until the final response."""
        if not self._forks:
            self.worker.transaction_layer.timers.start(self.worker.now, _CHECK_INTERVAL_S, self, 0)
        self._forks.append(fork)

    def on_timer(self, timer: int, now: float) -> None:
        """Redirect the responses of each caller that has moved, and look for a call that replaces its own."""
        forks, self._forks = self._forks, []
        for fork in forks:
            if fork.final_status or fork.forwarding.dialog is None:
                continue
            self.watch(fork)
            device = find_moved_party(self.worker, fork.forwarding.dialog.caller)
            if device is not None:
                redirect_transaction(fork.server_transaction, device, True)
                if not is_emergency_call(fork.forwarding):
                    self._redials.add(fork.forwarding.dialog, device_address(device))
