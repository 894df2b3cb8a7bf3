"""Tests for `decide_restart` (the restart policy) and the child runtime, without real processes."""

from __future__ import annotations

import dataclasses
import gc
import os
import signal
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from proxy.errors import ConfigError, ShmError, SipherdError
from proxy.limits.counters import CALL_AND_REGISTRATION_EVENTS_LOST
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.inbox import InterProcessQueue
from workers.runtime.child import (
    ChildProcessContext,
    ChildProcessSpec,
    ConfigReloadApplier,
    ExitCode,
    ReloadCommitCallback,
    run_child_entry_point,
)
from workers.runtime.revision import SUPERVISOR_PROCESS_TABLE_ROW, ConfigReloadCoordinator, ConfigRevision
from workers.supervisor.process import Supervisor
from workers.supervisor.resources import SupervisorResources
from workers.supervisor.restarts import (
    DecisionNotToRestart,
    DecisionToRestartChild,
    decide_restart,
    record_child_failure,
)
from workers.supervisor.signals import ALLOCATION_FREE_READ_BUFFER_BYTES, OPERATOR_COMMAND_SIGNALS, SupervisorPoller
from workers.supervisor.slots import ChildProcessSlot, ProcessExit
from workers.system.clocks import monotonic_ms


def slot(*, ever_up: bool = True, up: bool = True, hung: bool = False) -> ChildProcessSlot:
    child_slot = ChildProcessSlot(ChildProcessSpec("udp worker", lambda context: 0), 0, 3, was_ever_ready=ever_up)
    child_slot.ready_at, child_slot.sigabrt_sent_at = 1.0 if up else None, 2.0 if hung else None
    return child_slot


def exit_with(code: int) -> ProcessExit:
    return ProcessExit(7, code)


KILLED, TERMINATED, SEGV = (ProcessExit(7, None, number) for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGSEGV))
RESTART_DELAYS = [0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30.0, 30.0]


def decisions(exit: ProcessExit, where: ChildProcessSlot, times: list[float]) -> list[float | str]:
    """Return the restart delay in seconds, or the reason to give up, for an exit at each time."""
    results: list[float | str] = []
    for now in times:
        decision = decide_restart(exit, where, False, now)
        record_child_failure(exit, where, now)
        assert not isinstance(decision, DecisionNotToRestart)
        results.append(decision.delay_s if isinstance(decision, DecisionToRestartChild) else decision.reason)
    return results


@pytest.mark.parametrize(
    ("exit", "where", "every_s", "done"),
    [
        (KILLED, slot(), 0.1, [0] * 40),  # killed externally: does not predict another failure
        (TERMINATED, slot(), 0.1, [0] * 40),
        (KILLED, slot(up=False), 0.1, [0] * 20 + RESTART_DELAYS),
        (KILLED, slot(hung=True), 0.1, [0] * 5 + RESTART_DELAYS),  # killed by the supervisor
        (SEGV, slot(), 0.1, [0] * 5 + RESTART_DELAYS),
        (exit_with(0), slot(), 0.1, [0] * 5 + RESTART_DELAYS),
        (SEGV, slot(), 2.0, [0] * 5 + RESTART_DELAYS),
        # continues beyond the period that resets the backoff
        (SEGV, slot(up=False), 9.0, [0, *RESTART_DELAYS]),
        (SEGV, slot(), 2.5, [0] * 20),  # five in ten seconds
        (exit_with(ExitCode.BOOT_FAILED), slot(up=False), 0.1, [0, *RESTART_DELAYS]),
        (SEGV, slot(up=False, hung=True), 0.1, [0, *RESTART_DELAYS]),
        *(
            (exit_with(code), slot(ever_up=False, up=False), 0.1, ["udp worker could not start"])
            for code in (ExitCode.BOOT_FAILED, ExitCode.CONFIG_ERROR, ExitCode.SHM_CORRUPT)
        ),
        (
            SEGV,
            slot(ever_up=False, up=False),
            0.1,
            [0, *RESTART_DELAYS[:4], "udp worker exited 6 times during startup: killed by SIGSEGV"],
        ),
        (
            ProcessExit(7, None, signal.SIGABRT),
            slot(ever_up=False, up=False, hung=True),
            0.1,
            ["udp worker did not start within 30 s"],
        ),
    ],
)
def test_repeated_exits_increase_restart_delay(exit, where, every_s, done):
    assert decisions(exit, where, [n * every_s for n in range(len(done))]) == done
    assert decide_restart(exit, where, True, 0.0) == DecisionNotToRestart()


@pytest.mark.parametrize(("pause", "wait"), [(39, 12.8), (41, 0.2)])
def test_long_pause_resets_restart_backoff(pause, wait):
    """Six more crashes follow a pause that is either long enough for a reset or not."""
    where = slot()
    decisions(SEGV, where, [n / 10 for n in range(6)])
    assert decisions(SEGV, where, [0.5 + pause + n / 10 for n in range(6)])[-1] == wait


def test_slot_is_failing_while_awaiting_restart_after_failure():
    where, results = slot(), []
    where.started_at, where.respawn_at = 10.0, 20.0
    for failed_at in (None, 5.0, 11.0):
        where.failures.extend([failed_at] if failed_at else [])
        results.append(where.is_in_restart_backoff)
    where.respawn_at = None
    assert (results, where.is_in_restart_backoff) == ([False, False, True], False)


def test_exit_descriptions():
    assert str(KILLED) == "killed by SIGKILL"
    assert str(ProcessExit(1, None, 99)) == "killed by signal 99"
    assert str(exit_with(3)) == "exit status 3 (boot failed)"
    assert str(exit_with(77)) == "exit status 77 (unknown)"


def test_titles_count_from_one():
    spec = ChildProcessSpec("udp worker", lambda context: 0, reads_sip_udp_sockets=True)
    assert [spec.process_title(index) for index in range(2)] == ["udp worker 1", "udp worker 2"]
    assert ChildProcessSpec("streams", lambda context: 0, process_count=2).process_title(1) == "streams 2"
    assert ChildProcessSpec("control", lambda context: 0).process_title(0) == "control"


# -- Supervisor resources: readiness reports ------------------------------------------------------


@pytest.fixture
def resources() -> Iterator[SupervisorResources]:
    """Yield supervisor resources that consist of the readiness pipe only."""
    stub = SupervisorResources.__new__(SupervisorResources)
    stub.readiness_pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    stub._readiness_pipe_buffer, stub._unread_byte_count_in_buffer = (bytearray(ALLOCATION_FREE_READ_BUFFER_BYTES), 0)
    yield stub
    for fd in stub.readiness_pipe:
        os.close(fd)


class FailingSet(set[int]):
    """Set whose first update raises MemoryError."""

    has_failed = False

    def update(self, *others: object) -> None:
        if not self.has_failed:
            self.has_failed = True
            raise MemoryError
        super().update(*others)  # type: ignore[arg-type]


@pytest.mark.parametrize("count", [1, ALLOCATION_FREE_READ_BUFFER_BYTES // 4, 500])
def test_all_children_that_reported_ready_are_up(resources, count):
    os.write(resources.readiness_pipe[1], struct.pack(f"={count}i", *range(1, count + 1)))
    ready: set[int] = set()
    resources.collect_ready_child_pids(ready)
    assert ready == {*range(1, count + 1)}
    ready.clear()
    resources.collect_ready_child_pids(ready)
    assert not ready


def test_readiness_report_survives_memory_error(resources):
    os.write(resources.readiness_pipe[1], struct.pack("=2i", 7, 8))
    short = FailingSet()
    with pytest.raises(MemoryError):
        resources.collect_ready_child_pids(short)
    os.write(resources.readiness_pipe[1], struct.pack("=i", 9))
    resources.collect_ready_child_pids(short)
    resources.collect_ready_child_pids(short)
    assert short == {7, 8, 9}


def test_signals_survive_memory_error(resources):
    sent, eventfd = sorted(OPERATOR_COMMAND_SIGNALS), os.eventfd(1)
    before, waiter, read = signal.pthread_sigmask(signal.SIG_BLOCK, sent), SupervisorPoller(), []
    for number in sent:
        signal.raise_signal(number)
    try:
        with pytest.raises(MemoryError):
            waiter.wait(None, SimpleNamespace(extend=FailingSet().update))
        waiter.watch_fd(resources.readiness_pipe[0], lambda: read.append(os.read(resources.readiness_pipe[0], 9)))
        waiter.watch_fd(eventfd, lambda: read.append(os.eventfd_read(eventfd)))
        os.write(resources.readiness_pipe[1], b"up")
        waiter.wait(-1.0, signals := deque())
        assert (read, os.get_inheritable(waiter.signal_fd)) == ([b"up", 1], False)
        started_at = time.monotonic()
        waiter.wait(0.02, signals)
        assert (list(signals), len(read), time.monotonic() - started_at >= 0.02) == (sent, 2, True)
    finally:
        while signal.sigtimedwait(sent, 0):
            pass
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        os.close(waiter.signal_fd), os.close(eventfd)


CANNOT, STOPPED = "cannot start reason=x", "stopped by an error reason=x"
UNEXPECTED = "unexpected error error=ValueError('x') trace=\"  File"


@pytest.mark.parametrize(
    ("error", "at_start", "later", "logged"),
    [
        (ConfigError(["x"]), ExitCode.CONFIG_ERROR, ExitCode.CONFIG_ERROR, [CANNOT]),
        (ShmError("x"), ExitCode.SHM_CORRUPT, ExitCode.CRASHED, ["shared file unusable reason=x"]),
        (SipherdError("x"), ExitCode.BOOT_FAILED, ExitCode.CRASHED, [CANNOT, STOPPED]),
        (ValueError("x"), ExitCode.BOOT_FAILED, ExitCode.CRASHED, [UNEXPECTED]),
    ],
)
def test_child_maps_errors_to_exit_status(error, at_start, later, logged, context, lines):
    def fail(context: ChildProcessContext) -> int:
        raise error

    assert run_child_entry_point(context, ChildProcessSpec("x", lambda context: 0)) == 0
    assert run_child_entry_point(context, ChildProcessSpec("x", fail)) == at_start
    context.heartbeat()
    assert run_child_entry_point(context, ChildProcessSpec("x", fail)) == later
    for line, expected in zip(lines, logged * (3 - len(logged)), strict=True):
        assert f"]: {expected}" in line


@pytest.mark.parametrize("fails", [False, True])
def test_child_may_prepare_slowly_and_applies_revision_on_commit(context: ChildProcessContext, lines, fails):
    def prepare(candidate: ChildProcessContext) -> ReloadCommitCallback | None:
        prepared.append(candidate)
        if fails:
            raise ValueError("no")
        return None if len(prepared) < 2 else lambda: committed.append(context.policy_bytecode)

    context.policy_bytecode = b""
    prepared, committed, reload_state, results = [], [], context.config_reload_state, []
    context.reload_prepare_callback = prepare
    (
        reload_state.store_revision(ConfigRevision(context.config, b"new")),
        reload_state.ask_processes_to_prepare_reload(),
    )
    for step in (int, int, int, lambda: reload_state.commit_or_abort_reload(should_commit=not fails), int):
        step(), context.heartbeat()
        results.append(
            (
                reload_state.is_config_accepted_by_process(context.process_table_row),
                context.policy_bytecode,
                reload_state.get_active_revision(context.process_table_row),
            )
        )
    if fails:
        assert (results, len(prepared)) == ([(False, b"", 1)] * 5, 1)
        assert "cannot apply configuration error=ValueError('no')" in lines[-1]
    else:
        assert results == [(None, b"", 1), *[(True, b"", 1)] * 2, *[(True, b"new", 2)] * 2]
        assert (prepared, prepared[0].tables, committed) == ([prepared[0]] * 2, context.tables, [b"new"])


def test_committed_revision_is_applied_even_after_next_offer(context: ChildProcessContext):
    context.policy_bytecode = b""
    reload_state, results = context.config_reload_state, []
    for script, is_committed in ((b"second", True), (b"third", False), (b"fourth", False)):
        (
            reload_state.store_revision(ConfigRevision(context.config, script)),
            reload_state.ask_processes_to_prepare_reload(),
        )
        context.heartbeat()
        reload_state.commit_or_abort_reload(is_committed)
        results.append((context.policy_bytecode, reload_state.get_active_revision(context.process_table_row)))
    context.heartbeat()
    assert (results, context.policy_bytecode) == ([(b"", 1), (b"second", 2), (b"second", 2)], b"second")


def test_rejected_revision_leaves_no_state(context: ChildProcessContext):
    reload_state = context.config_reload_state
    (
        reload_state.store_revision(ConfigRevision(context.config, b"refused")),
        reload_state.ask_processes_to_prepare_reload(),
    )
    context.heartbeat()
    reload_state.commit_or_abort_reload(should_commit=False)
    ConfigReloadApplier(reload_state, 5)  # a newly forked child
    assert reload_state.get_active_revision(5) == 1
    (
        reload_state.store_revision(ConfigRevision(context.config, b"good")),
        reload_state.ask_processes_to_prepare_reload(),
        reload_state.commit_or_abort_reload(should_commit=True),
    )
    context.heartbeat_and_yield_cpu()
    assert context.policy_bytecode == b"good"
    successor = ConfigReloadCoordinator(fd=reload_state.fd)  # as seen by the upgraded program
    assert (
        successor.proposed_revision_number,
        successor.last_committed_or_aborted_revision,
        successor.committed_revision_number,
        successor.get_active_revision(SUPERVISOR_PROCESS_TABLE_ROW),
    ) == (3, 3, 3, 3)


def test_long_traceback_is_logged_from_its_end(context, lines):
    def fail(context: ChildProcessContext, depth: int = 40) -> int:
        if depth % 2:  # alternate two lines, because Python collapses repeated frames
            return fail(context, depth - 1)
        return fail(context, depth - 1) if depth else int("the last line")

    assert run_child_entry_point(context, ChildProcessSpec("x", fail)) == ExitCode.BOOT_FAILED
    assert "in run_target" not in lines[-1]


def test_garbage_is_collected_again_after_a_module_was_loaded(tmp_path, monkeypatch):
    (tmp_path / "some_process.py").write_text("run = lambda child: 7")
    monkeypatch.syspath_prepend(tmp_path)
    # it would freeze all objects that the tests have created
    monkeypatch.setattr(gc, "freeze", int)
    assert (ChildProcessSpec("x", "some_process").load_entry_point()(None), gc.isenabled()) == (7, True)
    del sys.modules["some_process"]


def test_lost_events_are_counted(context):
    context.tables = dataclasses.replace(context.tables, history_event_inbox=InterProcessQueue.create(None, 4_096))
    third = ChildProcessContext(
        int,
        tables=context.tables,
        process_table_row=3,
        config_reload_state=context.config_reload_state,
        log=context.log,
    )
    for number in range(100):
        third.log.add_to_event_history(HistoryEvent(EventKind.REGISTERED, number, b"alice@example.com"))
    lost = 100 - len(context.tables.history_event_inbox.pop_batch(100))
    assert context.tables.process_table.counters(3).get(CALL_AND_REGISTRATION_EVENTS_LOST) == lost > 0


def test_child_logs_failure_to_acquire_resources(log, lines):
    def enter_child(*_: object) -> None:
        raise MemoryError

    resources_stub = SimpleNamespace(init_forked_child=enter_child)
    supervisor = SimpleNamespace(
        resources=resources_stub,
        child_process_slots=[],
        worker_generations=SimpleNamespace(all_generations=[]),
        log=log,
    )
    assert Supervisor._child_main(supervisor, slot()) == ExitCode.CRASHED
    assert 'failed to start what="udp worker" reason="out of memory"' in lines[-1]


def test_heartbeat_records_current_time(context: ChildProcessContext) -> None:
    context.process_table_row, started_at = 3, monotonic_ms()
    context.heartbeat()
    assert started_at <= context.tables.process_table.read_row(3).last_heartbeat_at <= monotonic_ms()


def test_revisions_are_counted_from_initial_number():
    reload_state = ConfigReloadCoordinator(5)
    assert (
        reload_state.proposed_revision_number,
        reload_state.last_committed_or_aborted_revision,
        reload_state.committed_revision_number,
    ) == (5, 5, 5)
    os.close(reload_state.fd)


def test_helper_fork_does_not_report_ready_for_parent(context: ChildProcessContext) -> None:
    context.disable_heartbeat()
    context.heartbeat()
    assert not context.is_ready


def test_idle_wait_is_shorter_than_hang_timeout(context: ChildProcessContext) -> None:
    assert context.max_idle_between_heartbeats_s == 2.0
    workers = context.config.workers.model_copy(update={"hang_seconds": 0.5})
    context.config = context.config.model_copy(update={"workers": workers})
    assert context.max_idle_between_heartbeats_s == 0.125
