"""Replaces the streams processes in a live upgrade without closing a connection.

OpenSSL cannot hand a connection to another process. So the new version's processes start next to the old ones, with
listening sockets of their own, and get all new connections. An old process drains: it serves its connections for as
long as they last. It needs to know nothing about this, so a process of any released version can be replaced.
"""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from proxy.limits.counters import CONNECTIONS_OPEN
from proxy.shm.flows import STREAMS_PROCESS_STATE_DRAINING, STREAMS_PROCESS_STATE_STOPPED
from workers.runtime.child import BOOT_DEADLINE_S
from workers.supervisor.generations import wake_child
from workers.supervisor.slots import ChildProcessSlot, free_process_rows
from workers.supervisor.steps import ReloadOrUpgradeSteps, WaitCondition
from workers.supervisor.system import describe_error
from workers.system.listener_handover import open_successor, retire_listener
from workers.tables.streams import MAX_STREAMS_PROCESSES, STREAMS_PROCESS_ROLE_NAME

if TYPE_CHECKING:
    from workers.supervisor.resources import SupervisorResources
    from workers.supervisor.system import SystemCalls

# how long a draining process must have no connection; TCP handshakes in progress still end at its sockets
IDLE_BEFORE_EXIT_S: Final = 2.0


class StreamsUpgrade:
    """Starts the streams processes of a new version, and stops the old ones when they have drained."""

    def __init__(self, resources: SupervisorResources, system: SystemCalls, slots: list[ChildProcessSlot]) -> None:
        self._resources = resources
        self._system = system
        self._slots = slots
        self._idle_since_by_row: dict[int, float] = {}

    def replace_processes(self) -> ReloadOrUpgradeSteps[None]:
        """Give all new connections to processes of this version. Raise SipherdError if one does not start.

        If there is no capacity for further processes or sockets, log a warning and keep the old processes.
        """
        resources, streams = self._resources, self._resources.stream_tables
        old_slots = [slot for slot in self._streams_slots() if not slot.is_expected_to_exit]
        program_number = resources.live_upgrade_history.exec_sequence_number
        if streams is None or all(slot.program_number == program_number for slot in old_slots):
            return
        with ExitStack() as undo:
            try:
                new_slots = self._create_slots(old_slots)
                listeners = []
                for listener in streams.listeners:
                    listeners.append(open_successor(listener))
                    undo.callback(listeners[-1].sock.close)
            except (SipherdError, OSError) as error:
                resources.log.warning("streams process not upgraded", reason=describe_error(error))
                return
            undo.callback(setattr, resources, "stream_tables", streams)
            resources.stream_tables = replace(streams, listeners=tuple(listeners))
            yield from self._start(new_slots)
            undo.pop_all()
        for listener in streams.listeners:
            retire_listener(listener)
        for slot in old_slots:
            slot.is_expected_to_exit, slot.respawn_at = True, None
            self._set_state(slot, STREAMS_PROCESS_STATE_DRAINING)
            resources.log.notice("streams process draining", old_pid=slot.pid, connections=self._connection_count(slot))

    def tick(self, now: float) -> None:
        """Stop the draining processes that have no connection left, and forget those that have exited."""
        for slot in self._streams_slots():
            if not slot.is_expected_to_exit:
                continue
            if not slot.pid:
                self._remove(slot)
                self._resources.log.notice("old streams process ended")
            elif self._connection_count(slot):
                self._idle_since_by_row.pop(slot.row, None)
            elif now - self._idle_since_by_row.setdefault(slot.row, now) >= IDLE_BEFORE_EXIT_S:
                wake_child(slot)

    def _streams_slots(self) -> list[ChildProcessSlot]:
        return [slot for slot in self._slots if slot.role == STREAMS_PROCESS_ROLE_NAME]

    def _create_slots(self, old_slots: list[ChildProcessSlot]) -> list[ChildProcessSlot]:
        indexes = sorted({*range(MAX_STREAMS_PROCESSES)} - {slot.index for slot in self._streams_slots()})
        slots = [
            # With `was_ever_ready`, a failure to start does not stop the server.
            ChildProcessSlot(old.spec, index, row, was_ever_ready=True, respawn_at=0.0)
            for old, index, row in zip(old_slots, indexes, free_process_rows(self._slots), strict=False)
        ]
        if len(slots) < len(old_slots):
            draining = " ".join(str(slot.pid) for slot in self._streams_slots() if slot.is_expected_to_exit)
            remedy = f"kill -9 draining streams processes ({draining}) and upgrade again" if draining else "restart"
            raise SipherdError(f"the limit of processes is reached: {remedy}")
        return slots

    def _start(self, slots: list[ChildProcessSlot]) -> ReloadOrUpgradeSteps[None]:
        def are_ready() -> bool:
            return all(slot.ready_at is not None for slot in slots)

        self._slots += slots
        yield WaitCondition(lambda: are_ready() or any(slot.is_in_restart_backoff for slot in slots), BOOT_DEADLINE_S)
        if not are_ready():
            for slot in slots:
                if slot.pid:
                    self._system.kill(slot.pid, signal.SIGKILL)
                slot.is_expected_to_exit, slot.respawn_at = True, None
            yield WaitCondition(lambda: not any(slot in self._slots for slot in slots), BOOT_DEADLINE_S)
            raise SipherdError(f"{STREAMS_PROCESS_ROLE_NAME} could not start")

    def _remove(self, slot: ChildProcessSlot) -> None:
        self._set_state(slot, STREAMS_PROCESS_STATE_STOPPED)  # a killed process has not done so
        self._slots.remove(slot)
        self._idle_since_by_row.pop(slot.row, None)
        if slot.stop_fd >= 0:
            os.close(slot.stop_fd)

    def _set_state(self, slot: ChildProcessSlot, state: int) -> None:
        assert self._resources.stream_tables is not None
        self._resources.stream_tables.flow_tables.tables[slot.index].set_owner_process_state(state)

    def _connection_count(self, slot: ChildProcessSlot) -> int:
        return self._resources.tables.process_table.counters(slot.row).get(CONNECTIONS_OPEN)
