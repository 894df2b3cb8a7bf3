"""How the files that processes share are opened: at a start, or found in use by an upgrade."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proxy.shm.arena import Arena
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.tables.runtime_dir import read_boot_id


@dataclass(frozen=True, slots=True)
class Opening:
    """Where the files lie, the configuration that shapes them, and what has been opened so far."""

    folder: Path
    config: Config
    log: Log
    boot_id: bytes = field(default_factory=read_boot_id)
    opened: dict[str, Any] = field(default_factory=dict)  # by the fields of Tables

    def anew(self, name: str) -> str:
        """Where a file is made anew, in the place of an old one."""
        path = self.folder / name
        path.unlink(missing_ok=True)
        return str(path)


@dataclass(frozen=True, slots=True)
class SharedFile:
    """One file that all processes of a node share.

    `open` attaches it or makes it anew, and gives None where the configuration has no use for it.
    `find` gives the same in a mapping that others use, and changes nothing in it.
    """

    field: str  # of Tables
    name: str
    open: Callable[[Opening], Any]
    find: Callable[[Arena, Config], Any]
    lasts: bool = False  # it outlives the server
    notes: int = 0  # as which table its changes are noted, for the database and for other nodes


def made_anew(field: str, name: str, kind: Any, *size: int) -> SharedFile:
    """A file that every supervisor makes anew, and that no setting shapes."""
    return SharedFile(field, name, lambda opening: kind.create(opening.anew(name), *size), by(kind))


def by(kind: Any) -> Callable[[Arena, Config], Any]:
    """How a table is found whose header says all that there is to know."""
    return lambda arena, _: kind.over(arena)
