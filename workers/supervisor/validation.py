"""Validates a reload or an upgrade in a separate process, where failures do no harm."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from workers.supervisor import signals
from workers.supervisor.steps import ReloadOrUpgradeSteps, WaitCondition
from workers.supervisor.system import RESOURCE_SHORTAGE_ERRORS, describe_error

if TYPE_CHECKING:
    from workers.supervisor.slots import ProcessExit
    from workers.supervisor.system import SystemCalls

# one pipe buffer; a process that writes more blocks until its timeout
MAX_OUTPUT_BYTES: Final = 65_536

# exit status when there is no memory even for an error message
EXIT_OUT_OF_MEMORY: Final = os.EX_OSERR


class ReloadOrUpgradeValidator:
    """Runs the test of a new configuration or program version in a forked process.

    A crash or hang during that test therefore cannot harm the running server.
    """

    def __init__(self, system_calls: SystemCalls) -> None:
        self.system_calls = system_calls
        self._pid = 0
        self._exit_status: ProcessExit | None = None

    def run(
        self, validate: Callable[[int], int], timeout_s: float, max_time_at_idle_priority_s: float = 0.0
    ) -> ReloadOrUpgradeSteps[tuple[ProcessExit, list[str]]]:
        """Run `validate` in a forked process; return its exit status and the lines it wrote.

        `validate` receives the file descriptor to which it writes those lines. If the process is
        still running after `max_time_at_idle_priority_s`, it is raised from idle to normal
        priority. After `timeout_s` it is killed and `SipherdError` is raised.
        """
        output_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            self._fork(validate, write_fd)
            if max_time_at_idle_priority_s and not (yield WaitCondition(self._has_exited, max_time_at_idle_priority_s)):
                self.system_calls.restore_normal_priority(self._pid)
            if not (yield WaitCondition(self._has_exited, timeout_s - max_time_at_idle_priority_s)):
                self.kill()
                yield WaitCondition(self._has_exited)
                raise SipherdError(f"validation timed out after {timeout_s:.0f} s")
            assert self._exit_status is not None
            return self._exit_status, _read_output_lines(output_fd)
        finally:
            self._pid = 0
            os.close(output_fd)

    def _fork(self, validate: Callable[[int], int], report_fd: int) -> None:
        self._exit_status = None
        try:
            self._pid = self.system_calls.fork(partial(run_validation, validate, report_fd))
        except RESOURCE_SHORTAGE_ERRORS as error:
            reason = f"cannot fork the validation process: {describe_error(error)}"
            raise SipherdError(reason) from None
        finally:
            os.close(report_fd)

    def _has_exited(self) -> bool:
        return self._exit_status is not None

    def on_process_exit(self, exit: ProcessExit) -> None:
        """Record a child's exit status if that child is the validation process."""
        if exit.pid == self._pid:
            self._exit_status = exit

    def kill(self) -> None:
        """Kill the validation process if it is running."""
        if self._pid and self._exit_status is None:
            self.system_calls.kill(self._pid, signal.SIGKILL)
            # Exiting takes CPU time, and until then the process holds the sockets and the lock.
            self.system_calls.restore_normal_priority(self._pid)


def _read_output_lines(output_fd: int) -> list[str]:
    """Read the validation process's output from the pipe and return the non-empty lines."""
    try:
        text = os.read(output_fd, MAX_OUTPUT_BYTES).decode(errors="replace")
    except BlockingIOError:
        return []
    return [line.strip() for line in text.split("\n") if line.strip()]


def run_validation(validate: Callable[[int], int], report_fd: int) -> int:
    """Run `validate` in the newly forked validation process and return its exit status."""
    try:
        os.set_blocking(report_fd, True)
        signals.init_child_signals()
        return validate(report_fd)
    except MemoryError:
        return EXIT_OUT_OF_MEMORY
