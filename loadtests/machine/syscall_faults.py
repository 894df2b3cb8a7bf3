"""System call fault injection: makes the nth invocation of a chosen system call fail in selected processes.

`failing_calls.c` is preloaded into a process tree and wraps the C library. It reads which call is
to fail from a control file that all the processes map, so a change takes effect everywhere at once.
"""

from __future__ import annotations

import errno
import mmap
import os
import struct
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_FAULT_INJECTION_LIBRARY_SOURCE: Final = Path(__file__).with_name("failing_calls.c")
# The calls that can fail and their errno. The C source numbers them in this order.
ERRNO_BY_SYSCALL: Final[Mapping[str, int]] = {
    "malloc": errno.ENOMEM,
    "mmap": errno.ENOMEM,
    "open": errno.EMFILE,
    "read": errno.EIO,
    "write": errno.ENOSPC,
    "fsync": errno.EIO,
    "fallocate": errno.ENOSPC,
    "truncate": errno.EIO,
    "unlink": errno.EACCES,
    "lock": errno.ENOLCK,
    "fork": errno.EAGAIN,
    "pipe": errno.EMFILE,
    "eventfd": errno.EMFILE,
    "signalfd": errno.EMFILE,
    "poll": errno.ENOMEM,
    "epoll_create": errno.EMFILE,
    "epoll_ctl": errno.ENOMEM,
    "epoll_wait": errno.ENOMEM,
    "socket": errno.EMFILE,
    "setsockopt": errno.ENOMEM,
    "bind": errno.EADDRINUSE,
    "accept": errno.EMFILE,
    "recv": errno.ENOMEM,
    "send": errno.ENOBUFS,
    "recvmmsg": errno.ENOMEM,
    "sendmmsg": errno.ENOBUFS,
}
MAX_PID: Final = 1 << 62  # higher than any PID
_PID_RANGE_STRUCT: Final = struct.Struct("2q")  # lowest and highest targeted PID
_SYSCALL_FAULT_STRUCT: Final = struct.Struct("5q")  # call, first, times, errno, failure count
_SYSCALL_COUNTS_STRUCT: Final = struct.Struct(f"{len(ERRNO_BY_SYSCALL) + 2}q")

PidRange = tuple[int, int]  # lowest and highest targeted PID


def build_fault_injection_library(directory: Path) -> Path:
    """Compile the fault injection library and return its path."""
    library = directory / "failing_calls.so"
    calls_define = "-DCALLS=" + ",".join(call.upper() for call in ERRNO_BY_SYSCALL)
    flags = ["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", calls_define]
    subprocess.run(["cc", *flags, "-o", str(library), str(_FAULT_INJECTION_LIBRARY_SOURCE), "-ldl"], check=True)
    return library


class SyscallFaultInjector:
    """Controller of the system call faults injected into one process tree."""

    def __init__(self, path: Path) -> None:
        size = _PID_RANGE_STRUCT.size + _SYSCALL_FAULT_STRUCT.size + _SYSCALL_COUNTS_STRUCT.size
        self.path = path
        path.write_bytes(bytes(size))
        with path.open("r+b") as file:
            self._control_mmap = mmap.mmap(file.fileno(), size)

    def injection_environment(self, library: Path) -> dict[str, str]:
        """Return the environment that enables fault injection in a process and its children."""
        return {"LD_PRELOAD": str(library), "FAILING_CALLS_FILE": str(self.path)}

    def inject(self, syscall: str, first_occurrence: int, times: int = 1) -> None:
        """Make a system call fail `times` times in the targeted processes.

        `syscall` names the kind of system call, and `first_occurrence` is the number of the first
        invocation that fails.
        """
        self.stop()
        syscall_number = list(ERRNO_BY_SYSCALL).index(syscall) + 1 if syscall else 0
        _SYSCALL_FAULT_STRUCT.pack_into(
            self._control_mmap,
            _PID_RANGE_STRUCT.size,
            syscall_number,
            first_occurrence,
            times,
            ERRNO_BY_SYSCALL.get(syscall, 0),
            0,
        )
        _SYSCALL_COUNTS_STRUCT.pack_into(
            self._control_mmap, _PID_RANGE_STRUCT.size + _SYSCALL_FAULT_STRUCT.size, *bytes(len(ERRNO_BY_SYSCALL) + 2)
        )

    def set_target_pids(self, pid_range: PidRange) -> None:
        """Set the range of PIDs of the processes whose system calls are made to fail."""
        _PID_RANGE_STRUCT.pack_into(self._control_mmap, 0, *pid_range)

    def stop(self) -> None:
        """Stop injecting faults."""
        _PID_RANGE_STRUCT.pack_into(self._control_mmap, 0, 0, 0)

    @property
    def syscall_counts(self) -> dict[str, int]:
        """The number of system calls of each kind that the targeted processes made since `inject`."""
        counts = _SYSCALL_COUNTS_STRUCT.unpack_from(
            self._control_mmap, _PID_RANGE_STRUCT.size + _SYSCALL_FAULT_STRUCT.size
        )
        return dict(zip(ERRNO_BY_SYSCALL, counts[1:-1], strict=True))

    @property
    def failed_syscall_count(self) -> int:
        """The number of system calls that were made to fail."""
        return int(_SYSCALL_FAULT_STRUCT.unpack_from(self._control_mmap, _PID_RANGE_STRUCT.size)[4])


def write_target_pids(path: str, pid_range: PidRange) -> None:
    """Write into the fault injection control file the range of PIDs whose system calls are made to fail."""
    file = os.open(path, os.O_RDWR)
    try:
        os.pwrite(file, _PID_RANGE_STRUCT.pack(*pid_range), 0)
    finally:
        os.close(file)
