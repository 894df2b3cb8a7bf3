"""Finds the task processes, which have no row in the process table, by their titles."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_TITLE_PATTERN: Final = re.compile(r"sipherd: (tasks|task \S+) \(")


def find_task_processes(parent_pid: int) -> Iterator[tuple[int, str]]:
    """Yield the PID and the role of each `tasks` process and each task process below `parent_pid`."""
    for pid in map(int, _read_process_file(parent_pid, f"task/{parent_pid}/children").split()):
        if title := _TITLE_PATTERN.match(_read_process_file(pid, "cmdline")):
            yield pid, title[1]
            if title[1] == "tasks":
                yield from find_task_processes(pid)


def _read_process_file(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().decode(errors="replace")
    except OSError:  # the process has exited
        return ""
