"""One simulated node: its files and processes. It replaces the supervisor."""

from __future__ import annotations

import os
import shutil
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import fields
from functools import cache, partial
from hashlib import md5
from itertools import count
from math import inf
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final, Protocol

import orjson

from loadtests.reliability.layouts.definitions import Settings, format_toml, merge_settings
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.tariffs import Decks, Tariff
from proxy.core.next_hop.locate import NextHopResult
from proxy.dialog.billing.rate import MICROS_PER_CENT
from proxy.features.gateways.gateway_sets import Gateways
from proxy.features.media.anchoring import MediaAnchor
from proxy.gateways.deck import Deck, DeckRow, Terms, pack_prefix
from proxy.gateways.rate_table import RateTable
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.sip.address import Address, parse_address
from proxy.storage import queries
from sipherd.testing.tables import without_descriptor
from tests.support.cluster.simulated_machine import Crash, Machine
from tests.support.cluster.simulated_users import install_simulated_users
from workers.clusterer.process import ClustererProcess
from workers.control.election import PRIORITY_IF_NOT_SERVING
from workers.control.health import HealthCheckResult, HealthStatus, apply_lease
from workers.notifier import process as notifier
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW, SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.revision import ConfigReloadCoordinator
from workers.settings.file import load_config
from workers.settings.sections import Config
from workers.storage.process import StorageProcess
from workers.tables.shared_files import SharedTables, open_shared_tables
from workers.timekeeper import process as timekeeper
from workers.udp.process import UdpWorker

TIMEKEEPER, CLUSTERER, NOTIFIER, STORAGE = "timekeeper", "clusterer", "notifier", "storage"
WORKERS: Final = ("udp worker 1", "udp worker 2", "udp worker 3", "udp worker 4")  # by slot; a reload needs two sets
ROWS: Final = {
    TIMEKEEPER: 1,
    CLUSTERER: 2,
    NOTIFIER: 3,
    STORAGE: 4,
    **dict(zip(WORKERS, count(FIRST_WORKER_PROCESS_TABLE_ROW))),
}
IDLE_S: Final = 1.0  # real processes wake up more often, but only for work that can wait
CLUSTERER_TIMER_S: Final = 0.5  # its timers fire this coarsely, which saves most of the CPU time
DRAIN_POLL_S: Final = 0.5
CLUSTER_LATENCY_S: Final = 0.000_3
WAKE_UP_S: Final = 0.000_2
MAX_REPLICATION_DELAY_S: Final = 0.02  # the clusterer's sleep under load
SMALL_TABLES: Final = {
    "location": {"capacity": 128},
    "dialog": {"capacity": 128},
    "auth": {"cache": 128, "nonces": 1_024},
    "storage": {"list_bytes": 4_096},
    "ratelimit": {"capacity": 16},
    "control": {"history_hours": 0},
    "workers": {"inbox_bytes": 262_144},
}
# The simulated relay ignores the flag, and its more frequent queries would change the course of the recorded seeds.
_SIMULATED_RELAY: Final = {"media": {"strict_source": False}}
STORAGE_STATUS: Final = orjson.dumps(
    {"loaded": True, "lists": True, "away": False, "tables": [], "databases": [{"state": "up"}]}
)


@cache
def _load_settings(directory: Path, config: str, policy: str) -> tuple[Config, bytes]:
    """Return a node's configuration and its compiled policy."""
    (directory / "sipherd.toml").write_text(config)
    (directory / "routing.py").write_text(policy)
    return load_config(directory / "sipherd.toml"), compile_script(directory / "routing.py")


@cache
def _shared_resources() -> tuple[SharedLogLevels, ConfigReloadCoordinator, list[int]]:
    """Return the objects that all simulations use. The descriptors are never waited for."""
    fds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(7)]
    return SharedLogLevels("notice"), ConfigReloadCoordinator(), fds


def _build_rate_table(deck: Mapping[str, Tariff]) -> RateTable:
    rows = []
    for prefix, tariff in deck.items():
        fee = int(tariff.fee * MICROS_PER_CENT)
        terms = Terms(connection_fee=fee, first_increment_s=tariff.first_s, increment_s=tariff.then_s)
        rows.append(DeckRow(pack_prefix(prefix), terms, int(tariff.per_minute * MICROS_PER_CENT)))
    return without_descriptor(RateTable.create(None, Deck.from_rows(sorted(rows))))


def to_sockaddr(address: tuple[str, int]) -> bytes:
    return parse_address(address[0].encode(), address[1]).sockaddr


class NodeNetwork(Protocol):
    """What a node needs from the simulation around it."""

    machine: Machine
    random: Random

    def trace(self, text: str) -> None: ...

    def send_from_node(self, node: SimulatedNode, data: bytes, address: tuple[str, int]) -> None: ...

    def send_frame(self, sender: SimulatedNode, peer: int, frame: bytes) -> None: ...


class _Started(BaseException):
    """Leaves `UdpWorker.serve` when its start-up is complete."""


class SimulatedNode:
    """A machine that runs sipherd. Each process runs one loop iteration at a time."""

    def __init__(self, number: int, directory: Path, network: NodeNetwork, settings: Settings, policy: str) -> None:
        self.number, self.directory, self._network = number, directory, network
        self._machine: Machine = network.machine
        directory.mkdir(exist_ok=True)
        self.config, self._policy = _load_settings(
            directory, format_toml(merge_settings(SMALL_TABLES, _SIMULATED_RELAY, settings)), policy
        )
        self.workers = WORKERS[: settings["workers"]["udp"]]
        self.replaced_workers: tuple[str, ...] = ()  # those that are draining after a reload
        self.helpers = [TIMEKEEPER, CLUSTERER]  # without STORAGE, every user exists
        self.idle_s = IDLE_S
        self._worker_ran_at: dict[str, float] = {}
        self.reaches_router = True  # False: no probe of the router gets a response
        self.has_routes = True  # False: it reaches only its own link
        self.paused_until = 0.0  # no process runs before this time of the scheduler
        self.connect_s = 0.0  # from a start until the peers have connected
        self.http_requests: list[bytes] = []
        self.clock_offset_s = 0.0
        self.has_address = self.config.cluster.anycast
        self.is_relay_running = True
        self.relay_delay_s = 0.0
        # The network may replace these. By default the router and the virtual IP never respond to the clusterer.
        self.probe: Callable[[str], float | None] = lambda _target: None
        self.has_office_network: Callable[[], bool] = lambda: False
        self.send_address_probe: Callable[[bytes], None] = lambda _: None
        self.execute_relay_command: Callable[[bytes], bytes] | None = None
        self.probe_responses: deque[tuple[bytes, tuple[str, int]]] = deque(maxlen=100)
        self.tables: SharedTables | None = None  # None while the server is not running
        self.pids: dict[str, int] = {}  # of the running processes, by role
        self.crash_after_sends = -1  # a worker crashes instead of sending a later datagram
        self.on_crash: Callable[[str], object] = lambda _role: None
        self.errors: list[str] = []
        self.warnings: list[str] = []
        self.decks: Decks = {}  # each worker gets them at its start
        self.queues: dict[int, deque[tuple[bytes, bytes]]] = {}  # by socket
        self.frames: list[bytes] = []
        self.address_watcher = SimpleNamespace(
            fd=_shared_resources()[2][4],
            read_pending_messages=lambda: None,
            read_until_all_addresses_known=lambda: None,
            close=lambda: None,
            table=SimpleNamespace(is_initial_netlink_dump_complete=True, has_address=lambda _: self.has_address),
        )
        self._next_pid = count(number * 100_000)
        self._processes: dict[str, Any] = {}
        self._wake_at: dict[str, float] = {}
        self._clusterer_events: set[int] = set()
        self._ring_position = 0
        self._connected_at = 0.0
        self._health: tuple[bytes, int] = b"", 0  # with the status report from which it was derived
        self.erase_disk()
        (directory / setup.CDR_FILE).unlink(missing_ok=True)

    # -- The server --------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the shared files and start all processes."""
        self._machine.node, self._machine.pid = self, next(self._next_pid)
        self._connected_at = self._machine.scheduler.now + self.connect_s
        self.tables = open_shared_tables(self.config, self._create_log("supervisor"))
        if STORAGE not in self.helpers:
            self.tables.storage_status.write(STORAGE_STATUS)
            self.tables.gateways.count_db_load_attempt()  # the workers wait for the rate decks
        self.workers, self.replaced_workers = WORKERS[: len(self.workers)], ()
        self._mailbox = IpcMailbox.open(1 << 18)
        self._sockets = _shared_resources()[2][5 : 5 + len(self.workers)]
        self.queues = {fd: deque() for fd in self._sockets}
        for role in sorted((*self.workers, *self.helpers), key=STORAGE.__ne__):
            self.start_process(role)

    def kill(self, is_clean: bool = False) -> None:
        """End all processes at once."""
        if self.tables is None:
            return
        for role in list(self.pids):
            self.kill_process(role)
        tables, self.tables, self.queues = self.tables, None, {}
        tables.close(is_clean_shutdown=is_clean)
        files = [getattr(tables, field.name) for field in fields(tables)]
        for table in (*files, *tables.inboxes, *tables.calls_of_draining_workers, self._mailbox.inbox):
            if hasattr(table, "arena"):
                table.arena.close()
        os.close(self._mailbox.eventfd)

    def stop(self) -> None:
        """Shut down cleanly, which takes a moment."""
        assert self.tables is not None
        self.tables.worker_table.set_stopping()
        for role in self.workers:
            self.kill_process(role)
        self._machine.scheduler.call_later(0.2, self._announce_shutdown)

    def _announce_shutdown(self) -> None:
        if (clusterer := self._processes.get(CLUSTERER)) is not None:
            self._machine.node = self
            for cluster in clusterer.clusters_by_id.values():
                cluster.announce_shutdown(has_stopped_routing_calls=True)
            clusterer.send_frames()
        if (storage := self._processes.get(STORAGE)) is not None:
            self._machine.node = self
            storage.shut_down()
        self.kill(is_clean=True)

    def reload(self) -> None:
        """Replace the workers, as a reload or an upgrade does. Those of an earlier reload must have exited."""
        assert self.tables is not None
        assert not self.replaced_workers
        table, old = self.tables.worker_table, self.workers
        self.replaced_workers, self.workers = old, tuple(x for x in WORKERS if x not in old)[: len(old)]
        slots = [*map(WORKERS.index, self.workers)]
        for role, slot in zip(old, slots, strict=True):
            table.set_command(WORKERS.index(role), WorkerCommand.DRAIN)
            self.tables.prepare_worker_slot(slot, self.config.node.runtime_dir, self.config.workers.inbox_bytes)
            table.init_slot(slot, table.generation(WORKERS.index(role)) + 1, WorkerCommand.SERVE)
        self._execute_supervisor_commands(old)
        self.tables.worker_by_call_id_shard.distribute_shards(slots)
        for role in self.workers:
            self.start_process(role)
        self._machine.scheduler.call_later(DRAIN_POLL_S, self._stop_drained_workers)

    def _execute_supervisor_commands(self, roles: tuple[str, ...]) -> None:
        self.tables.worker_table.increment_command_number()
        for role, worker in self.list_running_workers().items():
            if role in roles:
                self._machine.node, self._machine.pid = self, self.pids[role]
                worker.lifecycle.execute_supervisor_command()

    def _stop_drained_workers(self) -> None:
        if self.tables is None or not self.replaced_workers:
            return
        self._execute_supervisor_commands(self.replaced_workers)
        table, slots = self.tables.worker_table, [*map(WORKERS.index, self.replaced_workers)]
        if any(table.lifecycle_phase(slot) is WorkerPhase.DRAINING for slot in slots):
            self._machine.scheduler.call_later(DRAIN_POLL_S, self._stop_drained_workers)
            return
        for slot in slots:
            self.kill_process(WORKERS[slot])
            table.set_command(slot, WorkerCommand.NO_WORKER)
        self.replaced_workers = ()
        self._execute_supervisor_commands(self.workers)

    def list_running_workers(self) -> dict[str, UdpWorker]:
        """Return the serving and the draining workers by role."""
        return {role: process for role, process in self._processes.items() if role in WORKERS}

    def erase_disk(self) -> None:
        """Empty `runtime_dir`."""
        shutil.rmtree(self.config.node.runtime_dir, ignore_errors=True)
        self.config.node.runtime_dir.mkdir()

    def take_snapshot(self) -> dict[str, bytes]:
        """Return the contents of the files that the next start would read."""
        names = ("location.table", "dialogs.table", "waking.table", "destinations.table")
        paths = [self.config.node.runtime_dir / name for name in (*names, "cluster.json")]
        return {path.name: path.read_bytes() for path in paths}

    def restore_snapshot(self, snapshot: dict[str, bytes]) -> None:
        """Replace `runtime_dir` with a snapshot."""
        self.erase_disk()
        for name, data in snapshot.items():
            (self.config.node.runtime_dir / name).write_bytes(data)

    def count_dialogs(self) -> int:
        """Return the number of ringing and established calls."""
        assert self.tables is not None
        assert self.tables.dialogs is not None
        return sum(self.tables.dialogs.count_early_and_active())

    @property
    def is_acting(self) -> bool:
        """True if a tag with a virtual IP is active here, and the workers are not waiting for its lease."""
        state = None if self.tables is None else self.tables.cluster_state
        if state is None or self._machine.scheduler.now < self.paused_until or self.tables.worker_table.is_stopping:
            return False
        is_active = any(state.is_sharing_tag_active_here(tag.encode()) for tag in self.config.cluster.virtual_ips)
        return is_active and not 0 < state.lease_deadline_ms() < self._machine.monotonic() * 1_000

    def read_vrrp_priority(self) -> int:
        """Return what tell-keepalived would write, as far as the cluster decides it."""
        if self.tables is None or not (page := self.tables.cluster_status.read()):
            return PRIORITY_IF_NOT_SERVING
        if page != self._health[0]:
            status = orjson.loads(page)
            peers = [peer for each in status["clusters"] for peer in each["status"]["peers"]]
            has_lost_peer = not all(peer["next_hop"] for peer in peers)
            health = HealthCheckResult(HealthStatus.SERVING, "", cluster_status=status, has_own_problem=has_lost_peer)
            self._health = page, apply_lease(health, None, may_try=True).priority
        return self._health[1]

    def send_to_clusterer(self, message: bytes) -> None:
        """Pass a message to the clusterer, as the control process would."""
        self._mailbox.put(message)
        self._wake(CLUSTERER, WAKE_UP_S)

    def set_destination_address(self, has_address: bool) -> None:
        """Add or remove the virtual IP."""
        self.has_address = has_address
        self._clusterer_events.add(self.address_watcher.fd)
        self._wake(CLUSTERER, self._network.random.uniform(WAKE_UP_S, 0.005))
        for role in self.workers:  # an idle worker does not sleep as long as it does here
            self._machine.scheduler.call_later(0.1, self._wake, role, 0.0)

    # -- Processes ---------------------------------------------------------------------------------

    def start_process(self, role: str) -> None:
        """Start a process, unless it is running or the server is not."""
        if self.tables is None or role in self.pids or self.tables.worker_table.is_stopping:
            return
        self._machine.node = self
        self._machine.pid = self.pids[role] = next(self._next_pid)
        self.tables.process_table.claim_row(ROWS[role], self.pids[role], role, int(self._machine.time()))
        context = self._create_context(role)
        if role == TIMEKEEPER:
            self._processes[role] = context, timekeeper.run(context)
        elif role == CLUSTERER:
            self.frames.clear()
            self._processes[role] = ClustererProcess(context)
        elif role == NOTIFIER:
            self._processes[role] = notifier.run(context)
        elif role == STORAGE:
            self._processes[role] = StorageProcess(context)
        else:
            self._processes[role] = self._start_worker(context)
        self._wake(role, WAKE_UP_S)

    def kill_process(self, role: str) -> None:
        """End one process without any clean-up."""
        self._wake_at.pop(role, None)
        self._processes.pop(role, None)
        if (pid := self.pids.pop(role, None)) and self.tables is not None:
            self._machine.close_files(pid)
            self.tables.process_table.release_row(ROWS[role])
            if role in self.workers:
                self.tables.worker_table.reset_lifecycle_phase(WORKERS.index(role))

    def _create_log(self, role: str) -> Log:
        def write(line: bytes) -> bool:
            text = line.decode().partition(" ")[2].strip()
            self._network.trace(f"node {self.number} logs {text}")
            if text.startswith("error"):
                self.errors.append(text)
            elif text.startswith("warning"):
                self.warnings.append(text)
            return True

        return Log(LoggerSettings(role, 0, uses_json_format=False), _shared_resources()[0], write)

    def _create_context(self, role: str) -> ChildProcessContext:
        assert self.tables is not None
        levels, reload_state, (stop_fd, supervisor_liveness_fd, wakeup_fd, eventfd, *_) = _shared_resources()
        index = WORKERS.index(role) if role in WORKERS else 0
        listeners_by_replaced_slot = {WORKERS.index(each): (0,) for each in self.replaced_workers}
        lookups: Any = SimpleNamespace(put=lambda request: self.http_requests.extend([request]) is None)
        return ChildProcessContext(
            lambda: None,
            config=self.config,
            role=role,
            index=index,
            is_first_process_of_role=index == 0,
            process_table_row=ROWS[role],
            sockets=[[self._sockets[self.workers.index(role) if role in WORKERS else 0]]],
            listeners=[Address.parse(self.config.listen.udp[0].host.encode(), 5060)],
            listener_ids_by_draining_worker=listeners_by_replaced_slot,
            inbox_eventfds=[eventfd] * len(self.tables.inboxes),
            eventfds_of_change_readers=[eventfd] * MAX_RING_READERS,
            lookups_mailbox=lookups,
            clusterer_mailbox=self._mailbox,
            stream_tables=None,
            wakeup_fd=wakeup_fd,
            # skips the slow check of the policy
            predecessor_last_heartbeat_at=0.0 if self.replaced_workers else self._machine.monotonic(),
            tables=self.tables,
            stop_fd=stop_fd,
            supervisor_liveness_fd=supervisor_liveness_fd,
            secret=b"the secret of both simulated nodes",
            log=self._create_log(role),
            log_levels=levels,
            config_reload_state=reload_state,
            policy_bytecode=self._policy,
        )

    def _start_worker(self, context: ChildProcessContext) -> UdpWorker:
        def on_wait(*_: object) -> bool:
            self._answer_queries(context)
            return True

        def on_sleep() -> float:
            raise _Started

        assert context.tables.worker_table.get_supervisor_command(context.index) is WorkerCommand.SERVE
        worker: Any = UdpWorker(context)
        if STORAGE not in self.helpers:
            install_simulated_users(worker.worker_context)
        # A simulation must not query the machine's nameserver.
        worker.resolver._resolve_first_existing_host = lambda _, on_result: on_result(NextHopResult((), "no DNS"))
        if (media := worker.worker_context.features.get(MediaAnchor)) is not None:
            # No simulated relay is behind NAT, and the query for its local address would shift the listed seeds.
            media.link_addresses._find_source = lambda *_: None
        worker.lifecycle.wait_for_supervisor, worker.max_idle_between_heartbeats_s = (on_wait, on_sleep)
        with suppress(_Started):
            worker.serve()
        for carrier, deck in self.decks.items():
            worker.worker_context.features[Gateways].rate_tables[carrier] = _build_rate_table(deck)
        worker.poller.close()
        worker.lifecycle.poller = SimpleNamespace(unregister=lambda _fd: None)
        return worker  # type: ignore[no-any-return]

    def _answer_queries(self, context: ChildProcessContext) -> None:
        """Run the storage process, or act as that of a database in which every user exists."""
        if STORAGE in self._processes:
            self._processes[STORAGE].tick(self._machine.monotonic())
            return
        for *_, message in context.tables.storage_query_inbox.pop_batch(100):
            query, rows = queries.decode_storage_query(message), []
            if query.kind == queries.QueryKind.SUBSCRIBER:
                user, domain = query.fields[0] or b"", query.fields[1] or DOMAIN.encode()
                ha1 = md5(b"%b:%b:%b" % (user, domain, PASSWORD.encode())).hexdigest()
                rows = [[user, domain, b"", ha1.encode(), b"", b"", None]]
            elif query.kind == queries.QueryKind.READ_STORED_HA1_ALGORITHMS:
                rows = [[b"0", b"0"]]  # only MD5
            part = queries.encode_query_result_chunk(queries.QueryResultPart(query.query_id, 0, False, rows))
            send_internal_message(context, query.sender_worker, InternalMessage.STORAGE_RESULT, part)

    def _wake(self, role: str, delay_s: float) -> None:
        time = self._machine.scheduler.now + delay_s
        if role in self._processes and time < self._wake_at.get(role, inf):
            self._wake_at[role] = time
            self._machine.scheduler.call_at(time, self._run_process, role, time)

    def _run_process(self, role: str, time: float) -> None:
        if self._wake_at.get(role) != time:
            return
        del self._wake_at[role]
        if time < self.paused_until:
            self._wake(role, self.paused_until - time + WAKE_UP_S)
            return
        self._machine.node, self._machine.pid = self, self.pids[role]
        process = self._processes[role]
        if role == CLUSTERER:
            events, self._clusterer_events = self._clusterer_events, set()
            process.run_iteration(events)
            sleep_s = process.prepare_poll_timeout_ms() / 1_000
            sleep_s = sleep_s if sleep_s < 0.005 else max(sleep_s, CLUSTERER_TIMER_S)
            if process.lease_keeper is not None:
                sleep_s = min(sleep_s, (process.lease_keeper.next_tick_at + 0.1) / 1_000 - self._machine.monotonic())
        elif role == TIMEKEEPER:
            wait_ms = process[1](self._machine.monotonic(), self._machine.time_ns() // 1_000_000)
            sleep_s = (wait_ms / 1_000 if self.config.media.rtpengine else IDLE_S) + WAKE_UP_S
        elif role == NOTIFIER:
            process(self._machine.monotonic(), self._machine.time_ns() // 1_000_000)
            sleep_s = self.idle_s / 2
        elif role == STORAGE:
            sleep_s = 0.0 if process.tick(self._machine.monotonic()) else self.idle_s
        else:
            sleep_s = self._run_worker(role, process)
        self._wake(role, max(sleep_s, WAKE_UP_S))
        self._wake_readers(role)

    def _run_worker(self, role: str, worker: UdpWorker) -> float:
        """Run one iteration of a worker, and return how long it may sleep."""
        if self._worker_ran_at.get(role, inf) >= self.paused_until:
            worker.loop.last_iteration_at = self._machine.monotonic()  # the long idle sleep is no stall
        self._worker_ran_at[role] = self._machine.scheduler.now
        try:
            has_more = worker.loop.run_iteration()
        except Crash:
            self.kill_process(role)
            self.on_crash(role)
            return inf
        if not worker.process_context.tables.storage_query_inbox.is_empty:
            self._answer_queries(worker.process_context)
        if has_more or worker.transaction_layer.outbox or worker.loop.deferred_callbacks:
            return 0.0
        fence, wait = worker.loop.lease_fence, worker.loop.cluster_wait
        if (wait is not None and wait.is_pending) or (fence is not None and fence.held_datagrams):
            return 0.01
        if worker.loop.background_steps:
            return 0.001  # about the time of a slice
        deadline = worker.transaction_layer.timers.next_deadline() or inf
        return min(self.idle_s + WAKE_UP_S, max(deadline - self._machine.monotonic(), 0.01))

    def _wake_readers(self, writer: str) -> None:
        """Wake the processes for which another one has left work in shared memory."""
        assert self.tables is not None
        for role in (*self.workers, *self.replaced_workers):
            if not self.tables.inbox(WORKERS.index(role)).is_empty:
                self._wake(role, WAKE_UP_S)
        if not self._mailbox.inbox.is_empty:
            self._wake(CLUSTERER, WAKE_UP_S)
        position, self._ring_position = self._ring_position, self.tables.change_ring.head_position
        if position != self._ring_position:
            self._wake(STORAGE, MAX_REPLICATION_DELAY_S)
        if position != self._ring_position and writer != CLUSTERER:
            self._clusterer_events.add(_shared_resources()[2][3])
            self._wake(CLUSTERER, self._network.random.uniform(0, MAX_REPLICATION_DELAY_S))

    # -- The network -------------------------------------------------------------------------------

    def receive_datagram(self, sockaddr: bytes, data: bytes) -> None:
        """Queue a datagram at the socket of any worker, which passes it on if necessary."""
        if self.tables is None:
            return
        index = self._network.random.randrange(len(self.workers))
        self.queues[self._sockets[index]].append((sockaddr, data))
        self._wake(self.workers[index], WAKE_UP_S)

    def send_datagram(self, data: bytes, address: tuple[str, int]) -> bool:
        """Send a worker's datagram; return False if this node does not have the virtual IP."""
        self.crash_after_sends -= 1
        if self.crash_after_sends == -1:
            raise Crash
        self._network.send_from_node(self, data, address)
        return self.has_address

    def receive_frame(self, frame: bytes) -> None:
        """Pass a cluster frame to the clusterer."""
        if CLUSTERER in self.pids and self._machine.scheduler.now >= self._connected_at:
            self.frames.append(frame)
            self._wake(CLUSTERER, WAKE_UP_S)

    def open_relay_sockets(self) -> SimpleNamespace:
        """Return the replacement for a worker's `MediaRelaySockets`."""
        role = next(role for role, pid in self.pids.items() if pid == self._machine.pid)

        def send(_relay: str, command: bytes) -> None:
            assert self.execute_relay_command is not None
            response = self.execute_relay_command(command)
            self._machine.scheduler.call_later(
                CLUSTER_LATENCY_S + self.relay_delay_s, deliver, self.pids[role], response
            )

        def deliver(pid: int, response: bytes) -> None:
            if self.pids.get(role) == pid:
                worker = self._processes[role]
                client = worker.worker_context.features[MediaAnchor].relay_client
                worker.loop.deferred_callbacks.insert(0, partial(client.on_datagram, response))
                self._wake(role, WAKE_UP_S)

        return SimpleNamespace(send=send)

    def open_bus(self) -> SimpleNamespace:
        """Return the replacement for the clusterer's `ClusterBus`."""

        def receive(_limit: int, _ready: object) -> list[bytes]:
            frames, self.frames = self.frames, []
            return frames

        def ignore(*_: object) -> tuple[()]:
            return ()

        unused = ("set_peers", "authenticate_peers", "reopen_failed_connections")
        return SimpleNamespace(
            **dict.fromkeys(
                (*unused, "is_connected", "pop_rejected_client_addresses", "pop_peers_that_rejected_our_auth"), ignore
            ),
            poller=SimpleNamespace(register=ignore),
            traffic_counters=Counter(),
            is_sending_to_any_peer_failing=False,
            receive=receive,
            send=lambda peer, _channel, frame: self._network.send_frame(self, peer, frame),
        )
