"""A standalone streams event loop, with real sockets and fake workers."""

from __future__ import annotations

import contextlib
import math
import os
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from proxy.constants import FIRST_STREAM_LISTENER_ID, LISTENER_ID_FOR_IPC_MESSAGES, TCP
from proxy.limits import measures
from proxy.limits.source_keys import TrustedNetworks
from proxy.shm.flows import FlowTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.worker_table import WorkerTable
from proxy.sip.address import Address, address_from_sockaddr
from proxy.streams.admission import ConnectionAdmission, ConnectionLimits
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import IpcMailbox
from workers.settings.certificates import TlsContexts
from workers.settings.streams import StreamSettings, TlsSettings
from workers.settings.value_types import Endpoint
from workers.streams.event_loop import ConnectionEventLoop
from workers.streams.handshake import ConnectionHandshaker
from workers.streams.socket_calls import wait_epoll
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.system.stream_listeners import StreamListener, open_listening_socket

REQUEST = (
    b"OPTIONS sip:example.com SIP/2.0\r\nVia: SIP/2.0/TCP 192.0.2.9;branch=z9hG4bK%d\r\n"
    b"Call-ID: %d\r\nCSeq: 1 OPTIONS\r\nContent-Length: 0\r\n\r\n"
)
RESPONSE = (
    b"SIP/2.0 200 OK\r\nVia: SIP/2.0/TCP 192.0.2.9;branch=z9hG4bK%d;received=127.0.0.1\r\n"
    b"Call-ID: %d\r\nCSeq: 1 OPTIONS\r\nContent-Length: 0\r\n\r\n"
)

UNSENT = bytes([InternalMessage.REQUEST_SEND_FAILED])


class QuietLog:
    """A logger that prints nothing and collects warnings in `warnings`."""

    def __init__(self) -> None:
        self.warnings: list[tuple[str, dict[str, Any]]] = []

    def debug(self, event: str, **details: Any) -> None:
        pass

    info = error = debug

    def add_to_event_history(self, event: object) -> None:
        pass

    def warning(self, event: str, **details: Any) -> None:
        self.warnings.append((event, details))


class FakeCounters:
    """Fake counters backed by a dict."""

    def __init__(self) -> None:
        self.values: dict[int, int] = {}

    def add(self, counter: int, n: int = 1) -> None:
        self.values[counter] = self.values.get(counter, 0) + n

    def set(self, counter: int, n: int) -> None:
        self.values[counter] = n


class Workers:
    """Fake workers that record the messages and unsent notices in the last inbox."""

    def __init__(self, count: int = 1) -> None:
        self.inboxes = [InterProcessQueue.create() for _ in range(count)]
        self.inbox = self.inboxes[-1]
        self.received: list[tuple[Address, bytes]] = []
        self.arrivals: list[tuple[int, int]] = []  # listener and arrival time of each message
        self.returned: list[bytes] = []
        self.eventfd = os.eventfd(0, os.EFD_NONBLOCK)
        tables = SimpleNamespace(
            worker_table=WorkerTable.create(),
            inboxes=self.inboxes,
            worker_by_call_id_shard=CallIdToWorkerMap.create(None, count),
            process_table=ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS),
        )
        eventfds = [-1] * (count - 1) + [self.eventfd]
        context = SimpleNamespace(tables=tables, process_table_row=0, inbox_eventfds=eventfds)
        self.delivery = WorkerDispatcher(context)

    def drain_inbox(self) -> None:
        for listener, sockaddr, received_ns, data in self.inbox.pop_batch(1_000):
            if listener == LISTENER_ID_FOR_IPC_MESSAGES:
                self.returned.append(data.removeprefix(UNSENT))
            else:
                self.received.append((address_from_sockaddr(sockaddr), data))
                self.arrivals.append((listener, received_ns))

    @property
    def messages(self) -> list[tuple[Address, bytes]]:
        self.drain_inbox()
        return self.received

    @property
    def unsent(self) -> list[bytes]:
        self.drain_inbox()
        return self.returned


class Harness:
    """A streams event loop that listens on one address and is stepped manually.

    Its clock, `now`, advances only when a test sets it, so a slow machine fires no timers.
    """

    def __init__(
        self,
        transport: int = TCP,
        tls: TlsSettings | None = None,
        host: str = "127.0.0.1",
        workers: int = 1,
        **settings: Any,
    ) -> None:
        self.settings = values = StreamSettings(**settings)
        self.workers = Workers(workers)
        self.counters = FakeCounters()
        self.flows = FlowTable.create(0, 7)
        self.flows.reset()
        self.mailbox = IpcMailbox.open(1 << 20)
        sock = open_listening_socket(transport, Endpoint(host, 0))
        self.port = sock.getsockname()[1]
        listener = StreamListener(FIRST_STREAM_LISTENER_ID, transport, Endpoint(host, self.port), sock)
        limits = ConnectionLimits(
            values.connections,
            values.per_source,
            values.handshakes,
            TrustedNetworks(values.proxies).__contains__,
            1 << 20,
            values.unsent_bytes,
            600.0,
            213.0,
            values.idle_seconds,
        )
        self.log = QuietLog()
        self.loop = ConnectionEventLoop(
            self.flows,
            self.mailbox,
            self.workers.delivery,
            (listener,),
            ConnectionAdmission(limits),
            ConnectionHandshaker(values, None if tls is None else TlsContexts(tls)),
            self.counters,
            self.log,
        )
        self.events: list[int] = []
        self.now = float(math.ceil(self.loop.now))  # sums of whole seconds are exact

    def run_iterations(self, count: int = 4) -> None:
        """Run `count` iterations of the event loop."""
        for _ in range(count):
            self.loop.run_iteration(self.events, self.now)
            self.events = wait_epoll(self.loop.epoll_fd, 0.01)

    def connect(self) -> socket.socket:
        """Connect a client socket and let the loop accept it."""
        phone = socket.create_connection(("127.0.0.1", self.port))
        phone.settimeout(5)
        self.run_iterations()
        return phone

    def send(self, to: Address, data: bytes) -> None:
        """Queue `data` for sending, as a worker would."""
        self.mailbox.inbox.push(FIRST_STREAM_LISTENER_ID, to.sockaddr, 0, data)

    def close(self) -> None:
        for connection in list(self.loop.connections.values()):
            self.loop.close(connection, "the test is over")
        for listener in self.loop.listeners.values():
            listener.sock.close()
        self.loop.poller.close()
        os.close(self.workers.eventfd)
        os.close(self.mailbox.eventfd)
        for table in (self.flows, self.mailbox.inbox, *self.workers.inboxes):
            table.arena.close_file()


@contextlib.contextmanager
def harness(**settings: Any) -> Iterator[Harness]:
    loop_harness = Harness(**settings)
    try:
        yield loop_harness
    finally:
        loop_harness.close()


def from_ring(address: Address) -> Address:
    """Return the address as it is rebuilt after passing through a ring."""
    return address_from_sockaddr(address.sockaddr)
