"""Tells the features about the answered calls that a worker has taken over from a crashed worker or another node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.call_jobs import CallJob
from proxy.core.context import WorkerContext
from proxy.core.job_priority import Priority
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import has_flag, read_answered_ms, read_state
from proxy.dialog.encoding.optional_fields import PENDING_CANCELS_FIELD, UNFINISHED_REMEDY_FIELD
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.failover.pending_cancels import (
    forget_pending_cancels,
    resend_pending_cancels,
)
from proxy.features.dialog_tracking.failover.takeover_scan import Rows
from proxy.features.media.move_state import has_unfinished_remedy
from proxy.features.uac.leg import Legs
from proxy.sip.scanner import hash_call_id

_REPLICATION_WAIT_S: Final = 0.05  # for the last changes of a node that has handed over
_CALLS_PER_STEP: Final = 16
_STATE_EARLY: Final = int(DialogState.EARLY)


def resume_answered_calls(
    worker: WorkerContext, flags: int, is_own_call_id_hash: Callable[[int], bool], rows: Rows
) -> None:
    """Resume those of this worker's calls in a slice of a `TakeoverScan` that have unfinished work.

    The `CallObserver`s get the calls with one of the dialog `flags`, or with an unfinished remedy. The other branches
    of a call that has just been answered are cancelled.
    """
    keys = [key for key, record in rows if _may_have_unfinished_work(record, flags)]
    if own_keys := [key for key in keys if is_own_call_id_hash(hash_call_id(key.partition(b"\0")[0]))]:
        _ResumptionJob(worker, flags, own_keys).start(_REPLICATION_WAIT_S)


def _may_have_unfinished_work(record: bytes, flags: int) -> bool:
    if not is_record_well_formed(record):
        return False
    if has_flag(record, flags) or read_state(record) <= _STATE_EARLY:  # its answer may be among the last changes
        return True
    if read_optional_field_value(record, UNFINISHED_REMEDY_FIELD):
        return True
    return read_optional_field_value(record, PENDING_CANCELS_FIELD) != b"" and read_answered_ms(record) > 0


class _ResumptionJob(CallJob):
    def __init__(self, worker: WorkerContext, flags: int, keys: list[bytes]) -> None:
        super().__init__(worker)
        self._flags = flags
        self._keys = keys

    def priority(self) -> Priority:
        return Priority.LOCAL

    async def run(self) -> None:
        client = self.worker.features[Legs].client
        for number, key in enumerate(self._keys, 1):
            call = client.load_owned_dialog(key)
            if call is not None and call.is_live and (call.has_flag(self._flags) or has_unfinished_remedy(call)):
                for observer in client.observers:
                    observer.on_call_taken_over(call)
            if call is not None and call.answered_ms and call.get_optional_field(PENDING_CANCELS_FIELD):
                resend_pending_cancels(self.worker, call)
                forget_pending_cancels(call)
            if number % _CALLS_PER_STEP == 0:
                await self.sleep(0)
