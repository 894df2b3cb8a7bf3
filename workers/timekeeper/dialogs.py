"""Lets the time of dialogs pass: what is due is told to the worker of the call, or ends here.

The timekeeper finds dialogs that are due. A call belongs to the worker that owns its Call-ID, so
that one is told to look at it, again and again until the record says that it has. A call whose
set-up nobody works on any more has ended. An ended one is removed once its record is in the file.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import orjson

from proxy.dialog import layout as at
from proxy.dialog.call_detail import call_detail
from proxy.dialog.deadlines import may_be_removed
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.store import version_of
from proxy.dialog.sweep import GRAVES_AT_A_TIME, Sweep
from proxy.dialog.tracker import Tracker
from proxy.limits import counters
from proxy.limits.counters import SLOTS_SCAVENGED
from proxy.shm.repair import scavenge
from proxy.shm.table_ids import DIALOGS
from proxy.shm.words import get_u32, put_u32
from proxy.storage.modes import DELAYED, REALTIME
from proxy.storage.status import settled
from proxy.versions.hlc import HybridClock
from workers.runtime.child import Child, Commit
from workers.runtime.dialogs import dialog_rules_of, tracker_of
from workers.runtime.internal_messages import InternalMessage, send_to_owner
from workers.system.rotated_files import latest_files
from workers.system.terminal_json import plain_json
from workers.timekeeper.history import HistoryKeeper
from workers.timekeeper.sweep_schedule import Rest
from workers.timekeeper.webhook import AnsweredCalls

AGAIN_S: Final = 5  # before a file that could not be written is tried again


TAIL_BYTES: Final = 1 << 20  # more than may be written before a dialog is removed
REMEMBERED: Final = 20_000  # dids
BLOCK_BYTES: Final = 65_536
MODE: Final = 0o640


class CdrFile:
    """Lines of JSON, appended by one process. It may be renamed at any time: a new one is begun.

    Whoever writes here removes the dialog from its table afterwards. When it is killed in between,
    the one that takes its place finds the did at the end of the file and does not write it again;
    what it finds half written it takes away.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.failure = ""  # why the last line could not be written
        self._fd = -1
        self._written: dict[str, None] = {}  # the last ones, oldest first

    def has(self, did: str) -> bool:
        """Whether the record of a dialog has been written lately."""
        return did in self._written

    def open(self) -> bool:
        """Have the file open that is now called so; False, and `failure`, when it cannot be."""
        try:
            if self._fd >= 0 and self._is_current():
                return True
            first = self._fd < 0
            self.close()
            self._fd = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, MODE)
            _cut_torn_line(self._fd)
            if first:
                self._read_tails()
        except OSError as error:
            self.close()
            self.failure = error.strerror or repr(error)
            return False
        return True

    def append(self, details: list[dict[str, object]]) -> bool:
        """Write the records of some dialogs, all or none, and see them onto the disk."""
        if not self.open():
            return False
        block = b"".join(plain_json(orjson.dumps(detail)) + b"\n" for detail in details)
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
        self._remember(str(detail["did"]) for detail in details)
        return True

    def close(self) -> None:
        """Let go of the file; what has been written is still known."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _is_current(self) -> bool:
        """Whether nobody has renamed or removed the file."""
        try:
            named = self.path.stat()
        except FileNotFoundError:
            return False
        opened = os.fstat(self._fd)
        return (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino)

    def _read_tails(self) -> None:
        """Learn what the process before us wrote last, here or in files renamed since."""
        for path in latest_files(self.path):
            self._remember(dids_at_end(path))

    def _remember(self, dids: Iterable[str]) -> None:
        self._written.update(dict.fromkeys(dids))
        while len(self._written) > REMEMBERED:
            del self._written[next(iter(self._written))]


def dids_at_end(path: Path) -> list[str]:
    """The dids of the last lines of a file; lines that are none are passed over."""
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
        lines = file.read(TAIL_BYTES).split(b"\n")
    found: list[str] = []
    for line in lines:
        with contextlib.suppress(orjson.JSONDecodeError, KeyError, TypeError):
            found.append(str(orjson.loads(line)["did"]))
    return found


def _cut_torn_line(fd: int) -> None:
    """Take away what follows the last line end: its writer died, its dialog is in the table."""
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


class Lifetimes(Sweep):
    """The sweep of one timekeeper, whose ends are calls' ends."""

    def __init__(
        self,
        child: Child,
        tracker: Tracker,
        file: CdrFile | None,
        variables: Iterable[str] = (),
        history: HistoryKeeper | None = None,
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

    def see_to(self, key: bytes) -> None:
        """One dialog that is due: most have ended, and nobody wants to know more of them."""
        if self._history is not None:
            self._history.keep_call(self._store, key)
        is_told = self._file is not None or self._log.enabled("debug") or self._is_awaited()
        if is_told or not self._store.clear(key):
            super().see_to(key)

    def _is_awaited(self) -> bool:
        """Whether a web server is told of ended calls."""
        webhook = None if self._history is None else self._history.webhook
        return webhook is not None and (webhook.wants_calls or not webhook.is_ready)

    def due_live(self, dialog: Dialog) -> None:
        """Something is due in a live dialog: tell the worker of its Call-ID."""
        send_to_owner(self._child, dialog.call_id, InternalMessage.DIALOG, dialog.key)

    def due_ended(self, dialog: Dialog) -> None:
        """An ended dialog is due: to be removed, or because BYEs of ours have no answer."""
        record = dialog.record()
        if may_be_removed(record, self._store.wall, self._store.rules.intervals):
            self._ended.append((dialog, record))
        else:
            self.due_live(dialog)

    def take_breath(self) -> None:
        """A batch has been looked at."""
        ended, self._ended = self._ended, []
        now = self._store.wall
        if ended and now >= self._write_at and not self._close(ended):
            self._write_at = now + AGAIN_S
        self._child.pause()

    def _close(self, ended: list[tuple[Dialog, DialogRecord]]) -> bool:
        """Write the records of ended dialogs, then remove the dialogs; False: they stay."""
        sealed = [(dialog, record) for dialog, record in ended if self._seal(dialog)]
        if self._file is not None and not self._write(self._file, [each for _, each in sealed]):
            return False
        if self._history is not None and self._is_awaited():
            if not self._history.webhook.is_ready:
                return False
            for _, record in sealed:
                detail = call_detail(record, self._variables)
                self._history.webhook.tell_ended(detail, record.answered_ms, record.ended_ms)
        for dialog, record in sealed:
            self._store.let_go(dialog.key, dialog.stamp, dialog.payload)
            if self._log.enabled("debug"):
                self._log.debug("call ended", **call_detail(record, self._variables))
        return True

    def _write(self, file: CdrFile, records: list[DialogRecord]) -> bool:
        file.open()  # it says what has been written lately
        details = [
            call_detail(record, self._variables)
            for record in records
            if not file.has(record.whole_did)
        ]
        if not details:
            return True
        if not file.append(details):
            self._store.counters.add(counters.CDR_FAILURES, 1)
            self._log.error(
                "call detail records wait", file=file.path, reason=file.failure, calls=len(records)
            )
            return False
        self._store.counters.add(counters.CDR_WRITTEN, len(details))
        return True

    def _seal(self, dialog: Dialog) -> bool:
        """Make sure that a late 2xx cannot bring it back to life; False if one has just done so."""
        flags = get_u32(dialog.payload, at.AT_FLAGS)
        if flags & at.SEALED:
            return True
        draft = bytearray(dialog.payload)
        put_u32(draft, at.AT_FLAGS, flags | at.SEALED)
        sealed = self._store.sealed(draft, version_of(dialog.payload))
        stamp = self._store.write(dialog.key, dialog.stamp, sealed)
        if stamp <= at.REFUSED:
            return False
        dialog.payload, dialog.stamp = sealed, stamp
        return True


RECORDS_PER_SECOND: Final = 20_000  # of the sweep: a large table is swept less often than a small
LONGEST_PERIOD_S: Final = 5.0
SCAVENGE_SLOTS: Final = 1_000
STRETCHES: Final = 10  # that a second's part of a long walk is done in
FAILOVER_SETTLE_S: Final = (
    1.0  # until then what the last node that acted had begun is told everywhere
)


class DialogKeeper:
    """The timekeeper's part in tracked calls: what is due ends, and nobody stays in a profile."""

    def __init__(self, child: Child, history: HistoryKeeper | None = None) -> None:
        self._child = child
        self._tracker = tracker_of(child, HybridClock())
        self._lifetimes: Lifetimes | None = None
        if self._tracker is not None:
            path = child.config.dialog.cdr_file
            file = None if path is None else CdrFile(path)
            variables = child.config.dialog.cdr_variables
            self._lifetimes = Lifetimes(child, self._tracker, file, variables, history)
        self._answered: AnsweredCalls | None = None
        if self._tracker is not None:
            self._rest = Rest(child, self._tracker.store.table)
        if self._tracker is not None and history is not None:
            self._answered = AnsweredCalls(child, self._tracker.store, history.webhook)
        self._next_at = 0.0
        self._cluster = child.tables.cluster
        self._tag_changes = 0
        child.prepare = self.prepare

    def prepare(self, child: Child) -> Commit:
        """Make the rules of another revision; the Commit lets them hold."""
        rules = dialog_rules_of(child)

        def commit() -> None:
            if self._tracker is not None:
                self._tracker.store.rules = rules

        return commit

    @property
    def is_followed(self) -> bool:
        """Whether somebody is told of calls that begin."""
        return self._answered is not None and self._answered.is_wanted

    def follow(self, now: float, wall_ms: int) -> None:
        """Notice calls that begin, several times a second."""
        if self._answered is not None:
            self._answered.tick(now, wall_ms)

    def tick(self, now: float, wall_ms: int) -> None:
        """One second's work."""
        if self._tracker is None or self._lifetimes is None:
            return
        store = self._tracker.store
        store.set_time(wall_ms)
        recovered = scavenge(store.table, SCAVENGE_SLOTS)
        self._child.pause()
        if recovered:
            store.counters.add(SLOTS_SCAVENGED, recovered)
        self._notice_tags(now)
        is_over = self._rest.is_over(store.wall)
        stretches = STRETCHES if is_over else 1
        if is_over and now >= self._next_at:
            period_s = min(LONGEST_PERIOD_S, store.table.count / RECORDS_PER_SECOND)
            self._next_at = now + period_s
            self._lifetimes.sweep()
        if self._cluster is not None and store.rules.replicated and store.table.count:
            before = max(self._cluster.settled(), self._cluster.horizon()[2])
            if self._child.config.dialog.db_mode in {REALTIME, DELAYED}:
                before = min(before, settled(self._child.tables.storage.read(), DIALOGS))
            at_once = RECORDS_PER_SECOND // GRAVES_AT_A_TIME
            for _ in range(at_once if self._lifetimes.is_crowded else stretches):
                self._lifetimes.sweep_graves(before)
                self._child.pause()
                if self._lifetimes.grave_cursor == 0:
                    break
        removed = 0
        for _ in range(stretches):
            removed += self._lifetimes.sweep_profiles()
            self._child.pause()
            if self._lifetimes.member_cursor == 0:
                break
        if removed:
            self._child.log.debug("members of profiles removed", members=removed)

    def _notice_tags(self, now: float) -> None:
        """Look at everything soon when this node may have become active for it."""
        if self._cluster is not None and self._cluster.tag_changes() != self._tag_changes:
            self._tag_changes = self._cluster.tag_changes()
            self._next_at = now + FAILOVER_SETTLE_S
