"""The open files and connections of a process."""

import os
import resource
from contextlib import suppress


def raise_open_file_limit() -> None:
    """Raise the open-file limit to the hard limit; shells and systemd default to 1,024."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def close_all_except(*kept_fds: int) -> None:
    """Close the descriptors that a forked process has inherited, except these and the standard streams."""
    for fd in {*map(int, os.listdir("/proc/self/fd"))} - {0, 1, 2, *kept_fds}:
        with suppress(OSError):  # that of the listing itself
            os.close(fd)
