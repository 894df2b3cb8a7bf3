"""What one program leaves to the next in the same process: descriptors, and the children.

The form has a number of its own, and unknown fields are passed over, so that versions of the
program can follow each other either way. Whatever does not fit is refused before anything changes.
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
from proxy.limits import counters
from workers.supervisor.slots import GenerationStep
from workers.supervisor.upgrade_environment import TRIAL, VARIABLE
from workers.system import priority
from workers.system.version import VERSION

FORM: Final = 1
# Of how the processes of a node talk to each other, beyond the layouts of files: messages,
# questions, mailboxes. Raised when old and new processes would not understand each other.
IPC_VERSION: Final = 2
MOST_BYTES: Final = 64 << 20
# Those that version 0.1.0 has. A version refuses to take over if it is told of one that it lacks.
COUNTERS_OF_ALL: Final = counters.NAMES[:163]


class Model(BaseModel):
    """A part of the form."""

    model_config = ConfigDict(
        extra="ignore",
        frozen=True,
        from_attributes=True,
        ser_json_inf_nan="constants",
        defer_build=True,  # a server that is never upgraded needs none of them
    )


class Program(Model):
    """A command, and the version that it is, or was when it was started."""

    executable: str
    arguments: tuple[str, ...]
    path: str  # PYTHONPATH
    version: str

    @classmethod
    def running(cls) -> Program:
        """This process's own, as it was called: what is found there now may be another one.

        A script names its Python itself, for the next version may have another.
        """
        executable, arguments = sys.executable, sys.orig_argv[1:]
        if arguments[:1] == sys.argv[:1] and os.access(sys.argv[0], os.X_OK):
            executable, *arguments = arguments
        return cls(
            executable=executable,
            arguments=tuple(arguments),
            path=os.environ.get("PYTHONPATH", ""),
            version=VERSION,
        )

    def pinned(self) -> Program:
        """The same with symbolic links resolved: what is found there stays this one."""
        script = sys.argv[0]
        executable = os.path.realpath(self.executable)
        if self.executable != script:  # a Python's name may link out of its environment
            folder, name = os.path.split(self.executable)
            executable = os.path.join(os.path.realpath(folder), name)
        return Program(
            executable=executable,
            arguments=tuple(os.path.realpath(a) if a == script else a for a in self.arguments),
            path=os.pathsep.join(map(os.path.realpath, filter(None, self.path.split(os.pathsep)))),
            version=self.version,
        )

    def __str__(self) -> str:
        return " ".join([self.executable, *self.arguments])


class SavedChild(Model):
    """A child, or the place of one: fields of its Slot."""

    role: str
    index: int
    row: int
    image: int
    generation: int
    number: int
    leaving: bool
    pid: int
    stop_fd: int
    started_at: float
    up_at: float | None
    ever_up: bool
    heartbeat_at: float
    respawn_at: float | None
    failures: tuple[float, ...]


class SavedGeneration(Model):
    """Fields of a Generation of workers; its slots are the places that bear its number."""

    number: int
    endpoints: tuple[Annotated[str, BeforeValidator(str)], ...]
    step: GenerationStep
    deadline: float
    version: int


class PreviousProgram(Model):
    """A program that has had this process, and can be given it back."""

    number: int
    command: Program  # where its files are, whatever links point to by now
    edition: str = Field(repr=False)  # what it served by, in a form of its own
    area: int  # the descriptor of its area of editions, at which its children look


class UpgradeState(Model):
    """Everything that is handed over."""

    form: int
    family: int
    pid: int
    image: int  # the number of the one that takes over
    command: Program  # how the server was called
    before: PreviousProgram | None  # whom to give everything back to
    own: PreviousProgram | None  # of the one that takes over: it is given back what it had
    failed: str  # why
    reload_asked: bool
    settings: dict[str, dict[str, Any]] = Field(repr=False)
    counters: tuple[str, ...]
    edition: int
    nice: int
    lock: int
    files: dict[str, int]
    sockets: dict[str, tuple[int, ...]]
    events: dict[str, tuple[int, ...]]
    pipes: dict[str, tuple[int, int]]
    children: tuple[SavedChild, ...]
    generations: tuple[SavedGeneration, ...]  # the one that serves last
    backlog: str  # of log lines
    streams: dict[str, int] = Field(default_factory=dict)  # what listens, by its number

    def descriptors(self) -> dict[str, list[int]]:
        """All that has to stay open, by what the kernel's names for it begin with."""
        areas = [image.area for image in (self.before, self.own) if image is not None]
        stops = [child.stop_fd for child in self.children if child.stop_fd >= 0]
        return {
            "/": [self.lock, *self.files.values(), *areas],
            "socket:": [*chain(*self.sockets.values()), *self.streams.values()],
            "anon_inode:[eventfd]": [*chain(*self.events.values()), *stops],
            "pipe:": [*chain(*self.pipes.values())],
        }

    def check(self) -> None:
        """Raise SipherdError unless this is for us, and every descriptor what it should be."""
        if (self.form, self.family) != (FORM, IPC_VERSION):
            raise SipherdError(
                "the processes of the running version talk to each other in another way than "
                "those of this one: stop the server and start it"
            )
        if self.counters != counters.NAMES[: len(self.counters)]:
            raise SipherdError(
                "the running version counts other things, or in another order: "
                "stop the server and start it"
            )
        kinds = self.descriptors()
        numbers = [*chain(*kinds.values())]
        if len(set(numbers)) != len(numbers):
            raise SipherdError("two things that were handed over have the same descriptor")
        for kind, fds in kinds.items():
            for fd in fds:
                found = _kind_of(fd)
                if not found.startswith(kind):
                    raise SipherdError(f"descriptor {fd} should be {kind} and is {found}")


def _kind_of(fd: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return "closed"


def write(handover: UpgradeState) -> int:
    """The descriptor of a file without a name that holds it."""
    fd = os.memfd_create("sipherd-handover", os.MFD_CLOEXEC)
    with os.fdopen(os.dup(fd), "wb") as file:
        file.write(handover.model_dump_json().encode())
    return fd


def hand_over(program: Program, state: UpgradeState, environment: Mapping[str, str]) -> NoReturn:
    """Become another program, which finds `state`. Raises OSError where it cannot be run.

    The supervisor's number stays, and with it its children, its sockets and its files: `exec` keeps
    what is not marked to be closed. The state lies in a file without a name.
    """
    fd, kept = write(state), [*chain(*state.descriptors().values())]
    variables = {**os.environ, **environment, VARIABLE: str(fd), "PYTHONPATH": program.path}
    if not program.path:
        del variables["PYTHONPATH"]
    priority.restore_priority(state.nice)  # to load a program is not urgent
    try:
        for each in (fd, *kept):
            os.set_inheritable(each, True)
        os.execve(program.executable, [program.executable, *program.arguments], variables)
    finally:
        priority.raise_priority()
        os.close(fd)
        for each in kept:
            os.set_inheritable(each, False)


def read(environment: MutableMapping[str, str]) -> UpgradeState:
    """What was handed to this process, unchecked but for its form."""
    try:
        fd = int(environment[VARIABLE])
        data = os.pread(fd, MOST_BYTES, 0)
        handover = UpgradeState.model_validate_json(data)
    except (OSError, ValueError) as error:
        what = error.title if isinstance(error, ValidationError) else str(error)
        raise SipherdError(f"what was handed over cannot be read: {what}") from None
    if handover.pid != (os.getppid() if TRIAL in environment else os.getpid()):
        raise SipherdError("what was handed over is another process's")
    return handover


def accept(handover: UpgradeState, environment: MutableMapping[str, str]) -> None:
    """It is this process's from now on."""
    os.close(int(environment.pop(VARIABLE)))
    mapped = handover.files.values()  # which has duplicated them
    for fd in chain(*handover.descriptors().values()):
        if fd in mapped:
            os.close(fd)
        else:
            os.set_inheritable(fd, False)


def returned(state: UpgradeState, came: UpgradeState, reason: str) -> UpgradeState:
    """The same for the program before, which goes on as if nothing had happened.

    It is told only what it knows: the settings and counters that it had itself handed over, in
    `came`, and children and events of kinds that it has.
    """
    before = came.before
    assert before is not None
    roles = {child.role for child in came.children}
    return state.model_copy(
        update={
            "image": before.number,
            "before": None,
            "own": before,
            "failed": reason,
            "settings": came.settings,
            "counters": came.counters,
            "events": {name: state.events[name] for name in came.events},
            "streams": state.streams if came.streams else {},
            "children": tuple(child for child in state.children if child.role in roles),
        }
    )


@dataclass(slots=True)
class ProgramHistory:
    """The program of this process, and where it comes from."""

    number: int = 1  # of programs that this process has been
    command: Program = field(default_factory=Program.running)
    pinned: Program = field(default_factory=lambda: Program.running().pinned())
    came: UpgradeState | None = None  # what it was handed, until all children are its own
    failed: str = ""  # why this one was given back what it had

    @property
    def before(self) -> PreviousProgram | None:
        """The one to whom everything can be given back."""
        return None if self.came is None else self.came.before

    @classmethod
    def of(cls, state: UpgradeState) -> ProgramHistory:
        """That of a program which has taken over, or has been given back what it had."""
        command = Program.running() if state.own is None else state.command
        command = command.model_copy(update={"version": VERSION})
        return cls(state.image, command, came=state, failed=state.failed)
