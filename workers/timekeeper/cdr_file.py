"""The CDR file, to which the timekeeper appends each CDR exactly once."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from pathlib import Path
from typing import Final

import cython

from proxy.dialog.billing.duplicate_cdrs import parse_cdr_line
from workers.runtime.cdr_journal import CdrFilePosition, parse_file_start, record_file_end
from workers.system.rotated_files import list_recent_rotated_files
from workers.system.terminal_json import terminal_safe_json

if not cython.compiled:
    from proxy.sip.grammar import find_text, slice_bytes, slice_equals

CDR_TAIL_READ_BYTES: Final = 1 << 20  # more than can be written before the dialogs are removed
MAX_CDRS_IN_DUPLICATE_FILTER: Final = 20_000  # dialog IDs remembered as already written
READ_CHUNK_BYTES: Final = 65_536
_CDR_FILE_MODE: Final = 0o640


class CdrFile:
    """The CDR file in JSON Lines format, appended by one process and reopened after rotation.

    A dialog is removed from its table only after its CDR is written. The writing process may be
    killed between these two steps. The restarted process then finds the dialog ID at the end of the
    file and does not write the CDR again. It also removes a partly written last line.
    """

    def __init__(self, path: Path, journal: Path | None = None) -> None:
        self.path = path
        self._journal = journal  # see cdr_journal.py
        self._end: CdrFilePosition | None = None  # of the open file, after the last append
        self.write_error = ""  # why the last line could not be written
        self._fd = -1
        self._recent_cdr_fingerprints: set[bytes] = set()  # see `_cdr_fingerprint`
        self._cdr_fingerprints_oldest_first: deque[bytes] = deque()

    def has_recent_cdr(self, line: bytes) -> bool:
        """Return True if this CDR line was written recently, so writing it would be a duplicate.

        A line that corrects an earlier CDR of the same call is not a duplicate.
        """
        recent = cython.declare(set, self._recent_cdr_fingerprints)
        return _cdr_fingerprint(line) in recent

    def open(self) -> bool:
        """Open the CDR file, or reopen it if it has been rotated.

        On an error, store the reason in `write_error` and return False.
        """
        try:
            if self._fd >= 0 and self._is_same_file_on_disk():
                return True
            is_first_open = self._fd < 0
            self.close()
            self._fd = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, _CDR_FILE_MODE)
            _truncate_partial_line(self._fd)
            if is_first_open:
                self._load_duplicate_filter()
        except OSError as error:
            self.close()
            self.write_error = error.strerror or repr(error)
            return False
        return True

    def append(self, lines: list[bytes]) -> bool:
        """Append CDRs, all or none, and sync them to disk; return False on failure."""
        if not self.open():
            return False
        block = terminal_safe_json(b"".join(lines))
        size_before = os.fstat(self._fd).st_size
        try:
            written = os.write(self._fd, block)
            if written < len(block):
                raise OSError(0, "no space left for a whole line")
            os.fdatasync(self._fd)
        except OSError as error:
            self.write_error = error.strerror or repr(error)
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, size_before)
            self.close()
            return False
        self.write_error = ""
        self._add_to_duplicate_filter(lines)
        if self._journal is not None:
            with contextlib.suppress(OSError):  # the CDRs are safe, and the next append catches up
                self._update_journal(self._journal, size_before, written)
        return True

    def _update_journal(self, journal: Path, size_before: int, written: int) -> None:
        if self._end is None or self._end.byte_offset != size_before:  # the file is new, or was truncated
            self._end = parse_file_start(os.pread(self._fd, CDR_TAIL_READ_BYTES, 0).partition(b"\n")[0])
        if self._end is not None:
            self._end = self._end._replace(byte_offset=size_before + written)
            record_file_end(journal, self._end)

    def close(self) -> None:
        """Close the file. The recently written dialog IDs are kept, so duplicate CDRs are still
        detected after it is reopened.
        """
        if self._fd >= 0:
            os.close(self._fd)
            self._fd, self._end = -1, None

    def _is_same_file_on_disk(self) -> bool:
        """Return True if the open file has not been renamed or removed."""
        try:
            path_stat = self.path.stat()
        except FileNotFoundError:
            return False
        fd_stat = os.fstat(self._fd)
        return (path_stat.st_dev, path_stat.st_ino) == (fd_stat.st_dev, fd_stat.st_ino)

    def _load_duplicate_filter(self) -> None:
        """Find out which CDRs were written last before this process started, to avoid duplicates.

        Their dialog IDs are read from the end of the CDR file and of its rotated copies.
        """
        for path in list_recent_rotated_files(self.path):
            self._add_to_duplicate_filter(read_last_cdr_lines(path))

    def _add_to_duplicate_filter(self, lines: list[bytes]) -> None:
        recent = cython.declare(set, self._recent_cdr_fingerprints)
        order = self._cdr_fingerprints_oldest_first
        for line in lines:
            fingerprint = _cdr_fingerprint(line)
            if fingerprint not in recent:  # after a write error, the last lines are read again
                recent.add(fingerprint)
                order.append(fingerprint)
        for _ in range(len(order) - MAX_CDRS_IN_DUPLICATE_FILTER):
            recent.discard(order.popleft())


def _cdr_fingerprint(line: bytes) -> bytes:
    """Return the key by which duplicate CDR lines are detected.

    It is the dialog ID plus the fields that a corrected CDR for the same call would change.
    """
    size = len(line)
    did = slice_bytes(line, 0, max(find_text(line, b","), 0))
    if slice_equals(line, max(size - len(b"]}\n"), 0), size, b"]}\n"):
        did += line.partition(b'"inferred"')[2]
    # the end of `"answer":`, because the search stops at each occurrence of its first byte
    answer = find_text(line, b'wer":') + len(b'wer":')
    return did + b"?" if slice_equals(line, min(answer, size), min(answer + len(b"null"), size), b"null") else did


def read_last_cdr_lines(path: Path) -> list[bytes]:
    """Return the last lines of a CDR file that hold a complete CDR."""
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - CDR_TAIL_READ_BYTES))
        lines = file.read(CDR_TAIL_READ_BYTES).split(b"\n")
    return [line + b"\n" for line in lines if parse_cdr_line(line)]


def _truncate_partial_line(fd: int) -> None:
    """Remove an incomplete last line that a crash has left in the CDR file.

    No CDR is lost, because its dialog is still in the dialog table and will be written again.
    """
    size = end = os.fstat(fd).st_size
    while end > 0:
        start = max(0, end - READ_CHUNK_BYTES)
        newline = os.pread(fd, end - start, start).rfind(b"\n")
        if newline >= 0:
            end = start + newline + 1
            break
        end = start
    if end < size:
        os.ftruncate(fd, end)
