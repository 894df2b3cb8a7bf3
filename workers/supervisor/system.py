"""The supervisor's interface to the operating system, replaceable in tests."""

from __future__ import annotations

import contextlib
import os
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from proxy.errors import SipherdError
from workers.runtime.child import ExitCode
from workers.supervisor import signals
from workers.supervisor.slots import ProcessExit
from workers.system import priority

# Exceptions that mean a resource shortage; without memory the interpreter itself may fail.
RESOURCE_SHORTAGE_ERRORS: Final = (OSError, MemoryError, SystemError)
_CRASH_EXIT_STATUS: Final = int(ExitCode.CRASHED)


class SystemCalls(Protocol):
    """Operating system calls that the supervisor needs; tests substitute a simulation."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def fork(self, child_main: Callable[[], int]) -> int:
        """Fork a process that runs `child_main` and exits with its result; return the PID."""

    def kill(self, pid: int, signal_number: int) -> None:
        """Send a signal to a process; do nothing if the process has already exited."""

    def restore_normal_priority(self, pid: int) -> None:
        """Switch a child process from idle priority back to normal scheduling."""

    def reap_children(self, exits: deque[ProcessExit]) -> None:
        """Collect the child processes that have exited, and append their exit statuses to `exits`."""

    def wait(self, timeout_s: float | None, received_signals: deque[int]) -> None:
        """Wait for a signal, a readable file or the timeout; append received signals to `received_signals`."""


class RealSystemCalls:
    """The `SystemCalls` implementation that makes real system calls."""

    def __init__(self, waiter: signals.SupervisorPoller) -> None:
        self.wait = waiter.wait
        self.now = time.monotonic
        self.restore_normal_priority = priority.use_normal_scheduling

    def fork(self, child_main: Callable[[], int]) -> int:
        """Fork a process that runs `child_main` and exits if its parent does; return the PID.

        The new process waits until the parent confirms that it knows the PID. `os.fork` can create
        the process and then fail to allocate memory for its return value. Without the confirmation,
        a process unknown to the parent would keep running.
        """
        ack_read_fd, ack_write_fd = os.pipe2(os.O_CLOEXEC)
        parent, pid, status = os.getpid(), -1, _CRASH_EXIT_STATUS
        try:
            pid = os.fork()
            if pid:
                os.write(ack_write_fd, b"1")
            else:
                os.close(ack_write_fd)
                status = _run_child_once_parent_confirms(ack_read_fd, child_main, parent)
        finally:
            if pid == 0:
                os._exit(status)  # on any exception too: never unwind into the parent's frames
            os.close(ack_read_fd)
            os.close(ack_write_fd)
        return pid

    def kill(self, pid: int, signal_number: int) -> None:
        """Send a signal to a process; do nothing if the process has already exited."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal_number)

    def reap_children(self, exits: deque[ProcessExit]) -> None:
        """Collect the child processes that have exited, and append their exit statuses to `exits`."""
        while True:
            try:
                wait_result = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if wait_result is None:
                return
            if wait_result.si_code == os.CLD_EXITED:
                exits.append(ProcessExit(wait_result.si_pid, wait_result.si_status))
            else:
                exits.append(ProcessExit(wait_result.si_pid, None, wait_result.si_status))
            os.waitpid(wait_result.si_pid, os.WNOHANG)  # reap only after the exit has been recorded


def _run_child_once_parent_confirms(ack_fd: int, child_main: Callable[[], int], parent: int) -> int:
    ack = os.read(ack_fd, 1)
    os.close(ack_fd)
    if not ack:
        return _CRASH_EXIT_STATUS
    signals.die_with_parent(parent)
    try:
        return child_main()
    except BaseException:  # noqa: BLE001 - here ends everything that it has
        traceback.print_exc()
    return _CRASH_EXIT_STATUS


def describe_error(error: Exception) -> str:
    """Return a short human-readable reason for a `SipherdError` or a system error."""
    if isinstance(error, SipherdError):
        return str(error)
    if isinstance(error, OSError):
        return os.strerror(error.errno or 0)
    return "out of memory" if isinstance(error, MemoryError) else f"possibly out of memory: {error}"
