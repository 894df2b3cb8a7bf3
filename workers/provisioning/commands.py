"""The `sipherd db` commands that import tenants, users, aliases and routes, and tell the running server about it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from proxy.errors import SipherdError
from workers.provisioning.confirmation import CommandSender, CommittedChange
from workers.provisioning.csv_import import CsvImport, describe_first_edits
from workers.provisioning.edits import identify_shell_user
from workers.provisioning.route_csv import RouteImport
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.settings.sections import Config
from workers.storage.setup import list_writable_database_urls
from workers.system.progress import report_progress

_MAX_ROUTES_CONFIRMED: Final = 5
DRY_RUN_TEXT: Final = "Nothing was changed, because this is a dry run."


def import_csv(
    config: Config,
    send: CommandSender,
    file: TableFile,
    parse: Callable[[TableFile], CsvImport],
    is_dry_run: bool,
) -> None:
    """Import a file into every database, or print what that would change."""
    with naming_file(file):
        records = parse(file)
    for warning in records.warnings():
        warn(warning)
    committed: list[CommittedChange] = []
    try:
        for url in list_writable_database_urls(config.storage):
            changes = ChangedRecords(author=identify_shell_user())
            with _naming_database(config, url) as database:
                counts = records.write_to_database(url, changes, is_dry_run)
            print(f"{database}: {', '.join(f'{count} {outcome}' for outcome, count in counts.items())}.")
            if is_dry_run:
                print(*(f"  {line}" for line in describe_first_edits(changes.edits)), DRY_RUN_TEXT, sep="\n")
                return
            committed.append(CommittedChange.from_changes(changes))
    finally:
        del records  # applying the import needs as much memory again
        if committed:  # even if a later database has failed
            _apply_import(config, send, committed[0])


def _apply_import(config: Config, send: CommandSender, change: CommittedChange) -> None:
    """Have this node's server apply all of an import, and the peers confirm a sample of it."""
    is_clustered = config.cluster.is_clustering_enabled
    for number, portion in enumerate(change.split_import(is_clustered), 1):
        report_progress("telling the server, part", number)
        if (response := send(config, APPLY_PROVISIONING_METHOD, portion.model_dump())) is None:
            if is_clustered:
                warn("not yet in effect on the other nodes, because this node's server is not running")
            return
        if "error" in response:
            raise SipherdError(f"the import is stored, but not yet in effect: {response['error']['message']}")


def import_routes(config: Config, send: CommandSender, file: TableFile, group: int, is_dry_run: bool) -> None:
    """Replace a routing group in every database, or print what that would change."""
    with naming_file(file):
        routes = RouteImport(file, config, group)
    for warning in routes.warnings:
        warn(warning)

    def write(url: str, changes: ChangedRecords) -> None:
        counts = routes.write_to_database(url, changes, is_dry_run)
        print(f"database {config.storage.urls.index(url)}: {', '.join(f'{n} {name}' for name, n in counts.items())}.")

    if is_dry_run:
        write(list_writable_database_urls(config.storage)[0], ChangedRecords())
        print(DRY_RUN_TEXT)
    else:
        write_table(config, send, write)


def write_table(config: Config, send: CommandSender, write: Callable[[str, ChangedRecords], object]) -> None:
    """Call `write` with each database's URL, and have the servers load its table, even if a later database fails."""
    changes, is_stored = ChangedRecords(author=identify_shell_user()), False
    try:
        for url in list_writable_database_urls(config.storage):
            with _naming_database(config, url):
                write(url, changes)
            is_stored = True
    finally:
        changes.record_ids = {*islice(changes.record_ids, _MAX_ROUTES_CONFIRMED)}
        sample = CommittedChange.from_changes(changes)
        response = send(config, APPLY_PROVISIONING_METHOD, sample.model_dump()) if is_stored else {}
        if response is None and config.cluster.is_clustering_enabled:
            warn("not yet in effect on the other nodes, because this node's server is not running")
    if response and "error" in response:
        raise SipherdError(f"the change is stored, but not yet in effect: {response['error']['message']}")


@contextmanager
def naming_file(file: TableFile) -> Iterator[None]:
    """Say in the errors of a file's parser that nothing was imported from it."""
    try:
        yield
    except SipherdError as error:
        raise SipherdError(f"nothing was imported from {file.name}:\n{error}") from None


@contextmanager
def _naming_database(config: Config, url: str) -> Iterator[str]:
    database = f"database {config.storage.urls.index(url)}"
    try:
        yield database
    except SipherdError as error:
        raise SipherdError(f"nothing was imported into {database}: {error}") from None


def warn(warning: str) -> None:
    """Print a warning of the command line."""
    print(f"sipherd: warning: {warning}.", file=sys.stderr)
