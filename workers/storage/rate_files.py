"""Copies the database's rate decks into the files in `runtime_dir` that the workers map."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path

from proxy.errors import ShmError, SipherdError
from proxy.gateways.rate_table import RateTable
from workers.runtime.logs import Log
from workers.runtime.rate_tables import RATE_FILE_PATTERN, open_rate_table, rate_file_path
from workers.storage.database import Database
from workers.storage.rate_decks import DeckRevision, decode_deck, list_revisions, read_deck
from workers.system.durable_files import install_durably


def update_rate_files(database: Database, directory: Path, loaded: Mapping[str, str], log: Log) -> dict[str, str]:
    """Write a file for each new deck, and return the revision IDs by carrier.

    A carrier keeps its revision in `loaded` while the database's is incomplete or damaged.
    """
    revision_ids = {}
    for carrier, revision in database.run_in_transaction(list_revisions).items():
        if revision is not None and not revision.prefix_count:
            continue
        if revision is not None and _ensure_file(database, directory, revision, log):
            revision_ids[carrier] = revision.id
        elif carrier in loaded:
            revision_ids[carrier] = loaded[carrier]
    return revision_ids


def _ensure_file(database: Database, directory: Path, revision: DeckRevision, log: Log) -> bool:
    """Return False if the revision cannot be read. Raise ShmError if its file cannot be written."""
    if open_rate_table(directory, revision.id) is not None:
        return True
    encoded = database.run_in_transaction(partial(read_deck, revision=revision))
    if len(encoded.parts) != revision.part_count:  # another import has replaced it, and causes another load
        return False
    try:
        deck = decode_deck(encoded)
    except SipherdError as error:
        log.error("cannot load rate deck", reason=error)
        return False
    staged = rate_file_path(directory, "new")
    try:
        staged.unlink(missing_ok=True)
        RateTable.create(str(staged), deck).arena.close()
        install_durably(staged, rate_file_path(directory, revision.id))
    except OSError as error:
        raise ShmError(f"{staged}: {error.strerror}") from None
    log.info("rate deck loaded", carrier=revision.carrier, prefixes=revision.prefix_count)
    return True


def remove_rate_files(directory: Path, kept_revision_ids: Collection[str]) -> None:
    """Delete the files of all other revisions."""
    for path in {*directory.glob(RATE_FILE_PATTERN)} - {rate_file_path(directory, each) for each in kept_revision_ids}:
        path.unlink(missing_ok=True)
