"""The format of a segment file: a series of gzip members, each with whole CDR lines."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Final

_GZIP_FORMAT: Final = 31  # zlib's `wbits`
_READ_BYTES: Final = 8_192


def compress_member(lines: bytes, level: int = 3) -> bytes:
    """Return CDR lines as one gzip member."""
    return zlib.compress(lines, level, _GZIP_FORMAT)


def iter_members(file: IO[bytes], offset: int = 0) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the end offset and the lines of each member from an offset on, until one is incomplete or damaged."""
    file.seek(offset)
    with suppress(zlib.error):
        member, pieces, data = zlib.decompressobj(_GZIP_FORMAT), [], b""
        while data or (data := file.read(_READ_BYTES)):
            pieces.append(member.decompress(data))
            offset += len(data) - len(member.unused_data)
            data = member.unused_data
            if member.eof:
                yield offset, b"".join(pieces).split(b"\n")[:-1]
                member, pieces = zlib.decompressobj(_GZIP_FORMAT), []
