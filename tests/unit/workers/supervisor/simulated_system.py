"""Simulated operating system for supervisor tests: clock, child PIDs and process table."""

from __future__ import annotations

import marshal
import os
import signal
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerPhase, WorkerTable
from workers.runtime.child import ChildProcessSpec, ExitCode
from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
from workers.settings.node import ListenSettings
from workers.settings.value_types import Endpoint
from workers.supervisor import signals
from workers.supervisor.generations import create_initial_process_slots
from workers.supervisor.process import Supervisor, SupervisorLifecycleStage
from workers.supervisor.slots import ChildProcessSlot, ProcessExit
from workers.supervisor.sockets import SocketError
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_state import LiveUpgradeHistory

MAX_WAITS: Final = 20_000


class Machine:
    """Fake OS whose processes are only PIDs and whose clock advances when the supervisor waits."""

    def __init__(self) -> None:
        self.clock = 100.0
        self.running: dict[int, str] = {}
        self.ended: list[ProcessExit] = []
        self.sent: list[tuple[int, int]] = []
        self.signals: list[int] = []
        self.ignoring_signals = False
        self.fork_fails = 0
        self.forks = 0
        self.waits = 0
        self.script: list[Any] = []
        self.pids = iter(range(1_000, 100_000))
        self.at_each_wait: Callable[[], None] = lambda: None

    def now(self) -> float:
        return self.clock

    def fork(self, child: Callable[[], int]) -> int:
        if self.fork_fails:
            self.fork_fails -= 1
            raise BlockingIOError(11, "Resource temporarily unavailable")
        self.forks += 1
        pid = next(self.pids)
        self.running[pid] = "alive"
        return pid

    def kill(self, pid: int, number: int) -> None:
        self.sent.append((pid, number))
        if number == signal.SIGKILL or (not self.ignoring_signals and number != signals.DUMP_STACK_SIGNAL):
            self.end(pid, None, number)

    def restore_normal_priority(self, pid: int) -> None:
        pass

    def end(self, pid: int, code: int | None, number: int | None = None) -> None:
        if self.running.pop(pid, None):
            self.ended.append(ProcessExit(pid, code, number))

    def reap_children(self, ended: deque[ProcessExit]) -> None:
        ended.extend(self.ended)
        self.ended = []

    def wait(self, timeout_s: float | None, signals: deque[int]) -> None:
        assert timeout_s is not None
        self.waits += 1
        if self.waits >= MAX_WAITS:
            raise SystemExit("it never ends")  # the supervisor would survive an ordinary exception
        if self.script:
            self.script.pop(0)()
        elif not self.ended:  # a child's exit wakes the supervisor immediately
            self.clock += max(timeout_s, 0.001)
        self.at_each_wait()
        signals.extend(self.signals)
        self.signals = []


class Rows:
    """Fake process table: tests set the heartbeats and inspect the counters."""

    def __init__(self) -> None:
        self.heartbeats: Counter[int] = Counter()
        self.counts: Counter[int] = Counter()
        self.gauges: defaultdict[int, dict[int, int]] = defaultdict(dict)
        self.released: list[int] = []

    def read_row(self, row: int) -> Any:
        return SimpleNamespace(last_heartbeat_at=self.heartbeats[row], pid=1)

    def record_heartbeat(self, row: int, now_ms: int) -> None:
        self.heartbeats[row] = now_ms

    def counters(self, row: int) -> Any:
        """Return fake counters that record only row 0, the one row the supervisor may write."""
        return SimpleNamespace(
            add=lambda column, n=1: self.counts.update({} if row else {column: n}),
            set=lambda column, value: self.gauges[row].update({column: value}),
        )

    def release_row(self, row: int) -> None:
        self.released.append(row)


class FakeResources:
    """Fake supervisor resources; only the eventfds are real."""

    def __init__(self, machine: Machine, drain_s: float) -> None:
        self.machine = machine
        self.rows = Rows()
        self.count_logged: list[str] = []
        self.closed: list[bool] = []
        self.up: set[int] = set()
        self.used: Any = None  # the addresses whose sockets were last kept open
        self.done: Counter[str] = Counter()
        record = self._log
        self.log = SimpleNamespace(debug=record, info=record, notice=record, warning=record, error=record)
        self.stream_tables = None
        self.config = SimpleNamespace(
            workers=SimpleNamespace(slow_seconds=3.0, hang_seconds=10.0, udp=2, drain_seconds=drain_s),
            listen=ListenSettings(udp=(Endpoint("127.0.0.1", 5060),), tcp=(Endpoint("::1", 5060),)),
            routing=SimpleNamespace(script="routing.py"),
            limits=SimpleNamespace(timer_c_seconds=181),
        )
        self.tables = SimpleNamespace(
            reload_outcome=SharedByteString.create(),
            process_table=self.rows,
            location=SimpleNamespace(count=0, capacity=10, count_aors_and_bindings=lambda: (0, 7)),
            close=lambda is_clean_shutdown: self.closed.append(is_clean_shutdown),
            worker_table=WorkerTable.create(None),
            worker_by_call_id_shard=CallIdToWorkerMap.create(None, 2),
        )
        for index in range(2):
            self.tables.worker_table.init_slot(index, 1, WorkerCommand.SERVE)
        self.config_reload_state = ConfigReloadCoordinator()
        self.policy_bytecode = marshal.dumps("policy")
        self.no_room = False
        self.child_nice_value = 0
        self.systemd_notifier = SystemdNotifier()
        self.live_upgrade_history = LiveUpgradeHistory()
        sink = SimpleNamespace(has_backlog=False, dropped_line_count=0, flush=lambda: None)
        self.log_output = SimpleNamespace(sink=sink, forward_child_lines=lambda: self.done.update(["passed on"]))

    def _log(self, event: str, **fields: object) -> None:
        self.count_logged.append(f"{event} {fields}")

    def open_stop_eventfd(self, slot: Any) -> None:
        if slot.stop_fd >= 0:
            os.close(slot.stop_fd)
        slot.stop_fd = os.eventfd(0, os.EFD_NONBLOCK)

    def store_sockets_in_systemd(self) -> None:
        self.done["sockets kept"] += 1

    def open_worker_sockets_and_files(self, endpoints: Any, indexes: list[int]) -> None:
        if self.no_room:
            raise SocketError("udp 192.0.2.1:5060 cannot be bound.")

    def close_unused_sockets(self, used: Any) -> None:
        self.used = used

    def bind_sockets(self) -> None:
        pass

    def steer_calls(self, workers: int) -> None:
        self.done["read by"] = workers

    def wake_all_children(self) -> None:
        self.done["all woken"] += 1

    def apply_config_revision(self, revision: Any) -> None:
        self.config = revision.config

    def collect_ready_child_pids(self, ready: set[int]) -> None:
        ready |= self.up
        self.up = set()


class World:
    def __init__(self, drain_s: float = 0.0) -> None:
        self.machine = Machine()
        self.property = FakeResources(self.machine, drain_s)
        specs = [
            ChildProcessSpec("control", lambda child: 0, shutdown_grace_s=3.0, upgrade_grace_s=1.0),
            ChildProcessSpec(
                "worker", lambda child: 0, process_count=2, reads_sip_udp_sockets=True, shutdown_grace_s=5.0
            ),
        ]
        children = create_initial_process_slots(specs, self.property.config.listen.udp)
        self.supervisor = Supervisor(children, self.property, self.machine)  # type: ignore[arg-type]

    @property
    def pids(self) -> list[int]:
        return [slot.pid for slot in self.supervisor.child_process_slots]

    @property
    def stop_fds(self) -> list[int]:
        return [slot.stop_fd for slot in self.supervisor.child_process_slots if slot.stop_fd >= 0]

    def close(self) -> None:
        for fd in self.stop_fds:
            os.close(fd)
        self.property.tables.worker_table.arena.close()
        self.property.tables.worker_by_call_id_shard.arena.close()
        os.close(self.property.config_reload_state.fd)

    def run(self, *steps: Any) -> int:
        """Run the supervisor through `steps`, then a SIGTERM on which all children exit."""
        self.machine.script = [self.all_up, *steps, self.term, self.all_end]
        return self.supervisor.run()

    def all_up(self) -> None:
        self.property.up = set(self.machine.running)

    def term(self) -> None:
        self.machine.signals = [signal.SIGTERM]

    def all_end(self) -> None:
        for pid in list(self.machine.running):
            self.machine.end(pid, 0)

    def later(self, seconds: float) -> Any:
        def step() -> None:
            self.machine.clock += seconds
            for slot in self.supervisor.child_process_slots:
                self.property.rows.heartbeats[slot.row] += 1

        return step

    def silent(self, seconds: float, row: int) -> Any:
        def step() -> None:
            before = self.property.rows.heartbeats[row]
            self.later(seconds)()
            self.property.rows.heartbeats[row] = before

        return step


class System:
    """Supervisor with simulated children that obey its commands."""

    def __init__(self, drain_s: float = 20.0) -> None:
        self.world = World(drain_s)
        self.machine, self.property = self.world.machine, self.world.property
        self.supervisor = self.world.supervisor
        self.generations = self.supervisor.worker_generations
        self.worker_table = self.property.tables.worker_table
        self.machine.at_each_wait = self.step_children
        self.calls: dict[int, int] = {}  # calls in progress, by worker position
        self.unready: set[int] = set()  # generations whose workers do not become ready
        self.failing: set[int] = set()  # generations whose workers cannot start
        self.mute: set[int] = set()  # workers that exit instead of reporting ready
        self.lingering: set[int] = set()  # generations whose workers are slow to exit
        self.verdict: ConfigRevision | None = None  # None: the configuration is invalid
        self.unread_since: float | None = None
        self.longest_unread = 0.0
        self.scarce: Any = None

    @property
    def stage(self) -> SupervisorLifecycleStage:
        return self.supervisor.lifecycle_state.stage

    def step_children(self) -> None:
        """Simulate what all children do between two waits of the supervisor."""
        slots = {slot.pid: slot for slot in self.supervisor.child_process_slots}
        for pid in list(self.machine.running):
            slot = slots.get(pid)
            if slot is None:
                self.try_revision(pid)
            elif not self.should_act(slot):
                continue
            elif slot.generation:
                self.work(slot)
            else:
                self.property.up.add(pid)
                self.property.rows.heartbeats[slot.row] += 1
                reload_state = self.property.config_reload_state
                reload_state.report_readiness_for_revision(slot.row, reload_state.proposed_revision_number, True)
                reload_state.set_active_revision(slot.row, reload_state.committed_revision_number)
                if self.stage is SupervisorLifecycleStage.STOPPING:
                    self.machine.end(pid, ExitCode.OK)
        self.assert_sockets_are_read()

    def should_act(self, slot: ChildProcessSlot) -> bool:
        """Return True if the child in `slot` should act in this step."""
        return True

    def try_revision(self, pid: int) -> None:
        if self.verdict:
            self.property.config_reload_state.store_revision(self.verdict)
        self.machine.end(pid, ExitCode.OK if self.verdict else ExitCode.CONFIG_ERROR)

    def work(self, slot: ChildProcessSlot) -> None:
        if slot.generation in self.failing:
            self.machine.end(slot.pid, ExitCode.BOOT_FAILED)
            return
        order, index = self.worker_table.get_supervisor_command(slot.index), slot.index
        self.property.rows.heartbeats[slot.row] += 1
        if slot.pid not in self.mute:
            self.property.up.add(slot.pid)
        elif order not in {WorkerCommand.NO_WORKER, WorkerCommand.INITIALIZE}:
            self.machine.end(slot.pid, ExitCode.BOOT_FAILED)
            return
        reload_state = self.property.config_reload_state
        reload_state.report_readiness_for_revision(slot.row, reload_state.proposed_revision_number, True)
        if order is WorkerCommand.EXIT and slot.generation in self.lingering:
            return
        if order is WorkerCommand.EXIT:
            self.machine.end(slot.pid, ExitCode.OK)
        elif order is WorkerCommand.INITIALIZE:
            if slot.generation not in self.unready:
                self.worker_table.report_phase(index, WorkerPhase.READY)
        elif order is WorkerCommand.SERVE:
            self.worker_table.report_phase(index, WorkerPhase.SERVING)
        else:
            live = self.calls.get(index, 0)
            self.worker_table.report_phase(index, WorkerPhase.DRAINING if live else WorkerPhase.EMPTY, live)
        if 0 < self.worker_table.last_acknowledged_command_number(index) < self.worker_table.latest_command_number:
            os.eventfd_read(slot.stop_fd)  # fails unless the worker was notified
        self.worker_table.acknowledge_supervisor_commands(index, self.worker_table.latest_command_number)

    def assert_sockets_are_read(self) -> None:
        """Assert that a worker is always reading the sockets, except briefly during a handover."""
        reading = any(
            self.worker_table.get_supervisor_command(index) in {WorkerCommand.SERVE, WorkerCommand.REJECT_NEW_REQUESTS}
            for index in range(MAX_WORKER_SLOTS)
        )
        now = self.machine.clock
        if reading or self.stage is SupervisorLifecycleStage.STOPPING:
            self.unread_since = None
        elif self.unread_since is None:
            self.unread_since = now
        else:
            self.longest_unread = max(self.longest_unread, now - self.unread_since)
            assert self.longest_unread <= 1.01, "no worker reads the socket"

    def steps(self, count: int) -> list[Any]:
        return [lambda: None] * count

    def send(self, *numbers: int) -> Any:
        return lambda: self.machine.signals.extend(numbers)

    def run(self, *script: Any) -> int:
        self.machine.script = [*self.steps(2), *script]
        return self.supervisor.run()

    def passes(self, seconds: float) -> list[Any]:
        def step() -> None:
            self.machine.clock += 0.25

        return [step] * int(seconds * 4)

    def count_logged(self, event: str) -> int:
        return sum(line.startswith(event) for line in self.property.count_logged)

    def kill_random_worker(self, generation: Any) -> None:
        chosen = generation()
        if chosen is not None and chosen.running_workers:
            self.machine.end(chosen.running_workers[0].pid, None, signal.SIGKILL)
