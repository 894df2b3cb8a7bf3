"""Supervisor lifecycle scenarios, compared step by step with lifecycle.txt.

Each scenario lists its events, then the supervisor's actions, one line per loop iteration.
`.venv/bin/pytest tests/unit/workers/supervisor/test_lifecycle.py --rewrite` regenerates the file;
review the diff before accepting it.
"""

from __future__ import annotations

import errno
import marshal
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from textwrap import wrap
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from proxy.limits import counters
from proxy.shm.worker_table import WorkerCommand
from tests.support.recorded import recorded, sections
from tests.unit.workers.supervisor.simulated_system import System
from workers.runtime.child import ExitCode
from workers.runtime.revision import ConfigRevision
from workers.settings.node import ListenSettings
from workers.settings.value_types import Endpoint
from workers.supervisor import upgrade
from workers.supervisor.process import SupervisorLifecycleStage
from workers.supervisor.slots import ChildProcesses, ChildProcessSlot
from workers.supervisor.upgrade_state import ServerCommandLine
from workers.system.version import INSTALLATION_DIRECTORY, VERSION

RECORDING_FILE = Path(__file__).parent / "lifecycle.txt"
RECORDED_RESOURCE_METHODS = (
    "open_worker_sockets_and_files",
    "close_unused_sockets",
    "bind_sockets",
    "steer_calls",
    "store_sockets_in_systemd",
    "wake_all_children",
)
RECORDED_WORKER_TABLE_METHODS = (
    "init_slot",
    "reset_lifecycle_phase",
    "set_command",
    "set_listeners_of_draining_worker",
    "increment_command_number",
    "set_stopping",
)
COUNTER_NAME_BY_COLUMN = {column: name for name, column in counters.SHM_COLUMN_BY_COUNTER_NAME.items()}
FIELDS = (  # substitutions that normalize the fields of a log line
    (re.escape(VERSION), "VERSION"),
    (re.escape(INSTALLATION_DIRECTORY), "FOLDER"),
    (r"<\w+\.(\w+): \d+>", r"\1"),
    (r"ProcessExit\(pid=\d+, code=(\w+), signal=(\w+)\)", r"\1/\2"),
    (r"'(\w+)': ", r" \1="),
    (r",(?= )|\}$", ""),
    ("  +", " "),
)


class ScenarioEnded(BaseException):
    """End of the scenario: no events are left, or the process has exec'd another program."""


class RecordingProxy:
    """Proxy that records calls to selected methods of an object."""

    def __init__(self, whole: Any, names: tuple[str, ...], record: Callable[..., None]) -> None:
        self._whole, self._names, self._note = whole, names, record

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._whole, name)
        if name not in self._names:
            return attribute

        def call(*args: Any) -> Any:
            self._note(name, *args)
            return attribute(*args)

        return call


def format_value(word: object) -> str:
    """Format a value as it appears in the transcript."""
    if isinstance(word, set | tuple | list):
        return "+".join(map(format_value, word)) or "nothing"
    return word.name if isinstance(word, WorkerCommand) else str(word)


class RecordedSupervisor(System):
    """Simulated supervisor whose every action is recorded."""

    def __init__(self) -> None:
        super().__init__()
        self.slots = self.supervisor.child_process_slots
        self.lines: list[str] = []
        self.iteration_actions: list[str] = []
        self.up: set[str] = set()
        self.trials: dict[int, tuple[str, int]] = {}
        self.hanging: set[str] = set()  # titles of hung processes
        self.busy: set[int] = set()  # generations whose workers are alive but ignore commands
        self.broken: set[str] = set()  # titles of processes of this program that cannot start
        self.installed_version = ""  # version of the program now installed
        self.is_gone = False
        self.trial_arguments: tuple[Any, ...] = ()  # arguments of the last trial run
        resources, machine, rows = self.property, self.machine, self.property.rows
        for name in RECORDED_RESOURCE_METHODS:
            setattr(resources, name, getattr(RecordingProxy(resources, RECORDED_RESOURCE_METHODS, self.record), name))
        resources.count_logged = SimpleNamespace(append=self.record_line)  # type: ignore[assignment]
        resources.systemd_notifier._notify = lambda text, _=(): self.record("tell", text.partition("\nMONO")[0])
        resources.tables.worker_table = self.generations._worker_table = RecordingProxy(
            self.worker_table, RECORDED_WORKER_TABLE_METHODS, self.record
        )
        resources.tables.worker_by_call_id_shard = RecordingProxy(
            resources.tables.worker_by_call_id_shard, ("distribute_shards",), self.record
        )
        resources.log_output.forward_child_lines = lambda: self.record("pass on the log")
        resources.tables.process_table = RecordingProxy(rows, ("release_row",), self.record)
        self.fork, machine.fork = machine.fork, self.record_fork  # type: ignore[method-assign]
        self.kill, machine.kill = machine.kill, self.record_kill  # type: ignore[method-assign]
        self.end, machine.end = machine.end, self.record_exit  # type: ignore[method-assign]
        machine.restore_normal_priority = lambda pid: self.record("normal priority for", self.title(pid))  # type: ignore[method-assign]
        resources.log_output.sink.reopen = lambda: "" if self.installed_version else "No space left"

    def record(self, *items: object) -> None:
        """Record an action, merging repeats for several worker positions.

        Watchdog notifications are left out because they have their own test.
        """
        name, *rest = map(format_value, items)
        last = self.iteration_actions[-1].split(" ") if self.iteration_actions else []
        if name in {"set_command", "init_slot", "set_listeners_of_draining_worker"} and last[:1] + last[2:] == [
            name,
            *rest[1:],
        ]:
            self.iteration_actions[-1] = " ".join([name, f"{last[1]}+{rest[0]}", *rest[1:]])
        elif rest != ["WATCHDOG=1"]:
            self.iteration_actions.append(" ".join([name, *rest]).replace("\n", " ").replace(VERSION, "VERSION"))

    def record_line(self, line: str) -> None:
        """Record a log line, dropping the repeated "is up" reports of simulated children."""
        event, _, fields = line.partition(" {")
        if event == "process is up":
            event, fields = fields.split("'")[3] + " is up", ""
        for pattern, replacement in FIELDS:
            fields = re.sub(pattern, replacement, fields)
        if event not in self.up:
            self.iteration_actions.append(f"<{event}{fields}>")
        self.up |= {event} if event.endswith(" is up") else set()

    def title(self, pid: int) -> str:
        if pid in self.trials:
            return self.trials[pid][0]
        return next((slot.process_title for slot in self.slots if slot.pid == pid), str(pid))

    def record_fork(self, child: Any) -> int:
        pid = self.fork(child)
        first = child.args[0]
        if not hasattr(first, "process_title"):
            self.trials[pid] = f"trial by {first.func.__name__}", os.dup(child.args[1])
            self.trial_arguments = first.args
        self.record("fork", first.process_title if hasattr(first, "process_title") else self.trials[pid][0])
        return pid

    def record_kill(self, pid: int, number: int) -> None:
        self.record("kill", self.title(pid), signal.Signals(number).name)
        self.kill(pid, number)

    def record_exit(self, pid: int, code: int | None, number: int | None = None) -> None:
        self.record("end of", self.title(pid))
        self.hanging.discard(self.title(pid))
        if pid in self.trials and pid in self.machine.running:
            os.close(self.trials[pid][1])
        self.end(pid, code, number)

    def step_children(self) -> None:
        gauges, cleared = (self.property.rows.gauges, dict.fromkeys(counters.SHM_COLUMNS_OF_GAUGES, 0))
        if gauges:
            self.record("no gauges of", sorted(row for row in gauges if gauges[row] == cleared))
            gauges.clear()
        if self.iteration_actions:
            self.lines.append(f"{self.machine.clock - 100:.2f}  {'; '.join(self.iteration_actions)}")
            self.iteration_actions.clear()
        for slot in self.slots:  # children that were asked to stop do so
            if slot.pid and slot.exit_deadline is not None and slot.generation not in self.lingering:
                os.eventfd_read(slot.stop_fd)  # fails unless the child was notified
                self.machine.end(slot.pid, ExitCode.OK)
        super().step_children()

    def should_act(self, slot: ChildProcessSlot) -> bool:
        """Return True if the child in `slot` should act in this step."""
        if slot.generation in self.busy:
            self.property.rows.heartbeats[slot.row] += 1
        if (
            slot.process_title in self.broken
            and slot.program_number == self.property.live_upgrade_history.exec_sequence_number
        ):
            self.machine.end(slot.pid, ExitCode.CRASHED)
            return False
        return slot.process_title not in self.hanging and slot.generation not in self.busy

    def try_revision(self, pid: int) -> None:
        name, output = self.trials[pid]
        if name in self.hanging:
            return
        if name == "trial by _exec_dry_run":
            os.write(
                output,
                b'{"version": "%b"}' % self.installed_version.encode() if self.installed_version else b"SyntaxError",
            )
            self.machine.end(pid, ExitCode.OK if self.installed_version else ExitCode.CRASHED)
        else:
            super().try_revision(pid)

    # -- scenario events ---------------------------------------------------------------------------

    def steps_of(self, text: str) -> Iterator[Callable[[], None]]:
        for part in text.split(", "):
            word, *rest = part.split(" ")
            if word == "up":
                yield from self.passes(1)
                yield self.lines.clear
            elif word == "wait":
                yield from self.passes(float(*rest))
            elif word.isupper():  # signals joined by + arrive together
                yield self.send(*(getattr(signal, f"SIG{name}") for name in word.split("+")))
            else:
                yield lambda word=word, rest=rest: getattr(self, f"on_{word}")(*rest)

    def on_make(self, behaviour: str, generation: str) -> None:
        """Make a generation's workers failing, unready, lingering or busy."""
        getattr(self, behaviour).add(int(generation))

    def on_allocation(self, outcome: str) -> None:
        """Make binding further addresses fail if `outcome` is "fails"."""
        self.property.no_room = outcome == "fails"

    def on_calls(self, index: str, calls: str) -> None:
        self.calls = {**self.calls, int(index): int(calls)}

    def on_crash(self, *title: str) -> None:
        slot = next(child_slot for child_slot in self.slots if child_slot.process_title == " ".join(title))
        self.machine.end(slot.pid, None, signal.SIGKILL)

    def on_exit(self, *title: str) -> None:
        slot = next(child_slot for child_slot in self.slots if child_slot.process_title == " ".join(title))
        self.machine.end(slot.pid, ExitCode.OK)

    def on_crashloop(self, *title: str) -> None:
        """Crash a process after many earlier crashes, so that its restart delay is long."""
        slot = next(child_slot for child_slot in self.slots if child_slot.process_title == " ".join(title))
        slot.failures.extend([self.machine.clock] * 12)
        self.machine.end(slot.pid, ExitCode.CRASHED)

    def on_hang(self, *title: str) -> None:
        self.hanging.add(" ".join(title))

    def on_fail_start(self, *title: str) -> None:
        self.broken.add(" ".join(title))

    def on_resume(self, *title: str) -> None:
        self.hanging.discard(" ".join(title))

    def on_ignore_signals(self) -> None:
        """Make children ignore every signal but SIGKILL, even the request for a traceback."""
        self.machine.ignoring_signals = True

    def on_failing_forks(self, fail: str) -> None:
        self.machine.fork_fails = int(fail)

    def on_configure(self, count: str, host: str) -> None:
        """Change the configuration files to `count` workers listening on `host`."""
        config = SimpleNamespace(**vars(self.property.config))
        config.listen = ListenSettings(udp=(Endpoint(host, 5060),))
        fields = {"udp": int(count), "model_fields_set": {"udp"}}
        config.workers = SimpleNamespace(**vars(config.workers) | fields)
        self.verdict = ConfigRevision(config, marshal.dumps("policy"))  # type: ignore[arg-type]

    def on_start_with(self, count: str, host: str) -> None:
        """Start with this configuration, and make the non-worker child a streams process."""
        self.on_configure(count, host)
        self.property.config = self.verdict.config
        self.slots[0].spec = replace(self.slots[0].spec, role="streams")

    def on_remove_program(self) -> None:
        """Remove the new program between its trial run and the exec."""
        self.is_gone = True

    def become(self, program: ServerCommandLine, state: list[str], environment: dict[str, str]) -> NoReturn:
        assert environment is self.property.systemd_notifier.environment
        assert (program, state[0]) == (self.trial_arguments[0], self.trial_arguments[1][0])
        if self.is_gone:
            raise FileNotFoundError(errno.ENOENT, "")
        over(self, "become", program, *state)

    def on_install(self, version: str) -> None:
        """Install a program of `version` that passes the trial run."""
        self.installed_version = version

    def on_upgraded_from(self, version: str, missing_role: str = "") -> None:
        """Start as if just upgraded from `version`, or rolled back if it is "back"."""
        known_roles = [
            SimpleNamespace(role=child_slot.role) for child_slot in self.slots if child_slot.role != missing_role
        ]
        command = ServerCommandLine(executable="the one before", arguments=(), path="", version=version)
        before = SimpleNamespace(command=command, config_reload_state_fd=os.dup(0))
        history, config, recorder = (
            self.property.live_upgrade_history,
            self.property.config,
            self.supervisor.lifecycle_state,
        )
        history.exec_sequence_number, history.inherited_upgrade_state = (
            2,
            SimpleNamespace(children=known_roles, rollback_target=before),
        )
        if version == "back":
            os.close(before.config_reload_state_fd)
            history.inherited_upgrade_state.rollback_target, history.rollback_reason = (
                None,
                "version 2: worker 3 could not start",
            )
        config.workers.model_fields_set = frozenset()
        recorder.stage = recorder.last_announced_lifecycle_stage = SupervisorLifecycleStage.RUNNING
        self.slots.sort(key=lambda slot: slot.role == missing_role)  # new roles come last
        for slot in self.slots:
            slot.was_ever_ready, slot.respawn_at = True, 0.0
            if slot.role != missing_role:
                self.property.open_stop_eventfd(slot)
                slot.pid, slot.program_number, slot.respawn_at = self.fork(lambda: 0), 1, None
                slot.ready_at = self.machine.clock


def over(recorder: RecordedSupervisor, *items: object) -> NoReturn:
    if items:
        recorder.record(*items)
    raise ScenarioEnded


def state_of(_: object, family: ChildProcesses, is_reload_requested: bool) -> list[str]:
    """Describe the state that an upgrade hands over, as words for the transcript."""
    running = [[slot.process_title for slot in generation.running_workers] for generation in family.generations]
    return ["with", ", ".join(map(format_value, running)), *["and reload"] * is_reload_requested]


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordedSupervisor]:
    recorder = RecordedSupervisor()
    recorder.property.live_upgrade_history.start_command = "the program that is there"  # type: ignore[assignment]
    monkeypatch.setattr("workers.supervisor.reload.changed_settings", lambda old, new: [])
    monkeypatch.setattr(upgrade, "build_upgrade_state", state_of)
    monkeypatch.setattr(upgrade, "build_rollback_state", lambda state, _, reason: [f"({reason})", *state])
    monkeypatch.setattr(upgrade, "unset_pure_python_env_var", lambda: recorder.record("end permission"))
    monkeypatch.setattr(upgrade, "exec_with_state", recorder.become)
    yield recorder
    recorder.world.close()


SECTIONS = sections(RECORDING_FILE)


@pytest.mark.parametrize(("title", "text"), SECTIONS, ids=[title for title, _ in SECTIONS])
def test_supervisor_actions_match_transcript(title: str, text: str, recorder: RecordedSupervisor, request: Any) -> None:
    happens = text.partition("\n")[0]
    first, *steps = recorder.steps_of(happens)
    first()
    recorder.machine.script = [*steps, *([] if "TERM" in happens else [lambda: over(recorder)])]
    with suppress(ScenarioEnded):
        recorder.record("end with", recorder.supervisor.run())
    recorder.step_children()
    counted = [f"{COUNTER_NAME_BY_COLUMN[column]} {n}" for column, n in recorder.property.rows.counts.items()]
    rows = (row for line in recorder.lines + counted for row in wrap(line, 140, subsequent_indent="      "))
    actual = "\n".join([happens, *rows])
    assert "end permission" not in actual or recorder.property.live_upgrade_history.rollback_target is None
    assert actual == recorded(request, RECORDING_FILE, title, text, actual)
