"""Tells the features of the calls that a worker has taken over, without waiting for those calls' timers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.header import has_flag
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.leg import Legs
from proxy.shm.batch_scan import iter_batches
from proxy.sip.scanner import hash_call_id

_REPLICATION_WAIT_S: Final = 0.05  # for the last changes of a node that has handed over
_DIALOGS_PER_BATCH: Final = 500


def resume_calls_soon(worker: WorkerContext, flags: int, is_own_call_id_hash: Callable[[int], bool]) -> None:
    """Report each of this worker's live calls that has one of the dialog `flags` to the `CallObserver`s."""
    scan = OneShotCallback(partial(_resume_calls, worker.features[Legs], flags, is_own_call_id_hash))
    worker.transaction_layer.timers.start(worker.now, _REPLICATION_WAIT_S, scan, 0)


def _resume_calls(legs: Legs, flags: int, is_own_call_id_hash: Callable[[int], bool]) -> None:
    batches = iter_batches(legs.tracker.store.table.scan, _DIALOGS_PER_BATCH)
    for key in [key for rows in batches for key, record in rows if has_flag(record, flags)]:
        call = legs.client.load_owned_dialog(key)
        if call is not None and call.is_live and is_own_call_id_hash(hash_call_id(call.call_id)):
            for observer in legs.client.observers:
                observer.on_call_taken_over(call)
