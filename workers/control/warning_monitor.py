"""Keeps a running server's current warnings, for the log, the `warnings` command, the console and the metrics."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import orjson

from proxy.errors import ConfigError
from proxy.limits import counters
from workers.control.node_warnings import (
    TrunkRegistrationWatch,
    UserDirectoryWatch,
    cdr_copy_warnings,
    empty_set_warnings,
    failover_warnings,
    full_table_warnings,
    media_relay_warnings,
    outdated_streams_warnings,
    rejected_reload_warnings,
    short_history_warnings,
    spending_warnings,
)
from workers.policy.policy_script import run_script
from workers.runtime.gateways import GatewayDefinitionSource
from workers.settings.config_warnings import find_config_warnings, find_policy_warnings, without_ignored
from workers.settings.stir_warnings import find_signing_certificate_warnings
from workers.system.ssh_client import has_ssh_client

if TYPE_CHECKING:
    from workers.control.child_processes import ForkedProcessRunner
    from workers.runtime.child import ChildProcessContext

CHECK_INTERVAL_S: Final = 30.0
LOG_REPEAT_INTERVAL_S: Final = 86_400.0  # so that a warning outlives log rotation
CERTIFICATE_CHECK_INTERVAL_S: Final = 600.0  # for our STIR/SHAKEN certificates, which are downloaded
POLICY_CHECK_DELAY_S: Final = 2.0  # keeps the analysis from competing with a start or a reload for the CPU


def find_node_warnings(context: ChildProcessContext, now: float) -> Iterator[str]:
    """Yield the warnings that can change while the server runs. A changed text is logged as a new warning."""
    yield from find_config_warnings(context.config, now)
    yield from outdated_streams_warnings(context, now)
    yield from full_table_warnings(context)
    yield from short_history_warnings(context, now)
    yield from rejected_reload_warnings(context)


@dataclass
class CheckResults:
    """The warnings of the latest checks. A fork that outlives one request gets them anew with each."""

    node: list[str] = field(default_factory=list)
    policy: list[str] = field(default_factory=list)
    certificates: list[str] = field(default_factory=list)
    is_policy_checked: bool = False  # since the last reload


class WarningMonitor:
    """Checks for warnings at start-up, after each reload and periodically, and logs the changes."""

    def __init__(self, context: ChildProcessContext) -> None:
        self._context = context
        self.results = CheckResults()
        self._next_certificate_check_at = 0.0
        self._logged_at: dict[str, float] = {}
        self._reloaded = asyncio.Event()
        self._loaded_files: dict[Path, bytes] = {}
        self._gateways = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
        self._trunks = TrunkRegistrationWatch(context, self._gateways)
        self._users = UserDirectoryWatch(context)

    @property
    def warnings(self) -> list[str]:
        """The spending alerts, which have their own log line and metric, and the warnings of the latest check."""
        return [*spending_warnings(self._context), *self._list_problems()]

    def _list_problems(self) -> list[str]:
        policy_warnings = self.results.policy if self.results.is_policy_checked else []
        node_warnings = [*failover_warnings(self._context), *cdr_copy_warnings(self._context), *self.results.node]
        node_warnings += empty_set_warnings(self._context, self._gateways)  # it ends as soon as staff add a carrier
        return without_ignored(self._context.config, node_warnings + self.results.certificates + policy_warnings)

    async def run(self, runner: ForkedProcessRunner) -> None:
        """Repeat the checks until cancelled. The policy is loaded in a fork, where it can do no harm."""
        while True:
            self._reloaded.clear()
            self.results.is_policy_checked = False
            self.check(time.time())
            if await self._wait_for_reload(POLICY_CHECK_DELAY_S):
                continue
            try:
                self.results.policy = orjson.loads((await runner.run_in_child_process(self._check_policy))[:])
            except OSError as error:
                self._context.log.info("cannot check the policy", reason=repr(error))
            self.results.is_policy_checked = True
            self._publish(time.time())
            await self._check_certificates(runner)
            while not await self._wait_for_reload(CHECK_INTERVAL_S):
                self.check(time.time())
                if time.monotonic() >= self._next_certificate_check_at:
                    await self._check_certificates(runner)

    def on_reload(self) -> None:
        """Start the checks again for a new configuration."""
        self._loaded_files.clear()
        self._reloaded.set()

    def check(self, now: float) -> None:
        """Update all warnings except those about the policy, at the Unix time `now`."""
        trunk_warnings = self._trunks.find_warnings()
        user_warnings = self._users.find_warnings(now)
        relay_warnings = media_relay_warnings(self._context, self._gateways)
        self.results.node = _collect(
            chain(
                find_node_warnings(self._context, now),
                trunk_warnings,
                relay_warnings,
                user_warnings,
                self._changed_file_warnings(),
            )
        )
        self._publish(now)

    def _changed_file_warnings(self) -> Iterator[str]:
        command = "cluster apply" if self._context.config.cluster.shared_key and has_ssh_client() else "reload"
        for path in (self._context.config.path, self._context.config.routing.script):
            try:
                content = path.read_bytes()
            except OSError:
                content = b""
            if content != self._loaded_files.setdefault(path, content):
                yield f"{path} has changes that are not in effect: run `sipherd {command}`"

    async def _wait_for_reload(self, timeout_s: float) -> bool:
        try:
            async with asyncio.timeout(timeout_s):
                return await self._reloaded.wait()
        except TimeoutError:
            return False

    async def _check_certificates(self, runner: ForkedProcessRunner) -> None:
        self._next_certificate_check_at = time.monotonic() + CERTIFICATE_CHECK_INTERVAL_S
        settings = self._context.config.stir

        def check() -> bytes:
            return orjson.dumps(_collect(find_signing_certificate_warnings(settings, time.time())))

        try:
            found = (await runner.run_in_child_process(check))[:] if settings.signing_keys else b"[]"
        except OSError as error:
            self._context.log.info("cannot check the signing certificates", reason=repr(error))
        else:
            self.results.certificates = orjson.loads(found)
            self._publish(time.time())

    def _check_policy(self) -> bytes:
        config = self._context.config
        try:
            script = run_script(self._context.policy_bytecode, config.routing.script, config.service)
        except ConfigError as error:
            return orjson.dumps([f"a restarted worker could not load the policy: {str(error).removesuffix('.')}"])
        return orjson.dumps(_collect(find_policy_warnings(config, script)))

    def _publish(self, now: float) -> None:
        context, current = self._context, self._list_problems()
        for text in self._logged_at.keys() - {*current, *self.results.policy}:
            del self._logged_at[text]
            context.log.notice("warning cleared", problem=text)
        for text in current:
            if now - self._logged_at.get(text, -math.inf) >= LOG_REPEAT_INTERVAL_S:
                self._logged_at[text] = now
                context.log.warning("needs attention", problem=text)
        context.tables.process_table.counters(context.process_table_row).set(counters.CURRENT_WARNINGS, len(current))


def _collect(warnings: Iterable[str]) -> list[str]:
    """Return the distinct warnings. An exception in a check becomes a warning, so that it cannot end the process."""
    found: list[str] = []
    try:
        found.extend(warnings)
    except Exception as error:  # noqa: BLE001 - see the docstring
        found.append(f"the check for warnings failed: {error!r}")
    return list(dict.fromkeys(found))
