"""Tells the features of the calls that a worker has taken over, without waiting for those calls' timers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.header import has_flag
from proxy.features.dialog_tracking.pending_cancels import (
    forget_pending_cancels,
    is_answered_with_pending_cancels,
    resend_pending_cancels,
)
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.leg import Legs
from proxy.sip.scanner import hash_call_id

_REPLICATION_WAIT_S: Final = 0.05  # for the last changes of a node that has handed over
_DIALOGS_PER_SLICE: Final = 2_000
_SLICE_INTERVAL_S: Final = 0.01


def resume_calls_soon(worker: WorkerContext, flags: int, is_own_call_id_hash: Callable[[int], bool]) -> None:
    """Report each of this worker's live calls that has one of the dialog `flags` to the `CallObserver`s.

    Also cancel the other branches of the calls that have just been answered. The table is scanned in slices,
    between which the worker routes messages.
    """
    legs, timers = worker.features[Legs], worker.transaction_layer.timers

    def load_own_calls(keys: Iterable[bytes]) -> Iterator[Dialog]:
        calls = filter(None, map(legs.client.load_owned_dialog, keys))
        return (call for call in calls if is_own_call_id_hash(hash_call_id(call.call_id)))

    def scan_slice(cursor: int) -> None:
        rows, cursor = legs.tracker.store.table.scan(cursor, _DIALOGS_PER_SLICE)
        if cursor:
            timers.start(worker.now, _SLICE_INTERVAL_S, OneShotCallback(partial(scan_slice, cursor)), 0)
        for call in load_own_calls(key for key, record in rows if has_flag(record, flags)):
            for observer in legs.client.observers if call.is_live else ():
                observer.on_call_taken_over(call)
        for call in load_own_calls(key for key, record in rows if is_answered_with_pending_cancels(record)):
            resend_pending_cancels(worker, call)
            forget_pending_cancels(call)

    timers.start(worker.now, _REPLICATION_WAIT_S, OneShotCallback(partial(scan_slice, 0)), 0)
