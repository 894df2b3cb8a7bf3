"""Worker generations: replacing all workers without losing a call or a datagram.

Any change to the worker count, the listening addresses or the program starts new workers. They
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
from proxy.shm.worker_table import PLACES, WorkerCommand, WorkerPhase
from workers.runtime.child import BOOT_DEADLINE_S, ChildSpec
from workers.runtime.log_levels import FIRST_WORKER_ROW
from workers.settings.value_types import Endpoint
from workers.supervisor.slots import FOREVER, Children, Generation, GenerationStep, Slot
from workers.system.wakeups import add_to

if TYPE_CHECKING:
    from workers.supervisor.resources import Resources
    from workers.supervisor.system import System

MOST_WORKERS: Final = 64  # per generation, the maximum of [workers] udp
MOST_LEAVING: Final = 8  # draining generations; each may take minutes to finish
SWITCH_S: Final = 1.0  # time for old workers to publish their calls before the switch is forced
CLOSE_S: Final = 2.0  # time for all processes to stop sending to a closing generation
AFTER_RINGING_S: Final = 60.0  # added to Timer C: time an answered or cancelled call still needs
LOOK_S: Final = 0.002
LOOK_LEAVING_S: Final = 0.1


class Generations:
    """Manages the serving, draining and incoming generations of workers.

    Worker slots are added to and removed from the supervisor's child list only here.
    """

    def __init__(
        self,
        resources: Resources,
        system: System,
        children: Children,
        spawn: Callable[[Slot], None],
    ) -> None:
        self._resources = resources
        self._places = resources.tables.places
        self._log = resources.log
        self._system = system
        self._slots = children.slots
        self._spawn = spawn
        *self.leaving, self.serving = children.generations
        self.coming: Generation | None = None
        self.numbers = max(each.number for each in children.generations)
        self.wanted = len(self.serving.slots)
        self._holds = False
        self.failure = ""  # why the last incoming generation was abandoned

    # -- queries -----------------------------------------------------------------------------------

    @property
    def all(self) -> list[Generation]:
        """All generations: draining, serving and incoming."""
        return [*self.leaving, self.serving, *([self.coming] if self.coming else [])]

    @property
    def idle(self) -> bool:
        """True if a new generation can be started now."""
        room = PLACES - sum(len(each.slots) for each in self.all) >= MOST_WORKERS
        return self.coming is None and room and len(self.leaving) < MOST_LEAVING

    @property
    def ready(self) -> bool:
        """True if every worker of the incoming generation is ready to take over."""
        slots = self.coming.slots if self.coming is not None else []
        return bool(slots) and all(slot.pid and self._places.phase(slot.index) for slot in slots)

    def is_coming(self, slot: Slot) -> bool:
        """Return True if a slot belongs to the incoming generation."""
        return self.coming is not None and slot.generation == self.coming.number

    @property
    def empty(self) -> bool:
        """True if all workers have seen the shutdown command and have nothing in progress."""
        places = self._places
        return all(
            places.phase(slot.index) is WorkerPhase.EMPTY
            and places.seen(slot.index) >= self.serving.version
            for each in self.all
            for slot in each.living
        )

    def due(self, now: float) -> float:
        """Return the latest time at which `tick` must be called again."""
        if self.coming is not None:
            return now + LOOK_S
        return now + LOOK_LEAVING_S if self.leaving else FOREVER

    # -- starting a generation ---------------------------------------------------------------------

    def renew(
        self, why: str, count: int, endpoints: tuple[Endpoint, ...], hold: bool = False
    ) -> None:
        """Start a new generation of workers; with `hold`, it waits for `switch()` once ready.

        Raises `SipherdError`, with nothing changed, if its sockets or files cannot be opened.
        """
        number, now = self.numbers + 1, self._system.now()
        places = self._free_places(count)
        try:
            self._resources.make_room(endpoints, places)
        except SipherdError:
            self._resources.give_back(self._endpoints())
            raise
        spec = self.serving.slots[0].spec
        slots = [worker_slot(spec, place, number, index) for index, place in enumerate(places)]
        coming = Generation(
            number, endpoints, slots, GenerationStep.PREPARING, now + BOOT_DEADLINE_S
        )
        for slot in slots:
            slot.respawn_at = now  # retried if the fork below fails
            self._places.enter(slot.index, number, WorkerCommand.PREPARE)
        self._slots += slots
        self.coming, self.numbers, self.failure, self._holds = coming, number, "", hold
        self.wanted = len(slots)  # later requests change the count from here
        self._log.notice("workers starting", generation=number, workers=len(slots), why=why)
        for slot in slots:
            self._spawn(slot)

    def _free_places(self, count: int) -> list[int]:
        taken = {slot.index for each in self.all for slot in each.slots}
        return [place for place in range(PLACES) if place not in taken][:count]

    def _endpoints(self) -> set[Endpoint]:
        return {endpoint for each in self.all for endpoint in each.endpoints}

    def abandon(self, reason: str) -> None:
        """Abandon the incoming generation; the serving one continues."""
        coming = self.coming
        assert coming is not None
        self.leaving.append(coming)
        self.coming, self.failure, self.wanted = None, reason, len(self.serving.slots)
        coming.endpoints = ()
        self._log.error("new workers aborted", generation=coming.number, reason=reason)
        self._dismiss(coming, self._system.now())
        self._resources.give_back(self._endpoints())

    # -- the hand-over -----------------------------------------------------------------------------

    def switch(self) -> None:
        """Start the hand-over from the serving to the incoming generation, unless already
        started.
        """
        old, coming = self.serving, self.coming
        if coming is None or coming.step is not GenerationStep.PREPARING:
            return
        kept = set(coming.endpoints)
        for slot in old.slots:
            left = [number for number, one in enumerate(old.endpoints) if one not in kept]
            slot.leaving, slot.respawn_at = True, None
            self._places.leave_listeners(slot.index, sum(1 << number for number in left))
            self._places.order(slot.index, WorkerCommand.DRAIN)
        for each in self.leaving:
            again = [number for number, one in enumerate(each.endpoints) if one in kept]
            for slot in each.slots:
                listeners = self._places.listeners(slot.index)
                for number in again:
                    listeners &= ~(1 << number)
                self._places.leave_listeners(slot.index, listeners)
        for slot in coming.slots:
            slot.ever_up = True  # no way back now: a worker that exits is restarted
        coming.version = self.announce()
        coming.step = GenerationStep.TAKING_OVER
        coming.deadline = self._system.now() + SWITCH_S

    def _complete(self, now: float, order: WorkerCommand = WorkerCommand.SERVE) -> None:
        """Finish the hand-over: the new workers read the sockets and the old ones drain."""
        old, new = self.serving, self.coming
        assert new is not None
        self._resources.bind_sockets(len(new.slots))
        self._resources.tables.shards.spread([slot.index for slot in new.slots])
        for slot in new.slots:
            self._places.order(slot.index, order)
        self.announce()
        self._resources.keep_sockets()
        ringing_s = self._resources.config.limits.timer_c_seconds
        deadline = now + ringing_s + AFTER_RINGING_S
        self.leaving.append(old)
        old.step, old.deadline = GenerationStep.DRAINING, deadline
        new.step, new.deadline = GenerationStep.SERVING, FOREVER
        self.serving, self.coming = new, None
        self._log.notice("workers serving", generation=new.number, workers=len(new.slots))

    # -- timers ------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Advance the incoming and the draining generations."""
        coming = self.coming
        if coming is not None:
            self._bring(coming, now)
        elif not self.idle:
            self.leaving[0].deadline = min(self.leaving[0].deadline, now)
        for each in list(self.leaving):
            self._see_off(each, now)

    def follow(self) -> None:
        """Start a new generation if the requested worker count differs from the current one."""
        if self.wanted == len(self.serving.slots) or not self.idle:
            return
        try:
            self.renew(
                f"worker count changed to {self.wanted}", self.wanted, self.serving.endpoints
            )
        except SipherdError as error:
            self.wanted = len(self.serving.slots)
            self._log.error("new workers aborted", generation=self.numbers + 1, reason=error)

    def want(self, more: int) -> None:
        """Change the requested worker count by `more`, within 1 and `MOST_WORKERS`."""
        self.wanted = max(1, min(self.wanted + more, MOST_WORKERS))

    def _bring(self, coming: Generation, now: float) -> None:
        if coming.step is GenerationStep.TAKING_OVER:
            if self._is_seen(coming.version) or now >= coming.deadline:
                self._complete(now)
        elif self.ready and not self._holds:
            self.switch()
        elif now >= coming.deadline and not self.ready:
            self.abandon(f"not ready within {BOOT_DEADLINE_S:.0f} s")

    def _see_off(self, going: Generation, now: float) -> None:
        if not going.living:
            self._finish(going)
        elif going.step is GenerationStep.DRAINING:
            phases = {self._places.phase(slot.index) for slot in going.living}
            if phases == {WorkerPhase.EMPTY} or now >= going.deadline:
                self._close(going, now)
        elif going.step is GenerationStep.CLOSING:
            if self._is_seen(going.version) or now >= going.deadline:
                self._dismiss(going, now)
        # abandoned, but the exit command was not sent
        elif going.step is not GenerationStep.LEAVING:
            self._dismiss(going, now)
        elif now >= going.deadline:
            for slot in going.living:
                self._system.kill(slot.pid, signal.SIGKILL)
            going.deadline = FOREVER

    def _close(self, going: Generation, now: float) -> None:
        live = sum(self._places.live(slot.index) for slot in going.living)
        for slot in going.living:
            self._places.order(slot.index, WorkerCommand.CLOSE)
        going.version = self.announce()
        going.step, going.deadline = GenerationStep.CLOSING, now + CLOSE_S
        if live:
            self._log.warning(
                "workers stop with calls in progress", generation=going.number, calls=live
            )

    def _dismiss(self, going: Generation, now: float) -> None:
        for slot in going.slots:
            slot.leaving, slot.respawn_at = True, None
            self._places.order(slot.index, WorkerCommand.LEAVE)
        self.announce()
        going.step, going.deadline = GenerationStep.LEAVING, now + going.slots[0].spec.grace_s

    def _finish(self, gone: Generation) -> None:
        """Remove a generation whose workers have all exited; safe to repeat after a failure."""
        gone.endpoints = ()
        for slot in gone.slots:
            if slot in self._slots:
                self._slots.remove(slot)
            fd, slot.stop_fd = slot.stop_fd, -1
            if fd >= 0:
                os.close(fd)
        self.announce()
        self._resources.give_back(self._endpoints())
        self.leaving.remove(gone)
        self._log.notice("old workers exited", generation=gone.number)

    # -- shutdown ----------------------------------------------------------------------------------

    def refuse(self, now: float) -> None:
        """Begin shutdown: make all workers reject new requests."""
        if self.coming is not None and self.coming.step is GenerationStep.TAKING_OVER:
            self._complete(now, WorkerCommand.REFUSE)
        elif self.coming is not None:
            self.abandon("the server is stopping")
        self._places.stop()
        for slot in self.serving.slots:
            self._places.order(slot.index, WorkerCommand.REFUSE)
        self.serving.version = self.announce()

    def dismiss(self) -> None:
        """Tell all workers to exit because the server is stopping."""
        for each in self.all:
            for slot in each.slots:
                self._places.order(slot.index, WorkerCommand.LEAVE)
        self.announce()

    def announce(self) -> int:
        """Publish the workers' commands, mark exited workers as gone and wake the rest.

        Returns the new version of the worker table.
        """
        for each in self.all:
            for slot in each.slots:
                if slot.leaving and not slot.pid:
                    self._places.order(slot.index, WorkerCommand.GONE)
        version = self._places.announce()
        for each in self.all:
            for slot in each.living:
                ring(slot)
        return version

    def _is_seen(self, version: int) -> bool:
        """Return True if all serving and draining workers have seen this worker table version."""
        return all(
            self._places.seen(slot.index) >= version
            for each in (*self.leaving, self.serving)
            if each.step is not GenerationStep.LEAVING
            for slot in each.living
        )


def worker_slot(spec: ChildSpec, place: int, generation: int, number: int) -> Slot:
    """Create the slot for worker `number` of a generation, at worker index `place`."""
    return Slot(spec, place, FIRST_WORKER_ROW + place, generation=generation, number=number)


def ring(slot: Slot) -> None:
    """Wake a child process so that it reads its commands."""
    if slot.stop_fd >= 0:
        add_to(slot.stop_fd)


def first_children(specs: list[ChildSpec], endpoints: tuple[Endpoint, ...]) -> Children:
    """Create the initial slot of every child; process table row 0 is the supervisor's."""
    others = [
        (spec, index) for spec in specs if not spec.reads_sockets for index in range(spec.count)
    ]
    workers = [
        worker_slot(spec, place, 1, place)
        for spec in specs
        if spec.reads_sockets
        for place in range(spec.count)
    ]
    slots = [Slot(spec, index, row) for row, (spec, index) in enumerate(others, 1)]
    first = Generation(1, endpoints, workers, GenerationStep.SERVING)
    return Children([*slots, *workers], [first])
