"""State handed across exec in a live upgrade: file descriptors and child processes.

The format is versioned and unknown fields are ignored, so both upgrades and downgrades work.
Incompatible state is rejected before anything changes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Annotated, Any, Final, NoReturn

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from proxy.errors import SipherdError
from proxy.releases import describe_unsupported_version, is_unsupported_version
from workers.supervisor.slots import WorkerGenerationState
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.system import priority
from workers.system.descriptors import create_memory_file
from workers.system.version import VERSION

UPGRADE_STATE_FORMAT_VERSION: Final = 1
# Version of the communication between a node's processes, apart from file layouts: messages,
# queries, mailboxes. Increment it when old and new processes would be incompatible.
IPC_VERSION: Final = 2
_MAX_STATE_BYTES: Final = 64 << 20


class UpgradeStateBase(BaseModel):
    """Base class for the parts of the upgrade state.

    A field's alias is its name in the JSON that release 1.4 reads and writes.
    """

    model_config = ConfigDict(
        extra="ignore",
        frozen=True,
        from_attributes=True,
        populate_by_name=True,
        ser_json_inf_nan="constants",
        defer_build=True,  # a server that is never upgraded does not need the schemas
    )


class ServerCommandLine(UpgradeStateBase):
    """The command line that starts one installed version of sipherd, with its PYTHONPATH and the
    version that it had when it was started. Upgrades and rollbacks exec this command.
    """

    executable: str
    arguments: tuple[str, ...]
    path: str  # PYTHONPATH
    version: str

    @classmethod
    def from_current_process(cls) -> ServerCommandLine:
        """Return the command line with which this process was started.

        A live upgrade runs this command again, because the same path then leads to the newly
        installed version. If the program is an executable script, the command omits the Python
        interpreter. The script's shebang line then selects it, because the new version may use
        another Python.
        """
        executable, arguments = sys.executable, sys.orig_argv[1:]
        if arguments[:1] == sys.argv[:1] and os.access(sys.argv[0], os.X_OK):
            executable, *arguments = arguments
        return cls(
            executable=executable, arguments=tuple(arguments), path=os.environ.get("PYTHONPATH", ""), version=VERSION
        )

    def with_symlinks_resolved(self) -> ServerCommandLine:
        """Return a copy with symbolic links resolved, so that it keeps referring to this version."""
        script = sys.argv[0]
        executable = os.path.realpath(self.executable)
        if self.executable != script:  # a virtualenv's python links outside the environment
            directory, name = os.path.split(self.executable)
            executable = os.path.join(os.path.realpath(directory), name)
        return ServerCommandLine(
            executable=executable,
            arguments=tuple(os.path.realpath(a) if a == script else a for a in self.arguments),
            path=os.pathsep.join(map(os.path.realpath, filter(None, self.path.split(os.pathsep)))),
            version=self.version,
        )

    def __str__(self) -> str:
        return " ".join([self.executable, *self.arguments])


class SavedChildProcessState(UpgradeStateBase):
    """The fields of a `ChildProcessSlot` that are handed to the new program in a live upgrade."""

    role: str
    index: int
    row: int
    program_number: Annotated[int, Field(alias="image")]
    generation: int
    position_in_generation: Annotated[int, Field(alias="number")]
    is_expected_to_exit: Annotated[bool, Field(alias="leaving")]
    pid: int
    stop_fd: int
    started_at: float
    ready_at: Annotated[float | None, Field(alias="up_at")]
    was_ever_ready: Annotated[bool, Field(alias="ever_up")]
    heartbeat_at: float
    respawn_at: float | None
    failures: tuple[float, ...]


class SavedWorkerGeneration(UpgradeStateBase):
    """The fields of a `WorkerGeneration` that are handed to the new program in a live upgrade.

    Its workers are the `SavedChildProcessState` entries whose `generation` equals this object's
    `number`.
    """

    number: int
    endpoints: tuple[Annotated[str, BeforeValidator(str)], ...]
    state: Annotated[WorkerGenerationState, Field(alias="step")]
    deadline: float
    version: int


class PreviousServerVersion(UpgradeStateBase):
    """The program version that ran before an upgrade and is the rollback target."""

    program_number: Annotated[int, Field(alias="number")]
    command: ServerCommandLine  # resolved paths, independent of later symlink changes
    # its configuration revision, in its own format
    config_revision: Annotated[str, Field(alias="edition", repr=False)]
    # descriptor of its `ConfigReloadCoordinator`, which its children poll
    config_reload_state_fd: Annotated[int, Field(alias="area")]


class UpgradeState(UpgradeStateBase):
    """All state handed from one program version to the next in a live upgrade."""

    format_version: Annotated[int, Field(alias="form")]
    ipc_version: Annotated[int, Field(alias="family")]
    pid: int
    # sequence number of the program that takes over
    program_number: Annotated[int, Field(alias="image")]
    command: ServerCommandLine  # the command that started the server
    rollback_target: Annotated[PreviousServerVersion | None, Field(alias="before")]
    # in a rollback: the saved state of the program being restored
    restored_program: Annotated[PreviousServerVersion | None, Field(alias="own")]
    rollback_reason: Annotated[str, Field(alias="failed")]
    is_reload_pending: Annotated[bool, Field(alias="reload_asked")]
    settings: dict[str, dict[str, Any]] = Field(repr=False)
    counters: tuple[str, ...] = ()  # release 1.4 requires the field, and only that release fills it
    revision_number: Annotated[int, Field(alias="edition")]
    nice: int
    lock_fd: Annotated[int, Field(alias="lock")]
    files: dict[str, int]
    sockets: dict[str, tuple[int, ...]]
    eventfds: Annotated[dict[str, tuple[int, ...]], Field(alias="events")]
    pipes: dict[str, tuple[int, int]]
    children: tuple[SavedChildProcessState, ...]
    generations: tuple[SavedWorkerGeneration, ...]  # the serving one is last
    log_backlog: Annotated[str, Field(alias="backlog")]  # unwritten log lines
    streams: dict[str, int] = Field(default_factory=dict)  # stream listeners' descriptors

    def to_json(self) -> str:
        """Serialize the upgrade state to JSON, using the field names that release 1.4 understands."""
        return self.model_dump_json(by_alias=True)

    def fds_to_keep_open(self) -> dict[str, list[int]]:
        """Return the file descriptors that must survive the exec of an upgrade, by type.

        Each key is the prefix of the descriptor's link in /proc/self/fd, such as "socket:" or
        "pipe:".
        """
        programs = self.rollback_target, self.restored_program
        reload_state_fds = [program.config_reload_state_fd for program in programs if program is not None]
        stop_fds = [child.stop_fd for child in self.children if child.stop_fd >= 0]
        return {
            "/": [self.lock_fd, *self.files.values(), *reload_state_fds],
            "socket:": [*chain(*self.sockets.values()), *self.streams.values()],
            "anon_inode:[eventfd]": [*chain(*self.eventfds.values()), *stop_fds],
            "pipe:": [*chain(*self.pipes.values())],
        }

    def check_compatibility(self) -> None:
        """Check that this program version can take over from the one that wrote this upgrade state.

        Raise `SipherdError` if that version is too old, or its state format or inter-process protocol is
        incompatible. Also raise it if an inherited file descriptor is listed twice or has the wrong
        type.
        """
        if self.rollback_target is not None and is_unsupported_version(version := self.rollback_target.command.version):
            raise SipherdError(f"the server {describe_unsupported_version(version)}")
        if (self.format_version, self.ipc_version) != (UPGRADE_STATE_FORMAT_VERSION, IPC_VERSION):
            raise SipherdError(
                "the running version uses a different inter-process protocol: restart the server instead"
            )
        fds_by_type = self.fds_to_keep_open()
        all_fds = [*chain(*fds_by_type.values())]
        if len(set(all_fds)) != len(all_fds):
            raise SipherdError("the upgrade state lists a file descriptor twice")
        for kind, fds in fds_by_type.items():
            for fd in fds:
                link_target = _fd_link_target(fd)
                if not link_target.startswith(kind):
                    raise SipherdError(f"descriptor {fd} should be {kind} but is {link_target}")


def _fd_link_target(fd: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return "closed"


def write_upgrade_state(upgrade_state: UpgradeState) -> int:
    """Write the upgrade state to a memfd and return its descriptor."""
    fd = create_memory_file("sipherd-handover")
    with os.fdopen(os.dup(fd), "wb") as file:
        file.write(upgrade_state.to_json().encode())
    return fd


def exec_with_state(program: ServerCommandLine, state: UpgradeState, environment: Mapping[str, str]) -> NoReturn:
    """Exec `program` and pass it `state`; raise OSError if it cannot be executed.

    The supervisor keeps its PID and so its children; sockets and files survive because they are
    made inheritable. The state is passed in a memfd.
    """
    fd, kept_fds = write_upgrade_state(state), [*chain(*state.fds_to_keep_open().values())]
    variables = {**os.environ, **environment, UPGRADE_STATE_FD_ENV_VAR: str(fd), "PYTHONPATH": program.path}
    if not program.path:
        del variables["PYTHONPATH"]
    priority.restore_priority(state.nice)  # loading a program is not urgent
    try:
        for inherited in (fd, *kept_fds):
            os.set_inheritable(inherited, True)
        os.execve(program.executable, [program.executable, *program.arguments], variables)
    finally:
        priority.raise_priority()
        os.close(fd)
        for inherited in kept_fds:
            os.set_inheritable(inherited, False)


def read_upgrade_state(environment: MutableMapping[str, str]) -> UpgradeState:
    """Read the state that the previous program version passed to this one in a live upgrade.

    `environment` names the file descriptor to read. Raise SipherdError if the state is malformed or
    meant for another PID. Compatibility is not checked here.
    """
    try:
        fd = int(environment[UPGRADE_STATE_FD_ENV_VAR])
        data = os.pread(fd, _MAX_STATE_BYTES, 0)
        state = UpgradeState.model_validate_json(data)
    except (OSError, ValueError) as error:
        detail = error.title if isinstance(error, ValidationError) else str(error)
        raise SipherdError(f"the upgrade state cannot be read: {detail}") from None
    if state.pid != (os.getppid() if UPGRADE_DRY_RUN_ENV_VAR in environment else os.getpid()):
        raise SipherdError("the upgrade state belongs to another process")
    return state


def close_or_adopt_inherited_fds(upgrade_state: UpgradeState, environment: MutableMapping[str, str]) -> None:
    """Finish taking over the file descriptors inherited in a live upgrade.

    Those that are no longer needed are closed, and the rest are marked close-on-exec again.
    """
    os.close(int(environment.pop(UPGRADE_STATE_FD_ENV_VAR)))
    mapped_fds = upgrade_state.files.values()  # mapping these has duplicated their descriptors
    for fd in chain(*upgrade_state.fds_to_keep_open().values()):
        if fd in mapped_fds:
            os.close(fd)
        else:
            os.set_inheritable(fd, False)


def build_rollback_state(state: UpgradeState, received_state: UpgradeState, reason: str) -> UpgradeState:
    """Build the state to hand back to the previous program version when an upgrade has failed.

    `state` is the current state, and `received_state` is the state that the previous version passed
    to this one. `reason` says why the upgrade failed.

    The result contains only what the previous version supports: its settings, and its
    kinds of child process and eventfd.
    """
    previous = received_state.rollback_target
    assert previous is not None
    roles = {child.role for child in received_state.children}
    return state.model_copy(
        update={
            "program_number": previous.program_number,
            "rollback_target": None,
            "restored_program": previous,
            "rollback_reason": reason,
            "settings": received_state.settings,
            "eventfds": {name: state.eventfds[name] for name in received_state.eventfds},
            "streams": state.streams if received_state.streams else {},
            "children": tuple(child for child in state.children if child.role in roles),
        }
    )


@dataclass(slots=True)
class LiveUpgradeHistory:
    """The supervisor's record of live upgrades: the running program and the one it replaced.

    It provides the command for the next upgrade and the information needed for a rollback.
    """

    exec_sequence_number: int = 1  # how many programs have run in this process
    start_command: ServerCommandLine = field(default_factory=ServerCommandLine.from_current_process)
    symlink_free_start_command: ServerCommandLine = field(
        default_factory=lambda: ServerCommandLine.from_current_process().with_symlinks_resolved()
    )
    # state handed over, kept until all children are replaced
    inherited_upgrade_state: UpgradeState | None = None
    rollback_reason: str = ""  # reason for a rollback to this version

    @property
    def rollback_target(self) -> PreviousServerVersion | None:
        """The previous program version, to which a failed live upgrade is rolled back.

        None if there is no such version, for example because this program was not started by an
        upgrade.
        """
        return None if self.inherited_upgrade_state is None else self.inherited_upgrade_state.rollback_target

    @classmethod
    def from_upgrade_state(cls, state: UpgradeState) -> LiveUpgradeHistory:
        """Create the supervisor's record of live upgrades from the state that the previous program
        handed over in an upgrade or rollback.
        """
        command = ServerCommandLine.from_current_process() if state.restored_program is None else state.command
        command = command.model_copy(update={"version": VERSION})
        return cls(state.program_number, command, inherited_upgrade_state=state, rollback_reason=state.rollback_reason)
