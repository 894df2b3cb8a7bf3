"""Starts the supervisor, either from scratch or by taking over in a live upgrade."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from proxy.errors import ConfigError, ExitStatus, SipherdError
from workers.policy.policy_importer import find_unusable_libraries
from workers.policy.policy_script import run_script
from workers.process_roles import build_child_process_specs
from workers.runtime.child import ChildProcessSpec, set_process_title
from workers.settings.file import UnavailableAddressError, load_server_config
from workers.settings.sections import Config
from workers.settings.toml_file import runtime_dir
from workers.supervisor import signals, upgrade_state
from workers.supervisor.generations import create_initial_process_slots
from workers.supervisor.process import Supervisor
from workers.supervisor.resources import LogOutput, SupervisorResources
from workers.supervisor.signals import SupervisorPoller
from workers.supervisor.slots import ChildProcesses
from workers.supervisor.system import RealSystemCalls
from workers.supervisor.systemd import SystemdNotifier, take_systemd_fds
from workers.supervisor.task_launcher import TaskManagerLauncher
from workers.supervisor.upgrade import report_dry_run_refusal, report_dry_run_success
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.supervisor.upgrade_restore import (
    adopt_inherited_children,
    adopt_inherited_resources,
    decode_config_saved_for_rollback,
)
from workers.supervisor.upgrade_state import UpgradeState
from workers.system import priority
from workers.system.pure_python import PURE_PYTHON_ENV_VAR, is_compiled
from workers.system.version import INSTALLATION_DIRECTORY, VERSION
from workers.tables.upgrade_refusal import store_refusal


def run(file: Path) -> int:
    """Implement `sipherd run`: load the configuration, run the server, return the exit status."""
    with report_upgrade_refusal(file):
        return start_server(_load_config_for_start(file))


@contextmanager
def report_upgrade_refusal(file: Path) -> Iterator[None]:
    """In an upgrade's dry run, report an error to the server and to `sipherd upgrade`, and exit."""
    try:
        yield
    except SipherdError as error:
        if UPGRADE_DRY_RUN_ENV_VAR not in os.environ:
            raise
        store_refusal(runtime_dir(file), str(error))
        raise SystemExit(report_dry_run_refusal(str(error))) from None


def _load_config_for_start(file: Path) -> Config:
    try:
        return _config_before_failed_upgrade() or load_server_config(file)
    except ConfigError as error:
        is_temporary = isinstance(error, UnavailableAddressError)
        error.exit_status = ExitStatus.BIND_FAILED if is_temporary else ExitStatus.BAD_CONFIGURATION
        raise


def start_server(config: Config) -> int:
    """Run the server with `config` and return the exit status."""
    require_compiled_modules(config)
    return run_supervisor(config, build_child_process_specs(config))


def run_supervisor(config: Config, specs: list[ChildProcessSpec]) -> int:
    """Run the supervisor and return its exit status. `specs` describes the child processes that it must start."""
    set_process_title("supervisor", config.path)
    signals.block_signals()
    systemd_notifier = SystemdNotifier.from_environment(os.environ)
    if UPGRADE_STATE_FD_ENV_VAR not in os.environ:
        return _supervise(
            _open_resources(config, systemd_notifier), create_initial_process_slots(specs, config.listen.udp)
        )
    for spec in specs:
        # import now, while a failure can still roll back to the previous version
        spec.load_entry_point()
    state = upgrade_state.read_upgrade_state(os.environ)
    if UPGRADE_DRY_RUN_ENV_VAR in os.environ:
        return _dry_run_upgrade(config, specs, state)
    try:
        resources = adopt_inherited_resources(config, state, systemd_notifier, config.node.runtime_dir)
        children = adopt_inherited_children(state, specs)
    except Exception as error:  # noqa: BLE001 - after any error, the previous version must resume
        reason = str(error) if isinstance(error, SipherdError) else repr(error)
        roll_back_upgrade(reason, systemd_notifier.environment)
    upgrade_state.close_or_adopt_inherited_fds(state, os.environ)
    resources.tables.process_table.set_program_version(0, VERSION, INSTALLATION_DIRECTORY)
    resources.log.notice("took over", version=VERSION, children=len(children.slots))
    if state.is_reload_pending:
        os.kill(os.getpid(), signal.SIGHUP)  # blocked until the supervisor polls for signals
    return _supervise(resources, children)


def _open_resources(config: Config, systemd_notifier: SystemdNotifier) -> SupervisorResources:
    try:
        log_output = LogOutput.open(config)
        return SupervisorResources.open(config, log_output, systemd_notifier, take_systemd_fds(os.environ))
    except OSError as error:
        raise _describe_os_error(error) from None


def _describe_os_error(error: OSError) -> SipherdError:
    description = f"{error.filename} cannot be used" if error.filename else "system error"
    return SipherdError(f"{description}: {error.strerror}.")


def _supervise(resources: SupervisorResources, children: ChildProcesses) -> int:
    try:
        poller = SupervisorPoller()
    except OSError as error:
        raise _describe_os_error(error) from None
    poller.watch_fd(resources.log_output.pipe.reader, resources.log_output.forward_child_lines)
    poller.watch_fd(resources.readiness_pipe[0])
    system = RealSystemCalls(poller)
    tasks = TaskManagerLauncher(resources, system, poller)
    tasks.watch_requests()
    _load_traceback_modules()
    gc.freeze()  # exclude existing objects from GC, so children keep sharing their pages
    gc.enable()
    priority.raise_priority()
    supervisor = Supervisor(children, resources, system)
    status = supervisor.run()
    tasks.wait_for_exit(supervisor.lifecycle_state.stage_deadline or 0.0)
    return status


def _load_traceback_modules() -> None:
    """Import what Python needs to format an exception. A process without a free descriptor could not import it."""
    traceback.format_exception(OSError())


def _dry_run_upgrade(config: Config, specs: list[ChildProcessSpec], state: UpgradeState) -> int:
    """Test whether this sipherd version could replace the running server in a live upgrade.

    The state that the running server passed on (`state`) is adopted, and the policy is loaded and
    self-tested, but the running server stays in charge. Return the exit status 0, or raise an error
    if a step fails.
    """
    from workers.policy.policy_check import check_compiled_policy  # only needed for a dry run

    # for files that the running version does not have
    directory = config.node.runtime_dir / ".trial"
    shutil.rmtree(directory, ignore_errors=True)  # left over from a dry run that was killed
    directory.mkdir(mode=0o700)
    try:
        resources = adopt_inherited_resources(config, state, SystemdNotifier(), directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    adopt_inherited_children(state, specs)
    script = run_script(resources.policy_bytecode, config.routing.script, config.service)
    check_compiled_policy(resources.policy_bytecode, script, config)
    if errors := [*find_unusable_libraries(script.find_libraries(only_required=True), config.routing.script)]:
        raise ConfigError(errors)
    script.run_self_test()
    report_dry_run_success()
    return 0


def _config_before_failed_upgrade() -> Config | None:
    """Return the configuration that the server used before a live upgrade failed.

    Return None unless this process was started to roll back such an upgrade.
    """
    if UPGRADE_STATE_FD_ENV_VAR not in os.environ:
        return None
    program = upgrade_state.read_upgrade_state(os.environ).restored_program
    return None if program is None else decode_config_saved_for_rollback(program).config


def roll_back_upgrade(reason: str, environment: Mapping[str, str] = {}) -> NoReturn:
    """Roll back a failed upgrade by executing the previous program version."""
    state = upgrade_state.read_upgrade_state(os.environ)
    if state.rollback_target is None:
        raise SipherdError(f"no previous version to roll back to: {reason}")
    os.close(int(os.environ[UPGRADE_STATE_FD_ENV_VAR]))
    rollback_state = upgrade_state.build_rollback_state(state, state, f"version {VERSION}: {reason}")
    upgrade_state.exec_with_state(state.rollback_target.command, rollback_state, environment)


def require_compiled_modules(config: Config) -> None:
    """Raise SipherdError if sipherd's Cython extension modules have not been built.

    The check is skipped if running as plain Python is allowed, by `[workers] pure` or by an
    environment variable.
    """
    if not (config.workers.pure or PURE_PYTHON_ENV_VAR in os.environ or is_compiled()):
        raise SipherdError(
            f"the compiled modules are missing under {sys.prefix}: build them with ./run or "
            "`pip install -e .`, or set [workers] pure = true to run as plain Python (slow)."
        )
