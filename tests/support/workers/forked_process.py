"""Runs a function in a forked process that a test can inspect."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def forked_process(action: Callable[[], None]) -> Iterator[int]:
    """Yield the PID of a forked process that has run `action` and lives until the block ends."""
    done_read, done_write = os.pipe()
    exit_read, exit_write = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            os.close(exit_write)
            action()
            os.write(done_write, b".")
            os.read(exit_read, 1)
        finally:
            os._exit(0)
    for fd in (done_write, exit_read):
        os.close(fd)
    try:
        assert os.read(done_read, 1) == b"."
        yield pid
    finally:
        os.close(exit_write)
        os.close(done_read)
        os.waitpid(pid, 0)
