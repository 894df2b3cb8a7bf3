"""The supervisor's reload logic with fake children and a fake operating system."""

from __future__ import annotations

import marshal
import os
from types import SimpleNamespace
from typing import Any

from proxy.shm.shared_byte_string import SharedByteString
from workers.runtime.child import ConfigReloadApplier
from workers.runtime.revision import ConfigReloadCoordinator, ConfigRevision
from workers.settings.sections import Config
from workers.supervisor.process import ReloadAndUpgradeQueue
from workers.supervisor.slots import NO_DEADLINE, ChildProcessSlot, ProcessExit
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_state import LiveUpgradeHistory

OLD = Config()
NEW = Config.model_validate({"registrar": {"max_contacts": 3}})
CODE, NEW_CODE = marshal.dumps("policy"), marshal.dumps("another policy")


class World:
    """The supervisor's reload logic with two fake children and a fake OS."""

    def __init__(self) -> None:
        self.config_reload_state = ConfigReloadCoordinator()
        self.config = OLD
        self.policy_bytecode = CODE
        self.systemd_notifier = SystemdNotifier()
        self.log_lines: list[tuple[str, dict[str, object]]] = []
        self.killed: list[int] = []
        self.reprioritised_pids: list[int] = []
        self.child_nice_value = 7
        self.fork_error: Exception | None = None
        record = lambda event, **fields: self.log_lines.append((event, fields))  # noqa: E731
        self.log = SimpleNamespace(notice=record, warning=record, error=record)
        count = SimpleNamespace(add=lambda column: None)
        self.tables = SimpleNamespace(
            reload_outcome=SharedByteString.create(), process_table=SimpleNamespace(counters=lambda row: count)
        )
        self.slots = [slot(1), slot(2)]
        self.children = [Process(self.config_reload_state, 1), Process(self.config_reload_state, 2)]
        self.live_upgrade_history = LiveUpgradeHistory()
        self.generations = SimpleNamespace(  # a stub whose new workers are ready at once
            can_start_generation=True,
            target_worker_count=2,
            starting_generation=None,
            serving_generation=SimpleNamespace(slots=self.slots, endpoints=OLD.listen.udp),
            next_deadline=lambda now: NO_DEADLINE,
            is_new_generation_ready=True,
            start_generation=lambda *arguments: setattr(self.generations, "starting_generation", arguments),
            hand_over_to_new_workers=lambda: setattr(self.generations, "starting_generation", None),
            tick=lambda now: None,
            apply_target_worker_count=lambda: None,
        )
        self.scheduler = ReloadAndUpgradeQueue(self, self, self.generations, self.slots)  # type: ignore[arg-type]
        self.now = 0.0
        self.validation_count = 0
        self.validation_output_fd = -1

    def fork(self, child: Any) -> int:
        if self.fork_error:
            raise self.fork_error
        self.validation_count += 1
        assert child.args[0].args == (
            self.config_reload_state,
            self.config,
            self.child_nice_value,
        )
        assert not os.get_inheritable(child.args[1])
        self.validation_output_fd = os.dup(child.args[1])
        return 77

    def kill(self, pid: int, signal: int) -> None:
        self.killed.append(pid)

    def restore_scheduling(self, pid: int) -> None:
        self.reprioritised_pids.append(pid)

    def wake_all_children(self) -> None:
        pass

    def apply_config_revision(self, revision: ConfigRevision) -> None:
        self.config = revision.config

    def tick(self, seconds: float = 0.0) -> None:
        self.now += seconds
        self.scheduler.tick(self.now)

    def poll_children(self, *children: Process) -> None:
        """Run one reload step in the given children, by default in all, and then in the supervisor."""
        for child in children or self.children:
            child.poll()
        self.tick()

    def finish_reload(self, *children: Process) -> None:
        """Run the vote on the offered revision and then its commit, in the given children or in all."""
        for _ in range(2):
            self.poll_children(*children)

    def request_reload(self, revision: ConfigRevision | None, status: int = 0, output: bytes = b"") -> None:
        """Request a reload whose validation process ends with this result."""
        self.scheduler.queue_reload()
        self.tick()
        if revision is not None:
            self.config_reload_state.store_revision(revision)
        self.end_validation(ProcessExit(77, status), output)

    def end_validation(self, exit: ProcessExit, output: bytes = b"") -> None:
        os.write(self.validation_output_fd, output)
        os.close(self.validation_output_fd)
        self.scheduler.on_process_exit(exit)
        self.tick()

    @property
    def rejection_reasons(self) -> list[object]:
        return [fields["reason"] for event, fields in self.log_lines if event == "reload refused"]


class Process:
    """Fake child process, as its `ConfigReloadApplier` sees it."""

    def __init__(self, reload_state: ConfigReloadCoordinator, row: int) -> None:
        self.config = OLD
        self.policy_bytecode = CODE
        self.row = row
        self.accepts_reload = True
        self.is_busy = False
        self.commits = 0
        self.log = SimpleNamespace(error=lambda event, **fields: None)
        self.applier = ConfigReloadApplier(reload_state, row)

    def reload_prepare_callback(self, candidate: Any) -> Any:
        assert candidate.config is not self.config
        if not self.accepts_reload:
            raise ZeroDivisionError
        return None if self.is_busy else self.commit

    def commit(self) -> None:
        self.commits += self.config is not OLD  # the new configuration must already be in place

    def poll(self) -> None:
        self.applier.process_pending_reload(self)  # type: ignore[arg-type]


def slot(row: int) -> ChildProcessSlot:
    spec = SimpleNamespace(role="udp worker", process_title=lambda index: f"process {row}")
    return ChildProcessSlot(spec, 0, row, program_number=1, pid=row)  # type: ignore[arg-type]
