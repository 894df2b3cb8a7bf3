"""The routing state that a server has only in memory, and hands to `sipherd explain`."""

from __future__ import annotations

import os
import pickle
import time
from pathlib import Path
from typing import Final, NamedTuple

from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from workers.runtime.child import ChildProcessContext
from workers.runtime.revision import ConfigRevision

STATE_FILE_PREFIX: Final = "explain-"


class MemoryState(NamedTuple):
    """The state that no file in `runtime_dir` holds. Only the same program version can unpickle it."""

    revision: ConfigRevision
    calls_by_profile_key: dict[bytes, int]
    flow_tables: list[bytes]
    """The memory of each streams process's table, without its trailing zeros."""


def write_memory_state(context: ChildProcessContext, path: Path) -> None:
    """Write the state to a file that the reader has open. It is unlinked first, because the settings hold secrets."""
    with open(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as output:
        path.unlink()
        revision = ConfigRevision(context.config, context.policy_bytecode)
        pickle.dump(MemoryState(revision, _count_profile_calls(context), _copy_flow_tables(context)), output)


def _count_profile_calls(context: ChildProcessContext) -> dict[bytes, int]:
    table, settings = context.tables.dialog_profiles, context.config.dialog
    names = {GATEWAY_CALLS_PROFILE, *(name.encode() for name in (*settings.profiles, *settings.profiles_no_value))}
    counts = [] if table is None else table.dialog_counts_by_key_prefix(b"", int(time.time()))
    return {key: local + remote for key, local, remote in counts if key.partition(b"\0")[0] in names}


def _copy_flow_tables(context: ChildProcessContext) -> list[bytes]:
    tables = [] if context.stream_tables is None else context.stream_tables.flow_tables.tables
    # Reading through the mapping would allocate the unused pages.
    return [os.pread(table.arena.descriptor, table.arena.size, 0).rstrip(b"\0") for table in tables]
