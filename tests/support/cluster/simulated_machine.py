"""The operating system as the simulated processes see it: clocks, PIDs, randomness and sockets."""

from __future__ import annotations

import errno
import os
import random
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.shm import attach
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.inbox import InterProcessQueue
from proxy.sip.address import address_from_sockaddr
from tests.support.cluster.simulated_voters import (
    SimulatedProbe,
    SimulatedUdpSocket,
    SimulatedWitness,
    SimulatedWitnessClient,
)
from workers.clusterer import process as clusterer
from workers.clusterer import tag_watch
from workers.clusterer.lease import keeper, network_watch, sockets, targets
from workers.notifier import process as notifier
from workers.runtime.child import ChildProcessContext
from workers.runtime.lease_wait import PeriodicTick, wait_for_lease_after_pauses
from workers.storage import cold_standby
from workers.storage import process as storage
from workers.system.kernel_addresses import IpAddress
from workers.system.kernel_routes import KernelRoute
from workers.tables import dialogs as dialog_files
from workers.tables import persistent, shared_files, users
from workers.tables.file_specs import make_non_persistent_file_spec
from workers.timekeeper import process as timekeeper
from workers.udp import process as udp
from workers.udp import request_recovery
from workers.udp.datagram_calls import DatagramCalls
from workers.udp.datagrams import DatagramSocket

EPOCH_S: Final = 1_800_000_000  # the wall time at which a simulation starts
TABLE_CAPACITY: Final = 128
_ROUTER: Final = ip_address("192.0.2.1")
_OFFICE_ROUTER: Final = ip_address("10.9.0.1")
_NETWORK_BEHIND_ROUTER: Final = ip_network("203.0.113.0/25")  # the gateways and the witness
UPTIME_S: Final = 1_000  # the monotonic time at which a simulation starts


class Crash(BaseException):
    """Ends a simulated process in the middle of its work, like SIGKILL."""


class Machine:
    """The state of the process that is running now, which the patched system calls consult."""

    def __init__(self) -> None:
        self.scheduler = Scheduler()
        self.node: Any = None  # the `SimulatedNode` of that process
        self.pid = 0
        self.random = random.Random(0)
        self.witness = SimulatedWitness()
        self._open, self._close = os.open, os.close
        self._openers: dict[int, int] = {}  # the PID that opened each descriptor

    def reset(self, seed: int) -> None:
        """Begin a new simulation."""
        self.scheduler, self.witness = Scheduler(), SimulatedWitness()
        self.random.seed(seed)
        random.seed(seed)

    def monotonic(self) -> float:
        return self.scheduler.now + UPTIME_S

    def monotonic_ns(self) -> int:
        return int(self.scheduler.now * 1e9) + UPTIME_S * 10**9

    def time(self) -> float:
        return self.scheduler.now + EPOCH_S + float(self.node.clock_offset_s)

    def time_ns(self) -> int:
        return int((self.scheduler.now + self.node.clock_offset_s) * 1e9) + EPOCH_S * 10**9

    def probe_process(self, pid: int, signal: int) -> None:
        """Do what `os.kill(pid, 0)` does."""
        assert signal == 0
        if pid not in self.node.pids.values():
            raise ProcessLookupError

    def open_file(self, *arguments: Any, **options: Any) -> int:
        fd = self._open(*arguments, **options)
        if arguments[1] & os.O_APPEND:  # such a file, like the CDR file, is kept open
            self._openers[fd] = self.pid
        return fd

    def close_file(self, fd: int) -> None:
        self._openers.pop(fd, None)
        self._close(fd)

    def close_files(self, pid: int) -> None:
        """Close the files of a process that has ended."""
        for fd in [fd for fd, opener in self._openers.items() if opener == pid]:
            self.close_file(fd)

    @contextmanager
    def installed(self, table_capacity: int = TABLE_CAPACITY) -> Iterator[None]:
        """Replace the system calls. Nothing else may run in this interpreter meanwhile."""
        idle = SimpleNamespace(tick=lambda _now: None, has_load_based_rate_limits=False)
        replacements: dict[Any, dict[str, Any]] = {
            time: {name: getattr(self, name) for name in ("monotonic", "monotonic_ns", "time", "time_ns")}
            | {"thread_time": float, "thread_time_ns": int, "sleep": _do_nothing},
            os: {
                "getpid": lambda: self.pid,
                "open": self.open_file,
                "close": self.close_file,
                "kill": self.probe_process,
                "urandom": self.random.randbytes,
                **dict.fromkeys(("fsync", "fdatasync", "sched_yield"), _do_nothing),
            },
            secrets: {"randbits": self.random.getrandbits, "token_bytes": self.random.randbytes},
            # A draw for the hash key of the wrong passwords would shift all later ones, and so every recorded seed.
            users: {"secrets": SimpleNamespace(randbits=lambda _: 1)},
            udp: {
                "DatagramSocket": lambda fd, listener: DatagramSocket(fd, listener, SimulatedCalls(self.node, fd)),
                "MediaRelaySockets": lambda _watch: self.node.open_relay_sockets(),
                "MemoryTrimmer": lambda: SimpleNamespace(record_transaction_count=_do_nothing),
                "LoadSheddingSocketFilter": lambda *_: SimpleNamespace(update_filters=_do_nothing),
            },
            clusterer: {"ClusterBus": lambda *_: self.node.open_bus(), "STATUS_REPORT_INTERVAL_MS": 1_000},
            **{
                x: {"NetlinkAddressWatcher": lambda: self.node.address_watcher}
                for x in (tag_watch, storage, cold_standby)
            },
            **self._replace_voters(),
            notifier: {"run_periodic_loop": _return_tick},
            timekeeper: {
                "run_periodic_loop": _return_tick,
                **dict.fromkeys(("SystemLoadSampler", "ProcessCpuSampler"), lambda _child: idle),
            },
        }
        with ExitStack() as stack:
            for module, values in (replacements | _shrink_shared_files(table_capacity)).items():
                stack.enter_context(mock.patch.multiple(module, **values))
            yield

    def _replace_voters(self) -> dict[Any, dict[str, Any]]:
        """Return the replacements for the clusterer's probes and its witness."""

        def open_probe(target: str) -> Callable[..., SimulatedProbe]:
            return lambda *_: SimulatedProbe(partial(self.node.probe, target))

        def open_tcp_probe(_interface: int, host: IpAddress, _port: int, source: IpAddress) -> SimulatedProbe:
            is_virtual = source in self.node.config.cluster.virtual_ips.values()
            target = "office" if host == _OFFICE_ROUTER else "TCP from the virtual IP" if is_virtual else "TCP"
            return SimulatedProbe(partial(self.node.probe, target))

        def query_route(host: IpAddress, source: IpAddress | None = None) -> KernelRoute:
            """With an office network, only static routes lead to the phones' side."""
            if not self.node.has_routes and host not in ip_network((_ROUTER, 24), strict=False):
                return KernelRoute()
            if self.node.has_office_network() and host not in _NETWORK_BEHIND_ROUTER:
                return KernelRoute(2, source, _OFFICE_ROUTER)
            return KernelRoute(1, source, _ROUTER)

        def read_addresses() -> SimpleNamespace:
            own = ip_address(self.node.config.cluster.bind.host)
            return SimpleNamespace(
                list_all_addresses=lambda: [own],
                network_of_address=lambda _: ip_network((own, 24), strict=False),
                interface_index_of_address=lambda _: 1,
            )

        def open_witness(_url: str, node: int) -> SimulatedWitnessClient:
            return SimulatedWitnessClient(self, node, partial(self.node.probe, "witness"))

        return {
            targets: {
                "read_local_addresses": read_addresses,
                "query_kernel_route": query_route,
                "list_routers": lambda *_: [_ROUTER] * self.node.has_routes,
                "list_neighbours": lambda *_: [],
                "_RESOLVER_FILES": (),
            },
            request_recovery: {"read_local_addresses": read_addresses},
            network_watch: {
                "TcpProbe": open_tcp_probe,
                "ArpProbe": open_probe("ARP"),
                "OptionsProbe": open_probe("SIP"),
            },
            sockets: {"_open_socket": lambda *_: SimulatedUdpSocket(self.node)},
            keeper: {"WitnessClient": open_witness},
        }


def _return_tick(context: ChildProcessContext, tick: PeriodicTick, *_eventfds: int) -> PeriodicTick:
    return wait_for_lease_after_pauses(context.tables.cluster_state, tick)


def _shrink_shared_files(table_capacity: int) -> dict[Any, dict[str, Any]]:
    """Return replacements that make the files of fixed size small, and so quick to create."""
    small = [
        make_non_persistent_file_spec("change_ring", "changes.ring", ChangeLogRingBuffer, 4_096),
        make_non_persistent_file_spec("storage_query_inbox", "questions.ring", InterProcessQueue, 1 << 18),
        make_non_persistent_file_spec("tracer_inbox", "traced.ring", InterProcessQueue, 1 << 18),
        make_non_persistent_file_spec("gateways", "gateways.table", GatewayTable, 16),
    ]
    files = {spec.shared_tables_field_name: spec for spec in (*shared_files.SHARED_FILE_SPECS, *small)}
    open_table = persistent.open_and_resize_table
    return {
        attach: {"_MIN_TABLE_BYTES": 0},
        dialog_files: {"MAX_GATEWAYS": 16},
        shared_files: {"SHARED_FILE_SPECS": tuple(files.values())},
        persistent: {
            "open_and_resize_table": lambda opening, name, kind, _capacity: open_table(
                opening, name, kind, table_capacity
            )
        },
    }


def _do_nothing(*_: object) -> None:
    pass


class SimulatedCalls(DatagramCalls):
    """The system calls of a worker's UDP socket. Its queue belongs to the node, so it outlives the worker.

    A batch has one datagram. Segmentation would reorder the datagrams of different calls, and so every recorded seed.
    """

    def __init__(self, node: Any, fd: int) -> None:
        self.can_segment = False
        self._outgoing: tuple[bytes, bytes] | None = None
        self._queue: deque[tuple[bytes, bytes]] = node.queues[fd]
        self._batch: list[tuple[bytes, bytes]] = []
        self._transmit: Callable[[bytes, Any], bool] = node.send_datagram

    def read(self, limit: int) -> int:
        self._batch = [self._queue.popleft() for _ in range(min(limit, len(self._queue)))]
        return len(self._batch)

    def source_at(self, index: int) -> bytes:
        return self._batch[index][0]

    def data_at(self, index: int) -> bytes:
        return self._batch[index][1]

    def first_received_ns(self, default_ns: int) -> int:
        return default_ns

    def add_message(self, sockaddr: bytes, data: bytes) -> bool:
        if self._outgoing is not None:
            return False
        self._outgoing = sockaddr, data
        return True

    def add_packed_message(self, packed: bytearray, sockaddr_start: int, data_start: int, end: int) -> bool:
        return self.add_message(bytes(packed[sockaddr_start:data_start]), bytes(packed[data_start:end]))

    def flush(self) -> int:
        assert self._outgoing is not None
        (sockaddr, data), self._outgoing = self._outgoing, None
        address = address_from_sockaddr(sockaddr)
        is_sent = self._transmit(data, (address.host.decode().strip("[]"), address.port))
        return 1 if is_sent else -errno.ENETUNREACH  # Linux cannot send from an address that the host lacks

    def kernel_drop_count(self) -> int:
        return 0
