"""The timekeeper's sweep of the dialog table: timers of live calls, and CDRs of ended calls.

A dialog's timers are handled by the worker that owns its Call-ID. When a timer is due, each sweep
notifies that worker until the dialog record shows that the worker has acted.

If a call is still being set up but no worker handles it any more, the call is ended. An ended
dialog is removed once its CDR has been written.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

import orjson

from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.billing.call_end import CallEnd
from proxy.dialog.billing.ended_call import add_gateway_calls, awaits_media_statistics
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    FLAG_END_REQUESTED,
    FLAG_GATEWAY_BYE_PENDING,
    FLAG_HAS_BRIDGE_STATE,
)
from proxy.dialog.encoding.optional_fields import CHARGES_FIELD
from proxy.dialog.feature_state.bridged import is_bridged_call_left_up
from proxy.dialog.legs.pending_byes import may_phone_reconnect
from proxy.dialog.states import DialogState
from proxy.dialog.timers.removal import finalize_ended_dialogs, is_dialog_removable
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.errors import TableError
from proxy.features.spending.settlement import settle_call
from proxy.limits import counters
from proxy.script_tables.table import ScriptTable
from proxy.sip.scanner import hash_call_id
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, WorkerMessageBatch, encode_keys, worker_index_for_call
from workers.runtime.spending import open_spending_table
from workers.timekeeper.cdr_file import CdrFile
from workers.timekeeper.history import EventHistoryWriter

_CDR_WRITE_RETRY_DELAY_S: Final = 5  # retry delay after a failed CDR write
_ENDED_DIALOG_BYTES_PER_CDR_WRITE: Final = 1 << 17  # some 300 calls
_AWAITING_ACK = int(DialogState.CONFIRMED_NA)
_URGENT_FLAGS = BYE_PENDING_FLAGS | FLAG_GATEWAY_BYE_PENDING | FLAG_END_REQUESTED | FLAG_HAS_BRIDGE_STATE


class DialogExpirySweep(DialogSweep):
    """The timekeeper's periodic scan for dialogs with an expired timer.

    For a live dialog it notifies the worker that owns the call. For an ended dialog it writes the
    CDR and removes the dialog.
    """

    def __init__(
        self,
        process_context: ChildProcessContext,
        tracker: DialogTracker,
        file: CdrFile | None,
        variables: Iterable[str] = (),
        history: EventHistoryWriter | None = None,
    ) -> None:
        super().__init__(tracker)
        self._event_history_writer = history
        self._process_context = process_context
        self._timer_messages = WorkerMessageBatch(process_context, InternalMessage.DIALOG_TIMER_EXPIRED)
        self._routine_messages = WorkerMessageBatch(process_context, InternalMessage.ROUTINE_DIALOGS_DUE)
        self._routine_dialogs: list[Dialog] = []
        self._log = process_context.log
        self._dialog_store = tracker.store
        self._cdr_file = file
        self._cdr_variables = tuple(name.encode() for name in variables)
        self._cdr_retry_at = 0
        self._ended_dialogs: list[Dialog] = []
        self._queued_ended_dialog_bytes = 0
        self.spending_table: ScriptTable | None = None

    def _webhook_reports_ended_calls(self) -> bool:
        """Return True if ended calls must be passed to the webhook before they are removed."""
        webhook = None if self._event_history_writer is None else self._event_history_writer.webhook
        return webhook is not None and (webhook.is_subscribed_to_call_events or not webhook.can_accept_events)

    def on_ongoing_dialog_timer(self, dialog: Dialog) -> None:
        """Handle an expired timer of a live dialog by notifying the worker that owns the call."""
        is_urgent = dialog.has_flag(_URGENT_FLAGS) or 0 < dialog.timeout_at <= self._dialog_store.wall
        if is_urgent or dialog.state == _AWAITING_ACK:
            self._timer_messages.add(dialog.call_id, dialog.key)
        else:
            self._routine_dialogs.append(dialog)

    def _report_routine_dialogs(self) -> None:
        """Send each worker one message with its dialogs whose pings or media releases are due."""
        keys_by_worker = defaultdict(list)
        for dialog in self._routine_dialogs:
            worker = worker_index_for_call(self._process_context, hash_call_id(dialog.call_id))
            keys_by_worker[worker].append(dialog.key)
        self._routine_dialogs = []
        for worker, keys in keys_by_worker.items():
            self._routine_messages.add_for_worker(worker, encode_keys(keys))
        self._routine_messages.wake_workers()

    def send_byes_and_release_media(self, dialog: Dialog) -> None:
        """Tell the worker that owns an ended call to send any pending BYEs, release the media
        session and end the call bridged to it.
        """
        self.on_ongoing_dialog_timer(dialog)

    def clean_up_ended_dialog(self, dialog: Dialog) -> None:
        """Queue an ended dialog so that its CDR is written and it is removed. If its worker still
        has cleanup to do, notify the worker instead.
        """
        store = self._dialog_store
        now = store.wall
        if dialog.ended_ms > store.wall_ms:  # the system clock has been set back since the call's end
            now += (CallEnd.from_record(dialog).clock_step_ms - store.clock_step_ms()) // 1_000
        is_removable = is_dialog_removable(dialog, now, store.rules.ended_dialog_retention_s)
        if is_removable and dialog.has_flag(BYE_PENDING_FLAGS):
            is_removable = not may_phone_reconnect(dialog, now, store.rules.timer_settings)
        if is_removable and dialog.has_flag(FLAG_HAS_BRIDGE_STATE):
            is_removable = not is_bridged_call_left_up(self.dialog_tracker, dialog)
        if self._event_history_writer is not None and not awaits_media_statistics(dialog, now):
            self._event_history_writer.record_ended_call(dialog, is_removable)
        if is_removable:
            self._ended_dialogs.append(dialog)
            self._queued_ended_dialog_bytes += dialog.size
        else:
            self.send_byes_and_release_media(dialog)

    def on_dialog_batch_processed(self) -> None:
        """Write the queued CDRs once enough have accumulated to justify a disk sync, then yield the
        CPU. Called after each batch of the dialog scan.
        """
        if self._routine_dialogs:
            self._report_routine_dialogs()
        self._timer_messages.wake_workers()
        if self._event_history_writer is not None:
            self._event_history_writer.replicate_answered_call_events()
        if self._queued_ended_dialog_bytes >= _ENDED_DIALOG_BYTES_PER_CDR_WRITE:
            self.on_sweep_done()
        self._process_context.heartbeat_and_yield_cpu()

    def on_sweep_done(self) -> None:
        """Write the CDRs of the ended dialogs that the scan has found, and remove those dialogs."""
        ended, self._ended_dialogs, self._queued_ended_dialog_bytes = self._ended_dialogs, [], 0
        now = self._dialog_store.wall
        is_waiting = now < self._cdr_retry_at <= now + _CDR_WRITE_RETRY_DELAY_S
        if not ended or is_waiting:
            return
        if not self._finalize_dialogs(ended):
            self._cdr_retry_at = now + _CDR_WRITE_RETRY_DELAY_S
        elif self._event_history_writer is not None:
            add_gateway_calls(ended, self._event_history_writer.gateway_calls)

    def _finalize_dialogs(self, ended: list[Dialog]) -> bool:
        """Write the CDRs of ended dialogs, then remove those dialogs from the table.

        Return False, leaving them in the table, if the CDR file or the webhook cannot take their
        CDRs now.
        """
        is_reported, is_logged = (self._webhook_reports_ended_calls(), self._log.is_level_enabled("debug"))
        if self._cdr_file is not None or is_reported or is_logged:
            ended = finalize_ended_dialogs(ended)
            lines = [self._format_cdr(item) for item in ended]
            if self._cdr_file is not None and not self._write_cdrs(self._cdr_file, lines):
                return False
            if is_reported and not self._queue_webhook_cdrs(ended, lines):
                return False
            for line in lines if is_logged else ():
                self._log.debug("call ended", **orjson.loads(line))
        else:  # nothing needs a CDR, so only those with a cost or with unfinished cleanup are left
            store = self._dialog_store
            ended = [item for item in ended if _has_charges(item) or not store.remove_dialog_if_finished(item.key)]
        for dialog in ended:
            if dialog.remove() and _has_charges(dialog):
                self._settle(dialog)
        return True

    def _settle(self, dialog: Dialog) -> None:
        if self.spending_table is None:
            self.spending_table = open_spending_table(self._process_context, self._read_wall_ms)
        try:
            if self.spending_table is not None:
                settle_call(self.spending_table, dialog, self._dialog_store.wall)
        except TableError as error:  # the call counts with what it had reserved
            self._log.warning("cannot settle a call's cost", call_id=dialog.call_id, reason=error)

    def _read_wall_ms(self) -> int:
        return self._dialog_store.wall_ms

    def _format_cdr(self, dialog: Dialog) -> bytes:
        return format_cdr(dialog, self._cdr_variables)

    def _queue_webhook_cdrs(self, ended: list[Dialog], lines: list[bytes]) -> bool:
        """Queue a webhook event for each ended call. `lines` are their CDRs in JSON.

        Return False, queuing nothing, if the webhook's outbox file is not open yet.
        """
        assert self._event_history_writer is not None
        webhook = self._event_history_writer.webhook
        if webhook.can_accept_events:
            webhook.queue_ended_calls(ended, lines)
        return webhook.can_accept_events

    def _write_cdrs(self, file: CdrFile, lines: list[bytes]) -> bool:
        file.open()  # loads the recently written dialog IDs
        new_lines = [line for line in lines if not file.has_recent_cdr(line)]
        if not new_lines:
            return True
        if not file.append(new_lines):
            self._dialog_store.counters.add(counters.CDR_FAILURES, 1)
            self._log.error("cannot write CDRs, will retry", file=file.path, reason=file.write_error, calls=len(lines))
            return False
        self._dialog_store.counters.add(counters.CDR_WRITTEN, len(new_lines))
        return True


def _has_charges(dialog: Dialog) -> bool:
    return len(dialog.get_optional_field(CHARGES_FIELD)) > 0
