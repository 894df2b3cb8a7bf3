"""Measures a command or a request together with the work that it causes in the servers."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.machine import processes
from loadtests.nodes.servers import Sipherd

_IDLE_SAMPLE_COUNT: Final = 5
_BUSY_CORE_SHARE: Final = 0.1  # of each server; one that uses more still has work
_MAX_SETTLING_S: Final = 900.0
# A child inherits its parent's peak memory, so a small process starts the program and reports for it.
_LAUNCHER: Final = """
import os, sys, time
started_at = time.monotonic()
_, status, usage = os.wait4(os.posix_spawnp(sys.argv[2], sys.argv[2:], os.environ), 0)
with open(sys.argv[1], "w") as file:
    print(usage.ru_utime + usage.ru_stime, time.monotonic() - started_at, usage.ru_maxrss << 10, file=file)
sys.exit(os.waitstatus_to_exitcode(status))
"""


class Usage(NamedTuple):
    """What one execution has cost."""

    cpu_s: float
    wall_s: float
    peak_bytes: float
    later_cpu_s: float = 0.0  # of the servers, after the result and until they are idle


def run_program(
    arguments: Sequence[str], directory: Path, source_root: Path, output: Path, stdin_text: str = ""
) -> tuple[Usage, subprocess.CompletedProcess[str]]:
    """Run a program, and return its own usage, and its exit status with the standard error."""
    report = directory / "usage"
    with output.open("wb") as file:
        result = subprocess.run(
            [sys.executable, "-I", "-S", "-c", _LAUNCHER, report, *arguments],
            cwd=directory,
            env=os.environ | {"PYTHONPATH": str(source_root)},
            input=stdin_text,
            stdout=file,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    return Usage(*map(float, report.read_text().split())), result


class ServerMeter:
    """Adds the servers' CPU time to a client's usage, less what they use when idle."""

    def __init__(self, servers: Sequence[Sipherd], quiet_s: float) -> None:
        self._servers = servers
        self._quiet_s = quiet_s
        self._idle_share = 0.0

    def calibrate(self) -> None:
        """Measure the idle load. It is the lowest one ever seen, because a higher one would hide the cases' cost."""
        self._idle_share = min(self._sample_share() for _ in range(_IDLE_SAMPLE_COUNT))

    def measure(self, execute: Callable[[], Usage], is_write: bool) -> Usage:
        """Return the usage of a call of `execute`, which returns that of the client."""
        before, started_at = self._read_cpu_s(), time.monotonic()
        client = execute()
        after, ended_at = self._read_cpu_s(), time.monotonic()
        cpu_s = client.cpu_s + max(after - before - self._idle_share * (ended_at - started_at), 0)
        if not is_write:
            return client._replace(cpu_s=cpu_s)
        while self._sample_share() > _BUSY_CORE_SHARE * len(self._servers):
            assert time.monotonic() < ended_at + _MAX_SETTLING_S, "the servers stay busy"
        later_cpu_s = self._read_cpu_s() - after - self._idle_share * (time.monotonic() - ended_at)
        return client._replace(cpu_s=cpu_s, later_cpu_s=max(later_cpu_s, 0))

    def measure_request(self, send: Callable[[], object], is_write: bool) -> Usage:
        """Return the usage of an HTTP request. Its memory is that of the control process or of its largest fork."""
        (control_pid,) = processes.child_pids_by_role(self._servers[0].pid)["control"]
        for pid in processes.process_tree_pids(control_pid):
            with suppress(FileNotFoundError, ProcessLookupError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak

        def execute() -> Usage:
            started_at = time.monotonic()
            send()
            wall_s = time.monotonic() - started_at
            return Usage(0, wall_s, max(map(processes.peak_rss_bytes, processes.process_tree_pids(control_pid))))

        return self.measure(execute, is_write)

    def _sample_share(self) -> float:
        before, started_at = self._read_cpu_s(), time.monotonic()
        time.sleep(self._quiet_s)
        share = max(self._read_cpu_s() - before, 0) / (time.monotonic() - started_at)
        self._idle_share = min(self._idle_share, share)
        return share

    def _read_cpu_s(self) -> float:
        return sum(processes.total_tree_cpu_seconds(each.pid) for each in self._servers if each.process is not None)
