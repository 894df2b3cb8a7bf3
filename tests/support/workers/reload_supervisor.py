"""The supervisor's reload logic with fake children and a fake operating system."""

from __future__ import annotations

import marshal
import os
from types import SimpleNamespace
from typing import Any

from proxy.shm.shared_byte_string import SharedByteString
from workers.runtime.child import ConfigReloadApplier
from workers.runtime.revision import ConfigRevision, SharedConfigReloadState
from workers.settings.sections import Config
from workers.supervisor.process import ReloadUpgradeScheduler
from workers.supervisor.slots import NO_DEADLINE, ChildSlot, ProcessExit
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_state import LiveUpgradeHistory

OLD = Config()
NEW = Config.model_validate({"registrar": {"max_contacts": 3}})
CODE, NEW_CODE = marshal.dumps("policy"), marshal.dumps("another policy")


class World:
    """The supervisor's reload logic with two fake children and a fake OS."""

    def __init__(self) -> None:
        self.config_reload_state = SharedConfigReloadState()
        self.config = OLD
        self.policy_bytecode = CODE
        self.systemd_notifier = SystemdNotifier()
        self.log_lines: list[tuple[str, dict[str, object]]] = []
        self.killed: list[int] = []
        self.hurried: list[int] = []
        self.child_nice_value = 7
        self.fork_fails: Exception | None = None
        say = lambda event, **fields: self.log_lines.append((event, fields))  # noqa: E731
        self.log = SimpleNamespace(notice=say, warning=say, error=say)
        count = SimpleNamespace(add=lambda column: None)
        self.tables = SimpleNamespace(
            reload_outcome=SharedByteString.create(),
            process_table=SimpleNamespace(counters=lambda row: count),
        )
        self.slots = [slot(1), slot(2)]
        self.children = [Process(self.config_reload_state, 1), Process(self.config_reload_state, 2)]
        self.live_upgrade_history = LiveUpgradeHistory()
        self.generations = SimpleNamespace(  # a stub: no new workers are needed here
            can_start_generation=True,
            target_worker_count=2,
            starting_generation=None,
            serving=SimpleNamespace(slots=self.slots, endpoints=OLD.listen.udp),
            next_deadline=lambda now: NO_DEADLINE,
            tick=lambda now: None,
            apply_target_worker_count=lambda: None,
        )
        self.changes = ReloadUpgradeScheduler(self, self, self.generations, self.slots)  # type: ignore[arg-type]
        self.now = 0.0
        self.trials = 0
        self.validation_output_fd = -1

    def fork(self, child: Any) -> int:
        if self.fork_fails:
            raise self.fork_fails
        self.trials += 1
        assert child.args[0].args == (
            self.config_reload_state,
            self.config,
            self.policy_bytecode,
            self.child_nice_value,
        )
        assert not os.get_inheritable(child.args[1])
        self.validation_output_fd = os.dup(child.args[1])
        return 77

    def kill(self, pid: int, number: int) -> None:
        self.killed.append(pid)

    def restore_scheduling(self, pid: int) -> None:
        self.hurried.append(pid)

    def wake_all_children(self) -> None:
        pass

    def apply_revision(self, revision: ConfigRevision) -> None:
        self.config = revision.config

    def tick(self, later: float = 0.0) -> None:
        self.now += later
        self.changes.tick(self.now)

    def answers(self, *some: Process) -> None:
        """Run some or all children on the offer, then the supervisor on their replies."""
        for child in some or self.children:
            child.look()
        self.tick()

    def tried(self, found: ConfigRevision | None, status: int = 0, said: bytes = b"") -> None:
        """Request a reload whose trial run ends with this result."""
        self.changes.queue_reload()
        self.tick()
        if found is not None:
            self.config_reload_state.store_revision(found)
        self.trial_ends(ProcessExit(77, status), said)

    def trial_ends(self, exit: ProcessExit, said: bytes = b"") -> None:
        os.write(self.validation_output_fd, said)
        os.close(self.validation_output_fd)
        self.changes.on_process_exit(exit)
        self.tick()

    @property
    def reasons(self) -> list[object]:
        return [fields["reason"] for event, fields in self.log_lines if event == "reload refused"]


class Process:
    """Fake child process, as its `ConfigReloadApplier` sees it."""

    def __init__(self, board: SharedConfigReloadState, row: int) -> None:
        self.config = OLD
        self.policy_bytecode = CODE
        self.row = row
        self.willing = True
        self.is_busy = False
        self.commits = 0
        self.log = SimpleNamespace(error=lambda event, **fields: None)
        self.follower = ConfigReloadApplier(board, row)

    def prepare_reload(self, candidate: Any) -> Any:
        assert candidate.config is not self.config
        if not self.willing:
            raise ZeroDivisionError
        return None if self.is_busy else self.commit

    def commit(self) -> None:
        self.commits += self.config is not OLD  # the new configuration must already be in place

    def look(self) -> None:
        self.follower.poll(self)  # type: ignore[arg-type]


def slot(row: int) -> ChildSlot:
    spec = SimpleNamespace(process_title=lambda index: f"process {row}")
    return ChildSlot(spec, 0, row, program_number=1, pid=row)  # type: ignore[arg-type]
