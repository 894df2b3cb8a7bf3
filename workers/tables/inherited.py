"""Adoption of a running server's shared files by a new version during an in-place upgrade.

The files are not modified, and the processes that use them keep running and keep their locks. A
file that the old version lacks is created; only processes of the new version need it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from typing import Any

from proxy.errors import ShmError
from proxy.limits import measures
from proxy.shm.arena import Arena
from proxy.shm.draining_calls import DrainingCalls
from proxy.shm.inbox import Inbox
from proxy.shm.process_table import ProcessTable
from proxy.shm.worker_table import PLACES
from workers.tables.opening import Opening, SharedFile
from workers.tables.script_tables import file_of
from workers.tables.shared_files import FILES, Tables, inbox_file, kept_file, tables_of


def files_of(tables: Tables) -> dict[str, Arena]:
    """Return the mapping of every shared file, by file name."""
    found = {file.name: getattr(tables, file.field) for file in FILES}
    further = tables.slots.further
    for number in count(2):
        if further is None:
            break
        found[counters_file(number)] = further
        further = further.further
    found |= {file_of(name): each for name, each in tables.scripts.items()}
    found |= {inbox_file(place): each for place, each in enumerate(tables.inboxes)}
    found |= {kept_file(place): each for place, each in enumerate(tables.kept)}
    return {name: each.arena for name, each in found.items() if each is not None}


def counters_file(number: int) -> str:
    """Return the name of an extension file for counters that an older process table lacks."""
    return f"processes-{number}.table"


def inherit_tables(fds: Mapping[str, int], opening: Opening) -> Tables:
    """Map the tables of a running node from its descriptors; ShmError if a layout differs."""

    def find(name: str, over: Callable[[Arena], Any]) -> Any:
        try:
            return over(Arena.inherit(fds[name], name))
        except ShmError as error:
            raise ShmError(f"{error}: restart the server instead") from None

    def table_in(file: SharedFile) -> Any:
        if file.name in fds:
            return find(file.name, lambda arena: file.find(arena, opening.config))
        return file.open(opening)

    tables = tables_of(opening, table_in)
    for place in range(PLACES):
        if inbox_file(place) in fds and kept_file(place) in fds:
            tables.inboxes[place] = find(inbox_file(place), Inbox.over)
            tables.kept[place] = find(kept_file(place), DrainingCalls.over)
    last = tables.slots
    for number in count(2):
        name, missing = counters_file(number), measures.COLUMNS - tables.slots.columns
        if name in fds:
            last.further = find(name, ProcessTable.over)
        elif missing > 0:
            last.further = ProcessTable.create(opening.anew(name), tables.slots.rows, missing)
        else:
            break
        last = last.further
    return tables
