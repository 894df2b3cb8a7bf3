"""The `sipherd db` commands for rate decks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

from sqlalchemy import Connection

from proxy.errors import SipherdError
from workers.provisioning.account_commands import run_query, run_transaction
from workers.provisioning.commands import DRY_RUN_TEXT, naming_file, warn, write_table
from workers.provisioning.confirmation import CommandSender
from workers.provisioning.decks import store
from workers.provisioning.decks.options import DeckOptions
from workers.provisioning.spreadsheet import write_csv
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.settings.sections import Config
from workers.system.clocks import wall_ms


def import_rates(
    config: Config, send: CommandSender, carrier: str, file: TableFile, options: DeckOptions, is_dry_run: bool
) -> None:
    """Print what a carrier's file changes, and store it unless this is a dry run."""
    stored = _read_stored_deck(config, carrier)
    with naming_file(file):
        prepared = store.prepare_import(stored, file, options, wall_ms())
    for warning in prepared.warnings:
        warn(warning)
    if not is_dry_run:
        _write(config, send, lambda connection, changes: store.store_import(connection, prepared, changes))
    print("\n".join(store.describe_changes(carrier, prepared.changes)))
    if is_dry_run:
        print(DRY_RUN_TEXT)


def remove_rates(config: Config, send: CommandSender, carrier: str) -> None:
    """Remove a carrier's deck."""
    if (revision := _read_stored_deck(config, carrier).revision) is None or not revision.prefix_count:
        raise SipherdError(f"{carrier} has no rate deck")
    now_ms = wall_ms()
    _write(config, send, lambda connection, changes: store.remove_deck(connection, carrier, now_ms, changes))
    print(f"{carrier}: {revision.prefix_count:,} removed.")


def list_rates(config: Config) -> None:
    """Print a line for each deck."""
    decks = run_query(config, store.list_decks)
    for each in decks:
        imported = store.format_time(each.imported_at_ms // 1_000)
        print(f"{each.carrier}: {each.prefix_count:,} prefixes{each.currency and ' in '}{each.currency}, {imported}")
    if not decks:
        print("There are no rate decks.")


def export_rates(config: Config, carrier: str) -> None:
    """Print a deck as CSV."""
    write_csv(sys.stdout, store.iter_export_rows(_read_stored_deck(config, carrier)))


def _read_stored_deck(config: Config, carrier: str) -> store.StoredDeck:
    return run_query(config, partial(store.read_stored_deck, config=config, carrier=carrier))


def _write(config: Config, send: CommandSender, write: Callable[[Connection, ChangedRecords], object]) -> None:
    write_table(config, send, lambda url, changes: run_transaction(url, lambda each: write(each, changes)))
