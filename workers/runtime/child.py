"""What every process below the supervisor is made of: its kind, its share of all, how it runs."""

from __future__ import annotations

import copy
import enum
import gc
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final

from proxy.errors import ConfigError, ShmError, SipherdError
from proxy.limits.counters import EVENTS_LOST
from workers.settings.sections import Config
from workers.system.priority import yield_cpu
from workers.system.wakeups import Readers

if TYPE_CHECKING:
    from proxy.sip.address import Address
    from workers.runtime.log_levels import LogLevels
    from workers.runtime.logs import Log
    from workers.runtime.mailbox import Mailbox
    from workers.runtime.revision import RevisionBoard
    from workers.tables.shared_files import Tables
    from workers.tables.streams import StreamTables


from pathlib import Path

from setproctitle import setproctitle

BOOT_DEADLINE_S: Final = 30.0  # from the fork to the first heartbeat
REST_S: Final = 2.0  # between two heartbeats while there is nothing to do


class ExitCode(enum.IntEnum):
    """What a process says by its exit status."""

    OK = 0  # it was asked to stop, and did
    CRASHED = 1  # an exception nobody expected; the log has it
    BOOT_FAILED = 3  # it could not begin its work
    CONFIG_ERROR = 4  # it could not begin, and cannot with this configuration
    SHM_CORRUPT = 5  # a shared file cannot be used


class Child:
    """What a child's `run(child) -> int` gets; made in the child itself, after the fork."""

    __slots__ = (
        "_beat",
        "_ready",
        "_stands_aside",
        "_taker",
        "beaten_at",
        "bell",
        "board",
        "clusterer",
        "config",
        "first",
        "inbox_eventfds",
        "index",
        "listeners",
        "log",
        "lookups",
        "neighbours",
        "page",
        "parent_fd",
        "predecessors",
        "prepare",
        "reader_eventfds",
        "readers",
        "role",
        "script",
        "secret",
        "slot",
        "sockets",
        "stop_fd",
        "streams",
        "tables",
    )

    config: Config
    role: str
    index: int  # of a worker: its place (proxy/shm/worker_table.py)
    first: bool  # of the children of its role that began together
    slot: int  # row in tables.slots
    neighbours: list[list[int]]  # per listener, another worker's, to read when it does not wake
    sockets: list[list[int]]  # per listener, the descriptors this child reads and sends by
    listeners: list[Address]
    predecessors: dict[int, tuple[int, ...]]  # by place: its number of each of `listeners`, or -1
    inbox_eventfds: list[int]  # one per place of a worker
    reader_eventfds: list[int]  # one per reader of the change ring
    readers: Readers  # to be woken after a change, before this process sleeps
    bell: int  # an eventfd: whoever sleeps for long has to look around (wakeups.py)
    beaten_at: float  # when this child's predecessor gave its last sign of life; 0: there was none
    tables: Tables
    stop_fd: int  # readable: stop; to a worker: there are orders
    parent_fd: int  # end of file: the supervisor is gone
    secret: bytes
    log: Log
    clusterer: Mailbox | None  # of the process that tells other nodes
    lookups: Mailbox | None  # of the process that asks web servers
    streams: StreamTables | None  # the way to connections, where there are any
    page: LogLevels  # log levels
    board: RevisionBoard  # of revisions: what a reload offers
    script: bytes  # the policy, compiled
    prepare: Prepare  # for another revision: its run() may put its own here

    def __init__(self, ready: Callable[[], object], **values: object) -> None:
        for name, value in values.items():
            setattr(self, name, value)
        self._ready: Callable[[], object] | None = ready
        self._beat = self.tables.slots.beat
        self.readers = Readers(self.tables.changes, getattr(self, "reader_eventfds", []))
        self._taker = RevisionFollower(self.board, self.slot)
        self.prepare = nothing_to_prepare
        self._stands_aside = False
        count_lost = partial(self.tables.slots.counters(self.slot).add, EVENTS_LOST)
        self.log.keep_by(self.tables.events, count_lost)

    def step_aside(self) -> None:
        """In a fork that answers one question: signs of life and reloads are its parent's."""
        self._stands_aside = True

    def beat(self) -> None:
        """Say that this process is alive; the first time, that it is up."""
        if self._stands_aside:
            return
        self.breathe()
        if self._ready is not None:
            self._ready()
            self._ready = None
        self._taker.look(self)

    def breathe(self) -> None:
        """The same in the midst of work that no reload may come into."""
        self._beat(self.slot, time.monotonic_ns() // 1_000_000)

    def pause(self) -> None:
        """Between two stretches of long work: alive, and after whoever waits for the processor."""
        self.beat()
        yield_cpu()

    @property
    def rest_s(self) -> float:
        """The longest sleep of a process that the bell wakes when there is something to do."""
        return min(REST_S, self.config.workers.hang_seconds / 4)

    @property
    def up(self) -> bool:
        """Whether the first heartbeat has been given."""
        return self._ready is None


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """A kind of process: one row of the table."""

    role: str
    target: Callable[[Child], int] | str  # or the module that has it, as `run`
    count: int = 1
    reads_sockets: bool = False
    grace_s: float = 5.0
    last_work_s: float = 0.0  # that it may take besides, where an upgrade replaces it
    is_awaited: bool = False  # by the workers: it begins before them

    def load(self) -> Callable[[Child], int]:
        """What it runs. Who loads it before a fork shares it with the child."""
        return load_run(self.target) if isinstance(self.target, str) else self.target

    def title(self, index: int) -> str:
        """How process lists name child `index`."""
        return (
            self.role if self.count == 1 and not self.reads_sockets else f"{self.role} {index + 1}"
        )


def load_run(module: str, name: str = "run") -> Callable[[Child], int]:
    """A function of a module. What is loaded with it stays, so nobody looks for garbage in it."""
    if module not in sys.modules:
        gc.disable()
        try:
            import_module(module)
        finally:
            gc.freeze()
            gc.enable()
    found: Callable[[Child], int] = getattr(sys.modules[module], name)
    return found


def run_target(child: Child, spec: ChildSpec) -> int:
    """Run a child's target; every way it can end becomes an exit code."""
    try:
        return spec.load()(child)
    except ConfigError as error:
        child.log.error("cannot start", reason=error)
        return ExitCode.CONFIG_ERROR
    except ShmError as error:
        child.log.error("shared file unusable", reason=error)
        return ExitCode.CRASHED if child.up else ExitCode.SHM_CORRUPT
    except SipherdError as error:
        child.log.error("stopped by an error" if child.up else "cannot start", reason=error)
        return ExitCode.CRASHED if child.up else ExitCode.BOOT_FAILED
    except Exception as error:  # noqa: BLE001 - the one place that may: it ends the process
        trace = "".join(traceback.format_tb(error.__traceback__))
        child.log.error("unexpected error", error=repr(error), trace=trace[-2_500:])
        return ExitCode.CRASHED if child.up else ExitCode.BOOT_FAILED


Commit = Callable[[], None]
# Of a child as it would be; it changes nothing yet. None: it needs time, and is asked again.
Prepare = Callable[["Child"], Commit | None]


class RevisionFollower:
    """One process's part: looks at each heartbeat whether there is something to take over."""

    def __init__(self, board: RevisionBoard, row: int) -> None:
        self._board = board
        self._row = row
        self._seen = board.settled
        self._is_open = False  # whether the offer is neither taken nor withdrawn
        self._candidate: Child | None = None
        self._commit: Commit | None = None
        board.set_active(row, board.holds)

    def look(self, child: Child) -> None:
        """Make ready for a new offer; take over the one that has come to hold."""
        board = self._board
        if board.offered != self._seen:
            if self._commit is not None and board.holds == self._seen:  # since it looked last
                self._take(child, self._commit)
            self._seen, self._is_open = board.offered, True
            self._candidate = self._commit = None
        if not self._is_open:
            return
        is_settled = board.settled == self._seen
        self._is_open = not is_settled or board.holds == self._seen
        if self._is_open and self._commit is None:
            self._prepare(child)
        if self._is_open and is_settled and self._commit is not None:
            self._take(child, self._commit)
        if not self._is_open:
            self._candidate = self._commit = None

    def _prepare(self, child: Child) -> None:
        try:
            if self._candidate is None:
                revision = self._board.revision()
                self._candidate = copy.copy(child)
                self._candidate.config, self._candidate.script = revision.config, revision.script
            self._commit = child.prepare(self._candidate)
        except Exception as error:  # noqa: BLE001 - whatever it is, the old revision goes on
            child.log.error("cannot take over the configuration", error=repr(error))
            self._is_open = False
        if self._commit is not None or not self._is_open:
            self._board.answer(self._row, self._seen, self._is_open)

    def _take(self, child: Child, commit: Commit) -> None:
        assert self._candidate is not None
        child.config, child.script = self._candidate.config, self._candidate.script
        commit()
        self._is_open = False
        self._board.set_active(self._row, self._seen)


def nothing_to_prepare(child: Child) -> Commit:
    """What a process does that looks its settings up whenever it needs them."""
    return lambda: None


def set_title(role: str, config: Path) -> None:
    """Name this process by its role and its server by the configuration file."""
    setproctitle(f"sipherd: {role} ({config})")
