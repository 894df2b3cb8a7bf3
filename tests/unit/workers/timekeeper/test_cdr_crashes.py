"""Tests that each CDR is written exactly once even if the timekeeper crashes while writing."""

from __future__ import annotations

import os
import random
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.dialog.encoding.record import dialog_key, packed_early_and_active_count
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.tracker import DialogTracker
from proxy.limits import counters
from proxy.shm.arena import arm_crash
from proxy.shm.dialog_table import DialogTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.versions.hlc import HybridClock
from tests.support.shm.processes import run
from tests.support.workers.cdr_files import read_last_cdr_dialog_ids
from workers.timekeeper import cdr_file
from workers.timekeeper.cdr_file import CdrFile
from workers.timekeeper.dialog_sweep import DialogExpirySweep

pytestmark = pytest.mark.slow

NOW = 1_700_000_000
KILL_COUNT = 50
ROUND = 20  # calls that end between two crashes


class EndedCalls:
    """Dialog table of ended calls, with a CDR file."""

    def __init__(self, directory: Path) -> None:
        self.table = DialogTable.create(str(directory / "dialogs"), 2_000, seed=7)
        self.profiles = DialogProfiles(DialogProfileTable.create(str(directory / "profiles"), 16, 64), (), ())
        self.slots = ProcessTable.create(None, 4, counters.COUNTER_COUNT)
        self.path = directory / "cdr.jsonl"
        self.call_count = 0
        self.errors: list[str] = []

    def end_calls(self, count: int) -> None:
        for _ in range(count):
            self.call_count += 1
            record = DialogRecord(
                key=dialog_key(b"call-%d" % self.call_count, b"tag"),
                node=1,
                dialog_id_epoch=5,
                dialog_id_serial_number=self.call_count,
                state=DialogState.DELETED,
                created_ms=(NOW - 60) * 1000,
                ended_ms=(NOW - 50) * 1000,
                end_reason=EndReason.FAILED,
                end_code=486,
            )
            payload = encode_dialog_record(record)
            assert self.table.commit(
                record.key, 0, payload, NOW - 1, packed_early_and_active_count(DialogState.DELETED)
            )

    def new_sweep(self) -> DialogExpirySweep:
        tally = self.slots.counters(0)
        store = DialogStore(self.table, self.profiles, DialogTrackingSettings(), HybridClock(), tally)
        store.set_time(NOW * 1000)
        log = SimpleNamespace(is_level_enabled=lambda _: False, error=self.log)
        tables = SimpleNamespace(process_table=self.slots)
        context: Any = SimpleNamespace(
            tables=tables, process_table_row=0, log=log, heartbeat_and_yield_cpu=lambda: None, inbox_eventfds=[]
        )
        return DialogExpirySweep(context, DialogTracker(store), CdrFile(self.path))

    def log(self, event: str, **_: object) -> None:
        self.errors.append(event)

    def written(self) -> Counter[str]:
        """Count the dialog IDs of all complete CDR lines.

        A partial line remains in a file that is rotated right after a crash.
        """
        return Counter(did for path in self.path.parent.glob("cdr.jsonl*") for did in read_last_cdr_dialog_ids(path))

    def all_dids(self) -> list[str]:
        return [f"1.5.{number:x}" for number in range(1, self.call_count + 1)]


@pytest.fixture
def calls(tmp_path: Path) -> Iterator[EndedCalls]:
    instance = EndedCalls(tmp_path)
    yield instance
    instance.table.close()


class DyingOs:
    """Fake `os` module that kills the process at the n-th call, after a partial write."""

    def __init__(self, calls: int) -> None:
        self.calls = calls

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def write(self, fd: int, data: bytes) -> int:
        self.calls -= 1
        if self.calls == 0:
            os.write(fd, data[: len(data) // 2])
            os.kill(os.getpid(), signal.SIGKILL)
        written = os.write(fd, data)
        self.fdatasync(fd)
        return written

    def fdatasync(self, fd: int) -> None:
        self.calls -= 1
        if self.calls == 0:
            os.kill(os.getpid(), signal.SIGKILL)


def test_each_cdr_is_written_once_despite_crashes(calls):
    rng = random.Random(20)
    crashes = 0
    next_rename = 5
    while crashes < KILL_COUNT:
        calls.end_calls(ROUND)

        def work(in_file: int, store: int) -> None:
            if in_file:
                cdr_file.os = DyingOs(in_file)  # type: ignore[attr-defined]
            arm_crash(store)
            calls.new_sweep().process_due_dialogs()
            arm_crash(0)

        in_file = rng.choice((0, 0, 1, 2, 3))
        store = 0 if in_file else rng.randrange(1, ROUND * 30)
        status = run(lambda in_file=in_file, store=store: work(in_file, store))  # type: ignore[misc]
        assert status in (0, -signal.SIGKILL)
        crashes += status != 0
        if crashes == next_rename and calls.path.exists():
            next_rename += KILL_COUNT // 3
            calls.path.rename(calls.path.with_name(f"cdr.jsonl.{crashes}"))
    successor = calls.new_sweep()
    successor.process_due_dialogs()
    # not `count_commit_error`, because a stripe is only recounted when next locked
    assert successor.process_due_dialogs() == 0
    assert calls.written() == Counter(calls.all_dids())
    assert not calls.errors


def test_a_full_disk_keeps_the_dialogs(calls):
    calls.end_calls(3)
    calls.path = Path("/dev/full")
    lifetimes = calls.new_sweep()
    lifetimes.process_due_dialogs()
    lifetimes.process_due_dialogs()  # no immediate retry
    assert calls.table.count == 3
    assert calls.errors == ["cannot write CDRs, will retry"]
    assert calls.slots.counter_total(counters.CDR_FAILURES) == 1


def test_cdrs_are_written_once_file_becomes_writable(calls):
    calls.end_calls(3)
    calls.path = calls.path.parent / "not yet" / "cdr.jsonl"
    lifetimes = calls.new_sweep()
    lifetimes.process_due_dialogs()
    assert calls.table.count == 3
    calls.path.parent.mkdir()
    lifetimes.dialog_tracker.store.set_time((NOW + 60) * 1000)
    lifetimes.process_due_dialogs()
    assert calls.table.count == 0
    assert calls.written() == Counter(calls.all_dids())
    assert calls.slots.counter_total(counters.CDR_WRITTEN) == 3
