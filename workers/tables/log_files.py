"""The directory of an `EventLog`. It grows with the events, up to a limit at which its oldest segment is deleted."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from proxy.errors import ShmError, ShmUnavailable
from proxy.shm.arena import Arena
from proxy.shm.event_log import EventLog, LogSegment

MIN_LOG_BYTES: Final = 1 << 20
_MIN_SEGMENT_BYTES: Final = 128 << 10
_MAX_SEGMENT_BYTES: Final = 64 << 20
_MIN_SEGMENTS_OF_FULL_LOG: Final = 8  # so that it loses only a small part at a time
_AVAILABLE_SPACE_PER_LOG_BYTE: Final = 4  # the tables and the CDRs need the disk more than a log does
_SUFFIX: Final = ".segment"


def open_log(directory: Path) -> EventLog:
    """Return the segments that a log has now, for reading and erasing. A missing directory is an empty log."""
    segments = []
    for number, path in _list_segment_files(directory):
        # Unlike `open_shared`, this does not allocate the file's space again, which is slow in a tmpfs.
        with suppress(OSError, ShmError), path.open("r+b", buffering=0) as file:  # it is being created or deleted
            segments.append(_load_segment(Arena.inherit(file.fileno(), str(path)), number))
    return EventLog(segments)


def _list_segment_files(directory: Path) -> list[tuple[int, Path]]:
    return sorted((int(path.stem), path) for path in directory.glob(f"*{_SUFFIX}") if path.stem.isdecimal())


def _load_segment(arena: Arena, number: int) -> LogSegment:
    arena.close_file()  # the mapping keeps any lock
    return LogSegment(arena, number)


class LogWriter:
    """The only process that appends to a log. The constructor raises ShmError if the log is in use or has no room."""

    def __init__(self, directory: Path, limit_bytes: int, log_warning: Callable[..., None]) -> None:
        self._directory = directory
        self._limit_bytes = limit_bytes
        self._log_warning = log_warning
        self._has_failed = False  # since the last call of `delete_empty_segments`
        self.log = EventLog([])
        try:
            directory.mkdir(mode=0o750, exist_ok=True)
            self._open_segments()
            if not self.log.segments:
                self._create_segment()
            self._shrink_to(self._find_limit())
        except (OSError, ShmError) as error:
            self.log.close()
            raise ShmUnavailable(str(error)) from None
        self.log.segments[-1].index_newest_event()
        self.log.add_segment = self._add_segment

    def delete_empty_segments(self) -> None:
        """Delete the segments whose events have all expired, and allow another attempt after a failure to grow."""
        self._has_failed = False
        while len(self.log.segments) > 1 and not self.log.segments[0].oldest_offset():
            self._delete_oldest_segment()

    def _open_segments(self) -> None:
        for number, path in _list_segment_files(self._directory):
            try:
                self.log.segments.append(_load_segment(Arena.open_exclusive(str(path)), number))
            except ShmUnavailable:
                raise
            except ShmError as error:  # a copy would outlast both the retention time and an erasure
                self._log_warning("damaged log segment deleted", reason=error)
                path.unlink()

    def _add_segment(self) -> bool:
        if self._has_failed:
            return False
        try:
            self._create_segment()
        except (OSError, ShmError) as error:
            self._has_failed = True
            self._log_warning("cannot write history", reason=error)
        return not self._has_failed

    def _create_segment(self) -> None:
        segments, limit = self.log.segments, self._find_limit()
        size = max(_MIN_SEGMENT_BYTES, min(self._count_bytes(), limit // _MIN_SEGMENTS_OF_FULL_LOG, _MAX_SEGMENT_BYTES))
        has_displaced = self._shrink_to(limit - size)
        number = segments[-1].number + 1 if segments else 1
        segment = LogSegment.create(str(self._directory / f"{number}{_SUFFIX}"), size, number, has_displaced)
        segment.arena.close_file()
        segments.append(segment)
        if len(segments) > 1:  # a new mapping keeps the full segment's pages out of this process's resident memory
            full = segments.pop(-2)
            path = full.arena.path
            full.arena.close()
            segments.insert(-1, _load_segment(Arena.open_exclusive(path), full.number))

    def _find_limit(self) -> int:
        available = shutil.disk_usage(self._directory).free + self._count_bytes()
        return max(MIN_LOG_BYTES, min(self._limit_bytes, available // _AVAILABLE_SPACE_PER_LOG_BYTE))

    def _count_bytes(self) -> int:
        return sum(segment.arena.size for segment in self.log.segments)

    def _shrink_to(self, limit_bytes: int) -> bool:
        """Delete the oldest segments until the others fit. Return True if that has lost events."""
        has_displaced = False
        while len(self.log.segments) > 1 and self._count_bytes() > limit_bytes:
            has_displaced = has_displaced or bool(self.log.segments[0].oldest_offset())
            self._delete_oldest_segment()
        return has_displaced

    def _delete_oldest_segment(self) -> None:
        arena = self.log.segments.pop(0).arena
        with suppress(FileNotFoundError):
            os.unlink(arena.path)
        arena.close()
