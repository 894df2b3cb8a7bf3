"""Common framework of the supervisor's child processes: role, shared state, main entry."""

from __future__ import annotations

import copy
import enum
import gc
import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final

from proxy.errors import ConfigError, ShmError, SipherdError
from proxy.limits.counters import CALL_AND_REGISTRATION_EVENTS_LOST
from workers.runtime.failure_reports import count_failure, report_failure
from workers.settings.sections import Config
from workers.system.priority import yield_cpu
from workers.system.wakeups import ChangeLogNotifier

if TYPE_CHECKING:
    from proxy.sip.address import Address
    from workers.runtime.log_levels import SharedLogLevels
    from workers.runtime.logs import Log
    from workers.runtime.mailbox import IpcMailbox
    from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
    from workers.tables.shared_files import SharedTables
    from workers.tables.streams import StreamListenersAndQueues


from pathlib import Path

from setproctitle import setproctitle

BOOT_DEADLINE_S: Final = 30.0  # from the fork to the first heartbeat
IDLE_HEARTBEAT_INTERVAL_S: Final = 2.0  # heartbeat interval of an idle process


class ExitCode(enum.IntEnum):
    """Exit status of a child process, interpreted by the supervisor."""

    OK = 0  # stopped on request
    CRASHED = 1  # unexpected exception; see the log
    BOOT_FAILED = 3  # failed to start
    CONFIG_ERROR = 4  # cannot start with this configuration
    SHM_CORRUPT = 5  # a shared file cannot be used


class ChildProcessContext:
    """Everything that a child process gets from the supervisor: the configuration, shared tables,
    sockets and log. The process also sends its heartbeats through it. It is created after the fork
    and passed to the process's `run` function.
    """

    __slots__ = (
        "_config_reload_applier",
        "_heartbeat_disabled",
        "_heartbeat_writer",
        "_on_ready_callback",
        "clusterer_mailbox",
        "config",
        "config_reload_state",
        "eventfds_of_change_readers",
        "inbox_eventfds",
        "index",
        "is_first_process_of_role",
        "listener_ids_by_draining_worker",
        "listeners",
        "log",
        "log_levels",
        "lookups_mailbox",
        "policy_bytecode",
        "predecessor_last_heartbeat_at",
        "process_table_row",
        "reload_prepare_callback",
        "role",
        "secret",
        "sockets",
        "stop_fd",
        "stream_tables",
        "supervisor_liveness_fd",
        "tables",
        "task_request_fd",
        "waker_for_table_change_readers",
        "wakeup_fd",
    )

    config: Config
    role: str
    index: int  # for a worker, its index in the worker table (proxy/shm/worker_table.py)
    is_first_process_of_role: bool  # first of the children of this role that were started together
    process_table_row: int  # row in tables.process_table
    sockets: list[list[int]]  # per listener, the descriptors this child reads and sends by
    listeners: list[Address]
    # by worker index: its number for each of `listeners`, or -1
    listener_ids_by_draining_worker: dict[int, tuple[int, ...]]
    inbox_eventfds: list[int]  # one per worker index
    eventfds_of_change_readers: list[int]  # one per reader of the change ring
    # to be woken after a change, before this process sleeps
    waker_for_table_change_readers: ChangeLogNotifier
    wakeup_fd: int  # eventfd that wakes this process from a long sleep (wakeups.py)
    # time of the previous process's last heartbeat; 0 if there was none
    predecessor_last_heartbeat_at: float
    tables: SharedTables
    stop_fd: int  # readable when the process must stop, or when a worker has new commands
    supervisor_liveness_fd: int  # end of file: the supervisor is gone
    secret: bytes
    log: Log
    clusterer_mailbox: IpcMailbox | None  # mailbox of the cluster replication process
    task_request_fd: int  # where a worker requests connections to task processes
    lookups_mailbox: IpcMailbox | None  # mailbox of the HTTP lookup process
    # tables shared with the streams (TCP/TLS/WebSocket) processes, if any
    stream_tables: StreamListenersAndQueues | None
    log_levels: SharedLogLevels  # log levels
    # shared state through which a reload offers a configuration revision
    config_reload_state: ConfigReloadCoordinator
    policy_bytecode: bytes  # the policy, compiled
    # prepares for a new configuration revision; run() may replace it
    reload_prepare_callback: ReloadPrepareCallback
    _config_reload_applier: ConfigReloadApplier | None  # None in a worker

    def __init__(self, ready: Callable[[], object], **values: object) -> None:
        for name, value in values.items():
            setattr(self, name, value)
        self._on_ready_callback: Callable[[], object] | None = ready
        self._heartbeat_writer = self.tables.process_table.record_heartbeat
        self.waker_for_table_change_readers = ChangeLogNotifier(
            self.tables.change_ring, getattr(self, "eventfds_of_change_readers", [])
        )
        self._config_reload_applier = ConfigReloadApplier(self.config_reload_state, self.process_table_row)
        self.reload_prepare_callback = _prepare_noop_reload
        self._heartbeat_disabled = False
        counters = self.tables.process_table.counters(self.process_table_row)
        self.log.on_failure = partial(report_failure, self.log, counters)
        self.log.on_failure_omitted = partial(count_failure, counters)
        count_lost = partial(counters.add, CALL_AND_REGISTRATION_EVENTS_LOST)
        self.log.set_event_history_queue(self.tables.history_event_inbox, count_lost)

    def pin_revision(self, proposed: ConfigRevision | None) -> None:
        """Make a worker keep one revision for life: the one that a reload proposes, or else the committed one."""
        self._config_reload_applier = None
        if proposed is not None:
            self.config, self.policy_bytecode = proposed.config, proposed.policy_bytecode
            state = self.config_reload_state
            state.set_active_revision(self.process_table_row, state.proposed_revision_number)

    @property
    def revision_number(self) -> int:
        """The number of the configuration revision that this process runs."""
        return self.config_reload_state.get_active_revision(self.process_table_row)

    @property
    def has_committed_revision(self) -> bool:
        """False in a worker whose reload is undecided, or that a reload has replaced. It must not publish settings."""
        return self.revision_number == self.config_reload_state.committed_revision_number

    def disable_heartbeat(self) -> None:
        """Turn off heartbeats and configuration reloads in this process.

        This is called in a short-lived fork that handles one request on behalf of its parent.
        """
        self._heartbeat_disabled = True

    def heartbeat(self) -> None:
        """Signal to the supervisor that this process is alive, and apply any pending reload.

        The first call also reports that the process has finished starting.
        """
        if self._heartbeat_disabled:
            return
        self.heartbeat_without_reload()
        if self._on_ready_callback is not None:
            self._on_ready_callback()
            self._on_ready_callback = None
        if self._config_reload_applier is not None:
            self._config_reload_applier.process_pending_reload(self)

    def heartbeat_without_reload(self) -> None:
        """Update the heartbeat without applying a pending reload."""
        self._heartbeat_writer(self.process_table_row, time.monotonic_ns() // 1_000_000)

    def heartbeat_and_yield_cpu(self) -> None:
        """Update the heartbeat and yield the CPU between two chunks of long-running work."""
        self.heartbeat()
        yield_cpu()

    @property
    def max_idle_between_heartbeats_s(self) -> float:
        """The longest time, in seconds, that this process may sleep when it is idle.

        It must wake up this often to send a heartbeat, or the supervisor would consider it hung.
        """
        return min(IDLE_HEARTBEAT_INTERVAL_S, self.config.workers.hang_seconds / 4)

    @property
    def is_ready(self) -> bool:
        """True once the process has sent its first heartbeat."""
        return self._on_ready_callback is None


@dataclass(frozen=True, slots=True)
class ChildProcessSpec:
    """Describes one kind of child process for the supervisor: the function that it runs, how many
    instances to start, and how long each may take to shut down.
    """

    role: str
    # or the name of a module with a `run` function
    entry_point: Callable[[ChildProcessContext], int] | str
    process_count: int = 1
    reads_sip_udp_sockets: bool = False
    shutdown_grace_s: float = 5.0
    upgrade_grace_s: float = 0.0  # extra time to finish its work when an upgrade replaces it
    starts_before_workers: bool = False  # started before the workers, which wait for it
    # modules that several processes need, and that would otherwise be imported by each after the fork
    shared_imports: tuple[str, ...] = ()

    def load_entry_point(self) -> Callable[[ChildProcessContext], int]:
        """Import and return the function that this kind of child process runs.

        If the supervisor calls this before forking, the children share the imported code with it.
        """
        for module in self.shared_imports:
            _import_and_freeze(module)
        return import_entry_point(self.entry_point) if isinstance(self.entry_point, str) else self.entry_point

    def process_title(self, index: int) -> str:
        """Return the process title of child `index`, as shown by `ps`."""
        return self.role if self.process_count == 1 and not self.reads_sip_udp_sockets else f"{self.role} {index + 1}"


def import_entry_point(module: str, name: str = "run") -> Callable[[ChildProcessContext], int]:
    """Import `module` and return its function `name`, the main function of a child process."""
    _import_and_freeze(module)
    function: Callable[[ChildProcessContext], int] = getattr(sys.modules[module], name)
    return function


def _import_and_freeze(module: str) -> None:
    """Import a module without garbage collection, because its objects live as long as the process."""
    if module not in sys.modules:
        gc.disable()
        try:
            import_module(module)
        finally:
            gc.freeze()
            gc.enable()


def _print_start_error(process_context: ChildProcessContext, error: ConfigError) -> None:
    """Write an error to stderr if the log goes to a file, so that the operator who starts the server sees it."""
    if process_context.config.log.file and process_context.is_first_process_of_role:
        with suppress(OSError):
            os.write(2, f"{error}\n".encode(errors="replace"))


def run_child_entry_point(process_context: ChildProcessContext, spec: ChildProcessSpec) -> int:
    """Run the main function of a child process and return the process's exit code.

    An exception is logged and converted to the matching `ExitCode`.
    """
    try:
        return spec.load_entry_point()(process_context)
    except ConfigError as error:
        process_context.log.error("cannot start", reason=error)
        _print_start_error(process_context, error)
        return ExitCode.CONFIG_ERROR
    except ShmError as error:
        process_context.log.error("shared file unusable", reason=error)
        return ExitCode.CRASHED if process_context.is_ready else ExitCode.SHM_CORRUPT
    except SipherdError as error:
        process_context.log.error("stopped by an error" if process_context.is_ready else "cannot start", reason=error)
        return ExitCode.CRASHED if process_context.is_ready else ExitCode.BOOT_FAILED
    except Exception as error:  # noqa: BLE001 - the one place that may: it ends the process
        trace = "".join(traceback.format_tb(error.__traceback__))
        process_context.log.error("unexpected error", error=repr(error), trace=trace[-2_500:])
        return ExitCode.CRASHED if process_context.is_ready else ExitCode.BOOT_FAILED


ReloadCommitCallback = Callable[[], None]
# Prepares for a new revision, given a context with the new configuration, without changing
# anything. Returns None if it needs more time; it is then called again.
ReloadPrepareCallback = Callable[["ChildProcessContext"], ReloadCommitCallback | None]


class ConfigReloadApplier:
    """Applies configuration reloads inside a child process.

    On each heartbeat it checks whether the supervisor has offered or committed a new configuration
    revision.
    """

    def __init__(self, reload_state: ConfigReloadCoordinator, row: int) -> None:
        self._config_reload_state = reload_state
        self._process_table_row = row
        self._last_seen_revision_number = reload_state.last_committed_or_aborted_revision
        # the offered revision is neither applied nor withdrawn yet
        self._is_reload_in_progress = False
        self._context_with_new_config: ChildProcessContext | None = None
        self._reload_commit_callback: ReloadCommitCallback | None = None
        reload_state.set_active_revision(row, reload_state.committed_revision_number)

    def process_pending_reload(self, process_context: ChildProcessContext) -> None:
        """Take this process's next step in a configuration reload: prepare for a new configuration
        when the supervisor proposes one, and apply it once the supervisor commits it.
        """
        reload_state = self._config_reload_state
        if reload_state.proposed_revision_number != self._last_seen_revision_number:
            # committed since the last poll
            if (
                self._reload_commit_callback is not None
                and reload_state.committed_revision_number == self._last_seen_revision_number
            ):
                self._apply_new_config(process_context, self._reload_commit_callback)
            self._last_seen_revision_number = reload_state.proposed_revision_number
            self._is_reload_in_progress = True
            self._context_with_new_config = self._reload_commit_callback = None
        if not self._is_reload_in_progress:
            return
        is_settled = reload_state.last_committed_or_aborted_revision == self._last_seen_revision_number
        self._is_reload_in_progress = (
            not is_settled or reload_state.committed_revision_number == self._last_seen_revision_number
        )
        if self._is_reload_in_progress and self._reload_commit_callback is None:
            self._prepare_for_new_config(process_context)
        if self._is_reload_in_progress and is_settled and self._reload_commit_callback is not None:
            self._apply_new_config(process_context, self._reload_commit_callback)
        if not self._is_reload_in_progress:
            self._context_with_new_config = self._reload_commit_callback = None

    def _prepare_for_new_config(self, process_context: ChildProcessContext) -> None:
        try:
            if self._context_with_new_config is None:
                revision = self._config_reload_state.load_revision()
                self._context_with_new_config = copy.copy(process_context)
                (self._context_with_new_config.config, self._context_with_new_config.policy_bytecode) = (
                    revision.config,
                    revision.policy_bytecode,
                )
            self._reload_commit_callback = process_context.reload_prepare_callback(self._context_with_new_config)
        except Exception as error:  # noqa: BLE001 - after any error, the old revision stays in use
            process_context.log.error("cannot apply configuration", error=repr(error))
            self._is_reload_in_progress = False
        if self._reload_commit_callback is not None or not self._is_reload_in_progress:
            self._config_reload_state.report_readiness_for_revision(
                self._process_table_row, self._last_seen_revision_number, self._is_reload_in_progress
            )

    def _apply_new_config(self, process_context: ChildProcessContext, commit: ReloadCommitCallback) -> None:
        assert self._context_with_new_config is not None
        process_context.config = self._context_with_new_config.config
        process_context.policy_bytecode = self._context_with_new_config.policy_bytecode
        commit()
        self._is_reload_in_progress = False
        self._config_reload_state.set_active_revision(self._process_table_row, self._last_seen_revision_number)


def _prepare_noop_reload(process_context: ChildProcessContext) -> ReloadCommitCallback:
    """Prepare a configuration reload in a process that has nothing to rebuild: return a commit
    callback that does nothing.
    """
    return lambda: None


def set_process_title(role: str, config: Path) -> None:
    """Set the process title to the role and the path of the configuration file."""
    setproctitle(f"sipherd: {role} ({config})")
