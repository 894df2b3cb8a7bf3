"""The `sipherd db` commands that change users, aliases and routes, and tell the running server about it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeVar

from proxy.errors import SipherdError
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.csv_import import CsvImport
from workers.provisioning.route_csv import RouteImport
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_stores import RouteStore
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.runtime.revoked_bindings import aors_of
from workers.settings.sections import Config
from workers.storage.setup import filter_writable_database_urls
from workers.storage.subscribers import SubscriberWriteResult

_MAX_USERS_BEFORE_FULL_CACHE_FLUSH: Final = 20
_MAX_USERS_CONFIRMED: Final = 50
_MAX_ROUTES_CONFIRMED: Final = 5

ImportT = TypeVar("ImportT")

# Returns the JSON-RPC response, or None if the server is not running.
CommandSender = Callable[[Config, str, dict[str, Any]], dict[str, Any] | None]


def import_csv(config: Config, send: CommandSender, file: str, parse: Callable[[bytes], CsvImport]) -> None:
    """Import a file, or standard input for "-", into every database."""
    records = _parse_file(file, parse)
    for warning in records.warnings():
        warn(warning)
    with _changing(config, send) as changes:
        for url in filter_writable_database_urls(config.storage.sql_urls):
            database = f"database {config.storage.urls.index(url)}"
            try:
                counts = records.write_to_database(url, changes)
            except SipherdError as error:
                raise SipherdError(f"nothing was imported into {database}: {error}") from None
            print(f"{database}: {', '.join(f'{counts[item]} {item.value}' for item in SubscriberWriteResult)}.")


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


@contextmanager
def _changing(config: Config, send: CommandSender) -> Iterator[ChangedRecords]:
    """Collect committed changes and pass them to the server if it runs, even if a later database is unreachable."""
    changes = ChangedRecords()
    try:
        yield changes
    finally:
        changed = changes.changed_users_and_aliases
        drops = [{"user": name, "realm": domain} for name, domain in changed]
        for params in drops if len(drops) <= _MAX_USERS_BEFORE_FULL_CACHE_FLUSH else [{}]:
            send(config, "auth_drop", params)
        for aor in aors_of(changes.released_addresses, config):
            send(config, "ul_rm", {"table_name": "location", "aor": aor})
        is_clustered = config.cluster.is_clustering_enabled
        if changes.revoked_addresses or (drops and is_clustered):
            # Rows are replicated in no particular order, so a sample shows whether a large import has arrived.
            sample = CommittedChange(
                changed=[*islice(changed, _MAX_USERS_CONFIRMED)], revoked=sorted(changes.revoked_addresses)
            )
            if send(config, APPLY_PROVISIONING_METHOD, sample.model_dump()) is None and is_clustered:
                warn("not yet in effect on the other nodes, because this node's server is not running")
