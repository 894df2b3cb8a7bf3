"""Sockets, files and pipes that must outlive every child, and how children inherit them.

The supervisor opens everything once, before the first fork. A child keeps its own descriptors and
closes the rest, so that a socket closed by the supervisor is really closed.
"""

from __future__ import annotations

import faulthandler
import os
import struct
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Final

from proxy.limits import counters
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.cipher_switch import begin_transition
from proxy.shm.worker_table import MAX_WORKER_SLOTS
from proxy.sip.address import Address
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessContext, set_process_title
from workers.runtime.log_levels import LEVEL_NUMBER_BY_NAME, SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings, LogPipe, LogSink
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
from workers.runtime.task_channel import open_descriptor_queue
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.supervisor import signals
from workers.supervisor.slots import ChildProcessSlot, WorkerGeneration, WorkerGenerationState
from workers.supervisor.sockets import ReuseportSocketGroup, fd_store_name, open_socket_group
from workers.supervisor.steering import attach_call_id_steering
from workers.supervisor.systemd import SystemdNotifier, close_unused_fds
from workers.supervisor.upgrade_state import LiveUpgradeHistory
from workers.system import priority
from workers.system.kernel_sockets import is_local_address
from workers.system.version import INSTALLATION_DIRECTORY, VERSION
from workers.system.wakeups import signal_eventfd
from workers.tables.limits import create_configured_rate_limiters
from workers.tables.runtime_dir import load_or_create_node_secret, lock_runtime_dir, prepare_runtime_dir
from workers.tables.shared_files import SharedTables, open_shared_tables
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME, StreamListenersAndQueues

_SUPERVISOR_PROCESS_TITLE: Final = "supervisor"
_LOOKUPS_MAILBOX_BYTES: Final = 1 << 20  # mailbox size for HTTP queries
# mailbox size for the clusterer: operator commands and table rows
_CLUSTERER_MAILBOX_BYTES: Final = 1 << 18
_PID_STRUCT: Final = struct.Struct("=i")


@dataclass(slots=True)
class LogOutput:
    """The path that log lines take from all processes to stderr or the log file.

    Children write to `pipe`, and the supervisor copies the lines to `sink`, the destination.
    `log_levels` holds the log level of each process.
    """

    log_levels: SharedLogLevels
    pipe: LogPipe
    sink: LogSink
    is_json: bool

    @classmethod
    def open(cls, config: Config) -> LogOutput:
        """Set up logging as configured in `[log]`: the shared log levels, the children's pipe and
        the output destination.
        """
        settings = config.log
        log_levels, sink = SharedLogLevels(settings.level), LogSink(settings.file)
        return cls(log_levels, LogPipe(), sink, settings.format == "json")

    def create_supervisor_log(self) -> Log:
        """Create the supervisor's logger, which writes directly to stderr or the log file."""
        return Log(LoggerSettings(_SUPERVISOR_PROCESS_TITLE, 0, self.is_json), self.log_levels, self.sink.write)

    def create_child_log(self, slot: ChildProcessSlot, on_lines_dropped: Callable[[], object]) -> Log:
        """Create a child's logger, which writes to the pipe and counts dropped lines."""

        def write(line: bytes) -> bool:
            is_written = self.pipe.write(line)
            if not is_written:
                on_lines_dropped()
            return is_written

        return Log(LoggerSettings(slot.process_title, slot.row, self.is_json), self.log_levels, write)

    def forward_child_lines(self) -> None:
        """Copy the child processes' pending log lines from the pipe to stderr or the log file."""
        if lines := self.pipe.read():
            self.sink.write(lines)


@dataclass(slots=True)
class SupervisorResources:
    """The sockets, shared tables, mailboxes and pipes that the supervisor owns."""

    config: Config
    log_output: LogOutput
    log: Log
    runtime_dir_lock_fd: int
    reuseport_groups_by_endpoint: dict[Endpoint, ReuseportSocketGroup]
    inbox_eventfds: list[int]
    lookups_mailbox: IpcMailbox | None
    clusterer_mailbox: IpcMailbox | None
    stream_tables: StreamListenersAndQueues | None
    eventfds_of_change_readers: list[int]
    tables: SharedTables
    node_secret: bytes
    # never written to: EOF tells the children that the supervisor is gone
    supervisor_liveness_pipe: tuple[int, int]
    child_nice_value: int  # nice value of children once they are ready
    readiness_pipe: tuple[int, int]  # pipe to which each child writes its PID when it is ready
    policy_bytecode: bytes  # the policy, compiled
    # shared state through which a reload offers a configuration revision
    config_reload_state: ConfigReloadCoordinator
    systemd_notifier: SystemdNotifier
    live_upgrade_history: LiveUpgradeHistory = field(default_factory=LiveUpgradeHistory)
    # wakes all processes of this program version
    eventfd_for_waking_children: int = field(default_factory=lambda: _create_eventfd())
    # from this program version's workers to its `tasks` process
    task_request_queue: tuple[int, int] = field(default_factory=open_descriptor_queue)
    _readiness_pipe_buffer: bytearray = field(
        default_factory=lambda: bytearray(signals.ALLOCATION_FREE_READ_BUFFER_BYTES)
    )
    _unread_byte_count_in_buffer: int = 0  # unprocessed bytes in `_readiness_pipe_buffer`

    @classmethod
    def open(
        cls, config: Config, log_output: LogOutput, systemd: SystemdNotifier, systemd_fds: dict[str, list[int]]
    ) -> SupervisorResources:
        """Lock the runtime directory, bind the sockets and open the shared files."""
        log = log_output.create_supervisor_log()
        script = compile_script(config.routing.script)
        prepare_runtime_dir(config.node.runtime_dir)
        lock_fd = lock_runtime_dir(config.node.runtime_dir)
        groups = _open_reuseport_socket_groups(config, log, systemd_fds)
        attach_call_id_steering(groups.values(), config.workers.udp, log)
        tables = open_shared_tables(config, log)
        begin_transition(tables.location.arena, int(time.time()))
        tables.process_table.claim_row(
            0, os.getpid(), _SUPERVISOR_PROCESS_TITLE, int(time.time()), VERSION, INSTALLATION_DIRECTORY
        )
        return cls(
            config=config,
            log_output=log_output,
            log=log,
            runtime_dir_lock_fd=lock_fd,
            reuseport_groups_by_endpoint=groups,
            inbox_eventfds=[_create_eventfd() for _ in range(MAX_WORKER_SLOTS)],
            lookups_mailbox=IpcMailbox.open(_LOOKUPS_MAILBOX_BYTES) if config.needs_lookup_process else None,
            clusterer_mailbox=IpcMailbox.open(_CLUSTERER_MAILBOX_BYTES)
            if config.cluster.is_clustering_enabled
            else None,
            stream_tables=StreamListenersAndQueues.open(config),
            eventfds_of_change_readers=[_create_eventfd() for _ in range(MAX_RING_READERS)],
            tables=tables,
            node_secret=load_or_create_node_secret(config),
            supervisor_liveness_pipe=os.pipe2(os.O_CLOEXEC),
            child_nice_value=priority.INITIAL_NICE,
            readiness_pipe=os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC),
            policy_bytecode=script,
            config_reload_state=ConfigReloadCoordinator(),
            systemd_notifier=systemd,
        )

    def open_stop_eventfd(self, slot: ChildProcessSlot) -> None:
        """Create the eventfd through which the supervisor tells a child process to stop, and store it in `slot`."""
        old_fd, slot.stop_fd = slot.stop_fd, -1
        if old_fd >= 0:
            os.close(old_fd)
        slot.stop_fd = _create_eventfd()

    def collect_ready_child_pids(self, ready_pids: set[int]) -> None:
        """Add the PIDs of children that have reported readiness to `ready_pids`.

        Data read from the pipe stays buffered until it has been added, so an exception loses
        nothing.
        """
        has_more = True
        while has_more:
            if not self._unread_byte_count_in_buffer:
                try:
                    self._unread_byte_count_in_buffer = os.readv(self.readiness_pipe[0], [self._readiness_pipe_buffer])
                except BlockingIOError:
                    return
            has_more = self._unread_byte_count_in_buffer == len(self._readiness_pipe_buffer)
            offsets = range(0, self._unread_byte_count_in_buffer, _PID_STRUCT.size)
            ready_pids.update([_PID_STRUCT.unpack_from(self._readiness_pipe_buffer, start)[0] for start in offsets])
            self._unread_byte_count_in_buffer = 0

    def open_worker_sockets_and_files(self, endpoints: Iterable[Endpoint], worker_indexes: list[int]) -> None:
        """Open the sockets and shared-memory files that a new generation of workers needs.

        `worker_indexes` holds the new workers' indexes in the worker table. May raise
        `SipherdError`.
        """
        workers = self.config.workers
        for endpoint in endpoints:
            group = self.reuseport_groups_by_endpoint.get(endpoint)
            if group is None:
                receive_buffer = self.config.listen.receive_buffer
                self.reuseport_groups_by_endpoint[endpoint] = open_socket_group(
                    endpoint, len(worker_indexes), receive_buffer, []
                )
            else:
                group.ensure_socket_count(len(worker_indexes))
        for index in worker_indexes:
            self.tables.prepare_worker_slot(index, self.config.node.runtime_dir, workers.inbox_bytes)

    def bind_sockets(self) -> None:
        """Bind the UDP sockets that were created for additional workers."""
        for group in self.reuseport_groups_by_endpoint.values():
            try:
                group.bind()
            except OSError as error:
                self.log.error("cannot bind socket", address=group.endpoint, reason=error.strerror)

    def steer_calls(self, worker_count: int) -> None:
        """Update the BPF program with which the kernel distributes datagrams among the workers by Call-ID."""
        attach_call_id_steering(self.reuseport_groups_by_endpoint.values(), worker_count, self.log)

    def close_unused_sockets(self, endpoints_in_use: set[Endpoint]) -> None:
        """Close the sockets that no worker reads or will read."""
        for endpoint, group in list(self.reuseport_groups_by_endpoint.items()):
            if endpoint in endpoints_in_use:
                group.close_unbound_sockets()
            else:
                self.systemd_notifier.remove_stored_fds(fd_store_name(endpoint))
                group.close()
                del self.reuseport_groups_by_endpoint[endpoint]

    def init_forked_child(
        self, slot: ChildProcessSlot, siblings: list[ChildProcessSlot], generations: list[WorkerGeneration]
    ) -> ChildProcessContext:
        """Set up a newly forked child process, close the inherited file descriptors that it does
        not need, and return its `ChildProcessContext`.
        """
        set_process_title(slot.process_title, self.config.path)
        signals.init_child_signals()
        faulthandler.enable(all_threads=False)
        faulthandler.register(signals.DUMP_STACK_SIGNAL, all_threads=False)
        self._close_supervisor_fds(slot, siblings)
        now = int(time.time())
        self.tables.process_table.claim_row(
            slot.row, os.getpid(), slot.process_title, now, VERSION, INSTALLATION_DIRECTORY
        )
        process_counters = self.tables.process_table.counters(slot.row)
        generation = next(item for item in generations if slot.generation in {0, item.number})
        if generation.state is WorkerGenerationState.PREPARING:  # loading the policy must not starve the old workers
            priority.restore_priority(self.child_nice_value)
        sockets = self._worker_socket_fds(slot, generation)
        self._close_sockets_except(set(chain(*sockets)))
        if self.stream_tables is not None and slot.spec.role != STREAMS_PROCESS_ROLE_NAME:
            self.stream_tables.stop_listening()
        return ChildProcessContext(
            ready=self._report_child_ready,
            config=self.config,
            role=slot.spec.role,
            index=slot.index,
            is_first_process_of_role=slot.position_in_generation == 0,
            process_table_row=slot.row,
            sockets=sockets,
            listeners=[Address.parse(e.host.encode(), e.port) for e in generation.endpoints],
            listener_ids_by_draining_worker=_listener_numbers_by_old_worker(generation, generations),
            inbox_eventfds=self.inbox_eventfds,
            task_request_fd=self.task_request_queue[1],
            lookups_mailbox=self.lookups_mailbox,
            clusterer_mailbox=self.clusterer_mailbox,
            stream_tables=self.stream_tables,
            eventfds_of_change_readers=self.eventfds_of_change_readers,
            wakeup_fd=self.eventfd_for_waking_children,
            predecessor_last_heartbeat_at=slot.heartbeat_at if slot.was_ever_ready else 0.0,
            tables=self.tables,
            stop_fd=slot.stop_fd,
            supervisor_liveness_fd=self.supervisor_liveness_pipe[0],
            secret=self.node_secret,
            log=self.log_output.create_child_log(slot, partial(process_counters.add, counters.LOG_LINES_DROPPED)),
            log_levels=self.log_output.log_levels,
            config_reload_state=self.config_reload_state,
            policy_bytecode=self.policy_bytecode,
        )

    def _close_supervisor_fds(self, slot: ChildProcessSlot, siblings: list[ChildProcessSlot]) -> None:
        """In a new child, close the supervisor's pipe ends and the other children's eventfds."""
        os.close(self.supervisor_liveness_pipe[1])
        os.close(self.readiness_pipe[0])
        self.log_output.pipe.close_read_end_in_child()
        for sibling in siblings:
            if sibling is not slot and sibling.stop_fd >= 0:
                os.close(sibling.stop_fd)

    def apply_config_revision(self, revision: ConfigRevision) -> None:
        """Apply a new configuration revision in the supervisor; later forks inherit it."""
        old, new = self.config, revision.config
        self.config, self.policy_bytecode = new, revision.policy_bytecode
        if new.log.level != old.log.level:
            self.log_output.log_levels.set_level(LEVEL_NUMBER_BY_NAME[new.log.level])
        create_configured_rate_limiters(self.tables.rate_limits, new)

    def wake_all_children(self) -> None:
        """Wake every child process immediately."""
        signal_eventfd(self.eventfd_for_waking_children)
        for worker_index in self.tables.worker_table.active_slots():
            signal_eventfd(self.inbox_eventfds[worker_index])

    def store_sockets_in_systemd(self) -> None:
        """Store the UDP sockets in systemd's descriptor store, to survive a supervisor crash."""
        for endpoint, group in self.reuseport_groups_by_endpoint.items():
            name = fd_store_name(endpoint)
            self.systemd_notifier.remove_stored_fds(name)  # drop any previously stored descriptors
            self.systemd_notifier.store_fds(name, group.fds)

    def _report_child_ready(self) -> None:
        """Tell the supervisor that this child process has finished starting.

        The child calls this once. It also restores the normal CPU priority, which is lowered during
        startup.
        """
        priority.restore_priority(self.child_nice_value)
        os.write(self.readiness_pipe[1], _PID_STRUCT.pack(os.getpid()))

    def _worker_socket_fds(self, slot: ChildProcessSlot, generation: WorkerGeneration) -> list[list[int]]:
        """Return the UDP socket descriptors of a worker of `generation`, as one list per listening address."""
        if not slot.generation or not generation.slots:
            return []
        reader = slot.position_in_generation % len(generation.slots)
        return [
            self.reuseport_groups_by_endpoint[endpoint].fds[reader :: len(generation.slots)]
            for endpoint in generation.endpoints
        ]

    def _close_sockets_except(self, needed_fds: set[int]) -> None:
        for group in self.reuseport_groups_by_endpoint.values():
            for fd in set(group.fds) - needed_fds:
                os.close(fd)


def _listener_numbers_by_old_worker(
    generation: WorkerGeneration, generations: list[WorkerGeneration]
) -> dict[int, tuple[int, ...]]:
    """Return the tables that translate listener numbers for messages passed to older workers.

    A listener number is the position of a listening address in a generation's list. The same
    address can therefore have a different number in each generation of workers.

    The result has one tuple per worker that is older than `generation`, keyed by worker index. Item
    N is that worker's number for listener N of `generation`, or -1 if the worker does not listen on
    that address.
    """
    listener_maps: dict[int, tuple[int, ...]] = {}
    for older in generations:
        if older.number < generation.number:
            id_by_endpoint = {endpoint: listener_id for listener_id, endpoint in enumerate(older.endpoints)}
            listener_ids = tuple(id_by_endpoint.get(endpoint, -1) for endpoint in generation.endpoints)
            listener_maps |= {slot.index: listener_ids for slot in older.slots}
    return listener_maps


def _open_reuseport_socket_groups(
    config: Config, log: Log, systemd_fds: dict[str, list[int]]
) -> dict[Endpoint, ReuseportSocketGroup]:
    receive_buffer = config.listen.receive_buffer
    groups = {
        endpoint: open_socket_group(
            endpoint, config.workers.udp, receive_buffer, systemd_fds.pop(fd_store_name(endpoint), [])
        )
        for endpoint in config.listen.udp
    }
    close_unused_fds(systemd_fds)
    for host in config.listen.hosts:
        if not is_local_address(host):
            log.notice("address is not on this machine yet", address=host)
    granted_bytes = min(group.receive_buffer_bytes for group in groups.values())
    if granted_bytes < receive_buffer:
        log.warning(
            "small receive buffer",
            wanted=receive_buffer,
            granted=granted_bytes,
            remedy=f"sysctl -w net.core.rmem_max={receive_buffer}",
        )
    return groups


def _create_eventfd() -> int:
    return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
