"""Connects the tasks of a worker's policy to their processes."""

from __future__ import annotations

import select
import sys
import zlib
from functools import partial
from typing import TYPE_CHECKING

from proxy.errors import ConfigError
from proxy.features.tasks.client import TaskClient
from proxy.features.tasks.task import bind_task
from workers.policy.policy_script import RoutingScript
from workers.runtime.child import ChildProcessContext
from workers.runtime.task_channel import TaskSpec, request_connection
from workers.udp.task_link import TaskLink

if TYPE_CHECKING:
    from workers.udp.event_loop import WorkerEventLoop


class TaskLinks:
    """A link for each task of the policy. Only workers of the same revision share a task process."""

    def __init__(
        self, context: ChildProcessContext, script: RoutingScript, loop: WorkerEventLoop, poller: select.epoll
    ) -> None:
        self.links: dict[str, TaskLink] = {}
        if not script.tasks:
            return
        settings, bytecode, codec = context.config.tasks, context.policy_bytecode, script.create_task_codec()
        key = f"{context.revision_number} {zlib.crc32(bytecode)} {context.index % settings.processes}"
        libraries = [name for name in script.find_libraries() if name in sys.modules]
        path, service = context.config.routing.script, context.config.service
        for name, task in script.tasks.items():
            spec = TaskSpec(name, task.timeout, key, path, bytecode, libraries, settings, service)
            connect = partial(request_connection, context.task_request_fd, spec)
            link = self.links[name] = TaskLink(loop, poller, connect, settings.at_once)
            statistics = context.tables.task_statistics.claim_row(name, script.tasks)
            bind_task(task, TaskClient(loop.worker, name, task.timeout, codec, statistics, link.submit).start)

    def poll_ready(self) -> bool:
        """Start the task processes, and return True once all are ready. Raise ConfigError if one cannot start."""
        waiting = [name for name, link in self.links.items() if not link.poll_ready()]
        if failed := [name for name in waiting if self.links[name].cannot_start]:
            raise ConfigError([f"The process of the task {name} cannot start: see its log message." for name in failed])
        return not waiting

    def tick(self, keeps_processes: bool) -> None:
        """Maintain the links; call this once a second. Unless `keeps_processes`, a process runs only on demand."""
        for link in self.links.values():
            link.keeps_process = keeps_processes
            link.tick()
