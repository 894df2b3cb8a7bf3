"""The timekeeper tells the health check whether CDRs can be written."""

from __future__ import annotations

import errno
import os

from proxy.limits.counters import CDR_FAILURES, CDR_WRITTEN
from proxy.shm.node_health import CDR_FILE_ERRNO_KEY, read_health_indicator
from tests.support.workers.child_fixtures import without_root_privileges
from workers.timekeeper.cdr_probe import UNHEALTHY_AFTER_WRITE_FAILURE_S, CdrFileHealthCheck, probe_file_for_write_error


def test_write_errors_are_predicted_without_creating_the_file(tmp_path, monkeypatch):
    path = tmp_path / "cdr.jsonl"
    assert (probe_file_for_write_error(path), path.exists()) == (0, False)
    assert probe_file_for_write_error(tmp_path / "gone" / "cdr.jsonl") == errno.ENOENT
    assert probe_file_for_write_error(tmp_path) == errno.EISDIR
    path.touch(0o400)
    with without_root_privileges():
        assert probe_file_for_write_error(path) == errno.EACCES
    path.chmod(0o600)
    full = os.statvfs_result((4_096, 4_096, 1_000, 1, 1, 100, 50, 50, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    assert probe_file_for_write_error(path) == errno.ENOSPC


def test_failed_write_counts_until_one_succeeds_or_it_is_forgotten(context):
    probe, counters = (CdrFileHealthCheck(context), context.tables.process_table.counters(context.process_table_row))
    seen = []
    for now, counter in enumerate((None, CDR_FAILURES, None, CDR_WRITTEN, CDR_FAILURES)):
        if counter is not None:
            counters.add(counter)
        probe.tick(now)
        seen.append(read_health_indicator(context.tables.periodic_task_runs, CDR_FILE_ERRNO_KEY))
    assert seen == [0, errno.EIO, errno.EIO, 0, errno.EIO]
    probe.tick(4 + UNHEALTHY_AFTER_WRITE_FAILURE_S)
    assert read_health_indicator(context.tables.periodic_task_runs, CDR_FILE_ERRNO_KEY) == 0
