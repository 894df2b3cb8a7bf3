"""Determines whether an installation still needs the upgrade, from the version that last ran in its `runtime_dir`."""

from __future__ import annotations

import re
from pathlib import Path

from proxy.errors import SipherdError
from proxy.shm.arena import Arena
from proxy.shm.process_table import ProcessTable
from workers.runtime.revision import SUPERVISOR_PROCESS_TABLE_ROW
from workers.settings.toml_file import runtime_dir
from workers.system.version import VERSION


def needs_upgrade(config_path: Path) -> bool:
    """Return True if a version before 2.0 runs with this configuration, or was the last to run with it.

    Return False if no server has run, or if its files are unreadable.
    """
    try:
        content = (runtime_dir(config_path) / "processes.table").read_bytes()
        arena = Arena.anonymous(len(content))  # a mapping of the file would need write access
        arena.put(0, content)
        version = ProcessTable.from_shared_memory(arena).read_row(SUPERVISOR_PROCESS_TABLE_ROW).program_version
    except (OSError, SipherdError):
        return False
    # Until its release, this version has a number such as 1.4.0.post5.
    return version != VERSION and re.match(r"[01]\.", version) is not None
