"""A streams process and a worker in one process, for instruction counts (instructions.py).

Loading the code is the slowest part under Valgrind, so each operation runs in a process forked
after loading.
"""

from __future__ import annotations

import gc
import os
import select
import socket
import ssl
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from loadtests.machine.certificates import certify
from loadtests.nodes import counted_worker
from loadtests.nodes.counted_worker import FORGOTTEN_S, Counter, World
from loadtests.phones.streaming import MODES, StreamTelephone, refresh, trusting
from proxy.constants import STREAM_LISTENERS, TCP, TLS
from proxy.core.local_names import Identity
from proxy.shm.flows import Flows, FlowTable
from proxy.streams.admission import Admission, Bounds
from workers.runtime.mailbox import Mailbox
from workers.settings.certificates import Certificates
from workers.settings.streams import StreamSettings, TlsSettings
from workers.settings.value_types import Endpoint
from workers.streams import event_loop
from workers.streams.handshake import Greeter
from workers.streams.worker_dispatch import Delivery
from workers.system.stream_listeners import StreamListener, open_socket
from workers.testing.fake_worker import address
from workers.udp import event_loop as worker_loop
from workers.udp.stream_sender import StreamSender

BEGUN: Final = 2  # waves that warm the caches before counting starts
PLENTY: Final = 1 << 20


class Patient:
    """A phone's socket that runs the server's event loops while there is nothing to read."""

    def __init__(self, sock: socket.socket, tick: Any) -> None:
        self.sock, self.tick = sock, tick
        self.sendall, self.close = sock.sendall, sock.close

    def recv(self, most: int) -> bytes:
        """Run the server's event loops until data arrives, and return the data."""
        while True:
            self.sock.setblocking(False)
            try:
                return self.sock.recv(most)
            except (BlockingIOError, ssl.SSLWantReadError):
                self.tick()
            finally:
                self.sock.setblocking(True)


class StreamWorld(World):
    """Benchmark setup with a worker, a streams process and phones on TCP or TLS."""

    def __init__(self, folder: Path, transport: int, wave: int) -> None:
        super().__init__(folder, "register", wave)
        self.transport = transport
        self.context = trusting() if transport == TLS else None
        sock = open_socket(transport, Endpoint("127.0.0.1", 0))
        self.port = sock.getsockname()[1]
        endpoint = Endpoint("127.0.0.1", self.port)
        self.listener = StreamListener(STREAM_LISTENERS, transport, endpoint, sock)
        flows, self.mailbox = FlowTable.create(0, 7), Mailbox.open(PLENTY)
        flows.begin()
        worker = self.loop.worker
        worker.identity = Identity([address(self.to)], (b"example.com",), (self.listener.address,))
        worker.flows = Flows([flows])
        streams: Any = SimpleNamespace(flows=worker.flows, mailboxes=[self.mailbox])
        self.loop.streams = StreamSender(streams)
        self.streams = self._streams(folder, flows)
        self.streams.listen(True)
        self.streams.poller.register(self.mailbox.eventfd, select.EPOLLIN)

    def _streams(self, folder: Path, flows: FlowTable) -> event_loop.StreamLoop:
        counters, certificates = self.loop.worker.counters, None
        if self.transport == TLS:
            certify(folder)
            pair = TlsSettings(certificate=folder / "server.crt", key=folder / "server.key")
            certificates = Certificates(pair)
        tables = SimpleNamespace(
            places=None,
            inboxes=[self.loop.inbox],
            shards=self.loop.dispatch.shards,
            slots=SimpleNamespace(counters=lambda slot: counters),
        )
        child: Any = SimpleNamespace(tables=tables, slot=0, inbox_eventfds=[self.loop.wake_fd])
        silent: Any = SimpleNamespace(debug=lambda *_, **__: None)
        bounds = Bounds(PLENTY, PLENTY, PLENTY, lambda _: True, PLENTY, PLENTY, 600.0, 213.0)
        return event_loop.StreamLoop(
            flows,
            self.mailbox,
            Delivery(child),
            (self.listener,),
            Admission(bounds),
            Greeter(StreamSettings(), certificates),
            counters,
            silent,
        )

    def pass_time(self, seconds: float) -> None:
        """Advance the fake clocks of the worker and the streams process."""
        super().pass_time(seconds)
        event_loop.time = worker_loop.time  # type: ignore[attr-defined]

    def tick(self) -> None:
        """Run one counted iteration of each event loop."""
        self.counter.ask(Counter.TOGGLE)
        self.streams.tick(self.streams.rest(0.0))
        self.loop.rest(lambda *_: [])
        self.loop.take()
        self.counter.ask(Counter.TOGGLE)

    def telephone(self) -> StreamTelephone:
        """Return a new connected phone."""
        world = self

        class Telephone(StreamTelephone):
            def connect(self) -> None:
                plain = socket.create_connection(("127.0.0.1", self.port))
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock = plain
                if self.context is not None:
                    sock = self.context.wrap_socket(plain, do_handshake_on_connect=False)
                    sock.setblocking(False)
                    while True:
                        try:
                            sock.do_handshake()
                            break
                        except ssl.SSLWantReadError:
                            world.tick()
                    sock.setblocking(True)
                world.tick()
                self.sock: Any = Patient(sock, world.tick)
                self.address = "{}:{}".format(*sock.getsockname())
                kind = self.transport.lower()
                self.contact = f"<sip:{self.user}@{self.address};transport={kind}>"

        return Telephone(self.port, self.context)

    def close(self) -> None:
        """Close all sockets."""
        for connection in list(self.streams.connections.values()):
            self.streams.close(connection, "")
        self.listener.sock.close()
        for one in (self.server, self.phone, self.callee):
            one.close()


def play(world: StreamWorld, mode: str, waves: int) -> None:
    """Run the warm-up waves and then the counted waves."""
    phones = [world.telephone() for _ in range(world.wave * (2 if mode == "call" else 1))]
    refresh(phones)
    for turn in range(waves + BEGUN):
        if turn == BEGUN:
            world.counter.ask(Counter.START)
        MODES[mode](phones)
        for _ in range(3):  # same as in `World.calls`
            world.pass_time(FORGOTTEN_S if mode == "call" else 0.6)
            world.tick()
    world.counter.ask(Counter.DUMP)
    world.counter.ask(Counter.STOP)
    for phone in phones:
        phone.sock.close()


def count(operation: str, wave: int, waves: int) -> None:
    """Set up one operation and count its instructions."""
    gc.disable()  # as in every worker
    transport, _, mode = operation.rpartition("-")
    with tempfile.TemporaryDirectory() as name:
        if not transport:
            operation, _, fewer = operation.partition("@")
            parts = wave // int(fewer or wave)
            world = World(Path(name), operation, wave // parts)
            counted_worker.play(world, operation, waves * parts, BEGUN * parts)
            return
        world = StreamWorld(Path(name), {"tcp": TCP, "tls": TLS}[transport], wave)
        play(world, mode, waves)
        world.close()


def main(wave: str, waves: str, *operations: str) -> int:
    """Count each operation in a forked process and print that process's PID."""
    for operation in operations:
        pid = os.fork()
        if not pid:
            count(operation, int(wave), int(waves))
            os._exit(0)
        print(pid, flush=True)
        if os.waitpid(pid, 0)[1]:
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
