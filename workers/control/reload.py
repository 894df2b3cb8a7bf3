"""`sipherd reload`: makes a server reload its configuration and waits for the result."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Final

from proxy.errors import ShmError, SipherdError
from proxy.shm.arena import Arena
from proxy.shm.shared_byte_string import SharedByteString
from workers.control.client import ControlAccessDenied, ServerNotResponding, ServerNotRunning
from workers.runtime.reload_outcome import RELOAD_STATE_FILE, ReloadOutcome
from workers.tables.runtime_dir import is_runtime_dir_in_use, supervisor_pid

# The validation may take 30 s, the vote 10 s, starting new workers 30 s, and applying the revision 5 s.
RELOAD_TIMEOUT_S: Final = 80.0
_RELOAD_RESULT_POLL_INTERVAL_S: Final = 0.02


def reload_server(directory: Path, timeout_s: float = RELOAD_TIMEOUT_S) -> ReloadOutcome:
    """Make the server reload its configuration by sending SIGHUP, and return the outcome.

    Raise an error if the server is not running or reports no outcome within the timeout.
    """
    try:
        pid = supervisor_pid(directory)
        if not pid:
            raise ServerNotRunning(f"no server is running in {directory}")
        page = SharedByteString.from_shared_memory(Arena.open_shared(str(directory / RELOAD_STATE_FILE)))
        previous = ReloadOutcome.read(page)
        os.kill(pid, signal.SIGHUP)
    except PermissionError:
        raise ControlAccessDenied(
            f"{directory} belongs to another user: run this command as root or as that user"
        ) from None
    except ShmError:  # the page does not exist yet, or not in that version
        raise SipherdError(
            "the server is still starting, or is too old to report reload results: "
            f"try again, or use `kill -HUP {pid}` and check its log"
        ) from None
    deadline = time.monotonic() + timeout_s
    while (outcome := ReloadOutcome.read(page)).ended <= previous.begun:
        if not is_runtime_dir_in_use(directory):
            raise ServerNotRunning("the server has exited")
        if time.monotonic() >= deadline:
            raise ServerNotResponding(f"the server has not responded for {timeout_s:.0f} s: check its log")
        time.sleep(_RELOAD_RESULT_POLL_INTERVAL_S)
    return outcome
