"""Starts the supervisor, either from scratch or by taking over in a live upgrade."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from proxy.errors import ConfigError, ExitStatus, SipherdError
from workers.cli.roles import child_specs
from workers.runtime.child import ChildSpec, set_title
from workers.settings.file import load
from workers.settings.policy_script import run_script
from workers.settings.sections import Config
from workers.supervisor import signals, upgrade_state
from workers.supervisor.generations import first_children
from workers.supervisor.process import Supervisor
from workers.supervisor.resources import LogOutput, Resources
from workers.supervisor.signals import SupervisorWait
from workers.supervisor.slots import Children
from workers.supervisor.system import RealSystem
from workers.supervisor.systemd import ServiceManager, handed_down
from workers.supervisor.upgrade import say_ready
from workers.supervisor.upgrade_environment import TRIAL, VARIABLE
from workers.supervisor.upgrade_restore import adopt, adopt_family, revision_of
from workers.supervisor.upgrade_state import UpgradeState
from workers.system import priority
from workers.system.pure_python import PURE, is_compiled
from workers.system.version import FOLDER, VERSION


def run(file: Path) -> int:
    """Implement `sipherd run`: load the configuration, run the server, return the exit status."""
    try:
        config = kept_config() or load(file)
    except ConfigError as error:
        error.exit_status = ExitStatus.BAD_CONFIGURATION
        raise
    return start(config)


def start(config: Config) -> int:
    """Run the server with `config` and return the exit status."""
    refuse_uncompiled(config)
    return serve(config, child_specs(config))


def serve(config: Config, specs: list[ChildSpec]) -> int:
    """Run the supervisor with the given child process specs and return the exit status."""
    set_title("supervisor", config.path)
    signals.block()
    manager = ServiceManager.from_environment(os.environ)
    if VARIABLE not in os.environ:
        return _supervise(_open(config, manager), first_children(specs, config.listen.udp))
    for spec in specs:
        spec.load()  # import now, while a failure can still roll back to the previous version
    state = upgrade_state.read(os.environ)
    if TRIAL in os.environ:
        return _try(config, specs, state)
    try:
        resources = adopt(config, state, manager, config.node.runtime_dir)
        family = adopt_family(state, specs)
    except Exception as error:  # noqa: BLE001 - after any error, the previous version must resume
        reason = str(error) if isinstance(error, SipherdError) else repr(error)
        give_back(reason, manager.environment)
    upgrade_state.accept(state, os.environ)
    resources.tables.slots.say_version(0, VERSION, FOLDER)
    resources.log.notice("took over", version=VERSION, children=len(family.slots))
    if state.reload_asked:
        os.kill(os.getpid(), signal.SIGHUP)  # blocked until the supervisor polls for signals
    return _supervise(resources, family)


def _open(config: Config, manager: ServiceManager) -> Resources:
    try:
        log_output = LogOutput.open(config)
        return Resources.open(config, log_output, manager, handed_down(os.environ))
    except OSError as error:
        raise _refusal(error) from None


def _refusal(error: OSError) -> SipherdError:
    what = f"{error.filename} cannot be used" if error.filename else "system error"
    return SipherdError(f"{what}: {error.strerror}.")


def _supervise(resources: Resources, children: Children) -> int:
    try:
        waiter = SupervisorWait()
    except OSError as error:
        raise _refusal(error) from None
    waiter.watch(resources.log_output.pipe.reader, resources.log_output.pass_on)
    waiter.watch(resources.ready[0])
    gc.freeze()  # exclude existing objects from GC, so children keep sharing their pages
    gc.enable()
    priority.raise_priority()
    return Supervisor(children, resources, RealSystem(waiter)).run()


def _try(config: Config, specs: list[ChildSpec], state: UpgradeState) -> int:
    """Dry-run an upgrade: perform every step of the takeover except the takeover itself."""
    from workers.settings.script_lint import refuse_forgotten  # only needed for a dry run

    folder = config.node.runtime_dir / ".trial"  # for files that the running version does not have
    shutil.rmtree(folder, ignore_errors=True)  # left over from a dry run that was killed
    folder.mkdir(mode=0o700)
    try:
        resources = adopt(config, state, ServiceManager(), folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    adopt_family(state, specs)
    script = run_script(resources.script, config.routing.script)
    refuse_forgotten(resources.script, script, config.routing.script)
    script.test_itself()
    say_ready()
    return 0


def kept_config() -> Config | None:
    """Return the configuration in use before a rolled-back upgrade, or None if there is none."""
    if VARIABLE not in os.environ:
        return None
    own = upgrade_state.read(os.environ).own
    return None if own is None else revision_of(own).config


def give_back(reason: str, environment: Mapping[str, str] = {}) -> NoReturn:
    """Roll back a failed upgrade by executing the previous program version."""
    state = upgrade_state.read(os.environ)
    if state.before is None:
        raise SipherdError(f"no previous version to roll back to: {reason}")
    os.close(int(os.environ[VARIABLE]))
    back = upgrade_state.returned(state, state, f"version {VERSION}: {reason}")
    upgrade_state.hand_over(state.before.command, back, environment)


def refuse_uncompiled(config: Config) -> None:
    """Raise an error if the compiled modules are missing and pure Python is not allowed."""
    if not (config.workers.pure or PURE in os.environ or is_compiled()):
        raise SipherdError(
            f"the compiled modules are missing under {sys.prefix}: build them with ./run or "
            "`pip install -e .`, or set [workers] pure = true to run as plain Python (slow)."
        )
