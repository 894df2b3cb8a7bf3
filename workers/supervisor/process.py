"""The supervisor process, which forks, monitors, restarts and stops the child processes.

It has a lifecycle stage with a deadline, and one loop: wait for the next event, read signals, reap
children, check heartbeats, run timers. Nothing sleeps elsewhere and no exception leaves the loop: a
failed system call is logged and retried in the next iteration.
"""

from __future__ import annotations

import contextlib
import enum
import signal
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.limits import counters
from workers.runtime.child import BOOT_DEADLINE_S, ExitCode, run_child_entry_point
from workers.supervisor import signals
from workers.supervisor.generations import RollingWorkerRestart, wake_child
from workers.supervisor.reload import ReloadProcedure
from workers.supervisor.resources import SupervisorResources
from workers.supervisor.restarts import (
    DecisionNotToRestart,
    DecisionToRestartChild,
    StopServerDecision,
    decide_restart,
    record_child_failure,
)
from workers.supervisor.slots import ChildProcesses, ChildProcessSlot, ProcessExit
from workers.supervisor.sockets import is_any_listen_address_local
from workers.supervisor.steps import ReloadOrUpgradeSteps, WaitCondition
from workers.supervisor.streams_upgrade import StreamsUpgrade
from workers.supervisor.system import RESOURCE_SHORTAGE_ERRORS, SystemCalls, describe_error
from workers.supervisor.upgrade import LiveUpgradeProcedure
from workers.supervisor.validation import ReloadOrUpgradeValidator
from workers.system.version import INSTALLATION_DIRECTORY, VERSION

if TYPE_CHECKING:
    from workers.supervisor.generations import RollingWorkerRestart
    from workers.supervisor.resources import SupervisorResources
    from workers.supervisor.system import SystemCalls

_HUNG_CHILD_TRACEBACK_GRACE_S: Final = 1.0  # time for a hung process to write its traceback
HEARTBEAT_CHECK_INTERVAL_S: Final = 0.5
LOG_FLUSH_INTERVAL_S: Final = 0.05
_FORK_RETRY_DELAY_S: Final = 0.1
PAUSE_AFTER_LOOP_ERROR_S: Final = 0.05  # delay after a failed loop iteration
# failed iterations before the pending signals and exits are dropped
MAX_FAILED_LOOP_ITERATIONS: Final = 5
WORKER_DRAIN_POLL_INTERVAL_S: Final = 0.01  # interval for checking whether the workers have drained


class ReloadAndUpgradeQueue:
    """Runs reloads and upgrades one at a time.

    Requests that arrive while one is running are queued, without duplicates, in order of arrival.
    """

    def __init__(
        self,
        resources: SupervisorResources,
        system: SystemCalls,
        generations: RollingWorkerRestart,
        slots: list[ChildProcessSlot],
    ) -> None:
        self._worker_generations = generations
        self._validation_process = ReloadOrUpgradeValidator(system)
        self._reload_procedure = ReloadProcedure(resources, generations, slots, self._validation_process).run_steps
        self._streams_upgrade = StreamsUpgrade(resources, system, slots)
        self._upgrade_procedure = LiveUpgradeProcedure(
            resources,
            generations,
            slots,
            self._validation_process,
            lambda: self._reload_procedure in self._queued_reloads_and_upgrades,
            self._streams_upgrade,
        )
        self._queued_reloads_and_upgrades: list[Callable[[], ReloadOrUpgradeSteps[None]]] = []
        # None: must be started or restarted
        self._running_reload_or_upgrade: ReloadOrUpgradeSteps[None] | None = None
        self._condition_for_next_step: WaitCondition
        self._deadline_for_next_step: float

    def queue_reload(self) -> None:
        """Queue a reload of the configuration and the policy."""
        self._queue_reload_or_upgrade(self._reload_procedure)

    def queue_upgrade(self) -> None:
        """Queue a live upgrade to the currently installed program version."""
        self._queue_reload_or_upgrade(self._upgrade_procedure.dry_run_and_exec)

    def _queue_reload_or_upgrade(self, procedure: Callable[[], ReloadOrUpgradeSteps[None]]) -> None:
        if procedure not in self._queued_reloads_and_upgrades:
            self._queued_reloads_and_upgrades.append(procedure)

    def kill_validation_process(self) -> None:
        """Kill any running validation process because the server is stopping."""
        self._validation_process.kill()

    def on_process_exit(self, exit: ProcessExit) -> None:
        """Handle the exit of a child process, which may be the validation process."""
        self._validation_process.on_process_exit(exit)

    def next_deadline(self, now: float) -> float:
        """Return the latest time at which `tick` must be called again."""
        if self._running_reload_or_upgrade is None:
            return now
        return min(
            self._worker_generations.next_deadline(now),
            self._deadline_for_next_step,
            now + self._condition_for_next_step.poll_interval_s,
        )

    def tick(self, now: float) -> None:
        """Move any running worker replacement, reload or upgrade on to its next step."""
        self._worker_generations.tick(now)
        self._streams_upgrade.tick(now)
        if self._running_reload_or_upgrade is None:
            self._resume_reload_or_upgrade(None, now)
        while (condition_met := self._condition_for_next_step.condition()) or now >= self._deadline_for_next_step:
            self._resume_reload_or_upgrade(condition_met, now)

    def _resume_reload_or_upgrade(self, condition_met: bool | None, now: float) -> None:
        """Run the current reload or upgrade until it next has to wait for something.

        `condition_met` is True if the awaited condition holds, False on timeout, and None to start
        the procedure. An exception aborts the reload or upgrade.
        """
        steps, self._running_reload_or_upgrade = (
            self._running_reload_or_upgrade or self._run_queued_reloads_and_upgrades(),
            None,
        )
        self._condition_for_next_step = next(steps) if condition_met is None else steps.send(condition_met)
        self._deadline_for_next_step = now + self._condition_for_next_step.timeout_s
        self._running_reload_or_upgrade = steps

    def _run_queued_reloads_and_upgrades(self) -> ReloadOrUpgradeSteps[None]:
        yield from self._upgrade_procedure.finish_in_new_version()
        while True:
            yield WaitCondition(self._can_start_reload_or_upgrade)
            yield from self._queued_reloads_and_upgrades.pop(0)()

    def _can_start_reload_or_upgrade(self) -> bool:
        if not self._queued_reloads_and_upgrades:
            self._worker_generations.apply_target_worker_count()
        return bool(self._queued_reloads_and_upgrades) and self._worker_generations.can_start_generation


class SupervisorLifecycleStage(enum.Enum):
    """Lifecycle stage of the supervisor."""

    STARTING = "starting"
    RUNNING = "running"
    DRAINING = "draining"  # finishing work in progress, accepting nothing new
    STOPPING = "stopping"
    STOPPED = "stopped"


_SHUTDOWN_STAGES: Final = frozenset({SupervisorLifecycleStage.DRAINING, SupervisorLifecycleStage.STOPPING})


@dataclass(slots=True)
class _SupervisorState:
    """The supervisor's current lifecycle stage, its deadline and the exit status."""

    stage: SupervisorLifecycleStage = SupervisorLifecycleStage.STARTING
    stage_deadline: float | None = None
    # the last stage announced to the children and to systemd
    last_announced_lifecycle_stage: SupervisorLifecycleStage | None = None
    is_finished: bool = False  # a plain flag, because the loop condition must not raise
    exit_status: int = 0
    is_clean_shutdown: bool = True  # no child had to be killed while it was stopping


class Supervisor:
    """The parent process of the server, which starts, monitors, restarts and stops all others."""

    def __init__(self, children: ChildProcesses, resources: SupervisorResources, system: SystemCalls) -> None:
        self.resources = resources
        self.log = resources.log
        self.child_process_slots = children.slots
        # inherited from the previous version in an upgrade
        has_children = any(slot.pid for slot in self.child_process_slots)
        self.lifecycle_state = (
            _SupervisorState(
                SupervisorLifecycleStage.RUNNING, last_announced_lifecycle_stage=SupervisorLifecycleStage.RUNNING
            )
            if has_children
            else _SupervisorState()
        )
        self._os_interface = system
        self.worker_generations = RollingWorkerRestart(resources, system, children, self._spawn)
        self.reload_scheduler = ReloadAndUpgradeQueue(
            resources, system, self.worker_generations, self.child_process_slots
        )
        self._heartbeats_checked_at = self._watchdog_pinged_at = system.now()
        if has_children:  # systemd's timeout has kept running while this version was loading
            resources.systemd_notifier.notify_watchdog()
        # Events read from the kernel are not delivered again, so they stay queued until handled.
        self._pending_signals: deque[int] = deque()
        self._unhandled_child_exits: deque[ProcessExit] = deque()
        self._ready_pids: set[int] = set()
        self._failed_iterations = 0  # consecutive failed iterations
        self._unreported_dropped_log_lines = 0

    def run(self) -> int:
        """Run until stopped and return the exit status."""
        if self.lifecycle_state.stage is SupervisorLifecycleStage.STARTING:
            self._spawn_all()
        while not self.lifecycle_state.is_finished:
            try:
                self._run_iteration()
                self._failed_iterations = 0
            except Exception as error:  # noqa: BLE001 - nothing would restart the supervisor
                self._on_iteration_error(error)
        return self.lifecycle_state.exit_status

    def _spawn_all(self) -> None:
        """Fork all child processes at startup.

        The processes that the SIP workers depend on are forked first, then the workers, then the
        rest. The workers' modules are imported before, because the other processes need many of them.
        """
        self.worker_generations.serving_generation.slots[0].spec.load_entry_point()

        def start_order(slot: ChildProcessSlot) -> int:
            return 0 if slot.spec.starts_before_workers else 1 if slot.spec.reads_sip_udp_sockets else 2

        for slot in sorted(self.child_process_slots, key=start_order):
            self._spawn(slot)

    def _run_iteration(self) -> None:
        self._os_interface.wait(self._seconds_to_next_deadline(), self._pending_signals)
        while self._pending_signals:
            self._on_signal(self._pending_signals[0])
            self._pending_signals.popleft()
        now = self._os_interface.now()
        # first, so a child that exits right after start-up counts as started
        self._mark_ready_children(now)
        self._os_interface.reap_children(self._unhandled_child_exits)
        while self._unhandled_child_exits:
            self._on_child_exit(self._unhandled_child_exits[0], now)
            self._unhandled_child_exits.popleft()
        self._check_heartbeats(now)
        self._respawn_due_children(now)
        self._advance_lifecycle_stage(now)
        if self.lifecycle_state.stage is SupervisorLifecycleStage.RUNNING:
            self.reload_scheduler.tick(now)
        self._flush_log()

    def _flush_log(self) -> None:
        """Write buffered log lines. Count those that were dropped, and report them once the
        destination accepts lines again.
        """
        sink = self.resources.log_output.sink
        sink.flush()
        if sink.dropped_line_count:
            own_counters = self.resources.tables.process_table.counters(0)
            own_counters.add(counters.LOG_LINES_DROPPED, sink.dropped_line_count)
            self._unreported_dropped_log_lines += sink.dropped_line_count
        if self._unreported_dropped_log_lines and not sink.has_backlog:
            self.log.warning("log lines dropped", lines=self._unreported_dropped_log_lines)
            self._unreported_dropped_log_lines = 0
        # Reset it last. Otherwise a dropped warning would cause another warning.
        sink.dropped_line_count = 0

    def _on_iteration_error(self, error: Exception) -> None:
        """Log an exception in the supervisor's main loop, which then continues.

        After several failures in a row, the queued signals and child exits are discarded, in case
        one of them is the cause.
        """
        self._failed_iterations += 1
        if self._failed_iterations > MAX_FAILED_LOOP_ITERATIONS:
            self._pending_signals.clear()
            self._unhandled_child_exits.clear()
        with contextlib.suppress(Exception):
            trace = "".join(traceback.format_tb(error.__traceback__))
            self.log.error("supervisor recovered from error", error=repr(error), trace=trace[-2_500:])

    # Waiting

    def _seconds_to_next_deadline(self) -> float:
        if self._failed_iterations:
            return PAUSE_AFTER_LOOP_ERROR_S
        now = self._os_interface.now()
        deadlines = [self._heartbeats_checked_at + HEARTBEAT_CHECK_INTERVAL_S]
        deadlines += [slot.respawn_at for slot in self.child_process_slots if slot.respawn_at is not None]
        if self.lifecycle_state.stage_deadline is not None:
            deadlines.append(self.lifecycle_state.stage_deadline)
        if self.lifecycle_state.stage is SupervisorLifecycleStage.DRAINING:
            deadlines.append(now + WORKER_DRAIN_POLL_INTERVAL_S)
        if self.lifecycle_state.stage is SupervisorLifecycleStage.RUNNING:
            deadlines.append(self.reload_scheduler.next_deadline(now))
        if self.resources.log_output.sink.has_backlog:
            deadlines.append(now + LOG_FLUSH_INTERVAL_S)
        return max(0.0, min(deadlines) - now)

    # Signals

    def _on_signal(self, signal_number: int) -> None:
        if signal_number in signals.STOP_SIGNALS:
            self._on_stop_signal(signal_number)
        elif signal_number in signals.IMMEDIATE_STOP_SIGNALS:
            self.log.notice("stopping immediately", signal=signal.Signals(signal_number).name)
            self._enter_stopping_stage(0.0)
        elif signal_number in signals.RELOAD_SIGNALS:
            self.reload_scheduler.queue_reload()
        elif signal_number in signals.UPGRADE_SIGNALS:
            self.reload_scheduler.queue_upgrade()
        elif signal_number in signals.REOPEN_LOG_SIGNALS:
            self._reopen_log()
        elif signal_number in signals.ADD_WORKER_SIGNALS | signals.REMOVE_WORKER_SIGNALS:
            self.worker_generations.adjust_target_worker_count(1 if signal_number in signals.ADD_WORKER_SIGNALS else -1)

    def _on_stop_signal(self, signal_number: int) -> None:
        name = signal.Signals(signal_number).name
        if self.lifecycle_state.stage in _SHUTDOWN_STAGES:
            self.log.notice("stopping immediately on second signal", signal=name)
            self._enter_stopping_stage(0.0)
            return
        config = self.resources.config
        # If the addresses have failed over to another node, no response can arrive here.
        drain_s = config.workers.drain_seconds if is_any_listen_address_local(config.listen.udp) else 0.0
        self.log.notice("stopping", signal=name, drain_s=drain_s, grace_s=self._shutdown_grace_s)
        self.lifecycle_state.stage_deadline = self._os_interface.now() + drain_s
        self.lifecycle_state.stage = SupervisorLifecycleStage.DRAINING

    @property
    def _shutdown_grace_s(self) -> float:
        return max(slot.spec.shutdown_grace_s for slot in self.child_process_slots)

    def _enter_stopping_stage(self, grace_s: float) -> None:
        self.lifecycle_state.stage_deadline = self._os_interface.now() + grace_s
        self.lifecycle_state.stage = SupervisorLifecycleStage.STOPPING

    def _announce_lifecycle_stage(self, now: float) -> None:
        """Tell the children and systemd that the server is now running, draining or stopping.

        Each stage is announced once. If that fails, the next loop iteration tries again.
        """
        stage = self.lifecycle_state.stage
        if stage in {SupervisorLifecycleStage.STARTING, self.lifecycle_state.last_announced_lifecycle_stage}:
            return
        if stage is SupervisorLifecycleStage.RUNNING:
            self.resources.store_sockets_in_systemd()
            self.log.notice("running", **self._startup_log_fields())
            self.resources.systemd_notifier.notify_ready("running")
        else:
            self.resources.systemd_notifier.notify_stopping()
            self.reload_scheduler.kill_validation_process()
            if stage is SupervisorLifecycleStage.DRAINING:
                self.worker_generations.reject_new_requests(now)
            else:
                self._stop_children()
        self.lifecycle_state.last_announced_lifecycle_stage = stage

    def _stop_children(self) -> None:
        self.worker_generations.stop_all_workers()
        for slot in self.child_process_slots:
            slot.respawn_at = None
            if slot.pid:
                wake_child(slot)

    def _reopen_log(self) -> None:
        if failure := self.resources.log_output.sink.reopen():
            self.log.error("cannot reopen log", reason=failure)
        else:
            self.log.notice("log reopened")

    # Child exits and restarts

    def _on_child_exit(self, exit: ProcessExit, now: float) -> None:
        slot = next((child_slot for child_slot in self.child_process_slots if child_slot.pid == exit.pid), None)
        self.reload_scheduler.on_process_exit(exit)
        if slot is None:  # an inherited process that is not one of the supervised children
            return
        if slot.exit_deadline is not None and self.lifecycle_state.stage not in _SHUTDOWN_STAGES:
            self._restart_after_upgrade(slot, exit)
            return
        stopping = self.lifecycle_state.stage is SupervisorLifecycleStage.STOPPING or slot.is_expected_to_exit
        stopping |= self.lifecycle_state.stage is SupervisorLifecycleStage.DRAINING and exit.code == ExitCode.OK
        decision = decide_restart(exit, slot, stopping, now)
        self.resources.tables.process_table.release_row(slot.row)
        # it may have died just before waking the reader of its messages
        self.resources.wake_all_children()
        uptime_s = now - slot.started_at
        record_child_failure(exit, slot, now)
        if not stopping:
            slot.respawn_at = now  # remains in effect if the code below fails
        slot.pid = 0
        if isinstance(decision, DecisionToRestartChild):
            self._restart_child(slot, decision.delay_s, now)
            self.log.warning(
                "process replaced" if slot.pid else "process ended",
                what=slot.process_title,
                ended=exit,
                lived_s=round(uptime_s, 3),
                wait_s=decision.delay_s,
            )
        elif isinstance(decision, StopServerDecision) and self.worker_generations.is_starting_replacement_worker(slot):
            self.worker_generations.abandon_new_generation(decision.reason)
        elif isinstance(decision, StopServerDecision):
            self.log.error("giving up", reason=decision.reason)
            self.lifecycle_state.exit_status = 1
            self._enter_stopping_stage(slot.spec.shutdown_grace_s)
        elif isinstance(decision, DecisionNotToRestart):
            slot.respawn_at = None
            self.lifecycle_state.is_clean_shutdown &= (
                exit.signal is None or self.lifecycle_state.stage not in _SHUTDOWN_STAGES
            )
            self._clear_gauges(slot)
            if slot.is_expected_to_exit:
                self.worker_generations.publish_worker_commands()

    def _restart_after_upgrade(self, slot: ChildProcessSlot, exit: ProcessExit) -> None:
        slot.pid, slot.exit_deadline = 0, None
        slot.heartbeat_at = slot.respawn_at = self._os_interface.now()
        self.resources.tables.process_table.release_row(slot.row)
        self._clear_gauges(slot)
        self._spawn(slot)
        self.log.info("process restarted as planned", what=slot.process_title, ended=exit)

    def _clear_gauges(self, slot: ChildProcessSlot) -> None:
        row = self.resources.tables.process_table.counters(slot.row)
        for gauge in counters.SHM_COLUMNS_OF_GAUGES:
            row.set(gauge, 0)

    def _restart_child(self, slot: ChildProcessSlot, delay_s: float, now: float) -> None:
        self._clear_gauges(slot)
        self.resources.tables.process_table.counters(0).add(counters.PROCESS_RESTARTS)
        if delay_s:
            slot.respawn_at = now + delay_s
        else:
            self._spawn(slot)

    def _respawn_due_children(self, now: float) -> None:
        if self.lifecycle_state.stage is SupervisorLifecycleStage.STOPPING:
            return
        for slot in self.child_process_slots:
            if slot.respawn_at is not None and slot.respawn_at <= now:
                self._spawn(slot)

    def _spawn(self, slot: ChildProcessSlot) -> None:
        now = self._os_interface.now()
        slot.respawn_at = now + _FORK_RETRY_DELAY_S  # remains in effect if the code below fails
        slot.ready_at = slot.sigabrt_sent_at = slot.exit_deadline = None
        try:
            if slot.generation:
                self.resources.tables.worker_table.reset_lifecycle_phase(slot.index)
            slot.spec.load_entry_point()
            self.resources.open_stop_eventfd(slot)
            pid = self._os_interface.fork(partial(self._child_main, slot))
        except RESOURCE_SHORTAGE_ERRORS as error:
            self.log.error("cannot fork", what=slot.process_title, reason=describe_error(error))
            return
        slot.pid, slot.respawn_at = pid, None
        slot.started_at = slot.heartbeat_at = now
        slot.last_heartbeat_value = 0
        slot.program_number = self.resources.live_upgrade_history.exec_sequence_number

    def _child_main(self, slot: ChildProcessSlot) -> int:
        """Run a child's entry point in the forked process and return its exit status."""
        try:
            generations = self.worker_generations.all_generations
            child = self.resources.init_forked_child(slot, self.child_process_slots, generations)
            for generation in generations:
                if generation.number == slot.generation:
                    child.pin_revision(generation.proposed_revision)
            return run_child_entry_point(child, slot.spec)
        except RESOURCE_SHORTAGE_ERRORS as error:
            self.log.error("process failed to start", what=slot.process_title, reason=describe_error(error))
        return ExitCode.CRASHED

    # Heartbeat monitoring

    def _mark_ready_children(self, now: float) -> None:
        self.resources.collect_ready_child_pids(self._ready_pids)
        for slot in self.child_process_slots:
            if slot.pid in self._ready_pids:
                slot.ready_at = slot.heartbeat_at = now
                slot.was_ever_ready = True
                self.log.debug("process is up", what=slot.process_title, after_s=now - slot.started_at)
        self._ready_pids.clear()
        if self.lifecycle_state.stage is SupervisorLifecycleStage.STARTING and all(
            slot.ready_at for slot in self.child_process_slots
        ):
            self.lifecycle_state.stage = SupervisorLifecycleStage.RUNNING

    def _startup_log_fields(self) -> dict[str, object]:
        listeners = self.resources.config.listen.by_transport.items()
        return {
            **{name: ",".join(map(str, endpoints)) for name, endpoints in listeners if endpoints},
            "workers": len(self.worker_generations.serving_generation.slots),
            "registered": self.resources.tables.location.count_aors_and_bindings()[0],
            "capacity": self.resources.tables.location.capacity,
            "policy": self.resources.config.routing.script,
            "version": VERSION,
            "folder": INSTALLATION_DIRECTORY,
        }

    def _check_heartbeats(self, now: float) -> None:
        """Check the children's heartbeats for hung or slow processes."""
        elapsed_s = now - self._heartbeats_checked_at
        if elapsed_s < HEARTBEAT_CHECK_INTERVAL_S:
            return
        self._heartbeats_checked_at = now
        self.resources.tables.process_table.record_heartbeat(0, int(now * 1_000))
        hang_s = self.resources.config.workers.hang_seconds
        # the machine was suspended, so missed heartbeats do not count
        was_suspended = elapsed_s > HEARTBEAT_CHECK_INTERVAL_S + hang_s / 2
        for slot in self.child_process_slots:
            if not slot.pid:
                continue
            last_heartbeat_at = self.resources.tables.process_table.read_row(slot.row).last_heartbeat_at
            if was_suspended or last_heartbeat_at != slot.last_heartbeat_value:
                slot.last_heartbeat_value, slot.heartbeat_at = last_heartbeat_at, now
                slot.is_slow_heartbeat_logged = False
            self._kill_child_if_hung(slot, now, hang_s if slot.ready_at is not None else BOOT_DEADLINE_S)
        self._feed_watchdog(now)

    def _feed_watchdog(self, now: float) -> None:
        """Ping the systemd watchdog if every running child has sent a heartbeat since the last ping.

        A child that is starting or exiting sends none, and has a deadline of its own.
        """
        if now - self._watchdog_pinged_at < self.resources.systemd_notifier.watchdog_ping_interval_s:
            return
        running = (x for x in self.child_process_slots if x.pid and x.ready_at is not None and x.exit_deadline is None)
        if all(slot.heartbeat_at > self._watchdog_pinged_at for slot in running):
            self._watchdog_pinged_at = now
            self.resources.systemd_notifier.notify_watchdog()

    def _kill_child_if_hung(self, slot: ChildProcessSlot, now: float, hang_timeout_s: float) -> None:
        if slot.exit_deadline is not None and now >= slot.exit_deadline:
            self._os_interface.kill(slot.pid, signal.SIGKILL)
        elif slot.sigabrt_sent_at is not None:
            if now - slot.sigabrt_sent_at >= _HUNG_CHILD_TRACEBACK_GRACE_S:
                self._os_interface.kill(slot.pid, signal.SIGKILL)
        elif now - slot.heartbeat_at > hang_timeout_s:
            slot.sigabrt_sent_at = now
            self.log.error("process hangs", what=slot.process_title, silent_s=now - slot.heartbeat_at)
            self.resources.tables.process_table.counters(0).add(counters.PROCESS_HANGS)
            self._os_interface.kill(slot.pid, signal.SIGABRT)
        elif slot.spec.reads_sip_udp_sockets and slot.ready_at is not None and not slot.is_slow_heartbeat_logged:
            self._dump_stack_if_slow(slot, now - slot.heartbeat_at)

    def _dump_stack_if_slow(self, slot: ChildProcessSlot, heartbeat_age_s: float) -> None:
        """Make a worker log its stack trace if its last heartbeat is older than `[workers] slow_seconds`.

        The trace shows where the worker is stuck, which is usually in the routing policy.
        """
        if heartbeat_age_s > self.resources.config.workers.slow_seconds:
            slot.is_slow_heartbeat_logged = True
            self.log.warning("process is slow", what=slot.process_title, silent_s=heartbeat_age_s)
            self.resources.tables.process_table.counters(0).add(counters.SLOW_EVENT_LOOP_ITERATIONS)
            self._os_interface.kill(slot.pid, signals.DUMP_STACK_SIGNAL)

    # Shutdown

    def _advance_lifecycle_stage(self, now: float) -> None:
        self._announce_lifecycle_stage(now)
        if self.lifecycle_state.stage is SupervisorLifecycleStage.DRAINING and (
            self.worker_generations.are_all_workers_drained or now >= (self.lifecycle_state.stage_deadline or now)
        ):
            self._enter_stopping_stage(self._shutdown_grace_s)
            self._announce_lifecycle_stage(now)
        if self.lifecycle_state.stage is not SupervisorLifecycleStage.STOPPING:
            return
        running = [slot for slot in self.child_process_slots if slot.pid]
        if not running:
            self._finish_shutdown()
        elif self.lifecycle_state.stage_deadline is not None and now >= self.lifecycle_state.stage_deadline:
            for slot in running:
                self._os_interface.kill(slot.pid, signal.SIGKILL)
            self.lifecycle_state.stage_deadline = None  # the kernel does the rest

    def _finish_shutdown(self) -> None:
        self.lifecycle_state.stage, self.lifecycle_state.is_finished = (SupervisorLifecycleStage.STOPPED, True)
        self.resources.log_output.forward_child_lines()
        self.resources.tables.process_table.release_row(0)
        self.resources.tables.close(is_clean_shutdown=self.lifecycle_state.is_clean_shutdown)
        self.log.notice("stopped", clean=self.lifecycle_state.is_clean_shutdown)
