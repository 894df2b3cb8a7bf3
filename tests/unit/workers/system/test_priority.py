"""Tests for process scheduling priority and resource limits, checked against the real OS."""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.workers.changed_settings import with_setting
from tests.support.workers.forked_process import forked_process
from workers.control.statistics import read_private_memory_stats
from workers.runtime.child import set_process_title
from workers.streams import process as streams
from workers.system import memory, priority
from workers.udp import process as udp


def can_raise_priority() -> bool:
    """Return True if the system allows raising a process's priority."""
    expected = max(priority.MIN_NICE, priority.current_nice() - 1)

    def action() -> None:
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, expected)

    with forked_process(action) as pid:
        return os.getpriority(os.PRIO_PROCESS, pid) == expected


@pytest.mark.parametrize(
    ("hard", "megabytes", "soft"), [(2 << 30, 1_024, 1 << 30), (2 << 30, 4_096, 2 << 30), (1 << 50, 1 << 31, 1 << 50)]
)
def test_memory_limit_is_capped_by_hard_limit(hard, megabytes, soft):
    def action() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (hard, hard))
        memory.set_memory_limit(megabytes)

    with forked_process(action) as pid:
        assert resource.prlimit(pid, resource.RLIMIT_DATA) == (soft, hard)
        installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        assert read_private_memory_stats(pid)["total_size"] == min(soft, installed), "as reported in the metrics"


@pytest.mark.parametrize(("module", "section"), [(streams, "streams"), (udp, "workers")])
def test_memory_limit_follows_section_setting(context, module, section):
    context.config = with_setting(context.config, section, "memory_mb", 2_500)

    def action() -> None:
        context.tables = context.stream_tables = None  # makes run() fail right after its setup
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 512))
        with suppress(Exception):
            module.run(context)

    with forked_process(action) as pid:
        assert resource.prlimit(pid, resource.RLIMIT_DATA)[0] == 2_500 << 20
        files = 512 if module is streams else 256  # each connection needs a descriptor
        assert resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] == files


def test_idle_scheduling_can_be_set_and_reverted():
    if not can_raise_priority():
        pytest.skip("needs CAP_SYS_NICE")
    nice = priority.INITIAL_NICE  # the level that raise_priority() starts from

    def action() -> None:
        priority.raise_priority()
        priority.use_idle_scheduling(nice)

    with forked_process(action) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_IDLE
        assert os.getpriority(os.PRIO_PROCESS, pid) == nice
        priority.use_normal_scheduling(pid)
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER
        assert os.getpriority(os.PRIO_PROCESS, pid) == nice


def test_idle_scheduling_is_skipped_if_it_could_not_be_reverted():
    with forked_process(lambda: priority.use_idle_scheduling(priority.current_nice())) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_OTHER


def test_restoring_priority_of_exited_process_is_harmless():
    with forked_process(lambda: None) as pid:
        pass
    priority.use_normal_scheduling(pid)


@pytest.mark.parametrize(("initial", "expected"), [(0, -10), (15, 5), (-15, -20)])
def test_raising_priority_is_idempotent(initial, expected, monkeypatch):
    monkeypatch.setattr(priority, "INITIAL_NICE", initial)
    if not can_raise_priority():
        pytest.skip("needs CAP_SYS_NICE")
    with forked_process(lambda: (priority.raise_priority(), priority.raise_priority())) as pid:
        assert os.getpriority(os.PRIO_PROCESS, pid) == expected


def test_worker_uses_batch_scheduling():
    with forked_process(priority.use_batch_scheduling) as pid:
        assert os.sched_getscheduler(pid) == os.SCHED_BATCH


def test_memory_is_trimmed_repeatedly_as_large_flood_subsides():
    trims = []
    trimmer = memory.MemoryTrimmer(trims.append)
    for floods in (20, 4, 0):
        trimmer.record_transaction_count(floods * memory.MIN_PEAK_TRANSACTIONS_FOR_TRIM)
    assert trims == [0, 0]


def test_flood_is_over_below_quarter_of_its_peak():
    trims, results = [], []
    trimmer = memory.MemoryTrimmer(trims.append)
    for transactions in (8_000, 2_000, 1_999):
        trimmer.record_transaction_count(transactions), results.append(len(trims))
    assert results == [0, 0, 1]


def test_process_title_has_role_and_full_config_path(monkeypatch):
    titles = []
    monkeypatch.setattr("workers.runtime.child.setproctitle", titles.append)
    set_process_title("udp worker 2", Path("/etc/one/sipherd.toml"))
    assert titles == ["sipherd: udp worker 2 (/etc/one/sipherd.toml)"]
