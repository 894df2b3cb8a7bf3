"""The list of the CDR files that this node has written, by which a gap in the CDR tables or copies is detected."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from proxy.dialog.billing.duplicate_cdrs import parse_cdr_line
from workers.system.rotated_files import list_recent_rotated_files

CDR_JOURNAL_FILE: Final = "cdr-files.list"
MAX_JOURNAL_ENTRIES: Final = 2_000
_ENTRY: Final = struct.Struct("<64sQQ")
# The first entry of a list that is older than all CDR files. Readers skip an entry without a dialog ID.
_START_MARK: Final = _ENTRY.pack(b"", 1, 0)


class CdrFilePosition(NamedTuple):
    """A point in the CDR files. The file is identified by its first CDR, which no rotation changes."""

    dialog_id_of_first_cdr: str
    byte_offset: int
    # end time of that call; identifies older files once this one is deleted
    end_time_of_first_cdr_ms: int = 0


def parse_file_start(first_line: bytes) -> CdrFilePosition | None:
    """Return the position of a CDR file's first line, or None if that line is not a CDR."""
    cdr = parse_cdr_line(first_line)
    return CdrFilePosition(str(cdr["did"]), 0, round((cdr.get("end") or 0) * 1_000)) if cdr else None


def read_journal(path: Path) -> list[CdrFilePosition]:
    """Return the end position of each CDR file, oldest first."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return []
    entries = _ENTRY.iter_unpack(data[: len(data) - len(data) % _ENTRY.size])
    return [CdrFilePosition(did.rstrip(b"\0").decode(errors="replace"), *rest) for did, *rest in entries if did[0]]


def start_journal(path: Path, cdr_file: Path) -> None:
    """Create the list if the node has neither one nor any CDRs, and mark it as complete. May raise OSError."""
    files = list_recent_rotated_files(cdr_file)
    if not path.exists() and not any(file.is_file() and file.stat().st_size for file in files):
        path.touch(0o640)
        path.write_bytes(_START_MARK)


def lists_all_files(path: Path) -> bool:
    """Return True if the node has written no CDR file before the first one in the list."""
    return path.exists() and path.read_bytes().startswith(_START_MARK)


def record_file_end(path: Path, end: CdrFilePosition) -> None:
    """Store how far the current CDR file has been written, with one write. May raise OSError."""
    entry = _ENTRY.pack(end.dialog_id_of_first_cdr.encode(), end.byte_offset, end.end_time_of_first_cdr_ms)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        index = os.fstat(fd).st_size // _ENTRY.size
        if index and os.pread(fd, 64, (index - 1) * _ENTRY.size) == entry[:64]:
            index -= 1
        os.pwrite(fd, entry, index * _ENTRY.size)
    finally:
        os.close(fd)
    if index >= MAX_JOURNAL_ENTRIES:
        shortened = path.with_suffix(".new")
        shortened.write_bytes(path.read_bytes()[index // 2 * _ENTRY.size :])
        shortened.rename(path)


def find_skipped_files(
    journal: list[CdrFilePosition], before: CdrFilePosition | None, after: CdrFilePosition | None
) -> list[CdrFilePosition]:
    """Return the ends of the files whose CDRs a reader has missed when it went from `before` to `after`.

    Equal positions mean that it found nothing more to read. The journal must have been read before the files.
    """
    ids = [end.dialog_id_of_first_cdr for end in journal]
    start, stop = 0, len(journal)
    if before is not None and before.dialog_id_of_first_cdr in ids:
        start = ids.index(before.dialog_id_of_first_cdr)
        start += before.byte_offset >= journal[start].byte_offset
    elif before is not None:
        start = sum(end.end_time_of_first_cdr_ms <= before.end_time_of_first_cdr_ms for end in journal)
    if after is not None and after != before:
        if after.dialog_id_of_first_cdr in ids:
            stop = ids.index(after.dialog_id_of_first_cdr)
        else:
            stop = sum(end.end_time_of_first_cdr_ms < after.end_time_of_first_cdr_ms for end in journal)
    return journal[start:stop]
