"""The open files and connections of a process."""

import os
import resource
from contextlib import suppress
from typing import Final

# A Python that was built for old systems, such as conda-forge's, lacks these constants and their functions.
EPOLLEXCLUSIVE: Final = 1 << 28
_MFD_CLOEXEC: Final = 1
_SYS_PIDFD_OPEN: Final = 434


def raise_open_file_limit() -> None:
    """Raise the open-file limit to the hard limit; shells and systemd default to 1,024."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def close_all_except(*kept_fds: int) -> None:
    """Close the descriptors that a forked process has inherited, except these and the standard streams."""
    for fd in {*map(int, os.listdir("/proc/self/fd"))} - {0, 1, 2, *kept_fds}:
        with suppress(OSError):  # that of the listing itself
            os.close(fd)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory, which is closed on exec."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def _call_libc(function: str, *arguments: bytes | int) -> int:
    """Return the result of a C library function; raise OSError if it is negative."""
    import ctypes

    result = int(getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
