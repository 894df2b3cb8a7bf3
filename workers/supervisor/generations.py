"""Worker generations: replacing all workers without losing a call or a datagram.

A reload, an upgrade or a change of the worker count starts new workers. They
initialize alongside the old ones; when all are ready, the old ones publish the calls they still own
and stop reading, and the new ones read from the same sockets. Messages for an old worker's calls
are passed to it until it has none left and exits.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerPhase
from workers.runtime.child import BOOT_DEADLINE_S, ChildProcessSpec
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.settings.value_types import Endpoint
from workers.supervisor.slots import (
    NO_DEADLINE,
    ChildProcesses,
    ChildProcessSlot,
    WorkerGeneration,
    WorkerGenerationState,
)
from workers.system.wakeups import signal_eventfd

if TYPE_CHECKING:
    from workers.runtime.revision import ConfigRevision
    from workers.supervisor.resources import SupervisorResources
    from workers.supervisor.system import SystemCalls

_MAX_WORKERS: Final = 64  # per generation, the maximum of [workers] udp
MAX_DRAINING_GENERATIONS: Final = 8  # draining generations; each may take minutes to finish
# time for old workers to publish their calls before the switch is forced
_WORKER_HANDOVER_TIMEOUT_S: Final = 1.0
# time for all processes to stop sending to a closing generation
_GENERATION_CLOSE_TIMEOUT_S: Final = 2.0
# added to Timer C: time an answered or cancelled call still needs
_DRAIN_TIME_BEYOND_TIMER_C_S: Final = 60.0
_WORKER_HANDOVER_POLL_INTERVAL_S: Final = 0.002
_WORKER_START_POLL_INTERVAL_S: Final = 0.05  # a worker that is ready also wakes the supervisor
WORKER_DRAIN_POLL_INTERVAL_S: Final = 0.1


class RollingWorkerRestart:
    """Replaces one generation of worker processes with the next, without losing calls.

    A generation is a set of workers that were started together. It is incoming (starting up),
    serving, or draining (finishing its calls). Worker slots are added to and removed from the
    supervisor's child list only here.
    """

    def __init__(
        self,
        resources: SupervisorResources,
        system: SystemCalls,
        children: ChildProcesses,
        spawn: Callable[[ChildProcessSlot], None],
    ) -> None:
        self._supervisor_resources = resources
        self._worker_table = resources.tables.worker_table
        self._log = resources.log
        self._os_interface = system
        self._child_process_slots = children.slots
        self._spawn_child = spawn
        *self.draining_generations, self.serving_generation = children.generations
        self.starting_generation: WorkerGeneration | None = None
        self.last_generation_number = max(generation.number for generation in children.generations)
        self.target_worker_count = len(self.serving_generation.slots)
        self.new_generation_abort_reason = ""  # why the last incoming generation was abandoned

    # -- queries -----------------------------------------------------------------------------------

    @property
    def all_generations(self) -> list[WorkerGeneration]:
        """All generations of worker processes: those draining, the one serving and any that is starting up."""
        return [
            *self.draining_generations,
            self.serving_generation,
            *([self.starting_generation] if self.starting_generation else []),
        ]

    @property
    def can_start_generation(self) -> bool:
        """True if a new generation of worker processes can be started now.

        That requires that no other is starting, that not too many old ones are still draining, and
        that enough worker slots are free.
        """
        has_free_slots = (
            MAX_WORKER_SLOTS - sum(len(all_generation.slots) for all_generation in self.all_generations) >= _MAX_WORKERS
        )
        return (
            self.starting_generation is None
            and has_free_slots
            and len(self.draining_generations) < MAX_DRAINING_GENERATIONS
        )

    @property
    def is_new_generation_ready(self) -> bool:
        """True if all newly started workers are ready to take over from the serving ones."""
        slots = self.starting_generation.slots if self.starting_generation is not None else []
        return bool(slots) and all(slot.pid and self._worker_table.lifecycle_phase(slot.index) for slot in slots)

    def is_starting_replacement_worker(self, child_slot: ChildProcessSlot) -> bool:
        """Return True if a child process is one of the new workers that are starting up."""
        return self.starting_generation is not None and child_slot.generation == self.starting_generation.number

    @property
    def are_all_workers_drained(self) -> bool:
        """True if all workers have received the shutdown command and have no requests in progress."""
        worker_table = self._worker_table
        return all(
            worker_table.lifecycle_phase(slot.index) is WorkerPhase.EMPTY
            and worker_table.last_acknowledged_command_number(slot.index) >= self.serving_generation.version
            for all_generation in self.all_generations
            for slot in all_generation.running_workers
        )

    def next_deadline(self, now: float) -> float:
        """Return the latest time at which `tick` must be called again."""
        if self.starting_generation is not None:
            if self.starting_generation.state is WorkerGenerationState.PREPARING:
                return now + _WORKER_START_POLL_INTERVAL_S
            return now + _WORKER_HANDOVER_POLL_INTERVAL_S
        return now + WORKER_DRAIN_POLL_INTERVAL_S if self.draining_generations else NO_DEADLINE

    # -- starting a generation ---------------------------------------------------------------------

    def start_generation(
        self, reason: str, worker_count: int, endpoints: tuple[Endpoint, ...], revision: ConfigRevision | None = None
    ) -> None:
        """Start a new generation of worker processes to replace the serving ones.

        They take over as soon as all are ready or, with a reload's proposed `revision`, only when
        `hand_over_to_new_workers()` is called. Raise `SipherdError`, with nothing changed, if their
        sockets or files cannot be opened.
        """
        number, now = self.last_generation_number + 1, self._os_interface.now()
        worker_indexes = self._find_unused_worker_indexes(worker_count)
        try:
            self._supervisor_resources.open_worker_sockets_and_files(endpoints, worker_indexes)
        except SipherdError:
            self._supervisor_resources.close_unused_sockets(self._endpoints_in_use())
            raise
        spec = self.serving_generation.slots[0].spec
        slots = [
            create_worker_process_slot(spec, worker_index, number, index)
            for index, worker_index in enumerate(worker_indexes)
        ]
        incoming = WorkerGeneration(number, endpoints, slots, WorkerGenerationState.PREPARING, now + BOOT_DEADLINE_S)
        incoming.proposed_revision = revision
        for slot in slots:
            slot.respawn_at = now  # retried if the fork below fails
            self._worker_table.init_slot(slot.index, number, WorkerCommand.INITIALIZE)
        self._child_process_slots += slots
        self.starting_generation, self.last_generation_number, self.new_generation_abort_reason = incoming, number, ""
        self.target_worker_count = len(slots)  # later requests change the count from here
        self._log.notice("workers starting", generation=number, workers=len(slots), why=reason)
        for slot in slots:
            self._spawn_child(slot)

    def _find_unused_worker_indexes(self, count: int) -> list[int]:
        used = {slot.index for generation in self.all_generations for slot in generation.slots}
        return [index for index in range(MAX_WORKER_SLOTS) if index not in used][:count]

    def _endpoints_in_use(self) -> set[Endpoint]:
        return {endpoint for all_generation in self.all_generations for endpoint in all_generation.endpoints}

    def abandon_new_generation(self, reason: str) -> None:
        """Give up the new generation of workers that is starting; the serving workers continue."""
        incoming = self.starting_generation
        assert incoming is not None
        self.draining_generations.append(incoming)
        self.starting_generation, self.new_generation_abort_reason, self.target_worker_count = (
            None,
            reason,
            len(self.serving_generation.slots),
        )
        incoming.endpoints = ()
        self._log.error("new workers aborted", generation=incoming.number, reason=reason)
        self._stop_generation(incoming, self._os_interface.now())
        self._supervisor_resources.close_unused_sockets(self._endpoints_in_use())

    # -- the hand-over -----------------------------------------------------------------------------

    def hand_over_to_new_workers(self) -> None:
        """Start the hand-over from the serving workers to the new generation of workers.

        Do nothing if the hand-over has already started.
        """
        old, incoming = self.serving_generation, self.starting_generation
        if incoming is None or incoming.state is not WorkerGenerationState.PREPARING:
            return
        new_endpoints = set(incoming.endpoints)
        for slot in old.slots:
            dropped_listeners = [
                listener_id for listener_id, endpoint in enumerate(old.endpoints) if endpoint not in new_endpoints
            ]
            slot.is_expected_to_exit, slot.respawn_at = True, None
            self._worker_table.set_listeners_of_draining_worker(
                slot.index, sum(1 << listener_id for listener_id in dropped_listeners)
            )
            self._worker_table.set_command(slot.index, WorkerCommand.DRAIN)
        for generation in self.draining_generations:
            reused_listeners = [
                listener_id for listener_id, endpoint in enumerate(generation.endpoints) if endpoint in new_endpoints
            ]
            for slot in generation.slots:
                listeners = self._worker_table.listener_mask_of_draining_worker(slot.index)
                for listener_id in reused_listeners:
                    listeners &= ~(1 << listener_id)
                self._worker_table.set_listeners_of_draining_worker(slot.index, listeners)
        for slot in incoming.slots:
            slot.was_ever_ready = True  # no way back now: a worker that exits is restarted
        incoming.version = self.publish_worker_commands()
        incoming.state, incoming.proposed_revision = WorkerGenerationState.REPLACING_OLD_WORKERS, None
        incoming.deadline = self._os_interface.now() + _WORKER_HANDOVER_TIMEOUT_S

    def _complete_handover(self, now: float, command: WorkerCommand = WorkerCommand.SERVE) -> None:
        """Finish replacing the workers: the new ones read the sockets, and the old ones finish their calls.

        `command` is sent to the new workers. It is `SERVE`, or `REJECT_NEW_REQUESTS` if the server
        is shutting down.
        """
        old, new = self.serving_generation, self.starting_generation
        assert new is not None
        self._supervisor_resources.bind_sockets()
        self._supervisor_resources.tables.worker_by_call_id_shard.distribute_shards([slot.index for slot in new.slots])
        for slot in new.slots:
            self._worker_table.set_command(slot.index, command)
        self.publish_worker_commands()
        self._supervisor_resources.steer_calls(len(new.slots))  # slow, so not while no worker reads
        self._supervisor_resources.store_sockets_in_systemd()
        ringing_s = self._supervisor_resources.config.limits.timer_c_seconds
        deadline = now + ringing_s + _DRAIN_TIME_BEYOND_TIMER_C_S
        self.draining_generations.append(old)
        old.state, old.deadline = WorkerGenerationState.DRAINING, deadline
        new.state, new.deadline = WorkerGenerationState.SERVING, NO_DEADLINE
        self.serving_generation, self.starting_generation = new, None
        self._log.notice("workers serving", generation=new.number, workers=len(new.slots))

    # -- timers ------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Move any replacement of workers on to its next step, if the conditions for it are met.

        New workers take over once they are ready, and old ones are stopped once they have no calls
        left.
        """
        incoming = self.starting_generation
        if incoming is not None:
            self._advance_new_generation(incoming, now)
        elif not self.can_start_generation:
            self.draining_generations[0].deadline = min(self.draining_generations[0].deadline, now)
        for generation in list(self.draining_generations):
            self._advance_draining_generation(generation, now)

    def apply_target_worker_count(self) -> None:
        """Start a new generation if the requested worker count differs from the current one."""
        if self.target_worker_count == len(self.serving_generation.slots) or not self.can_start_generation:
            return
        try:
            self.start_generation(
                f"worker count changed to {self.target_worker_count}",
                self.target_worker_count,
                self.serving_generation.endpoints,
            )
        except SipherdError as error:
            self.target_worker_count = len(self.serving_generation.slots)
            self._log.error("new workers aborted", generation=self.last_generation_number + 1, reason=error)

    def adjust_target_worker_count(self, delta: int) -> None:
        """Change the requested worker count by `delta`, within 1 and `_MAX_WORKERS`."""
        self.target_worker_count = max(1, min(self.target_worker_count + delta, _MAX_WORKERS))

    def _advance_new_generation(self, generation: WorkerGeneration, now: float) -> None:
        if generation.state is WorkerGenerationState.REPLACING_OLD_WORKERS:
            if self._have_workers_read_commands(generation.version) or now >= generation.deadline:
                self._complete_handover(now)
        elif self.is_new_generation_ready and generation.proposed_revision is None:
            self.hand_over_to_new_workers()
        elif now >= generation.deadline and not self.is_new_generation_ready:
            self.abandon_new_generation(f"not ready within {BOOT_DEADLINE_S:.0f} s")

    def _advance_draining_generation(self, generation: WorkerGeneration, now: float) -> None:
        if not generation.running_workers:
            self._remove_generation(generation)
        elif generation.state is WorkerGenerationState.DRAINING:
            phases = {self._worker_table.lifecycle_phase(slot.index) for slot in generation.running_workers}
            if phases == {WorkerPhase.EMPTY} or now >= generation.deadline:
                self._begin_closing_generation(generation, now)
        elif generation.state is WorkerGenerationState.STOPPING_MESSAGE_DELIVERY:
            if self._have_workers_read_commands(generation.version) or now >= generation.deadline:
                self._stop_generation(generation, now)
        # abandoned, but the exit command was not sent
        elif generation.state is not WorkerGenerationState.EXITING:
            self._stop_generation(generation, now)
        elif now >= generation.deadline:
            for slot in generation.running_workers:
                self._os_interface.kill(slot.pid, signal.SIGKILL)
            generation.deadline = NO_DEADLINE

    def _begin_closing_generation(self, generation: WorkerGeneration, now: float) -> None:
        active_calls = sum(self._worker_table.active_calls(slot.index) for slot in generation.running_workers)
        for slot in generation.running_workers:
            self._worker_table.set_command(slot.index, WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES)
        generation.version = self.publish_worker_commands()
        generation.state, generation.deadline = (
            WorkerGenerationState.STOPPING_MESSAGE_DELIVERY,
            now + _GENERATION_CLOSE_TIMEOUT_S,
        )
        if active_calls:
            self._log.warning("workers stop with calls in progress", generation=generation.number, calls=active_calls)

    def _stop_generation(self, generation: WorkerGeneration, now: float) -> None:
        for slot in generation.slots:
            slot.is_expected_to_exit, slot.respawn_at = True, None
            self._worker_table.set_command(slot.index, WorkerCommand.EXIT)
        self.publish_worker_commands()
        generation.state, generation.deadline = (
            WorkerGenerationState.EXITING,
            now + generation.slots[0].spec.shutdown_grace_s,
        )

    def _remove_generation(self, generation: WorkerGeneration) -> None:
        """Remove a generation whose workers have all exited; safe to repeat after a failure."""
        generation.endpoints = ()
        for slot in generation.slots:
            if slot in self._child_process_slots:
                self._child_process_slots.remove(slot)
            fd, slot.stop_fd = slot.stop_fd, -1
            if fd >= 0:
                os.close(fd)
        self.publish_worker_commands()
        self._supervisor_resources.close_unused_sockets(self._endpoints_in_use())
        self.draining_generations.remove(generation)
        self._log.notice("old workers exited", generation=generation.number)

    # -- shutdown ----------------------------------------------------------------------------------

    def reject_new_requests(self, now: float) -> None:
        """Begin the server's shutdown by making all workers finish their requests.

        If new workers are already taking over from old ones, that hand-over is completed first. New
        workers that are still starting are abandoned.
        """
        if (
            self.starting_generation is not None
            and self.starting_generation.state is WorkerGenerationState.REPLACING_OLD_WORKERS
        ):
            self._complete_handover(now, WorkerCommand.REJECT_NEW_REQUESTS)
        elif self.starting_generation is not None:
            self.abandon_new_generation("the server is stopping")
        self._worker_table.set_stopping()
        for slot in self.serving_generation.slots:
            self._worker_table.set_command(slot.index, WorkerCommand.REJECT_NEW_REQUESTS)
        self.serving_generation.version = self.publish_worker_commands()

    def stop_all_workers(self) -> None:
        """Tell all workers to exit because the server is stopping."""
        for all_generation in self.all_generations:
            for slot in all_generation.slots:
                self._worker_table.set_command(slot.index, WorkerCommand.EXIT)
        self.publish_worker_commands()

    def publish_worker_commands(self) -> int:
        """Wake the workers so that they execute the commands (serve, drain, exit) set for them.

        The commands are in the shared worker table. This call also marks the workers that have
        exited as gone in that table. Return the table's new version number, which each worker
        acknowledges.
        """
        for all_generation in self.all_generations:
            for slot in all_generation.slots:
                if slot.is_expected_to_exit and not slot.pid:
                    self._worker_table.set_command(slot.index, WorkerCommand.NO_WORKER)
        version = self._worker_table.increment_command_number()
        for all_generation in self.all_generations:
            for slot in all_generation.running_workers:
                wake_child(slot)
        return version

    def _have_workers_read_commands(self, version: int) -> bool:
        """Return True if all serving and draining workers have read the supervisor's commands.

        `version` is the version of the shared worker table that contains those commands.
        """
        return all(
            self._worker_table.last_acknowledged_command_number(slot.index) >= version
            for item in (*self.draining_generations, self.serving_generation)
            if item.state is not WorkerGenerationState.EXITING
            for slot in item.running_workers
        )


def create_worker_process_slot(
    spec: ChildProcessSpec, worker_index: int, generation: int, position_in_generation: int
) -> ChildProcessSlot:
    """Create the supervisor's record (`ChildProcessSlot`) for a new worker process.

    `worker_index` is its index in the shared worker table, and `position_in_generation` is its
    number within its generation.
    """
    return ChildProcessSlot(
        spec,
        worker_index,
        FIRST_WORKER_PROCESS_TABLE_ROW + worker_index,
        generation=generation,
        position_in_generation=position_in_generation,
    )


def wake_child(slot: ChildProcessSlot) -> None:
    """Wake a child process through its eventfd, so that it checks for commands from the supervisor."""
    if slot.stop_fd >= 0:
        signal_eventfd(slot.stop_fd)


def create_initial_process_slots(
    process_specs: list[ChildProcessSpec], listen_endpoints: tuple[Endpoint, ...]
) -> ChildProcesses:
    """Create the supervisor's record (`ChildProcessSlot`) of each child process to start with the server.

    Row 0 of the process table is not assigned, because it belongs to the supervisor.
    """
    other_children = [
        (spec, index) for spec in process_specs if not spec.reads_sip_udp_sockets for index in range(spec.process_count)
    ]
    workers = [
        create_worker_process_slot(spec, worker_index, 1, worker_index)
        for spec in process_specs
        if spec.reads_sip_udp_sockets
        for worker_index in range(spec.process_count)
    ]
    slots = [ChildProcessSlot(spec, index, row) for row, (spec, index) in enumerate(other_children, 1)]
    first_generation = WorkerGeneration(1, listen_endpoints, workers, WorkerGenerationState.SERVING)
    return ChildProcesses([*slots, *workers], [first_generation])
