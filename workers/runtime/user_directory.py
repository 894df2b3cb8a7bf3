"""Opens the user directory, and asks the storage process to update it."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from proxy.features.auth.directory_records import STATE_KEY, DirectoryRecords
from proxy.features.auth.trunk_records import TrunkRecords
from proxy.shm.node_health import publish_health_value, read_health_indicator
from proxy.storage.queries import FieldValues, QueryKind, StorageQuery, encode_storage_query
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import count_lost_message
from workers.runtime.storage_client import mailbox_for_storage_queries

# two of the node's health values
DIRECTORY_BACKLOG_KEY: Final = b"@directory-backlog"  # the changed names that the storage process has failed to read
_DEMAND_KEY: Final = b"@directory"
_NAMES_PER_MESSAGE: Final = 100
_UNUSED: Final = 1
_USED: Final = 2


def publish_directory_demand(process_context: ChildProcessContext, is_used: bool) -> None:
    """Tell the storage process whether to maintain the directory, unless this worker's reload is still undecided."""
    if process_context.has_committed_revision:
        demand = _USED if is_used else _UNUSED
        publish_health_value(process_context.tables.periodic_task_runs, _DEMAND_KEY, demand)


def is_directory_in_use(process_context: ChildProcessContext) -> bool:
    """Return True if the policy uses the directory. Until a worker has said so, the policy before the start counts."""
    table = process_context.tables.user_directory
    demand = read_health_indicator(process_context.tables.periodic_task_runs, _DEMAND_KEY)
    return table is not None and (demand == _USED if demand else table.read(STATE_KEY) is not None)


def has_copies_of_users(process_context: ChildProcessContext) -> bool:
    """Return True if a change of a user must reach the user directory."""
    return open_trunk_records(process_context) is not None or is_directory_in_use(process_context)


def open_directory_records(process_context: ChildProcessContext) -> DirectoryRecords | None:
    """Return a view of the directory, or None if the node has no SQL database."""
    table, auth = process_context.tables.user_directory, process_context.config.auth
    return None if table is None else DirectoryRecords(table, auth.use_domain, auth.stale_seconds)


def open_trunk_records(process_context: ChildProcessContext, for_writing: bool = False) -> TrunkRecords | None:
    """Return a view of the trunk records, or None if the node authenticates no users from an SQL database."""
    tables, auth = process_context.tables, process_context.config.auth
    if tables.user_directory is None or not auth.enabled:
        return None
    return TrunkRecords(tables.user_directory, auth.use_domain, None if for_writing else tables.released_trunks)


def request_directory_refresh(
    process_context: ChildProcessContext, addresses: Iterable[tuple[str, str]] | None
) -> bool:
    """Request a reload of users or aliases, or with None of all. Return False if the request was lost.

    The storage process reads these names before it responds to any query that is sent later.
    """
    if not has_copies_of_users(process_context):
        return True
    if addresses is None:
        return _send(process_context, [])
    texts = (text.encode("utf-8", "replace") for address in addresses for text in address)
    while fields := [*islice(texts, 2 * _NAMES_PER_MESSAGE)]:
        if not _send(process_context, [*fields]):
            return False
    return True


def _send(process_context: ChildProcessContext, fields: FieldValues) -> bool:
    query = StorageQuery(QueryKind.REFRESH_DIRECTORY, 0, 0, fields)
    is_queued = mailbox_for_storage_queries(process_context).put(encode_storage_query(query))
    if not is_queued:
        count_lost_message(process_context)
    return is_queued
