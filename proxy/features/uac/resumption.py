"""Tells the features of the calls that a worker has taken over, without waiting for those calls' timers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.header import has_flag
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.leg import Legs
from proxy.sip.scanner import hash_call_id

_REPLICATION_WAIT_S: Final = 0.05  # for the last changes of a node that has handed over
_DIALOGS_PER_SLICE: Final = 2_000
_SLICE_INTERVAL_S: Final = 0.01


def resume_calls_soon(worker: WorkerContext, flags: int, is_own_call_id_hash: Callable[[int], bool]) -> None:
    """Report each of this worker's live calls that has one of the dialog `flags` to the `CallObserver`s.

    The table is scanned in slices, between which the worker routes messages.
    """
    legs, timers = worker.features[Legs], worker.transaction_layer.timers

    def scan_slice(cursor: int) -> None:
        rows, cursor = legs.tracker.store.table.scan(cursor, _DIALOGS_PER_SLICE)
        if cursor:
            timers.start(worker.now, _SLICE_INTERVAL_S, OneShotCallback(partial(scan_slice, cursor)), 0)
        for key in [key for key, record in rows if has_flag(record, flags)]:
            call = legs.client.load_owned_dialog(key)
            if call is not None and call.is_live and is_own_call_id_hash(hash_call_id(call.call_id)):
                for observer in legs.client.observers:
                    observer.on_call_taken_over(call)

    timers.start(worker.now, _REPLICATION_WAIT_S, OneShotCallback(partial(scan_slice, 0)), 0)
