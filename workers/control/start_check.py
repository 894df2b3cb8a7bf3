"""Checks whether a cluster node would start again with the files that are on its disk now."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from proxy.errors import ConfigError
from proxy.shm.node_health import INVALID_FILES_KEY, publish_health_value
from workers.policy.policy_script import compile_script
from workers.settings.file import UnavailableAddressError, load_server_config

if TYPE_CHECKING:
    from workers.control.child_processes import ForkedProcessRunner
    from workers.runtime.child import ChildProcessContext

_POLL_INTERVAL_S: Final = 2.0


def find_start_error(path: Path) -> str:
    """Return why a server would not start with a configuration, or "". The policy is compiled, but does not run."""
    try:
        compile_script(load_server_config(path).routing.script)
    except UnavailableAddressError:
        return ""  # systemd repeats such a start
    except ConfigError as error:
        return error.errors[0]
    return ""


def _read_change_times(paths: Iterable[Path]) -> list[int]:
    try:
        return [path.stat().st_ctime_ns for path in paths]
    except OSError:
        return []


class StartCheck:
    """Publishes the result for the failover readiness. It runs in a fork, because loading may wait for DNS."""

    def __init__(self, context: ChildProcessContext) -> None:
        self._context = context
        self._checked_state: object = None

    async def run(self, runner: ForkedProcessRunner) -> None:
        """Watch the files until cancelled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            await self.check(runner)

    async def check(self, runner: ForkedProcessRunner) -> None:
        """Check the files if the configuration or the policy has changed, or if a reload has succeeded."""
        context = self._context
        files = (context.config.path, context.config.routing.script)
        state = _read_change_times(files), context.config_reload_state.committed_revision_number
        if state == self._checked_state:
            return
        self._checked_state = state
        try:
            error = (await runner.run_in_child_process(lambda: find_start_error(files[0]).encode()))[:]
        except OSError as failure:
            context.log.info("cannot check the configuration", reason=repr(failure))
            return
        if error:
            context.log.warning("a restart would fail", reason=error.decode())
        publish_health_value(context.tables.periodic_task_runs, INVALID_FILES_KEY, bool(error))
