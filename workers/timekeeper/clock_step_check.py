"""Corrects the deadlines of the calls after a step of the system clock.

They are wall clock times. A step forward would end every ringing call, and a step back would suspend all pings
and delay the CDRs.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.billing.reservation import bring_renewal_forward
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.header import read_answered_ms
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.states import DialogState
from proxy.dialog.timers.deadlines import next_dialog_timer_deadline
from proxy.dialog.tracker import DialogTracker
from proxy.shm.batch_scan import iter_batches
from workers.runtime.child import ChildProcessContext

_MIN_STEP_MS: Final = 5_000  # a smaller one delays a ping, or shortens the setup timeout, by no more than that
_CALLS_PER_BATCH: Final = 500


class ClockStepCheck:
    """Compares the clocks once a second, before the sweep."""

    def __init__(self, process_context: ChildProcessContext, tracker: DialogTracker) -> None:
        self._process_context = process_context
        self._tracker = tracker
        self._step_ms: int | None = None

    def tick(self) -> None:
        """Reschedule this node's calls if the clock has been stepped."""
        store = self._tracker.store
        is_starting = self._step_ms is None
        if self._step_ms is not None and abs(store.clock_step_ms() - self._step_ms) < _MIN_STEP_MS:
            return
        self._step_ms = store.clock_step_ms()
        for rows in iter_batches(store.table.scan, _CALLS_PER_BATCH) if store.table.count else ():
            for key, record in rows:
                # After a step back while the server was stopped, the calls' answers lie in the future.
                is_affected = is_record_well_formed(record) and (
                    not is_starting or read_answered_ms(record) > store.wall_ms
                )
                if is_affected and (call := self._tracker.get_dialog(key)) is not None and call.is_owned():
                    call.update(_reschedule)
            self._process_context.heartbeat_and_yield_cpu()


def _reschedule(call: Dialog) -> bool:
    store, previous = call.store, call.next_check_at
    if not call.is_live or call.has_flag(FLAG_END_REQUESTED):
        call.next_check_at = min(previous, store.wall)
        return call.next_check_at != previous
    has_renewal = bring_renewal_forward(call, store.wall)
    if call.state <= DialogState.EARLY:
        call.next_check_at = store.wall + store.rules.setup_timeout_s
    else:
        call.next_check_at = min(previous, next_dialog_timer_deadline(call, store.wall, store.rules.timer_settings))
    return has_renewal or call.next_check_at != previous
