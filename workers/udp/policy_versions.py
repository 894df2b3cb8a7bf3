"""The policies that a worker has loaded, each with its own task processes.

A reload loads the new policy beside the current one, and waits until its tasks are ready. A replaced policy stays until
its last handler has ended, so a handler always calls the tasks of its own version.
"""

from __future__ import annotations

import select
import sys
import weakref
import zlib
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.errors import ConfigError
from proxy.features.tasks.client import TaskClient
from proxy.features.tasks.task import bind_task
from workers.runtime.child import ChildProcessContext
from workers.runtime.task_channel import TaskSpec, request_connection
from workers.settings.policy_script import RoutingScript, run_script
from workers.udp.task_link import TaskLink

if TYPE_CHECKING:
    from workers.udp.event_loop import WorkerEventLoop

_REPLACED_POLICIES_WITH_PROCESSES: Final = 2  # older ones start a process only if they still call a task


class LoadedPolicy:
    """One version of the policy, with the links to its task processes."""

    def __init__(
        self,
        context: ChildProcessContext,
        script: RoutingScript,
        revision: int,
        loop: WorkerEventLoop,
        poller: select.epoll,
    ) -> None:
        self.script = script
        self.revision = revision
        self.definitions = weakref.WeakSet(script.list_definitions())
        self.links: dict[str, TaskLink] = {}
        self._clients: list[TaskClient] = []
        if not script.tasks:
            return
        settings, bytecode, codec = context.config.tasks, context.policy_bytecode, script.create_task_codec()
        key = f"{revision} {zlib.crc32(bytecode)} {context.index % settings.processes}"
        libraries = [name for name in script.find_libraries() if name in sys.modules]
        for name, task in script.tasks.items():
            spec = TaskSpec(name, task.timeout, key, context.config.routing.script, bytecode, libraries, settings)
            connect = partial(request_connection, context.task_request_fd, spec)
            link = self.links[name] = TaskLink(loop, poller, connect, settings.at_once)
            statistics = context.tables.task_statistics.claim_row(name, script.tasks)
            self._clients.append(TaskClient(loop.worker, name, task.timeout, codec, statistics, link.submit))

    def activate(self) -> None:
        """Make this version's modules importable and its tasks callable."""
        self.script.importer.activate()
        for client in self._clients:
            bind_task(self.script.tasks[client.name], client.start)

    def poll_ready(self) -> bool:
        """Start the task processes, and return True once all are ready. Raise ConfigError if one cannot start."""
        waiting = [name for name, link in self.links.items() if not link.poll_ready()]
        if failed := [name for name in waiting if self.links[name].cannot_start]:
            raise ConfigError([f"The process of the task {name} cannot start: see its log message." for name in failed])
        return not waiting

    def release_processes(self) -> None:
        """Let the task processes exit when they have no calls."""
        for link in self.links.values():
            link.keeps_process = False


class PolicyVersions:
    """The current policy of a worker, the one that a reload proposes, and the replaced ones."""

    def __init__(
        self, context: ChildProcessContext, script: RoutingScript, loop: WorkerEventLoop, poller: select.epoll
    ) -> None:
        self._reload_state = context.config_reload_state
        self._load = partial(LoadedPolicy, loop=loop, poller=poller)
        self.current = self._load(context, script, self._reload_state.committed_revision_number)
        self.current.activate()
        self.replaced: list[LoadedPolicy] = []
        self.unloaded_count = 0
        # The classes and functions of unloaded policies, until they are collected.
        self.unloaded_definitions: weakref.WeakSet[object] = weakref.WeakSet()
        self._proposed: LoadedPolicy | None = None
        self._closing_links: list[TaskLink] = []  # of unloaded policies, for calls that were not awaited

    def prepare(self, context: ChildProcessContext) -> LoadedPolicy | None:
        """Load the policy of a proposed revision. Return None until its tasks are ready."""
        revision = self._reload_state.proposed_revision_number
        if self._proposed is None or self._proposed.revision != revision:
            self._discard_proposed()
            try:
                script = run_script(context.policy_bytecode, context.config.routing.script)
            finally:
                self.current.activate()  # the reload may still be rejected
            self._proposed = self._load(context, script, revision)
        return self._proposed if self._proposed.poll_ready() else None

    def commit(self, policy: LoadedPolicy) -> None:
        """Make a prepared policy the current one."""
        self.replaced.append(self.current)
        self.current, self._proposed = policy, None
        policy.activate()
        for old in self.replaced[:-_REPLACED_POLICIES_WITH_PROCESSES]:
            old.release_processes()

    def tick(self) -> None:
        """Free the policies that are no longer in use, and maintain the links. Call this once a second."""
        state, proposed = self._reload_state, self._proposed
        if proposed and state.last_committed_or_aborted_revision >= proposed.revision > state.committed_revision_number:
            self._discard_proposed()
        for policy in [each for each in self.replaced if each.script.unload_if_no_handler_running()]:
            self.replaced.remove(policy)
            self._on_unloaded(policy)
        self._closing_links = [link for link in self._closing_links if not link.is_closed]
        open_links = [link for policy in (self.current, *self.replaced) for link in policy.links.values()]
        for link in open_links + self._closing_links:
            link.tick()

    def _discard_proposed(self) -> None:
        if self._proposed is not None:
            self._on_unloaded(self._proposed)
            self._proposed = None

    def _on_unloaded(self, policy: LoadedPolicy) -> None:
        self.unloaded_count += 1
        self.unloaded_definitions |= policy.definitions
        policy.release_processes()
        self._closing_links += policy.links.values()
