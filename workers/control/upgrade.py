"""`sipherd upgrade`: starts an in-place upgrade and waits for its result."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.control.client import ServerNotResponding, ServerNotRunning, send_command
from workers.tables.runtime_dir import is_runtime_dir_in_use, supervisor_pid
from workers.tables.upgrade_refusal import pop_refusal

_UPGRADE_TIMEOUT_S: Final = 300.0  # the trial run alone may take 120 s
_POLL_INTERVAL_S: Final = 0.2
# Every released version has these statistics.
_ERROR_BY_STATISTIC: Final = {
    "upgrades": "",
    "upgrades_refused": 'the server has refused the upgrade and keeps running: see "upgrade refused" in its log',
    "upgrades_failed": 'the upgrade has failed and was rolled back: see "upgrade failed" in the log',
}


def upgrade_server(directory: Path) -> None:
    """Switch the server to the installed version. Raise SipherdError unless that succeeds."""
    before = _read_counts(directory)
    if not (pid := supervisor_pid(directory)):
        raise ServerNotRunning(f"no server is running in {directory}")
    pop_refusal(directory)  # left by an upgrade that was started by a signal
    os.kill(pid, signal.SIGUSR2)
    counts, deadline = before, time.monotonic() + _UPGRADE_TIMEOUT_S
    while not (outcomes := [name for name in before if counts[name] > before[name]]):
        if not is_runtime_dir_in_use(directory):
            raise SipherdError("the server has exited during the upgrade")
        if time.monotonic() >= deadline:
            raise ServerNotResponding(f"the upgrade has not ended within {_UPGRADE_TIMEOUT_S:.0f} s: check the log")
        time.sleep(_POLL_INTERVAL_S)
        with suppress(SipherdError):  # the control process is being replaced
            counts = _read_counts(directory)
    if outcomes[0] == "upgrades_refused" and (reason := pop_refusal(directory)):
        raise SipherdError(f"the server has refused the upgrade and keeps running:\n{reason}")
    if error := _ERROR_BY_STATISTIC[outcomes[0]]:
        raise SipherdError(error)


def _read_counts(directory: Path) -> dict[str, int]:
    response = send_command(directory, "get_statistics", [list(_ERROR_BY_STATISTIC)])
    if "result" not in response:
        raise SipherdError(f"the server does not report its statistics: {response['error']['message']}")
    return {name: response["result"][f"sipherd:{name}"] for name in _ERROR_BY_STATISTIC}
