"""Upgrade (SIGUSR2): another version of the program takes over, process by process.

It is tried first, in a process of its own that has everything it would be handed. What passes takes
the supervisor's place by exec, goes on with sockets, files and children, and replaces the children
by its own. Until all of them are up, everything can be given back to the program before.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

import orjson

from proxy.errors import SipherdError
from proxy.limits import counters
from workers.runtime.child import BOOT_DEADLINE_S
from workers.supervisor.generations import ring
from workers.supervisor.reload import wanted_workers
from workers.supervisor.slots import Children, Exit, Slot
from workers.supervisor.steps import Steps, Until
from workers.supervisor.system import REFUSED, reason_of
from workers.supervisor.upgrade_environment import TRIAL
from workers.supervisor.upgrade_restore import state_of
from workers.supervisor.upgrade_state import Program, UpgradeState, hand_over, returned
from workers.supervisor.validation import Trial
from workers.system.pure_python import end_permission
from workers.system.version import FOLDER, VERSION
from workers.tables.streams import STREAMS

if TYPE_CHECKING:
    from workers.supervisor.generations import Generations
    from workers.supervisor.resources import Resources

TRIAL_S: Final = 120.0  # on a busy machine it takes long
RETURN_TRIAL_S: Final = 600.0  # there is no other way to go on
SENTENCE: Final = 600


@dataclass(frozen=True, slots=True)
class Upgrade:
    """What an upgrade does: the program before until the exec, the one that comes from there on."""

    resources: Resources
    generations: Generations
    slots: list[Slot]
    trial: Trial
    is_reload_asked: Callable[[], bool]

    # -- the program before ------------------------------------------------------------------------

    def steps(self) -> Steps[None]:
        """Try the program that is found now, and become it."""
        held, log = self.resources, self.resources.log
        try:
            version = yield from self._try(held.lineage.command, self._state(), TRIAL_S)
            log.notice("upgrading", version=VERSION, to=version)
            hand_over(held.lineage.command, self._state(), held.manager.environment)
        except (SipherdError, *REFUSED) as error:
            log.error("upgrade refused", reason=reason_of(error), version=VERSION)
            self._count(counters.UPGRADES_REFUSED)

    def _try(self, program: Program, state: UpgradeState, limit_s: float) -> Steps[str]:
        """The version of a program that can take over. Raises SipherdError where it cannot."""
        exit, lines = yield from self.trial.run(partial(be_program, program, state), limit_s)
        return version_said(exit, lines)

    def _state(self) -> UpgradeState:
        staying = [*self.generations.leaving, self.generations.serving]
        return state_of(self.resources, Children(self.slots, staying), self.is_reload_asked())

    # -- the program that comes --------------------------------------------------------------------

    def finish(self) -> Steps[None]:
        """Replace the children of the program before; where one fails, give everything back."""
        held, lineage = self.resources, self.resources.lineage
        if lineage.came is None:
            return
        if lineage.failed:
            held.log.error("upgrade failed", reason=lineage.failed, version=VERSION)
            self._count(counters.UPGRADES_FAILED)
            lineage.failed = ""
        before = lineage.before
        try:
            yield from self._renew_all()
            if before is not None:
                held.log.notice(
                    "upgraded", version=VERSION, before=before.command.version, folder=FOLDER
                )
                self._count(counters.UPGRADES)
        except SipherdError as error:
            yield from self._go_back(lineage.came, str(error))
        lineage.came = None
        if before is not None:
            os.close(before.area)
            end_permission()  # the program before, which may have needed it, is gone for good
            held.manager.ready(f"running, version {VERSION}")

    def _renew_all(self) -> Steps[None]:
        """Kinds of process that the program before has not come first, for they replace nothing.

        Then come the workers, as a generation, and then the others, one after the other.
        """
        while left := [slot for slot in self.slots if not self._is_done(slot)]:
            slot = min(left, key=lambda slot: (not self._is_ours(slot), not slot.generation))
            if slot.generation and not self._is_ours(slot):
                yield from self._renew_workers()
            else:
                yield from self._renew(slot)

    def _is_ours(self, slot: Slot) -> bool:
        return slot.image == self.resources.lineage.number

    def _is_done(self, slot: Slot) -> bool:
        """Whether it has a child of this program that is up, or leaves, or is to stay as it is.

        Who holds connections stays: with its end all phones would have to come back.
        """
        stays = slot.up_at is not None if self._is_ours(slot) else slot.role == STREAMS
        return stays or slot.leaving

    def _renew_workers(self) -> Steps[None]:
        """As many of this program's as its configuration wants."""
        generations, config = self.generations, self.resources.config
        yield Until(lambda: generations.idle)  # old ones may have to be hurried
        count = wanted_workers(config, len(generations.serving.slots))
        generations.renew("upgrade", count, config.listen.udp)
        yield Until(lambda: generations.coming is None)
        if generations.failure:
            raise SipherdError(f"new workers: {generations.failure}")

    def _renew(self, slot: Slot) -> Steps[None]:
        """Have a child of this program in a slot; the one before makes room, if there is one."""
        grace_s = slot.spec.grace_s + slot.spec.last_work_s
        now = self.trial.system.now()
        if slot.pid and not self._is_ours(slot):
            ring(slot)
            slot.ends_by = now + grace_s
        elif not self._is_ours(slot):  # that one has failed, which says nothing about ours
            slot.respawn_at = now
        within_s = grace_s + 2 * BOOT_DEADLINE_S
        yield Until(
            lambda: self._is_done(slot) or (self._is_ours(slot) and slot.is_failing), within_s
        )
        if not self._is_done(slot):
            raise SipherdError(f"{slot.title} could not start")

    def _go_back(self, came: UpgradeState, reason: str) -> Steps[None]:
        """Become the program before, if there is one; to return is to stay."""
        log, before = self.resources.log, came.before
        failure = f"version {VERSION}: {reason}"
        try:
            if before is None:  # it had been here before, and is all that there is
                raise SipherdError(reason)
            log.error("upgrade undone", reason=reason, version=VERSION)
            program = before.command
            state = returned(self._state(), came, failure)
            version = yield from self._try(program, state, RETURN_TRIAL_S)
            if version != program.version:
                raise SipherdError(f"{program} is version {version} by now")
            known = {child.role for child in came.children}
            for slot in self.slots:
                if slot.pid and slot.role not in known:
                    self.trial.system.kill(slot.pid, signal.SIGKILL)
                    self.resources.tables.slots.release(slot.row)  # nobody else knows of it
            state = returned(self._state(), came, failure)
            hand_over(program, state, self.resources.manager.environment)
        except (SipherdError, *REFUSED) as error:
            log.error("upgrade not undone", reason=reason_of(error))

    def _count(self, column: int) -> None:
        self.resources.tables.slots.counters(0).add(column)


# -- the trial -------------------------------------------------------------------------------------


def be_program(program: Program, state: UpgradeState, said: int) -> NoReturn:
    """Be the trial: the program itself, which is told that it is one."""
    os.dup2(said, 1)
    os.dup2(said, 2)
    hand_over(program, state, {TRIAL: "1"})


def version_said(exit: Exit, lines: list[str]) -> str:
    """The version that can take over. Raises SipherdError with its own words where it cannot."""
    last = lines[-1] if lines else "it said nothing"
    if exit.code != 0:
        raise SipherdError(f"{last[-SENTENCE:]} ({exit})")
    try:
        return str(orjson.loads(last)["version"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        raise SipherdError("it does not know how to take over from a running server") from None


def say_ready() -> None:
    """The trial's last word."""
    print(orjson.dumps({"version": VERSION}).decode(), flush=True)
