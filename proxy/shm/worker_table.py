"""The shared table of the supervisor's commands to workers and of each worker's phase.

Each worker has a slot, which also selects its inbox, wake-up channel, set of draining calls and
process table row. Every word has one writer: the supervisor writes commands and the worker writes
its phase. `latest_command_number` increases with every change that workers must see, and each
worker acknowledges it.

Layout of `workers.table`: u32 version and u32 stopping flag at 4096, then 192 slots of 64 bytes
from 4160. A slot has u32 generation, u32 command, u32 phase, u32 acknowledged version and u32
active calls. At 24 follows the u64 mask of the listeners that the worker still reads, and then the
u64 baseline of its sockets' drop count. At 40 follows the u32 generation again if the worker hands its jobs over.

A worker that is being replaced first adds the Call-ID hashes of its transactions to its set of
draining calls (draining_calls.py). It then reports that it is draining. From then on, other workers
pass messages for those calls to its inbox. Hashes 0 and 1 are stored as 2 and 3, because 0 and 1
mark free and removed entries.

A crash leaves the set readable: it has one writer and each change is one store. The supervisor
tells the other workers to stop consulting the set of a worker that has crashed.
"""

from __future__ import annotations

import enum
from itertools import compress
from typing import Final

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG: Final = b"places"
FILE_LAYOUT_DESCRIPTION: Final = "u32 version stopping | 64 each: u32 generation order phase seen live, u64 x 2"
MAX_WORKER_SLOTS: Final = 192  # three generations of the maximum number of workers

_COMMANDS_VERSION_OFFSET: Final = layout.HEADER_BYTES
_IS_STOPPING_OFFSET: Final = _COMMANDS_VERSION_OFFSET + 4
_WORKER_SLOTS_OFFSET: Final = _COMMANDS_VERSION_OFFSET + layout.CACHE_LINE_BYTES
_WORKER_SLOT_BYTES: Final = layout.CACHE_LINE_BYTES
_WORKER_GENERATION_OFFSET: Final = 0
_WORKER_COMMAND_OFFSET: Final = 4
_WORKER_PHASE_OFFSET: Final = 8
_ACKED_COMMANDS_VERSION_OFFSET: Final = 12
_ACTIVE_CALLS_OFFSET: Final = 16
_RETAINED_LISTENER_MASK_OFFSET: Final = 24
_SOCKET_DROP_BASELINE_OFFSET: Final = 32
_JOB_HANDOVER_OFFSET: Final = 40
_SOCKET_DROP_BASELINE_UNSET: Final = 1 << 63  # marks an unset drop count
_MASK64: Final = (1 << 64) - 1


class WorkerCommand(enum.IntEnum):
    """What the supervisor tells a worker process to do, such as serve, drain or exit."""

    NO_WORKER = 0  # the slot has no worker
    INITIALIZE = 1  # initialise, but do not read the sockets yet
    SERVE = 2
    DRAIN = 3  # other workers read the sockets; finish the active calls
    DRAIN_WITHOUT_NEW_MESSAGES = 4  # like DRAIN, but no more messages are passed to it
    REJECT_NEW_REQUESTS = 5  # the server is stopping; see workers/udp/shutdown.py
    EXIT = 6  # process the inbox and exit


class WorkerPhase(enum.IntEnum):
    """The lifecycle phase that a worker reports to the supervisor."""

    BEGINNING = 0
    READY = 1  # waiting for the command to serve
    SERVING = 2
    DRAINING = 3  # accepts no new work and has active calls
    EMPTY = 4  # accepts no new work and has no calls left


_COMMANDS_OF_WORKERS_HANDLING_CALLS: Final = frozenset(
    {
        WorkerCommand.SERVE,
        WorkerCommand.DRAIN,
        WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES,
        WorkerCommand.REJECT_NEW_REQUESTS,
    }
)


class WorkerTable:
    """The shared memory table through which the supervisor controls the workers.

    Each worker has a slot. The supervisor writes a command to it, such as serve or drain, and the
    worker reports its lifecycle phase.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self._cached_active_and_draining_slots: tuple[int, list[int], list[int]] = (-1, [], [])

    @staticmethod
    def create(path: str | None = None) -> WorkerTable:
        """Create a table without workers; anonymous shared memory if `path` is None."""
        size = _WORKER_SLOTS_OFFSET + MAX_WORKER_SLOTS * _WORKER_SLOT_BYTES
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (MAX_WORKER_SLOTS,))
        return WorkerTable(arena)

    @staticmethod
    def from_shared_memory(arena: Arena) -> WorkerTable:
        """Attach to the worker table in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(
            arena,
            header.sizes_and_offsets[0] != MAX_WORKER_SLOTS
            or arena.size != _WORKER_SLOTS_OFFSET + MAX_WORKER_SLOTS * _WORKER_SLOT_BYTES,
        )
        return WorkerTable(arena)

    @property
    def latest_command_number(self) -> int:
        """A counter that the supervisor increments to make the workers reread this table."""
        return self.arena.u32(_COMMANDS_VERSION_OFFSET)

    # -- written by the supervisor -----------------------------------------------------------------

    def increment_command_number(self) -> int:
        """Increment this table's change counter, which makes all workers reread the supervisor's
        commands. Return the new value.
        """
        version = self.latest_command_number + 1 & 0xFFFFFFFF
        self.arena.put_u32(_COMMANDS_VERSION_OFFSET, version)
        return version

    def init_slot(self, worker_slot: int, generation: int, command: WorkerCommand) -> None:
        """Initialise a slot of the table for a new worker and set the worker's first command.

        `generation` is a number shared by all workers that were started together. It distinguishes
        them from the workers that they replace.
        """
        offset = _slot_offset(worker_slot)
        self.arena.put_u32(offset + _WORKER_GENERATION_OFFSET, generation)
        self.arena.put_u32(offset + _ACTIVE_CALLS_OFFSET, 0)
        self.arena.put_u64(offset + _RETAINED_LISTENER_MASK_OFFSET, 0)
        self.arena.put_u64(offset + _SOCKET_DROP_BASELINE_OFFSET, _SOCKET_DROP_BASELINE_UNSET)
        self.reset_lifecycle_phase(worker_slot)
        self.set_command(worker_slot, command)

    def reset_lifecycle_phase(self, worker_slot: int) -> None:
        """Reset a worker's slot for a newly started worker process.

        The lifecycle phase becomes `BEGINNING`, and all of the supervisor's commands so far count
        as acknowledged.
        """
        offset = _slot_offset(worker_slot)
        self.arena.put_u32(offset + _WORKER_PHASE_OFFSET, WorkerPhase.BEGINNING)
        self.arena.put_u32(offset + _ACKED_COMMANDS_VERSION_OFFSET, self.latest_command_number)

    def set_command(self, worker_slot: int, command: WorkerCommand) -> None:
        """Set what the supervisor tells a worker to do, such as serve, drain or exit."""
        self.arena.put_u32(_slot_offset(worker_slot) + _WORKER_COMMAND_OFFSET, command)

    def set_stopping(self) -> None:
        """Flag that the whole server is shutting down. Workers may then exit without waiting for retransmissions."""
        self.arena.put_u32(_IS_STOPPING_OFFSET, 1)

    def set_listeners_of_draining_worker(self, worker_slot: int, listeners: int) -> None:
        """Set which listening sockets a draining worker must continue to read.

        `listeners` is a bit mask that uses that worker's own listener indexes.
        """
        self.arena.put_u64(_slot_offset(worker_slot) + _RETAINED_LISTENER_MASK_OFFSET, listeners)

    # -- written by the worker ---------------------------------------------------------------------

    def report_phase(self, worker_slot: int, phase: WorkerPhase, active_calls: int = 0) -> None:
        """Tell the supervisor a worker's lifecycle phase, such as serving or draining, and its
        number of active calls.
        """
        self.arena.put_u32(_slot_offset(worker_slot) + _ACTIVE_CALLS_OFFSET, min(active_calls, 0xFFFFFFFF))
        self.arena.put_u32(_slot_offset(worker_slot) + _WORKER_PHASE_OFFSET, phase)

    def set_socket_drop_baseline(self, worker_slot: int, drop_count: int) -> None:
        """Store the number of datagrams that the kernel had dropped on a worker's sockets so far.

        Later drops are counted relative to this baseline. If the worker is killed, its successor
        continues from this value.
        """
        self.arena.put_u64(_slot_offset(worker_slot) + _SOCKET_DROP_BASELINE_OFFSET, drop_count & _MASK64)

    def last_kernel_drop_count(self, worker_slot: int) -> int | None:
        """Return the kernel's count of dropped datagrams on a worker's sockets as it was last
        stored, or None if it never was. New drops are counted relative to this value.
        """
        baseline = self.arena.u64(_slot_offset(worker_slot) + _SOCKET_DROP_BASELINE_OFFSET)
        if baseline == _SOCKET_DROP_BASELINE_UNSET:
            return None
        return baseline if baseline < _SOCKET_DROP_BASELINE_UNSET else baseline - _MASK64 - 1

    def announce_job_handover(self, worker_slot: int) -> None:
        """Tell workers of release 1.4, which a rollback starts, that this one passes a call's jobs on."""
        self.arena.put_u32(_slot_offset(worker_slot) + _JOB_HANDOVER_OFFSET, self.generation(worker_slot))

    def acknowledge_supervisor_commands(self, worker_slot: int, version: int) -> None:
        """Tell the supervisor that a worker has applied this table's changes up to `version`."""
        self.arena.put_u32(_slot_offset(worker_slot) + _ACKED_COMMANDS_VERSION_OFFSET, version)

    # -- read by any process -----------------------------------------------------------------------

    def get_supervisor_command(self, worker_slot: int) -> WorkerCommand:
        """Return what the supervisor currently tells a worker to do, such as serve, drain or exit."""
        return WorkerCommand(self.arena.u32(_slot_offset(worker_slot) + _WORKER_COMMAND_OFFSET))

    @property
    def is_stopping(self) -> bool:
        """True if the server is shutting down."""
        return self.arena.u32(_IS_STOPPING_OFFSET) != 0

    def lifecycle_phase(self, worker_slot: int) -> WorkerPhase:
        """Return the lifecycle phase, such as serving or draining, that a worker has last reported."""
        return WorkerPhase(self.arena.u32(_slot_offset(worker_slot) + _WORKER_PHASE_OFFSET))

    def last_acknowledged_command_number(self, worker_slot: int) -> int:
        """Return the last `latest_command_number` that a worker has acknowledged.

        The worker has applied all of the supervisor's commands up to that version.
        """
        return self.arena.u32(_slot_offset(worker_slot) + _ACKED_COMMANDS_VERSION_OFFSET)

    def active_calls(self, worker_slot: int) -> int:
        """Return the number of calls that a draining worker still has."""
        return self.arena.u32(_slot_offset(worker_slot) + _ACTIVE_CALLS_OFFSET)

    def listener_mask_of_draining_worker(self, worker_slot: int) -> int:
        """Return the bit mask of the listening sockets that a draining worker must continue to read."""
        return self.arena.u64(_slot_offset(worker_slot) + _RETAINED_LISTENER_MASK_OFFSET)

    def generation(self, worker_slot: int) -> int:
        """Return a worker's generation, which distinguishes old workers from their replacements.

        Workers that were started together have the same generation number. The value is meaningless
        for an empty slot.
        """
        return self.arena.u32(_slot_offset(worker_slot) + _WORKER_GENERATION_OFFSET)

    def list_states(self) -> dict[int, tuple[WorkerCommand, WorkerPhase]]:
        """Return the command and the phase of each slot that has a worker."""
        words = memoryview(self.arena.copy(_WORKER_SLOTS_OFFSET, MAX_WORKER_SLOTS * _WORKER_SLOT_BYTES)).cast("I")
        commands = words[_WORKER_COMMAND_OFFSET // 4 :: _WORKER_SLOT_BYTES // 4]
        slots = compress(range(MAX_WORKER_SLOTS), commands)
        return {slot: (self.get_supervisor_command(slot), self.lifecycle_phase(slot)) for slot in slots}

    def active_slots(self) -> list[int]:
        """Return the slots whose workers handle calls, including those that are draining."""
        return self._active_and_draining_slots()[1]

    def serving_slots(self) -> list[int]:
        """Return the slots of the workers that have not been replaced, which get all new work."""
        replaced = (WorkerCommand.DRAIN, WorkerCommand.DRAIN_WITHOUT_NEW_MESSAGES)
        return [slot for slot in self.active_slots() if self.get_supervisor_command(slot) not in replaced]

    def draining_slots(self) -> list[int]:
        """Return the slots of the workers that take no new calls but finish their active ones."""
        return self._active_and_draining_slots()[2]

    def _active_and_draining_slots(self) -> tuple[int, list[int], list[int]]:
        version = self.latest_command_number
        if self._cached_active_and_draining_slots[0] != version:
            commands = [self.get_supervisor_command(worker_slot) for worker_slot in range(MAX_WORKER_SLOTS)]
            running = [
                worker_slot
                for worker_slot, command in enumerate(commands)
                if command in _COMMANDS_OF_WORKERS_HANDLING_CALLS
            ]
            draining = [worker_slot for worker_slot in running if commands[worker_slot] is WorkerCommand.DRAIN]
            self._cached_active_and_draining_slots = version, running, draining
        return self._cached_active_and_draining_slots


def _slot_offset(worker_slot: int) -> int:
    if not 0 <= worker_slot < MAX_WORKER_SLOTS:
        raise ShmError(f"there is no worker slot {worker_slot}")
    return _WORKER_SLOTS_OFFSET + worker_slot * _WORKER_SLOT_BYTES
