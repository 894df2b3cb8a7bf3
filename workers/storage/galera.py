"""Connections to a Galera cluster, whose other servers apply a commit a moment after it has returned."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection

_STATUS_SQL: Final = "SHOW STATUS WHERE variable_name IN ('wsrep_cluster_state_uuid', 'wsrep_ready')"


def prepare_galera_session(connection: Any, _record: Any) -> None:
    """Make a new MySQL connection see all earlier commits of its Galera cluster, if its server is in one.

    Otherwise a user that is read again after a change could keep the old password.
    """
    with connection.cursor() as cursor:
        cursor.execute(_STATUS_SQL)
        if dict(cursor.fetchall()).get("wsrep_cluster_state_uuid"):
            cursor.execute("SET SESSION wsrep_sync_wait = 7")  # the bits for reads, for updates and for inserts


def read_galera_cluster(connection: Connection) -> str | None:
    """Return the UUID of a MySQL server's Galera cluster; "" if it is in none, and None if it is out of sync."""
    status: dict[str, str] = dict(map(tuple, connection.exec_driver_sql(_STATUS_SQL)))
    cluster = status.get("wsrep_cluster_state_uuid", "")
    return None if cluster and status.get("wsrep_ready") != "ON" else cluster
