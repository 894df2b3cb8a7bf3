"""The scheduler's state of a process or a thread, as in proc(5)."""

from __future__ import annotations

from pathlib import Path
from typing import Final

RUNNABLE: Final = b"R"
WAITING_FOR_DISK: Final = b"D"
STOPPED: Final = b"T"


def read_process_state(pid: int) -> bytes:
    """Return the state letter of a process or a thread, or b"" if it cannot be read."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2][:1]
    except OSError:
        return b""
