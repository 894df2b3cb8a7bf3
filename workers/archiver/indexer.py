"""Keeps the index of the CDR copies up to date, in a child process at the lowest priority.

The archiver cannot lower its own priority, because it must copy each CDR within a second.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from setproctitle import getproctitle, setproctitle

from workers.cdrs.index_files import IndexFiles
from workers.system.descriptors import close_all_except

_CHECK_INTERVAL_S: Final = 10.0
_RETRY_INTERVAL_S: Final = 300.0
_LOWEST_PRIORITY: Final = 19
_EXIT_CRASHED: Final = 255  # any other exit status is an errno


class Indexer:
    """Starts a process whenever there is work. A failure only slows queries down, and is passed to `on_failure`."""

    def __init__(self, directory: Path, on_failure: Callable[[str], object]) -> None:
        self._directory, self._on_failure = directory, on_failure
        self._pid = 0
        self._next_check_at = float("-inf")
        self._last_work: object = None  # a damaged or incomplete segment stays due, but is not tried again

    def tick(self, sizes: Mapping[str, int], now: float, now_ms: int) -> None:
        """Collect a process that has ended, and start one if segments of these sizes need it."""
        if self._pid:
            self._collect(now)
        if self._pid or now < self._next_check_at:
            return
        self._next_check_at = now + _CHECK_INTERVAL_S
        work = self._find_work(sizes, now_ms / 1_000)
        if work and work != self._last_work:
            parent = os.getpid()
            try:
                self._pid = os.fork()
            except OSError as error:
                self._fail(str(error.strerror), now)
                return
            if not self._pid:
                self._run_child(sizes, now_ms / 1_000, parent)
        self._last_work = work

    def stop(self) -> None:
        """End the process. The next one continues after the last whole part."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._pid = 0

    def _find_work(self, sizes: Mapping[str, int], now_s: float) -> set[object]:
        index = IndexFiles(self._directory)
        work: set[object] = {*index.list_obsolete(sizes)}
        for name, size in sizes.items():
            with suppress(OSError):  # the archiver reports a segment that cannot be read
                if (offset := index.find_due_offset(name, size, now_s)) is not None:
                    work.add((name, offset, size, *index.find_stops(name, size)))
        return work

    def _collect(self, now: float) -> None:
        pid, status = os.waitpid(self._pid, os.WNOHANG)
        if not pid:
            return
        self._pid, code = 0, os.waitstatus_to_exitcode(status)
        if code:
            self._fail(os.strerror(code) if 0 < code < _EXIT_CRASHED else "its process has crashed", now)

    def _fail(self, reason: str, now: float) -> None:
        self._last_work, self._next_check_at = None, now + _RETRY_INTERVAL_S
        self._on_failure(reason)

    def _run_child(self, sizes: Mapping[str, int], now_s: float, parent: int) -> NoReturn:
        status = _EXIT_CRASHED
        try:
            close_all_except()
            os.setpriority(os.PRIO_PROCESS, 0, _LOWEST_PRIORITY)
            setproctitle(getproctitle().replace("archiver", "indexer"))
            # The process of a killed archiver may still be finishing its part.
            fcntl.flock(os.open(self._directory, os.O_RDONLY), fcntl.LOCK_EX)
            for _ in IndexFiles(self._directory).update(sizes, now_s):
                if os.getppid() != parent:
                    break
            status = 0
        except OSError as error:
            status = error.errno or errno.EIO
        finally:
            os._exit(status)
