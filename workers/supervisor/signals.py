"""Signal handling: signals are blocked before the first fork and read from a signalfd.

The supervisor keeps the signals blocked and polls the signalfd in one place, so no signal handler
can interrupt its work. A child inherits the signal mask. A signal that arrives just after the fork
therefore stays pending until the child has set up its own handling in `init_child_signals`.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import struct
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
IMMEDIATE_STOP_SIGNALS: Final = frozenset({signal.SIGQUIT})
RELOAD_SIGNALS: Final = frozenset({signal.SIGHUP})
REOPEN_LOG_SIGNALS: Final = frozenset({signal.SIGUSR1})
ADD_WORKER_SIGNALS: Final = frozenset({signal.SIGTTIN})
REMOVE_WORKER_SIGNALS: Final = frozenset({signal.SIGTTOU})
UPGRADE_SIGNALS: Final = frozenset({signal.SIGUSR2})
OPERATOR_COMMAND_SIGNALS: Final = (
    STOP_SIGNALS
    | IMMEDIATE_STOP_SIGNALS
    | RELOAD_SIGNALS
    | REOPEN_LOG_SIGNALS
    | ADD_WORKER_SIGNALS
    | REMOVE_WORKER_SIGNALS
    | UPGRADE_SIGNALS
)
SUPERVISOR_SIGNALS: Final = OPERATOR_COMMAND_SIGNALS | {signal.SIGCHLD}
# A child is stopped only through its stop_fd: signals that a terminal or init system sends to the
# whole process group must not kill a worker that the supervisor wants to stop gracefully.
_SIGNALS_IGNORED_BY_CHILDREN: Final = OPERATOR_COMMAND_SIGNALS

# Makes a child dump its stack and continue; no sipherd timer uses this signal.
DUMP_STACK_SIGNAL: Final = signal.SIGVTALRM

_libc = ctypes.CDLL(None, use_errno=True)
_SIGSET_BYTES: Final = 128
_SIGINFO_BYTES: Final = 128
# Bytes to read at once from a source that cannot be reread. CPython caches integers up to 256; a
# larger result would need an allocation, which could fail after the data has been consumed.
ALLOCATION_FREE_READ_BUFFER_BYTES: Final = 256
_PR_SET_PDEATHSIG: Final = 1


def block_signals() -> None:
    """Block all signals that the supervisor waits for."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SUPERVISOR_SIGNALS)


def init_child_signals() -> None:
    """Set up signal handling in a newly forked child process.

    The child ignores the signals that are meant for the supervisor and restores the default for
    SIGCHLD. Only then does it unblock the signals that the supervisor had blocked.
    """
    for number in _SIGNALS_IGNORED_BY_CHILDREN:
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SUPERVISOR_SIGNALS)


def die_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when `parent` exits, so no orphan keeps a socket."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # the parent exited before the prctl call
        os.kill(os.getpid(), signal.SIGKILL)


def _signal_fd(signal_numbers: Iterable[int]) -> int:
    mask = ctypes.create_string_buffer(_SIGSET_BYTES)
    _libc.sigemptyset(mask)
    for number in signal_numbers:
        _libc.sigaddset(mask, number)
    fd: int = _libc.signalfd(-1, mask, os.O_NONBLOCK | os.O_CLOEXEC)
    if fd < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return fd


class SupervisorPoller:
    """Waits for signals and readable file descriptors, with a timeout. The supervisor blocks nowhere else."""

    def __init__(self) -> None:
        self.signal_fd = _signal_fd(SUPERVISOR_SIGNALS)
        self._siginfo_buffer = bytearray(ALLOCATION_FREE_READ_BUFFER_BYTES)
        self._siginfo_byte_count = 0
        self._read_callbacks: dict[int, Callable[[], None]] = {}
        self._poll = select.poll()
        self._poll.register(self.signal_fd, select.POLLIN)

    def watch_fd(self, fd: int, on_readable: Callable[[], None] | None = None) -> None:
        """Add `fd` to the poll set. The optional callback `on_readable` is called whenever it is readable."""
        if on_readable is not None:
            self._read_callbacks[fd] = on_readable
        self._poll.register(fd, select.POLLIN)

    def unwatch_fd(self, fd: int) -> None:
        """Remove `fd` from the poll set."""
        self._read_callbacks.pop(fd, None)
        self._poll.unregister(fd)

    def wait(self, timeout_s: float | None, received_signals: deque[int]) -> None:
        """Wait for an event or the timeout, and append any signals to `received_signals`."""
        events = self._poll.poll(None if timeout_s is None else max(0, timeout_s * 1_000))
        for fd, _ in events:
            if reader := self._read_callbacks.get(fd):
                reader()
        self._read_signals(received_signals)

    def _read_signals(self, signal_numbers: deque[int]) -> None:
        """Read all pending signals from the signalfd and append their numbers to `signal_numbers`.

        The raw data stays buffered until it is decoded, so that an exception cannot lose a signal.
        """
        while True:
            if not self._siginfo_byte_count:
                try:
                    self._siginfo_byte_count = os.readv(self.signal_fd, [self._siginfo_buffer])
                except BlockingIOError:
                    return
            offsets = range(0, self._siginfo_byte_count, _SIGINFO_BYTES)
            signal_numbers.extend([struct.unpack_from("=I", self._siginfo_buffer, start)[0] for start in offsets])
            self._siginfo_byte_count = 0
