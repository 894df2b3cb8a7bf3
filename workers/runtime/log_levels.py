"""Per-process log levels in an anonymous memory page shared by all processes of a node.

The supervisor maps it before the first fork. A level is one byte and a briefly stale value is
harmless, so there is no lock.
"""

from __future__ import annotations

import mmap
import os
from typing import Final

from proxy.shm.worker_table import MAX_WORKER_SLOTS
from workers.system.descriptors import create_memory_file

# row of worker 0; earlier rows belong to the other processes
FIRST_WORKER_PROCESS_TABLE_ROW: Final = 16
# processes of one node
MAX_PROCESS_TABLE_ROWS: Final = FIRST_WORKER_PROCESS_TABLE_ROW + MAX_WORKER_SLOTS
# OpenSIPS' numbers
LEVEL_NUMBER_BY_NAME: Final = {"error": -1, "warning": 1, "notice": 2, "info": 3, "debug": 4}
_ADDED_TO_MAKE_LEVEL_UNSIGNED: Final = 8  # levels are stored as unsigned bytes


class SharedLogLevels:
    """The current log level of each process, kept in shared memory so that it can be changed at run
    time. There is one byte per row of the process table.
    """

    def __init__(self, level: str = "info", fd: int | None = None) -> None:
        self.fd = create_memfd(MAX_PROCESS_TABLE_ROWS) if fd is None else os.dup(fd)
        self.levels = memoryview(mmap.mmap(self.fd, MAX_PROCESS_TABLE_ROWS))
        if fd is None:
            self.set_level(LEVEL_NUMBER_BY_NAME[level])

    def set_level(self, level: int, process_table_row: int | None = None) -> None:
        """Set the log level of the process in this process table row, or of all processes if
        `process_table_row` is None.
        """
        for index in range(MAX_PROCESS_TABLE_ROWS) if process_table_row is None else (process_table_row,):
            self.levels[index] = level + _ADDED_TO_MAKE_LEVEL_UNSIGNED

    def get_level(self, process_table_row: int) -> int:
        """Return the numeric log level (OpenSIPS numbering) of the process in this process table row."""
        return self.levels[process_table_row] - _ADDED_TO_MAKE_LEVEL_UNSIGNED


def create_memfd(size: int) -> int:
    """Create anonymous shared memory (memfd) that children or a new program can map."""
    fd = create_memory_file("sipherd")
    os.truncate(fd, size)
    return fd


def log_level_threshold(level: str) -> int:
    """Convert a log level name, such as "debug", to the byte value that represents it in shared
    memory. A higher value means more verbose logging.

    A process writes a log line of that level if its own log level byte is at least this value.
    """
    return LEVEL_NUMBER_BY_NAME[level] + _ADDED_TO_MAKE_LEVEL_UNSIGNED
