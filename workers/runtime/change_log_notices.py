"""Tells the storage process about the change log (workers/storage/change_log_keeper.py), without waiting for it."""

from __future__ import annotations

import time
from collections.abc import Sequence

import orjson

from proxy.storage.queries import QueryKind, StorageQuery, encode_storage_query
from proxy.storage.row_messages import CHANGE_LOG_PREFIX, LOCAL_CHANGE_NOTICE
from workers.provisioning.edits import Author, Edit
from workers.runtime.child import ChildProcessContext
from workers.runtime.storage_client import mailbox_for_storage_queries


def announce_entries(context: ChildProcessContext, has_erasure: bool) -> None:
    """Report committed entries, so that the peers get them at once, and an erasure is completed."""
    _send(context, {"erased": has_erasure})


def submit_edits(context: ChildProcessContext, author: Author, edits: Sequence[Edit]) -> None:
    """Have entries stored for a change that has no transaction of its own."""
    fields = author.name, author.source, author.interface, author.sudo_user
    if not _send(context, {"author": fields, "edits": [*map(tuple, edits)], "at_ns": time.time_ns()}):
        context.log.warning("change log entry lost", action=edits[0].action, reason="the storage process is busy")


def _send(context: ChildProcessContext, notice: dict[str, object]) -> bool:
    """Return False if the storage process cannot accept the notice. A node without a database has no change log."""
    if not (context.config.needs_storage_process and context.config.storage.sql_urls):
        return True
    message = CHANGE_LOG_PREFIX + orjson.dumps(notice)
    query = StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, LOCAL_CHANGE_NOTICE, [message])
    return mailbox_for_storage_queries(context).put(encode_storage_query(query))
