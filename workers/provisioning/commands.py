"""The `sipherd db` commands that import tenants, users, aliases and routes, and tell the running server about it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, TypeVar

from proxy.errors import SipherdError
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.csv_import import CsvImport
from workers.provisioning.route_csv import RouteImport
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_stores import RouteStore
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.settings.sections import Config
from workers.storage.setup import filter_writable_database_urls
from workers.storage.subscribers import SubscriberWriteResult

RECORDS_PER_MESSAGE: Final = 2_000  # a message must fit into a line of the control socket
_MAX_RECORDS_CONFIRMED: Final = 50
_MAX_ROUTES_CONFIRMED: Final = 5

ImportT = TypeVar("ImportT")

# Returns the JSON-RPC response, or None if the server is not running.
CommandSender = Callable[[Config, str, dict[str, Any]], dict[str, Any] | None]


def import_csv(config: Config, send: CommandSender, file: str, parse: Callable[[bytes], CsvImport]) -> None:
    """Import a file, or standard input for "-", into every database."""
    records = _parse_file(file, parse)
    for warning in records.warnings():
        warn(warning)
    committed: list[CommittedChange] = []
    try:
        for url in filter_writable_database_urls(config.storage.sql_urls):
            database, changes = f"database {config.storage.urls.index(url)}", ChangedRecords()
            try:
                counts = records.write_to_database(url, changes)
            except SipherdError as error:
                raise SipherdError(f"nothing was imported into {database}: {error}") from None
            committed.append(CommittedChange.from_changes(changes))
            print(f"{database}: {', '.join(f'{counts[item]} {item.value}' for item in SubscriberWriteResult)}.")
    finally:
        if committed:  # even if a later database has failed
            _apply_import(config, send, committed[0])


def _apply_import(config: Config, send: CommandSender, change: CommittedChange) -> None:
    """Have this node's server apply all of an import, and the peers confirm a sample of it.

    Rows are replicated in no particular order, so a sample shows whether a large import has arrived.
    """
    portions = (each.model_copy(update={"is_bulk": True}) for each in change.split(RECORDS_PER_MESSAGE))
    lists = {name: value[:_MAX_RECORDS_CONFIRMED] for name, value in change if isinstance(value, list)}
    sample = change.model_copy(update=lists | {"edits": []})
    is_clustered = config.cluster.is_clustering_enabled
    for portion in chain(portions, [sample] if is_clustered and change.edits else []):
        if (response := send(config, APPLY_PROVISIONING_METHOD, portion.model_dump())) is None:
            if is_clustered:
                warn("not yet in effect on the other nodes, because this node's server is not running")
            return
        if "error" in response:
            raise SipherdError(f"the import is stored, but not yet in effect: {response['error']['message']}")


def import_routes(config: Config, send: CommandSender, file: str, parse: Callable[[bytes], RouteImport]) -> None:
    """Replace a routing group in every database, and have the servers load it, even if a later database fails."""
    routes, changes, is_stored = _parse_file(file, parse), ChangedRecords(), False
    for warning in routes.warnings:
        warn(warning)
    try:
        for url in filter_writable_database_urls(config.storage.sql_urls):
            database = f"database {config.storage.urls.index(url)}"
            try:
                counts, is_stored = routes.write_to_database(url, changes), True
            except SipherdError as error:
                raise SipherdError(f"nothing was imported into {database}: {error}") from None
            print(f"{database}: {', '.join(f'{count} {outcome}' for outcome, count in counts.items())}.")
    finally:
        sample = CommittedChange(
            table=RouteStore.table_name, record_ids=[*islice(changes.record_ids, _MAX_ROUTES_CONFIRMED)]
        )
        response = send(config, APPLY_PROVISIONING_METHOD, sample.model_dump()) if is_stored else {}
        if response is None and config.cluster.is_clustering_enabled:
            warn("not yet in effect on the other nodes, because this node's server is not running")
    if response and "error" in response:
        raise SipherdError(f"the routes are stored, but not yet in effect: {response['error']['message']}")


def _parse_file(file: str, parse: Callable[[bytes], ImportT]) -> ImportT:
    data = sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    try:
        return parse(data)
    except SipherdError as error:
        raise SipherdError(f"nothing was imported from {file}:\n{error}") from None


def warn(warning: str) -> None:
    """Print a warning of the command line."""
    print(f"sipherd: warning: {warning}.", file=sys.stderr)
