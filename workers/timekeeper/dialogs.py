"""Dialog timers and CDR writing in the timekeeper.

The timekeeper finds dialogs with a due timer. A dialog belongs to the worker that owns its Call-ID,
so that worker is notified repeatedly until the record shows that it has acted. A call whose set-up
no worker handles any more is ended. An ended dialog is removed once its CDR has been written.
"""

from __future__ import annotations

import contextlib
import os
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import orjson

from proxy.dialog.call_detail import format_cdr
from proxy.dialog.clock_steps import SteadyClock
from proxy.dialog.dialog import Dialog
from proxy.dialog.removal import finalize_ended_dialogs, is_dialog_removable
from proxy.dialog.supersession import parse_cdr_line
from proxy.dialog.sweep import TOMBSTONE_BATCH_SIZE, DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.limits import counters
from proxy.limits.counters import SLOTS_SCAVENGED
from proxy.shm.repair import reclaim_leaked_slots
from proxy.shm.table_ids import DIALOGS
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


CDR_TAIL_READ_BYTES: Final = 1 << 20  # more than can be written before the dialogs are removed
RECORD_BYTES_PER_WRITE: Final = 1 << 17  # some 300 calls
MAX_REMEMBERED_IDS: Final = 20_000  # dialog IDs remembered as already written
BLOCK_BYTES: Final = 65_536
CDR_FILE_MODE: Final = 0o640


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
        self._recent_fingerprints: OrderedDict[bytes, None] = (
            OrderedDict()
        )  # see `_cdr_fingerprint`

    def has_recent_cdr(self, line: bytes) -> bool:
        """Return True if this CDR line was written recently, so writing it would be a duplicate.

        A line that corrects an earlier CDR of the same call is not a duplicate.
        """
        return _cdr_fingerprint(line) in self._recent_fingerprints

    def open(self) -> bool:
        """Open the CDR file, or reopen it if it has been rotated.

        On an error, store the reason in `failure` and return False.
        """
        try:
            if self._fd >= 0 and self._is_same_file_on_disk():
                return True
            first = self._fd < 0
            self.close()
            self._fd = os.open(
                self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, CDR_FILE_MODE
            )
            _truncate_partial_line(self._fd)
            if first:
                self._load_recent_fingerprints()
        except OSError as error:
            self.close()
            self.failure = error.strerror or repr(error)
            return False
        return True

    def append(self, lines: list[bytes]) -> bool:
        """Append CDRs, all or none, and sync them to disk; return False on failure."""
        if not self.open():
            return False
        block = terminal_safe_json(b"".join(lines))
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
        self._remember_written_cdrs(lines)
        return True

    def close(self) -> None:
        """Close the file, keeping the set of recently written dialog IDs."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _is_same_file_on_disk(self) -> bool:
        """Return True if the open file has not been renamed or removed."""
        try:
            named = self.path.stat()
        except FileNotFoundError:
            return False
        opened = os.fstat(self._fd)
        return (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino)

    def _load_recent_fingerprints(self) -> None:
        """Find out which CDRs were written last before this process started, to avoid duplicates.

        Their dialog IDs are read from the end of the CDR file and of its rotated copies.
        """
        for path in list_recent_rotated_files(self.path):
            self._remember_written_cdrs(read_last_cdr_lines(path))

    def _remember_written_cdrs(self, lines: list[bytes]) -> None:
        for line in lines:
            self._recent_fingerprints[_cdr_fingerprint(line)] = None
        for _ in range(len(self._recent_fingerprints) - MAX_REMEMBERED_IDS):
            self._recent_fingerprints.popitem(last=False)


def _cdr_fingerprint(line: bytes) -> bytes:
    """Return the key by which duplicate CDR lines are detected.

    It is the dialog ID plus the fields that a corrected CDR for the same call would change.
    """
    did = line[: line.find(b",")]
    if line.endswith(b"]}\n"):
        did += line.partition(b'"inferred"')[2]
    return did + b"?" if b'"answer":null' in line else did


def read_last_cdr_lines(path: Path) -> list[bytes]:
    """Return the last lines of a CDR file that hold a complete CDR."""
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - CDR_TAIL_READ_BYTES))
        lines = file.read(CDR_TAIL_READ_BYTES).split(b"\n")
    return [line + b"\n" for line in lines if parse_cdr_line(line)]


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
        self._cdr_file = file
        self._cdr_variables = tuple(name.encode() for name in variables)
        self._cdr_retry_at = 0
        self._ended_dialogs: list[Dialog] = []
        self._ended_bytes = 0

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
        """Queue an ended dialog for its CDR and removal, or notify its worker if work is left."""
        payload, store = dialog.encoded_record, self._store
        if self._history is not None:
            self._history.record_ended_call(dialog.key, payload)
        if is_dialog_removable(payload, store.wall, store.rules.delete_delay):
            self._ended_dialogs.append(dialog)
            self._ended_bytes += len(payload)
        else:
            self.on_cleanup_due(dialog)

    def on_batch_done(self) -> None:
        """Write the queued CDRs if there are enough for one sync of the file, and yield the CPU."""
        if self._history is not None:
            self._history.replicate_calls()
        if self._ended_bytes >= RECORD_BYTES_PER_WRITE:
            self.on_sweep_done()
        self._child.heartbeat_and_yield()

    def on_sweep_done(self) -> None:
        """Write the CDRs of the queued dialogs and remove them."""
        ended, self._ended_dialogs, self._ended_bytes = self._ended_dialogs, [], 0
        now = self._store.wall
        is_waiting = now < self._cdr_retry_at <= now + CDR_RETRY_S
        if ended and not is_waiting and not self._finalize_dialogs(ended):
            self._cdr_retry_at = now + CDR_RETRY_S

    def _finalize_dialogs(self, ended: list[Dialog]) -> bool:
        """Write the CDRs of ended dialogs, then remove those dialogs from the table.

        Return False, leaving them in the table, if the CDR file or the webhook cannot take their
        CDRs now.
        """
        is_reported, is_logged = self._webhook_needs_calls(), self._log.is_level_enabled("debug")
        if self._cdr_file is not None or is_reported or is_logged:
            ended = finalize_ended_dialogs(ended)
            lines = [
                format_cdr(each.key, each.encoded_record, self._cdr_variables) for each in ended
            ]
            if self._cdr_file is not None and not self._write_cdrs(self._cdr_file, lines):
                return False
            if is_reported and not self._queue_webhook_cdrs(lines):
                return False
            for line in lines if is_logged else ():
                self._log.debug("call ended", **orjson.loads(line))
        else:  # nothing needs a CDR, so only those with unfinished cleanup are left
            ended = [each for each in ended if not self._store.release_if_finished(each.key)]
        for dialog in ended:
            self._store.release_ended_dialog(dialog.key, dialog.stamp, dialog.encoded_record)
        return True

    def _queue_webhook_cdrs(self, lines: list[bytes]) -> bool:
        """Pass CDRs to the webhook; return False if it cannot take them yet."""
        assert self._history is not None
        webhook = self._history.webhook
        for cdr in map(orjson.loads, lines if webhook.is_ready else ()):
            answered_ms, ended_ms = round((cdr["answer"] or 0) * 1_000), round(cdr["end"] * 1_000)
            webhook.queue_call_ended(cdr, answered_ms, ended_ms)
        return webhook.is_ready

    def _write_cdrs(self, file: CdrFile, lines: list[bytes]) -> bool:
        file.open()  # loads the recently written dialog IDs
        new = [line for line in lines if not file.has_recent_cdr(line)]
        if not new:
            return True
        if not file.append(new):
            self._store.counters.add(counters.CDR_FAILURES, 1)
            self._log.error(
                "cannot write CDRs, will retry",
                file=file.path,
                reason=file.failure,
                calls=len(lines),
            )
            return False
        self._store.counters.add(counters.CDR_WRITTEN, len(new))
        return True


# sweep rate: a large table is swept less often than a small one
SWEEP_RECORDS_PER_SECOND: Final = 20_000
MAX_SWEEP_INTERVAL_S: Final = 5.0
LEAK_CHECK_SLOTS_PER_TICK: Final = 1_000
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
        self._expiry_sweep: DialogExpirySweep | None = None
        if self._tracker is not None:
            path = child.config.dialog.cdr_file
            file = None if path is None else CdrFile(path)
            variables = child.config.dialog.cdr_variables
            self._expiry_sweep = DialogExpirySweep(child, self._tracker, file, variables, history)
        self._answered_call_reporter: AnsweredCallReporter | None = None
        if self._tracker is not None:
            self._sweep_schedule = SweepSchedule(child, self._tracker.store.table)
        if self._tracker is not None and history is not None:
            self._answered_call_reporter = AnsweredCallReporter(
                child, self._tracker.store, history.webhook
            )
        self._next_sweep_at = 0.0
        self._cluster = child.tables.cluster
        self._sharing_tag_change_count = 0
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
        return self._answered_call_reporter is not None and self._answered_call_reporter.is_enabled

    def report_answered_calls(self, now: float, wall_ms: int) -> None:
        """Report newly answered calls; called several times a second."""
        if self._answered_call_reporter is not None:
            self._answered_call_reporter.tick(now, wall_ms)

    def tick(self, now: float, wall_ms: int) -> None:
        """Run the once-per-second dialog sweep and clean up tombstones and profiles."""
        if self._tracker is None or self._expiry_sweep is None:
            return
        store = self._tracker.store
        store.set_time(wall_ms, now)
        SteadyClock(store.table).tick(wall_ms, int(now * 1_000))
        recovered = reclaim_leaked_slots(store.table, LEAK_CHECK_SLOTS_PER_TICK)
        self._child.heartbeat_and_yield()
        if recovered:
            store.counters.add(SLOTS_SCAVENGED, recovered)
        self._check_sharing_tags(now)
        is_over = self._sweep_schedule.is_sweep_needed(store.wall)
        stretches = CHUNKS_PER_SECOND if is_over else 1
        if is_over and now >= self._next_sweep_at:
            period_s = min(MAX_SWEEP_INTERVAL_S, store.table.count / SWEEP_RECORDS_PER_SECOND)
            self._next_sweep_at = now + period_s
            self._expiry_sweep.process_due_dialogs()
        if self._cluster is not None and store.rules.replicated and store.table.count:
            replicated = self._cluster.fully_replicated_version()
            before = max(replicated, self._cluster.expiry_cutoffs()[2])
            if self._child.config.dialog.db_mode in {REALTIME, DELAYED}:
                before = min(
                    before, persisted_removal_version(self._child.tables.storage.read(), DIALOGS)
                )
            at_once = SWEEP_RECORDS_PER_SECOND // TOMBSTONE_BATCH_SIZE
            for _ in range(at_once if self._expiry_sweep.is_table_nearly_full else stretches):
                self._expiry_sweep.sweep_tombstones(before, replicated)
                self._child.heartbeat_and_yield()
                if self._expiry_sweep.tombstone_cursor == 0:
                    break
        removed = 0
        for _ in range(stretches):
            removed += self._expiry_sweep.remove_stale_profile_members()
            self._child.heartbeat_and_yield()
            if self._expiry_sweep.member_cursor == 0:
                break
        if removed:
            self._child.log.debug("stale profile members removed", members=removed)

    def _check_sharing_tags(self, now: float) -> None:
        """Schedule an early scan of the dialogs if a sharing tag has changed state.

        After a failover, this node may have become responsible for the timers of another node's
        dialogs.
        """
        if (
            self._cluster is not None
            and self._cluster.tag_change_count() != self._sharing_tag_change_count
        ):
            self._sharing_tag_change_count = self._cluster.tag_change_count()
            self._next_sweep_at = now + FAILOVER_SETTLE_S
