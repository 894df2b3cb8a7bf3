"""Live upgrade (SIGUSR2): a new program version takes over, process by process.

The new version first does a dry run in a separate process with the full hand-over state. If that
passes, it replaces the supervisor by exec, inherits sockets, files and children, and replaces the
children with its own. Until all of them are ready, the upgrade can be rolled back.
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

TRIAL_S: Final = 120.0  # dry run timeout; it can be slow on a busy machine
RETURN_TRIAL_S: Final = 600.0  # generous, because there is no alternative to the rollback
SENTENCE: Final = 600


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The upgrade procedure: run by the old version until exec, then by the new version."""

    resources: Resources
    generations: Generations
    slots: list[Slot]
    trial: Trial
    is_reload_asked: Callable[[], bool]

    # -- the old version ---------------------------------------------------------------------------

    def steps(self) -> Steps[None]:
        """Dry-run the currently installed program version, then exec it."""
        held, log = self.resources, self.resources.log
        try:
            version = yield from self._try(held.lineage.command, self._state(), TRIAL_S)
            log.notice("upgrading", version=VERSION, to=version)
            hand_over(held.lineage.command, self._state(), held.manager.environment)
        except (SipherdError, *REFUSED) as error:
            log.error("upgrade refused", reason=reason_of(error), version=VERSION)
            self._count(counters.UPGRADES_REFUSED)

    def _try(self, program: Program, state: UpgradeState, limit_s: float) -> Steps[str]:
        """Dry-run a program's takeover and return its version; raise `SipherdError` on failure."""
        exit, lines = yield from self.trial.run(partial(be_program, program, state), limit_s)
        return version_said(exit, lines)

    def _state(self) -> UpgradeState:
        staying = [*self.generations.leaving, self.generations.serving]
        return state_of(self.resources, Children(self.slots, staying), self.is_reload_asked())

    # -- the new version ---------------------------------------------------------------------------

    def finish(self) -> Steps[None]:
        """Replace the previous version's children; roll back the upgrade if one fails to start."""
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
            end_permission()  # the previous version, which may have needed it, cannot return
            held.manager.ready(f"running, version {VERSION}")

    def _renew_all(self) -> Steps[None]:
        """Replace all children with processes of this version.

        Roles that are new in this version start first, because they replace nothing. Then come the
        workers, as one generation, and then the other children one at a time.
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
        """Return True if a slot needs no more work: it is upgraded, exiting or exempt.

        Streams processes are exempt, because replacing them would force all phones to reconnect.
        """
        stays = slot.up_at is not None if self._is_ours(slot) else slot.role == STREAMS
        return stays or slot.leaving

    def _renew_workers(self) -> Steps[None]:
        """Replace the workers with a new generation of the configured size."""
        generations, config = self.generations, self.resources.config
        yield Until(lambda: generations.idle)  # old generations may have to be cut short first
        count = wanted_workers(config, len(generations.serving.slots))
        generations.renew("upgrade", count, config.listen.udp)
        yield Until(lambda: generations.coming is None)
        if generations.failure:
            raise SipherdError(f"new workers: {generations.failure}")

    def _renew(self, slot: Slot) -> Steps[None]:
        """Start this version's child in a slot, after stopping the old process if there is one."""
        grace_s = slot.spec.grace_s + slot.spec.last_work_s
        now = self.trial.system.now()
        if slot.pid and not self._is_ours(slot):
            ring(slot)
            slot.ends_by = now + grace_s
        elif not self._is_ours(slot):  # the old process failed; that says nothing about the new one
            slot.respawn_at = now
        within_s = grace_s + 2 * BOOT_DEADLINE_S
        yield Until(
            lambda: self._is_done(slot) or (self._is_ours(slot) and slot.is_failing), within_s
        )
        if not self._is_done(slot):
            raise SipherdError(f"{slot.title} could not start")

    def _go_back(self, came: UpgradeState, reason: str) -> Steps[None]:
        """Roll back by executing the previous version; returns only if that is impossible."""
        log, before = self.resources.log, came.before
        failure = f"version {VERSION}: {reason}"
        try:
            if before is None:  # this is already the rolled-back version
                raise SipherdError(reason)
            log.error("rolling back upgrade", reason=reason, version=VERSION)
            program = before.command
            state = returned(self._state(), came, failure)
            version = yield from self._try(program, state, RETURN_TRIAL_S)
            if version != program.version:
                raise SipherdError(f"{program} has been replaced by version {version}")
            known = {child.role for child in came.children}
            for slot in self.slots:
                if slot.pid and slot.role not in known:
                    self.trial.system.kill(slot.pid, signal.SIGKILL)
                    # the previous version does not know this slot
                    self.resources.tables.slots.release(slot.row)
            state = returned(self._state(), came, failure)
            hand_over(program, state, self.resources.manager.environment)
        except (SipherdError, *REFUSED) as error:
            log.error("upgrade not undone", reason=reason_of(error))

    def _count(self, column: int) -> None:
        self.resources.tables.slots.counters(0).add(column)


# -- the dry run -----------------------------------------------------------------------------------


def be_program(program: Program, state: UpgradeState, said: int) -> NoReturn:
    """Exec `program` in dry-run mode, with its output redirected to the report pipe."""
    os.dup2(said, 1)
    os.dup2(said, 2)
    hand_over(program, state, {TRIAL: "1"})


def version_said(exit: Exit, lines: list[str]) -> str:
    """Return the version reported by a dry run; raise `SipherdError` with its error if it
    failed.
    """
    last = lines[-1] if lines else "no output"
    if exit.code != 0:
        raise SipherdError(f"{last[-SENTENCE:]} ({exit})")
    try:
        return str(orjson.loads(last)["version"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        raise SipherdError("it does not support in-place upgrades") from None


def say_ready() -> None:
    """Print the version as JSON, to report that the dry run succeeded."""
    print(orjson.dumps({"version": VERSION}).decode(), flush=True)
