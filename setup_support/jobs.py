"""Chooses the number of parallel compiler jobs, so that a build fits into the memory of a small server."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_RESERVED_BYTES: Final = 300 << 20  # for the build script, and the server that ./run starts meanwhile
_BYTES_PER_JOB: Final = 400 << 20


def job_count(cores: int, memory_bytes: int) -> int:
    """Return one job per core, or fewer if memory is short, but at least one."""
    return max(1, min(cores, (memory_bytes - _RESERVED_BYTES) // _BYTES_PER_JOB))


def available_memory(root: Path) -> int:
    """Return the available memory in bytes, or the limit of this process's control group if that is lower.

    `root` is the directory that contains `proc` and `sys`.
    """
    (kilobytes,) = re.findall(r"MemAvailable: *(\d+)", (root / "proc/meminfo").read_text())
    return min([int(kilobytes) << 10, *_cgroup_limits(root)])


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of this process's control group (version 1 or 2) and of its ancestors."""
    for controller, group in re.findall(r"(?m)^\d+:(memory|):/(.*)", (root / "proc/self/cgroup").read_text()):
        name = "memory.limit_in_bytes" if controller else "memory.max"
        for directory in (Path(group), *Path(group).parents):
            with suppress(OSError, ValueError):  # not mounted, or "max"
                yield int((root / "sys/fs/cgroup" / controller / directory / name).read_text())


def default_job_count() -> int:
    """Return the number of jobs for this machine; 1 if its memory is unknown, as in a chroot without /proc."""
    try:
        return job_count(len(os.sched_getaffinity(0)), available_memory(Path("/")))
    except OSError:
        return 1
