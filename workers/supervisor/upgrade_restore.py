"""Saves the supervisor's open sockets, files and child processes for a live upgrade, and restores
them in the new program.
"""

from __future__ import annotations

import base64
import os
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from proxy.releases import is_unsupported_version
from proxy.shm.cipher_switch import begin_transition
from proxy.shm.process_table import ProcessTable
from workers.policy.policy_script import compile_script
from workers.runtime.child import ChildProcessSpec
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import LogPipe, LogSink
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
from workers.settings.reloadable import restart_required_errors, settings_for_upgrade
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint, parse_endpoint
from workers.supervisor.resources import LogOutput, SupervisorResources
from workers.supervisor.slots import ChildProcesses, ChildProcessSlot, WorkerGeneration, free_process_rows
from workers.supervisor.sockets import ReuseportSocketGroup, adopt_inherited_socket_group
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_state import (
    IPC_VERSION,
    UPGRADE_STATE_FORMAT_VERSION,
    LiveUpgradeHistory,
    PreviousServerVersion,
    SavedChildProcessState,
    SavedWorkerGeneration,
    UpgradeState,
)
from workers.tables.file_specs import TableSetupContext
from workers.tables.inherited import inherit_tables, mapped_files
from workers.tables.runtime_dir import load_or_create_node_secret
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME, StreamListenersAndQueues

_STATE_KEY_FOR_LOG_LEVELS_FD: Final = "levels"
_STATE_KEY_FOR_LOOKUPS_MAILBOX: Final = "lookups"
_STATE_KEY_FOR_CLUSTERER_MAILBOX: Final = "orders"
_STATE_KEY_FOR_INBOX_EVENTFDS: Final = "inboxes"
_STATE_KEY_FOR_CHANGE_READER_EVENTFDS: Final = "readers"


def capture_state_for_rollback(resources: SupervisorResources) -> PreviousServerVersion:
    """Record what is needed to return to the running program version if an upgrade fails.

    That is its command line, its configuration, and the shared memory through which its processes
    coordinate reloads.
    """
    revision = ConfigRevision(resources.config, resources.policy_bytecode)
    return PreviousServerVersion(
        program_number=resources.live_upgrade_history.exec_sequence_number,
        command=resources.live_upgrade_history.symlink_free_start_command,
        config_revision=base64.b64encode(revision.to_bytes()).decode(),
        config_reload_state_fd=resources.config_reload_state.fd,
    )


def build_upgrade_state(
    resources: SupervisorResources, children: ChildProcesses, is_reload_pending: bool
) -> UpgradeState:
    """Build the `UpgradeState` to hand over to the next program version."""
    files = {name: arena.descriptor for name, arena in mapped_files(resources.tables).items()}
    events = {
        _STATE_KEY_FOR_INBOX_EVENTFDS: tuple(resources.inbox_eventfds),
        _STATE_KEY_FOR_CHANGE_READER_EVENTFDS: tuple(resources.eventfds_of_change_readers),
    }
    for name, mailbox in (
        (_STATE_KEY_FOR_LOOKUPS_MAILBOX, resources.lookups_mailbox),
        (_STATE_KEY_FOR_CLUSTERER_MAILBOX, resources.clusterer_mailbox),
    ):
        if mailbox is not None:
            files[name], eventfd = mailbox.fds
            events[name] = (eventfd,)
    streams = resources.stream_tables
    if streams is not None:
        files.update(streams.file_descriptors())
        events[STREAMS_PROCESS_ROLE_NAME] = tuple(item.eventfd for item in streams.outgoing_message_queues)
    log_output = resources.log_output
    return UpgradeState(
        format_version=UPGRADE_STATE_FORMAT_VERSION,
        ipc_version=IPC_VERSION,
        pid=os.getpid(),
        program_number=resources.live_upgrade_history.exec_sequence_number + 1,
        command=resources.live_upgrade_history.start_command,
        rollback_target=resources.live_upgrade_history.rollback_target or capture_state_for_rollback(resources),
        restored_program=None,
        rollback_reason="",
        is_reload_pending=is_reload_pending,
        settings=settings_for_upgrade(resources.config),
        revision_number=resources.config_reload_state.committed_revision_number,
        nice=resources.child_nice_value,
        lock_fd=resources.runtime_dir_lock_fd,
        files={**files, _STATE_KEY_FOR_LOG_LEVELS_FD: log_output.log_levels.fd},
        sockets={str(item): tuple(group.fds) for item, group in resources.reuseport_groups_by_endpoint.items()},
        eventfds=events,
        pipes={
            "log": log_output.pipe.fds,
            "life": resources.supervisor_liveness_pipe,
            "ready": resources.readiness_pipe,
        },
        children=tuple(map(SavedChildProcessState.model_validate, children.slots)),
        generations=tuple(map(SavedWorkerGeneration.model_validate, children.generations)),
        log_backlog=log_output.sink.buffered_lines.decode("latin-1"),
        streams={} if streams is None else streams.listener_descriptors(),
    )


def adopt_inherited_resources(
    config: Config, upgrade_state: UpgradeState, systemd_notifier: SystemdNotifier, directory: Path
) -> SupervisorResources:
    """Rebuild the supervisor's resources from an `UpgradeState`; may raise `SipherdError`.

    Shared files that the previous version did not have are created in `directory`.
    """
    upgrade_state.check_compatibility()
    if differences := restart_required_errors(upgrade_state.settings, config):
        raise SipherdError(f"{config.path}: {'; '.join(differences)}")
    log_output = _restore_log_pipe_and_sink(config, upgrade_state)
    log = log_output.create_supervisor_log()
    reload_state, script = _adopt_config_revision(config, upgrade_state)
    tables = inherit_tables(upgrade_state.files, TableSetupContext(directory, config, log))
    _check_worker_versions(upgrade_state, tables.process_table)
    begin_transition(tables.location.arena, int(time.time()), is_replacing_release=bool(upgrade_state.counters))
    return SupervisorResources(
        config=config,
        log_output=log_output,
        log=log,
        runtime_dir_lock_fd=upgrade_state.lock_fd,
        reuseport_groups_by_endpoint=_adopt_socket_groups(upgrade_state),
        inbox_eventfds=list(upgrade_state.eventfds[_STATE_KEY_FOR_INBOX_EVENTFDS]),
        lookups_mailbox=_restore_ipc_mailbox(upgrade_state, _STATE_KEY_FOR_LOOKUPS_MAILBOX),
        clusterer_mailbox=_restore_ipc_mailbox(upgrade_state, _STATE_KEY_FOR_CLUSTERER_MAILBOX),
        stream_tables=_restore_tcp_listeners_and_tables(config, upgrade_state),
        eventfds_of_change_readers=list(upgrade_state.eventfds[_STATE_KEY_FOR_CHANGE_READER_EVENTFDS]),
        tables=tables,
        node_secret=load_or_create_node_secret(config),
        supervisor_liveness_pipe=upgrade_state.pipes["life"],
        child_nice_value=upgrade_state.nice,
        readiness_pipe=upgrade_state.pipes["ready"],
        policy_bytecode=script,
        config_reload_state=reload_state,
        systemd_notifier=systemd_notifier,
        live_upgrade_history=LiveUpgradeHistory.from_upgrade_state(upgrade_state),
    )


def _check_worker_versions(upgrade_state: UpgradeState, process_table: ProcessTable) -> None:
    """Raise `SipherdError` while an earlier upgrade has left a worker of an unsupported release running."""
    for child in upgrade_state.children:
        if (
            child.generation
            and child.pid
            and is_unsupported_version(version := process_table.read_row(child.row).program_version)
        ):
            raise SipherdError(f"a worker of sipherd {version} is still finishing its calls: wait until it has exited")


def _adopt_config_revision(config: Config, upgrade_state: UpgradeState) -> tuple[ConfigReloadCoordinator, bytes]:
    """Set up configuration reloads in the program that has taken over in an upgrade or rollback.

    Return the shared memory that records which configuration revision each child runs, and the
    policy's bytecode. An upgrade creates both anew, and a rollback reuses those that this version
    saved.

    Each program version has its own shared memory, so that a reload does not affect the children
    that still run the other version.
    """
    if upgrade_state.restored_program is not None:
        return ConfigReloadCoordinator(
            fd=upgrade_state.restored_program.config_reload_state_fd
        ), decode_config_saved_for_rollback(upgrade_state.restored_program).policy_bytecode
    reload_state = ConfigReloadCoordinator(first=upgrade_state.revision_number + 1)
    if upgrade_state.rollback_target is not None:
        previous_board = ConfigReloadCoordinator(fd=upgrade_state.rollback_target.config_reload_state_fd)
        # some old children run on for long, with their current revision
        for child in upgrade_state.children:
            reload_state.set_active_revision(child.row, previous_board.get_active_revision(child.row))
    return reload_state, compile_script(config.routing.script)


def decode_config_saved_for_rollback(saved_program_state: PreviousServerVersion) -> ConfigRevision:
    """Decode the configuration and policy that a program version saved before an upgrade.

    Only that same version can decode them, so this is used after a rollback.
    """
    return ConfigRevision.from_bytes(base64.b64decode(saved_program_state.config_revision))


def _restore_log_pipe_and_sink(config: Config, upgrade_state: UpgradeState) -> LogOutput:
    log_levels = SharedLogLevels(fd=upgrade_state.files[_STATE_KEY_FOR_LOG_LEVELS_FD])
    sink = LogSink(config.log.file, upgrade_state.log_backlog.encode("latin-1"))
    return LogOutput(log_levels, LogPipe(upgrade_state.pipes["log"]), sink, config.log.format == "json")


def _restore_ipc_mailbox(upgrade_state: UpgradeState, name: str) -> IpcMailbox | None:
    if name not in upgrade_state.files:
        return None
    return IpcMailbox.from_inherited_fds((upgrade_state.files[name], *upgrade_state.eventfds[name]), name)


def _restore_tcp_listeners_and_tables(config: Config, upgrade_state: UpgradeState) -> StreamListenersAndQueues | None:
    """Take over the previous version's listeners and shared tables for TCP, TLS and WebSocket.

    If the previous version had none, create them from the configuration.
    """
    if not upgrade_state.streams:
        return StreamListenersAndQueues.open(config)
    return StreamListenersAndQueues.from_descriptors(
        config, upgrade_state.streams, upgrade_state.files, upgrade_state.eventfds[STREAMS_PROCESS_ROLE_NAME]
    )


def _adopt_socket_groups(upgrade_state: UpgradeState) -> dict[Endpoint, ReuseportSocketGroup]:
    fds_by_endpoint = {parse_endpoint(name): fds for name, fds in upgrade_state.sockets.items()}
    return {endpoint: adopt_inherited_socket_group(endpoint, fds) for endpoint, fds in fds_by_endpoint.items()}


def adopt_inherited_children(upgrade_state: UpgradeState, specs: Sequence[ChildProcessSpec]) -> ChildProcesses:
    """Rebuild the supervisor's records of the child processes inherited in a live upgrade.

    Records are added for the kinds of process that are new in this version.
    """
    spec_by_role = {spec.role: spec for spec in specs}
    if unknown := {child.role for child in upgrade_state.children} - spec_by_role.keys():
        raise SipherdError(f"this version has no {unknown.pop()} process: restart the server instead")
    slots = [_restore_child_slot(child, spec_by_role[child.role]) for child in upgrade_state.children]
    known_roles = {slot.spec.role for slot in slots}
    added = [(spec, index) for spec in specs if spec.role not in known_roles for index in range(spec.process_count)]
    rows = free_process_rows(slots)
    if len(rows) < len(added):
        raise SipherdError("the limit of processes is reached: restart the server instead")
    for new_row, (spec, index) in zip(rows, added, strict=False):
        # A failure here rolls back the upgrade (upgrade.py) instead of stopping the server.
        slots.append(ChildProcessSlot(spec, index, new_row, was_ever_ready=True, respawn_at=0.0))
    return ChildProcesses(slots, [_restore_worker_generation(saved, slots) for saved in upgrade_state.generations])


def _restore_worker_generation(saved: SavedWorkerGeneration, slots: Sequence[ChildProcessSlot]) -> WorkerGeneration:
    child_slots = [slot for slot in slots if slot.generation == saved.number]
    endpoints = tuple(map(parse_endpoint, saved.endpoints))
    return WorkerGeneration(**{**dict(saved), "endpoints": endpoints}, slots=child_slots)


def _restore_child_slot(saved: SavedChildProcessState, spec: ChildProcessSpec) -> ChildProcessSlot:
    fields = {**dict(saved), "failures": deque(saved.failures, maxlen=64)}
    del fields["role"]
    return ChildProcessSlot(spec, **fields)
