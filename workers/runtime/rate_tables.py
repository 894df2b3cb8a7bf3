"""The files of the rate decks in `runtime_dir`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from proxy.errors import ShmError
from proxy.gateways.rate_table import RateTable
from proxy.shm.arena import Arena
from workers.settings.sections import Config

RATE_FILE_PATTERN: Final = "rates-*.deck"
TABLE_DATA_KEY_FOR_DECKS: Final = "decks"  # in the gateway snapshot: the revision IDs by carrier


def may_have_rate_decks(config: Config) -> bool:
    """Return True if a node has gateways, and a database that can hold their decks."""
    return bool(config.gateways and config.storage.sql_urls)


def rate_file_path(directory: Path, revision_id: str) -> Path:
    """Return the file of one revision of a deck."""
    return directory / RATE_FILE_PATTERN.replace("*", revision_id)


def open_rate_table(directory: Path, revision_id: str) -> RateTable | None:
    """Map a deck's file. Return None if it is missing or damaged."""
    try:
        table = RateTable(Arena.open_shared(str(rate_file_path(directory, revision_id))))
    except ShmError:
        return None
    table.arena.close_file()
    return table
