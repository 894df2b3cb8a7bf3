"""The directory of the CDR copies: the segment files, and the state file with their catalog.

A segment's data is on the disk before the catalog counts it. The state file is written later, so after a crash it is
corrected from the files.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Collection, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import ValidationError

from proxy.dialog.billing.duplicate_cdrs import CdrFields, parse_cdr_line
from workers.cdrs.catalog import SEGMENT_NAME_PATTERN, Catalog, Record, Segment
from workers.cdrs.fields import read_end_ms
from workers.cdrs.members import iter_members
from workers.runtime.cdr_journal import CdrFilePosition
from workers.system.durable_files import create_staging_file, install_durably, sync_to_disk

STATE_FILE: Final = "catalog.json"
FILE_MODE: Final = 0o640  # as the CDR file
DIRECTORY_MODE: Final = 0o750
# The copies leave this much of the disk free, or a tenth of a smaller disk.
_RESERVED_DISK_BYTES: Final = 1 << 30


class TableLoss(Record):
    """A restart at which the dialog table had lost records."""

    last_running_ms: int  # the last time before that at which this node is known to have run
    restarted_ms: int


class StoreState(Record):
    """The content of the state file."""

    catalog: Catalog
    position: CdrFilePosition | None = None  # how far this node's CDR files have been read
    peers: tuple[int, ...] = ()  # the other nodes that write CDRs
    table_intact_since_ms: int = 0  # that of the dialog table, which changes when it loses records
    has_stopped_idle: bool = False  # no call was waiting for its CDR
    table_loss: TableLoss | None = None  # until it is known whether a peer has the calls


def read_state(directory: Path) -> StoreState | None:
    """Return the saved state; None if there is none, or if it is damaged. May raise OSError."""
    with suppress(FileNotFoundError, ValidationError):
        state = StoreState.model_validate_json((directory / STATE_FILE).read_bytes())
        return state if state.catalog.source_id in state.catalog.sources else None
    return None


def measure_free_space(directory: Path) -> int:
    """Return how many bytes the copies and their index may still take; less than 0 if they must stop."""
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize - min(_RESERVED_DISK_BYTES, disk.f_blocks * disk.f_frsize // 10)


def require_free_space(directory: Path) -> None:
    """Raise OSError if the rest of the disk must be left to the CDR file."""
    if measure_free_space(directory) < 0:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def summarize_member(cdrs: list[CdrFields], end_offset: int) -> Segment:
    """Return what a member adds to the catalog's entry for its segment."""
    ends_ms = [*map(read_end_ms, cdrs)] or [0]
    return Segment(size=end_offset, first_ms=min(ends_ms), last_ms=max(ends_ms))


class CopyStore:
    """The copies on this node's disk. Every method may raise OSError."""

    def __init__(self, directory: Path, node: int, now_ms: int) -> None:
        self.directory = directory
        self.state = StoreState(catalog=Catalog(source_id=""))
        with suppress(OSError):  # it is reported when the files are read, and must not keep the server from starting
            self.state = read_state(directory) or self.state
        self.catalog = self.state.catalog
        self.has_changed = True  # since the catalog was last sent
        source = self.catalog.sources.get(self.catalog.source_id)
        if source is None or source.node != node:  # the disk may be a clone of another node's
            earlier_id = self.catalog.source_id
            self.catalog.begin_source(node, now_ms)
            if source is not None and len(self.catalog.sources) == 2 and not self.state.peers:
                self.catalog.absorb_source(earlier_id)

    def compare_with_files(self) -> Iterator[None]:
        """Correct the catalog where a file is missing, unknown or of another size. Yield during long work."""
        self.directory.mkdir(DIRECTORY_MODE, exist_ok=True)
        stored = self.catalog.stored_bytes
        names = {name for name in os.listdir(self.directory) if re.match(SEGMENT_NAME_PATTERN, name)}
        for name in stored.keys() - names:
            del stored[name]
        for name in names:
            if (self.directory / name).stat().st_size != stored.get(name):
                yield from self.verify(name)

    def verify(self, name: str) -> Generator[None, None, None]:
        """Read a segment file, and cut it off at any damage, so that the rest is fetched again. Yield meanwhile."""
        intact_bytes = 0
        with (self.directory / name).open("rb") as file:
            for intact_bytes, lines in iter_members(file):
                cdrs = [cdr for line in lines if (cdr := parse_cdr_line(line))]
                self.catalog.extend_segment(name, summarize_member(cdrs, intact_bytes))
                yield
        os.truncate(self.directory / name, intact_bytes)
        self.catalog.stored_bytes[name] = intact_bytes

    def append(self, name: str, data: bytes) -> None:
        """Add bytes to a segment file, and wait until they are on the disk."""
        self.directory.mkdir(DIRECTORY_MODE, exist_ok=True)
        require_free_space(self.directory)
        offset = self.catalog.stored_bytes.get(name, 0)
        fd = os.open(self.directory / name, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            if os.fstat(fd).st_size < offset:  # it was deleted, and is fetched again
                del self.catalog.stored_bytes[name]
                raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
            if os.pwrite(fd, data, offset) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            os.fdatasync(fd)
        finally:
            os.close(fd)
        if not offset:
            sync_to_disk(self.directory)
        self.catalog.stored_bytes[name] = offset + len(data)
        self.has_changed = True

    def read(self, name: str, offset: int, limit: int) -> bytes:
        """Return up to `limit` of a segment's stored bytes."""
        with (self.directory / name).open("rb") as file:
            return os.pread(file.fileno(), max(0, min(limit, self.catalog.stored_bytes.get(name, 0) - offset)), offset)

    def delete_except(self, wanted: Collection[str]) -> list[str]:
        """Delete all other segment files, and return their names."""
        names = sorted(self.catalog.stored_bytes.keys() - wanted)
        for name in names:
            (self.directory / name).unlink(missing_ok=True)
            del self.catalog.stored_bytes[name]
        return names

    def save(self) -> None:
        """Replace the state file."""
        self.directory.mkdir(DIRECTORY_MODE, exist_ok=True)
        staged = create_staging_file(self.directory / STATE_FILE)
        staged.write_text(self.state.model_dump_json())
        staged.chmod(FILE_MODE)
        install_durably(staged, self.directory / STATE_FILE)
        self.catalog.own_source.saved_version = self.catalog.own_source.version
