"""Tests for worker generations, including every pair of signals at every point in time."""

from __future__ import annotations

import gc
import marshal
import signal
from collections.abc import Iterator
from itertools import product
from types import SimpleNamespace
from typing import Any, Final

import pytest

from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerPhase
from tests.support.workers.sockets import is_open
from tests.unit.workers.supervisor.simulated_system import System
from workers.runtime.revision import ConfigRevision
from workers.settings.node import ListenSettings
from workers.settings.value_types import Endpoint
from workers.supervisor.generations import MAX_DRAINING_GENERATIONS, RollingWorkerRestart
from workers.supervisor.process import HEARTBEAT_CHECK_INTERVAL_S
from workers.supervisor.slots import ChildProcesses, WorkerGenerationState

OTHER: Final = Endpoint("127.0.0.2", 5060)


@pytest.fixture
def system() -> Iterator[System]:
    instance = System()
    yield instance
    instance.world.close()


def worker_indexes_of(system: System) -> list[int]:
    return [slot.index for slot in system.generations.serving_generation.slots]


def test_worker_count_is_clamped_to_valid_range(system):
    for more, expected in ((99, 64), (-99, 1)):
        system.generations.adjust_target_worker_count(more)
        assert system.generations.target_worker_count == expected


def test_single_worker_is_replaced_like_several(system):
    remove_worker, more = system.send(signal.SIGTTOU), system.send(signal.SIGTTIN)
    script = [remove_worker, *system.passes(9), more, *system.passes(9), system.send(signal.SIGTERM)]
    assert system.run(*script) == 0
    assert (len(worker_indexes_of(system)), system.count_logged("workers starting")) == (2, 2)


def test_slow_exiting_worker_does_not_delay_datagrams(system):
    system.lingering = {1}
    more = [system.send(signal.SIGTTIN), *system.passes(2)]
    assert system.run(*more, *more, system.send(signal.SIGTERM)) == 0
    assert system.count_logged("workers serving") == 2
    assert system.longest_unread <= 0.5


def test_dead_old_worker_does_not_starve_systemd_watchdog(system):
    """Its slot remains as long as a call is ringing at another worker of its generation."""
    watchdog_times: list[float] = []
    system.property.systemd_notifier.watchdog_ping_interval_s = 2.0
    system.property.systemd_notifier.notify_watchdog = lambda: watchdog_times.append(system.machine.clock)
    system.calls = {1: 1}
    kill = lambda: system.kill_random_worker(lambda: system.generations.draining_generations[0])  # noqa: E731
    script = [system.send(signal.SIGTTIN), *system.passes(2), kill, *system.passes(4), watchdog_times.clear]
    assert system.run(*script, *system.passes(8), system.send(signal.SIGQUIT)) == 0
    assert len(watchdog_times) >= 4


def test_worker_that_exits_during_handover_is_replaced(system):
    system.mute = {1003, 1004, 1005}
    assert system.run(system.send(signal.SIGTTIN), *system.passes(20), system.send(signal.SIGTERM)) == 0
    assert system.machine.forks == 3 + 3 + 3
    assert len(worker_indexes_of(system)) == 3
    assert not system.count_logged("giving up")


def revision(count: int | None, *endpoints: Endpoint) -> ConfigRevision:
    listen = SimpleNamespace(udp=endpoints)
    fields_set = frozenset() if count is None else frozenset({"udp"})
    workers = SimpleNamespace(
        udp=count, model_fields_set=fields_set, slow_seconds=3.0, hang_seconds=10.0, drain_seconds=20.0
    )
    limits = SimpleNamespace(timer_c_seconds=181)
    return ConfigRevision(SimpleNamespace(listen=listen, workers=workers, limits=limits), marshal.dumps("policy"))  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def any_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.supervisor.reload.changed_settings", lambda old, new: [])


def test_reload_without_worker_count_keeps_count_set_by_signal(system):
    system.verdict = revision(None, *system.generations.serving_generation.endpoints)
    script = [system.send(signal.SIGTTIN), *system.passes(5), system.send(signal.SIGHUP)]
    assert system.run(*script, *system.passes(5), system.send(signal.SIGTERM)) == 0
    assert len(worker_indexes_of(system)) == 3
    assert system.count_logged("workers serving") == 2


@pytest.mark.parametrize(("count", "last"), [(2, "reloaded"), (3, "old workers exited")])
def test_reload_proceeds_as_soon_as_children_are_ready(system, count, last):
    """Children do not wake the supervisor, so it must poll faster than it checks for hangs."""

    def live() -> None:
        system.step_children()
        if system.count_logged("reloaded") and system.generations.starting_generation:
            unread.append(system.machine.clock - waits[-1])
        if system.property.done["all woken"]:  # woken by the revision offer
            waits.append(system.machine.clock)
        if system.count_logged(last):
            system.machine.signals.append(signal.SIGQUIT)

    waits: list[float] = []
    unread: list[float] = [0.0]
    system.verdict = revision(count, *system.generations.serving_generation.endpoints)
    system.machine.at_each_wait = live
    assert system.run(system.send(signal.SIGHUP)) == 0
    assert len(worker_indexes_of(system)) == count
    assert (waits[-1] - waits[0] < HEARTBEAT_CHECK_INTERVAL_S, max(unread) < 0.01) == (True, True)


def test_signal_storm_leaves_limited_number_of_generations(system):
    system.calls = dict.fromkeys(range(MAX_WORKER_SLOTS), 1)
    peak = 0

    def observe() -> None:
        nonlocal peak
        peak = max(peak, len(system.generations.draining_generations))

    pause = [*system.passes(1), observe]
    storm = [system.send(signal.SIGTTIN), *pause, system.send(signal.SIGTTOU), *pause] * 20
    assert system.run(*storm, system.send(signal.SIGTERM)) == 0
    assert peak == MAX_DRAINING_GENERATIONS
    exited = [line for line in system.property.count_logged if line.startswith("old workers exited")]
    assert exited[:20] == [f"old workers exited {{'generation': {n}}}" for n in range(1, 21)]


def test_new_generation_starts_only_with_space_for_maximum_workers(system):
    generations = system.generations
    # Of 192 worker positions, two are taken and 64 are required.
    for others, is_idle in (([126], True), ([127], False), ([1] * 7, True), ([1] * 8, False)):
        generations.draining_generations = [SimpleNamespace(slots=range(count)) for count in others]
        assert generations.can_start_generation == is_idle
    generations.adjust_target_worker_count(1), generations.apply_target_worker_count()
    assert (generations.starting_generation, generations.target_worker_count) == (None, 3), (
        "the new generation has to wait"
    )


def test_old_workers_keep_reading_addresses_that_new_ones_lack(system):
    def reload(*hosts: int) -> list[Any]:
        expected = revision(1, *(Endpoint(f"127.0.0.{host}", 5060) for host in hosts))
        write = lambda: setattr(system, "verdict", expected)  # noqa: E731
        observe = lambda: read.append(system.worker_table.listener_mask_of_draining_worker(2))  # noqa: E731
        return [write, system.send(signal.SIGHUP), *system.passes(2), observe]

    read: list[int] = []
    system.calls = dict.fromkeys(range(MAX_WORKER_SLOTS), 1)
    script = [*reload(2, 3, 4, 5), *reload(6, 3), *reload(2, 5), *reload(7)]

    def first_ones_end() -> None:
        system.generations.start_generation("a reload", 1, (Endpoint("127.0.0.8", 5060),), revision(1, OTHER))
        system.calls |= {0: 0, 1: 0}

    assert system.run(*script, first_ones_end, *system.passes(2), system.send(signal.SIGQUIT)) == 0
    assert read[1:] == [0b1101, 0b0100, 0b0100]
    assert system.property.used == {Endpoint(f"127.0.0.{host}", 5060) for host in range(2, 9)}


def test_call_at_old_worker_may_ring_until_timer_c(system):
    system.property.config.limits.timer_c_seconds, system.calls, exit_counts = 30, {1: 1}, []
    observe = [*system.passes(2), lambda: exit_counts.append(system.count_logged("old workers exited"))]
    script = [system.send(signal.SIGTTIN), *observe, system.world.later(85), *observe, *observe, *observe]
    assert (system.run(*script, system.send(signal.SIGTERM)), exit_counts[:2], exit_counts[3]) == (0, [0, 0], 1)


def test_new_generation_is_not_ready_while_a_worker_is_dead(system):
    generations = system.generations
    generations.start_generation("a reload", 2, (OTHER,), revision(1, OTHER))
    system.step_children()
    generations.tick(1e6)
    assert generations.is_new_generation_ready, "waiting for the handover does not time out"
    generations.starting_generation.slots[1].pid = 0
    assert not generations.is_new_generation_ready


def test_generation_numbers_after_upgrade_skip_abandoned_ones(system):
    generations = system.generations
    for _ in range(2):
        generations.start_generation("a signal", 3, (OTHER,))
        generations.abandon_new_generation("workers failed")
    family = ChildProcesses(system.supervisor.child_process_slots, generations.all_generations)
    after = RollingWorkerRestart(system.property, system.machine, family, id)
    assert (after.target_worker_count, after.serving_generation.number, after.draining_generations) == (
        2,
        1,
        generations.draining_generations,
    )
    system.property.no_room = True
    after.adjust_target_worker_count(1), after.apply_target_worker_count()
    assert system.property.count_logged[-1].startswith("new workers aborted {'generation': 4,")
    system.property.no_room = False
    after.start_generation("upgrade", 1, (OTHER,))
    assert after.starting_generation.number == 4


def test_exited_workers_leak_no_descriptors(system):
    fds: list[int] = []
    record_fds = lambda: fds.extend(system.world.stop_fds)  # noqa: E731
    more, stop = system.send(signal.SIGTTIN), system.send(signal.SIGTERM)
    assert system.run(record_fds, more, *system.passes(3), stop) == 0
    assert [*map(is_open, fds)] == [True, False, False]


def test_sigterm_drains_calls_until_drain_timeout():
    moved_address = "192.0.2.1"  # an address that has moved to another node, so no response could be sent
    for host, hang_up_s, expected_s in (("127.0.0.1", 3.0, 3.0), ("::1", 100.0, 20.0), (moved_address, 9, 0)):
        system = System()
        system.property.config.listen = ListenSettings(udp=(Endpoint(host, 5060),))
        system.calls = {0: 1}
        end = system.machine.clock + hang_up_s

        def hang_up(system: System = system, end: float = end) -> None:
            system.step_children()
            if system.machine.clock >= end:
                system.calls.clear()

        system.machine.at_each_wait = hang_up
        started_at = system.machine.clock
        assert system.run(system.send(signal.SIGTERM)) == 0
        assert system.machine.clock - started_at == pytest.approx(expected_s, abs=0.6)
        system.world.close()


def test_no_worker_is_stopped_before_it_has_seen_the_shutdown(system):
    """Otherwise requests that the worker has not read yet would get no response."""
    slots, worker_table = system.generations.serving_generation.slots, system.worker_table
    for slot in slots:
        slot.pid = 1_000 + slot.index
        worker_table.report_phase(slot.index, WorkerPhase.EMPTY)
        worker_table.acknowledge_supervisor_commands(slot.index, worker_table.latest_command_number)
    assert system.generations.are_all_workers_drained
    assert not worker_table.is_stopping
    system.generations.reject_new_requests(100.0)
    assert worker_table.is_stopping
    assert [worker_table.get_supervisor_command(slot.index) for slot in slots] == [
        WorkerCommand.REJECT_NEW_REQUESTS
    ] * 2
    for slot in slots:
        assert not system.generations.are_all_workers_drained
        worker_table.acknowledge_supervisor_commands(slot.index, worker_table.latest_command_number)
    assert system.generations.are_all_workers_drained
    worker_table.report_phase(slots[1].index, WorkerPhase.SERVING)
    assert not system.generations.are_all_workers_drained


EVENTS: Final = ("HUP", "HUP to others", "TTIN", "TTOU", "USR1", "kill old", "kill new", "TERM")
SECOND_EVENTS: Final = (*EVENTS, "QUIT")


def event_step(system: System, event: str) -> None:
    generations = system.generations
    if event.startswith("HUP"):
        others = revision(3, OTHER)
        system.verdict = others if event == "HUP to others" else revision(2, Endpoint("127.0.0.1", 5060))
        system.send(signal.SIGHUP)()
    elif event == "kill old":
        system.kill_random_worker(
            lambda: generations.draining_generations[0] if generations.draining_generations else None
        )
        system.kill_random_worker(lambda: generations.serving_generation)
    elif event == "kill new":
        system.kill_random_worker(lambda: generations.starting_generation or generations.serving_generation)
    else:
        system.send(getattr(signal, f"SIG{event}"))()


@pytest.mark.slow
@pytest.mark.parametrize("first", EVENTS)
def test_every_pair_of_events_at_every_moment(first):
    steps_seen: set[Any] = set()
    for second, delay_steps in product(SECOND_EVENTS, range(14)):
        system = System()
        system.property.log_output.sink.reopen = lambda: ""
        system.calls = {0: 1} if delay_steps % 2 else {}

        def observe(system: System = system) -> None:
            starting = system.generations.starting_generation
            steps_seen.add(starting.state if starting else None)
            steps_seen.update(generation.state for generation in system.generations.draining_generations)

        def hang_up(system: System = system) -> None:
            system.calls.clear()

        status = system.run(
            lambda system=system: event_step(system, first),
            *[observe] * delay_steps,
            lambda system=system, second=second: event_step(system, second),
            *[observe] * 20,
            hang_up,
            *system.passes(8),
            system.send(signal.SIGTERM),
        )
        assert status == 0, (second, delay_steps, system.property.count_logged)
        assert not system.machine.running, (second, delay_steps)
        commands = {system.worker_table.get_supervisor_command(index) for index in range(MAX_WORKER_SLOTS)}
        assert commands <= {WorkerCommand.NO_WORKER, WorkerCommand.EXIT}, (second, delay_steps)
        system.world.close()
    gc.collect()  # free the shared memory mappings
    if first == "TTIN":
        assert {
            WorkerGenerationState.PREPARING,
            WorkerGenerationState.REPLACING_OLD_WORKERS,
            WorkerGenerationState.DRAINING,
            WorkerGenerationState.EXITING,
        } <= steps_seen


class MemoryFaultInjector:
    """Fault injector: the n-th call to a supervisor resource raises MemoryError."""

    def __init__(self, system: System, fails: int) -> None:
        self.left = fails
        resources = system.property
        resources.tables.worker_table = system.generations._worker_table = self.guarded(system.worker_table)
        resources.tables.worker_by_call_id_shard = self.guarded(resources.tables.worker_by_call_id_shard)
        for name in (
            "open_worker_sockets_and_files",
            "close_unused_sockets",
            "bind_sockets",
            "steer_calls",
            "store_sockets_in_systemd",
            "open_stop_eventfd",
        ):
            setattr(resources, name, self.failing(getattr(resources, name)))
        for name in ("info", "notice", "warning"):
            setattr(resources.log, name, self.failing(getattr(resources.log, name)))
        system.machine.fork = self.failing(system.machine.fork)  # type: ignore[method-assign]

    def failing(self, call: Any) -> Any:
        def counted(*args: Any, **options: Any) -> Any:
            self.left -= 1
            if self.left == 0:
                raise MemoryError
            return call(*args, **options)

        return counted

    def guarded(self, whole: Any) -> Any:
        scarce = self

        class Guarded:
            def __getattr__(self, name: str) -> Any:
                attribute = getattr(whole, name)
                return scarce.failing(attribute) if callable(attribute) else attribute

        return Guarded()


def test_new_generation_takes_over_despite_any_single_failure():
    left = fails = 0
    while left <= 0:
        system, fails = System(), fails + 1
        observed: list[Any] = []

        def begin(system: System = system, fails: int = fails) -> None:
            system.scarce = MemoryFaultInjector(system, fails)
            system.machine.signals.append(signal.SIGTTIN)

        def observe(system: System = system, observed: list[Any] = observed) -> None:
            generations, slots = system.generations, system.supervisor.child_process_slots
            left = system.scarce.left
            system.scarce.left = 0
            pids = {slot.pid for slot in slots}
            observed.append((left, generations.starting_generation, generations.draining_generations, len(slots)))
            observed.append((len(generations.serving_generation.running_workers), pids == {*system.machine.running}))

        script = [begin, *system.steps(20), *system.passes(20), observe, system.send(signal.SIGTERM)]
        assert system.run(*script) == 0, fails
        (left, *rest), serving = observed
        assert (rest, serving) == ([None, [], 4], (3, True)), fails
        assert system.property.closed == [True]
        system.world.close()
    assert fails > 50
