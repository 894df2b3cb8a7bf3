"""Dialog timers and CDR writing in the timekeeper.

The timekeeper finds dialogs with a due timer. A dialog belongs to the worker that owns its Call-ID,
so that worker is notified repeatedly until the record shows that it has acted. A call whose set-up
no worker handles any more is ended. An ended dialog is removed once its CDR has been written.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import orjson

from proxy.dialog import layout as at
from proxy.dialog.call_detail import build_cdr
from proxy.dialog.clock_steps import SteadyClock
from proxy.dialog.deadlines import is_dialog_removable
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.observations import is_observation
from proxy.dialog.store import dialog_record_version
from proxy.dialog.supersession import CdrFields, cdr_certainty, parse_cdr_line
from proxy.dialog.sweep import TOMBSTONE_BATCH_SIZE, DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.limits import counters
from proxy.limits.counters import SLOTS_SCAVENGED
from proxy.shm.repair import reclaim_leaked_slots
from proxy.shm.table_ids import DIALOGS
from proxy.shm.words import get_u32, put_u32
from proxy.storage.modes import DELAYED, REALTIME
from proxy.storage.status import persisted_removal_version
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext, Commit
from workers.runtime.dialogs import create_dialog_tracker, dialog_rules_from_config
from workers.runtime.internal_messages import InternalMessage, send_to_call_owner
from workers.system.rotated_files import list_recent_rotated_files
from workers.system.terminal_json import terminal_safe_json
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.sweep_schedule import SweepSchedule
from workers.timekeeper.webhook import AnsweredCallReporter

CDR_RETRY_S: Final = 5  # retry delay after a failed CDR write


TAIL_BYTES: Final = 1 << 20  # more than can be written before the dialogs are removed
MAX_REMEMBERED_IDS: Final = 20_000  # dialog IDs remembered as already written
BLOCK_BYTES: Final = 65_536
MODE: Final = 0o640


class CdrFile:
    """CDR file in JSON Lines format, appended by one process and reopened after rotation.

    A dialog is removed from its table only after its CDR is written. If the writer is killed in
    between, its successor finds the dialog ID at the end of the file and does not write it again;
    it also removes a partly written line.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.failure = ""  # why the last line could not be written
        self._fd = -1
        self._written: dict[str, int] = {}  # certainty of recent CDRs by dialog ID, oldest first

    def has_recent_cdr(self, did: str, certainty: int = 0) -> bool:
        """Return True if a CDR of this call with at least this certainty was written recently."""
        return self._written.get(did, -1) >= certainty

    def open(self) -> bool:
        """Open the CDR file, or reopen it if it has been rotated.

        On an error, store the reason in `failure` and return False.
        """
        try:
            if self._fd >= 0 and self._is_current():
                return True
            first = self._fd < 0
            self.close()
            self._fd = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, MODE)
            _truncate_partial_line(self._fd)
            if first:
                self._read_tails()
        except OSError as error:
            self.close()
            self.failure = error.strerror or repr(error)
            return False
        return True

    def append(self, details: list[dict[str, object]]) -> bool:
        """Append CDRs, all or none, and sync them to disk; return False on failure."""
        if not self.open():
            return False
        block = b"".join(terminal_safe_json(orjson.dumps(detail)) + b"\n" for detail in details)
        before = os.fstat(self._fd).st_size
        try:
            written = os.write(self._fd, block)
            if written < len(block):
                raise OSError(0, "no space left for a whole line")
            os.fdatasync(self._fd)
        except OSError as error:
            self.failure = error.strerror or repr(error)
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, before)
            self.close()
            return False
        self.failure = ""
        self._remember(details)
        return True

    def close(self) -> None:
        """Close the file, keeping the set of recently written dialog IDs."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _is_current(self) -> bool:
        """Return True if the open file has not been renamed or removed."""
        try:
            named = self.path.stat()
        except FileNotFoundError:
            return False
        opened = os.fstat(self._fd)
        return (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino)

    def _read_tails(self) -> None:
        """Find out which CDRs were written last before this process started, to avoid duplicates.

        Their dialog IDs are read from the end of the CDR file and of its rotated copies.
        """
        for path in list_recent_rotated_files(self.path):
            self._remember(read_last_cdrs(path))

    def _remember(self, details: Iterable[CdrFields]) -> None:
        self._written.update({str(each["did"]): cdr_certainty(each) for each in details})
        while len(self._written) > MAX_REMEMBERED_IDS:
            del self._written[next(iter(self._written))]


def read_last_cdrs(path: Path) -> list[CdrFields]:
    """Return the CDRs in the last lines of a CDR file, skipping invalid lines."""
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
        lines = file.read(TAIL_BYTES).split(b"\n")
    return [cdr for line in lines if (cdr := parse_cdr_line(line))]


def read_last_cdr_dialog_ids(path: Path) -> list[str]:
    """Return the dialog IDs in the last lines of a CDR file."""
    return [str(cdr["did"]) for cdr in read_last_cdrs(path)]


def _truncate_partial_line(fd: int) -> None:
    """Remove an incomplete last line that a crash has left in the CDR file.

    No CDR is lost, because its dialog is still in the dialog table and will be written again.
    """
    size = end = os.fstat(fd).st_size
    while end > 0:
        start = max(0, end - BLOCK_BYTES)
        newline = os.pread(fd, end - start, start).rfind(b"\n")
        if newline >= 0:
            end = start + newline + 1
            break
        end = start
    if end < size:
        os.ftruncate(fd, end)


class DialogExpirySweep(DialogSweep):
    """The timekeeper's periodic scan for dialogs with an expired timer.

    For a live dialog it notifies the worker that owns the call. For an ended dialog it writes the
    CDR and removes the dialog.
    """

    def __init__(
        self,
        child: ChildProcessContext,
        tracker: DialogTracker,
        file: CdrFile | None,
        variables: Iterable[str] = (),
        history: EventHistoryWriter | None = None,
    ) -> None:
        super().__init__(tracker)
        self._history = history
        self._child = child
        self._log = child.log
        self._store = tracker.store
        self._file = file
        self._variables = [name.encode() for name in variables]
        self._write_at = 0
        self._ended: list[tuple[Dialog, DialogRecord]] = []

    def process_due_dialog(self, key: bytes) -> None:
        """Handle a dialog with an expired timer, such as its timeout or its removal delay.

        A live dialog is passed to its worker. An ended one is queued for CDR writing, or removed at
        once if no CDR file, webhook or debug log needs it.
        """
        payload = self._store.read_record(key)[0]
        if payload is None or is_observation(payload) or self.is_end_disputable(payload):
            super().process_due_dialog(key)
            return
        if self._history is not None:
            self._history.record_ended_call(self._store, key)
        is_told = (
            self._file is not None
            or self._log.is_level_enabled("debug")
            or self._webhook_needs_calls()
        )
        if is_told or not self._store.release_if_finished(key):
            super().process_due_dialog(key)

    def _webhook_needs_calls(self) -> bool:
        """Return True if ended calls must be passed to the webhook before they are removed."""
        webhook = None if self._history is None else self._history.webhook
        return webhook is not None and (webhook.reports_calls or not webhook.is_ready)

    def on_live_dialog_due(self, dialog: Dialog) -> None:
        """Notify the worker that owns the Call-ID that a timer is due in a live dialog."""
        send_to_call_owner(self._child, dialog.call_id, InternalMessage.DIALOG, dialog.key)

    def on_cleanup_due(self, dialog: Dialog) -> None:
        """Have the call's worker send pending BYEs, release its media and end a bridged call."""
        self.on_live_dialog_due(dialog)

    def on_ended_dialog_due(self, dialog: Dialog) -> None:
        """Queue an ended dialog for removal, or notify its worker if a BYE is still pending."""
        record = dialog.record()
        if is_dialog_removable(record, self._store.wall, self._store.rules.intervals):
            self._ended.append((dialog, record))
        else:
            self.on_live_dialog_due(dialog)

    def on_batch_done(self) -> None:
        """After each batch, write CDRs for the ended dialogs, remove them and yield the CPU."""
        ended, self._ended = self._ended, []
        now = self._store.wall
        if ended and now >= self._write_at and not self._finalize_dialogs(ended):
            self._write_at = now + CDR_RETRY_S
        self._child.heartbeat_and_yield()

    def _finalize_dialogs(self, ended: list[tuple[Dialog, DialogRecord]]) -> bool:
        """Write the CDRs of ended dialogs, then remove those dialogs from the table.

        Return False, leaving them in the table, if the CDR file or the webhook cannot take their
        CDRs now.
        """
        sealed = [
            each for each in ended if self.is_responsible_for(each[0]) and self._seal(each[0])
        ]
        if self._file is not None and not self._write(self._file, [each for _, each in sealed]):
            return False
        if self._history is not None and self._webhook_needs_calls():
            if not self._history.webhook.is_ready:
                return False
            for _, record in sealed:
                detail = build_cdr(record, self._variables)
                self._history.webhook.queue_call_ended(detail, record.answered_ms, record.ended_ms)
        for dialog, record in sealed:
            self._store.release_ended_dialog(dialog.key, dialog.stamp, dialog.encoded_record)
            if self._log.is_level_enabled("debug"):
                self._log.debug("call ended", **build_cdr(record, self._variables))
        return True

    def _write(self, file: CdrFile, records: list[DialogRecord]) -> bool:
        file.open()  # loads the recently written dialog IDs
        details = [build_cdr(record, self._variables) for record in records]
        details = [
            each
            for each in details
            if not file.has_recent_cdr(str(each["did"]), cdr_certainty(each))
        ]
        if not details:
            return True
        if not file.append(details):
            self._store.counters.add(counters.CDR_FAILURES, 1)
            self._log.error(
                "cannot write CDRs, will retry",
                file=file.path,
                reason=file.failure,
                calls=len(records),
            )
            return False
        self._store.counters.add(counters.CDR_WRITTEN, len(details))
        return True

    def _seal(self, dialog: Dialog) -> bool:
        """Mark an ended dialog as final, so that a late 2xx cannot revive it.

        Return False if a late 2xx has just revived the dialog.
        """
        flags = get_u32(dialog.encoded_record, at.AT_FLAGS)
        if flags & at.CDR_STARTED:
            return True
        draft = bytearray(dialog.encoded_record)
        put_u32(draft, at.AT_FLAGS, flags | at.CDR_STARTED)
        sealed = self._store.with_new_version(draft, dialog_record_version(dialog.encoded_record))
        stamp = self._store.commit_record(dialog.key, dialog.stamp, sealed)
        if stamp <= at.WRITE_FAILED:
            return False
        dialog.encoded_record, dialog.stamp = sealed, stamp
        return True


RECORDS_PER_SECOND: Final = 20_000  # sweep rate: a large table is swept less often than a small one
LONGEST_PERIOD_S: Final = 5.0
SCAVENGE_SLOTS: Final = 1_000
CHUNKS_PER_SECOND: Final = 10  # chunks per second in which a long table scan is done
FAILOVER_SETTLE_S: Final = 1.0  # time for changes begun by the previously active node to replicate


class DialogMaintenance:
    """Runs the timekeeper's periodic work on dialogs.

    It checks dialog timers, writes CDRs, and removes calls that no longer exist from dialog
    profiles.
    """

    def __init__(
        self, child: ChildProcessContext, history: EventHistoryWriter | None = None
    ) -> None:
        self._child = child
        self._tracker = create_dialog_tracker(child, HybridClock())
        self._lifetimes: DialogExpirySweep | None = None
        if self._tracker is not None:
            path = child.config.dialog.cdr_file
            file = None if path is None else CdrFile(path)
            variables = child.config.dialog.cdr_variables
            self._lifetimes = DialogExpirySweep(child, self._tracker, file, variables, history)
        self._answered: AnsweredCallReporter | None = None
        if self._tracker is not None:
            self._rest = SweepSchedule(child, self._tracker.store.table)
        if self._tracker is not None and history is not None:
            self._answered = AnsweredCallReporter(child, self._tracker.store, history.webhook)
        self._next_at = 0.0
        self._cluster = child.tables.cluster
        self._tag_changes = 0
        child.prepare = self.prepare_reload

    def prepare_reload(self, child: ChildProcessContext) -> Commit:
        """Prepare the dialog settings of a reloaded configuration, without applying them yet.

        Return the function that applies them.
        """
        rules = dialog_rules_from_config(child)

        def commit() -> None:
            if self._tracker is not None:
                self._tracker.store.rules = rules

        return commit

    @property
    def reports_answered_calls(self) -> bool:
        """True if answered calls are reported to the webhook."""
        return self._answered is not None and self._answered.is_enabled

    def report_answered_calls(self, now: float, wall_ms: int) -> None:
        """Report newly answered calls; called several times a second."""
        if self._answered is not None:
            self._answered.tick(now, wall_ms)

    def tick(self, now: float, wall_ms: int) -> None:
        """Run the once-per-second dialog sweep and clean up tombstones and profiles."""
        if self._tracker is None or self._lifetimes is None:
            return
        store = self._tracker.store
        store.set_time(wall_ms, now)
        SteadyClock(store.table).tick(wall_ms, int(now * 1_000))
        recovered = reclaim_leaked_slots(store.table, SCAVENGE_SLOTS)
        self._child.heartbeat_and_yield()
        if recovered:
            store.counters.add(SLOTS_SCAVENGED, recovered)
        self._check_sharing_tags(now)
        is_over = self._rest.is_sweep_needed(store.wall)
        stretches = CHUNKS_PER_SECOND if is_over else 1
        if is_over and now >= self._next_at:
            period_s = min(LONGEST_PERIOD_S, store.table.count / RECORDS_PER_SECOND)
            self._next_at = now + period_s
            self._lifetimes.process_due_dialogs()
        if self._cluster is not None and store.rules.replicated and store.table.count:
            replicated = self._cluster.fully_replicated_version()
            before = max(replicated, self._cluster.expiry_cutoffs()[2])
            if self._child.config.dialog.db_mode in {REALTIME, DELAYED}:
                before = min(
                    before, persisted_removal_version(self._child.tables.storage.read(), DIALOGS)
                )
            at_once = RECORDS_PER_SECOND // TOMBSTONE_BATCH_SIZE
            for _ in range(at_once if self._lifetimes.is_table_nearly_full else stretches):
                self._lifetimes.sweep_tombstones(before, replicated)
                self._child.heartbeat_and_yield()
                if self._lifetimes.tombstone_cursor == 0:
                    break
        removed = 0
        for _ in range(stretches):
            removed += self._lifetimes.remove_stale_profile_members()
            self._child.heartbeat_and_yield()
            if self._lifetimes.member_cursor == 0:
                break
        if removed:
            self._child.log.debug("stale profile members removed", members=removed)

    def _check_sharing_tags(self, now: float) -> None:
        """Schedule an early scan of the dialogs if a sharing tag has changed state.

        After a failover, this node may have become responsible for the timers of another node's
        dialogs.
        """
        if self._cluster is not None and self._cluster.tag_change_count() != self._tag_changes:
            self._tag_changes = self._cluster.tag_change_count()
            self._next_at = now + FAILOVER_SETTLE_S
