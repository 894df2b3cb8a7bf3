"""A file of 64-bit integers, in pages with a checksum each, so that a query reads little and notices damage."""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import IO, Final

FileOpener = Callable[[], AbstractContextManager[IO[bytes]]]

_VALUES_PER_PAGE: Final = 512
_CHECKSUM: Final = struct.Struct("<I")
_DATA_BYTES: Final = 8 * _VALUES_PER_PAGE
_PAGE_BYTES: Final = _DATA_BYTES + _CHECKSUM.size
_SPARSE_DISTANCE: Final = 32  # values that are closer together are read with those between them
_CACHED_PAGES: Final = 2_048


def encode_pages(values: array[int]) -> bytes:
    """Return the content of a file with these values."""
    data, pages = values.tobytes(), []
    for number, start in enumerate(range(0, len(data), _DATA_BYTES)):
        page = data[start : start + _DATA_BYTES].ljust(_DATA_BYTES, b"\0")
        pages.append(page + _CHECKSUM.pack(zlib.crc32(page, number)))
    return b"".join(pages)


class PagedFile:
    """The pages from an offset of a file. It holds no descriptor, because a query may read thousands of files.

    `rebuild` returns a file with the same content, for when this one is damaged or has been deleted.
    """

    def __init__(self, open_file: FileOpener, offset: int = 0, rebuild: Callable[[], PagedFile] | None = None) -> None:
        self._open_file, self._offset, self._rebuild = open_file, offset, rebuild
        self._replacement: PagedFile | None = None

    def read_page(self, number: int) -> array[int]:
        """Return a page's values. Raise OSError if neither this file nor a rebuilt one can be read."""
        if self._replacement is None:
            try:
                return self._read_own_page(number)
            except OSError:
                if self._rebuild is None:
                    raise
                self._replacement = self._rebuild()
        return self._replacement.read_page(number)

    def _read_own_page(self, number: int) -> array[int]:
        with self._open_file() as file:
            file.seek(self._offset + number * _PAGE_BYTES)
            page = file.read(_PAGE_BYTES)
        if page[_DATA_BYTES:] != _CHECKSUM.pack(zlib.crc32(page[:_DATA_BYTES], number)):
            raise OSError("the index is damaged")
        return array("q", page[:_DATA_BYTES])


_read_cached_page: Final = lru_cache(_CACHED_PAGES)(PagedFile.read_page)


class Column:
    """Consecutive values of a `PagedFile`. `bisect` can search a sorted one."""

    def __init__(self, file: PagedFile, start: int, length: int) -> None:
        self._file, self._start, self._length = file, start, length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int) -> int:
        page, place = divmod(self._start + position, _VALUES_PER_PAGE)
        return _read_cached_page(self._file, page)[place]

    def read(self, positions: Sequence[int]) -> Sequence[int]:
        """Return the values at these positions. A range must have the step 1."""
        if not isinstance(positions, range):
            span = range(min(positions, default=0), max(positions, default=-1) + 1)
            if len(span) > len(positions) * _SPARSE_DISTANCE:
                return [self[each] for each in positions]
            dense, first = self.read(span), span.start
            return [dense[each - first] for each in positions]
        first_page, place = divmod(self._start + positions.start, _VALUES_PER_PAGE)
        values = array("q")
        while len(values) < place + len(positions):
            values += _read_cached_page(self._file, first_page + len(values) // _VALUES_PER_PAGE)
        return values[place : place + len(positions)]
