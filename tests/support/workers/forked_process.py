"""Runs a function in a forked process that a test can inspect."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def process(act: Callable[[], None]) -> Iterator[int]:
    """Yield the PID of a forked process that has run `act` and lives until the block ends."""
    done, tell = os.pipe()
    stay, leave = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            os.close(leave)
            act()
            os.write(tell, b".")
            os.read(stay, 1)
        finally:
            os._exit(0)
    for fd in (tell, stay):
        os.close(fd)
    try:
        assert os.read(done, 1) == b"."
        yield pid
    finally:
        os.close(leave)
        os.close(done)
        os.waitpid(pid, 0)
