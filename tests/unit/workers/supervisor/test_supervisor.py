"""The supervisor's decisions over time, on a simulated operating system."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from proxy.limits.counters import LOG_LINES_DROPPED
from tests.unit.workers.supervisor.simulated_system import System, World
from workers.runtime.child import ChildProcessSpec, ExitCode
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW as FIRST_ROW
from workers.supervisor import signals
from workers.supervisor.generations import create_initial_process_slots
from workers.supervisor.process import (
    LOG_FLUSH_INTERVAL_S,
    MAX_FAILED_LOOP_ITERATIONS,
    PAUSE_AFTER_LOOP_ERROR_S,
    Supervisor,
)
from workers.supervisor.slots import ChildProcesses, ProcessExit


@pytest.fixture
def world() -> Iterator[World]:
    instance = World()
    yield instance
    instance.close()


@pytest.fixture
def system() -> Iterator[System]:
    instance = System()
    yield instance
    instance.world.close()


def test_supervisor_heartbeat_is_in_milliseconds(world):
    assert world.run(world.later(60.0)) == 0
    assert world.property.rows.heartbeats[0] >= 160_000


def test_awaited_children_are_forked_before_workers_and_others_after(world):
    specs = [
        ChildProcessSpec("streams", int, process_count=2),
        ChildProcessSpec("worker", int, reads_sip_udp_sockets=True),
        ChildProcessSpec("storage", int, starts_before_workers=True),
    ]
    children = create_initial_process_slots(specs, ())
    world.supervisor = Supervisor(children, world.property, world.machine)
    world.supervisor._spawn_all()
    forked = [(slot.process_title, slot.row) for slot in sorted(children.slots, key=lambda slot: slot.pid)]
    assert forked == [("storage", 3), ("worker 1", FIRST_ROW), ("streams 1", 1), ("streams 2", 2)]


@pytest.mark.parametrize("late", [0, 2])
def test_it_serves_once_every_process_is_up(world, late):
    def others_up() -> None:
        world.property.up = {*world.pids} - {world.pids[late]}

    def observe() -> None:
        running.append(any(line.startswith("running ") for line in world.property.count_logged))

    running: list[bool] = []
    steps = [others_up, observe, observe, world.all_up, lambda: None, observe]
    world.machine.script = [*steps, world.term, world.all_end]
    assert world.supervisor.run() == 0
    assert running == [False, False, True]


def test_watchdog_is_fed_while_all_children_are_alive(world):
    watchdog_times: list[float] = []
    manager = world.property.systemd_notifier
    manager.watchdog_ping_interval_s = 1.5
    manager.notify_watchdog = lambda: watchdog_times.append(world.machine.clock)  # type: ignore[method-assign]
    hangs = [world.silent(2.0, FIRST_ROW)] * 3
    assert world.run(*[world.later(1.0)] * 9, *hangs) == 0
    assert watchdog_times == [102.0, 104.0, 106.0, 108.0, 111.0]


def test_pending_restart_does_not_starve_watchdog(world):
    watchdog_times: list[float] = []
    world.property.systemd_notifier.watchdog_ping_interval_s = 1.5
    world.property.systemd_notifier.notify_watchdog = lambda: watchdog_times.append(world.machine.clock)

    def kill() -> None:
        world.machine.fork_fails = 100
        world.machine.end(world.pids[2], None, signal.SIGKILL)

    assert world.run(kill, *[world.later(1.0)] * 4) == 0
    assert len(watchdog_times) == 2


def test_child_that_starts_slowly_does_not_starve_watchdog(world):
    watchdog_times: list[float] = []
    world.property.systemd_notifier.watchdog_ping_interval_s = 1.5
    world.property.systemd_notifier.notify_watchdog = lambda: watchdog_times.append(world.machine.clock)

    def kill() -> None:
        (slot,) = (slot for slot in world.supervisor.child_process_slots if slot.row == FIRST_ROW)
        world.machine.end(slot.pid, None, signal.SIGKILL)

    assert world.run(kill, *[world.silent(2.0, FIRST_ROW)] * 4) == 0
    assert len(watchdog_times) == 4


def test_worker_killed_after_drain_is_not_replaced_and_stop_is_clean(system):
    """A worker whose replacement had not been forked yet is not replaced either."""

    def relapse() -> None:
        system.supervisor.child_process_slots[1].failures.extend([system.machine.clock] * 7)
        system.machine.end(system.world.pids[1], ExitCode.CRASHED)

    system.lingering, system.calls = {1}, {1: 1}
    more, stop = system.send(signal.SIGTTIN), system.send(signal.SIGTERM)
    assert system.run(relapse, more, *system.passes(2), system.calls.clear, *system.passes(7), stop) == 0
    assert (system.machine.forks, system.machine.sent) == (3 + 3, [(1_001, signal.SIGKILL)])
    assert system.property.closed == [True]


def test_tables_are_not_marked_clean_after_children_were_killed(system):
    assert (system.run(system.send(signal.SIGQUIT)), system.property.closed) == (0, [False])


def test_stopping_writes_every_stop_fd(world):
    assert world.run() == 0
    assert all(os.eventfd_read(fd) for fd in world.stop_fds)


def test_retired_child_is_not_replaced_during_shutdown(world):
    def leave() -> None:
        world.supervisor.child_process_slots[1].exit_deadline = 1e9
        world.machine.end(world.pids[1], ExitCode.OK)

    world.machine.script = [world.all_up, world.term, leave, world.all_end]
    assert world.supervisor.run() == 0
    assert world.machine.forks == 3


def test_replacement_of_retired_child_is_left_alone_while_calls_drain(system):
    def ask() -> None:
        system.supervisor.child_process_slots[0].exit_deadline = system.machine.clock + 1.0

    system.calls = {0: 1}
    assert system.run(ask, system.send(signal.SIGTERM)) == 0
    assert [number for _, number in system.machine.sent] == [signal.SIGKILL]
    assert system.property.closed == [True]


def test_boot_failure_after_startup_is_retried(world):
    def fail() -> None:
        world.machine.end(world.pids[1], ExitCode.BOOT_FAILED)

    def wait() -> None:
        forks.append(world.machine.forks)
        world.machine.clock += 40.0

    forks: list[int] = []
    assert world.run(fail, fail, wait, world.all_up) == 0
    assert (forks, world.machine.forks) == ([4], 5), "only the first retry is immediate"


def test_an_unknown_child_is_ignored(world):
    def stray() -> None:
        world.machine.ended.append(ProcessExit(7, 1))

    assert world.run(stray) == 0
    assert world.machine.forks == 3


def fail_once(world: World, holder: Any, name: str, error: Exception, times: int = 1) -> None:
    """Make a method raise `error` the next `times` times, then work normally."""
    whole, left = getattr(holder, name), [times]

    def failing(*args: Any, **options: Any) -> Any:
        if left[0]:
            left[0] -= 1
            raise error
        return whole(*args, **options)

    setattr(holder, name, failing)


@pytest.mark.parametrize(
    ("error", "logged"),
    [
        (OSError(24, ""), "cannot fork {'what': 'worker 2', 'reason': 'Too many open files'}"),
        (MemoryError(), "cannot fork {'what': 'worker 2', 'reason': 'out of memory'}"),
        (SystemError("x"), "cannot fork {'what': 'worker 2', 'reason': 'possibly out of memory: x'}"),
        (ValueError("?"), "supervisor recovered from error {'error': \"ValueError('?')\""),
    ],
)
def test_fork_is_retried_after_any_error(world, error, logged):
    def kill() -> None:
        fail_once(world, world.property, "open_stop_eventfd", error)
        world.machine.end(world.pids[2], None, signal.SIGKILL)

    def wait() -> None:
        world.machine.clock += 0.11

    assert world.run(kill, wait, wait, world.all_up) == 0
    assert world.machine.forks == 4
    assert sum(line.startswith(logged) for line in world.property.count_logged) == 1


def test_signal_is_handled_in_next_iteration_after_memory_error(world):
    def term() -> None:
        fail_once(world, world.property.systemd_notifier, "notify_stopping", MemoryError(), times=3)
        world.machine.signals = [signal.SIGTERM]

    nothing = [lambda: None] * 3
    world.machine.script = [world.all_up, term, *nothing, world.all_end]
    assert world.supervisor.run() == 0
    assert world.property.closed == [True]
    assert sum(line.startswith("supervisor recovered from error") for line in world.property.count_logged) == 3


@pytest.mark.parametrize("name", ["release_row", "counters"])
def test_child_is_replaced_despite_error_while_recording_exit(world, name):
    def kill() -> None:
        fail_once(world, world.property.rows, name, MemoryError())
        world.machine.end(world.pids[1], None, signal.SIGKILL)

    assert world.run(kill, world.all_up, world.all_up) == 0
    assert world.machine.forks == 4
    assert world.property.closed == [True]


def test_readiness_is_recorded_in_next_iteration_after_error(world):
    fail_once(world, world.property.log, "debug", MemoryError(), times=2)
    world.machine.script = [world.all_up, *[lambda: None] * 2, world.term, world.all_end]
    assert world.supervisor.run() == 0
    assert sum(line.startswith("running ") for line in world.property.count_logged) == 1


@pytest.mark.parametrize("name", ["store_sockets_in_systemd", "count_aors_and_bindings", "notify_ready"])
def test_ready_notification_is_retried_after_error(world, name):
    notifications: list[str] = []
    manager = world.property.systemd_notifier
    manager.notify_ready = notifications.append  # type: ignore[method-assign]
    holder = {"notify_ready": manager, "count_aors_and_bindings": world.property.tables.location}
    fail_once(world, holder.get(name, world.property), name, MemoryError())
    assert world.run(world.later(1.0)) == 0
    assert any(line.startswith("running ") for line in world.property.count_logged)
    assert notifications == ["running"]


def test_event_that_always_fails_is_dropped_without_blocking_others(world):
    def hang_up() -> None:
        fail_once(world, world.supervisor, "_on_signal", ValueError("?"), times=MAX_FAILED_LOOP_ITERATIONS + 1)
        world.machine.signals = [signal.SIGHUP]

    def end() -> None:
        fail_once(world, world.supervisor, "_on_child_exit", ValueError("?"), times=MAX_FAILED_LOOP_ITERATIONS + 1)
        world.machine.ended.append(ProcessExit(world.pids[1], 1))

    rest = [*[lambda: None] * MAX_FAILED_LOOP_ITERATIONS, world.later(1.0)]
    logged: list[str] = []
    assert world.run(hang_up, *rest, end, *rest, lambda: logged.extend(world.property.count_logged)) == 0
    assert world.machine.forks == 3
    failed = [line for line in logged if line.startswith("supervisor recovered from error")]
    assert len(failed) == 2 * (MAX_FAILED_LOOP_ITERATIONS + 1), "each event has used all its attempts"


def test_long_traceback_is_logged_from_its_end(world):
    def dig(depth: int) -> None:
        if not depth:
            raise ValueError("the bottom")
        (lambda: dig(depth - 1))()

    with pytest.raises(ValueError, match="bottom") as caught:
        dig(30)
    world.supervisor._on_iteration_error(caught.value)
    assert 'raise ValueError("the bottom")' in world.property.count_logged[0][-200:]


def test_children_that_run_already_are_neither_forked_nor_announced_again(world):
    """This is the state after an upgrade that adds one new child."""
    slots, serving = (world.supervisor.child_process_slots, world.supervisor.worker_generations.serving_generation)
    for slot in serving.slots:
        slot.pid = world.machine.fork(int)
    world.supervisor = Supervisor(ChildProcesses(slots, [serving]), world.property, world.machine)
    assert world.run() == 0
    assert (world.machine.forks, world.property.done["sockets kept"]) == (2, 0)


def test_hang_timer_restarts_when_slow_child_becomes_ready(world):
    starting = [world.silent(1.0, FIRST_ROW)] * 20
    world.machine.script = [*starting, world.all_up, *starting[:2], world.term, world.all_end]
    assert (world.supervisor.run(), world.machine.sent) == (0, [])


def test_error_closing_tables_does_not_prevent_exit(world):
    fail_once(world, world.property.tables, "close", MemoryError())
    assert world.run() == 0
    assert any(line.startswith("supervisor recovered from error") for line in world.property.count_logged)


@pytest.mark.parametrize(
    ("setting", "number"), [("slow_seconds", signals.DUMP_STACK_SIGNAL), ("hang_seconds", signal.SIGABRT)]
)
def test_slow_and_hang_timeouts_follow_settings(world, setting, number):
    settings, sent = world.property.config.workers, []
    settings.slow_seconds = settings.hang_seconds = 99.0
    setattr(settings, setting, 4.0)
    observe = lambda: sent.append([each for _, each in world.machine.sent])  # noqa: E731
    steps = [world.silent(1.0, FIRST_ROW)] * 4
    assert world.run(*steps, observe, world.silent(1.0, FIRST_ROW), observe, world.all_up) == 0
    assert sent == [[], [number]]


@pytest.mark.parametrize("seconds", [6.0, 11.0, 3_600.0])
def test_suspension_of_all_processes_is_not_a_hang(world, seconds):
    def sleep() -> None:
        world.machine.clock += seconds

    assert world.run(sleep, world.later(1.0), world.later(1.0)) == 0
    assert world.machine.sent == []


def test_slot_awaiting_restart_is_not_checked_for_hangs(world):
    def crash() -> None:
        world.supervisor.child_process_slots[1].failures.extend([world.machine.clock] * 12)
        world.machine.end(world.pids[1], None, signal.SIGSEGV)

    assert world.run(crash, *[world.silent(1.0, FIRST_ROW)] * 15) == 0
    assert (world.machine.sent, world.machine.forks) == ([], 3)


def test_pending_log_lines_are_flushed_soon(world):
    sink = world.property.log_output.sink
    sink.has_backlog, sink.flush = True, lambda: setattr(sink, "has_backlog", False)
    assert 0.0 < world.supervisor._seconds_to_next_deadline() <= LOG_FLUSH_INTERVAL_S
    assert (world.run(), sink.has_backlog) == (0, False)


def test_dropped_log_lines_are_counted_at_once_and_reported_after_the_backlog(world):
    sink, logged = world.property.log_output.sink, world.property.count_logged
    for dropped in (3, 4):
        sink.has_backlog, sink.dropped_line_count = True, dropped
        world.supervisor._flush_log()
    assert world.property.rows.counts[LOG_LINES_DROPPED] == 7
    assert logged == []
    sink.has_backlog = False
    world.supervisor._flush_log()
    world.supervisor._flush_log()
    assert logged == ["log lines dropped {'lines': 7}"]


def test_failed_iteration_is_followed_by_a_pause(world):
    world.supervisor.child_process_slots[0].respawn_at = 0.0
    assert world.supervisor._seconds_to_next_deadline() == 0.0
    world.supervisor._on_iteration_error(ValueError())
    assert world.supervisor._seconds_to_next_deadline() == PAUSE_AFTER_LOOP_ERROR_S
