"""The directory of the index. Each file is one part, and its name says which bytes of which segment it covers.

New CDRs get small parts, which are later replaced by one large part. A file is installed by a rename, so a crash leaves
only whole ones. Any file may be deleted at any time.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.cdrs import index_part
from workers.cdrs.store import DIRECTORY_MODE, FILE_MODE, require_free_space
from workers.system.durable_files import create_staging_file, install_durably

INDEX_VERSION: Final = 2  # files of another version are ignored and deleted
_DIRECTORY: Final = "index"
_FILE_NAME: Final = re.compile(rf"(.+)\.([0-9]+)-([0-9]+)\.v{INDEX_VERSION}")
_SMALL_PART_BYTES: Final = 256 << 10  # a query indexes up to this much of a growing segment itself
_IDLE_AFTER_S: Final = 600.0


class IndexFiles:
    """The index of the segments in a directory, as it was when this object was created. Methods may raise OSError."""

    def __init__(self, copies: Path) -> None:
        self._copies, self.directory = copies, copies / _DIRECTORY
        self._names: set[str] = set()
        with suppress(OSError):
            self._names = set(os.listdir(self.directory))
        self._ranges: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        for match in filter(None, map(_FILE_NAME.fullmatch, self._names)):
            self._ranges[match[1]].append((int(match[2]), int(match[3])))

    def find_path(self, segment: str, start: int, stop: int) -> Path:
        """Return the file for a byte range of a segment."""
        return self.directory / _format_name(segment, start, stop)

    def find_stops(self, segment: str, size: int) -> dict[int, int]:
        """Return the end offset of the longest part at each start offset, within a segment's size."""
        return {start: stop for start, stop in sorted(self._ranges[segment]) if start < stop <= size}

    def find_due_offset(self, segment: str, size: int, now_s: float) -> int | None:
        """Return the offset at which a segment should get a new part, or None. `now_s` is a Unix time."""
        small = [*_follow(self.find_stops(segment, size))]
        large_until = 0
        while small and small[0][1] - small[0][0] >= index_part.PART_BYTES:
            large_until = small.pop(0)[1]
        indexed_until = small[-1][1] if small else large_until
        if indexed_until == size and len(small) <= 1:
            return None
        is_idle = now_s - (self._copies / segment).stat().st_mtime >= _IDLE_AFTER_S
        if is_idle or size - large_until >= index_part.PART_BYTES:
            return large_until
        return indexed_until if size - indexed_until >= _SMALL_PART_BYTES else None

    def list_obsolete(self, sizes: Mapping[str, int]) -> set[str]:
        """Return the files that are of no use for segments of these sizes."""
        used = set()
        for segment, size in sizes.items():
            stops = self.find_stops(segment, size)
            ranges = [*_follow(stops)]
            indexed_until = ranges[-1][1] if ranges else 0
            ranges += [(start, stop) for start, stop in stops.items() if start > indexed_until]  # after a deleted file
            used |= {_format_name(segment, *each) for each in ranges}
        return self._names - used

    def update(self, sizes: Mapping[str, int], now_s: float) -> Iterator[None]:
        """Write the parts that are due, newest segment first, and delete the obsolete ones. Yield after each part."""
        self.directory.mkdir(DIRECTORY_MODE, exist_ok=True)
        self._delete_obsolete(sizes)
        for segment in sorted(sizes, key=lambda name: name.partition("-")[2], reverse=True):
            with suppress(FileNotFoundError):  # the segment has expired meanwhile
                while self._add_due_part(segment, sizes[segment], now_s):
                    yield
        self._delete_obsolete(sizes)

    def _add_due_part(self, segment: str, size: int, now_s: float) -> bool:
        start = self.find_due_offset(segment, size, now_s)
        if start is None:
            return False
        require_free_space(self.directory)
        with (self._copies / segment).open("rb") as file:
            stop, content = index_part.build_part(file, start, size)
        if stop <= self.find_stops(segment, size).get(start, start):  # the rest is damaged, or has not arrived
            return False
        path = self.find_path(segment, start, stop)
        staged = create_staging_file(path)
        staged.write_bytes(content)
        staged.chmod(FILE_MODE)
        install_durably(staged, path)
        self._names.add(path.name)
        self._ranges[segment].append((start, stop))
        return True

    def _delete_obsolete(self, sizes: Mapping[str, int]) -> None:
        for name in self.list_obsolete(sizes):
            (self.directory / name).unlink(missing_ok=True)
            self._names.remove(name)


def _format_name(segment: str, start: int, stop: int) -> str:
    return f"{segment}.{start}-{stop}.v{INDEX_VERSION}"


def _follow(stops: Mapping[int, int]) -> Iterator[tuple[int, int]]:
    """Yield the byte ranges that cover a segment from its beginning without a hole."""
    start = 0
    while start in stops:
        yield start, stops[start]
        start = stops[start]
