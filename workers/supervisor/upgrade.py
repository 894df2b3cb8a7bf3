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
from workers.runtime.child import BOOT_DEADLINE_S, ExitCode
from workers.supervisor.generations import wake_child
from workers.supervisor.reload import target_worker_count
from workers.supervisor.slots import ChildProcesses, ChildProcessSlot, ProcessExit
from workers.supervisor.steps import ReloadOrUpgradeSteps, WaitCondition
from workers.supervisor.system import RESOURCE_SHORTAGE_ERRORS, describe_error
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR
from workers.supervisor.upgrade_restore import build_upgrade_state
from workers.supervisor.upgrade_state import ServerCommandLine, UpgradeState, build_rollback_state, exec_with_state
from workers.supervisor.validation import ReloadOrUpgradeValidator
from workers.system.pure_python import unset_pure_python_env_var
from workers.system.version import INSTALLATION_DIRECTORY, VERSION
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME

if TYPE_CHECKING:
    from workers.supervisor.generations import RollingWorkerRestart
    from workers.supervisor.resources import SupervisorResources
    from workers.supervisor.streams_upgrade import StreamsUpgrade

_DRY_RUN_TIMEOUT_S: Final = 120.0  # dry run timeout; it can be slow on a busy machine
# generous, because there is no alternative to the rollback
_ROLLBACK_DRY_RUN_TIMEOUT_S: Final = 600.0
MAX_ERROR_MESSAGE_CHARS: Final = 600


@dataclass(frozen=True, slots=True)
class LiveUpgradeProcedure:
    """Replaces the running server with the installed program version, without downtime.

    The old version runs the first part, up to the exec. The new version then replaces the child
    processes.
    """

    supervisor_resources: SupervisorResources
    worker_generations: RollingWorkerRestart
    child_slots: list[ChildProcessSlot]
    dry_run_process: ReloadOrUpgradeValidator
    is_reload_pending: Callable[[], bool]
    streams_upgrade: StreamsUpgrade

    # -- the old version ---------------------------------------------------------------------------

    def dry_run_and_exec(self) -> ReloadOrUpgradeSteps[None]:
        """Begin a live upgrade: test the installed program version, then exec it.

        The test is a dry run of the takeover in a separate process. If it fails, the error is
        logged and the running version continues.
        """
        resources, log = self.supervisor_resources, self.supervisor_resources.log
        try:
            version = yield from self._dry_run(
                resources.live_upgrade_history.start_command, self._build_upgrade_state(), _DRY_RUN_TIMEOUT_S
            )
            log.notice("upgrading", version=VERSION, to=version)
            self._exec(resources.live_upgrade_history.start_command, self._build_upgrade_state())
        except (SipherdError, *RESOURCE_SHORTAGE_ERRORS) as error:
            log.error("upgrade refused", reason=describe_error(error), version=VERSION)
            self._increment_counter(counters.SERVER_UPGRADES_REJECTED)

    def _exec(self, program: ServerCommandLine, state: UpgradeState) -> NoReturn:
        """Replace this process with another version, which gets the whole watchdog timeout to load."""
        notifier = self.supervisor_resources.systemd_notifier
        notifier.notify_watchdog()
        exec_with_state(program, state, notifier.environment)

    def _dry_run(self, program: ServerCommandLine, state: UpgradeState, timeout_s: float) -> ReloadOrUpgradeSteps[str]:
        """Test in a separate process whether another program version could take over this server.

        Return the version that it reports, or raise `SipherdError` if the test fails.
        """
        exit, lines = yield from self.dry_run_process.run(partial(_exec_dry_run, program, state), timeout_s)
        return parse_version_from_upgrade_dry_run(exit, lines)

    def _build_upgrade_state(self) -> UpgradeState:
        generations = [*self.worker_generations.draining_generations, self.worker_generations.serving_generation]
        return build_upgrade_state(
            self.supervisor_resources, ChildProcesses(self.child_slots, generations), self.is_reload_pending()
        )

    # -- the new version ---------------------------------------------------------------------------

    def finish_in_new_version(self) -> ReloadOrUpgradeSteps[None]:
        """Complete a live upgrade after the exec, by replacing the old version's child processes.

        If a new child fails to start, the upgrade is rolled back. Do nothing if this program was
        not started by an upgrade.
        """
        resources, history = (self.supervisor_resources, self.supervisor_resources.live_upgrade_history)
        if history.inherited_upgrade_state is None:
            return
        if history.rollback_reason:
            resources.log.error("upgrade failed", reason=history.rollback_reason, version=VERSION)
            self._increment_counter(counters.SERVER_UPGRADES_FAILED)
            history.rollback_reason = ""
        previous = history.rollback_target
        try:
            yield from self._replace_all_children()
            if previous is not None:
                resources.log.notice(
                    "upgraded", version=VERSION, before=previous.command.version, folder=INSTALLATION_DIRECTORY
                )
                self._increment_counter(counters.SERVER_UPGRADES)
        except SipherdError as error:
            yield from self._roll_back(history.inherited_upgrade_state, str(error))
        history.inherited_upgrade_state = None
        if previous is not None:
            os.close(previous.config_reload_state_fd)
            # the previous version, which may have needed it, cannot return
            unset_pure_python_env_var()
            resources.systemd_notifier.notify_ready(f"running, version {VERSION}")

    def _replace_all_children(self) -> ReloadOrUpgradeSteps[None]:
        """Replace all children with processes of this version.

        Roles that are new in this version start first, because they replace nothing. Then come the
        workers, as one generation, and then the other children one at a time. The streams processes
        come last, because their replacement cannot be rolled back once it has succeeded.
        """
        while remaining := [slot for slot in self.child_slots if not self._is_child_upgrade_done(slot)]:
            slot = min(remaining, key=lambda slot: (not self._child_runs_current_version(slot), not slot.generation))
            if slot.generation and not self._child_runs_current_version(slot):
                yield from self._replace_workers()
            else:
                yield from self._replace_child(slot)
        yield from self.streams_upgrade.replace_processes()

    def _child_runs_current_version(self, slot: ChildProcessSlot) -> bool:
        return slot.program_number == self.supervisor_resources.live_upgrade_history.exec_sequence_number

    def _is_child_upgrade_done(self, slot: ChildProcessSlot) -> bool:
        """Return True if a live upgrade has nothing left to do for this child process.

        That is the case if the child is ready and runs the new version, or if it is exiting. It is
        also the case for an old streams process, which `StreamsUpgrade` replaces.
        """
        is_done = (
            slot.ready_at is not None
            if self._child_runs_current_version(slot)
            else slot.role == STREAMS_PROCESS_ROLE_NAME
        )
        return is_done or slot.is_expected_to_exit

    def _replace_workers(self) -> ReloadOrUpgradeSteps[None]:
        """Start a new set (generation) of workers, as many as configured, to replace the running ones."""
        generations, config = self.worker_generations, self.supervisor_resources.config
        # old generations may have to be cut short first
        yield WaitCondition(lambda: generations.can_start_generation)
        count = target_worker_count(config, len(generations.serving_generation.slots))
        generations.start_generation("upgrade", count, config.listen.udp)
        yield WaitCondition(lambda: generations.starting_generation is None)
        if generations.new_generation_abort_reason:
            raise SipherdError(f"new workers: {generations.new_generation_abort_reason}")

    def _replace_child(self, slot: ChildProcessSlot) -> ReloadOrUpgradeSteps[None]:
        """Replace one child process with a process of the new program version, and wait for it.

        The old process, if there is one, is stopped first. Raise SipherdError if the new one does
        not start.
        """
        grace_s = slot.spec.shutdown_grace_s + slot.spec.upgrade_grace_s
        now = self.dry_run_process.system_calls.now()
        if slot.pid and not self._child_runs_current_version(slot):
            wake_child(slot)
            slot.exit_deadline = now + grace_s
        # the old process failed; that says nothing about the new one
        elif not self._child_runs_current_version(slot):
            slot.respawn_at = now
        within_s = grace_s + 2 * BOOT_DEADLINE_S
        yield WaitCondition(
            lambda: (
                self._is_child_upgrade_done(slot)
                or (self._child_runs_current_version(slot) and slot.is_in_restart_backoff)
            ),
            within_s,
        )
        if not self._is_child_upgrade_done(slot):
            raise SipherdError(f"{slot.process_title} could not start")

    def _roll_back(self, received_state: UpgradeState, reason: str) -> ReloadOrUpgradeSteps[None]:
        """Undo a failed live upgrade by exec'ing the previous program version. Return only if that is impossible."""
        log, previous = self.supervisor_resources.log, received_state.rollback_target
        failure = f"version {VERSION}: {reason}"
        try:
            if previous is None:  # this is already the rolled-back version
                raise SipherdError(reason)
            log.error("rolling back upgrade", reason=reason, version=VERSION)
            program = previous.command
            state = build_rollback_state(self._build_upgrade_state(), received_state, failure)
            version = yield from self._dry_run(program, state, _ROLLBACK_DRY_RUN_TIMEOUT_S)
            if version != program.version:
                raise SipherdError(f"{program} has been replaced by version {version}")
            previous_roles = {child.role for child in received_state.children}
            for slot in self.child_slots:
                if slot.pid and slot.role not in previous_roles:
                    self.dry_run_process.system_calls.kill(slot.pid, signal.SIGKILL)
                    # the previous version does not know this slot
                    self.supervisor_resources.tables.process_table.release_row(slot.row)
            state = build_rollback_state(self._build_upgrade_state(), received_state, failure)
            self._exec(program, state)
        except (SipherdError, *RESOURCE_SHORTAGE_ERRORS) as error:
            log.error("upgrade not undone", reason=describe_error(error))

    def _increment_counter(self, counter_index: int) -> None:
        self.supervisor_resources.tables.process_table.counters(0).add(counter_index)


# -- the dry run -----------------------------------------------------------------------------------


def _exec_dry_run(program: ServerCommandLine, state: UpgradeState, report_fd: int) -> NoReturn:
    """Exec another program version in dry-run mode, to test whether it could take over the server.

    Its stdout and stderr are redirected to `report_fd`.
    """
    os.dup2(report_fd, 1)
    os.dup2(report_fd, 2)
    exec_with_state(program, state, {UPGRADE_DRY_RUN_ENV_VAR: "1"})


def parse_version_from_upgrade_dry_run(process_exit: ProcessExit, output_lines: list[str]) -> str:
    """Return the program version that an upgrade's dry run reported; raise `SipherdError` if the dry run failed."""
    last_line = output_lines[-1] if output_lines else "no output"
    if process_exit.code == ExitCode.CONFIG_ERROR:
        raise SipherdError(last_line[:MAX_ERROR_MESSAGE_CHARS])
    if process_exit.code != 0:
        raise SipherdError(f"{last_line[-MAX_ERROR_MESSAGE_CHARS:]} ({process_exit})")
    try:
        return str(orjson.loads(last_line)["version"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        raise SipherdError("it does not support in-place upgrades") from None


def report_dry_run_refusal(reason: str) -> int:
    """Print why this version cannot take over, and return the exit status that tells a refusal from a crash."""
    print(reason.replace("\n", " "), flush=True)  # the running server logs only the last line
    return ExitCode.CONFIG_ERROR


def report_dry_run_success() -> None:
    """Print the version as JSON, to report that the dry run succeeded."""
    print(orjson.dumps({"version": VERSION}).decode(), flush=True)
