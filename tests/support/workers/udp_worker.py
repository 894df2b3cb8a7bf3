"""A complete UDP worker on a real socket, driven by the test."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack, suppress

from loadtests.phones.wire import build_register
from proxy.limits import counters as counter_ids
from proxy.shm.worker_table import WorkerCommand
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext
from workers.udp.process import UdpWorker


class Harness:
    """UDP worker 1 of two, with a phone socket connected to it."""

    def __init__(self, context: ChildProcessContext, stack: ExitStack, listeners: int = 1) -> None:
        self.phone, *listening = (
            stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(1 + listeners)
        )
        for sock in (*listening, self.phone):
            sock.setblocking(False)
            sock.bind(("127.0.0.1", 0))
        self.phone.connect(listening[0].getsockname())
        context.index, context.process_table_row, context.lookups_mailbox = (
            0,
            3,
            getattr(context, "lookups_mailbox", None),
        )
        context.sockets = [[sock.fileno()] for sock in listening]
        context.stop_fd, context.supervisor_liveness_fd = os.eventfd(0), os.eventfd(0)
        context.inbox_eventfds[0] = os.eventfd(0, os.EFD_NONBLOCK)
        for fd in (context.stop_fd, context.supervisor_liveness_fd, context.inbox_eventfds[0]):
            stack.callback(os.close, fd)
        context.listeners = [Address.parse(b"127.0.0.1", sock.getsockname()[1]) for sock in listening]
        context.policy_bytecode = compile_script(context.config.routing.script)
        context.config_reload_state.set_active_revision(3, context.config_reload_state.committed_revision_number)
        self.context, self.worker_table = context, context.tables.worker_table
        self.worker = UdpWorker(context)
        self.users = 0
        stack.callback(self._close_relay_sockets)

    def _close_relay_sockets(self) -> None:
        for sock in self.worker.media_relay_sockets.socket_by_fd.values():
            sock.close()

    def replace_worker(self) -> UdpWorker:
        """Let a new worker serve with the context's current settings and policy, as a reload does."""
        self._close_relay_sockets()
        self.worker = UdpWorker(self.context)
        self.command(WorkerCommand.SERVE)
        return self.worker

    def command(self, command: WorkerCommand, retained_listeners: int = 0) -> bool:
        """Give the worker a command; return False if it then exits."""
        self.worker_table.set_listeners_of_draining_worker(0, retained_listeners)
        self.worker_table.set_command(0, command)
        self.worker_table.increment_command_number()
        return self.worker.lifecycle.execute_supervisor_command()

    def send(self, request: bytes = b"") -> list[Message]:
        """Send `request`, or a REGISTER for a new user; return the messages the phone receives."""
        self.users += 1
        port = self.phone.getsockname()[1]
        self.phone.send(request or build_register(f"u{self.users}", port, domain="example.com"))
        self.worker.loop.run_iteration()
        self.worker.lifecycle.execute_supervisor_command()
        responses = []
        with suppress(BlockingIOError):
            while True:
                responses.append(parse(self.phone.recv(4_096)))
        return responses

    def statistics(self) -> dict[str, int]:
        """Advance one second and return all non-zero statistics."""
        self.worker.loop.run_timers(self.worker.worker_context.now + 1.0)
        columns = counter_ids.SHM_COLUMN_BY_COUNTER_NAME
        return {name: count for name, column in columns.items() if (count := self.count(column))}

    def count(self, column: int) -> int:
        return self.context.tables.process_table.counter_total(column)
