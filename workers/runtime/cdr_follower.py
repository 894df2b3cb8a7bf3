"""Follows the CDR file across rotations, also into copies that logrotate has compressed."""

from __future__ import annotations

import gzip
import os
import weakref
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from io import BufferedIOBase
from pathlib import Path
from typing import Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields, parse_cdr_line
from workers.runtime.cdr_journal import CdrFilePosition, parse_file_start
from workers.system.rotated_files import MAX_ROTATED_FILES, RECENT_ROTATED_FILES, list_recent_rotated_files

CDRS_PER_BATCH: Final = 500
MAX_LINE_BYTES: Final = 1 << 20
_DAMAGED_GZIP_ERRORS: Final = (EOFError, gzip.BadGzipFile, zlib.error)


def read_file_signature(path: Path) -> tuple[int, int, int]:
    """Return a value that changes when a CDR is appended or the CDR file is rotated.

    After a rotation, the file is missing until the next CDR is written. The directory's status is
    used during that time, because the rotated file may still contain CDRs that have not been read.
    """
    status = (path if path.exists() else path.parent).stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


class CdrFileReader:
    """Reads the CDR file and its recently rotated copies in batches."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # Stays open between batches, because seeking in it decompresses it from its start.
        self._cached_compressed_file: tuple[CdrFilePosition, BufferedIOBase] | None = None
        # The last file read stays open too, so that it can be finished after a move to another directory.
        self._followed_fd = -1
        self._followed_file_closer = ExitStack()
        weakref.finalize(self, self._followed_file_closer.close)

    def list_file_ids(self) -> list[str]:
        """Return the dialog ID of the first CDR in each recent file."""
        with ExitStack() as stack:
            return [start.dialog_id_of_first_cdr for start, _, _ in self._open_files(stack, True)]

    def list_file_starts_ms(self) -> list[int]:
        """Return the end time of the first CDR in each file, also in old ones."""
        with ExitStack() as stack:
            return [start.end_time_of_first_cdr_ms for start, _, _ in self._open_files(stack, True, MAX_ROTATED_FILES)]

    def read_next_cdr_batch(
        self, after_position: CdrFilePosition | None
    ) -> tuple[list[CdrFields], CdrFilePosition | None]:
        """Return the next batch of CDRs after a position, and the new position.

        If `after_position` is None, reading begins with the oldest file that is not compressed.
        Raise OSError if the files are being rotated; the caller should then try again.
        """
        with ExitStack() as stack:
            files = self._open_files_from(stack, after_position) if after_position else self._open_files(stack, False)
            ids = [file_start.dialog_id_of_first_cdr for file_start, _, _ in files]
            first_index = (
                ids.index(after_position.dialog_id_of_first_cdr)
                if after_position and after_position.dialog_id_of_first_cdr in ids
                else 0
            )
            for file_start, path, file in files[first_index:]:
                if (
                    after_position
                    and file_start.end_time_of_first_cdr_ms < after_position.end_time_of_first_cdr_ms
                    and path != self.path
                ):
                    continue
                is_resuming = (
                    after_position is not None
                    and after_position.dialog_id_of_first_cdr == file_start.dialog_id_of_first_cdr
                )
                position = after_position.byte_offset if after_position and is_resuming else 0
                if path == self.path and position and os.pread(file.fileno(), 1, position - 1) != b"\n":
                    position = 0  # an older copy of the file has been restored
                source = self._get_compressed_file(file_start, path) if _is_compressed(path) else file
                if source is file:
                    self._follow(file)
                if lines := list(_read_lines(source, position)):
                    end = file_start._replace(byte_offset=position + sum(map(len, lines)))
                    self._close_unused_compressed_file(source)
                    return [cdr for line in lines if (cdr := parse_cdr_line(line))], end
        self._close_unused_compressed_file(None)
        return [], after_position

    def _follow(self, file: BufferedIOBase) -> None:
        fd = os.dup(file.fileno())
        self._followed_file_closer.close()
        self._followed_fd = fd
        self._followed_file_closer.callback(os.close, fd)

    def _open_files_from(
        self, stack: ExitStack, position: CdrFilePosition
    ) -> list[tuple[CdrFilePosition, Path, BufferedIOBase]]:
        """Open the recent files as `_open_files` does, and older or moved ones if `position` is in one of those."""
        wanted = position.dialog_id_of_first_cdr
        recent = self._open_files(stack, True)
        if any(start.dialog_id_of_first_cdr == wanted for start, _, _ in recent):
            return recent
        files = self._open_files(stack, True, MAX_ROTATED_FILES)
        if any(start.dialog_id_of_first_cdr == wanted for start, _, _ in files):
            return files
        if self._followed_fd >= 0:
            moved = stack.enter_context(os.fdopen(os.dup(self._followed_fd), "rb"))
            if (moved_start := _start_position(moved)) and moved_start.dialog_id_of_first_cdr == wanted:
                return [(moved_start, self.path, moved), *files]
        # without the time, which early versions did not store, older files cannot be told from newer ones
        return files if position.end_time_of_first_cdr_ms else recent

    def _open_files(
        self, stack: ExitStack, includes_compressed: bool, rotated_count: int = RECENT_ROTATED_FILES
    ) -> list[tuple[CdrFilePosition, Path, BufferedIOBase]]:
        """Open the current and rotated CDR files that are not empty, oldest first.

        Return (start position, path, open file) for each. `stack` closes the files. Compressed
        files are left out unless `includes_compressed` is set.

        During a rotation, the same CDRs can be in two files, which are recognized by their first
        CDR. Such copies are listed next to each other, so that the reader does not return to CDRs
        that it has already read.
        """
        paths = self._list_files(rotated_count)
        copies_by_start: dict[CdrFilePosition, list[tuple[Path, BufferedIOBase]]] = {}
        for path, _ in paths:
            if includes_compressed or not _is_compressed(path):
                file = stack.enter_context(_open_plain_or_gzip(path))
                if file_start := _start_position(file):
                    if path == self.path:  # a copy of the current file has nothing more, or diverges from it
                        copies_by_start.pop(file_start, None)
                    copies_by_start.setdefault(file_start, []).append((path, file))
        if paths != self._list_files(rotated_count):  # a file may have been missed
            raise OSError("the CDR files are being rotated")
        return [(file_start, *copy) for file_start, copies in copies_by_start.items() for copy in copies]

    def _list_files(self, rotated_count: int) -> list[tuple[Path, int]]:
        paths = list_recent_rotated_files(self.path, rotated_count)
        return [(path, path.stat().st_ino) for path in paths if path.is_file()]

    def _get_compressed_file(self, file_start: CdrFilePosition, path: Path) -> BufferedIOBase:
        if self._cached_compressed_file is None or self._cached_compressed_file[0] != file_start:
            self._close_unused_compressed_file(None)
            self._cached_compressed_file = file_start, _open_plain_or_gzip(path)
            if _start_position(self._cached_compressed_file[1]) != file_start:
                self._close_unused_compressed_file(None)
                raise OSError("the CDR files are being rotated")
        return self._cached_compressed_file[1]

    def _close_unused_compressed_file(self, in_use: BufferedIOBase | None) -> None:
        if self._cached_compressed_file is not None and self._cached_compressed_file[1] is not in_use:
            self._cached_compressed_file[1].close()
            self._cached_compressed_file = None


def _is_compressed(path: Path) -> bool:
    return path.suffix == ".gz"


def _open_plain_or_gzip(path: Path) -> BufferedIOBase:
    return gzip.GzipFile(path, "rb") if _is_compressed(path) else path.open("rb")


def _start_position(file: BufferedIOBase) -> CdrFilePosition | None:
    """Return the `CdrFilePosition` of a CDR file's first line, or None if that line is not a CDR."""
    return parse_file_start(next(_read_lines(file, 0), b""))


def _read_lines(file: BufferedIOBase, position: int) -> Iterator[bytes]:
    """Yield the lines of a CDR file from the byte offset `position`, as many as one batch takes.

    Reading stops early at an incomplete line or at damaged gzip data.
    """
    with suppress(*_DAMAGED_GZIP_ERRORS):
        file.seek(position)
        for _ in range(CDRS_PER_BATCH):
            line = file.readline(MAX_LINE_BYTES)
            if not line.endswith(b"\n"):
                return
            yield line
