"""Reload (SIGHUP): all processes apply the new settings and policy, or none does.

The files are validated in a separate process. The resulting revision is offered to every process
and committed when all are ready. If the worker count or the UDP listeners change, new workers
replace the old ones.
"""

from __future__ import annotations

import marshal
import os
import signal
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.errors import ConfigError, SipherdError
from proxy.limits import counters
from workers.runtime.child import ExitCode
from workers.runtime.reload_outcome import ReloadOutcome
from workers.runtime.revision import ConfigRevision, RevisionBoard
from workers.settings.file import load
from workers.settings.policy_script import compile_script, run_script
from workers.settings.reloadable import changes, fixed, moved
from workers.supervisor.slots import Slot
from workers.supervisor.steps import Steps, Until
from workers.supervisor.system import REFUSED, reason_of
from workers.supervisor.validation import NO_MEMORY, SAID_BYTES, Trial
from workers.system import memory, priority

if TYPE_CHECKING:
    from workers.settings.sections import Config
    from workers.supervisor.generations import Generations
    from workers.supervisor.resources import Resources

DEADLINE_S: Final = 30.0  # time limit of the validation process
GENTLE_S: Final = 3.0  # part of that time during which it runs at idle priority
PATIENCE_S: Final = 10.0  # time limit for all processes to prepare
LOOK_S: Final = 0.02
MISTAKES_TOLD: Final = 10
MISTAKE_CHARACTERS: Final = 400
CHANGES_TOLD: Final = 50  # each gateway set counts as one, and the outcome page is limited


@dataclass(frozen=True, slots=True)
class Reload:
    """The reload procedure: validate, offer, then commit or reject a new revision."""

    resources: Resources
    generations: Generations
    slots: list[Slot]
    trial: Trial

    def steps(self) -> Steps[None]:
        """Validate the files, offer the revision to all processes, then commit or reject it."""
        page = self.resources.tables.reloads
        outcome = ReloadOutcome.read(page)
        outcome._replace(begun=outcome.begun + 1).write(page)
        try:
            self.resources.manager.reloading()
            revision = yield from self._read()
            renews = self._renew(revision.config)
            yield from self._offer(renews)
        except ConfigError as error:
            yield Until(partial(self._refuse, error.mistakes))
        except (SipherdError, *REFUSED) as error:
            yield Until(partial(self._refuse, [reason_of(error)]))
        else:
            yield Until(partial(self._take, revision, renews))

    def _read(self) -> Steps[ConfigRevision]:
        """Validate the configuration files in a separate process and return the new revision."""
        held = self.resources
        work = partial(try_files, held.board, held.config, held.script, held.nice)
        exit, lines = yield from self.trial.run(work, DEADLINE_S, GENTLE_S)
        if exit.code == NO_MEMORY:
            raise SipherdError("not enough memory to validate the configuration")
        if exit.code == ExitCode.CONFIG_ERROR:
            raise ConfigError(lines or [f"validation failed: {exit}"])
        if exit.code != ExitCode.OK:
            raise SipherdError(f"validation failed: {exit}")
        return held.board.revision()

    def _renew(self, config: Config) -> bool:
        """Start new workers if their count or UDP listeners change; return True if so."""
        serving = self.generations.serving
        count = wanted_workers(config, len(serving.slots))
        if (config.listen.udp, count) == (serving.endpoints, len(serving.slots)):
            self.generations.wanted = count
            return False
        self.generations.renew("reload", count, config.listen.udp, hold=True)
        return True

    def _offer(self, renews: bool) -> Steps[None]:
        """Offer the revision and wait for all processes; raise if one rejects it or times out."""
        self.resources.board.offer()
        self.resources.wake_all()
        yield Until(
            lambda: bool(self._objection(renews)) or not self._late(renews), PATIENCE_S, LOOK_S
        )
        if reason := self._objection(renews):
            raise SipherdError(reason)
        if late := self._late(renews):
            raise SipherdError(f"{late} did not respond within {PATIENCE_S:.0f} s")

    def _objection(self, renews: bool) -> str:
        """Return the reason why the offered revision was rejected, or "" if it was not."""
        if renews and self.generations.coming is None:
            return f"new workers: {self.generations.failure}"
        refused = self._who_says(False)
        return f"{refused} cannot apply the configuration: see its log message" if refused else ""

    def _late(self, renews: bool) -> str:
        """Return the names of the processes that are not ready yet, or ""."""
        waits = renews and not self.generations.ready
        return self._who_says(None) or ("the new workers" if waits else "")

    def _who_says(self, answer: bool | None) -> str:
        """Return the names of the processes that cast this vote.

        Processes that still run an older program version do not see the offer and are left out.
        """
        held = self.resources
        return ", ".join(
            slot.title
            for slot in self.slots
            if slot.pid
            and slot.image == held.lineage.number
            and held.board.answer_of(slot.row) is answer
        )

    def _take(self, revision: ConfigRevision, renews: bool) -> bool:
        held = self.resources
        old, changes_policy = held.config, not is_same_code(held.script, revision.script)
        held.take_over(revision)
        held.board.settle(holds=True)
        held.wake_all()
        if renews:
            self.generations.switch()
        held.manager.ready(f"running, edition {held.board.holds}")
        changed = [f"{section}.{name}" for section, name in changes(old, revision.config)]
        if untold := changed[CHANGES_TOLD:]:
            changed[CHANGES_TOLD:] = [f"{len(untold)} more"]
        told = ",".join([*changed, *(["policy"] if changes_policy else [])]) or "nothing"
        held.log.notice("reloaded", edition=held.board.holds, changed=told)
        self._tell(changed=told)
        for slot in self.slots:
            if changed and slot.pid and not slot.leaving and slot.image != held.lineage.number:
                held.log.warning("older process keeps its settings", what=slot.title)
        # counted last, so the log already has the details
        held.tables.slots.counters(0).add(counters.RELOADS)
        return True

    def _refuse(self, reasons: list[str]) -> bool:
        held = self.resources
        held.board.settle(holds=False)
        if self.generations.coming is not None:
            self.generations.abandon("the reload was rejected")
        held.manager.ready("running, last reload rejected")
        for reason in reasons[:MISTAKES_TOLD]:
            held.log.error("reload refused", reason=reason, edition=held.board.holds)
        self._tell(refused=tuple(each[:MISTAKE_CHARACTERS] for each in reasons[:MISTAKES_TOLD]))
        held.tables.slots.counters(0).add(counters.RELOADS_REFUSED)
        return True

    def _tell(self, changed: str = "", refused: tuple[str, ...] = ()) -> None:
        """Publish the outcome for a waiting `sipherd reload` command."""
        held = self.resources
        begun = ReloadOutcome.read(held.tables.reloads).begun
        outcome = ReloadOutcome(begun, begun, held.board.holds, changed, refused)
        outcome.write(held.tables.reloads)


def wanted_workers(config: Config, present: int) -> int:
    """Return the configured worker count, or the current one if `[workers] udp` is not set."""
    return config.workers.udp if "udp" in config.workers.model_fields_set else present


def is_same_code(one: bytes, other: bytes) -> bool:
    """Return True if two compiled policies are equal; their marshalled bytes may differ."""
    return bool(marshal.loads(one) == marshal.loads(other))


def read_revision(running: Config, serving: bytes) -> ConfigRevision:
    """Load and validate the configuration and the policy; raise `ConfigError` with all errors."""
    config = load(running.path)
    if wrong := moved(fixed(running), config):
        raise ConfigError([f"{config.path}: {sentence}." for sentence in wrong])
    file = config.routing.script
    code = compile_script(file)
    script = run_script(code, file)
    from workers.settings.script_lint import slips_of  # only needed in the validation process

    slips = slips_of(code, script, file, config)
    # an unchanged policy may keep its existing lint errors
    if slips and marshal.loads(code) == marshal.loads(serving):
        known = slips_of(code, script, file, running)
        slips = [each for each in slips if each not in known]
    if slips:
        raise ConfigError(slips)
    script.test_itself()
    return ConfigRevision(config, code)


def try_files(board: RevisionBoard, running: Config, serving: bytes, nice: int, said: int) -> int:
    """Run the validation process: store the revision on the board, or report each error."""
    try:
        priority.run_when_idle(nice)
        signal.alarm(int(DEADLINE_S))
        memory.bound(running.workers.memory_mb)
        board.put(read_revision(running, serving))
    except ConfigError as error:
        found = error.mistakes
    except MemoryError:
        raise
    except BaseException as error:  # noqa: BLE001 - a script may raise anything, or sys.exit()
        found = [f"{running.path}: {error!r} during validation."]
    else:
        return ExitCode.OK
    text = "\n".join(" ".join(mistake.split("\n")) for mistake in found[:MISTAKES_TOLD])
    os.write(said, text.encode(errors="replace")[:SAID_BYTES])
    return ExitCode.CONFIG_ERROR
