"""Reload (SIGHUP): all processes apply the new settings and policy, or none does.

The files are validated in a separate process. The resulting revision is offered to every process
except the workers. New workers then load it while the old ones serve, so a slow policy delays no
request and starts in a clean interpreter. When all are ready, the revision is committed and they take over.
The reload is reported once every process has applied the revision.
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
from workers.policy.policy_script import compile_script
from workers.runtime.child import ExitCode
from workers.runtime.reload_outcome import ReloadOutcome
from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
from workers.settings.file import load_server_config
from workers.settings.reloadable import changed_settings, restart_only_settings, restart_required_errors
from workers.supervisor.slots import ChildProcessSlot
from workers.supervisor.steps import ReloadOrUpgradeSteps, WaitCondition
from workers.supervisor.system import RESOURCE_SHORTAGE_ERRORS, describe_error
from workers.supervisor.validation import EXIT_OUT_OF_MEMORY, MAX_OUTPUT_BYTES, ReloadOrUpgradeValidator
from workers.system import memory, priority

if TYPE_CHECKING:
    from workers.settings.sections import Config
    from workers.supervisor.generations import RollingWorkerRestart
    from workers.supervisor.resources import SupervisorResources

_VALIDATION_TIMEOUT_S: Final = 30.0  # time limit of the validation process
# part of that time during which it runs at idle priority
VALIDATION_TIME_AT_IDLE_PRIORITY_S: Final = 3.0
RELOAD_PREPARE_TIMEOUT_S: Final = 10.0  # time limit for all processes to prepare
RELOAD_APPLY_TIMEOUT_S: Final = 5.0  # how long the report waits for them to apply the committed revision
_RELOAD_PROGRESS_POLL_INTERVAL_S: Final = 0.02
MAX_REPORTED_ERRORS: Final = 10
MAX_ERROR_MESSAGE_CHARS: Final = 400
# each gateway set counts as one, and the outcome page is limited
_MAX_REPORTED_SETTING_CHANGES: Final = 50


@dataclass(frozen=True, slots=True)
class ReloadProcedure:
    """Reloads the configuration and the policy in all processes, or in none.

    The files are validated first. Every process is then asked to prepare for the new configuration,
    which takes effect only if all of them succeed.
    """

    supervisor_resources: SupervisorResources
    worker_generations: RollingWorkerRestart
    child_slots: list[ChildProcessSlot]
    validation_process: ReloadOrUpgradeValidator

    def run_steps(self) -> ReloadOrUpgradeSteps[None]:
        """Run one reload as a generator that yields the conditions it waits for.

        The files are validated, the new configuration is offered to all processes, and it is then
        committed or rejected.
        """
        outcome_buffer = self.supervisor_resources.tables.reload_outcome
        outcome = ReloadOutcome.read(outcome_buffer)
        outcome._replace(begun=outcome.begun + 1).write(outcome_buffer)
        try:
            self.supervisor_resources.systemd_notifier.notify_reloading()
            revision = yield from self._validate()
            yield from self._ask_processes_to_prepare()
            yield from self._start_workers(revision)
        except ConfigError as error:
            yield WaitCondition(partial(self._reject, error.errors))
        except (SipherdError, *RESOURCE_SHORTAGE_ERRORS) as error:
            yield WaitCondition(partial(self._reject, [describe_error(error)]))
        else:
            previous = ConfigRevision(self.supervisor_resources.config, self.supervisor_resources.policy_bytecode)
            yield WaitCondition(partial(self._commit, revision))
            yield WaitCondition(lambda: self.worker_generations.starting_generation is None)
            yield WaitCondition(
                lambda: not self._list_outdated_slots(), RELOAD_APPLY_TIMEOUT_S, _RELOAD_PROGRESS_POLL_INTERVAL_S
            )
            yield WaitCondition(partial(self._report_success, previous, revision))

    def _validate(self) -> ReloadOrUpgradeSteps[ConfigRevision]:
        """Validate the configuration files in a separate process and return the new revision."""
        resources = self.supervisor_resources
        validate = partial(
            validate_config_files,
            resources.config_reload_state,
            resources.config,
            resources.child_nice_value,
        )
        exit, lines = yield from self.validation_process.run(
            validate, _VALIDATION_TIMEOUT_S, VALIDATION_TIME_AT_IDLE_PRIORITY_S
        )
        if exit.code == EXIT_OUT_OF_MEMORY:
            raise SipherdError("not enough memory to validate the configuration")
        if exit.code == ExitCode.CONFIG_ERROR:
            raise ConfigError(lines or [f"validation failed: {exit}"])
        if exit.code != ExitCode.OK:
            raise SipherdError(f"validation failed: {exit}")
        return resources.config_reload_state.load_revision()

    def _ask_processes_to_prepare(self) -> ReloadOrUpgradeSteps[None]:
        """Offer the revision to the processes; raise SipherdError if one cannot apply it or does not respond."""
        self.supervisor_resources.config_reload_state.ask_processes_to_prepare_reload()
        self.supervisor_resources.wake_all_children()
        names_by_vote = self._process_names_with_prepare_result
        yield WaitCondition(
            lambda: bool(names_by_vote(False)) or not names_by_vote(None),
            RELOAD_PREPARE_TIMEOUT_S,
            _RELOAD_PROGRESS_POLL_INTERVAL_S,
        )
        if rejecting := names_by_vote(False):
            raise SipherdError(f"{rejecting} cannot apply the configuration: see its log message")
        if unprepared := names_by_vote(None):
            raise SipherdError(f"{unprepared} did not respond within {RELOAD_PREPARE_TIMEOUT_S:.0f} s")

    def _start_workers(self, revision: ConfigRevision) -> ReloadOrUpgradeSteps[None]:
        """Start workers with the revision and wait until they are ready; raise SipherdError if they fail.

        This comes last, because they need the gateway tables that the storage process has loaded for the revision.
        """
        generations = self.worker_generations
        count = target_worker_count(revision.config, len(generations.serving_generation.slots))
        generations.start_generation("reload", count, revision.config.listen.udp, revision)
        yield WaitCondition(lambda: generations.starting_generation is None or generations.is_new_generation_ready)
        if generations.starting_generation is None:
            raise SipherdError(f"new workers: {generations.new_generation_abort_reason}")

    def _process_names_with_prepare_result(self, vote: bool | None) -> str:
        """Return the comma-separated names of the processes that gave a certain response to a reload.

        `vote` selects the response: True for processes that can apply the new configuration, False
        for those that cannot, and None for those that have not responded yet.
        """
        state = self.supervisor_resources.config_reload_state
        return ", ".join(
            slot.process_title
            for slot in self._list_voting_slots()
            if state.is_config_accepted_by_process(slot.row) is vote
        )

    def _list_voting_slots(self) -> list[ChildProcessSlot]:
        """Return the running processes that take part in a reload. Workers and older program versions do not."""
        program_number = self.supervisor_resources.live_upgrade_history.exec_sequence_number
        return [
            slot
            for slot in self.child_slots
            if slot.pid and not slot.generation and slot.program_number == program_number
        ]

    def _list_outdated_slots(self) -> list[ChildProcessSlot]:
        """Return the processes that have yet to apply the committed revision, which each does at its next heartbeat."""
        state = self.supervisor_resources.config_reload_state
        return [
            slot
            for slot in self._list_voting_slots()
            if state.get_active_revision(slot.row) != state.committed_revision_number
        ]

    def _commit(self, revision: ConfigRevision) -> bool:
        resources = self.supervisor_resources
        resources.apply_config_revision(revision)
        resources.config_reload_state.commit_or_abort_reload(should_commit=True)
        resources.wake_all_children()
        self.worker_generations.hand_over_to_new_workers()
        return True

    def _report_success(self, previous: ConfigRevision, revision: ConfigRevision) -> bool:
        resources = self.supervisor_resources
        changes_policy = not is_same_policy_bytecode(previous.policy_bytecode, revision.policy_bytecode)
        resources.systemd_notifier.notify_ready(
            f"running, edition {resources.config_reload_state.committed_revision_number}"
        )
        changed = [f"{section}.{name}" for section, name in changed_settings(previous.config, revision.config)]
        if omitted := changed[_MAX_REPORTED_SETTING_CHANGES:]:
            changed[_MAX_REPORTED_SETTING_CHANGES:] = [f"{len(omitted)} more"]
        summary = ",".join([*changed, *(["policy"] if changes_policy else [])]) or "nothing"
        resources.log.notice(
            "reloaded", edition=resources.config_reload_state.committed_revision_number, changed=summary
        )
        self._publish_outcome(change_summary=summary)
        for slot in self._list_outdated_slots():
            resources.log.warning("process has not applied the reload yet", what=slot.process_title)
        for slot in self.child_slots:
            if (
                changed
                and slot.pid
                and not slot.is_expected_to_exit
                and slot.program_number != resources.live_upgrade_history.exec_sequence_number
            ):
                resources.log.warning("older process keeps its settings", what=slot.process_title)
        # counted last, so the log already has the details
        resources.tables.process_table.counters(0).add(counters.CONFIG_RELOADS)
        return True

    def _reject(self, reasons: list[str]) -> bool:
        resources = self.supervisor_resources
        resources.config_reload_state.commit_or_abort_reload(should_commit=False)
        if self.worker_generations.starting_generation is not None:
            self.worker_generations.abandon_new_generation("the reload was rejected")
        resources.systemd_notifier.notify_ready("running, last reload rejected")
        for reason in reasons[:MAX_REPORTED_ERRORS]:
            resources.log.error(
                "reload refused", reason=reason, edition=resources.config_reload_state.committed_revision_number
            )
        self._publish_outcome(
            rejection_reasons=tuple(item[:MAX_ERROR_MESSAGE_CHARS] for item in reasons[:MAX_REPORTED_ERRORS])
        )
        resources.tables.process_table.counters(0).add(counters.CONFIG_RELOADS_REJECTED)
        return True

    def _publish_outcome(self, change_summary: str = "", rejection_reasons: tuple[str, ...] = ()) -> None:
        """Write the result of the reload to shared memory, where `sipherd reload` reads it."""
        resources = self.supervisor_resources
        started_count = ReloadOutcome.read(resources.tables.reload_outcome).begun
        outcome = ReloadOutcome(
            started_count,
            started_count,
            resources.config_reload_state.committed_revision_number,
            change_summary,
            rejection_reasons,
        )
        outcome.write(resources.tables.reload_outcome)


def target_worker_count(config: Config, current_count: int) -> int:
    """Return the configured worker count, or the current one if `[workers] udp` is not set."""
    return config.workers.udp if "udp" in config.workers.model_fields_set else current_count


def is_same_policy_bytecode(first: bytes, second: bytes) -> bool:
    """Return True if two compiled policies contain the same code, even if their marshalled bytes differ."""
    return bool(marshal.loads(first) == marshal.loads(second))


def load_config_revision(running_config: Config) -> ConfigRevision:
    """Load and validate the configuration and the policy; raise `ConfigError` with all errors."""
    config = load_server_config(running_config.path)
    if errors := restart_required_errors(restart_only_settings(running_config), config):
        raise ConfigError([f"{config.path}: {message}." for message in errors])
    from workers.policy.policy_check import check_policy_code  # only needed in the validation process

    code = compile_script(config.routing.script)
    check_policy_code(code, config).run_self_test()
    return ConfigRevision(config, code)


def validate_config_files(
    config_reload_state: ConfigReloadCoordinator,
    running_config: Config,
    nice_value: int,
    report_fd: int,
) -> int:
    """Validate the configuration and the policy for a reload, and return an exit status.

    This runs in a separate process at idle priority. If the files are valid, the result is stored
    in the shared memory `config_reload_state` for the other processes. Otherwise the errors are
    written to `report_fd`.

    `running_config` has the settings that are currently in effect.
    """
    try:
        priority.use_idle_scheduling(nice_value)
        signal.alarm(int(_VALIDATION_TIMEOUT_S))
        memory.set_memory_limit(running_config.workers.memory_mb)
        config_reload_state.store_revision(load_config_revision(running_config))
    except ConfigError as error:
        errors = error.errors
    except MemoryError:
        raise
    except BaseException as error:  # noqa: BLE001 - a script may raise anything, or sys.exit()
        errors = [f"{running_config.path}: {error!r} during validation."]
    else:
        return ExitCode.OK
    text = "\n".join(" ".join(message.split("\n")) for message in errors[:MAX_REPORTED_ERRORS])
    os.write(report_fd, text.encode(errors="replace")[:MAX_OUTPUT_BYTES])
    return ExitCode.CONFIG_ERROR
