"""Reads CDR files."""

from __future__ import annotations

from pathlib import Path

import orjson

from workers.timekeeper.cdr_file import read_last_cdr_lines


def read_last_cdr_dialog_ids(path: Path) -> list[str]:
    """Return the dialog IDs in the last lines of a CDR file."""
    return [orjson.loads(line)["did"] for line in read_last_cdr_lines(path)]
