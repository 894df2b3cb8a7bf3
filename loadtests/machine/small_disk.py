"""A tmpfs of a few MiB for disk-full tests."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_FILLER_FILE_NAME: Final = "filler"
_FILL_CHUNK_BYTES: Final = (1 << 20, 1 << 12)


def can_mount_filesystems() -> bool:
    """Return True if this process may mount a file system."""
    return os.geteuid() == 0


@contextmanager
def mount_size_limited_tmpfs(directory: Path, size_mib: int) -> Iterator[None]:
    """Mount a tmpfs of the given size on `directory` for the duration of the context."""
    options = ["-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs"]
    subprocess.run(["mount", *options, str(directory)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


def fill_disk(directory: Path) -> int:
    """Fill the file system completely and return the number of bytes allocated."""
    allocated = 0
    descriptor = os.open(directory / _FILLER_FILE_NAME, os.O_CREAT | os.O_WRONLY)
    try:
        for size in _FILL_CHUNK_BYTES:
            try:
                while True:
                    os.posix_fallocate(descriptor, allocated, size)
                    allocated += size
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    finally:
        os.close(descriptor)
    return allocated


def release_filled_disk_space(directory: Path) -> None:
    """Free the space allocated by `fill_disk`."""
    (directory / _FILLER_FILE_NAME).unlink()
