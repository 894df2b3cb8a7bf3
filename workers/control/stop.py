"""`sipherd stop`: stops a server in any state and waits until it has exited."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.control.health import is_server_frozen, is_server_stopping
from workers.tables.runtime_dir import is_runtime_dir_in_use, supervisor_pid

_STOP_TIMEOUT_S: Final = 15.0  # slightly less than Pacemaker's timeout
POLL_INTERVAL_S: Final = 0.01


def stop_server(directory: Path, timeout_s: float = _STOP_TIMEOUT_S) -> None:
    """Stop the server with this runtime directory, and wait until it has exited.

    The supervisor gets SIGTERM for a graceful shutdown. It gets SIGKILL if the server hangs or is
    still running after `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    stopping_pid = supervisor_pid(directory) if is_server_stopping(directory) else 0
    while is_runtime_dir_in_use(directory):
        needs_kill = is_server_frozen(directory) or time.monotonic() >= deadline
        pid = supervisor_pid(directory)
        # a second SIGTERM would abort the graceful shutdown
        if pid and (needs_kill or pid != stopping_pid):
            # the supervisor has exited and its children will follow
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL if needs_kill else signal.SIGTERM)
            stopping_pid = pid
        time.sleep(POLL_INTERVAL_S)
