"""Restart policy for child processes, based on how they exited and on recent failures."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import Final

from workers.runtime.child import BOOT_DEADLINE_S, ExitCode
from workers.supervisor.slots import ChildProcessSlot, ProcessExit

# crashes within the window that are restarted without delay
_MAX_RESTARTS_BEFORE_BACKOFF: Final = 5
# the same limit for external kills before the child was ready
_MAX_STARTUP_KILLS_BEFORE_BACKOFF: Final = 20
_CRASH_COUNT_WINDOW_S: Final = 10.0
_FIRST_RESTART_DELAY_S: Final = 0.1
_MAX_RESTART_DELAY_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class DecisionNotToRestart:
    """Restart decision: the exit was expected, so nothing is done."""


@dataclass(frozen=True, slots=True)
class DecisionToRestartChild:
    """Restart decision: fork the child again after `delay_s` seconds."""

    delay_s: float


@dataclass(frozen=True, slots=True)
class StopServerDecision:
    """The decision to stop the whole server instead of restarting a failed child process. `reason` is logged."""

    reason: str


RestartDecision = DecisionNotToRestart | DecisionToRestartChild | StopServerDecision
_FATAL_STARTUP_EXIT_CODES: Final = {ExitCode.BOOT_FAILED, ExitCode.CONFIG_ERROR, ExitCode.SHM_CORRUPT}
_EXTERNAL_KILL_SIGNALS: Final = {signal.SIGKILL, signal.SIGTERM}


def decide_restart(exit: ProcessExit, slot: ChildProcessSlot, stopping: bool, now: float) -> RestartDecision:
    """Decide what to do after a child process has exited: restart it after a delay, stop the whole
    server, or do nothing. `slot` is the supervisor's record of the child, and `stopping` is True if
    the child was meant to stop.
    """
    if stopping:
        return DecisionNotToRestart()
    if not slot.was_ever_ready and exit.code in _FATAL_STARTUP_EXIT_CODES:
        return StopServerDecision(f"{slot.process_title} could not start")
    if not slot.was_ever_ready and slot.sigabrt_sent_at is not None:
        return StopServerDecision(f"{slot.process_title} did not start within {BOOT_DEADLINE_S:.0f} s")
    if _was_killed_externally(exit, slot) and slot.ready_at is not None:
        # an external kill does not suggest that the next process will fail
        return DecisionToRestartChild(0.0)
    recent_failures = 1 + sum(1 for failed_at in slot.failures if now - failed_at <= _CRASH_COUNT_WINDOW_S)
    if not slot.was_ever_ready and recent_failures > _MAX_RESTARTS_BEFORE_BACKOFF:
        return StopServerDecision(f"{slot.process_title} exited {recent_failures} times during startup: {exit}")
    max_immediate = _max_restarts_before_backoff(exit, slot)
    if recent_failures <= max_immediate:
        return DecisionToRestartChild(0.0)
    return DecisionToRestartChild(
        min(
            _MAX_RESTART_DELAY_S,
            _FIRST_RESTART_DELAY_S * 2.0 ** (_consecutive_failure_count(slot, now) - max_immediate),
        )
    )


def _was_killed_externally(exit: ProcessExit, slot: ChildProcessSlot) -> bool:
    """Return True if the process was killed externally, not by the supervisor for hanging."""
    return exit.signal in _EXTERNAL_KILL_SIGNALS and slot.sigabrt_sent_at is None


def _max_restarts_before_backoff(exit: ProcessExit, slot: ChildProcessSlot) -> int:
    """Return how often a child may fail in quick succession before its restarts are delayed.

    The limit depends on how the child ended. One limit applies if it was killed from outside, for
    example by the OOM killer, and another if it crashed after startup. If it crashed during
    startup, the limit is 1.
    """
    if _was_killed_externally(exit, slot):
        return _MAX_STARTUP_KILLS_BEFORE_BACKOFF  # limited, because it may be the OOM killer
    return _MAX_RESTARTS_BEFORE_BACKOFF if slot.ready_at is not None else 1


def record_child_failure(exit: ProcessExit, slot: ChildProcessSlot, now: float) -> None:
    """Record the time of a child process's unexpected exit, for later restart decisions.

    The time is added to `slot`, the supervisor's record of the child. It is not recorded if the
    child was killed from outside after it had finished starting.
    """
    if slot.ready_at is None or not _was_killed_externally(exit, slot):
        slot.failures.append(now)


def _consecutive_failure_count(slot: ChildProcessSlot, now: float) -> int:
    """Return how many times in a row a child process has failed, including the failure at `now`.

    `slot` is the supervisor's record of the child. A long enough period without a failure resets
    the count.
    """
    streak, next_failure_at = 1, now
    for failed_at in reversed(slot.failures):
        if next_failure_at - failed_at > _CRASH_COUNT_WINDOW_S + _MAX_RESTART_DELAY_S:
            break
        streak, next_failure_at = streak + 1, failed_at
    return streak
