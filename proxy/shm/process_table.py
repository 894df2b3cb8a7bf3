"""The shared table of running processes and their statistics counters.

A row belongs to a position such as "worker 3", not to a PID, so a restarted process continues its
predecessor's counters. Only the row's process writes its counters, so no atomic addition is needed.
Readers sum over all rows.

Layout: rows of 128 bytes from offset 4096 (u32 PID, u32 start count, u64 start time, u64 heartbeat,
the role at 32, the program version at 56). These are followed by one array of u64 baselines from
the last reset and one array of u64 counters per row, each padded to a multiple of 64 bytes.
"""

from __future__ import annotations

from typing import NamedTuple

import cython

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena

if not cython.compiled:

    def _add_to_counter(counters: Counters, offset: int, amount: int) -> int:
        """Add `amount` to the counter at `offset`, which only this process writes."""
        counters._arena.add_unshared_u64(offset, amount)
        return 0


_MASK64 = 0xFFFFFFFFFFFFFFFF  # Cython would compile a literal this large to a Python int
FILE_TYPE_TAG = b"slots"
FILE_LAYOUT_DESCRIPTION = (
    "row 128: pid starts started_at heartbeat role[24] version[32]; base row and rows of u64 counters"
)

_ROWS_OFFSET = layout.HEADER_BYTES
_ROW_BYTES = 128
_PID_OFFSET = 0
_PROCESS_START_COUNT_OFFSET = 4
_START_TIME_OFFSET = 8
_HEARTBEAT_OFFSET = 16
_ROLE_OFFSET = 32
_ROLE_BYTES = 24
_PROGRAM_VERSION_OFFSET = 56
_PROGRAM_VERSION_BYTES = 32
_PROGRAM_DIR_OFFSET = 88  # left empty by version 0.1.0
_PROGRAM_DIR_BYTES = 40


class ProcessRow(NamedTuple):
    """A snapshot of one row of the process table; `pid` is 0 if no process holds it."""

    row_index: int
    pid: int
    role: str
    started_at: int
    last_heartbeat_at: int
    start_count: int
    program_version: str  # program version
    program_directory: str = ""  # program directory; only the end of a long path


class Counters:
    """The statistics counters of one process, in shared memory. Only that process may change them.

    Counters that do not fit in the main file are stored in a second file. The constructor gets
    those as `extension`.
    """

    def __init__(
        self, arena: Arena, first_counter_offset: int, counter_count: int, extension: Counters | None = None
    ) -> None:
        self._arena = arena
        self.first_counter_offset = first_counter_offset
        self.counter_count = counter_count
        self._counters_in_extra_file = extension

    def add(self, counter: int, amount: int = 1) -> int:
        """Add `amount`, which may be negative, to a counter."""
        if counter >= self.counter_count:
            return self._add_to_extra_counter(counter, amount)
        return _add_to_counter(self, self.first_counter_offset + 8 * counter, amount)

    def _add_to_extra_counter(self, counter: int, amount: int) -> int:
        return self._require_extra_counters(counter).add(counter - self.counter_count, amount)

    def get(self, counter: int) -> int:
        """Return this process's value of a counter."""
        if counter >= self.counter_count:
            return self._require_extra_counters(counter).get(counter - self.counter_count)
        value = self._arena.u64(self.first_counter_offset + 8 * counter)
        return value if value < 0x8000000000000000 else value - 0x10000000000000000

    def set(self, counter: int, value: int) -> int:
        """Set a statistics counter to `value`. This is meant for gauges."""
        if counter >= self.counter_count:
            return self._require_extra_counters(counter).set(counter - self.counter_count, value)
        self._arena.put_u64(self.first_counter_offset + 8 * counter, value & _MASK64)
        return 0

    def _require_extra_counters(self, counter: int) -> Counters:
        if self._counters_in_extra_file is None:
            raise ShmError(f"there is no counter {counter}")
        return self._counters_in_extra_file


class ProcessTable:
    """The shared table with each process's PID, role, heartbeat and counters."""

    def __init__(self, arena: Arena, row_count: int, counters: int) -> None:
        self.arena = arena
        self.row_count = row_count
        self.counter_count = counters
        self.counter_row_bytes = (
            (8 * counters + layout.CACHE_LINE_BYTES - 1) // layout.CACHE_LINE_BYTES * layout.CACHE_LINE_BYTES
        )
        self.counter_arrays_offset = _ROWS_OFFSET + row_count * _ROW_BYTES
        # holds the counters that do not fit in this file
        self.extra_counters_table: ProcessTable | None = None

    @staticmethod
    def create(path: str | None, rows: int, counters: int, *, boot_id: bytes = b"") -> ProcessTable:
        """Create an empty table with room for `rows` processes and `counters` statistics counters
        for each. It is in anonymous shared memory if `path` is None.
        """
        if rows < 1 or counters < 1:
            raise ShmError("process slots need at least one row and one counter")
        stride = (8 * counters + layout.CACHE_LINE_BYTES - 1) // layout.CACHE_LINE_BYTES * layout.CACHE_LINE_BYTES
        size = _ROWS_OFFSET + rows * _ROW_BYTES + (rows + 1) * stride
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (rows, counters), boot_id=boot_id)
        return ProcessTable(arena, rows, counters)

    @staticmethod
    def attach(path: str) -> ProcessTable:
        """Open an existing process table file exclusively."""
        return ProcessTable.from_shared_memory(Arena.open_exclusive(path))

    @staticmethod
    def from_shared_memory(arena: Arena) -> ProcessTable:
        """Attach to the process table in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        table = ProcessTable(arena, header.sizes_and_offsets[0], header.sizes_and_offsets[1])
        layout.raise_if_file_header_invalid(
            arena, table.counter_arrays_offset + (table.row_count + 1) * table.counter_row_bytes != arena.size
        )
        return table

    def claim_row(
        self, row: int, pid: int, role: str, started_at: int, version: str = "", program_directory: str = ""
    ) -> None:
        """Register a newly started process in its row of the process table.

        The row's statistics counters continue from the values of the previous process.
        """
        offset = self._row_offset(row)
        self.set_program_version(row, version, program_directory)
        name = role.encode()[:_ROLE_BYTES].ljust(_ROLE_BYTES, b"\0")
        self.arena.put(offset + _ROLE_OFFSET, name)
        self.arena.put_u64(offset + _START_TIME_OFFSET, started_at)
        self.arena.put_u64(offset + _HEARTBEAT_OFFSET, started_at)
        self.arena.put_u32(
            offset + _PROCESS_START_COUNT_OFFSET, self.arena.u32(offset + _PROCESS_START_COUNT_OFFSET) + 1
        )
        self.arena.put_u32(offset + _PID_OFFSET, pid)

    def set_program_version(self, row: int, version: str, program_directory: str = "") -> None:
        """Store which sipherd version the process in `row` runs, and the directory in which that
        version is installed.
        """
        text = version.encode()[:_PROGRAM_VERSION_BYTES].ljust(_PROGRAM_VERSION_BYTES, b"\0")
        directory_bytes = program_directory.encode()[-_PROGRAM_DIR_BYTES:].ljust(_PROGRAM_DIR_BYTES, b"\0")
        self.arena.put(self._row_offset(row) + _PROGRAM_VERSION_OFFSET, text + directory_bytes)

    def release_row(self, row: int) -> None:
        """Mark a row of the process table as free after its process has exited."""
        self.arena.put_u32(self._row_offset(row) + _PID_OFFSET, 0)

    def record_heartbeat(self, row: int, now: int) -> int:
        """Record that the row's process was alive at `now`."""
        offset = self._row_offset(row)
        self.arena.put_u64(offset + _HEARTBEAT_OFFSET, now)
        return 0

    def read_row(self, row: int) -> ProcessRow:
        """Return a copy of the data of the process in the row `row`, such as its PID, role and last heartbeat."""
        offset = self._row_offset(row)
        return ProcessRow(
            row_index=row,
            pid=self.arena.u32(offset + _PID_OFFSET),
            role=self._read_string(offset + _ROLE_OFFSET, _ROLE_BYTES),
            started_at=self.arena.u64(offset + _START_TIME_OFFSET),
            last_heartbeat_at=self.arena.u64(offset + _HEARTBEAT_OFFSET),
            start_count=self.arena.u32(offset + _PROCESS_START_COUNT_OFFSET),
            program_version=self._read_string(offset + _PROGRAM_VERSION_OFFSET, _PROGRAM_VERSION_BYTES),
            program_directory=self._read_string(offset + _PROGRAM_DIR_OFFSET, _PROGRAM_DIR_BYTES),
        )

    def read_role(self, row: int) -> str:
        """Return the `role` of `read_row`, at a fraction of the cost."""
        return self._read_string(self._row_offset(row) + _ROLE_OFFSET, _ROLE_BYTES)

    def _read_string(self, offset: int, length: int) -> str:
        return self.arena.copy(offset, length).rstrip(b"\0").decode("utf-8", "replace")

    def occupied_rows(self) -> list[ProcessRow]:
        """Return the rows that are held by a process."""
        return [row for row in map(self.read_row, range(self.row_count)) if row.pid != 0]

    def pids(self) -> dict[int, int]:
        """Return the PID of each occupied row. Cheap enough to call every second."""
        pid_by_row = {row: self.arena.u32(self._row_offset(row) + _PID_OFFSET) for row in range(self.row_count)}
        return {row: pid for row, pid in pid_by_row.items() if pid}

    def counters(self, row: int) -> Counters:
        """Return the statistics counters in a row of the process table.

        Only the process that holds the row may change them.
        """
        self._row_offset(row)
        overflow = None if self.extra_counters_table is None else self.extra_counters_table.counters(row)
        offset = self.counter_arrays_offset + (row + 1) * self.counter_row_bytes
        return Counters(self.arena, offset, self.counter_count, overflow)

    @property
    def counters_per_process(self) -> int:
        """The number of statistics counters that each process has, including those that did not fit
        into this file and are stored in an additional one.
        """
        return self.counter_count + (
            0 if self.extra_counters_table is None else self.extra_counters_table.counters_per_process
        )

    def counter_total(self, counter: int) -> int:
        """Return the sum of one statistics counter over all processes, since the counter was last reset."""
        if counter >= self.counter_count:
            return self._require_extra_counters_table(counter).counter_total(counter - self.counter_count)
        offset = self.counter_arrays_offset + 8 * counter
        total = 0
        for row in range(self.row_count):
            value = self.arena.u64(offset + (row + 1) * self.counter_row_bytes)
            total += value
        total = (total - self.arena.u64(offset)) & _MASK64
        return total if total < 0x8000000000000000 else total - 0x10000000000000000

    def counter_totals(self, number_of_counters: int | None = None) -> list[int]:
        """Return the sum over all processes for each of the first `number_of_counters` statistics
        counters; by default for all counters.
        """
        return [self.counter_total(counter) for counter in range(number_of_counters or self.counters_per_process)]

    def reset_counter(self, counter: int) -> None:
        """Reset the total of a statistics counter over all processes to zero.

        The per-process values are not changed. Instead, the current total is added to a baseline
        that is subtracted when the total is read.
        """
        if counter >= self.counter_count:
            self._require_extra_counters_table(counter).reset_counter(counter - self.counter_count)
            return
        offset = self.counter_arrays_offset + 8 * counter
        self.arena.add_u64(offset, self.counter_total(counter))

    def _require_extra_counters_table(self, counter: int) -> ProcessTable:
        if self.extra_counters_table is None:
            raise ShmError(f"there is no counter {counter}")
        return self.extra_counters_table

    def _row_offset(self, row: int) -> int:
        if row >= self.row_count:
            raise ShmError(f"there is no process row {row}")
        return _ROWS_OFFSET + row * _ROW_BYTES
