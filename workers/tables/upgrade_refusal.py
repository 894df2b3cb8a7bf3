"""Passes the reason for a refused upgrade from the new version's dry run to `sipherd upgrade`.

The running server, which may be of an older release, writes the reason only to its log.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

_FILE_NAME: Final = ".upgrade-refusal"


def store_refusal(runtime_dir: Path, reason: str) -> None:
    """Store the reason if that is possible. The log has it in any case."""
    with suppress(OSError):
        (runtime_dir / _FILE_NAME).write_text(reason, errors="replace")


def pop_refusal(runtime_dir: Path) -> str:
    """Return the stored reason and delete it; "" if there is none."""
    file = runtime_dir / _FILE_NAME
    try:
        reason = file.read_text(errors="replace")
        file.unlink()
    except OSError:
        return ""
    return reason
