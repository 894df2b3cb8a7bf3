"""A query's temporary space, for the parts that the index lacks and for CDRs that are in no segment."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from tempfile import SpooledTemporaryFile
from typing import IO, Final

from proxy.errors import SipherdError
from workers.cdrs.index_part import IndexPart, build_part
from workers.cdrs.members import compress_member
from workers.cdrs.pages import PagedFile

_MEMORY_BYTES: Final = 16 << 20
_LINES_PER_SORT: Final = 50_000
_LINES_PER_MEMBER: Final = 50


def find_temporary_directory() -> str | None:
    """Return a directory for large files; None for Python's default, which may be in memory."""
    return None if os.environ.get("TMPDIR") or not os.access("/var/tmp", os.W_OK) else "/var/tmp"


class Scratch:
    """A file without a name, so that nothing is left of it after a crash."""

    def __init__(self) -> None:
        self._file: IO[bytes] = SpooledTemporaryFile(_MEMORY_BYTES, dir=find_temporary_directory())  # noqa: SIM115

    def close(self) -> None:
        """Free the space."""
        self._file.close()

    def store_part(self, content: bytes) -> PagedFile:
        """Store what `build_part` has returned."""
        return PagedFile(self._open, self._append(content))

    def store_cdrs(self, cdrs: Iterable[tuple[int, bytes]]) -> Iterator[IndexPart]:
        """Store CDRs, each given as its end in ms and its line, as a segment. Yield the parts that index them."""
        remaining = iter(cdrs)
        # Sorted lines let a search decompress each member once, in whatever order the input was.
        while lines := [line + b"\n" for _, line in sorted(islice(remaining, _LINES_PER_SORT))]:
            positions = range(0, len(lines), _LINES_PER_MEMBER)
            members = b"".join(compress_member(b"".join(lines[n : n + _LINES_PER_MEMBER]), 1) for n in positions)
            offset = self._append(members)
            limit = offset + len(members)
            while offset < limit:
                start = offset
                offset, content = build_part(self._file, start, limit)
                if offset == start:
                    _raise_unusable(None)
                yield IndexPart(self.store_part(content), self._open, _raise_unusable)

    def _open(self) -> AbstractContextManager[IO[bytes]]:
        return nullcontext(self._file)

    def _append(self, data: bytes) -> int:
        try:
            offset = self._file.seek(0, os.SEEK_END)
            self._file.write(data)
            self._file.flush()
        except OSError as error:
            _raise_unusable(error)
        return offset


def _raise_unusable(error: OSError | None) -> None:
    reason = "it is damaged" if error is None else error.strerror
    raise SipherdError(f"cannot keep the CDRs in a temporary file: {reason}. Set TMPDIR to another directory.")
