"""Keeps each call's jobs in one worker while old and new workers run side by side (rule R38 in ARCHITECTURE.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.call_jobs import JobRunner
from proxy.features.recording.messages import encode_step_request
from proxy.features.recording.recordings import Recordings
from proxy.sip.scanner import hash_call_id
from workers.runtime.internal_messages import InternalMessage, send_internal_message, worker_index_for_call

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.shm.draining_calls import CallIdsOfDrainingWorker
    from workers.runtime.child import ChildProcessContext


def _hash_key(dialog_key: bytes) -> int:
    return hash_call_id(dialog_key.partition(b"\0")[0])


class JobHandover:
    """Tells one worker's jobs whether the worker owns their calls, and moves them to the owner if it does not."""

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext) -> None:
        self._context = process_context
        self._worker_table = process_context.tables.worker_table
        self._runner = worker.features[JobRunner]
        self._is_replaced = False
        self._runner.owns_call = self.owns_call
        worker.features[Recordings].send_step_request = self._send_step_request_to_owner
        self._worker_table.announce_job_handover(process_context.index)

    def owns_call(self, dialog_key: bytes) -> bool:
        """Return False if a reload or an upgrade has given a call to another worker, or has left it with one."""
        if not self._is_replaced and not self._worker_table.draining_slots():
            return True
        return worker_index_for_call(self._context, _hash_key(dialog_key)) == self._context.index

    # -- in a replaced worker ---------------------------------------------------------------------

    def publish_retained_calls(self, live: CallIdsOfDrainingWorker, published: CallIdsOfDrainingWorker) -> None:
        """Add all dialogs of each job that must stay to both sets. `live` has the calls with transactions.

        A job stays while one of its dialogs has a transaction, while it awaits a response, and until new workers serve.
        """
        self._is_replaced = True
        shards = self._context.tables.worker_by_call_id_shard
        for job in self._runner.single_call_jobs:
            hashes = [_hash_key(key) for key in job.list_dialog_keys()]
            has_successor = shards.owning_worker(hashes[0]) not in self._worker_table.draining_slots()
            if job.is_awaiting_response or not has_successor or any(map(live.contains_call, hashes)):
                for call_id_hash in hashes:
                    live.add(call_id_hash)
                    published.add(call_id_hash)

    def hand_over_released_calls(self) -> None:
        """Pass on the jobs of the calls that this worker no longer publishes."""
        for job in [*self._runner.single_call_jobs]:
            if job.is_running and not self.owns_call(job.key):
                job.hand_over()

    def _send_step_request_to_owner(self, key: bytes) -> None:
        worker_index = worker_index_for_call(self._context, _hash_key(key))
        send_internal_message(self._context, worker_index, InternalMessage.RECORDING_STEP, encode_step_request(key))
