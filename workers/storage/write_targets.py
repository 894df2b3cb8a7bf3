"""Decides to which of several SQL databases a change of users, routes and other provisioned data is written."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from sqlalchemy import Connection
from sqlalchemy.engine import make_url

from proxy.storage.modes import DatabaseSelectionMode
from workers.storage.database import is_read_only_server
from workers.storage.galera import read_galera_cluster
from workers.storage.row_writer import dialect_family

# These return a row if the server has replicated from another one. A promotion starts a new timeline on PostgreSQL.
_FORMER_STANDBY_QUERIES: Final = {
    "mysql": "SHOW VARIABLES WHERE variable_name = 'gtid_slave_pos' AND value <> ''",
    "postgresql": "SELECT 1 WHERE left(pg_walfile_name(pg_current_wal_lsn()), 8) <> '00000001'",
}


class ServerState(NamedTuple):
    """The role of a database server that is up."""

    is_read_only: bool = False
    galera_database: str = ""  # the cluster's UUID and the database's name; "" outside a Galera cluster
    is_promoted_standby: bool = False


class WriteTargets(NamedTuple):
    """The URLs of the databases that a write concerns. Any other database gets it by replication."""

    writable: list[str]
    missing: list[str]  # these are down and would never get the write, so it must not start


def read_server_state(connection: Connection) -> ServerState | None:
    """Return the role of a connection's server, or None if it is out of sync with its Galera cluster."""
    family = dialect_family(connection.dialect)
    if (cluster := read_galera_cluster(connection) if family == "mysql" else "") is None:
        return None
    if is_read_only_server(connection):
        return ServerState(is_read_only=True)
    if cluster:
        return ServerState(galera_database=f"{cluster}/{connection.engine.url.database}")
    query = _FORMER_STANDBY_QUERIES.get(family)
    return ServerState(is_promoted_standby=query is not None and connection.exec_driver_sql(query).first() is not None)


def choose_write_targets(states: Mapping[str, ServerState | None], policy: DatabaseSelectionMode) -> WriteTargets:
    """Choose each writable database, but one per Galera cluster. `states` is by URL, with None for one that is down.

    A server that is down is left out only if one of its kind is known to replicate. A mere spare does not, and the
    other database would come back with the old passwords.
    """
    first_url_by_database: dict[str, str] = {}
    replicating_kinds = set()
    for url, state in states.items():
        if state is not None and not state.is_read_only:
            first_url_by_database.setdefault(state.galera_database or url, url)
            if state.galera_database or (state.is_promoted_standby and policy != "parallel"):
                replicating_kinds.add(_get_kind(url))
    missing = [url for url, state in states.items() if state is None and _get_kind(url) not in replicating_kinds]
    return WriteTargets([*first_url_by_database.values()], missing)


def _get_kind(url: str) -> str:
    return make_url(url).get_backend_name().replace("mariadb", "mysql")
