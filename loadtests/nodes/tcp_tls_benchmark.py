"""Runs the event loops of the TCP/TLS process and of a worker in a single process, so that
instructions.py can count their CPU instructions.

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

from loadtests.machine.certificates import generate_certificate
from loadtests.nodes import worker_benchmark
from loadtests.nodes.move_benchmark import MOVED_CALL_OPERATION, MoveBenchmark
from loadtests.nodes.node_benchmark import CALL_SCENARIOS_BY_BENCHMARK_NAME, NodeBenchmark
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.worker_benchmark import TRANSACTION_EXPIRY_WAIT_S, ValgrindInstructionCounter, WorkerBenchmark
from loadtests.phones.tcp_tls_phones import (
    BENCHMARK_OPERATION_BY_NAME,
    TcpTlsPhone,
    insecure_tls_context,
    register_all_phones,
)
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TLS
from proxy.core.local_names import ServerIdentity
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.worker_table import WorkerCommand, WorkerTable
from proxy.streams.admission import ConnectionAdmission, ConnectionLimits
from sipherd.testing.fake_worker import address
from workers.policy.policy_script import load_policy
from workers.runtime.mailbox import IpcMailbox
from workers.settings.certificates import TlsContexts
from workers.settings.routing import DEFAULT_SCRIPT
from workers.settings.streams import StreamSettings, TlsSettings
from workers.settings.value_types import Endpoint, SettingsSection
from workers.streams import event_loop
from workers.streams.handshake import ConnectionHandshaker
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.system.stream_listeners import StreamListener, open_listening_socket
from workers.udp import event_loop as worker_loop
from workers.udp.stream_sender import StreamSender

_WARMUP_BATCHES: Final = 2  # waves that warm the caches before counting starts
_UNREACHABLY_HIGH_CAPACITY: Final = 1 << 20


class _SocketThatRunsServerLoops:
    """A phone's socket that runs the server's event loops while there is nothing to read."""

    def __init__(self, sock: socket.socket, run_event_loops_once: Any) -> None:
        self.sock, self.run_event_loops_once = sock, run_event_loops_once
        self.sendall, self.close = sock.sendall, sock.close

    def recv(self, max_bytes: int) -> bytes:
        """Run the server's event loops until data arrives, and return the data."""
        while True:
            self.sock.setblocking(False)
            try:
                return self.sock.recv(max_bytes)
            except (BlockingIOError, ssl.SSLWantReadError):
                self.run_event_loops_once()
            finally:
                self.sock.setblocking(True)


class TcpTlsBenchmark(WorkerBenchmark):
    """A benchmark setup: a worker, the event loop that handles TCP and TLS connections, and phones
    that connect to it.
    """

    def __init__(self, directory: Path, transport: int, batch_size: int) -> None:
        super().__init__(directory, "register", batch_size)
        self.transport = transport
        self.tls_context = insecure_tls_context() if transport == TLS else None
        sock = open_listening_socket(transport, Endpoint("127.0.0.1", 0))
        self.port = sock.getsockname()[1]
        endpoint = Endpoint("127.0.0.1", self.port)
        self.listener = StreamListener(FIRST_STREAM_LISTENER_ID, transport, endpoint, sock)
        flows, self.mailbox = FlowTable.create(0, 7), IpcMailbox.open(_UNREACHABLY_HIGH_CAPACITY)
        flows.reset()
        worker = self.worker_event_loop.worker
        worker.server_identity = ServerIdentity(
            [address(self.server_hostport)], (b"example.com",), (self.listener.address,)
        )
        worker.open_connection_tables = FlowTables([flows])
        streams: Any = SimpleNamespace(
            flow_tables=worker.open_connection_tables, outgoing_message_queues=[self.mailbox]
        )
        self.worker_event_loop.stream_sender = StreamSender(streams)
        self.tcp_tls_event_loop = self._create_tcp_tls_event_loop(directory, flows)
        self.tcp_tls_event_loop.set_accepting(True)
        self.tcp_tls_event_loop.poller.register(self.mailbox.eventfd, select.EPOLLIN)

    def _create_tcp_tls_event_loop(self, directory: Path, flows: FlowTable) -> event_loop.ConnectionEventLoop:
        counters, certificates = self.worker_event_loop.worker.counters, None
        if self.transport == TLS:
            generate_certificate(directory)
            pair = TlsSettings(certificate=directory / "server.crt", key=directory / "server.key")
            certificates = TlsContexts(pair)
        workers = WorkerTable.create()
        workers.init_slot(0, 1, WorkerCommand.SERVE)
        tables = SimpleNamespace(
            worker_table=workers,
            inboxes=[self.worker_event_loop.ipc_inbox],
            worker_by_call_id_shard=self.worker_event_loop.call_dispatcher.call_id_shard_table,
            process_table=SimpleNamespace(counters=lambda slot: counters),
        )
        process_context: Any = SimpleNamespace(
            tables=tables, process_table_row=0, inbox_eventfds=[self.worker_event_loop.wake_fd]
        )
        null_log: Any = SimpleNamespace(debug=lambda *_, **__: None)
        limits = ConnectionLimits(
            _UNREACHABLY_HIGH_CAPACITY,
            _UNREACHABLY_HIGH_CAPACITY,
            _UNREACHABLY_HIGH_CAPACITY,
            lambda _: True,
            _UNREACHABLY_HIGH_CAPACITY,
            _UNREACHABLY_HIGH_CAPACITY,
            600.0,
            213.0,
        )
        return event_loop.ConnectionEventLoop(
            flows,
            self.mailbox,
            WorkerDispatcher(process_context),
            (self.listener,),
            ConnectionAdmission(limits),
            ConnectionHandshaker(StreamSettings(), certificates),
            counters,
            null_log,
        )

    def advance_clocks(self, seconds: float) -> None:
        """Advance the fake clocks of the worker and the streams process."""
        super().advance_clocks(seconds)
        event_loop.time = worker_loop.time  # type: ignore[attr-defined]

    def run_event_loops_once(self) -> None:
        """Run one iteration of the event loops of the TCP/TLS process and of the worker, and count
        their instructions.
        """
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)
        events = self.tcp_tls_event_loop.wait_for_events(0.0)
        self.tcp_tls_event_loop.run_iteration(events, self.now)
        self.worker_event_loop.max_next_sleep_s = 0.0
        self.worker_event_loop.wait_for_events()
        self.worker_event_loop.run_iteration()
        self.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST)

    def connect_new_phone(self) -> TcpTlsPhone:
        """Return a new connected phone."""
        benchmark = self

        class DrivenPhone(TcpTlsPhone):
            def connect(self) -> None:
                tcp_socket = socket.create_connection(("127.0.0.1", self.port))
                tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock = tcp_socket
                if self.tls_context is not None:
                    sock = self.tls_context.wrap_socket(tcp_socket, do_handshake_on_connect=False)
                    sock.setblocking(False)
                    while True:
                        try:
                            sock.do_handshake()
                            break
                        except ssl.SSLWantReadError:
                            benchmark.run_event_loops_once()
                    sock.setblocking(True)
                benchmark.run_event_loops_once()
                self.sock: Any = _SocketThatRunsServerLoops(sock, benchmark.run_event_loops_once)
                self.address = "{}:{}".format(*sock.getsockname())
                kind = self.transport.lower()
                self.contact = f"<sip:{self.user}@{self.address};transport={kind}>"

        return DrivenPhone(self.port, self.tls_context)

    def close(self) -> None:
        """Close all sockets."""
        for connection in list(self.tcp_tls_event_loop.connections.values()):
            self.tcp_tls_event_loop.close(connection, "")
        self.listener.sock.close()
        super().close()


def run_batches(benchmark: TcpTlsBenchmark, mode: str, batch_count: int) -> None:
    """Run a few warm-up batches of an operation, and then `batch_count` batches whose instructions
    Valgrind counts. `mode` names the operation, such as "refresh" or "call".
    """
    phones = [benchmark.connect_new_phone() for _ in range(benchmark.batch_size * (2 if mode == "call" else 1))]
    register_all_phones(phones)
    for index in range(batch_count + _WARMUP_BATCHES):
        if index == _WARMUP_BATCHES:
            benchmark.valgrind_counter.send_request_to_valgrind(
                ValgrindInstructionCounter.START_INSTRUMENTATION_REQUEST
            )
        BENCHMARK_OPERATION_BY_NAME[mode](phones)
        for _ in range(3):  # same as in `WorkerBenchmark.run_call_batch`
            benchmark.advance_clocks(TRANSACTION_EXPIRY_WAIT_S if mode == "call" else 0.6)
            benchmark.run_event_loops_once()
    benchmark.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.DUMP_STATS_REQUEST)
    benchmark.valgrind_counter.send_request_to_valgrind(ValgrindInstructionCounter.STOP_INSTRUMENTATION_REQUEST)
    for phone in phones:
        phone.sock.close()


def _count_instructions(operation: str, batch_size: int, batch_count: int) -> None:
    """Set up and run one benchmark operation, such as a TCP call, while Valgrind counts its instructions."""
    transport, _, mode = operation.partition("-")
    with tempfile.TemporaryDirectory() as name:
        if operation == MOVED_CALL_OPERATION:
            with Rtpengine(Path(name), options=("--log-level=3",)) as relay:
                moves = MoveBenchmark(Path(name), relay, batch_size)
                worker_benchmark.run_batches(moves, operation, batch_count, _WARMUP_BATCHES)
            return
        if transport not in ("tcp", "tls"):
            operation, _, batch_suffix = operation.partition("@")
            parts = batch_size // int(batch_suffix or batch_size)
            kind = NodeBenchmark if operation in CALL_SCENARIOS_BY_BENCHMARK_NAME else WorkerBenchmark
            benchmark = kind(Path(name), operation, batch_size // parts)
            worker_benchmark.run_batches(benchmark, operation, batch_count * parts, _WARMUP_BATCHES * parts)
            return
        benchmark = TcpTlsBenchmark(Path(name), {"tcp": TCP, "tls": TLS}[transport], batch_size)
        run_batches(benchmark, mode, batch_count)
        benchmark.close()


def main(batch_size: str, batch_count: str, *operations: str) -> int:
    """Run each benchmark operation in its own forked process for Valgrind to count its
    instructions, and print each process's PID.
    """
    gc.disable()  # as in every worker
    load_policy(DEFAULT_SCRIPT)  # imports the policy API once for all operations
    for section in SettingsSection.__subclasses__():  # otherwise each operation builds the validators
        section.model_rebuild()
    for operation in operations:
        pid = os.fork()
        if not pid:
            _count_instructions(operation, int(batch_size), int(batch_count))
            os._exit(0)
        print(pid, flush=True)
        if os.waitpid(pid, 0)[1]:
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
