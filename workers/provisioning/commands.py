"""The `sipherd db` commands that change users, aliases and routes, and tell the running server about it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeVar

from proxy.errors import SipherdError
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.csv_import import CsvImport
from workers.provisioning.route_csv import RouteImport
from workers.provisioning.store import ChangedRecords, aors_of
from workers.provisioning.table_stores import RouteStore
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.setup import filter_writable_database_urls
from workers.storage.subscribers import SubscriberWriteResult

_MAX_USERS_BEFORE_FULL_CACHE_FLUSH: Final = 20
_MAX_USERS_CONFIRMED: Final = 50
_MAX_ROUTES_CONFIRMED: Final = 5

ImportT = TypeVar("ImportT")

# Returns the JSON-RPC response, or None if the server is not running.
CommandSender = Callable[[Config, str, dict[str, Any]], dict[str, Any] | None]


def add_user(config: Config, send: CommandSender, user: str, read_password: Callable[[], str]) -> None:
    """Add a user to every database, or change the password. Warn if the domain is not served."""
    name, domain = subscribers.parse_user_at_domain(user, subscribers.local_domains(config))
    password, auth = read_password(), config.auth
    with _changing(config, send) as changes:
        for url in filter_writable_database_urls(config.storage.sql_urls):
            outcome = subscribers.add_user(
                url, name, domain, auth.realm or domain, password, auth.calculate_ha1, auth.use_domain
            )
            changes.changed_users_and_aliases.add((name, domain))
            print(f"{outcome}.")
    with suppress(SipherdError):  # the user is stored, even if this account may not read the table `domain`
        if not subscribers.read_served_domains(config, config.storage.sql_urls[0]).is_local_host(domain.encode()):
            warn(f"domain {domain} is not served; {subscribers.UNSERVED_DOMAIN_REMEDY}")


def remove_user(config: Config, send: CommandSender, user: str) -> None:
    """Remove a user with its aliases and registrations."""
    name, domain = subscribers.parse_stored_user(user, subscribers.local_domains(config))
    with _changing(config, send) as changes:
        for url in filter_writable_database_urls(config.storage.sql_urls):
            if addresses := subscribers.remove_user(url, name, domain):
                changes.removed_users.add((name, domain))
                changes.changed_users_and_aliases.update(addresses)
                changes.released_addresses.update(addresses)
        if not changes.removed_users:
            raise SipherdError(f"user {name}@{domain} does not exist")
        print(f"{name}@{domain} removed.")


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
        changed = changes.changed_users_and_aliases - changes.removed_users
        drops = [{"user": name, "realm": domain} for name, domain in changed]
        if len(drops) > _MAX_USERS_BEFORE_FULL_CACHE_FLUSH:
            drops = [{}]
        drops += [{"user": name, "realm": domain, "removed": "1"} for name, domain in changes.removed_users]
        for params in drops:
            send(config, "auth_drop", params)
        for aor in aors_of(changes.released_addresses, config):
            send(config, "ul_rm", {"table_name": "location", "aor": aor})
        if drops and config.cluster.is_clustering_enabled:
            # Rows are replicated in no particular order, so a sample shows whether a large import has arrived.
            sample = CommittedChange(
                changed=list(islice(changed, _MAX_USERS_CONFIRMED)), removed=list(changes.removed_users)
            )
            if send(config, APPLY_PROVISIONING_METHOD, sample.model_dump()) is None:
                warn("not yet in effect on the other nodes, because this node's server is not running")
