"""What to do when a child ends: decided by how it ended and by what happened before."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import Final

from workers.runtime.child import BOOT_DEADLINE_S, ExitCode
from workers.supervisor.slots import Exit, Slot

FREE_FAILURES: Final = 5  # crashes within the window that are made good at once
FREE_EARLY_KILLS: Final = 20  # kills from outside before it was up, likewise
FAILURE_WINDOW_S: Final = 10.0
FIRST_DELAY_S: Final = 0.1
LONGEST_DELAY_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Expected:
    """Nothing to do: it was meant to end."""


@dataclass(frozen=True, slots=True)
class Replace:
    """Fork it again, now or after a while."""

    after_s: float


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Stop the whole server: `reason` is the sentence."""

    reason: str


Decision = Expected | Replace | GiveUp
_FATAL_AT_BOOT: Final = {ExitCode.BOOT_FAILED, ExitCode.CONFIG_ERROR, ExitCode.SHM_CORRUPT}
FROM_OUTSIDE: Final = {signal.SIGKILL, signal.SIGTERM}


def decide(exit: Exit, slot: Slot, stopping: bool, now: float) -> Decision:
    """What to do about the end of the process that was in `slot`."""
    if stopping:
        return Expected()
    if not slot.ever_up and exit.code in _FATAL_AT_BOOT:
        return GiveUp(f"{slot.title} could not start")
    if not slot.ever_up and slot.aborted_at is not None:
        return GiveUp(f"{slot.title} did not come up within {BOOT_DEADLINE_S:.0f} s")
    if _is_other_peoples_doing(exit, slot) and slot.up_at is not None:
        return Replace(0.0)  # it says nothing about the next one
    recent = 1 + sum(1 for at in slot.failures if now - at <= FAILURE_WINDOW_S)
    if not slot.ever_up and recent > FREE_FAILURES:
        return GiveUp(f"{slot.title} ended {recent} times before it was up: {exit}")
    free = _free_failures(exit, slot)
    if recent <= free:
        return Replace(0.0)
    return Replace(min(LONGEST_DELAY_S, FIRST_DELAY_S * 2.0 ** (_streak(slot, now) - free)))


def _is_other_peoples_doing(exit: Exit, slot: Slot) -> bool:
    """Whether somebody ended it from outside; what we kill ourselves for hanging does not count."""
    return exit.signal in FROM_OUTSIDE and slot.aborted_at is None


def _free_failures(exit: Exit, slot: Slot) -> int:
    """How many ends within the window are made good at once."""
    if _is_other_peoples_doing(exit, slot):
        return FREE_EARLY_KILLS  # bounded, for the kernel may be killing it for its memory
    return FREE_FAILURES if slot.up_at is not None else 1


def note_failure(exit: Exit, slot: Slot, now: float) -> None:
    """Remember the end of a process that nobody asked for, for the next decision."""
    if slot.up_at is None or not _is_other_peoples_doing(exit, slot):
        slot.failures.append(now)


def _streak(slot: Slot, now: float) -> int:
    """How many failures follow each other without a good while between them; this one counts."""
    streak, later = 1, now
    for at in reversed(slot.failures):
        if later - at > FAILURE_WINDOW_S + LONGEST_DELAY_S:
            break
        streak, later = streak + 1, at
    return streak
