"""Tests whether the CDR file is writable, and reports the result to the node's health check. The
test also runs on a standby node, which writes no CDRs.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

from proxy.limits.counters import CDR_FAILURES, CDR_WRITTEN
from proxy.shm.node_health import CDR_FILE_ERRNO_KEY, publish_health_value
from workers.runtime.child import ChildProcessContext

_MIN_FREE_DISK_BYTES: Final = 65_536
# How long a failed write counts if no later one shows a recovery. A node that has handed over the
# virtual IP makes no further attempts.
UNHEALTHY_AFTER_WRITE_FAILURE_S: Final = 60.0


def probe_file_for_write_error(path: Path) -> int:
    """Check without writing whether appending to a file would fail. Return the expected errno, or 0
    if it would succeed.
    """
    try:
        existing = path if path.exists() else path.parent
        disk = os.statvfs(existing)
    except OSError as error:
        return error.errno or errno.EIO
    if path.is_dir():
        return errno.EISDIR
    if not os.access(existing, os.W_OK, effective_ids=True):
        return errno.EROFS if disk.f_flag & os.ST_RDONLY else errno.EACCES
    free_blocks = disk.f_bavail if os.geteuid() else disk.f_bfree
    is_full = disk.f_blocks and free_blocks * disk.f_frsize < _MIN_FREE_DISK_BYTES
    lacks_inode = existing != path and disk.f_files and not disk.f_favail
    return errno.ENOSPC if is_full or lacks_inode else 0


class CdrFileHealthCheck:
    """Tests once a second whether the CDR file is writable, and publishes the result for the node's health check."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._last_failed_and_written_cdr_counts = self._get_failed_and_written_cdr_counts()
        self._unhealthy_until = 0.0

    def _get_failed_and_written_cdr_counts(self) -> tuple[int, int]:
        return self._counters.get(CDR_FAILURES), self._counters.get(CDR_WRITTEN)

    def tick(self, now: float) -> None:
        """Check whether the CDR file is writable, judging by the file system and by recent write
        failures, and publish the result for the health check.
        """
        (failures, written), self._last_failed_and_written_cdr_counts = (
            self._last_failed_and_written_cdr_counts,
            self._get_failed_and_written_cdr_counts(),
        )
        if self._last_failed_and_written_cdr_counts[0] > failures:
            self._unhealthy_until = now + UNHEALTHY_AFTER_WRITE_FAILURE_S
        elif self._last_failed_and_written_cdr_counts[1] > written:
            self._unhealthy_until = 0.0
        dialog, error = self._process_context.config.dialog, 0
        if dialog.enabled and dialog.cdr_file is not None:
            error = probe_file_for_write_error(dialog.cdr_file)
        if not error and now < self._unhealthy_until:
            error = errno.EIO  # the log has the exact reason
        publish_health_value(self._process_context.tables.periodic_task_runs, CDR_FILE_ERRNO_KEY, error)
