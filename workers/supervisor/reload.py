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
from workers.runtime.revision import ConfigRevision, ConfigRevisionBoard
from workers.settings.file import load_config
from workers.settings.policy_script import compile_script, run_script
from workers.settings.reloadable import (
    changed_settings,
    restart_only_settings,
    restart_required_errors,
)
from workers.supervisor.slots import ChildSlot
from workers.supervisor.steps import Steps, WaitUntil
from workers.supervisor.system import SYSTEM_ERRORS, describe_error
from workers.supervisor.validation import MAX_OUTPUT_BYTES, NO_MEMORY, ValidationProcess
from workers.system import memory, priority

if TYPE_CHECKING:
    from workers.settings.sections import Config
    from workers.supervisor.generations import WorkerGenerations
    from workers.supervisor.resources import SupervisorResources

VALIDATION_TIMEOUT_S: Final = 30.0  # time limit of the validation process
IDLE_PRIORITY_S: Final = 3.0  # part of that time during which it runs at idle priority
PREPARE_TIMEOUT_S: Final = 10.0  # time limit for all processes to prepare
POLL_INTERVAL_S: Final = 0.02
MAX_REPORTED_ERRORS: Final = 10
MAX_ERROR_LENGTH: Final = 400
MAX_REPORTED_CHANGES: Final = 50  # each gateway set counts as one, and the outcome page is limited


@dataclass(frozen=True, slots=True)
class ReloadProcedure:
    """Reloads the configuration and the policy in all processes, or in none.

    The files are validated first. Every process is then asked to prepare for the new configuration,
    which takes effect only if all of them succeed.
    """

    resources: SupervisorResources
    generations: WorkerGenerations
    slots: list[ChildSlot]
    validation_process: ValidationProcess

    def run_steps(self) -> Steps[None]:
        """Run one reload as a generator that yields the conditions it waits for.

        The files are validated, the new configuration is offered to all processes, and it is then
        committed or rejected.
        """
        page = self.resources.tables.reloads
        outcome = ReloadOutcome.read(page)
        outcome._replace(begun=outcome.begun + 1).write(page)
        try:
            self.resources.service_manager.notify_reloading()
            revision = yield from self._validate()
            renews = self._start_workers_if_needed(revision.config)
            yield from self._offer(renews)
        except ConfigError as error:
            yield WaitUntil(partial(self._reject, error.errors))
        except (SipherdError, *SYSTEM_ERRORS) as error:
            yield WaitUntil(partial(self._reject, [describe_error(error)]))
        else:
            yield WaitUntil(partial(self._commit, revision, renews))

    def _validate(self) -> Steps[ConfigRevision]:
        """Validate the configuration files in a separate process and return the new revision."""
        held = self.resources
        work = partial(
            validate_config_files,
            held.revision_board,
            held.config,
            held.policy_bytecode,
            held.child_nice_value,
        )
        exit, lines = yield from self.validation_process.run(
            work, VALIDATION_TIMEOUT_S, IDLE_PRIORITY_S
        )
        if exit.code == NO_MEMORY:
            raise SipherdError("not enough memory to validate the configuration")
        if exit.code == ExitCode.CONFIG_ERROR:
            raise ConfigError(lines or [f"validation failed: {exit}"])
        if exit.code != ExitCode.OK:
            raise SipherdError(f"validation failed: {exit}")
        return held.revision_board.load_revision()

    def _start_workers_if_needed(self, config: Config) -> bool:
        """Start new workers if their count or UDP listeners change; return True if so."""
        serving = self.generations.serving
        count = target_worker_count(config, len(serving.slots))
        if (config.listen.udp, count) == (serving.endpoints, len(serving.slots)):
            self.generations.target_count = count
            return False
        self.generations.start_generation("reload", count, config.listen.udp, hold=True)
        return True

    def _offer(self, renews: bool) -> Steps[None]:
        """Ask all processes to prepare for the new configuration, and wait for their results.

        Raise SipherdError if one of them cannot apply it or does not respond in time.
        """
        self.resources.revision_board.offer_revision()
        self.resources.wake_all_children()
        yield WaitUntil(
            lambda: bool(self._rejection_reason(renews)) or not self._pending_processes(renews),
            PREPARE_TIMEOUT_S,
            POLL_INTERVAL_S,
        )
        if reason := self._rejection_reason(renews):
            raise SipherdError(reason)
        if late := self._pending_processes(renews):
            raise SipherdError(f"{late} did not respond within {PREPARE_TIMEOUT_S:.0f} s")

    def _rejection_reason(self, renews: bool) -> str:
        """Return why a process could not apply the new configuration, or "" if none failed."""
        if renews and self.generations.incoming is None:
            return f"new workers: {self.generations.failure}"
        refused = self._processes_voting(False)
        return f"{refused} cannot apply the configuration: see its log message" if refused else ""

    def _pending_processes(self, renews: bool) -> str:
        """Return the names of the processes that have not yet prepared for the new configuration.

        The result is "" if all of them have.
        """
        waits = renews and not self.generations.is_new_generation_ready
        return self._processes_voting(None) or ("the new workers" if waits else "")

    def _processes_voting(self, answer: bool | None) -> str:
        """Return the names of the processes that gave a certain response to the new configuration.

        `answer` is True for those that can apply it, False for those that cannot, and None for
        those that have not responded. Processes that still run an older program version do not take
        part and are left out.
        """
        held = self.resources
        return ", ".join(
            slot.process_title
            for slot in self.slots
            if slot.pid
            and slot.image == held.program_history.program_count
            and held.revision_board.get_vote(slot.row) is answer
        )

    def _commit(self, revision: ConfigRevision, renews: bool) -> bool:
        held = self.resources
        old, changes_policy = (
            held.config,
            not is_same_policy_bytecode(held.policy_bytecode, revision.policy_bytecode),
        )
        held.apply_revision(revision)
        held.revision_board.commit_or_withdraw(holds=True)
        held.wake_all_children()
        if renews:
            self.generations.start_handover()
        held.service_manager.notify_ready(
            f"running, edition {held.revision_board.committed_revision_number}"
        )
        changed = [f"{section}.{name}" for section, name in changed_settings(old, revision.config)]
        if untold := changed[MAX_REPORTED_CHANGES:]:
            changed[MAX_REPORTED_CHANGES:] = [f"{len(untold)} more"]
        told = ",".join([*changed, *(["policy"] if changes_policy else [])]) or "nothing"
        held.log.notice(
            "reloaded", edition=held.revision_board.committed_revision_number, changed=told
        )
        self._publish_outcome(changed=told)
        for slot in self.slots:
            if (
                changed
                and slot.pid
                and not slot.leaving
                and slot.image != held.program_history.program_count
            ):
                held.log.warning("older process keeps its settings", what=slot.process_title)
        # counted last, so the log already has the details
        held.tables.slots.counters(0).add(counters.RELOADS)
        return True

    def _reject(self, reasons: list[str]) -> bool:
        held = self.resources
        held.revision_board.commit_or_withdraw(holds=False)
        if self.generations.incoming is not None:
            self.generations.abandon_new_generation("the reload was rejected")
        held.service_manager.notify_ready("running, last reload rejected")
        for reason in reasons[:MAX_REPORTED_ERRORS]:
            held.log.error(
                "reload refused",
                reason=reason,
                edition=held.revision_board.committed_revision_number,
            )
        self._publish_outcome(
            refused=tuple(each[:MAX_ERROR_LENGTH] for each in reasons[:MAX_REPORTED_ERRORS])
        )
        held.tables.slots.counters(0).add(counters.RELOADS_REFUSED)
        return True

    def _publish_outcome(self, changed: str = "", refused: tuple[str, ...] = ()) -> None:
        """Write the result of the reload to shared memory, where `sipherd reload` reads it."""
        held = self.resources
        begun = ReloadOutcome.read(held.tables.reloads).begun
        outcome = ReloadOutcome(
            begun, begun, held.revision_board.committed_revision_number, changed, refused
        )
        outcome.write(held.tables.reloads)


def target_worker_count(config: Config, present: int) -> int:
    """Return the configured worker count, or the current one if `[workers] udp` is not set."""
    return config.workers.udp if "udp" in config.workers.model_fields_set else present


def is_same_policy_bytecode(one: bytes, other: bytes) -> bool:
    """Return True if two compiled policies are equal; their marshalled bytes may differ."""
    return bool(marshal.loads(one) == marshal.loads(other))


def load_config_revision(running: Config, serving: bytes) -> ConfigRevision:
    """Load and validate the configuration and the policy; raise `ConfigError` with all errors."""
    config = load_config(running.path)
    if wrong := restart_required_errors(restart_only_settings(running), config):
        raise ConfigError([f"{config.path}: {sentence}." for sentence in wrong])
    file = config.routing.script
    code = compile_script(file)
    script = run_script(code, file)
    from workers.settings.script_lint import lint_script  # only needed in the validation process

    slips = lint_script(code, script, file, config)
    # an unchanged policy may keep its existing lint errors
    if slips and marshal.loads(code) == marshal.loads(serving):
        known = lint_script(code, script, file, running)
        slips = [each for each in slips if each not in known]
    if slips:
        raise ConfigError(slips)
    script.run_self_test()
    return ConfigRevision(config, code)


def validate_config_files(
    board: ConfigRevisionBoard, running: Config, serving: bytes, nice: int, report_fd: int
) -> int:
    """Validate the configuration and the policy; this is the body of the validation process.

    A valid configuration revision is stored in shared memory for the other processes. Otherwise
    each error is written to `report_fd`.
    """
    try:
        priority.use_idle_scheduling(nice)
        signal.alarm(int(VALIDATION_TIMEOUT_S))
        memory.set_memory_limit(running.workers.memory_mb)
        board.store_revision(load_config_revision(running, serving))
    except ConfigError as error:
        found = error.errors
    except MemoryError:
        raise
    except BaseException as error:  # noqa: BLE001 - a script may raise anything, or sys.exit()
        found = [f"{running.path}: {error!r} during validation."]
    else:
        return ExitCode.OK
    text = "\n".join(" ".join(mistake.split("\n")) for mistake in found[:MAX_REPORTED_ERRORS])
    os.write(report_fd, text.encode(errors="replace")[:MAX_OUTPUT_BYTES])
    return ExitCode.CONFIG_ERROR
