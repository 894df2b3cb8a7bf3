"""A complete UDP worker on a real socket, driven by the test."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack, suppress

from loadtests.phones.wire import build_register
from proxy.limits import counters as ids
from proxy.shm.worker_table import WorkerCommand
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from workers.runtime.child import ChildProcessContext
from workers.settings.policy_script import compile_script
from workers.udp.process import UdpWorker


class Harness:
    """UDP worker 1 of two, with a phone socket connected to it."""

    def __init__(self, child: ChildProcessContext, open: ExitStack, listeners: int = 1) -> None:
        self.phone, *ours = (
            open.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            for _ in range(1 + listeners)
        )
        for each in (*ours, self.phone):
            each.setblocking(False)
            each.bind(("127.0.0.1", 0))
        self.phone.connect(ours[0].getsockname())
        child.index, child.process_row, child.lookups_mailbox = (
            0,
            3,
            getattr(child, "lookups_mailbox", None),
        )
        child.sockets, child.next_worker_sockets = [[each.fileno()] for each in ours], [[]]
        child.stop_fd, child.supervisor_liveness_fd = os.eventfd(0), os.eventfd(0)
        child.inbox_eventfds[0] = os.eventfd(0, os.EFD_NONBLOCK)
        for fd in (child.stop_fd, child.supervisor_liveness_fd, child.inbox_eventfds[0]):
            open.callback(os.close, fd)
        child.listeners = [Address.parse(b"127.0.0.1", each.getsockname()[1]) for each in ours]
        child.policy_bytecode = compile_script(child.config.routing.script)
        self.child, self.places = child, child.tables.worker_table
        self.worker = UdpWorker(child)
        self.users = 0

    def order(self, command: WorkerCommand, left: int = 0) -> bool:
        """Give the worker a command; return False if it then exits."""
        self.places.set_retained_listeners(0, left)
        self.places.set_command(0, command)
        self.places.increment_version()
        return self.worker.lifecycle.poll_command()

    def ask(self, request: bytes = b"") -> list[Message]:
        """Send `request`, or a REGISTER for a new user; return the messages the phone receives."""
        self.users += 1
        own = self.phone.getsockname()[1]
        self.phone.send(request or build_register(f"u{self.users}", own, domain="example.com"))
        self.worker.loop.run_iteration()
        self.worker.lifecycle.poll_command()
        answers = []
        with suppress(BlockingIOError):
            while True:
                answers.append(parse(self.phone.recv(4_096)))
        return answers

    def statistics(self) -> dict[str, int]:
        """Advance one second and return all non-zero statistics."""
        self.worker.loop.run_timers(self.worker.worker.now + 1.0)
        totals = self.child.tables.process_table.counter_totals(ids.COUNTER_COUNT)
        return {name: count for name, count in zip(ids.COUNTER_NAMES, totals, strict=True) if count}

    def counted(self, column: int) -> int:
        return self.child.tables.process_table.counter_total(column)
